//! Writes the records for each kind of name.

pub(crate) mod addresses;
pub(crate) mod cname;
pub(crate) mod node;
pub(crate) mod reverse;
pub(crate) mod service;
pub(crate) mod srv;
pub(crate) mod zone;
