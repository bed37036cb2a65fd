//! The integration tests and the source-tree checks, linked as one binary.

#![expect(clippy::unwrap_used, reason = "a failing helper should stop the test immediately")]

mod acl;
mod agent;
mod cli;
mod cluster;
mod datacenters;
mod dns;
mod gossip;
mod health;
mod http;
mod interop;
mod kv;
mod methods;
mod migration;
mod operator;
mod support;
mod tls;
