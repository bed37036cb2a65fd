//! A DNS client. The leader polls secondary name servers with it, and the demo and the tests use it
//! too.
//!
//! [`send_query`] sends one [`Question`] over UDP or TCP, and [`send_pipelined`] sends many on one
//! TCP connection. The [`Answer`] prints in the layout of `dig`. The module [`dig`] also formats
//! single records and response codes, for the query log and for explanations.
//!
//! # Invariants
//!
//! - The client depends neither on the agent's code nor on the catalog's.
//! - Every query has a timeout.

pub mod dig;
mod query;

pub use query::{Answer, DnsQueryError, Question, QuestionError, send_pipelined, send_query};
