//! The checks of the properties. They do no I/O: the programs and the
//! datacenter tell them what has been observed, and they fail at the first contradiction.

pub(crate) mod liveness;
pub(crate) mod locks;
pub(crate) mod register;
pub(crate) mod replicas;
pub(crate) mod residents;
pub(crate) mod resources;
pub(crate) mod servers;
