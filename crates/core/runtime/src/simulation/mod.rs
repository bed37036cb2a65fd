//! The interface through which a simulator takes the place of the operating system.
//!
//! The modules of this crate that reach the operating system first ask for the current [`Host`].
//! There is one only while the simulator (`crates/testing/sim`) runs the tasks of an agent.
//!
//! **Invariant**: without the feature `simulation`, [`host`] is the constant `None`, so the compiler
//! removes every branch that depends on it.

pub mod disk;
pub mod network;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use self::disk::Disk;
use self::network::Network;

/// A simulated machine.
pub trait Host: Send + Sync {
    /// Returns the machine's network stack.
    fn network(&self) -> &dyn Network;

    /// Returns the machine's file system.
    fn disk(&self) -> &dyn Disk;

    /// Returns the machine's wall-clock time since the Unix epoch.
    fn since_epoch(&self) -> Duration;

    /// Returns the time since the machine booted, including any time for which it was suspended.
    fn since_boot(&self) -> Duration;

    /// Returns how long the next piece of blocking work takes, such as a write to the disk.
    fn blocking_time(&self) -> Duration;

    /// Decides whether the code takes the rare branch called `name` this time.
    fn takes_rare_branch(&self, name: &'static str) -> bool;
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Host>>> = const { RefCell::new(None) };
}

/// Runs `body` with `host` as the machine of this thread.
#[cfg(feature = "simulation")]
pub fn enter<T>(host: Arc<dyn Host>, body: impl FnOnce() -> T) -> T {
    let outer = CURRENT.replace(Some(host));
    let result = body();
    CURRENT.set(outer);
    result
}

/// Returns the simulated machine that this code runs on, or `None` on a real one.
#[inline]
pub fn host() -> Option<Arc<dyn Host>> {
    if !cfg!(feature = "simulation") {
        return None;
    }
    CURRENT.with_borrow(Option::clone)
}

/// Returns whether this code runs on a simulated machine.
#[inline]
pub fn is_active() -> bool {
    host().is_some()
}

/// Returns whether to take a branch that is always correct but seldom needed, such as evicting an
/// entry or failing a send. On a real machine, this is `false`. FoundationDB calls this "buggify".
///
/// The simulator counts the branch under `name`.
#[inline]
pub fn rare_branch(name: &'static str) -> bool {
    host().is_some_and(|host| host.takes_rare_branch(name))
}

/// On a simulated machine, waits for as long as the blocking work that follows would take. The work
/// itself takes no simulated time. On a real machine, this returns at once.
pub async fn blocking_time() {
    let Some(time) = host().map(|host| host.blocking_time()) else {
        return;
    };
    tokio::time::sleep(time).await;
}
