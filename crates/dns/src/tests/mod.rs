//! Answers as clients see them: a catalog is filled, octets are asked, and every reply is read back
//! with another implementation.

mod deviations;
mod doubted;
mod forms;
mod packets;
mod properties;
mod records;
mod sizes;
pub(crate) mod world;
