//! Runs programs on this node when something happens in the cluster.
//!
//! - [`watch`] runs a handler whenever keys, catalog data or events change.
//! - [`exec`] runs the commands that `herald exec` sends.

pub mod exec;
pub mod watch;
