//! The definition of a prepared query: its wire and JSON fields, and their validation.

use std::time::Duration;

use herald_document::{Fields, from_field};
use herald_store::query::{MAX_NAME_BYTES, PreparedQueryError, Query, QueryRow};
use herald_types::duration::{self, DurationError, SignedDuration};
use herald_types::{Meta, MetaError};

use crate::{Map, Text, decode, discard_common_fields, encode, parse_non_empty, record};

/// Maximum size of a definition, in bytes of msgpack. Every server holds all definitions in memory.
const MAX_DEFINITION_BYTES: usize = 8 * 1024;
/// Maximum size of a definition sent by another datacenter. It is larger than the limit for stored
/// definitions, because a template grows when it is rendered.
const MAX_REMOTE_DEFINITION_BYTES: usize = 8 * MAX_DEFINITION_BYTES;
/// The placeholder for a token that the caller may not see.
pub const HIDDEN_TOKEN: &str = "<hidden>";

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty.
record! {
    /// A stored query for the instances of a service.
    PreparedQuery<'a> {
        "ID" id: Text<'a>,
        "Name" name: Text<'a>,
        "Session" session: Text<'a>,
        "Token" token: Text<'a>,
        "Template" template: QueryTemplate<'a>,
        "Service" service: ServiceQuery<'a>,
        "DNS" dns: QueryDns<'a>,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// Template settings. A query is a template if the type is set.
    QueryTemplate<'a> {
        "Type" kind: Text<'a>,
        "Regexp" regexp: Text<'a>,
        "RemoveEmptyTags" remove_empty_tags: bool,
    }

    /// The conditions that instances must meet, and their order.
    ServiceQuery<'a> {
        "Service" service: Text<'a>,
        "SamenessGroup" sameness_group: Text<'a> [rpc_omit_zero],
        "Failover" failover: QueryFailover<'a>,
        "OnlyPassing" only_passing: bool,
        "IgnoreCheckIDs" ignored_checks: Option<Vec<Text<'a>>>,
        "Near" near: Text<'a>,
        "Tags" tags: Option<Vec<Text<'a>>>,
        "NodeMeta" node_meta: Option<Map<'a, Text<'a>>>,
        "ServiceMeta" service_meta: Option<Map<'a, Text<'a>>>,
        "Connect" connect: bool,
        "Peer" peer: Text<'a> [rpc_omit_zero],
    }

    /// Where to fail over when no local instance is eligible.
    QueryFailover<'a> {
        "NearestN" nearest: i64,
        "Datacenters" datacenters: Option<Vec<Text<'a>>>,
        "Targets" targets: Option<Vec<FailoverTarget<'a>>> [rpc_omit_zero],
    }

    /// A peered cluster or a datacenter.
    FailoverTarget<'a> {
        "Peer" peer: Text<'a>,
        "Datacenter" datacenter: Text<'a>,
    }

    /// The DNS settings of a query.
    QueryDns<'a> {
        "TTL" ttl: Text<'a>,
    }
}

/// Why the definition of a prepared query is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DefinitionError {
    /// The name or the whole definition is too large.
    #[error("Invalid prepared query: {part} has {bytes} bytes, at most {limit} are allowed")]
    TooLarge {
        /// What is too large.
        part: &'static str,
        /// Its size.
        bytes: usize,
        /// Its maximum size.
        limit: usize,
    },
    /// The query has neither a name nor a session, and is no template.
    #[error("Invalid prepared query: Must be bound to a session")]
    Unbound,
    /// The token is [`HIDDEN_TOKEN`].
    #[error(
        "Invalid prepared query: Bad Token '{HIDDEN_TOKEN}': it is only the placeholder for a \
         redacted token"
    )]
    HiddenToken,
    /// The query names no service.
    #[error("Invalid prepared query: Must provide a Service name to query")]
    MissingService,
    /// The query names a sameness group.
    #[error("Invalid prepared query: sameness-groups are an enterprise-only feature")]
    SamenessGroup,
    /// This number of datacenters to fail over to is negative.
    #[error("Invalid prepared query: Bad NearestN '{0}', must be >= 0")]
    NegativeNearest(i64),
    /// The failover has both targets and datacenters.
    #[error("Invalid prepared query: Targets cannot be populated with NearestN or Datacenters")]
    MixedFailover,
    /// The node metadata to match is invalid.
    #[error("Invalid prepared query: {0}")]
    NodeMeta(MetaError),
    /// The TTL for DNS is invalid.
    #[error("Invalid prepared query: {0}")]
    Ttl(TtlError),
    /// The session is not a UUID.
    #[error(transparent)]
    Session(PreparedQueryError),
}

/// Why a query's TTL for DNS is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TtlError {
    /// This TTL is negative.
    #[error("DNS TTL '{0}', must be >=0")]
    Negative(String),
    /// This TTL is not a duration.
    #[error("Bad DNS TTL '{0}': {1}")]
    Malformed(String, DurationError),
}

impl<'a> PreparedQuery<'a> {
    /// Decodes the definition in a table row.
    pub fn from_row(row: &'a QueryRow) -> Self {
        Self {
            create_index: row.value.create_index.0,
            modify_index: row.modify_index.0,
            ..Self::from_query(&row.value.content)
        }
    }

    /// Decodes a stored definition, without its create and modify indexes.
    pub fn from_query(query: &'a Query) -> Self {
        Self {
            id: (&*query.id).into(),
            // Decoding does not fail: only `into_query` writes these bytes, and checksums protect
            // them.
            ..decode(&query.definition).unwrap_or_default()
        }
    }

    /// Parses the body of `/v1/query`.
    pub fn from_fields(fields: &mut Fields<'_>) -> Self {
        fields.skip(&["CreateIndex", "ModifyIndex"]);
        Self {
            id: fields.get("ID"),
            name: fields.get("Name"),
            session: fields.get("Session"),
            token: fields.get("Token"),
            template: fields.get("Template"),
            service: fields.get("Service"),
            dns: fields.get("DNS"),
            ..Self::default()
        }
    }

    /// Validates everything but the template, and returns the stored form.
    pub(super) fn into_query(mut self) -> Result<Query, DefinitionError> {
        // The ID and the create and modify indexes are stored beside the definition, so clear them
        // before encoding it.
        let id = std::mem::take(&mut self.id).to_ascii_lowercase();
        self.create_index = 0;
        self.modify_index = 0;
        let definition = encode(&self);

        self.validate(definition.len())?;
        let session = parse_non_empty(&self.session).map_err(|_| {
            DefinitionError::Session(PreparedQueryError::Session(self.session.to_string()))
        })?;
        Ok(Query {
            id: id.into(),
            is_template: self.is_template(),
            name: self.name.into(),
            session,
            definition: definition.into(),
            // The API fills in the address of the client.
            creator: "".into(),
        })
    }

    /// Rejects a definition from another datacenter that is far larger than a stored one can be.
    ///
    /// # Errors
    /// The encoded definition has more than 64 KiB.
    pub fn validate_size(&self) -> Result<(), DefinitionError> {
        let bytes = encode(self).len();
        if bytes > MAX_REMOTE_DEFINITION_BYTES {
            let limit = MAX_REMOTE_DEFINITION_BYTES;
            return Err(DefinitionError::TooLarge { part: "it", bytes, limit });
        }
        Ok(())
    }

    /// Returns whether the query is a template.
    pub fn is_template(&self) -> bool {
        !self.template.kind.is_empty()
    }

    /// Validates everything but the template.
    fn validate(&self, encoded_bytes: usize) -> Result<(), DefinitionError> {
        for (part, bytes, limit) in [
            ("Name", self.name.len(), MAX_NAME_BYTES),
            ("the definition", encoded_bytes, MAX_DEFINITION_BYTES),
        ] {
            if bytes > limit {
                return Err(DefinitionError::TooLarge { part, bytes, limit });
            }
        }
        // An anonymous query must be bound to a session, so that it is deleted eventually.
        if self.name.is_empty() && self.session.is_empty() && !self.is_template() {
            return Err(DefinitionError::Unbound);
        }
        // A client has written back a redacted definition; storing it would lose the real token.
        if self.token == HIDDEN_TOKEN {
            return Err(DefinitionError::HiddenToken);
        }
        self.service.validate()?;
        self.dns.ttl().map_err(DefinitionError::Ttl)?;
        Ok(())
    }
}

impl ServiceQuery<'_> {
    fn validate(&self) -> Result<(), DefinitionError> {
        if self.service.is_empty() {
            return Err(DefinitionError::MissingService);
        }
        if !self.sameness_group.is_empty() {
            return Err(DefinitionError::SamenessGroup);
        }

        let failover = &self.failover;
        if failover.nearest < 0 {
            return Err(DefinitionError::NegativeNearest(failover.nearest));
        }
        let has_targets = failover.targets.as_ref().is_some_and(|targets| !targets.is_empty());
        let has_datacenters = failover.datacenters.as_ref().is_some_and(|names| !names.is_empty());
        if has_targets && (failover.nearest != 0 || has_datacenters) {
            return Err(DefinitionError::MixedFailover);
        }

        // Users may not set metadata keys that start with `consul-`, but agents set them, so a
        // query may match on them. Exclude such keys from validation.
        let user_meta = self
            .node_meta
            .iter()
            .flat_map(|map| &map.0)
            .filter(|(key, _)| !key.starts_with("consul-"))
            .map(|(key, value)| (key.to_string(), value.to_string()));
        Meta::validated(user_meta).map_err(DefinitionError::NodeMeta)?;
        Ok(())
    }
}

impl<'a> QueryFailover<'a> {
    /// Returns whether there is any failover target.
    pub fn has_targets(&self) -> bool {
        self.nearest > 0 || self.targets().next().is_some()
    }

    /// Returns the named targets in the order in which they are tried, from both `Datacenters` and
    /// `Targets`.
    pub fn targets(&self) -> impl Iterator<Item = FailoverTarget<'a>> {
        let names = self.datacenters.iter().flatten();
        let datacenters = names
            .map(|name| FailoverTarget { datacenter: name.clone(), ..FailoverTarget::default() });
        datacenters.chain(self.targets.iter().flatten().cloned())
    }
}

impl QueryDns<'_> {
    /// Returns the TTL, if the query sets one.
    ///
    /// # Errors
    /// The TTL is negative or not a duration.
    pub fn ttl(&self) -> Result<Option<Duration>, TtlError> {
        let text = &*self.ttl;
        if text.is_empty() {
            return Ok(None);
        }
        match duration::parse(text) {
            Ok(SignedDuration::NonNegative(ttl)) => Ok(Some(ttl)),
            Ok(SignedDuration::Negative(_)) => Err(TtlError::Negative(text.to_owned())),
            Err(error) => Err(TtlError::Malformed(text.to_owned(), error)),
        }
    }
}

// `from_field!` defines how each type is parsed from a field of a JSON request body.
from_field! {
    QueryTemplate<'_> => |field| field.object(|fields| Self {
        kind: fields.get("Type"),
        regexp: fields.get("Regexp"),
        remove_empty_tags: fields.get("RemoveEmptyTags"),
    }),
    ServiceQuery<'_> => |field| field.object(|fields| {
        discard_common_fields(fields);
        Self {
            service: fields.get("Service"),
            sameness_group: fields.get("SamenessGroup"),
            failover: fields.get("Failover"),
            only_passing: fields.get("OnlyPassing"),
            ignored_checks: fields.get("IgnoreCheckIDs"),
            near: fields.get("Near"),
            tags: fields.get("Tags"),
            node_meta: fields.get("NodeMeta"),
            service_meta: fields.get("ServiceMeta"),
            connect: fields.get("Connect"),
            peer: fields.get("Peer"),
        }
    }),
    QueryFailover<'_> => |field| field.object(|fields| Self {
        nearest: fields.get("NearestN"),
        datacenters: fields.get("Datacenters"),
        targets: fields.get("Targets"),
    }),
    FailoverTarget<'_> => |field| field.object(|fields| {
        discard_common_fields(fields);
        Self { peer: fields.get("Peer"), datacenter: fields.get("Datacenter") }
    }),
    QueryDns<'_> => |field| field.object(|fields| Self { ttl: fields.get("TTL") }),
}
