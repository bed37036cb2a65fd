//! Keeps reading the output pipe of an exited process, so that the daemons it started can still
//! write to the pipe.
//!
//! A write to a pipe without a reader raises SIGPIPE, so a `cat` process discards the output until
//! the last writer is gone. Unlike a task in the agent, that process survives an agent restart and
//! uses none of the agent's file descriptors.

use std::fs::File;
use std::io;
use std::process::Stdio;

use nix::unistd;
use tokio::net::unix::pipe::Receiver;
use tokio::process::Command;
use tokio::runtime::Handle;

use super::group::ProcessGroup;

/// Discards all further output of `pipe`. Starts nothing if no writer is left, which is the usual
/// case.
pub(super) fn discard(pipe: Receiver) -> io::Result<()> {
    // The pipe is non-blocking: `Ok(0)` means EOF, and a live writer yields data or `EAGAIN`.
    if unistd::read(&pipe, &mut [0]) == Ok(0) {
        return Ok(());
    }
    // `cat` and `io::copy` would fail with `EAGAIN` on a non-blocking descriptor.
    let mut pipe = File::from(pipe.into_blocking_fd()?);
    let mut cat = Command::from(ProcessGroup::command(&["cat".to_owned()])?);
    cat.stdin(pipe.try_clone()?).stdout(Stdio::null()).stderr(Stdio::null());
    // Spawning needs a tokio runtime, which later reaps `cat` although its handle is dropped here.
    if Handle::try_current().is_ok() && cat.spawn().is_ok() {
        return Ok(());
    }
    // A container image may have no `cat`, so fall back to a thread. The thread runs until the last
    // writer exits, so it is detached and shutdown does not wait for it.
    let thread = std::thread::Builder::new().name("herald-drain".to_owned());
    thread.spawn(move || io::copy(&mut pipe, &mut io::sink())).map(drop)
}
