//! The cell in which the writer publishes the view of one name, that is, the immutable data from
//! which DNS answers for that name are built.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::{ArcSwapOption, Guard};
use smart_default::SmartDefault;

/// Holds the latest view of one name. A slot is never replaced while its name is in the catalog, so
/// DNS workers can cache it.
#[derive(Debug, SmartDefault)]
pub struct Slot<V> {
    view: ArcSwapOption<V>,
    used: AtomicBool,
}

impl<V> Slot<V> {
    /// Returns the latest view, or `None` if the name was removed from the catalog. Lock-free and
    /// does not allocate.
    pub fn load(&self) -> Guard<Option<Arc<V>>> {
        self.view.load()
    }

    /// Records that a query was answered from this slot. Writes only if the flag is clear, so that
    /// workers sharing the slot do not contend for its cache line.
    pub fn mark_used(&self) {
        set_flag(&self.used);
    }

    /// Returns whether the slot was used since the last call, and clears the flag.
    pub fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    /// Publishes `view`. After `None` is stored, the slot is never filled again.
    pub(super) fn store(&self, view: Option<Arc<V>>) {
        self.view.store(view);
    }
}

/// Sets the flag, but avoids the write if it is already set.
pub(super) fn set_flag(used: &AtomicBool) {
    if !used.load(Ordering::Relaxed) {
        used.store(true, Ordering::Relaxed);
    }
}
