//! Health checks: their kinds, their runners, and a small state machine for each check.
//!
//! [`CheckKind`] is the validated definition of a check. [`CheckMachine`] turns results and elapsed time
//! into a status. [`Timers`] holds the deadlines of all checks in one queue, and [`CheckRunner`]
//! executes checks of every type. Everything but the runners is pure: `local` owns the state
//! machines and the timer that drives them, starts the runs they request, and updates the catalog.
//!
//! **Invariant**: deadlines use the monotonic clock, so a wall-clock jump neither expires nor
//! extends a check.

mod kind;
mod output;
mod run;
mod state;
pub mod subprocess;
mod timers;

pub use kind::{CheckKind, CheckKindError, CheckSettings, HttpCheck, Schedule};
pub use run::{AliasResolver, AliasTarget, AliasedCheck, CheckRunner, RunnerConfig, TrustRoots};
pub use state::{CheckActions, CheckInput, CheckLimits, CheckMachine, CheckResult};
pub use timers::Timers;
