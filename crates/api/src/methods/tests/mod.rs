//! All methods on recorded calls, and on octets that are none.

mod later;
mod queries;
mod random;
mod recordings;
mod replay;
mod rights;
mod tree;
mod waits;
mod wan;
