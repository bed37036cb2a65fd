//! Lends the controlling terminal to a child's process group.
//!
//! Only the foreground group may read the terminal or change its modes. The kernel stops any other
//! group that tries, with SIGTTIN or SIGTTOU (POSIX.1-2017 §11.1.4).

use std::fs::File;

use nix::sys::termios::{SetArg, Termios, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp, tcsetpgrp};

use super::group::ProcessGroup;

/// Opens the controlling terminal of this process, if it has one.
pub(super) fn open() -> Option<File> {
    File::open("/dev/tty").ok()
}

/// A loan of the terminal to a child. Dropping it takes the terminal back, which requires SIGTTOU
/// to be blocked.
#[derive(Debug)]
pub(super) struct TerminalLoan {
    terminal: File,
    borrower: ProcessGroup,
    /// The terminal's modes at the start of the loan.
    modes: Termios,
}

impl TerminalLoan {
    /// Moves `borrower` to the foreground. Returns `None` unless this process is in the foreground.
    pub(super) fn lend_to(borrower: ProcessGroup) -> Option<Self> {
        let terminal = open()?;
        if tcgetpgrp(&terminal) != Ok(getpgrp()) {
            return None;
        }
        let modes = tcgetattr(&terminal).ok()?;
        tcsetpgrp(&terminal, borrower.0).ok()?;
        Some(Self { terminal, borrower, modes })
    }

    /// Returns whether the loan still holds: the borrower is in the foreground, or the foreground
    /// group is gone. If it does not hold, a shell has taken the terminal back.
    pub(super) fn is_current(&self) -> bool {
        let foreground = tcgetpgrp(&self.terminal).map(ProcessGroup);
        foreground.is_ok_and(|group| group == self.borrower || !group.exists())
    }

    /// Restores the terminal modes: a process killed at a password prompt leaves echo off.
    pub(super) fn restore_modes(&self) {
        if self.is_current() {
            // This fails only after a hangup.
            let _ = tcsetattr(&self.terminal, SetArg::TCSANOW, &self.modes);
        }
    }
}

impl Drop for TerminalLoan {
    fn drop(&mut self) {
        if self.is_current() {
            // This fails only after a hangup.
            let _ = tcsetpgrp(&self.terminal, getpgrp());
        }
    }
}
