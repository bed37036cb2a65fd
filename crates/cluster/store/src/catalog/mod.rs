//! The catalog: nodes, service instances and checks. It also builds their views, the immutable data
//! from which DNS answers are built. The module `index` finds these views by name.
//!
//! **Invariant**: no lock guard of a concurrent map leaves this module; lookups return `Arc`s of
//! immutable views.

pub mod fragment;
pub mod index;
pub(super) mod size;
pub(super) mod snapshot;
pub mod state;

mod apply;
mod edit;
mod handles;
mod install;
mod instance;
mod keyed;
mod keys;
mod operation;
mod owners;
mod parallel;
mod publish;
mod rdata;
mod routing;
mod sequence;
mod service_view;
mod slot;
mod subset;
mod totals;
mod transition;
mod view;
mod yielder;

#[cfg(test)]
mod tests;

pub(super) use self::edit::{Changes, DirtySet, InstanceKey, NodeEvent};
pub use self::handles::{open_client, open_server};
pub(super) use self::install::take_over;
pub use self::instance::{CheckEntry, Instance, check_type_name};
pub use self::keys::WatchKey;
pub use self::operation::{CatalogError, Deregistration, Operation, Registration};
pub use self::state::{Catalog, NodeEntry, ServiceEntry};
pub(super) use self::transition::{Transition, Versions};
