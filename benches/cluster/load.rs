//! Three servers under load, on a real disk, for `benches/cluster/run`.
//!
//! `registrations ROUNDS SECONDS HERALD [CONSUL]` registers services over 1, 64 and 512 connections.
//!
//! `visible SAMPLES HERALD [CONSUL]` shows when what was acknowledged is in DNS.
//!
//! `kills KILLS HERALD [CONSUL]` kills the leader again and again.
//!
//! `deaths DEATHS HERALD [CONSUL]` kills, freezes and cuts off client agents.
//!
//! `idle ROUNDS SECONDS AGENTS HERALD [CONSUL]` shows what idle client agents cost.
//!
//! `storm ROUNDS AGENTS HERALD [CONSUL]` starts many client agents at once. These three and
//! `registrations` also measure the build of herald that the variable `BEFORE` names.
//!
//! `clients ROUNDS SECONDS LOAD HERALD` asks a client agent and a server, with `benches/overload`'s
//! load.
//!
//! `restart SERVICES HERALD` kills a server with a hundred instances of each, and starts it again.
//!
//! `keys ROUNDS SECONDS KEYS HERALD [CONSUL]` writes, reads, lists and waits for keys, and stores a
//! hundred times as many.
//!
//! `disk` says which file system this is on. HERALD and CONSUL are programs; the servers are started
//! by this program and end with it.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "counts and times are small and never negative"
)]

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use disk::Place;
use servers::Kind;

mod clients;
#[path = "../support/connection.rs"]
mod connection;
mod deaths;
#[path = "../support/disk.rs"]
mod disk;
mod figures;
mod idle;
mod keys;
mod kills;
mod registrations;
mod restart;
mod servers;
mod storm;
mod visible;

const USAGE: &str = "\
usage: cluster_load registrations ROUNDS SECONDS HERALD [CONSUL]
       cluster_load visible SAMPLES HERALD [CONSUL]
       cluster_load kills KILLS HERALD [CONSUL]
       cluster_load deaths DEATHS HERALD [CONSUL]
       cluster_load idle ROUNDS SECONDS AGENTS HERALD [CONSUL]
       cluster_load storm ROUNDS AGENTS HERALD [CONSUL]
       cluster_load clients ROUNDS SECONDS LOAD HERALD
       cluster_load restart SERVICES HERALD
       cluster_load keys ROUNDS SECONDS KEYS HERALD [CONSUL]
       cluster_load disk
";

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let place = Place::new("cluster");
    runtime.block_on(async {
        tokio::select! {
            done = carry_out(&arguments, &place) => done,
            // Ended by hand: the servers and their files go with what is dropped here.
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        }
    })
}

async fn carry_out(arguments: &[&str], place: &Place) -> Result<()> {
    let before = std::env::var("BEFORE").ok().filter(|it| !it.is_empty());
    let with_before = |programs| {
        let title = "herald before";
        let before = before.iter().map(|it| Kind {
            title,
            ..Kind::herald(it)
        });
        before.chain(beside(programs)).collect::<Vec<_>>()
    };
    match arguments {
        ["registrations", rounds, seconds, programs @ ..] if !programs.is_empty() => {
            let rounds = rounds.parse().context("ROUNDS")?;
            let time = Duration::from_secs(seconds.parse().context("SECONDS")?);
            registrations::measure(rounds, time, &with_before(programs), place).await
        }
        ["visible", samples, programs @ ..] if !programs.is_empty() => {
            let samples = samples.parse().context("SAMPLES")?;
            visible::measure(samples, &beside(programs), place).await
        }
        ["kills", kills, programs @ ..] if !programs.is_empty() => {
            let mut kinds = beside(programs);
            kinds.extend(programs.get(1).map(|consul| Kind::quick_consul(consul)));
            kills::measure(kills.parse().context("KILLS")?, &kinds, place).await
        }
        ["deaths", deaths, programs @ ..] if !programs.is_empty() => {
            let mut kinds = with_before(programs);
            kinds.extend(programs.get(1).map(|consul| Kind {
                title: "Consul's agents, herald's servers",
                foreign_clients: Some(consul),
                ..Kind::herald(programs[0])
            }));
            deaths::measure(deaths.parse().context("DEATHS")?, &kinds, place).await
        }
        ["idle", rounds, seconds, agents, programs @ ..] if !programs.is_empty() => {
            let rounds = rounds.parse().context("ROUNDS")?;
            let time = Duration::from_secs(seconds.parse().context("SECONDS")?);
            let agents = agents.parse().context("AGENTS")?;
            idle::measure(rounds, time, agents, &with_before(programs), place).await
        }
        ["storm", rounds, agents, programs @ ..] if !programs.is_empty() => {
            let rounds = rounds.parse().context("ROUNDS")?;
            let agents = agents.parse().context("AGENTS")?;
            storm::measure(rounds, agents, &with_before(programs), place).await
        }
        ["clients", rounds, seconds, load, herald] => {
            let rounds = rounds.parse().context("ROUNDS")?;
            clients::measure(rounds, seconds, load, herald, place).await
        }
        ["restart", services, herald] => {
            let services = services.parse().context("SERVICES")?;
            restart::measure(services, herald, place).await
        }
        ["keys", rounds, seconds, keys, programs @ ..] if !programs.is_empty() => {
            let size = keys::Size {
                rounds: rounds.parse().context("ROUNDS")?,
                time: Duration::try_from_secs_f64(seconds.parse().context("SECONDS")?)?,
                keys: keys.parse().context("KEYS")?,
            };
            ensure!(size.keys >= 64, "KEYS must fill a transaction of 64");
            keys::measure(size, &beside(programs), place).await
        }
        ["disk"] => figures::say(&place.describe()),
        _ => figures::say(USAGE),
    }
}

/// herald, and Consul if it is there.
fn beside<'a>(programs: &[&'a str]) -> Vec<Kind<'a>> {
    let herald = programs.first().map(|herald| Kind::herald(herald));
    let consul = programs.get(1).map(|consul| Kind::consul(consul));
    herald.into_iter().chain(consul).collect()
}
