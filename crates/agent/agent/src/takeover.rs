//! Brings the state of a Consul server into a new cluster. The snapshot of
//! `herald init -restore` takes the same way.
//!
//! 1. Each server reads Consul's data directory at startup, and advertises where Consul's log ends
//!    in the gossip tag `import`. While any server has the tag and the catalog is empty, all
//!    servers make reads and writes wait (see `readiness`).
//! 2. The servers bootstrap as usual. Once a majority of Consul's voters is among them, the server
//!    whose log ends last has every committed write. That server imports its state through the Raft
//!    log.
//! 3. Once the catalog is not empty, each server drops the tag and its own copy of Consul's state.
//!
//! **Invariant**: a cluster that has ever had a node in its catalog imports nothing. A server that
//! switches from Consul to herald after that joins as a new server.
//!
//! Consul saves only the results of TTL checks in its data directory. An agent that replaces Consul
//! reads the results of its other checks from the catalog. Otherwise its instances would be
//! critical until each check has run.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom as _;

use herald_api::{Api, TokenKind};
use herald_config::{Identity, closed_cluster_store};
use herald_gossip::membership::Membership;
use herald_gossip::pool::Pool;
use herald_gossip::tags::{self, Role};
use herald_import::{Directory, LogPosition};
use herald_raft::Raft;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_runtime::{clock, fs};
use herald_store::archive::{self, ArchiveError};
use herald_store::catalog::NodeEntry;
use herald_store::{Reader, snapshot};
use herald_trust::Files;
use herald_types::{Consistency, Member, MemberStatus, NodeName, RequestContext};

use crate::error::StartError;

/// How often a server checks whether it is the one to import.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Delay after a failed import.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long the import waits for a majority of Consul's servers, some of which may be gone for
/// good.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a client agent that replaces Consul waits for the last results of its checks.
const RESULTS_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of a snapshot's agents that a server tries to join.
const MAX_JOINED_AGENTS: usize = 16;

/// The state that this server offers to the cluster.
pub(super) struct Offer {
    /// Where Consul's log ends on this server.
    pub(super) position: LogPosition,
    /// The size of a majority of Consul's servers.
    quorum: usize,
    /// The state, encoded as a snapshot.
    encoded: Vec<u8>,
    /// The version of the stored format that the cluster must have to import the state.
    needed_format: u16,
    /// This server's node in that state.
    own_node: Option<Arc<NodeEntry>>,
    /// What the state contains, for the log.
    summary: String,
    origin: Origin,
}

/// Where an offered state comes from.
#[derive(derive_more::Display)]
enum Origin {
    #[display("Consul's state")]
    Consul(Directory),
    /// `agents` has the addresses of some agents in the snapshot.
    #[display("the snapshot")]
    Snapshot { file: PathBuf, agents: Vec<String> },
}

/// The components through which a server imports a state.
pub(super) struct Server {
    pub(super) api: Api,
    pub(super) reader: Reader,
    pub(super) raft: Raft,
}

/// Takes over the data directory if it is Consul's. This blocks. Returns `None` if there is no
/// state to offer, as on a client agent or once the import is finished.
pub(super) fn open(identity: &Identity) -> Result<Option<Offer>, StartError> {
    if let Some(data_dir) = &identity.data_dir
        && let file = Files(closed_cluster_store(data_dir)).snapshot_file()
        && fs::is_present(&file)
    {
        return Ok(Some(open_snapshot(file)?));
    }
    let Some(directory) = identity.consul_directory.clone() else {
        return Ok(None);
    };
    let Some(imported) = directory.take_over(identity.server && !identity.development)? else {
        return Ok(None);
    };
    let mut encoded = Vec::new();
    snapshot::write(&imported.state, &mut encoded).expect("writing to memory cannot fail");
    let offer = Offer {
        position: imported.position,
        quorum: imported.voters / 2 + 1,
        encoded,
        needed_format: imported.state.cluster.format_for_import(),
        own_node: imported.state.catalog.node(&identity.node).cloned(),
        summary: imported.to_string(),
        origin: Origin::Consul(directory),
    };
    // Free the state in the background. For a large state, that takes a good part of the time that
    // building it did.
    drop(spawn_blocking(move || drop(imported)));
    Ok(Some(offer))
}

fn open_snapshot(file: PathBuf) -> Result<Offer, ArchiveError> {
    let contents = archive::read(fs::File::open(&file)?, archive::MAX_STATE_BYTES)?;
    let state = contents.decode()?;
    let catalog = &state.catalog;
    let mut agents = Vec::new();
    for entry in catalog.nodes() {
        if entry.node.is_registered_by_agent() && !entry.node.lacks_gossip() && !entry.has_failed()
        {
            agents.extend(entry.node.address.ip().map(|ip| ip.to_string()));
        }
    }
    agents.shuffle(&mut rand::rng());
    agents.truncate(MAX_JOINED_AGENTS);
    Ok(Offer {
        // Terms begin again in a rebuilt cluster, but indexes do not.
        position: LogPosition { term: 0, index: contents.meta.index },
        quorum: 1,
        encoded: contents.state,
        needed_format: state.cluster.format_kind(),
        own_node: None,
        summary: format!("{} nodes and {} keys", catalog.node_count(), state.kv.entries.count()),
        origin: Origin::Snapshot { file, agents },
    })
}

/// Returns this agent's node with its check results, as Consul has left it in the catalog. A server
/// finds the node in its `offer`. Without an offer, the agent asks the servers.
pub(super) async fn own_node(
    offer: Option<&Offer>,
    api: &Api,
    node: &NodeName,
) -> Option<Arc<NodeEntry>> {
    if let Some(offer) = offer {
        return offer.own_node.clone();
    }
    let context =
        RequestContext { consistency: Consistency::Stale, ..api.own_context(TokenKind::Agent) };
    let fetch = api.fetch_own_node(&context, node);
    let reason = match tokio::time::timeout(RESULTS_TIMEOUT, fetch).await {
        Ok(Ok(state)) => return state.catalog.node(node).cloned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {RESULTS_TIMEOUT:?}"),
    };
    tracing::warn!(
        "cannot read the last results of Consul's checks, so each is critical until it has run: {reason}"
    );
    None
}

/// Returns the servers that offer a state, each with the end of its log.
pub(super) fn offers(members: &[Member]) -> impl Iterator<Item = (LogPosition, &Member)> {
    members.iter().filter_map(|member| {
        if member.status == MemberStatus::Left || Role::from_tags(&member.tags) != Role::Server {
            return None;
        }
        let position = member.tags.get(tags::IMPORT)?.parse().ok()?;
        Some((position, member))
    })
}

/// Returns whether the cluster has neither a node nor an imported state.
fn is_cluster_empty(reader: &Reader) -> bool {
    reader.peek(|state| state.catalog.node_count() == 0 && state.cluster.imported_at().0 == 0)
}

/// Waits until the cluster has a state, and imports `offer` if it is the newest.
async fn import(offer: &Offer, server: &Server, lan: &Pool) {
    // When the wait for a majority ends. `None` until that wait has begun.
    let mut deadline = None;
    while is_cluster_empty(&server.reader) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let members = lan.members();
        let alive: Vec<_> = offers(&members)
            .filter(|(_, member)| member.status == MemberStatus::Alive)
            .map(|(position, member)| (position, member.name.as_str()))
            .collect();
        // Among equal positions, the greatest name wins, so that all servers choose the same
        // importer.
        let is_newest = alive.iter().max().is_some_and(|(_, name)| *name == lan.name());
        if server.raft.status().leader.is_none() || !is_newest {
            continue;
        }

        if alive.len() < offer.quorum {
            let deadline = deadline.get_or_insert_with(|| {
                tracing::warn!(
                    "waiting up to {MAJORITY_TIMEOUT:?} until {} servers have Consul's state, since this one's may lack the last writes",
                    offer.quorum
                );
                clock::now() + MAJORITY_TIMEOUT
            });
            if clock::now() < *deadline {
                continue;
            }
        }

        match server.api.import(&offer.encoded, offer.needed_format).await {
            Ok(()) => {
                tracing::info!("the cluster has taken over {} from this server", offer.origin);
            }
            Err(error) => {
                tracing::warn!("cannot import {} yet: {error}", offer.origin);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Spawns a task that imports `offer` if this server turns out to have the newest state. In any
/// case, the task withdraws the offer once the cluster has a state.
pub(super) fn start(offer: Offer, server: Server, membership: Membership, tasks: &Tasks) {
    tracing::info!("{} on this server has {}", offer.origin, offer.summary);
    if let Origin::Snapshot { agents, .. } = &offer.origin {
        // The running agents do not know the address of a new server.
        let agents = agents.clone();
        let lan = membership.lan.clone();
        let ignore_old = true;
        tasks.spawn_named("find-agents", async move { drop(lan.join(&agents, ignore_old).await) });
    }
    tasks.spawn_named("takeover", async move {
        import(&offer, &server, &membership.lan).await;
        // An import gets the index after Consul's last one. So `imported_at` is higher than the end
        // of this offer only if the cluster has imported this state or a newer one.
        let imported_at = server.reader.peek(|state| state.cluster.imported_at().0);
        if imported_at <= offer.position.index {
            tracing::warn!(
                "{} on this server was not taken over, because the cluster already had a state; to \
                 replace that, restore a snapshot",
                offer.origin
            );
        }

        let finish = move || match offer.origin {
            Origin::Consul(directory) => directory.finish_import().map_err(std::io::Error::other),
            Origin::Snapshot { file, .. } => {
                fs::remove_file(&file).and_then(|()| fs::sync_name(&file))
            }
        };
        // After a failure, the next start merely reads the state once more.
        if let Ok(Err(error)) = spawn_blocking(finish).await {
            tracing::warn!("{error}");
        }
        // This fails only while the agent is stopping.
        drop(membership.remove_tag(tags::IMPORT).await);
    });
}
