//! Measures what idle client agents cost: TCP payload on 8300, CPU of the servers, and memory.
//!
//! Each kind has three servers with many agents, and three with one agent as a control. The difference
//! of their CPU is what the agents cost. All run side by side. Each agent has one service.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use herald::clock::monotonic;

use super::disk::Place;
use super::figures::{Table, median};
use super::servers::{Cluster, Kind, Server};
use super::storm::{start_clients, until_known};

/// Longest wait until the agents know each other.
const PATIENCE: Duration = Duration::from_secs(600);

/// Three servers and their client agents.
struct Site {
    cluster: Cluster,
    clients: Vec<Server>,
    /// Payload of each connection of a client, as last seen.
    octets: Counters,
    /// Nanoseconds of each thread of a server, as last seen.
    cpu: Counters,
}

/// Counters that come and go, by name.
#[derive(Default)]
struct Counters(HashMap<String, u64>);

impl Counters {
    /// Takes new readings; returns by how much all have grown.
    fn advance(&mut self, now: HashMap<String, u64>) -> f64 {
        let before = std::mem::replace(&mut self.0, now);
        let growth =
            |(name, count): (_, &u64)| count.saturating_sub(*before.get(name).unwrap_or(&0));
        self.0.iter().map(growth).sum::<u64>() as f64
    }
}

/// Title and bar of each figure that [`sample`] gives.
const ROWS: [(&str, &str); 7] = [
    ("octets/s between an agent and all servers", "<= Consul"),
    ("CPU of a server for each agent, µs/s", "<= 10"),
    ("CPU of a server of the control, µs/s", ""),
    ("RSS of the largest server of the control, MB", "<= 18"),
    ("RSS of the agent of the control, MB", "<= 11"),
    ("RSS of the largest server, MB", ""),
    ("RSS of the largest agent, MB", ""),
];

/// Lets the agents settle for as long as all rounds take, then measures `rounds` of `time`.
pub(crate) async fn measure(
    rounds: u32,
    time: Duration,
    agents: usize,
    kinds: &[Kind<'_>],
    place: &Place,
) -> Result<()> {
    let mut pairs = Vec::new();
    for (group, kind) in (1..).step_by(2).zip(kinds) {
        let site = Site::start(kind, group, agents, place).await?;
        pairs.push([site, Site::start(kind, group + 1, 1, place).await?]);
    }
    tokio::time::sleep(time * rounds.saturating_sub(1)).await;
    let mut samples = vec![Vec::new(); kinds.len()];
    let mut last = monotonic();
    for _ in 0..=rounds {
        tokio::time::sleep(time).await;
        let seconds = std::mem::replace(&mut last, monotonic())
            .elapsed()
            .as_secs_f64();
        let connections = connections()?;
        for (pair, samples) in pairs.iter_mut().zip(&mut samples) {
            samples.push(sample(pair, &connections, seconds)?);
        }
    }

    let title = format!("{agents} idle agents, medians of {rounds} rounds of {time:?}");
    let mut table = Table::of_kinds(&title, kinds);
    for (row, (title, bar)) in ROWS.into_iter().enumerate() {
        let cells = samples.iter().map(|samples| {
            // The first sample counts from the start of the processes.
            let figures: Vec<_> = samples.iter().skip(1).map(|it| it[row]).collect();
            format!("{:.1}", median(&figures))
        });
        table.row_with_bar(title, cells, bar);
    }
    table.print()
}

fn sample([site, control]: &mut [Site; 2], connections: &str, seconds: f64) -> Result<[f64; 7]> {
    let agents = site.clients.len() as f64;
    let control_cpu = control.server_micros()? / seconds;
    Ok([
        site.client_octets(connections)? / seconds / agents,
        (site.server_micros()? / seconds - control_cpu) / (agents - 1.0),
        control_cpu,
        largest_megabytes(&control.cluster.servers)?,
        largest_megabytes(&control.clients)?,
        largest_megabytes(&site.cluster.servers)?,
        largest_megabytes(&site.clients)?,
    ])
}

impl Site {
    async fn start(kind: &Kind<'_>, group: u8, agents: usize, place: &Place) -> Result<Self> {
        let cluster = Cluster::start(kind, group, place).await?;
        let clients = start_clients(&cluster, kind, agents, place)?;
        let known = tokio::time::timeout(PATIENCE, until_known(&cluster, &clients)).await;
        known.with_context(|| format!("{}: the agents do not know each other", kind.title))??;
        Ok(Self {
            cluster,
            clients,
            octets: Counters::default(),
            cpu: Counters::default(),
        })
    }

    /// Mean CPU time of a server since the last call. `schedstat` counts nanoseconds, `stat` only ticks.
    fn server_micros(&mut self) -> Result<f64> {
        let mut threads = HashMap::new();
        for server in &self.cluster.servers {
            for thread in fs::read_dir(format!("/proc/{}/task", server.process()?))? {
                let path = thread?.path().join("schedstat");
                // The thread may have ended just now.
                let text = fs::read_to_string(&path).unwrap_or_default();
                threads.insert(path.display().to_string(), number_after("", &text));
            }
        }
        Ok(self.cpu.advance(threads) / 1e3 / self.cluster.servers.len() as f64)
    }

    /// Payload of all clients since the last call, in both directions.
    fn client_octets(&mut self, connections: &str) -> Result<f64> {
        let processes = self.clients.iter().map(|it| it.process().map(u64::from));
        let processes: HashSet<_> = processes.collect::<Result<_>>()?;
        let own = connections
            .lines()
            .filter(|line| processes.contains(&number_after("pid=", line)));
        let payloads = own.map(|line| {
            let addresses = line.split_whitespace().skip(3).take(2).collect();
            (
                addresses,
                number_after("bytes_sent:", line) + number_after("bytes_received:", line),
            )
        });
        Ok(self.octets.advance(payloads.collect()))
    }
}

/// Lists the connections to port 8300, a line for each.
fn connections() -> Result<String> {
    let output = Command::new("ss")
        .args(["-HOtinp", "dport = :8300"])
        .output();
    Ok(String::from_utf8(output.context("ss of iproute2")?.stdout)?)
}

/// Reads the number behind `key`; 0 if there is none.
fn number_after(key: &str, text: &str) -> u64 {
    let (_, rest) = text.split_once(key).unwrap_or_default();
    let digits = rest.split(|letter: char| !letter.is_ascii_digit()).next();
    digits.and_then(|it| it.parse().ok()).unwrap_or(0)
}

fn largest_megabytes(agents: &[Server]) -> Result<f64> {
    let mut kibibytes = 0;
    for agent in agents {
        kibibytes = kibibytes.max(agent.memory("VmRSS")?);
    }
    Ok(kibibytes as f64 * 1_024.0 / 1e6)
}
