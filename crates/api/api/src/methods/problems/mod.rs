//! `Problems.*` methods, with which any agent shows the problems of all. Only herald has them.
//!
//! A client agent reports its problems to the server that it uses, when they change and for as long
//! as it has any. That server keeps them in memory, and a list is gathered from all servers. None of
//! this needs a leader or a disk, either of which may be the problem.

mod list;
mod monitor;
mod report;
mod table;

pub(super) use self::list::List;
pub use self::list::{ProblemList, has_label};
pub use self::monitor::MAX_CLOCK_OFFSET_MILLIS;
pub(super) use self::monitor::{Time, clock_offset, start};
pub(super) use self::report::Report;
