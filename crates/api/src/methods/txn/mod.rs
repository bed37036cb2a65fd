//! `Txn.*` methods: transactions over keys and the catalog. `record` has their wire form.
//!
//! A transaction that writes is executed by the leader, because results are not forwarded with Raft
//! outcomes. A read-only transaction needs no log entry.

mod record;

use self::record::{TxnError, TxnResult};
pub use self::record::{TxnOperation, TxnReply, TxnRequest};
use super::kv;
use super::register::{rights_to_deregister, rights_to_register};
use crate::method::Write;
use crate::server::{ReadMeta, Server};
use crate::turns::{ROW_OCTETS, Turns};
use crate::wire::{Encoded, QueryMeta, encode, filled};
use crate::{MethodError, RemoteError, Resource, Right};
use herald_raft::APPLIED_HERE;
use herald_store::txn::{Found, Refusal, Results, Step};
use herald_store::{self as store, Operation, Reply, State};
use herald_types::{Consistency, Datacenter, RequestContext};

/// Maximum number of operations in one transaction.
const OPERATIONS_MAX: usize = 128;
/// Maximum size of a transaction's results in bytes, as estimated by [`octets_of`].
const RESULTS_OCTETS_MAX: usize = 48 << 20;
/// Estimated size of a result, excluding its key and value.
const RESULT_OCTETS: usize = 160;

/// A transaction that may write. The reply is a [`TxnReply`].
pub type Apply = Transaction<true>;
/// A read-only transaction, with the consistency that its context requests.
pub type ReadOnly = Transaction<false>;

/// A validated transaction.
#[derive(Debug)]
pub struct Transaction<const WRITES: bool> {
    /// The steps, or the invalid operations. Those are reported in the reply rather than as a call
    /// error.
    steps: Result<Vec<Step>, Refusal>,
    request: Vec<u8>,
}

impl<const WRITES: bool> Write for Transaction<WRITES> {
    const METHOD: &'static str = if WRITES { "Txn.Apply" } else { "Txn.Read" };
    type Request<'a> = TxnRequest<'a>;
    type Reply = Encoded;

    fn new(request: TxnRequest<'_>) -> Result<Self, MethodError> {
        let count = request.operations.len();
        if count > OPERATIONS_MAX {
            return Err(MethodError::TooLarge(format!(
                "Transaction contains too many operations ({count} > {OPERATIONS_MAX})"
            )));
        }
        let (encoded, mut steps, mut failures) = (encode(&request), Vec::new(), Vec::new());
        for (place, operation) in request.operations.into_iter().enumerate() {
            match operation.validate() {
                Ok(step) if WRITES || !step.verb().writes() => steps.push(step),
                Ok(_) => failures.push((place, "a read-only transaction cannot write".to_owned())),
                Err(reason) => failures.push((place, reason)),
            }
        }
        Ok(Self {
            steps: failures
                .is_empty()
                .then_some(steps)
                .ok_or(Refusal(failures)),
            request: encoded,
        })
    }

    fn request(&self) -> Vec<u8> {
        self.request.clone()
    }

    fn rights<'a>(&'a self, state: &'a State) -> Vec<Right<'a>> {
        let mut all = Vec::new();
        for step in self.steps.iter().flatten() {
            let rights = match step {
                Step::Key(operation) => vec![Resource::KEY.write(&operation.key)],
                Step::Catalog(step) => match &step.registration {
                    Some(registration) => rights_to_register(registration, state),
                    None => rights_to_deregister(&step.entry, state),
                },
            };
            let writes = step.verb().writes();
            all.extend(rights.into_iter().map(|right| Right { writes, ..right }));
        }
        all
    }

    async fn run(self, server: &Server, context: &RequestContext) -> Result<Encoded, MethodError> {
        let mut meta = None;
        let outcome = match self.steps {
            Err(refusal) => Err(refusal),
            Ok(steps) if WRITES => {
                if let Some(answer) = server
                    .ask_leader(context, Self::METHOD, || self.request)
                    .await?
                {
                    // As after any write, this server's DNS and stale reads should reflect it.
                    drop(
                        tokio::time::timeout(APPLIED_HERE, server.refresh(Consistency::Default))
                            .await,
                    );
                    return Ok(Encoded(answer));
                }
                commit(steps, server, context).await?
            }
            Ok(steps) => {
                meta = Some(server.refresh(context.consistency).await?);
                server.reader.state().try_out(steps)
            }
        };
        let (found, failures) = match outcome {
            Ok(Results { found: Some(found) }) => (found, Vec::new()),
            Ok(Results { found: None }) => {
                return Err(without_results(WRITES, "another server has them"));
            }
            Err(Refusal(failures)) => (Vec::new(), failures),
        };
        let (datacenter, octets) = (server.config.datacenter.clone(), octets_of(&found));
        if octets > RESULTS_OCTETS_MAX {
            let reason = format!("they have more than {RESULTS_OCTETS_MAX} octets");
            return Err(without_results(WRITES, &reason));
        }
        let encode = move || reply(&found, failures, meta, &datacenter);
        let turns = server.unreplicated::<Turns>();
        let encoded = turns.run_for(octets.div_ceil(ROW_OCTETS), encode).await;
        encoded.map_err(|error| without_results(WRITES, &error.to_string()))
    }
}

async fn commit(
    steps: Vec<Step>,
    server: &Server,
    context: &RequestContext,
) -> Result<Result<Results, Refusal>, MethodError> {
    for step in &steps {
        if let Step::Key(operation) = step {
            kv::prepare(operation, server).await?;
        }
    }
    match server
        .commit_as_leader(context, vec![Operation::Transaction(steps)])
        .await
    {
        Ok((_, mut replies)) => Ok(Ok(match replies.pop() {
            Some(Reply::Transaction(results)) => results,
            _ => Results { found: None },
        })),
        Err(MethodError::Refused(store::Refusal::Transaction(refusal))) => Ok(Err(refusal)),
        Err(error) => Err(error),
    }
}

/// Returns the error for a transaction that succeeded, but whose results cannot be returned.
pub fn without_results(writes: bool, reason: &str) -> MethodError {
    let done = if writes {
        "was applied"
    } else {
        "has succeeded"
    };
    let text = format!("the transaction {done}, but its results cannot be given: {reason}");
    RemoteError::Failed(text).into()
}

/// Estimates the size of `results`, and stops counting beyond [`RESULTS_OCTETS_MAX`].
fn octets_of(results: &[Found]) -> usize {
    let mut octets = 0;
    let mut count = |more: usize| {
        octets += RESULT_OCTETS + more;
        octets <= RESULTS_OCTETS_MAX
    };
    let _fits = results.iter().all(|found| match found {
        Found::Key(key, row) => count(key.len() + row.value.value.len()),
        Found::Tree(prefix, entries) => {
            (entries.list(prefix)).all(|(key, row)| count(key.len() + row.value.value.len()))
        }
        Found::Catalog(entry, node) => {
            count(node.octets_of(entry).try_into().unwrap_or(usize::MAX / 2))
        }
    });
    octets
}

fn reply(
    found: &[Found],
    failures: Vec<(usize, String)>,
    meta: Option<ReadMeta>,
    datacenter: &Datacenter,
) -> Encoded {
    let results = found
        .iter()
        .flat_map(|it| TxnResult::all_of(it, datacenter));
    let errors = failures.into_iter().map(|(place, reason)| TxnError {
        place: place as u64,
        reason,
    });
    let (errors, meta) = (
        filled(errors.collect()),
        meta.map(QueryMeta::from).unwrap_or_default(),
    );
    Encoded(encode(&TxnReply {
        results: errors.is_none().then(|| results.collect()),
        errors,
        known_leader: meta.known_leader,
        last_contact: meta.last_contact,
    }))
}
