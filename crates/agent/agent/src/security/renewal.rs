//! Keeps the certificates and keys of a closed cluster's agent current.
//!
//! Servers announce the version of their keys in a gossip tag. That is only a hint: the keys come
//! over TLS. An agent that has missed a whole replacement cannot read the hint, so it also asks
//! whenever it is cut off.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use tokio::time::{sleep, timeout};

use herald_api::{Problem, ProblemKind};
use herald_config::Config;
use herald_raft::Raft;
use herald_runtime::clock;
use herald_runtime::retry::{Backoff, FailureLog};
use herald_runtime::task::Tasks;
use herald_trust::{
    Application, Endpoints, Failure, Installer, Keys, Member, ServerAddress, announced_servers,
    raft_servers,
};

use super::setup;
use crate::peers::Peers;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The age at which certificates are renewed. Most of their lifetime is left for outages.
const RENEWAL_AGE: Duration = Duration::from_secs(24 * 3_600);
/// How long an agent is cut off before it asks. Most rejoin sooner, as after each start.
const CUT_OFF_PATIENCE: Duration = Duration::from_secs(2);
/// How often an agent asks while its tokens are refused, or gossip has a server that it does not know.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long a client agent that is cut off waits, once it knows that its keys are not the reason.
const UNCHANGED_DELAY: Duration = Duration::from_secs(30);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
const REJOIN_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REJOIN_ATTEMPTS: usize = 3;
const PROBLEM_SOURCE: &str = "membership";

/// Starts to use and to renew the membership in a closed cluster, if the agent has one.
pub(crate) fn start(
    config: &Config,
    peers: &Peers,
    raft: Option<Raft>,
    tasks: &Tasks,
) -> Option<Installer> {
    let member = Member::clone(config.security.member.as_ref()?);
    let mut keyring_files = Vec::new();
    if config.identity.has_gossip {
        let pools = std::iter::once(&config.gossip.lan).chain(&config.gossip.wan);
        keyring_files.extend(pools.filter_map(|pool| pool.keyring_file.clone()));
    }
    let issued =
        config.certificates.iter().filter(|(protocol, _)| config.tls.select(*protocol).is_issued);
    let endpoints = Endpoints {
        files: setup::files(config)?,
        tls: issued.map(|(_, tls)| tls.clone()).collect(),
        membership: peers.gossip().cloned(),
        keyring_files,
    };
    let installer = Installer::start(member, endpoints, config.api.problems.clone(), tasks);

    let renewer = Renewer {
        config: Box::new(config.clone()),
        application: config.application(),
        peers: peers.clone(),
        installer: installer.clone(),
        raft,
        servers: Vec::new(),
        scanned: Vec::new(),
        failure_log: FailureLog::default(),
    };
    tasks.spawn_named("membership", renewer.run());
    Some(installer)
}

struct Renewer {
    config: Box<Config>,
    application: Application,
    peers: Peers,
    installer: Installer,
    /// `None` on a client agent.
    raft: Option<Raft>,
    /// The other alive servers of this and the home datacenter, with their versions, newest first.
    servers: Vec<(ServerAddress, u64)>,
    /// For each pool, the number of the member list that `servers` comes from.
    scanned: Vec<u64>,
    failure_log: FailureLog,
}

/// The result of asking the servers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Changed,
    Unchanged,
    Failed,
}

impl Renewer {
    async fn run(mut self) {
        let mut backoff = BACKOFF;
        let mut connected_at = clock::now();
        let mut next_attempt = clock::now();
        let mut next_check = clock::now();
        let mut last_announced = 0;
        loop {
            self.scan_members();
            self.remember_raft_servers();
            let member = self.installer.member();
            let now = clock::now();
            if !self.is_cut_off() {
                connected_at = now;
            }
            let announced = self.servers.first().map_or(0, |(_, version)| *version);
            if announced != last_announced {
                // A backoff that has another cause must not make the agent miss a stage.
                last_announced = announced;
                backoff.reset();
                next_attempt = now;
            }

            let is_due = member.age() >= RENEWAL_AGE || member.application != self.application;
            let is_check = now >= next_check && self.needs_check(&member);
            let is_outdated = is_due || is_check || announced > member.grant.keys.version;
            if !is_outdated && now < connected_at + CUT_OFF_PATIENCE {
                backoff.reset();
                next_attempt = now;
            } else if now >= next_attempt {
                self.wait_for_turn().await;
                if !is_outdated && !self.is_cut_off() {
                    continue;
                }
                let outcome = self.renew(is_due).await;
                if is_check && outcome != Outcome::Failed {
                    next_check = now + CHECK_INTERVAL;
                }
                self.rejoin().await;
                let can_rest = outcome == Outcome::Unchanged && !is_outdated && self.raft.is_none();
                next_attempt =
                    clock::now() + if can_rest { UNCHANGED_DELAY } else { backoff.next_delay() };
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps all client agents from asking at once.
    async fn wait_for_turn(&mut self) {
        if self.raft.is_none() {
            let agents = self.peers.count().max(self.peers.members().len());
            sleep(Keys::spread(agents).mul_f64(rand::random())).await;
            self.scan_members();
        }
    }

    /// Asks for a new grant, and uses it if it `is_due` or has news.
    async fn renew(&mut self, is_due: bool) -> Outcome {
        let member = self.installer.member();
        // Such a server gets the keys through Raft, so no rumour can make it send its secret.
        if !(member.is_home_server() && self.has_leader()) {
            match self.request_grant(&member).await {
                Ok(renewed) => return self.accept(&member, renewed, is_due),
                Err(failure) => self.report(&failure, is_due),
            }
        }
        // A server needs no other one to sign, and none can be reached once all certificates have expired.
        if is_due
            && let Some(keys) = member.grant.all_keys()
            && let Ok(renewed) = member.reissue(&self.application, keys)
        {
            self.installer.replace(&member, renewed);
        }
        Outcome::Failed
    }

    fn accept(&mut self, old: &Arc<Member>, new: Member, is_due: bool) -> Outcome {
        self.failure_log.succeeded(|| tracing::info!("renewing this agent's certificates again"));
        self.config.api.problems.set(PROBLEM_SOURCE, None);
        let has_new_server = new.servers.iter().any(|server| !old.servers.contains(server));
        if !is_due && !has_new_server && new.grant.keys == old.grant.keys {
            return Outcome::Unchanged;
        }
        tracing::debug!("received version {} of the keys", new.grant.keys.version);
        self.installer.replace(old, new);
        Outcome::Changed
    }

    fn report(&mut self, failure: &Failure, is_due: bool) {
        if matches!(failure, Failure::Refused(_)) {
            self.failure_log.failed_with(failure, || {
                tracing::error!("the servers refuse this agent: {failure}");
            });
            let problem = Problem {
                fix: "empty its data directory, and let it join again".to_owned(),
                ..ProblemKind::Certificate.problem(&format!("the servers refuse it: {failure}"))
            };
            self.config.api.problems.set(PROBLEM_SOURCE, [problem]);
        } else if is_due && self.raft.is_none() {
            self.failure_log.failed(|| {
                tracing::warn!("cannot renew this agent's certificates, will retry: {failure}");
            });
        } else {
            tracing::debug!("cannot ask for the current keys: {failure}");
        }
    }

    async fn request_grant(&self, member: &Member) -> Result<Member, Failure> {
        let mut known = order_servers(&self.servers, &member.servers);
        known.retain(|server| !self.is_own(server));
        if self.raft.is_some() && !self.has_leader() {
            // The servers that this one sees may have missed the same replacement.
            known.shuffle(&mut rand::rng());
        }
        let result = member.renew(&self.application, &known).await;
        if !matches!(result, Err(Failure::Unavailable(_))) {
            return result;
        }
        // This comes second, because it may call a resolver or a cloud's API.
        let mut configured = setup::configured_servers(&self.config, &member.grant.keys.home).await;
        configured.retain(|server| !known.contains(server));
        if configured.is_empty() {
            return result;
        }
        member.renew(&self.application, &configured).await
    }

    /// If gossip has no server, joins one that this machine remembers, long before `retry_join` would.
    async fn rejoin(&mut self) {
        self.scan_members();
        let is_local = |server: &ServerAddress| {
            server.datacenter == self.application.datacenter && !self.is_own(server)
        };
        let Some(lan) = self.peers.lan() else {
            return;
        };
        if self.servers.iter().any(|(server, _)| is_local(server)) {
            return;
        }
        let mut servers = self.installer.member().servers.clone();
        servers.retain(is_local);
        servers.shuffle(&mut rand::rng());
        let ignore_old = true;
        for server in servers.iter().take(MAX_REJOIN_ATTEMPTS) {
            let targets = [server.address.ip().to_string()];
            let joined = timeout(REJOIN_TIMEOUT, lan.join(&targets, ignore_old)).await;
            if joined.is_ok_and(|outcome| outcome.reached > 0) {
                return;
            }
        }
    }

    fn scan_members(&mut self) {
        let mut numbers = vec![*self.peers.members_changed().borrow()];
        numbers.extend(self.peers.wan().map(|wan| *wan.members_changed().borrow()));
        if numbers == self.scanned {
            return;
        }
        self.scanned = numbers;

        let member = self.installer.member();
        let mut servers = announced_servers(&self.peers.members());
        if let Some(wan) = self.peers.wan()
            && !member.is_home_server()
        {
            let in_wan = announced_servers(&wan.members()).into_iter();
            servers
                .extend(in_wan.filter(|(server, _)| server.datacenter == member.grant.keys.home));
        }
        servers.retain(|(server, _)| !self.is_own(server));
        servers.shuffle(&mut rand::rng());
        servers.sort_by_key(|(_, version)| Reverse(*version));
        self.servers = servers;
    }

    fn remember_raft_servers(&self) {
        let Some(raft) = &self.raft else {
            return;
        };
        let member = self.installer.member();
        let servers = raft_servers(raft, &self.application.datacenter);
        if servers.iter().all(|server| member.servers.contains(server)) {
            return;
        }
        let mut updated = Member::clone(&member);
        updated.remember(servers);
        if updated.servers != member.servers {
            self.installer.replace(&member, updated);
        }
    }

    /// Returns whether the agent might not hear of a new version.
    fn is_cut_off(&self) -> bool {
        let lan = match &self.peers {
            Peers::Gossip(membership) => &membership.lan,
            Peers::Servers(presence) => return !presence.is_monitored(),
        };
        if self.raft.is_none() {
            return self.servers.is_empty() || lan.is_isolated();
        }
        let member = self.installer.member();
        let sees_home =
            self.servers.iter().any(|(server, _)| server.datacenter == member.grant.keys.home);
        !sees_home || !self.has_leader()
    }

    /// A renewal stores missing tokens again, and brings the list of servers.
    fn needs_check(&self, member: &Member) -> bool {
        let problems = &self.config.api.problems;
        problems.has(ProblemKind::DnsToken)
            || problems.has(ProblemKind::Permission)
            || self.servers.iter().any(|(server, _)| !member.servers.contains(server))
    }

    fn has_leader(&self) -> bool {
        let status = self.raft.as_ref().map(Raft::status);
        status.is_some_and(|status| status.leader.is_some() && !status.leader_lost)
    }

    fn is_own(&self, server: &ServerAddress) -> bool {
        self.raft.is_some() && server.address == self.application.address
    }
}

/// Returns the servers to ask, in order. Any member can announce servers that never answer, so those
/// that are not `remembered` get only one try.
fn order_servers(
    announced: &[(ServerAddress, u64)],
    remembered: &[ServerAddress],
) -> Vec<ServerAddress> {
    let alive = announced.iter().map(|(server, _)| server);
    let (mut ordered, unknown): (Vec<_>, Vec<_>) =
        alive.partition(|server| remembered.contains(server));
    ordered.extend(unknown.choose(&mut rand::rng()));
    ordered.into_iter().chain(remembered).unique().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(host: u8) -> ServerAddress {
        ServerAddress { datacenter: "dc1".to_owned(), address: ([10, 0, 0, host], 8300).into() }
    }

    #[test]
    fn announced_servers_cannot_crowd_out_the_remembered_ones() {
        let mut announced: Vec<_> = (100..200).map(|host| (server(host), u64::MAX)).collect();
        announced.push((server(2), 1));

        let ordered = order_servers(&announced, &[server(1), server(2)]);

        assert_eq!(ordered.len(), 3);
        assert_eq!([&ordered[0], &ordered[2]], [&server(2), &server(1)]);
    }
}
