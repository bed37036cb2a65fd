//! The records of what users store besides the catalog, and their conversion to the store's
//! operations. Consul's requests, its Raft log and its snapshots all hold these records, so the API
//! and the import of Consul's state validate them with the same code.

pub mod autopilot;
pub mod key;
pub mod kv;
pub mod query;
pub mod session;
pub mod txn;
