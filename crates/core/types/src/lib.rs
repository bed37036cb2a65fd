//! The validated data model shared by the whole program.
//!
//! - Identity: `name` (nodes, services, checks, datacenters), `address`, `network` (CIDR ranges).
//! - Catalog entries: `node`, `service`, `check`, their `meta` and `passthrough` fields, and `wan`
//!   (address translation).
//! - Conventions in service metadata: `routing`, `failover`, `source`.
//! - Gossip: `member`, `coordinate`, `version` (of Consul).
//! - Requests: `context` (token, consistency mode, blocking query), `index`, `timestamp`, and the
//!   `transport` of a DNS query.
//! - Access control: `name_rules`.
//! - Strings: `duration` and `pattern` (both in Go's syntax), `excerpt`, `inline_string`.
//!
//! Every type is valid by construction: a value has passed the checks that its constructor
//! documents. There are no serde attributes, no I/O and no async code. HTTP, the agent RPC and the
//! Raft log each convert to and from their own encoding.
//!
//! **Invariant**: names compare ASCII case-insensitively (RFC 4343 §3) and keep the spelling they
//! were registered with.

mod address;
mod check;
mod context;
mod coordinate;
pub mod duration;
pub mod excerpt;
mod failover;
mod index;
mod inline_string;
mod member;
mod meta;
mod name;
mod name_rules;
mod network;
mod node;
mod passthrough;
mod pattern;
mod routing;
mod service;
pub mod source;
mod timestamp;
mod transport;
mod version;
mod wan;

pub use address::{Address, AddressError, HostNameError, is_localhost};
pub use check::{
    Check, CheckDefinition, CheckType, NODE_MAINTENANCE, SERF_HEALTH, SERVICE_DRAIN,
    SERVICE_MAINTENANCE, Status, StatusError, maintained_service,
};
pub use context::{CachePolicy, Consistency, RequestContext, TokenSecret};
pub use coordinate::{Coordinate, CoordinateError};
pub use failover::{Failover, FailoverError};
pub use index::Index;
pub use inline_string::InlineString;
pub use member::{Member, MemberStatus};
pub use meta::{Meta, MetaError, MetaPairError};
pub use name::{
    CheckId, Datacenter, DatacenterError, NameError, NodeName, SERVERS_SERVICE, ServiceId,
    ServiceName, is_dns_label,
};
pub use name_rules::{NameRules, Visibility};
pub use network::{Network, NetworkError};
pub use node::{NO_GOSSIP_KEY, Node, NodeId, NodeIdError, SEGMENT_KEY};
pub use passthrough::PassthroughFields;
pub use pattern::{Pattern, PatternError, SyntaxError};
pub use routing::{Locality, LocalityError, LocalityMode, LocalityModeError, RoutingHints};
pub use service::{Service, TaggedAddress, TaggedAddresses, Weights, WeightsError};
pub use timestamp::Timestamp;
pub use transport::Transport;
pub use version::{Build, CONSUL_VERSION, VERSION_KEY};
pub use wan::{find_wan_address, is_served_label};
