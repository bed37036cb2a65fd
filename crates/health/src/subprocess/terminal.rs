//! Lends the controlling terminal to a child's process group.
//!
//! Only the foreground group may read the terminal or change its modes. The kernel stops any other group that
//! tries, with SIGTTIN or SIGTTOU (POSIX.1-2017 §11.1.4).

use std::fs::File;

use nix::sys::termios::{SetArg, Termios, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp, tcsetpgrp};

use super::group::Group;

/// Opens the controlling terminal of this process, if it has one.
pub(super) fn open() -> Option<File> {
    File::open("/dev/tty").ok()
}

/// The terminal while a child has it. Dropping this takes it back, for which SIGTTOU must be blocked.
#[derive(Debug)]
pub(super) struct TerminalLoan {
    terminal: File,
    borrower: Group,
    modes: Termios,
}

impl TerminalLoan {
    /// Moves `borrower` to the foreground. `None` unless this process is there itself.
    pub(super) fn begin(borrower: Group) -> Option<Self> {
        let terminal = open().filter(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))?;
        let modes = tcgetattr(&terminal).ok()?;
        tcsetpgrp(&terminal, borrower.0).ok()?;
        Some(Self {
            terminal,
            borrower,
            modes,
        })
    }

    /// Whether the borrower is still in the foreground, or left nobody there. Otherwise a shell has
    /// taken the terminal meanwhile.
    pub(super) fn is_current(&self) -> bool {
        let foreground = tcgetpgrp(&self.terminal).map(Group);
        foreground.is_ok_and(|group| group == self.borrower || !group.exists())
    }

    /// Undoes the borrower's changes: a program that is killed at a password prompt leaves the echo off.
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
