//! herald: DNS-first service discovery.
//!
//! This crate assembles the workspace crates into the agent and the command line. ARCHITECTURE.md
//! gives an overview.

pub mod agent;
pub mod cli;

pub use herald_config as config;
