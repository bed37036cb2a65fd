//! Replicates policies, roles and global tokens from the primary datacenter, which may run Consul.
//!
//! The leader of a secondary datacenter works in rounds. In each round, it lists the objects and
//! fetches those whose hash differs from that of its own copy. It then waits with blocking queries
//! for the next change.
//!
//! **Invariant**: a token is stored after the policies and roles that it links to, and deleted before
//! them. It therefore never lacks a `deny` rule that it has in the primary datacenter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use itertools::chain;
use parking_lot::Mutex;

use herald_acl::object::{Digest, HIDDEN_SECRET, Policy, Role, Time, Token};
use herald_acl::{AccessDenied, Permission, TokenKind};
use herald_runtime::clock;
use herald_runtime::retry::{Backoff, Retry};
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

/// The operations that make the local objects of one type equal to those of the primary datacenter.
struct Difference {
    /// The index of the objects in the primary datacenter.
    index: Index,
    puts: Vec<Operation>,
    deletions: Vec<Operation>,
}

/// The indexes in the primary datacenter up to which a round has replicated.
struct ReplicatedIndexes {
    policies: Index,
    roles: Index,
    tokens: Index,
}

/// The response to a read in the primary datacenter.
struct Fetched<T> {
    objects: Vec<T>,
    index: Index,
}

impl ReplicationStatus {
    fn record_success(&mut self, indexes: &ReplicatedIndexes) {
        self.is_current = true;
        self.last_success = clock::timestamp().into();
        self.policy_index = indexes.policies.0;
        self.role_index = indexes.roles.0;
        self.token_index = indexes.tokens.0;
    }

    fn record_failure(&mut self, message: String) {
        self.is_current = false;
        self.last_error = clock::timestamp().into();
        self.last_error_message = message;
    }
}

/// Replicates for as long as it is polled. Returns at once in the primary datacenter.
pub(super) async fn run(api: &Api, server: &Server) {
    let Some(primary) = api.access().remote_primary() else {
        return;
    };
    let status = status(server);
    let mut agent_tokens = api.access().tokens.subscribe();
    *status.lock() = ReplicationStatus {
        is_enabled: true,
        is_running: true,
        source: primary.to_string(),
        replication_type: "tokens".to_owned(),
        ..ReplicationStatus::default()
    };

    let mut retry = Retry::new(Backoff::constant(RETRY_DELAY));
    loop {
        // Do this before reading the replication token, so that only a later change of it ends the
        // wait below.
        agent_tokens.mark_unchanged();
        let context = RequestContext {
            datacenter: Some(primary.clone()),
            ..api.own_context(TokenKind::Replication)
        };
        let indexes = match replicate(api, server, &context).await {
            Ok(indexes) => indexes,
            Err(error) => {
                status.lock().record_failure(error.to_string());
                let log = || {
                    tracing::warn!(
                        "cannot replicate ACLs from {primary} with acl.tokens.replication, will retry: {error}"
                    );
                };
                retry.failed_with(&error, log).await;
                continue;
            }
        };
        retry.succeeded(|| tracing::info!("replicating ACLs from {primary} again"));
        status.lock().record_success(&indexes);

        tokio::time::sleep(MIN_INTERVAL).await;
        // Wait for a change of the objects, or of the replication token. The next round reports any
        // error.
        tokio::select! {
            _ = list::<Policy>(api, &context, Some(indexes.policies)) => {}
            _ = list::<Role>(api, &context, Some(indexes.roles)) => {}
            _ = list::<Token>(api, &context, Some(indexes.tokens)) => {}
            _ = agent_tokens.changed() => {}
        }
    }
}

/// Runs one round.
async fn replicate(
    api: &Api,
    server: &Server,
    context: &RequestContext,
) -> Result<ReplicatedIndexes, MethodError> {
    // Tokens link to roles and policies, and roles to policies. List them in that order, so that
    // the target of a link is never read before the link itself.
    let state = server.reader.state();
    let tokens = difference::<Token>(api, context, &state.acl).await?;
    let roles = difference::<Role>(api, context, &state.acl).await?;
    let policies = difference::<Policy>(api, context, &state.acl).await?;

    // This order upholds the module's invariant.
    let operations = chain!(
        tokens.deletions,
        policies.puts,
        roles.puts,
        tokens.puts,
        roles.deletions,
        policies.deletions
    );
    commit_in_batches(server, operations.collect()).await?;
    Ok(ReplicatedIndexes { policies: policies.index, roles: roles.index, tokens: tokens.index })
}

/// Commits `operations` in order, in commands of a bounded size.
async fn commit_in_batches(server: &Server, operations: Vec<Operation>) -> Result<(), MethodError> {
    let context = RequestContext::default();
    let mut command: Vec<herald_store::Operation> = Vec::new();
    let mut bytes = 0;
    for operation in operations {
        if let Operation::Put(_, object, _) = &operation {
            bytes += object.body.len();
        }
        command.push(operation.into());
        if command.len() >= MAX_BATCH || bytes >= MAX_COMMAND_BYTES {
            server.commit_as_leader(&context, std::mem::take(&mut command)).await?;
            bytes = 0;
        }
    }
    if !command.is_empty() {
        server.commit_as_leader(&context, command).await?;
    }
    Ok(())
}

/// Compares the objects of one type in `acl` with those of the primary datacenter.
async fn difference<T: Methods>(
    api: &Api,
    context: &RequestContext,
    acl: &Acl,
) -> Result<Difference, MethodError> {
    // The hash of each local copy, by ID. Those that remain after the comparison are to be deleted.
    let mut local_hashes = BTreeMap::new();
    for row in acl.all(T::KIND) {
        let stored = &row.value.content;
        if !stored.is_local {
            let mut object = T::from_row(acl, row);
            let hash = object.versions().hash;
            local_hashes.insert(&*stored.id, hash.clone());
        }
    }

    let listed = list::<T>(api, context, None).await?;
    let mut changed_ids = Vec::new();
    for mut object in listed.objects {
        let local_hash = local_hashes.remove(&*object.id().to_ascii_lowercase());
        let hash = object.versions().hash;
        if local_hash.as_ref() != Some(&*hash) {
            changed_ids.push(object.id().to_owned());
        }
    }

    let mut puts = Vec::new();
    for ids in changed_ids.chunks(MAX_BATCH) {
        let request = ObjectRequest::for_ids(T::KIND, ids.to_vec());
        let batch = fetch::<ReadBatch<T, false>, T>(api, context, &request).await?;
        for object in &batch.objects {
            puts.push(put_operation(object)?);
        }
    }

    let deletions = local_hashes.into_keys().map(|id| Operation::Delete(T::KIND, id.into()));
    Ok(Difference { index: listed.index, puts, deletions: deletions.collect() })
}

/// Returns the operation that stores the copy of `object`. Fails if it is a token whose secret the
/// primary datacenter has hidden.
fn put_operation<T: Methods>(object: &T) -> Result<Operation, MethodError> {
    let mut put = object.to_operation(Mode::Overwrite);
    if let Operation::Put(_, stored, _) = &mut put {
        // A token is stored under the digest of its secret.
        if *stored.name == Digest::of(HIDDEN_SECRET).to_string() {
            let reason = "the token needs acl:write, or else the secrets of tokens are hidden";
            return Err(AccessDenied::Refused(reason.to_owned()).into());
        }
        // Drop the link to the auth method. Auth methods are not replicated, so a local one of the
        // same name is unrelated.
        stored.auth_method = Arc::default();
    }
    Ok(put)
}

/// Lists the global objects of one type. With `after`, this is a blocking query, which waits until
/// their index exceeds `after`.
async fn list<T: Methods>(
    api: &Api,
    context: &RequestContext,
    after: Option<Index>,
) -> Result<Fetched<T>, MethodError> {
    let request = ObjectRequest { includes_global: true, ..ObjectRequest::default() };
    let context = RequestContext { index: after, ..context.clone() };
    fetch::<List<T>, T>(api, &context, &request).await
}

async fn fetch<M, T>(
    api: &Api,
    context: &RequestContext,
    request: &ObjectRequest,
) -> Result<Fetched<T>, MethodError>
where
    M: for<'a> Read<Request<'a> = ObjectRequest, Row<'a> = T>,
{
    let response = api.read::<M>(context, request).await?;
    let objects = response.encode_now(|rows| rows.collect())?;
    Ok(Fetched { objects, index: response.meta.index })
}

fn status(server: &Server) -> Arc<Mutex<ReplicationStatus>> {
    server.unreplicated_state()
}
