//! Replicates policies, roles and global tokens from the primary datacenter, which may run Consul.
//!
//! The leader of a secondary datacenter lists the objects, fetches those whose hash differs from its
//! own copy, and then waits with blocking queries for the next change.
//!
//! **Invariant**: a token is stored after the policies and roles that it links to, and deleted before
//! them. It therefore never lacks a `deny` rule that it has in the primary datacenter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use itertools::chain;
use parking_lot::Mutex;

use herald_acl::object::{HIDDEN_SECRET, Policy, Role, Time, Token};
use herald_acl::{AccessDenied, Permission, TokenKind};
use herald_runtime::clock;
use herald_store::State;
use herald_store::acl::{Acl, Mode, Operation};
use herald_types::{Index, RequestContext};

use super::{List, Methods, ObjectRequest, ReadBatch};
use crate::method::{Enforcement, Read, Write};
use crate::server::Server;
use crate::wire::{decode, encode, record};
use crate::{Api, MethodError};

/// Minimum time between two rounds, which bounds the traffic while tokens change quickly.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before retrying a failed round.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of objects that one call fetches, or that one command stores.
const MAX_BATCH: usize = 128;
/// A command is ended once its objects have this many bytes.
const MAX_COMMAND_BYTES: usize = 512 * 1024;

record! {
    /// The state of replication. The indexes are those of the primary datacenter's policies, roles
    /// and tokens. The copies are `Current` if the last round has succeeded.
    ReplicationStatus {
        "Enabled" is_enabled: bool,
        "Running" is_running: bool,
        "Current" is_current: bool => omit_zero,
        "SourceDatacenter" source: String,
        "ReplicationType" replication_type: String,
        "ReplicatedIndex" policy_index: u64,
        "ReplicatedRoleIndex" role_index: u64,
        "ReplicatedTokenIndex" token_index: u64,
        "LastSuccess" last_success: Time,
        "LastError" last_error: Time,
        "LastErrorMessage" last_error_message: String,
    }
}

/// Returns the state of replication on the leader. It needs no token.
#[derive(Debug)]
pub struct GetReplicationStatus;

impl Write for GetReplicationStatus {
    const METHOD: &'static str = "ACL.ReplicationStatus";
    const ENFORCEMENT: Enforcement = Enforcement::None;
    const CHANGES_STATE: bool = false;
    type Request<'a> = ();
    type Reply = ReplicationStatus;

    fn new((): ()) -> Result<Self, MethodError> {
        Ok(Self)
    }

    fn encode_request(&self) -> Vec<u8> {
        encode(&())
    }

    fn required_permissions<'a>(&'a self, _: &'a State) -> Vec<Permission<'a>> {
        Vec::new()
    }

    async fn run(
        self,
        server: &Server,
        context: &RequestContext,
    ) -> Result<ReplicationStatus, MethodError> {
        match server.call_leader(context, Self::METHOD, || encode(&())).await? {
            Some(reply) => Ok(decode(&reply)?),
            None => Ok(status(server).lock().clone()),
        }
    }
}

/// What makes the local objects of one type equal to those of the primary datacenter.
struct Difference {
    index: Index,
    puts: Vec<Operation>,
    deletions: Vec<Operation>,
}

/// Replicates for as long as it is polled. Returns at once in the primary datacenter.
pub(super) async fn run(api: &Api, server: &Server) {
    let Some(primary) = api.access().remote_primary() else {
        return;
    };
    let (status, mut tokens) = (status(server), api.access().tokens.subscribe());
    *status.lock() = ReplicationStatus {
        is_enabled: true,
        is_running: true,
        source: primary.to_string(),
        replication_type: "tokens".to_owned(),
        ..ReplicationStatus::default()
    };
    let mut last_failure = None;
    loop {
        tokens.mark_unchanged();
        let context = RequestContext {
            datacenter: Some(primary.clone()),
            ..api.own_context(TokenKind::Replication)
        };
        let (result, now) =
            (replicate(api, server, &context).await, Time::from(clock::timestamp()));
        let failure = result.as_ref().err().map(ToString::to_string);
        match &failure {
            _ if failure == last_failure => {}
            Some(error) => tracing::warn!(
                "cannot replicate ACLs from {primary} with acl.tokens.replication, will retry: {error}"
            ),
            None => tracing::info!("replicating ACLs from {primary} again"),
        }
        last_failure = failure;
        let Ok([policies, roles, token_index]) = result else {
            let message = last_failure.clone().unwrap_or_default();
            update(&status, |it| {
                it.is_current = false;
                it.last_error = now;
                it.last_error_message = message;
            });
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        update(&status, |it| {
            it.is_current = true;
            it.last_success = now;
            [it.policy_index, it.role_index, it.token_index] = [policies.0, roles.0, token_index.0];
        });
        tokio::time::sleep(MIN_INTERVAL).await;
        // The next round reports any error.
        tokio::select! {
            _ = list::<Policy>(api, &context, Some(policies)) => {}
            _ = list::<Role>(api, &context, Some(roles)) => {}
            _ = list::<Token>(api, &context, Some(token_index)) => {}
            _ = tokens.changed() => {}
        }
    }
}

/// Runs one round. Returns the replicated indexes of policies, roles and tokens.
async fn replicate(
    api: &Api,
    server: &Server,
    context: &RequestContext,
) -> Result<[Index; 3], MethodError> {
    // Each list is at least as new as the one before it, which links to it.
    let state = server.reader.state();
    let tokens = difference::<Token>(api, context, &state.acl).await?;
    let roles = difference::<Role>(api, context, &state.acl).await?;
    let policies = difference::<Policy>(api, context, &state.acl).await?;
    let mut operations = chain!(
        tokens.deletions,
        policies.puts,
        roles.puts,
        tokens.puts,
        roles.deletions,
        policies.deletions
    )
    .peekable();
    while operations.peek().is_some() {
        let (mut command, mut bytes) = (Vec::new(), 0);
        while let Some(operation) =
            operations.next_if(|_| command.len() < MAX_BATCH && bytes < MAX_COMMAND_BYTES)
        {
            if let Operation::Put(_, object, _) = &operation {
                bytes += object.body.len();
            }
            command.push(operation.into());
        }
        server.commit_as_leader(&RequestContext::default(), command).await?;
    }
    Ok([policies.index, roles.index, tokens.index])
}

async fn difference<T: Methods>(
    api: &Api,
    context: &RequestContext,
    acl: &Acl,
) -> Result<Difference, MethodError> {
    let replicated = acl.all(T::KIND).filter(|it| !it.value.0.is_local);
    let hash = |row| T::from_row(acl, row).versions().2.clone();
    let mut unlisted: BTreeMap<_, _> =
        replicated.map(|row| (&*row.value.0.id, hash(row))).collect();
    let (listed, index) = list::<T>(api, context, None).await?;
    let changed = listed.into_iter().filter_map(|mut it| {
        let known = unlisted.remove(&*it.id().to_ascii_lowercase());
        (known.as_ref() != Some(it.versions().2)).then(|| it.id().to_owned())
    });
    let (changed, mut puts): (Vec<_>, _) = (changed.collect(), Vec::new());
    for ids in changed.chunks(MAX_BATCH) {
        let request = ObjectRequest::for_ids(T::KIND, ids.to_vec());
        for object in rows::<ReadBatch<T, false>, T>(api, context, &request).await?.0 {
            let mut put = object.to_operation(Mode::Overwrite);
            if let Operation::Put(_, stored, _) = &mut put {
                if *stored.name == herald_acl::object::Digest::of(HIDDEN_SECRET).to_string() {
                    let reason =
                        "the token needs acl:write, or else the secrets of tokens are hidden";
                    return Err(AccessDenied::Refused(reason.to_owned()).into());
                }
                // Auth methods are not replicated, so one of the same name here is unrelated.
                stored.auth_method = Arc::default();
            }
            puts.push(put);
        }
    }
    let deletions = unlisted.into_keys().map(|id| Operation::Delete(T::KIND, id.into()));
    Ok(Difference { index, puts, deletions: deletions.collect() })
}

/// Lists the global objects of one type, after their index has passed `after`.
async fn list<T: Methods>(
    api: &Api,
    context: &RequestContext,
    after: Option<Index>,
) -> Result<(Vec<T>, Index), MethodError> {
    let request = ObjectRequest { includes_global: true, ..ObjectRequest::default() };
    let context = RequestContext { index: after, ..context.clone() };
    rows::<List<T>, T>(api, &context, &request).await
}

async fn rows<M, T>(
    api: &Api,
    context: &RequestContext,
    request: &ObjectRequest,
) -> Result<(Vec<T>, Index), MethodError>
where
    M: for<'a> Read<Request<'a> = ObjectRequest, Row<'a> = T>,
{
    let response = api.read::<M>(context, request).await?;
    Ok((response.encode_now(|rows| rows.collect())?, response.meta.index))
}

fn status(server: &Server) -> Arc<Mutex<ReplicationStatus>> {
    server.unreplicated_state()
}

fn update(status: &Mutex<ReplicationStatus>, change: impl FnOnce(&mut ReplicationStatus)) {
    change(&mut status.lock());
}
