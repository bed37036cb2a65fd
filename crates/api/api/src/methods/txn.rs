//! The `Txn.*` RPC methods: transactions over keys and the catalog. Once an operation of a request
//! has been validated, it is called a step.
//!
//! A transaction that writes is forwarded to the leader as a whole request, because the outcome of
//! a forwarded Raft proposal does not include the results of the operations. A read-only
//! transaction needs no log entry.

use std::borrow::Cow;

use super::kv;
use super::redact::{can_read_instance, can_read_node};
use super::register::{deregister_permissions, register_permissions, reject_server_changes};
use crate::encode_limiter::{EncodeLimiter, TYPICAL_ROW_BYTES};
use crate::method::{Enforcement, Write};
use crate::server::{ReadMeta, Server};
use crate::wire::stored::txn::{TxnError, TxnResult};
pub use crate::wire::stored::txn::{TxnOperation, TxnReply, TxnRequest};
use crate::wire::{Encoded, QueryMeta, encode, non_empty};
use crate::{MethodError, Permission, Permissions, RemoteError, Resource};
use herald_acl::Access;
use herald_raft::LOCAL_APPLY_TIMEOUT;
use herald_store::catalog::Deregistration;
use herald_store::kv::{Entry, Verb};
use herald_store::txn::{ConditionError, Step, StepResult, TxnFailures, TxnResults};
use herald_store::{self as store, Operation, Reply, State};
use herald_types::{Consistency, Datacenter, RequestContext};

/// Maximum number of operations in one transaction.
const MAX_OPERATIONS: usize = 128;
/// Maximum number of `get-tree` operations on prefixes that the caller may not read in full. They
/// need a limit of their own, because skipping hidden keys takes time, but those keys do not count
/// towards [`MAX_RESULTS_BYTES`].
const MAX_FILTERED_TREES: usize = 16;
/// Maximum size of a transaction's results in bytes, as estimated by `estimate_bytes`.
const MAX_RESULTS_BYTES: usize = 48 << 20;
/// Estimated size of a result, excluding its key and value.
const RESULT_OVERHEAD_BYTES: usize = 160;

/// A transaction that may write. The reply is a [`TxnReply`].
pub type Apply = Transaction<true>;
/// A read-only transaction. It runs with the consistency mode that the request asks for.
pub type ReadOnly = Transaction<false>;

/// A validated transaction.
#[derive(Debug)]
pub struct Transaction<const WRITES: bool> {
    /// The validated steps or, if any operation is invalid, the errors. These errors are reported
    /// in the reply; the call itself succeeds.
    steps: Result<Vec<Step>, InvalidTransaction>,
    /// The encoded request, for forwarding to the leader.
    request: Vec<u8>,
}

/// A transaction of which at least one operation is invalid.
#[derive(Debug)]
struct InvalidTransaction {
    /// The position of each invalid operation, and the reason.
    failures: Vec<(usize, String)>,
    /// The other operations.
    valid_steps: Vec<Step>,
}

impl InvalidTransaction {
    /// Returns the invalid operations together with those that lack a permission, in order.
    fn into_failures(self, permissions: &Permissions, state: &State) -> TxnFailures {
        let mut failures = self.failures;
        let is_valid = |position: &usize| failures.iter().all(|(failed, _)| failed != position);
        // `authorize_steps` numbers only the valid steps. This maps its numbers to the positions in
        // the request.
        let positions: Vec<usize> = (0..MAX_OPERATIONS).filter(is_valid).collect();
        if let Err(TxnFailures(refused)) = authorize_steps(self.valid_steps, permissions, state) {
            for (index, reason) in refused {
                failures.push((positions[index], reason));
            }
        }
        failures.sort();
        TxnFailures(failures)
    }
}

impl<const WRITES: bool> Write for Transaction<WRITES> {
    const METHOD: &'static str = if WRITES { "Txn.Apply" } else { "Txn.Read" };
    const ENFORCEMENT: Enforcement = Enforcement::Reply;
    const CHANGES_STATE: bool = WRITES;
    type Request<'a> = TxnRequest<'a>;
    type Reply = Encoded;

    fn new(request: TxnRequest<'_>) -> Result<Self, MethodError> {
        let count = request.operations.len();
        if count > MAX_OPERATIONS {
            return Err(MethodError::TooLarge(format!(
                "Transaction contains too many operations ({count} > {MAX_OPERATIONS})"
            )));
        }

        // Encode first, because validation consumes the operations and a follower must forward
        // them.
        let encoded = encode(&request);

        // Validate every operation, so that the reply lists all errors.
        let mut steps = Vec::new();
        let mut failures = Vec::new();
        for (position, operation) in request.operations.into_iter().enumerate() {
            match operation.validate() {
                Ok(step) if WRITES || !step.verb().is_write() => steps.push(step),
                Ok(_) => {
                    failures.push((position, "a read-only transaction cannot write".to_owned()));
                }
                Err(error) => failures.push((position, error.to_string())),
            }
        }

        let steps = if failures.is_empty() {
            Ok(steps)
        } else {
            Err(InvalidTransaction { failures, valid_steps: steps })
        };
        Ok(Self { steps, request: encoded })
    }

    fn encode_request(&self) -> Vec<u8> {
        self.request.clone()
    }

    fn required_permissions<'a>(&'a self, state: &'a State) -> Vec<Permission<'a>> {
        let steps = self.steps.iter().flatten();
        steps.flat_map(|step| step_permissions(step, state)).collect()
    }

    fn machine_permissions(&self) -> Vec<Permission<'_>> {
        let mut needed = Vec::new();
        for step in self.steps.iter().flatten() {
            if let Step::Catalog(step) = step {
                needed.push(Resource::Node.write(step.entry.node().as_str()));
            }
        }
        needed
    }

    fn rollback_reason(reply: &Encoded) -> Option<String> {
        let decoded = reply.decode::<TxnReply<'_>>().ok()?;
        let first_error = decoded.errors?.into_iter().next()?;
        Some(first_error.reason)
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Encoded, MethodError> {
        // Only resolve the token here. Each step is authorized below, and a refusal goes into the
        // reply.
        let permissions = server.authorize(context, &[]).await?;

        // Only a read-only transaction reports how fresh its state was.
        let mut meta = None;
        let outcome = match self.steps {
            Err(invalid) => Err(invalid.into_failures(&permissions, &server.reader.state())),
            Ok(steps) if WRITES => {
                let forwarded = server.call_leader(context, Self::METHOD, || self.request);
                if let Some(response) = forwarded.await? {
                    // Wait until this server has applied the transaction, so that its DNS answers
                    // and stale reads reflect it, as after any other write.
                    let applied = server.ensure_consistency(Consistency::Default);
                    drop(tokio::time::timeout(LOCAL_APPLY_TIMEOUT, applied).await);
                    return Ok(Encoded(response));
                }
                run_on_leader(steps, server, context, &permissions).await?
            }
            Ok(steps) => {
                meta = Some(server.ensure_consistency(context.consistency).await?);
                authorize_steps(steps, &permissions, &server.reader.state())
                    .and_then(|steps| server.reader.state().dry_run(steps))
            }
        };

        let (step_results, failures) = match outcome {
            Ok(TxnResults { found: Some(results) }) => (results, Vec::new()),
            Ok(TxnResults { found: None }) => {
                return Err(results_unavailable(WRITES, "another server has them"));
            }
            Err(TxnFailures(failures)) => (Vec::new(), failures),
        };

        let datacenter = server.config.datacenter.clone();
        // This is the size of all results, including those that are hidden from the caller.
        let total_bytes = estimate_bytes(&step_results, &server.config.access.unrestricted);
        let encode = move || {
            // Each `get-tree` operation can return the whole KV store, so check the size before
            // encoding anything. If the total is too large, count again without the hidden results,
            // or the limit would reveal their size.
            if total_bytes > MAX_RESULTS_BYTES
                && estimate_bytes(&step_results, &permissions) > MAX_RESULTS_BYTES
            {
                let reason = format!("they have more than {MAX_RESULTS_BYTES} bytes");
                return Err(results_unavailable(WRITES, &reason));
            }
            Ok(encode_reply(&step_results, failures, meta, &datacenter, &permissions))
        };
        let limiter = server.unreplicated_state::<EncodeLimiter>();
        let rows = total_bytes.div_ceil(TYPICAL_ROW_BYTES);
        let encoded = limiter.run_sized(rows, encode).await;
        encoded.map_err(|error| results_unavailable(WRITES, &error.to_string()))?
    }
}

/// Authorizes and executes a transaction that may write. The inner error means that it was refused
/// or rolled back.
async fn run_on_leader(
    steps: Vec<Step>,
    server: &Server,
    context: &RequestContext,
    permissions: &Permissions,
) -> Result<Result<TxnResults, TxnFailures>, MethodError> {
    let has_writes = steps.iter().any(|step| may_change_state(step, server, context));
    let checked = authorize_steps(steps, permissions, &server.reader.state())
        .and_then(|steps| reject_steps_that_change_servers(steps, &server.reader.state()));
    match checked {
        Ok(steps) if has_writes => commit(steps, server, context).await,
        // Evaluate the steps without committing them. Gets need no permission, so anyone could
        // otherwise fill the Raft log with them.
        Ok(steps) => Ok(server.reader.state().dry_run(steps)),
        Err(refused) => Ok(Err(refused)),
    }
}

fn may_change_state(step: &Step, server: &Server, context: &RequestContext) -> bool {
    if !step.verb().is_write() {
        return false;
    }
    // Only with ACLs does a write have an author.
    if context.author.is_none() {
        return true;
    }
    // A step that sets a node to what it already is changes nothing. Such a step requires only read
    // permissions.
    let state = server.reader.state();
    step_permissions(step, &state).iter().any(Permission::is_write)
}

/// Returns the permissions that one step needs.
fn step_permissions<'a>(step: &'a Step, state: &'a State) -> Vec<Permission<'a>> {
    let mut permissions = match step {
        Step::Key(operation) if operation.verb == Verb::GetTree => {
            vec![kv::read_tree(&operation.key)]
        }
        Step::Key(operation) => vec![kv::write_permission(operation)],
        Step::Catalog(step) => match &step.registration {
            Some(registration) => register_permissions(registration, state),
            None => deregister_permissions(&step.entry, state),
        },
    };
    // A step that only reads needs the same names, but only read access. As in Consul,
    // `check-not-exists` counts as a write.
    if !step.verb().is_write() && step.verb() != Verb::CheckNotExists {
        for permission in &mut permissions {
            permission.access = Access::Read;
        }
    }
    permissions
}

/// Fails each step that lacks a permission, except for gets, which behave as if the hidden entries
/// did not exist.
fn authorize_steps(
    mut steps: Vec<Step>,
    permissions: &Permissions,
    state: &State,
) -> Result<Vec<Step>, TxnFailures> {
    // ACLs are disabled.
    if permissions.accessor.is_none() {
        return Ok(steps);
    }

    let mut state = Cow::Borrowed(state);
    let mut failures = Vec::new();
    let mut filtered_trees = 0;
    for (position, step) in steps.iter_mut().enumerate() {
        if let Step::Catalog(step) = step
            && step.verb == Verb::Get
        {
            // Fail a missing entry here too, just like a hidden one. If the store failed it later,
            // the reply would list it with other failures than a hidden entry, and so tell the two
            // apart.
            let sees_all = permissions.reads_all(&[Resource::Node, Resource::Service]);
            if !sees_all && !is_visible(&step.entry, &state, permissions) {
                let missing = ConditionError::Missing(step.entry.clone());
                failures.push((position, missing.to_string()));
            }
            continue;
        }

        let Err(refusal) = permissions.require(&step_permissions(step, &state)) else {
            // The step is allowed. Apply it to a private copy of the state, because it may create
            // or move an entry on which the permissions of a later step depend.
            if matches!(step, Step::Catalog(_)) {
                state.to_mut().preview(step.clone());
            }
            continue;
        };
        match (step.verb(), step) {
            // Make the get succeed whether or not the hidden key exists, or its failure would
            // reveal that the key is missing. `encode_reply` drops the result.
            (Verb::Get | Verb::GetOrEmpty, Step::Key(operation)) => {
                operation.verb = Verb::GetOrEmpty;
            }
            // `encode_reply` drops the hidden keys of the tree.
            (Verb::GetTree, _) if filtered_trees < MAX_FILTERED_TREES => filtered_trees += 1,
            _ => failures.push((position, refusal.to_string())),
        }
    }
    if failures.is_empty() { Ok(steps) } else { Err(TxnFailures(failures)) }
}

/// Fails each step that would change the entries of a server.
fn reject_steps_that_change_servers(
    steps: Vec<Step>,
    state: &State,
) -> Result<Vec<Step>, TxnFailures> {
    let mut failures = Vec::new();
    for (position, step) in steps.iter().enumerate() {
        if let Step::Catalog(step) = step
            && let Some(registration) = &step.registration
            && let Err(error) = reject_server_changes(registration, &state.catalog)
        {
            failures.push((position, error.to_string()));
        }
    }
    if failures.is_empty() { Ok(steps) } else { Err(TxnFailures(failures)) }
}

/// Returns whether the node, service or check exists, and the caller may read it. The
/// `Deregistration` only identifies the entry.
fn is_visible(entry: &Deregistration, state: &State, permissions: &Permissions) -> bool {
    let Some(node) = state.catalog.node(entry.node()) else {
        return false;
    };
    let instance = match entry {
        Deregistration::Node(_) => None,
        Deregistration::Service(_, id) => match node.instance(id) {
            None => return false,
            Some(instance) => Some(instance),
        },
        Deregistration::Check(_, id) => match node.check(id) {
            None => return false,
            Some(check) => node.owner_of(check),
        },
    };
    match instance {
        Some(instance) => can_read_instance(permissions, instance),
        None => can_read_node(permissions, node.node.name.as_str()),
    }
}

/// Returns the permission to see one result, or `None` if the result holds no entry.
fn result_permission<'a>(result: &'a TxnResult<'_>) -> Option<Permission<'a>> {
    if let Some(check) = &result.check {
        if check.service_id.is_empty() {
            return Some(Resource::Node.read(&check.node));
        }
        return Some(Resource::Service.read(&check.service_name));
    }
    if let Some(entry) = &result.key {
        return Some(Resource::Key.read(&entry.key));
    }
    if let Some(node) = &result.node {
        return Some(Resource::Node.read(&node.node));
    }
    let service = result.service.as_ref()?;
    Some(Resource::Service.read(&service.service))
}

/// Commits a transaction on the leader. The inner error means that it was rolled back.
async fn commit(
    steps: Vec<Step>,
    server: &Server,
    context: &RequestContext,
) -> Result<Result<TxnResults, TxnFailures>, MethodError> {
    // Apply the same size limit and lock-delay wait as for a single KV write.
    for step in &steps {
        if let Step::Key(operation) = step {
            kv::prepare(operation, server).await?;
        }
    }

    let operations = vec![Operation::Transaction(steps)];
    match server.commit_as_leader(context, operations).await {
        Ok((_, mut replies)) => {
            let results = match replies.pop() {
                Some(Reply::Transaction(results)) => results,
                _ => TxnResults { found: None },
            };
            Ok(Ok(results))
        }
        // A rolled-back transaction is a normal reply with errors, not a failed call.
        Err(MethodError::Rejected(store::StoreError::Transaction(rejected))) => Ok(Err(rejected)),
        Err(error) => Err(error),
    }
}

/// Returns the error for a transaction that succeeded, but whose results cannot be returned.
pub fn results_unavailable(writes: bool, reason: &str) -> MethodError {
    let outcome = if writes { "was applied" } else { "has succeeded" };
    let text = format!("the transaction {outcome}, but its results cannot be returned: {reason}");
    // Use `Failed`, the variant that indicates that a write may have been applied.
    RemoteError::Failed(text).into()
}

/// Estimates the size of the `results` that are readable with `permissions`, and stops counting beyond
/// [`MAX_RESULTS_BYTES`].
fn estimate_bytes(results: &[StepResult], permissions: &Permissions) -> usize {
    let mut bytes = 0;
    for result in results {
        match result {
            StepResult::Key(key, row) => bytes += estimate_key_bytes(key, &row.value, permissions),
            StepResult::Tree(prefix, entries) => {
                for (key, row) in entries.list(prefix) {
                    bytes += estimate_key_bytes(key, &row.value, permissions);
                    if bytes > MAX_RESULTS_BYTES {
                        return bytes;
                    }
                }
            }
            StepResult::Catalog(entry, node) => {
                // Fall back to half the maximum, so that the sum cannot overflow.
                let entry_bytes: usize =
                    node.entry_bytes(entry).try_into().unwrap_or(usize::MAX / 2);
                bytes += RESULT_OVERHEAD_BYTES + entry_bytes;
            }
        }
        if bytes > MAX_RESULTS_BYTES {
            return bytes;
        }
    }
    bytes
}

/// Estimates the size of the result for one key, which is 0 if the key is hidden.
fn estimate_key_bytes(key: &str, entry: &Entry, permissions: &Permissions) -> usize {
    if !permissions.would_allow(Resource::Key.read(key)) {
        return 0;
    }
    RESULT_OVERHEAD_BYTES + key.len() + entry.value.len()
}

fn encode_reply(
    step_results: &[StepResult],
    failures: Vec<(usize, String)>,
    meta: Option<ReadMeta>,
    datacenter: &Datacenter,
    permissions: &Permissions,
) -> Encoded {
    let errors: Vec<_> = failures
        .into_iter()
        .map(|(position, reason)| TxnError { op_index: position as u64, reason })
        .collect();
    let visible_results = step_results
        .iter()
        .flat_map(|result| TxnResult::from_step_result(result, datacenter))
        .filter(|result| {
            result_permission(result).is_some_and(|needed| permissions.allows(needed))
        });
    let results = if errors.is_empty() { Some(visible_results.collect()) } else { None };

    let meta = meta.map(QueryMeta::from).unwrap_or_default();
    Encoded(encode(&TxnReply {
        results,
        errors: non_empty(errors),
        known_leader: meta.known_leader,
        last_contact: meta.last_contact,
    }))
}
