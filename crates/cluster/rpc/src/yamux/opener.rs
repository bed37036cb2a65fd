//! The side of a yamux session (a mux) that opens streams.

use std::io;
use std::sync::Arc;

use herald_runtime::task::Tasks;

use super::driver::Driver;
use super::shared::Shared;
use super::state::{MuxState, Side};
use super::{Settings, Stream};
use crate::IoStream;

/// Opens streams on a mux. Clones share the mux, which closes once all clones and all streams have
/// been dropped.
#[derive(Clone, Debug)]
pub struct Opener(Arc<OpenerState>);

/// Shared by the clones of an opener. Notifies the mux when the last one is dropped.
#[derive(Debug)]
struct OpenerState(Arc<Shared>);

impl Opener {
    /// Starts the opening side of a mux. Streams that the peer opens are reset.
    pub fn start(connection: impl IoStream + 'static, settings: Settings, tasks: &Tasks) -> Self {
        let state = settings.apply_to(MuxState::new(Side::Opening));
        let shared = Arc::new(Shared::new(state));
        let mut driver = Driver::new(connection, settings, Arc::clone(&shared));
        tasks.spawn_named("rpc-session", async move {
            // This side accepts no streams, so the callback for them is just `drop`.
            let end = driver.run(drop).await;
            tracing::debug!(%end, "session with a server ended");
        });
        Self(Arc::new(OpenerState(shared)))
    }

    /// Opens a stream. Nothing is sent until its first bytes are written.
    ///
    /// # Errors
    /// The mux has closed, the peer accepts no more streams, or stream IDs are exhausted. A new mux
    /// is needed.
    pub fn open(&self) -> io::Result<Stream> {
        let OpenerState(shared) = &*self.0;
        let id = shared.with(MuxState::open)?;
        Ok(Stream::new(Arc::clone(shared), id))
    }

    /// Returns whether no more streams can be opened. Open streams may still work, unless the mux
    /// has closed.
    pub fn is_closed(&self) -> bool {
        let OpenerState(shared) = &*self.0;
        shared.with(|state| state.is_closed())
    }
}

impl Drop for OpenerState {
    fn drop(&mut self) {
        self.0.with(MuxState::release_openers);
    }
}
