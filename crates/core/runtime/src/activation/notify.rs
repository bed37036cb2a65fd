//! Messages to the service manager, as in `sd_notify(3)`. Without `NOTIFY_SOCKET` none is sent.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use sd_notify::NotifyState::{Custom, FdName, FdStore, FdStoreRemove, Ready, Watchdog};
use sd_notify::{notify, notify_with_fds};

use crate::log::warn_if_unsupported;

/// Maximum wait for the manager to process earlier messages.
const BARRIER_TIMEOUT_MS: u16 = 2_000;

/// Reports that the agent is ready: its sockets are open and it has loaded its data directory.
pub fn ready() {
    warn_if_unsupported("reporting readiness to systemd", notify(&[Ready]));
}

/// Returns how long the manager waits for [`feed_watchdog`] before it kills this process, or `None`
/// if the watchdog is off (`WatchdogSec` in systemd.service(5)).
pub fn watchdog_timeout() -> Option<Duration> {
    sd_notify::watchdog_enabled()
}

/// Reports that the agent is not stuck.
pub fn feed_watchdog() {
    // A failure is not logged, because the line would repeat every second. The manager reports the
    // missing messages.
    drop(notify(&[Watchdog]));
}

/// Sends the manager a copy of `socket`, which it passes to the next agent.
pub(super) fn store(name: &str, socket: BorrowedFd<'_>) {
    // Without `FDPOLL=0`, systemd drops a socket at its first error.
    let stored = notify_with_fds(&[FdStore, FdName(name), Custom("FDPOLL=0")], &[socket]);
    warn_if_unsupported("storing sockets in systemd", stored);
}

/// Instructs the manager to close its copies of the sockets called `name`, and waits until their
/// ports are free.
pub(super) fn release(name: &str) {
    let released = notify(&[FdStoreRemove, FdName(name)]).and_then(|()| barrier());
    warn_if_unsupported("releasing sockets in systemd", released);
}

/// Waits until the manager has processed all earlier messages, which it signals by closing the pipe
/// that is sent here.
fn barrier() -> io::Result<()> {
    let (reader, writer) = io::pipe()?;
    notify_with_fds(&[Custom("BARRIER=1")], &[writer.as_fd()])?;
    // Close this end, or the pipe would stay open after the manager closes its copy.
    drop(writer);
    let mut pipe = [PollFd::new(reader.as_fd(), PollFlags::POLLIN)];
    poll(&mut pipe, BARRIER_TIMEOUT_MS)?;
    Ok(())
}
