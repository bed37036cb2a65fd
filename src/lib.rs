//! herald: DNS-first service discovery.
//!
//! ARCHITECTURE.md describes the parts and the two paths (a DNS query, a registration) through
//! them.

pub mod agent;
pub mod cli;
pub mod config;
pub mod exec;
pub mod watch;
