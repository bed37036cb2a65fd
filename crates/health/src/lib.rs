//! Health checks: their kinds, their runners, and a small state machine for each check.
//!
//! [`Mechanism`] is the validated definition of a check. [`Machine`] turns results and elapsed time
//! into a status. [`Timers`] holds the deadlines of all checks in one queue, and [`Runner`]
//! executes checks of every type. Everything but the runners is pure: `local` owns the state
//! machines and the timer that drives them, starts the runs they request, and updates the catalog.
//!
//! **Invariant**: deadlines use the monotonic clock, so a wall-clock jump neither expires nor
//! extends a check.

mod machine;
mod mechanism;
mod output;
mod run;
pub mod subprocess;
mod timers;

pub use machine::{Actions, Input, Limits, Machine, Report};
pub use mechanism::{Http, Mechanism, MechanismError, Schedule, Settings};
pub use run::{AliasTarget, FollowedCheck, Probe, Roots, Runner, RunnerConfig};
pub use timers::Timers;
