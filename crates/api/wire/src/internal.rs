//! Records of the `Internal` methods: user events and the gossip keyring.

use super::{Map, QueryMeta, QueryOptions, Text, record};

/// The name of the method that lists and changes gossip keys.
pub const KEYRING_OPERATION: &str = "Internal.KeyringOperation";

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty, and `flatten` embeds the fields of
// another record, as a Go struct does.
record! {
    /// A request to broadcast an event to all agents.
    EventFireRequest<'a> {
        "Datacenter" datacenter: Text<'a>,
        "Name" name: Text<'a>,
        "Payload" payload: &'a [u8],
        flatten { options: QueryOptions<'a> }
    }

    /// A request to run a keyring operation on the members of the gossip pools.
    KeyringRequest<'a> {
        "Datacenter" datacenter: Text<'a>,
        "Forwarded" forwarded: bool,
        "Key" key: Text<'a>,
        "LocalOnly" local_only: bool,
        "Operation" operation: Text<'a>,
        "RelayFactor" relay_factor: u8,
        flatten { options: QueryOptions<'a> }
    }

    /// The aggregated responses of one pool's members.
    KeyringResponse<'a> {
        "Datacenter" datacenter: Text<'a>,
        "Error" error: Text<'a>,
        "Keys" keys: Option<Map<'a, u64>>,
        "Messages" messages: Option<Map<'a, Text<'a>>>,
        "NumNodes" members: u64,
        "PrimaryKeys" primary_keys: Option<Map<'a, u64>>,
        "Segment" segment: Text<'a>,
        "WAN" wan: bool,
    }

    /// The responses of all pools.
    KeyringReply<'a> {
        "Responses" responses: Vec<KeyringResponse<'a>>,
        flatten { meta: QueryMeta<'a> }
    }

    /// A read of all services.
    ServiceDumpRequest<'a> {
        "Datacenter" datacenter: Text<'a>,
        "ServiceKind" kind: Text<'a>,
        "Source" source: super::QuerySource<'a>,
        "UseServiceKind" use_kind: bool,
        // Only herald agents send these conditions. An empty list of names means all services.
        "HealthFilterType" health_filter: i64 [rpc_omit_zero],
        "NodeMetaFilters" node_meta: Option<Map<'a, Text<'a>>> [rpc_omit_zero],
        "ServiceNames" service_names: Vec<Text<'a>> [rpc_omit_zero],
        "ServiceTags" service_tags: Vec<Text<'a>> [rpc_omit_zero],
        flatten { options: QueryOptions<'a> }
    }
}
