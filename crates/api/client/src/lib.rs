//! Typed calls of herald's HTTP API, for the command line, watches, remote execution and the
//! Kubernetes sync.
//!
//! [`kv::KvClient`] reads and writes keys. Its reads take an optional [`kv::BlockingQuery`] and
//! return the index to pass to the next blocking query.
//!
//! [`session::SessionClient`] creates, renews and destroys sessions. `keep_alive` keeps renewing a
//! session, and returns a [`session::SessionLoss`] once the session is lost.
//!
//! [`refusal::Refusal`] says why an agent has refused a request.
//!
//! **Invariant**: these clients depend neither on the agent's code nor on the catalog's.

pub mod kv;
pub mod refusal;
pub mod session;
