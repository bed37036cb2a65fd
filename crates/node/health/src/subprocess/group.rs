//! The process group that each child process leads.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use procfs_core::FromRead as _;
use procfs_core::process::Stat;

/// A process group, identified by the process ID of its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessGroup(pub(super) Pid);

impl ProcessGroup {
    /// Builds a command that runs `args` as the leader of a new group.
    pub(super) fn command(args: &[String]) -> io::Result<Command> {
        let (name, rest) =
            args.split_first().ok_or_else(|| io::Error::other("no program specified"))?;
        let mut command = Command::new(name);
        // 0 means a new group, whose ID is the child's process ID.
        command.args(rest).process_group(0);
        Ok(command)
    }

    pub(super) fn led_by(process_id: u32) -> Self {
        Self(Pid::from_raw(process_id.cast_signed()))
    }

    /// Sends `signal` to all processes of the group.
    pub(super) fn signal(self, signal: Signal) {
        // This fails only if no process is left that may be signalled.
        let _ = killpg(self.0, signal);
    }

    /// Returns whether a process of the group is stopped because it tried to use the terminal. Only
    /// the parent of a process is notified of a stop, so this reads `/proc`. Returns `false` if
    /// `/proc` is unavailable.
    pub(super) fn waits_for_terminal(self) -> bool {
        let Ok(entries) = std::fs::read_dir("/proc") else {
            return false;
        };
        let mut stats = entries
            .filter_map(Result::ok)
            .filter_map(|entry| Stat::from_file(entry.path().join("stat")).ok());
        // State `T` means stopped. For a stopped process, `exit_code` holds the signal that stopped
        // it, or 0 if the kernel does not report it. A stop by SIGSTOP was not caused by the
        // terminal.
        stats.any(|stat| {
            stat.state == 'T'
                && stat.pgrp == self.0.as_raw()
                && stat.exit_code != Some(Signal::SIGSTOP as i32)
        })
    }

    /// Returns whether the group still has any process. Processes of another user, such as those
    /// started by `sudo`, count too.
    pub(super) fn exists(self) -> bool {
        // Without a signal, `killpg` only tests. `ESRCH` means that there is no such group.
        killpg(self.0, None) != Err(Errno::ESRCH)
    }
}
