//! herald: DNS-first service discovery.
//!
//! This crate is the command line. ARCHITECTURE.md gives an overview of the crates behind it.

pub mod cli;
