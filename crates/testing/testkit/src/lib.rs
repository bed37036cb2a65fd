//! Child processes and temporary directories for herald's tests and benches.
//!
//! A `Process` and a `Directory` clean up when they are dropped, so a failed test leaves nothing
//! behind.

mod directory;
mod process;

pub use directory::Directory;
pub use nix::sys::signal::Signal;
pub use process::{Process, command, cpu_time, status};
