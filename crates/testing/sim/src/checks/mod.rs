//! The checks of the properties that must always hold. They do no I/O: the programs and the
//! datacenter tell them what has been observed, and they fail at the first contradiction.

pub(crate) mod locks;
pub(crate) mod register;
pub(crate) mod replicas;
