//! Measures how long a client agent that is gone stays in DNS and in `health/service?passing` of three
//! servers and of another client agent. All kinds of clusters lose an agent in the same instant.
//!
//! Adds rules to the packet filter, so `benches/cluster/run` gives it a network namespace.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use herald::clock::monotonic;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;

use super::disk::Place;
use super::figures::{Table, median_and_longest};
use super::servers::{Cluster, Kind, Server, look_up};

/// Time between two polls.
const POLL: Duration = Duration::from_millis(10);
/// Longest wait for anything.
const PATIENCE: Duration = Duration::from_secs(90);
/// Time that a supervisor takes to start an agent again.
const RESTART: Duration = Duration::from_secs(3);

/// What happens to an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// SIGKILL: its connections close, and its host refuses new ones.
    Killed,
    /// Its connections close, and new ones get no answer.
    ContainerGone,
    /// All its packets are dropped.
    Vanished,
    /// SIGSTOP.
    Frozen,
}

/// Each fault with the title and the bar of its row.
const FAULTS: [(Fault, &str, &str); 4] = [
    (Fault::Killed, "process killed", "<= 0.8 s, 2 s"),
    (Fault::ContainerGone, "container gone", "<= 0.8 s, 2 s"),
    (Fault::Vanished, "packets dropped", "median <= 2.5 s"),
    (Fault::Frozen, "process frozen", "median <= 2.5 s"),
];

/// One cluster with its client agents, and what was measured there.
struct Site {
    cluster: Cluster,
    /// Each has an instance of the service of its name, and the only one of `only-NAME`.
    victims: Vec<Server>,
    /// Has the other instance of each victim's service.
    observer: Server,
    answered_for: BTreeMap<Fault, Vec<Duration>>,
    back_after: Vec<Duration>,
    lookups: usize,
    failed_lookups: usize,
}

pub(crate) async fn measure(deaths: usize, kinds: &[Kind<'_>], place: &Place) -> Result<()> {
    let groups = (1..).zip(kinds);
    let starts = groups.map(|(group, kind)| Site::start(kind, group, deaths, place));
    let mut sites = try_join_all(starts).await?;
    for victim in 0..deaths {
        try_join_all(sites.iter_mut().map(|site| site.restart(victim))).await?;
    }
    for (fault, title, _) in FAULTS {
        for victim in 0..deaths {
            // Faults must not keep step with the probes.
            tokio::time::sleep(Duration::from_secs_f64(rand::random())).await;
            let faults = sites.iter_mut().map(|site| site.suffer(fault, victim));
            eprintln!("{title}: {:.2?}", try_join_all(faults).await?);
        }
    }

    let mut table = Table::of_kinds(&format!("{deaths} agents: median, longest"), kinds);
    for (fault, title, bar) in FAULTS {
        let cells = sites
            .iter()
            .map(|it| median_and_longest(&it.answered_for[&fault]));
        table.row_with_bar(&format!("{title}: answered for"), cells, bar);
    }
    let cells = sites.iter().map(|it| median_and_longest(&it.back_after));
    table.row_with_bar("restarted after 3 s: back after", cells, "<= 0.5 s");
    let cells = sites
        .iter()
        .map(|it| format!("{} of {}", it.failed_lookups, it.lookups));
    table.row_with_bar("failed lookups of an only instance meanwhile", cells, "0");
    table.print()
}

impl Site {
    async fn start(kind: &Kind<'_>, group: u8, deaths: usize, place: &Place) -> Result<Self> {
        let cluster = Cluster::start(kind, group, place).await?;
        let names: Vec<_> = (0..deaths).map(Cluster::client_name).collect();
        let victims = names.iter().enumerate().map(|(number, name)| {
            cluster.client(kind, number, &[name.clone(), format!("only-{name}")], place)
        });
        let site = Self {
            victims: victims.collect::<Result<_>>()?,
            observer: cluster.client(kind, deaths, &names, place)?,
            cluster,
            answered_for: BTreeMap::new(),
            back_after: Vec::new(),
            lookups: 0,
            failed_lookups: 0,
        };
        for name in names {
            site.until_answered(&name, 2, monotonic()).await?;
            site.until_answered(&format!("only-{name}"), 1, monotonic())
                .await?;
        }
        Ok(site)
    }

    /// Kills an agent and starts it again as a supervisor does, while its only instance is looked up.
    async fn restart(&mut self, victim: usize) -> Result<()> {
        self.victims[victim].kill()?;
        let only = format!("only-{}", self.victims[victim].name);
        let down = self.count_lookups(&only, RESTART).await;
        self.victims[victim].start()?;
        let starting = self.count_lookups(&only, RESTART / 3);
        let (back, starting) = tokio::join!(self.until_back(victim), starting);
        self.back_after.push(back?);
        for (all, failed) in [down, starting] {
            self.lookups += all;
            self.failed_lookups += failed;
        }
        Ok(())
    }

    /// Looks up a service with one instance everywhere for `time`. Counts all lookups, and failed ones.
    async fn count_lookups(&self, service: &str, time: Duration) -> (usize, usize) {
        let (begin, mut all, mut failed) = (monotonic(), 0, 0);
        while begin.elapsed() < time {
            for agent in self.cluster.running().chain([&self.observer]) {
                all += 1;
                failed += usize::from(!answers(agent, service, 1).await);
            }
            tokio::time::sleep(POLL * 3).await;
        }
        (all, failed)
    }

    /// Lets a fault hit an agent, then brings it back. Returns how long it was still answered.
    async fn suffer(&mut self, fault: Fault, victim: usize) -> Result<Duration> {
        let agent = &mut self.victims[victim];
        let (name, ip) = (agent.name.clone(), agent.ip);
        let rules = match fault {
            Fault::ContainerGone => format!("ip daddr {ip} drop;"),
            Fault::Vanished => format!("ip daddr {ip} drop; ip saddr {ip} drop;"),
            Fault::Killed | Fault::Frozen => String::new(),
        };
        let table = format!("table ip cut{}", ip.to_bits());
        nft(&format!(
            "{table} {{ chain input {{ type filter hook input priority 0; {rules} }}; }}"
        ))
        .await?;
        let begin = monotonic();
        match fault {
            Fault::Killed | Fault::ContainerGone => agent.kill()?,
            // A machine that has vanished opens no connections either, from whichever address.
            Fault::Vanished | Fault::Frozen => {
                kill(Pid::from_raw(agent.process()?.try_into()?), Signal::SIGSTOP)?;
            }
        }
        let time = self.until_answered(&name, 1, begin).await?;
        self.answered_for.entry(fault).or_default().push(time);

        nft(&format!("delete {table}")).await?;
        self.victims[victim].kill()?;
        self.victims[victim].start()?;
        self.until_back(victim).await?;
        Ok(time)
    }

    /// Waits for an agent that was just started. Returns the time from its open HTTP port until all
    /// others answer its instance.
    async fn until_back(&self, victim: usize) -> Result<Duration> {
        let (agent, begin) = (&self.victims[victim], monotonic());
        while agent.connect().await.is_err() {
            ensure!(begin.elapsed() < PATIENCE, "{}", agent.last_words());
            tokio::time::sleep(POLL).await;
        }
        self.until_answered(&agent.name, 2, monotonic()).await
    }

    /// Waits until all others answer so many instances; how long after `begin` that was.
    async fn until_answered(
        &self,
        service: &str,
        instances: usize,
        begin: Instant,
    ) -> Result<Duration> {
        for agent in self.cluster.running().chain([&self.observer]) {
            while !answers(agent, service, instances).await {
                ensure!(
                    begin.elapsed() < PATIENCE,
                    "{}: {} does not answer {instances} instances of {service}",
                    self.cluster.title,
                    agent.name
                );
                tokio::time::sleep(POLL).await;
            }
        }
        Ok(begin.elapsed())
    }
}

/// Whether an agent has so many healthy instances, in DNS and over HTTP.
async fn answers(agent: &Server, service: &str, instances: usize) -> bool {
    let found = look_up(agent.dns(), service).await;
    let in_dns = found.is_ok_and(|answer| answer.message.answers.len() == instances);
    let path = format!("/v1/health/service/{service}?passing&stale");
    in_dns && {
        let rows = agent.get(&path).await;
        rows.is_ok_and(|rows| rows.as_array().map(Vec::len) == Some(instances))
    }
}

async fn nft(command: &str) -> Result<()> {
    let status = Command::new("nft").arg(command).status().await;
    ensure!(
        status.context("nft of nftables")?.success(),
        "nft {command}"
    );
    Ok(())
}
