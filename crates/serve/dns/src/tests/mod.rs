//! Tests answers as clients see them: each test fills a catalog and sends raw queries, and every
//! reply is decoded with an independent implementation.

mod deviations;
pub(crate) mod fixture;
mod forms;
mod packets;
mod ports;
mod properties;
mod records;
mod sizes;
mod unreachable;
