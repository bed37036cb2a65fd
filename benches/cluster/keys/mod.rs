//! Measures the key/value store: writes, reads, lists, transactions, blocked readers and memory.
//!
//! Memory is that of a single server. All else is measured at three servers.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;

use self::loads::{Round, fill, key};
use self::readers::Wakeups;
use super::disk::Place;
use super::figures::{Table, median, quantile};
use super::servers::{Cluster, Kind};

mod loads;
mod readers;

/// How much is measured.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub(crate) rounds: usize,
    /// Length of each load in each round.
    pub(crate) time: Duration,
    /// Keys of the three servers. All are listed, and each has a blocked reader.
    pub(crate) keys: usize,
}

impl Size {
    /// Keys of the single server.
    fn stored(self) -> usize {
        self.keys * 100
    }
}

/// The figures of one program, with an entry in each list for each round.
#[derive(Default)]
struct Figures {
    writes: Vec<Round>,
    leader_reads: Vec<Round>,
    stale_reads: Vec<Round>,
    lists: Vec<Round>,
    transactions: Vec<Round>,
    wakeups: Wakeups,
    /// Resident octets for each key, beyond its name and value.
    overhead: f64,
}

pub(crate) async fn measure(size: Size, kinds: &[Kind<'_>], place: &Place) -> Result<()> {
    // Together, since the reference takes seconds for each first election.
    let start = |first_group: u8, servers| {
        let groups = (first_group..).zip(kinds);
        try_join_all(groups.map(move |(group, kind)| Cluster::of(servers, kind, group, place)))
    };
    let (clusters, singles) = tokio::try_join!(start(1, 3), start(8, 1))?;
    let mut all: Vec<_> = kinds.iter().map(|_| Figures::default()).collect();
    for cluster in &clusters {
        fill(cluster, size.keys).await?;
    }
    for round in 1..=size.rounds {
        for (cluster, figures) in clusters.iter().zip(&mut all) {
            eprintln!("round {round}: {}", cluster.title);
            one_round(cluster, size, figures).await?;
        }
    }
    for (cluster, figures) in clusters.into_iter().zip(&mut all) {
        eprintln!("blocked readers: {}", cluster.title);
        figures.wakeups = readers::measure(&cluster, size.keys).await?;
    }
    for (single, figures) in singles.into_iter().zip(&mut all) {
        eprintln!("memory: {}", single.title);
        figures.overhead = overhead(&single, size.stored()).await?;
    }
    show(size, kinds, &all)
}

async fn one_round(cluster: &Cluster, size: Size, figures: &mut Figures) -> Result<()> {
    let Size { time, keys, .. } = size;
    let (leader, follower) = cluster.leader_and_follower().await?;
    cluster.quiet().await?;
    // Reads come first: they leave no work behind for the next load.
    let reads = loads::read(leader, "", keys, time).await?;
    figures.leader_reads.push(reads);
    let reads = loads::read(follower, "?stale", keys, time).await?;
    figures.stale_reads.push(reads);
    figures.lists.push(loads::list(leader, keys, time).await?);
    let transactions = loads::transact(leader, keys, time).await?;
    figures.transactions.push(transactions);
    cluster.quiet().await?;
    let writes = loads::write(cluster, keys, time).await?;
    figures.writes.push(writes);
    cluster.quiet().await.map(drop)
}

/// Fills an empty server, and divides what it has grown by among the keys.
async fn overhead(single: &Cluster, keys: usize) -> Result<f64> {
    let server = &single.servers[0];
    let before = server.memory("VmRSS")?;
    fill(single, keys).await?;
    single.quiet().await?;
    let grown = server.memory("VmRSS")?.saturating_sub(before) * 1024;
    for name in [0, keys - 1].map(key) {
        let stored = server.get(&format!("/v1/kv/{name}")).await?;
        ensure!(stored[0]["Key"] == name, "{name} is {stored}");
    }
    Ok(grown as f64 / keys as f64 - (key(0).len() + loads::STORED_OCTETS) as f64)
}

fn median_of(rounds: &[Round], figure: fn(&Round) -> f64) -> f64 {
    median(&rounds.iter().map(figure).collect::<Vec<_>>())
}

fn show(size: Size, kinds: &[Kind<'_>], all: &[Figures]) -> Result<()> {
    type Rounds = fn(&Figures) -> &[Round];
    let mut table = Table::of_kinds("keys", kinds);
    let mut row = |title: &str, cell: &dyn Fn(&Figures) -> String, bar: &str| {
        table.row_with_bar(title, all.iter().map(cell), bar);
    };
    let with_ratio = |bar: &str, figure: &dyn Fn(&Figures) -> f64| match all {
        [herald, consul] => format!("{bar}; is {:.2}", figure(herald) / figure(consul)),
        _ => bar.to_owned(),
    };
    let percentiles = |times: &[Duration]| {
        let [half, most] = [0.5, 0.99].map(|share| quantile(times, share));
        format!("{half:.2} ms, {most:.2} ms")
    };

    let rates: [(&str, Rounds, u8); 3] = [
        ("writes/s of 200 octets", |it| &it.writes, 6),
        ("reads/s on the leader", |it| &it.leader_reads, 4),
        ("reads/s on a follower, ?stale", |it| &it.stale_reads, 4),
    ];
    for (title, rounds, factor) in rates {
        let rate = |it: &Figures| median_of(rounds(it), |round| round.rate);
        let bar = with_ratio(&format!(">= {factor} times Consul"), &rate);
        row(title, &|it| format!("{:.0}", rate(it)), &bar);
        let latencies = |it: &Figures| {
            let times = rounds(it).iter().flat_map(|round| &round.latencies);
            percentiles(&times.copied().collect::<Vec<_>>())
        };
        let is_write = title.starts_with("writes");
        let bar = if is_write { "p99 <= Consul's p50" } else { "" };
        row("… p50, p99", &latencies, bar);
        let cpu = |it: &Figures| {
            let servers = median_of(rounds(it), |round| round.server_micros);
            let load = median_of(rounds(it), |round| round.load_micros);
            format!("{servers:.0} µs, {load:.0} µs")
        };
        row("… CPU for each: servers, load", &cpu, "");
    }

    let (blocked, here) = (size.keys, size.keys.min(readers::AT_LEADER));
    let title = format!("wake-up among {blocked} readers, {here} at the leader: p50, p99");
    let wakeups = |it: &Figures| percentiles(&it.wakeups.latencies);
    row(&title, &wakeups, "p99 <= 10 ms");
    let others = |it: &Figures| it.wakeups.others.to_string();
    row("… readers of other keys woken", &others, "0");

    let title = format!("octets for each of {} keys, beyond 140", size.stored());
    row(&title, &|it| format!("{:.0}", it.overhead), "<= 300");

    let costs: [(String, Rounds); 2] = [
        (format!("a list of {} keys", size.keys), |it| &it.lists),
        ("a transaction of 64".to_owned(), |it| &it.transactions),
    ];
    for (title, rounds) in costs {
        let cost = |it: &Figures| median_of(rounds(it), |round| round.server_micros);
        let bar = with_ratio("<= 0.25 times Consul", &cost);
        let title = format!("CPU of the leader for {title}");
        row(&title, &|it| format!("{:.0} µs", cost(it)), &bar);
    }
    table.print()
}
