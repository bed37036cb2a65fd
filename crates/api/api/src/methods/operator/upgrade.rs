//! Switches the cluster to the data format of a new release.
//!
//! Each type of operation in the Raft log has a number, its kind, and newer types have higher
//! numbers. The format is the highest kind that servers may write.
//!
//! An upgraded server writes only what the previous release can read, until the format is raised.
//! That happens on request, or `upgrade.finalize_after` after the last server was upgraded.
//!
//! **Invariant**: the format is raised only to one that every server in the Raft configuration is
//! known to read, including the dead ones.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use herald_acl::Access;
use herald_runtime::clock;
use herald_store::cluster::{BASE_FORMAT, Format, Operation};
use herald_store::{Command, LATEST_KIND};
use herald_types::{Consistency, RequestContext};

use super::{LeaderCall, nanoseconds};
use crate::MethodError;
use crate::server::Server;
use crate::wire::record;

/// Delay between attempts to store the format of a new cluster.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The format of the oldest release that can share a cluster with this one. A new cluster gets it if
/// one of its servers is older, or stays unknown to gossip for [`UNKNOWN_SERVER_TIMEOUT`].
const OLDEST_FORMAT: u16 = 41;
/// How long the first format waits for a server that gossip does not list. A leader that has
/// restarted just after the bootstrap may not have met all servers again.
const UNKNOWN_SERVER_TIMEOUT: Duration = Duration::from_secs(300);
/// The release that has introduced [`OLDEST_FORMAT`].
const OLDEST_RELEASE: &str = "0.2.0";

record! {
    /// The progress of an upgrade. `Format` is the cluster's data format, `Release` the oldest release
    /// known to read it, and `LatestFormat` that of the leader's release. `Outdated` names the servers
    /// that are not known to read the latter. `FinalizeIn` is the time until the cluster switches to it
    /// by itself.
    Upgrade: Deserialize {
        "Format" format: u16,
        "Release" release: String => omit_zero,
        "LatestFormat" latest_format: u16,
        "CanGoBack" can_go_back: bool,
        "Outdated" outdated: Vec<String> => omit_zero,
        "FinalizeIn" finalize_in: i64 => duration,
    }

    /// Returns the progress of an upgrade.
    GetUpgrade {
        "Datacenter" datacenter: String,
    }

    /// Switches to the latest format.
    FinalizeUpgrade {
        "Datacenter" datacenter: String,
    }
}

/// When this server first saw that the format could be raised. `None` while it cannot be.
#[derive(Default)]
struct UpgradedSince(Mutex<Option<Instant>>);

/// When this server began to wait for unknown servers, in order to choose the first format.
#[derive(Default)]
struct WaitingSince(OnceLock<Instant>);

impl LeaderCall for GetUpgrade {
    const METHOD: &'static str = "Operator.UpgradeStatus";
    const ACCESS: Access = Access::Read;
    type Reply = Upgrade;

    async fn run(self, leader: &Server, _: &RequestContext) -> Result<Upgrade, MethodError> {
        let state = leader.reader.state();
        let release = state.cluster.format().map(|format| format.release.to_string());
        let seconds_left = leader.time_until_finalized().unwrap_or_default().as_secs();
        Ok(Upgrade {
            format: state.cluster.format_kind(),
            release: release.unwrap_or_default(),
            latest_format: LATEST_KIND,
            can_go_back: leader.has_old_format(),
            outdated: leader.outdated_servers(),
            finalize_in: nanoseconds(Duration::from_secs(seconds_left)),
        })
    }
}

impl LeaderCall for FinalizeUpgrade {
    const METHOD: &'static str = "Operator.UpgradeApply";
    const ACCESS: Access = Access::Write;
    type Reply = Upgrade;

    async fn run(self, leader: &Server, context: &RequestContext) -> Result<Upgrade, MethodError> {
        leader.finalize_upgrade().await?;
        GetUpgrade::default().run(leader, context).await
    }
}

impl Server {
    fn has_old_format(&self) -> bool {
        self.reader.peek(|state| state.cluster.format_kind()) < LATEST_KIND
    }

    /// Returns the names of the other servers that are not known to read the latest format.
    fn outdated_servers(&self) -> Vec<String> {
        let status = self.raft.status();
        let gossip = self.gossip_servers();
        let mut outdated = Vec::new();
        for server in &status.servers {
            let max_kind = gossip.find(server.id).and_then(|member| member.max_command_kind);
            let reads_latest = max_kind.is_some_and(|kind| kind >= LATEST_KIND);
            if server.id != self.raft.id() && !reads_latest {
                outdated.push(server.peer.name.clone());
            }
        }
        outdated
    }

    /// Returns the time until the format is due to be raised, or `None` if it is not going to be.
    /// The first call that finds all servers upgraded starts the wait.
    pub(super) fn time_until_finalized(&self) -> Option<Duration> {
        let delay = self.config.finalize_after;
        let is_ready = !delay.is_zero()
            && self.has_old_format()
            && self.raft.status().is_initialized()
            && self.outdated_servers().is_empty();

        let shared_since = self.unreplicated_state::<UpgradedSince>();
        let mut upgraded_since = shared_since.0.lock();
        if !is_ready {
            *upgraded_since = None;
            return None;
        }
        let start = *upgraded_since.get_or_insert_with(clock::now);
        Some(delay.saturating_sub(clock::now() - start))
    }

    /// Raises the format to the latest, unless it is that already.
    pub(super) async fn finalize_upgrade(&self) -> Result<(), MethodError> {
        if !self.has_old_format() {
            return Ok(());
        }
        let outdated = self.outdated_servers().join(", ");
        if !outdated.is_empty() {
            return Err(MethodError::Invalid(format!(
                "Invalid request: upgrade or remove {outdated} first, which may not read format {LATEST_KIND}"
            )));
        }

        self.store_format(latest_format()).await?;
        tracing::info!(
            "the cluster now has format {LATEST_KIND}, which earlier releases cannot read"
        );
        Ok(())
    }

    /// Stores a format if the cluster has none. Only a new cluster has none, and it has no earlier
    /// release to go back to. So it gets the latest format at once, unless one of its servers may
    /// not read that.
    pub(crate) async fn initialize_format(&self) -> Result<(), MethodError> {
        if self.has_stored_format() {
            return Ok(());
        }
        // The cluster may have a format that this server has not applied yet.
        self.raft.wait_until_fresh(Consistency::Default).await?;
        if self.has_stored_format() {
            return Ok(());
        }

        if self.outdated_servers().is_empty() {
            return self.store_format(latest_format()).await;
        }
        if self.waits_for_unknown_servers() {
            return Err(MethodError::FormatPending(BASE_FORMAT));
        }
        let oldest = Format { kind: OLDEST_FORMAT, release: OLDEST_RELEASE.into() };
        self.store_format(oldest).await
    }

    /// Returns whether the first format may yet be the latest, once gossip lists all servers.
    fn waits_for_unknown_servers(&self) -> bool {
        let gossip = self.gossip_servers();
        let status = self.raft.status();
        let mut known = status.servers.iter().filter_map(|server| gossip.find(server.id));
        if known.any(|member| member.max_command_kind.is_none_or(|kind| kind < LATEST_KIND)) {
            return false;
        }
        let since = *self.unreplicated_state::<WaitingSince>().0.get_or_init(clock::now);
        clock::now() < since + UNKNOWN_SERVER_TIMEOUT
    }

    pub(crate) fn has_stored_format(&self) -> bool {
        self.reader.peek(|state| state.cluster.format().is_some())
    }

    async fn store_format(&self, format: Format) -> Result<(), MethodError> {
        // `Server::commit` would reject this operation, which is itself of the new format.
        let command = Command::new(rand::random(), [Operation::SetFormat(format)]);
        self.raft.propose(&RequestContext::default(), command).await?;
        Ok(())
    }
}

fn latest_format() -> Format {
    Format { kind: LATEST_KIND, release: env!("CARGO_PKG_VERSION").into() }
}

/// Gives the cluster its first format, once this server is the leader.
pub(super) async fn initialize_format_as_leader(server: Server) {
    let mut status = server.raft.subscribe_status();
    while status.wait_for(|status| status.is_leader()).await.is_ok() {
        if server.initialize_format().await.is_ok() {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use herald_raft::{MembershipChange, Peer, ServerId};
    use herald_store::cluster::Restart;

    use super::*;
    use crate::methods::fixture::Fixture;

    /// Makes `change`, and waits until Raft's status lists `count` servers.
    async fn change_servers(server: &Server, change: MembershipChange, count: usize) {
        server.raft.change_membership(change).await.unwrap();
        let mut status = server.raft.subscribe_status();
        let listed = status.wait_for(|status| status.servers.len() == count);
        tokio::time::timeout(Duration::from_secs(20), listed).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn first_format_waits_for_a_server_that_gossip_does_not_list() {
        let fixture = Fixture::new().await;
        let server = fixture.api().server().unwrap();
        // The membership can change only once the bootstrap is committed.
        fixture.api().catch_up().await.unwrap();
        // Like a leader that has just restarted, this one knows its peer only from the log.
        let id = ServerId(2);
        let peer = Peer { name: "unlisted".to_owned(), address: ([127, 0, 0, 1], 1).into() };
        change_servers(server, MembershipChange::AddLearner(id, peer), 2).await;

        assert_eq!(server.initialize_format().await, Err(MethodError::FormatPending(BASE_FORMAT)));
        assert!(!server.has_stored_format());

        change_servers(server, MembershipChange::Remove([id].into()), 1).await;
        server.initialize_format().await.unwrap();
        assert_eq!(server.reader.state().cluster.format_kind(), LATEST_KIND);
    }

    #[tokio::test]
    async fn write_before_the_first_format_is_not_refused() {
        let fixture = Fixture::new().await;
        let server = fixture.api().server().unwrap();
        assert!(!server.has_stored_format());
        let restart = Restart { node: "n1".parse().unwrap(), until: clock::timestamp() };

        let operations = vec![Operation::EndRestart(restart)];
        server.commit(&RequestContext::default(), operations).await.unwrap();

        assert_eq!(server.reader.state().cluster.format_kind(), LATEST_KIND);
    }
}
