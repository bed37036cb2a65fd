//! Clients for herald's own interfaces, used by the command line, health checks, the demo and the
//! tests.
//!
//! An HTTP request takes these steps:
//!
//! 1. `HttpClient` opens a new connection to the agent at its `HttpAddress`: over TCP, TLS, a Unix
//!    socket or an in-process pipe.
//! 2. `exchange::send` performs one HTTP/1 exchange on it. Health checks share this step.
//! 3. `HttpClient::send` returns the `HttpResponse` whatever its status. `get`, `put`,
//!    `send_and_decode` and `send_json` turn any status but 200 into a `RequestError`. `stream`
//!    passes the body to a callback, one chunk at a time.
//!
//! `KvClient` adds typed KV calls. Its reads take an optional `BlockingQuery` and return the index
//! to pass to the next blocking query. `SessionClient` creates, renews and destroys sessions;
//! `keep_alive` keeps renewing a session, and returns a `SessionLoss` once the session is lost. The
//! modules `explanation` and `drain` hold the response types of `/v1/dns/explain` and
//! `/v1/agent/service/drain`, which the HTTP API and the command line share.
//!
//! `dns::send_query` sends one `Question` over UDP or TCP, and `dns::send_pipelined` sends many on
//! one TCP connection. The `Answer` prints in the layout of `dig`.
//!
//! # Invariants
//!
//! - These clients depend neither on the agent's code nor on the catalog's.
//! - Response size and wait time are bounded, except for the body of a streamed response.
//! - Connection errors are worded as in Go, because operators search for those texts.

pub mod address;
pub mod exchange;
pub mod http;
pub mod kv;
pub mod response;
pub mod session;
