//! Gossip keyring operations: queries the members of both pools and aggregates their responses.

use std::collections::BTreeMap;

use data_encoding::BASE64;
use futures_util::future::join_all;

use herald_gossip::membership::Membership;
use herald_gossip::pool::{KeyReport, Pool, PoolError};
use herald_gossip::serf::KeyOperation;
use herald_types::{Datacenter, RequestContext};

use super::server::Server;
use super::wire::{
    KEYRING_OPERATION, KeyringReply, KeyringRequest, KeyringResponse, Map, decode, encode,
};
use super::{Api, MethodError, Resource};

/// The error for a remote datacenter that is skipped because this server does not verify TLS
/// certificates.
const UNVERIFIED_TLS_MESSAGE: &str = "not queried, because keys are sent only over TLS with verified certificates \
    (verify_outgoing and verify_incoming): repeat the command on a server in that datacenter";

/// Maximum number of members that relay each response.
pub const MAX_RELAY_FACTOR: u8 = 5;

/// The relay factor exceeds [`MAX_RELAY_FACTOR`]. No member was queried. The message matches
/// Consul's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Relay factor must be in range: [0, {MAX_RELAY_FACTOR}]")]
pub struct RelayFactorError;

/// Options of a keyring query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyQueryOptions {
    /// Number of other members through which each member also sends its response: 0 to
    /// [`MAX_RELAY_FACTOR`].
    relay_factor: u8,
    /// Whether to query only the LAN pool of the local datacenter.
    lan_only: bool,
}

impl KeyQueryOptions {
    /// Creates options in which `relay_factor` members relay each response. With `lan_only`, only
    /// the LAN pool is queried.
    ///
    /// # Errors
    /// [`RelayFactorError`].
    pub fn new(relay_factor: u8, lan_only: bool) -> Result<Self, RelayFactorError> {
        if relay_factor > MAX_RELAY_FACTOR {
            return Err(RelayFactorError);
        }
        Ok(Self { relay_factor, lan_only })
    }
}

/// The aggregated responses of one pool's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolKeys {
    /// Whether this is the WAN pool.
    pub wan: bool,
    /// The datacenter of the server that queried the members.
    pub datacenter: Datacenter,
    /// Messages from members, by member name.
    pub messages: BTreeMap<String, String>,
    /// Number of members that have each key. Keys are in base64.
    pub keys: BTreeMap<String, usize>,
    /// Number of members that use each key as their primary key. Only a list operation reports
    /// primary keys; members that report none are counted under the empty string.
    pub primary_keys: BTreeMap<String, usize>,
    /// Number of members queried.
    pub members: usize,
    /// Set if the operation did not succeed on every member.
    pub error: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PoolKind {
    Lan,
    Wan,
}

impl Api {
    /// Requires the permission for `operation`.
    ///
    /// # Errors
    /// As [`Api::authorize_change`].
    pub async fn authorize_keyring(
        &self,
        context: &RequestContext,
        operation: &KeyOperation,
    ) -> Result<(), MethodError> {
        if *operation == KeyOperation::List {
            self.authorize(context, &[Resource::Keyring.read("")]).await?;
        } else {
            self.authorize_change(context, &[Resource::Keyring.write("")]).await?;
        }
        Ok(())
    }

    /// Runs a keyring operation on the members of the LAN and WAN pools. Returns one result per
    /// pool: first for the WAN pool, if it was queried, then for the local LAN pool, then for the
    /// LAN pools of remote datacenters.
    pub async fn query_keyring(
        &self,
        context: &RequestContext,
        membership: &Membership,
        operation: &KeyOperation,
        options: KeyQueryOptions,
    ) -> Vec<PoolKeys> {
        let wan_pool = if options.lan_only { None } else { membership.wan.as_ref() };
        let query_pool = async |pool: &Pool| {
            pool.keyring_operation(operation.clone(), options.relay_factor).await
        };
        let query_wan = async {
            let pool = wan_pool?;
            Some(query_pool(pool).await)
        };

        let mut remote_queries = Vec::new();
        // Only a server can reach remote datacenters; a client agent skips them.
        if !options.lan_only
            && let Ok(server) = self.server()
        {
            // The first datacenter is the local one, whose pool is queried directly.
            for datacenter in server.datacenters().into_iter().skip(1) {
                let request = encode_request(operation, options);
                remote_queries.push(server.query_remote_keyring(datacenter, context, request));
            }
        }

        // Each query may wait for unresponsive members until it times out, so run them
        // concurrently.
        let (wan, lan, remote_results) =
            tokio::join!(query_wan, query_pool(&membership.lan), join_all(remote_queries));

        let mut results = Vec::new();
        if let Some(report) = wan {
            results.push(PoolKeys::new(PoolKind::Wan, self.datacenter(), report));
        }
        results.push(PoolKeys::new(PoolKind::Lan, self.datacenter(), lan));
        results.extend(remote_results);
        results
    }
}

impl Server {
    /// Runs the operation on a remote datacenter's LAN pool, through one of its servers.
    async fn query_remote_keyring(
        &self,
        datacenter: Datacenter,
        context: &RequestContext,
        request: Vec<u8>,
    ) -> PoolKeys {
        let mut result = PoolKeys::empty(PoolKind::Lan, &datacenter);
        let context = RequestContext { datacenter: Some(datacenter.clone()), ..context.clone() };
        let remote_query = async {
            // Requests and responses contain gossip keys, so never exchange them with an unverified
            // peer.
            let router = self.wan_router.as_ref();
            if !router.is_some_and(|wan| wan.uses_verified_tls()) {
                return Err(MethodError::invalid(UNVERIFIED_TLS_MESSAGE));
            }
            let forwarder = self.remote(&datacenter)?;
            let bytes = forwarder.write(&context, KEYRING_OPERATION, &request).await?;
            let responses = decode::<KeyringReply<'_>>(&bytes)?.responses;
            // The WAN pool is shared and was already queried from here, so only the LAN result is
            // new.
            let Some(lan) = responses.into_iter().find(|response| !response.wan) else {
                return Err(MethodError::invalid("its server returned no result for the LAN pool"));
            };
            result.fill_from_response(lan);
            Ok(())
        };
        // Report the failure in this datacenter's result, so that the results of the other
        // datacenters are still returned.
        if let Err(error) = remote_query.await {
            result.error = Some(error.to_string());
        }
        result
    }
}

/// Encodes the request to another datacenter.
fn encode_request(operation: &KeyOperation, options: KeyQueryOptions) -> Vec<u8> {
    let (name, key): (_, &[u8]) = match operation {
        KeyOperation::List => ("list", &[]),
        KeyOperation::Install(key) => ("install", key),
        KeyOperation::Use(key) => ("use", key),
        KeyOperation::Remove(key) => ("remove", key),
    };
    encode(&KeyringRequest {
        // Instructs the remote server to query only its own LAN pool.
        forwarded: true,
        key: BASE64.encode(key).into(),
        operation: name.into(),
        relay_factor: options.relay_factor,
        ..KeyringRequest::default()
    })
}

impl PoolKeys {
    /// Returns the pool's name for display.
    pub fn pool_name(&self) -> String {
        if self.wan {
            return "WAN".to_owned();
        }
        format!("{} (LAN)", self.datacenter)
    }

    /// Converts the result to its agent RPC form.
    pub(super) fn to_response(&self) -> KeyringResponse<'_> {
        fn counts(counts: &BTreeMap<String, usize>) -> Map<'_, u64> {
            let pairs = counts.iter().map(|(key, count)| (key.into(), *count as u64));
            Map(pairs.collect())
        }
        let messages = self.messages.iter().map(|(name, text)| (name.into(), text.into()));
        KeyringResponse {
            datacenter: self.datacenter.as_str().into(),
            error: self.error.as_deref().unwrap_or_default().into(),
            keys: Some(counts(&self.keys)),
            messages: Some(Map(messages.collect())),
            members: self.members as u64,
            primary_keys: Some(counts(&self.primary_keys)),
            wan: self.wan,
            ..KeyringResponse::default()
        }
    }

    /// Fills in the result from a remote server's response.
    fn fill_from_response(&mut self, response: KeyringResponse<'_>) {
        let to_usize = |count: u64| count.try_into().unwrap_or(usize::MAX);
        let counts = |map: Option<Map<'_, u64>>| {
            let pairs = map.unwrap_or_default().0.into_iter();
            pairs.map(|(key, count)| (key.into(), to_usize(count))).collect()
        };
        let messages = response.messages.unwrap_or_default().0.into_iter();
        self.messages = messages.map(|(name, text)| (name.into(), text.into())).collect();
        self.keys = counts(response.keys);
        self.primary_keys = counts(response.primary_keys);
        self.members = to_usize(response.members);
        self.error = (!response.error.is_empty()).then(|| response.error.into());
    }

    /// Creates a result without responses.
    fn empty(pool: PoolKind, datacenter: &Datacenter) -> Self {
        Self {
            wan: pool == PoolKind::Wan,
            datacenter: datacenter.clone(),
            messages: BTreeMap::new(),
            keys: BTreeMap::new(),
            primary_keys: BTreeMap::new(),
            members: 0,
            error: None,
        }
    }

    fn new(pool: PoolKind, datacenter: &Datacenter, report: Result<KeyReport, PoolError>) -> Self {
        let mut result = Self::empty(pool, datacenter);
        match report {
            Ok(report) => result.tally(report),
            Err(error) => result.error = Some(error.to_string()),
        }
        result
    }

    /// Counts the keys and the failures in the members' responses.
    fn tally(&mut self, report: KeyReport) {
        let queried = report.members;
        let responded = report.responses.len();
        let failures = report.responses.iter().filter(|(_, reply)| !reply.success).count();
        self.members = queried;
        // As in serf, explicit failures take precedence over missing responses.
        self.error = if failures > 0 {
            Some(format!("{failures}/{queried} nodes reported failure"))
        } else if responded == queried {
            None
        } else {
            Some(format!("{responded}/{queried} nodes reported success"))
        };

        for (name, reply) in report.responses {
            // A successful response can carry a message too, for example about a truncated key
            // list.
            if !reply.message.is_empty() {
                self.messages.insert(name, reply.message);
            }
            for key in reply.keys {
                *self.keys.entry(key).or_default() += 1;
            }
            *self.primary_keys.entry(reply.primary).or_default() += 1;
        }
    }
}

/// Returns the error lines for the pools that failed: for each pool its error, followed by the
/// messages from its members.
pub fn keyring_errors(results: &[PoolKeys]) -> Vec<String> {
    let mut lines = Vec::new();
    for result in results {
        let Some(error) = &result.error else {
            continue;
        };
        lines.push(format!("{} error: {error}", result.pool_name()));
        for (name, message) in &result.messages {
            lines.push(format!("{name}: {message}"));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::multi_error;
    use herald_gossip::serf::KeyResponse;

    /// Returns the result of querying `members` members of a pool. `results` holds the names and
    /// responses of those that responded.
    fn pool_keys(pool: PoolKind, members: usize, results: &[(&str, KeyResponse)]) -> PoolKeys {
        let responses = results.iter().map(|(name, result)| ((*name).to_owned(), result.clone()));
        let report = KeyReport { members, responses: responses.collect() };
        PoolKeys::new(pool, &"dc1".parse().unwrap(), Ok(report))
    }

    /// Returns a successful response that lists `keys`. The first one is the primary key.
    fn keys(keys: &[&str]) -> KeyResponse {
        KeyResponse {
            success: true,
            message: String::new(),
            keys: keys.iter().map(|key| (*key).to_owned()).collect(),
            primary: keys.first().map(|key| (*key).to_owned()).unwrap_or_default(),
        }
    }

    fn failure(message: &str) -> KeyResponse {
        KeyResponse { message: message.to_owned(), ..KeyResponse::default() }
    }

    fn counts(pairs: &[(&str, usize)]) -> BTreeMap<String, usize> {
        pairs.iter().map(|(key, count)| ((*key).to_owned(), *count)).collect()
    }

    #[test]
    fn keys_are_counted_across_members() {
        // The keys are "a" and "b", in base64.
        let results = [("n1", keys(&["YQ==", "Yg=="])), ("n2", keys(&["YQ=="]))];
        let lan = pool_keys(PoolKind::Lan, 2, &results);
        assert_eq!(keyring_errors(std::slice::from_ref(&lan)), [""; 0]);
        assert_eq!(lan.keys, counts(&[("YQ==", 2), ("Yg==", 1)]));
        assert_eq!(lan.primary_keys, counts(&[("YQ==", 2)]));
        assert_eq!((lan.members, lan.messages), (2, BTreeMap::new()));
    }

    #[test]
    fn truncated_list_is_a_message_not_an_error() {
        let text = "truncated key list response, showing first 2 of 9 keys";
        let truncated = KeyResponse { message: text.to_owned(), ..keys(&["YQ==", "Yg=="]) };
        let lan = pool_keys(PoolKind::Lan, 1, &[("n1", truncated)]);
        assert_eq!(keyring_errors(std::slice::from_ref(&lan)), [""; 0]);
        assert_eq!(lan.messages["n1"], text);
    }

    #[test]
    fn unencrypted_pools_return_consul_errors() {
        let message = "Keyring is empty (encryption not enabled)";
        let failed = failure(message);
        let results = [
            pool_keys(PoolKind::Wan, 1, &[("p1.dc1", failed.clone())]),
            pool_keys(PoolKind::Lan, 3, &[("p1", failed.clone()), ("a-serf", failed)]),
        ];
        // Neither of the two responses names a primary key, so both count under the empty string.
        assert_eq!(results[1].primary_keys, counts(&[("", 2)]));
        assert_eq!(
            multi_error(&keyring_errors(&results)),
            "5 errors occurred:\n\
             \t* WAN error: 1/1 nodes reported failure\n\
             \t* p1.dc1: Keyring is empty (encryption not enabled)\n\
             \t* dc1 (LAN) error: 2/3 nodes reported failure\n\
             \t* a-serf: Keyring is empty (encryption not enabled)\n\
             \t* p1: Keyring is empty (encryption not enabled)\n\n"
        );
    }

    #[test]
    fn unresponsive_members_are_counted() {
        let stopped =
            PoolKeys::new(PoolKind::Wan, &"dc1".parse().unwrap(), Err(PoolError::Stopped));
        let failed = [pool_keys(PoolKind::Lan, 2, &[("n1", keys(&["YQ=="]))]), stopped];
        assert_eq!(
            keyring_errors(&failed),
            ["dc1 (LAN) error: 1/2 nodes reported success", "WAN error: the agent is stopping"]
        );
    }

    #[test]
    fn relay_factor_is_limited() {
        assert!(KeyQueryOptions::new(MAX_RELAY_FACTOR, true).is_ok());
        let too_large = KeyQueryOptions::new(MAX_RELAY_FACTOR + 1, false);
        assert_eq!(too_large, Err(RelayFactorError));
    }
}
