//! Finds the instances that a service name denotes, and selects those to answer with.

pub(crate) mod locality;
pub(crate) mod lookup;
pub(crate) mod routing;
pub(crate) mod select;
pub(crate) mod tags;
pub(crate) mod unreachable;
