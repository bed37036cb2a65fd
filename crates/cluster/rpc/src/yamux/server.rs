//! Serves the side of a connection that accepts streams.

use std::sync::Arc;

use super::driver::Driver;
use super::shared::Shared;
use super::state::{MuxState, Side};
use super::stream::Stream;
use super::{CloseReason, Settings};
use crate::IoStream;

/// Runs the accepting side of a mux until it closes, passing each stream that the peer opens to
/// `accept`, which must not block. Dropping the future closes the mux and its streams.
pub async fn serve(
    connection: impl IoStream,
    settings: Settings,
    accept: impl FnMut(Stream) + Send,
) -> CloseReason {
    serve_until(connection, settings, std::future::pending(), accept).await
}

/// Like [`serve`], but once `going_away` completes, asks the peer to open no more streams.
pub(crate) async fn serve_until(
    connection: impl IoStream,
    settings: Settings,
    going_away: impl Future<Output = ()>,
    accept: impl FnMut(Stream) + Send,
) -> CloseReason {
    let max_streams = settings.max_streams;
    let state = MuxState::new(Side::Accepting { max_streams });
    let shared = Arc::new(Shared::new(settings.apply_to(state)));
    let mut driver = Driver::new(connection, settings, Arc::clone(&shared));
    let mut running = std::pin::pin!(driver.run(accept));
    tokio::select! {
        close_reason = &mut running => return close_reason,
        () = going_away => shared.with(MuxState::go_away),
    }
    running.await
}
