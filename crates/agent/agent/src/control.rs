//! Implements `Control`: queries and commands about the agent itself.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use serde_json::{Value, json};

use herald_api::Api;
use herald_config::Config;
use herald_dns as dns;
use herald_gossip::pool::Pool;
use herald_http::control::{AgentDescription, Control, DiagnosisFuture, LeaveFuture, ReloadFuture};
use herald_operator::activity::Activity;
use herald_operator::doctor::Doctor;
use herald_operator::host_info;
use herald_raft::{Raft, Role, Status};
use herald_runtime::clock::{self, Utc};
use herald_runtime::log::Monitor;
use herald_types::{Member, RequestContext};

use super::leave::LeaveCoordinator;
use super::peers::Peers;
use super::reload::Reloader;
use super::security::{OPEN_NOTICE, has_open_server};
use super::{REVISION, VERSION};

/// The agent's implementation of `Control`.
pub(super) struct AgentControl {
    pub(super) description: AgentDescription,
    /// Whether this server is configured to bootstrap a cluster on its own.
    pub(super) bootstrap: bool,
    /// Whether this agent's own settings leave the cluster open, so that any machine can join it.
    pub(super) is_open: bool,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) api: Api,
    pub(super) raft: Option<Raft>,
    pub(super) dns: Option<dns::Handle>,
    pub(super) monitor: Monitor,
    pub(super) doctor: Arc<Doctor>,
    pub(super) activity: Arc<Activity>,
    pub(super) peers: Peers,
    pub(super) leaver: Arc<LeaveCoordinator>,
    pub(super) reloader: Arc<Reloader>,
}

impl Control for AgentControl {
    fn description(&self) -> &AgentDescription {
        &self.description
    }

    fn dns_address(&self) -> Option<SocketAddr> {
        self.dns.as_ref()?.addresses().first().copied()
    }

    fn configuration(&self) -> Arc<Value> {
        self.reloader.debug_config()
    }

    fn reload(&self) -> ReloadFuture {
        self.reloader.start()
    }

    fn leave(&self) -> LeaveFuture {
        self.leaver.start()
    }

    fn members(&self, wan: bool) -> Vec<Member> {
        if !wan {
            return self.peers.members().to_vec();
        }
        self.peers.wan().map(|pool| pool.members().to_vec()).unwrap_or_default()
    }

    fn monitor(&self) -> &Monitor {
        &self.monitor
    }

    fn host_info(&self) -> Value {
        host_info::describe(self.data_dir.as_deref())
    }

    fn statistics(&self) -> BTreeMap<String, BTreeMap<String, String>> {
        let build = group([
            ("herald_version", VERSION.to_owned()),
            ("prerelease", String::new()),
            ("revision", REVISION.to_owned()),
            ("version", self.description().consul_version.clone()),
        ]);
        let groups = [
            ("build", build),
            ("consul", self.cluster_stats()),
            ("dns", self.dns_stats()),
            ("raft", self.raft_stats()),
            ("runtime", runtime_stats()),
            ("security", self.security_stats()),
            ("serf_lan", self.peers.lan().map(pool_stats).unwrap_or_default()),
            ("serf_wan", self.peers.wan().map(pool_stats).unwrap_or_default()),
        ];
        // Omit the groups that do not apply, such as `raft` on a client agent.
        let shown = groups.into_iter().filter(|(_, stats)| !stats.is_empty());
        shown.map(|(name, stats)| (name.to_owned(), stats)).collect()
    }

    fn diagnose(&self, context: RequestContext) -> DiagnosisFuture {
        let doctor = Arc::clone(&self.doctor);
        let is_open = self.is_cluster_open();
        Box::pin(async move { json!(doctor.diagnose(&context, is_open).await) })
    }

    fn record_scrape(&self) {
        *self.doctor.scraped_at.lock() = Some(clock::now());
    }

    fn activity(&self) -> Value {
        json!(self.activity.minutes())
    }
}

/// One group of statistics.
type StatsGroup = BTreeMap<String, String>;

fn group<const N: usize>(stats: [(&str, String); N]) -> StatsGroup {
    stats.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

impl AgentControl {
    /// Returns the agent's role in the cluster.
    fn cluster_stats(&self) -> StatsGroup {
        let acl = if self.api.access().config.enabled { "enabled" } else { "disabled" };
        // Both calls succeed only on a server.
        if let Ok(leader) = self.api.leader()
            && let Ok(datacenters) = self.api.datacenters()
        {
            let leader_text = leader.map(|leader| leader.to_string());
            let is_leader = self.raft.as_ref().is_some_and(|raft| raft.status().is_leader());
            return group([
                ("acl", acl.to_owned()),
                ("bootstrap", self.bootstrap.to_string()),
                ("known_datacenters", datacenters.len().to_string()),
                ("leader", is_leader.to_string()),
                ("leader_addr", leader_text.unwrap_or_default()),
                ("server", self.description.server.to_string()),
            ]);
        }

        let servers = self.api.known_servers().unwrap_or(0);
        group([
            ("acl", acl.to_owned()),
            ("known_servers", servers.to_string()),
            ("server", "false".to_owned()),
        ])
    }

    fn is_cluster_open(&self) -> bool {
        self.is_open || has_open_server(&self.peers.members())
    }

    /// Returns whether the cluster is open, and if so how to close it.
    fn security_stats(&self) -> StatsGroup {
        if self.is_cluster_open() {
            return group([("cluster", "open".to_owned()), ("notice", OPEN_NOTICE.to_owned())]);
        }
        group([("cluster", "closed".to_owned())])
    }

    /// Returns the number of UDP queries by outcome. Every query is answered, shed (discarded
    /// because it waited too long) or dropped.
    fn dns_stats(&self) -> StatsGroup {
        let Some(dns) = &self.dns else {
            return StatsGroup::new();
        };
        let totals = dns.totals();
        group([
            ("answered", totals.answered.to_string()),
            ("dropped", totals.dropped.to_string()),
            ("kernel_dropped", totals.kernel_dropped.to_string()),
            ("received", totals.received.to_string()),
            ("send_refused", totals.refused.to_string()),
            ("shed", totals.shed.to_string()),
            ("workers", dns.workers().to_string()),
        ])
    }

    /// Returns the Raft statistics, which are empty on a client agent.
    fn raft_stats(&self) -> StatsGroup {
        let Some(raft) = &self.raft else {
            return StatsGroup::new();
        };
        let status = raft.status();
        let voters = status.servers.iter().filter(|server| server.voter).count();
        let last_contact = match status.last_contact(clock::now()) {
            Some(age) => format!("{}ms", age.as_millis()),
            None => "never".to_owned(),
        };
        group([
            ("applied_index", status.applied.to_string()),
            ("commit_index", status.committed.to_string()),
            ("last_contact", last_contact),
            ("last_log_index", status.last_log.to_string()),
            ("latest_configuration", format_raft_configuration(&status)),
            // As in Consul, `num_peers` counts the other voters.
            ("num_peers", voters.saturating_sub(1).to_string()),
            ("state", raft_state_name(&status).to_owned()),
            ("term", status.term.to_string()),
        ])
    }
}

fn pool_stats(pool: &Pool) -> StatsGroup {
    pool.stats().into_iter().collect()
}

/// Returns the server's Raft state, under Consul's name where it has one.
fn raft_state_name(status: &Status) -> &'static str {
    match status.role {
        Role::Leader => "Leader",
        // A follower without a leader is looking for one.
        Role::Follower if status.leader.is_none() => "Candidate",
        Role::Follower => "Follower",
        Role::Learner => "Learner",
        Role::Stopped => "Shutdown",
    }
}

/// Formats the Raft configuration as one line.
fn format_raft_configuration(status: &Status) -> String {
    let mut servers = status.servers.iter().map(|server| {
        let suffrage = if server.voter { "Voter" } else { "Nonvoter" };
        format!("{{Suffrage:{suffrage} ID:{} Address:{}}}", server.id, server.peer.address)
    });
    format!("[{}]", servers.join(" "))
}

fn runtime_stats() -> StatsGroup {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    group([
        ("arch", std::env::consts::ARCH.to_owned()),
        ("cpu_count", cores.to_string()),
        ("os", std::env::consts::OS.to_owned()),
    ])
}

/// Builds the agent's description of itself.
pub(super) fn describe(config: &Config) -> AgentDescription {
    let identity = &config.identity;
    AgentDescription {
        node: identity.node.clone(),
        node_id: identity.node_id,
        datacenter: identity.datacenter.clone(),
        server: identity.server,
        version: VERSION.to_owned(),
        consul_version: identity.consul_version.to_string(),
        revision: REVISION.to_owned(),
        build_date: build_date(),
        development: identity.development,
    }
}

/// Returns the build time from `SOURCE_DATE_EPOCH` (Unix seconds, as in reproducible builds), or an
/// empty string.
pub fn build_date() -> String {
    let seconds = option_env!("SOURCE_DATE_EPOCH").and_then(|text| text.parse().ok());
    let date = seconds.map(|seconds| Utc::new(Duration::from_secs(seconds)).to_string());
    date.unwrap_or_default()
}
