//! Answers the replication calls of a Consul secondary datacenter. herald has nothing to replicate,
//! except for ACL objects, which the module `acl` serves while ACLs are enabled.
//!
//! If such a call fails, the secondary's leader retries it forever and logs each failure. Returning
//! an empty list prevents that.
//!
//! Source: `tests/vectors/wan/secondary.json`.

use herald_base::msgpack::Writer;
use herald_rpc::{Call, CallResult};
use herald_types::{Consistency, RequestContext};

use crate::rpc::{RpcService, token};
use crate::wire::{QueryMeta, encode, with_header};
use crate::{MethodError, Resource};

/// The write with which a secondary reports its mesh gateways. It names no datacenter.
const APPLY: &str = "FederationState.Apply";

/// The replication reads, each with the response field that holds its list. Config entries have no
/// such field, because they use their own encoding.
const LISTS: [(&str, Option<&str>); 7] = [
    ("FederationState.List", Some("States")),
    ("ConfigEntry.ListAll", None),
    ("ACL.TokenList", Some("Tokens")),
    ("ACL.TokenBatchRead", Some("Tokens")),
    ("ACL.PolicyList", Some("Policies")),
    ("ACL.PolicyBatchRead", Some("Policies")),
    ("ACL.RoleList", Some("Roles")),
];

/// Handles a replication call from a secondary. Returns `None` for any other call.
pub(super) async fn handle(service: &RpcService, call: Call<'_>) -> Option<CallResult> {
    if call.method == APPLY {
        let context = RequestContext {
            token: token(call),
            ..RequestContext::default()
        };
        let required = [Resource::Operator.write("")];
        let authorization = service.api.authorize(&context, &required).await;
        // Acknowledge and discard the report, so that the secondary stops retrying.
        return Some(
            authorization
                .map(|_| encode(&true).into())
                .map_err(Into::into),
        );
    }
    let (_, key) = LISTS.iter().find(|(method, _)| *method == call.method)?;
    // Replication uses stale reads. Any other read comes from a user, who should learn that the
    // feature is unsupported.
    let context = service.context(call).ok()?;
    if context.consistency != Consistency::Stale || service.api.is_remote(&context) {
        return None;
    }
    let response = empty_list(service, &context, *key).await;
    Some(response.map(Into::into).map_err(Into::into))
}

/// Returns an empty list under the response field `key`. A blocking query first waits for its
/// timeout.
async fn empty_list(
    service: &RpcService,
    context: &RequestContext,
    key: Option<&str>,
) -> Result<Vec<u8>, MethodError> {
    // No permission is required, but the token must exist.
    service.api.authorize(context, &[]).await?;
    // The empty slice means that the read depends on no part of the state, so nothing but the
    // timeout or a lost leader ends the wait.
    let (_, meta) = service.api.server()?.blocking_query(context, &[]).await?;
    let (meta, mut list) = (QueryMeta::from(meta), Vec::new());
    let Some(key) = key else {
        // Consul encodes a list of config entries as a single byte string: the number of entries,
        // followed by the query metadata.
        return Ok(encode(&[encode(&0_u64), encode(&meta)].concat().as_slice()));
    };
    let mut writer = Writer::old_dialect(&mut list);
    writer.map(1);
    writer.string(key);
    writer.array(0);
    // `with_header` merges the fields of `meta` into the map.
    Ok(with_header(&list, &meta)?)
}
