//! The two dialects of `MessagePack` that Go agents write, for gossip and for the agent RPC.
//!
//! The old dialect has one type for strings and binary data (markers `a0`–`bf`, `da`, `db`; a
//! marker is the first byte of a value). The new one writes strings of 32 to 255 bytes as `d9` and
//! binary data as `c4`–`c6`.
//!
//! [`Reader`] accepts both dialects. It borrows from the input and never allocates: a length or
//! count that exceeds the input is an error before any memory is reserved. [`Scanner`] finds the
//! end of values that arrive in pieces. [`Writer`] appends to the caller's buffer.
//!
//! Source: the `MessagePack` specification, and observed agent traffic.

mod marker;
mod reader;
mod scanner;
mod writer;

pub use reader::{ReadError, Reader};
pub use scanner::Scanner;
pub use writer::{Dialect, Writer};

#[cfg(test)]
mod tests;
