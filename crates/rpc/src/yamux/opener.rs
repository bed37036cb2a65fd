//! The side of a mux that opens streams.

use std::io;
use std::sync::Arc;

use herald_base::task::Tasks;

use super::driver::Driver;
use super::shared::Shared;
use super::state::{Side, State};
use super::{Settings, Stream};
use crate::Octets;

/// Opens streams on a mux; clones share it. The mux ends with the last of them and of its
/// streams.
#[derive(Clone, Debug)]
pub struct Opener {
    held: Arc<OpenerState>,
}

/// Shared by the clones of an opener; tells the mux when the last one is dropped.
#[derive(Debug)]
struct OpenerState {
    shared: Arc<Shared>,
}

impl Opener {
    /// Starts the opening side of a mux. Streams that the peer opens are reset.
    pub fn start(connection: impl Octets + 'static, settings: Settings, tasks: &Tasks) -> Self {
        let shared = Arc::new(Shared::new(settings.bound(State::new(Side::Opening))));
        let mut driver = Driver::new(connection, settings, Arc::clone(&shared));
        tasks.spawn(async move {
            let end = driver.run(drop).await;
            tracing::debug!(%end, "session with a server ended");
        });
        Self {
            held: Arc::new(OpenerState { shared }),
        }
    }

    /// A new stream. Nothing is sent for it before its first octets are.
    ///
    /// # Errors
    /// The mux has ended, the peer takes no more streams, or all numbers were used; another
    /// mux is needed.
    pub fn open(&self) -> io::Result<Stream> {
        let shared = &self.held.shared;
        let number = shared.with(State::open)?;
        Ok(Stream::new(Arc::clone(shared), number))
    }

    /// Whether no more streams can be opened. Those that are open may still work, unless the
    /// mux has ended.
    pub fn is_closed(&self) -> bool {
        self.held.shared.with(|state| state.is_closed())
    }
}

impl Drop for OpenerState {
    fn drop(&mut self) {
        self.shared.with(State::release_openers);
    }
}
