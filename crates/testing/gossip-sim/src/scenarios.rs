//! Scenarios for a simulated gossip pool: a lossy network, a steady rate of failures, and a join
//! storm. The first three members of a pool are its servers, and the rest are clients.

use std::time::Duration;

use anyhow::{Result, bail};
use rand::RngExt;

use herald_gossip::swim::{Reachability, SwimConfig};

use super::network::{Conditions, META_BYTES, Network, SERVERS, Traffic, name_of};

const SECOND: Duration = Duration::from_secs(1);

/// Loses a fifth of all packets and delays the rest by up to 100 ms.
const LOSSY: Conditions = Conditions {
    loss: 0.2,
    duplication: 0.0,
    min_delay: Duration::from_micros(100),
    max_delay: Duration::from_millis(100),
};

/// How a pool detects failed members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detection {
    /// Members can only be declared dead by gossip.
    GossipAlone,
    /// The servers also ping members that miss an ack, and mark those that do not answer as
    /// unreachable.
    FastProbing,
}

/// Runs a pool of `count` members on the lossy network for `time`.
pub(crate) fn lossy(seed: u64, count: usize, time: Duration, detection: Detection) -> Network {
    let mut network = Network::converged(seed, SwimConfig::lan(), count, META_BYTES);
    network.conditions = LOSSY;
    if detection == Detection::FastProbing {
        network.enable_fast_probing();
    }
    network.run_for(time);
    network
}

/// Wrongly marks each live client unreachable in turn, as the servers do when their pings to it are
/// lost. The leader clears a mark when the client acks. Returns how long each client stayed marked.
pub(crate) fn false_unreachable_marks(network: &mut Network) -> Result<Vec<Duration>> {
    for client in SERVERS..network.len() {
        network.apply_reachability(Reachability { node: name_of(client), reachable: false });
        network.run_for(SECOND * 2);
        if !network.unreachable_marks.active.is_empty() {
            bail!("still marked unreachable: {:?}", network.unreachable_marks.active);
        }
    }
    Ok(std::mem::take(&mut network.unreachable_marks.cleared))
}

/// The measurements of the scenario [`attrition`], in which members fail at a steady rate.
pub(crate) struct Attrition {
    /// The traffic while members were failing.
    pub(crate) traffic: Traffic,
    /// For each failed member, the time until it was marked unreachable.
    pub(crate) unreachable_after: Vec<Duration>,
    /// For each failed member, the time until the last peer declared it dead.
    pub(crate) declared_dead_after: Vec<Duration>,
}

/// Kills 1 % of `count` members per minute at even intervals, then waits until all deaths are
/// detected.
///
/// # Errors
/// A survivor was marked unreachable or declared dead, or a death went undetected.
pub(crate) fn attrition(seed: u64, count: usize, minutes: u32) -> Result<Attrition> {
    let mut network = Network::converged(seed, SwimConfig::lan(), count, META_BYTES);
    network.enable_fast_probing();

    let per_minute = u32::try_from(count / 100).expect("the pool size fits in a u32");
    let mut deaths = Vec::new();
    while deaths.len() < (per_minute * minutes) as usize {
        let victim = network.random.random_range(SERVERS..count);
        if network.is_running(victim) {
            network.kill(victim);
            deaths.push((victim, network.now));
            network.run_for(SECOND * 60 / per_minute);
        }
    }

    // Read the counters now, so that the wait for the last detections is not counted.
    let traffic = network.traffic;
    network.run_until(SECOND * 600, SECOND * 5, Network::check_deaths_detected)?;
    let marks = &network.unreachable_marks;
    // Exactly the killed members must have been marked. A cleared mark was a false one.
    if network.false_deaths > 0 || !marks.cleared.is_empty() || marks.active.len() != deaths.len() {
        bail!("{} false deaths, {marks:?}", network.false_deaths);
    }

    let mut unreachable_after = Vec::new();
    let mut declared_dead_after = Vec::new();
    for (victim, killed_at) in deaths {
        let marked_at = marks.active[&name_of(victim)];
        let declared_at = network.last_declared_dead[&victim];
        unreachable_after.push(marked_at.saturating_sub(killed_at));
        declared_dead_after.push(declared_at.saturating_sub(killed_at));
    }
    Ok(Attrition { traffic, unreachable_after, declared_dead_after })
}

/// The result of a join storm.
pub(crate) struct Storm {
    /// The converged pool.
    pub(crate) network: Network,
    /// The time that the pool took to converge.
    pub(crate) took: Duration,
}

/// Makes all members join through member 0 within two seconds.
pub(crate) fn storm(seed: u64, count: usize) -> Result<Storm> {
    let mut network = Network::new(seed, SwimConfig::lan(), count, META_BYTES);
    for joiner in 1..count {
        let after = network.random_time(SECOND * 2);
        network.join(joiner, 0, after);
    }
    let took = network.run_until(SECOND * 300, SECOND, Network::check_converged)?;
    Ok(Storm { network, took })
}
