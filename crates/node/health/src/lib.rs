//! Health checks: their kinds, their runners, and a small state machine for each check.
//!
//! This crate has no timer of its own and does not write to the catalog. Its driver, the crate
//! `herald-local`, owns the state machines, starts the runs that they request, and publishes their
//! results. A run is one execution of a check.
//!
//! - [`CheckKind`] is the validated definition of a check, built from the raw [`CheckSettings`].
//! - [`CheckMachine`] is the pure state machine of one check. It takes the time and a
//!   [`CheckInput`], and returns [`CheckActions`].
//! - [`Timers`] holds the next deadline of every check, so that one task can wait for all of them.
//! - [`CheckRunner`] executes one run of any kind and returns a [`CheckResult`].
//! - `subprocess` runs child processes, for script checks and also for watches and CLI commands.
//!
//! # One run
//!
//! 1. The driver stores [`CheckMachine::next_deadline`] in [`Timers`]. When it expires, the driver
//!    passes `CheckInput::Timer`, and the machine requests a run.
//! 2. [`CheckRunner::run`] picks the runner for the kind, and gives it a deadline and an output
//!    limit.
//! 3. A network check connects through `Dialer`, a script runs as a `Subprocess`, and an alias
//!    reads its target through the driver's [`AliasResolver`].
//! 4. Any failure becomes a critical [`CheckResult`] whose output is the error message.
//! 5. The driver passes `CheckInput::Finished`. The machine counts consecutive results, and
//!    publishes the new status once a threshold is reached. If the check stays critical for too
//!    long, the machine requests that its service be deregistered.
//!
//! A TTL check never runs. Each `CheckInput::Report` restarts its TTL, and the timer turns it
//! critical on expiry.
//!
//! # Invariants
//!
//! - A check has at most one run in flight.
//! - A program that outlives its run is killed with its whole process group.
//! - No check connects to a cloud metadata service or to another host's link-local address, unless
//!   `check_allowed_networks` allows it.
//! - The output of an HTTP check that a client registered quotes only the response's status line,
//!   unless the peer is this host, the check's service, or in `check_allowed_networks`.
//! - Deadlines use the monotonic clock, so a wall-clock jump neither expires nor extends a check.

mod kind;
mod output;
mod run;
mod state;
pub mod subprocess;
mod timers;

pub use kind::{CheckKind, CheckKindError, CheckSettings, HttpCheck, Schedule};
pub use run::{
    AgentTls, AliasResolver, AliasTarget, AliasedCheck, CheckOrigin, CheckRunner, HttpCheckError,
    RunnerConfig, Secrets, TrustRoots, UnknownTarget,
};
pub use state::{CheckActions, CheckInput, CheckLimits, CheckMachine, CheckResult};
pub use timers::Timers;
