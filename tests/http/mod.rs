//! The HTTP API through real sockets.

mod agent;
mod api;
mod clients;
pub(crate) mod console;
mod coordinates;
mod filters;
mod hostile;
mod limits;
mod passthrough_fields;
mod prometheus;
mod queries;
mod recorded;
mod replays;
mod round_trips;
