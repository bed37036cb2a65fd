//! The place in which the writer publishes the view of one name.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::{ArcSwapOption, Guard};
use smart_default::SmartDefault;

/// Holds the newest view of one name. Never replaced while linked.
#[derive(Debug, SmartDefault)]
pub struct Slot<V> {
    view: ArcSwapOption<V>,
    used: AtomicBool,
}

impl<V> Slot<V> {
    /// The newest view; `None` when the name is gone and this slot unlinked. Lock-free, no
    /// allocation.
    pub fn load(&self) -> Guard<Option<Arc<V>>> {
        self.view.load()
    }

    /// Notes that a query was answered from here. Writes only where that is news, so that workers that
    /// share a slot do not take it from each other.
    pub fn mark_used(&self) {
        mark(&self.used);
    }

    /// Whether it was used since this was last asked.
    pub fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    /// Makes `view` the newest; `None` is final.
    pub(super) fn store(&self, view: Option<Arc<V>>) {
        self.view.store(view);
    }
}

pub(super) fn mark(used: &AtomicBool) {
    if !used.load(Ordering::Relaxed) {
        used.store(true, Ordering::Relaxed);
    }
}
