//! Signal handling for CLI commands that run a child process in the foreground.
//!
//! Real-time signals keep their default action, since safe code cannot forward them.

use std::future::poll_fn;
use std::io;
use std::process::{Child, Command};
use std::task::Poll;

use nix::sys::signal::Signal::{
    SIGBUS, SIGCHLD, SIGCONT, SIGFPE, SIGILL, SIGINT, SIGKILL, SIGPIPE, SIGSEGV, SIGSTOP, SIGSYS,
    SIGTERM, SIGTRAP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH,
};
use nix::sys::signal::{SigSet, Signal, raise};
use nix::unistd::{getpgrp, getsid};
use rustix::process::{WaitOptions, wait};
use tokio::signal::unix::{self, SignalKind};

/// Signals that cannot be caught, or that report a fault of this process itself.
const UNCAUGHT: [Signal; 9] =
    [SIGKILL, SIGSTOP, SIGBUS, SIGFPE, SIGILL, SIGPIPE, SIGSEGV, SIGSYS, SIGTRAP];
/// Signals that are caught even if this process was started with them set to be ignored.
const ALWAYS_CAUGHT: [Signal; 3] = [SIGCHLD, SIGINT, SIGTERM];

/// A stream of all signals that this process receives. It must stay on the thread that created it,
/// because only that thread has SIGTTOU blocked.
#[derive(Debug)]
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs signal handlers for the rest of this process's life, and makes this process adopt
    /// its orphaned descendants. Signals that were ignored at startup, as under `nohup`, stay
    /// ignored here and in children, except for those in `ALWAYS_CAUGHT`.
    ///
    /// # Errors
    /// A signal handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        let ignored = ignored_mask().unwrap_or(0);
        let mut listeners = Vec::new();
        for signal in Signal::iterator().filter(|signal| !UNCAUGHT.contains(signal)) {
            // The mask has signal 1 in its lowest bit.
            let is_ignored = ignored & (1 << (signal as i32 - 1)) != 0;
            if !is_ignored || ALWAYS_CAUGHT.contains(&signal) {
                listeners.push((signal, unix::signal(SignalKind::from_raw(signal as i32))?));
            }
        }

        // With SIGTTOU blocked, this thread can write to the terminal, and take it back, while a
        // child is in the foreground.
        SigSet::from(SIGTTOU).thread_block()?;
        // A child's process group exists until its orphans are reaped, which a container's init
        // process may never do. So adopt the orphans, to reap them here. If this call fails, the
        // end of a group is merely noticed later.
        #[cfg(target_os = "linux")]
        let _ = nix::sys::prctl::set_child_subreaper(true);
        Ok(Self(listeners))
    }

    /// Waits for a fatal signal while no child is running. ^Z suspends the process meanwhile.
    pub async fn interrupted(&mut self) {
        loop {
            match self.next().await {
                SIGTSTP if has_job_control() => suspend(),
                // Reap the orphans of earlier children, so that they do not remain zombies.
                SIGCHLD => while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {},
                signal if is_fatal(signal) => return,
                _ => {}
            }
        }
    }

    /// Waits for the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, listener) in &mut self.0 {
                if listener.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Spawns `command` with SIGTTOU unblocked. [`Signals::listen`] blocks it, and a child inherits
    /// the mask.
    pub(super) fn spawn(command: &mut Command) -> io::Result<Child> {
        let sigttou = SigSet::from(SIGTTOU);
        sigttou.thread_unblock()?;
        let child = command.spawn();
        sigttou.thread_block()?;
        child
    }
}

/// Returns whether the default action of `signal` terminates a process.
pub fn is_fatal(signal: Signal) -> bool {
    !matches!(signal, SIGCHLD | SIGCONT | SIGTSTP | SIGTTIN | SIGTTOU | SIGURG | SIGWINCH)
}

/// Returns whether a shell could resume this process after it is suspended. No shell can do so if
/// this process is in the same process group as the leader of its session.
pub(super) fn has_job_control() -> bool {
    getsid(None).is_ok_and(|session| session != getpgrp())
}

/// Stops this process, and returns when it is resumed.
pub(super) fn suspend() {
    // A process may always signal itself.
    let _ = raise(SIGSTOP);
}

/// Returns the ignored signals as a bit mask, with signal 1 in the lowest bit. Reads `/proc`,
/// because `sigaction` would need unsafe code.
fn ignored_mask() -> Option<u64> {
    let status: procfs_core::process::Status =
        procfs_core::FromRead::from_file("/proc/self/status").ok()?;
    Some(status.sigign)
}
