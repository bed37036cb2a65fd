//! The HTTP client with which herald calls its own API and those of others: health checks, JWKS,
//! Docker, Kubernetes and cloud discovery.
//!
//! A request takes these steps:
//!
//! 1. [`HttpClient`] opens a new connection to its [`HttpAddress`]: over TCP, TLS, a Unix socket or
//!    an in-process pipe.
//! 2. [`exchange::send`] performs one HTTP/1 exchange on it. Health checks share this step.
//! 3. [`HttpClient::send`] returns the [`HttpResponse`] whatever its status. `get`, `put`,
//!    `send_and_decode` and `send_json` turn any status but 200 into a [`RequestError`]. `stream`
//!    passes the body to a callback, one chunk at a time.
//!
//! The module [`response`] reads the JSON of programs that are written in Go.
//!
//! # Invariants
//!
//! - The client depends neither on the agent's code nor on the catalog's.
//! - Response size and wait time are bounded, except for the body of a streamed response.
//! - Connection errors are worded as in Go, because operators search for those texts.

mod address;
mod client;
pub mod exchange;
pub mod response;

pub use hyper::Method;

pub use address::{HttpAddress, HttpAddressError, Target};
pub use client::{HttpClient, HttpResponse, Lines, RequestError, encode, require_ok, with_query};
