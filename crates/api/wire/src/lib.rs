//! Requests and rows of the API, with the field names of Consul's Go structs.
//!
//! The `record!` macro defines each type once, for both the msgpack of the agent RPC and the JSON
//! of HTTP. Rows borrow their strings from the state or from a server's response. A missing or nil
//! field decodes as its type's zero value, and unknown keys are skipped. Decoding does not validate
//! the values; the API methods do that. `json` has the rules by which fields are written as JSON, and
//! `from_json` those by which the command line reads them back.
//!
//! The `node` and `service` modules define the rows. A registration is parsed from JSON in `body`,
//! checked in `validate`, and converted to catalog entries in `model`. `stored` has the records of
//! keys, sessions, transactions, prepared queries and autopilot.
//!
//! `explanation` and `drain` hold responses that only herald has, and only in JSON. The HTTP API
//! writes them and the command line reads them.
//!
//! Source: the recorded calls in `tests/vectors/rpc`.

mod body;
pub mod callers;
mod check_definition;
mod convert;
pub mod drain;
pub mod explanation;
mod fragment;
pub mod from_json;
mod header;
mod internal;
pub mod json;
mod model;
mod node;
mod passthrough;
mod ports;
mod query;
pub mod record;
#[cfg(any(test, feature = "test-support"))]
mod reply;
mod request;
mod service;
mod status;
pub mod stored;
mod validate;
mod value;
mod write;

pub use self::body::{NO_MESH, discard_common_fields, discard_token};
pub use self::check_definition::*;
pub use self::convert::{meta_to_wire, non_empty, parse_non_empty, text_or_empty};
pub use self::fragment::{ResponseRows, read_response};
pub use self::header::{Header, WriteHeader, with_header};
pub use self::internal::*;
pub use self::model::RegisterError;
pub use self::node::*;
pub use self::passthrough::{check_schedule, mesh_role, without_dropped_fields};
pub use self::ports::PortsError;
pub use self::query::*;
#[cfg(any(test, feature = "test-support"))]
pub use self::reply::*;
pub use self::request::*;
pub use self::service::*;
pub use self::status::*;
pub use self::value::{
    Blob, Decode, DecodeError, Encode, Encoded, Fields, Map, Raw, RawStruct, Text, check_length,
    decode, decode_response, encode, response_field,
};

#[cfg(any(test, feature = "test-support"))]
pub mod schema;
