//! Tests of all methods, with recorded calls and with arbitrary bytes.

mod later;
mod queries;
mod random;
mod recordings;
mod replay;
mod rights;
mod tree;
mod waits;
mod wan;
