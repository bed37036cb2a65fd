//! SIGINT and SIGTERM handling for client commands that run until interrupted.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listens for SIGINT and SIGTERM.
pub(super) struct InterruptListener {
    interrupt: Signal,
    terminate: Signal,
}

impl InterruptListener {
    /// Installs the signal handlers. Call this before printing anything that could prompt a user or
    /// program to send a signal.
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub(super) fn listen() -> std::io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal.
    pub(super) async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
