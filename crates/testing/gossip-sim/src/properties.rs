//! Properties that must hold for a simulated gossip pool whatever the network does. Each run is
//! determined by a seed, which is printed if the run fails.

use std::time::Duration;

use anyhow::{Result, bail};
use rand::RngExt;

use herald_gossip::swim::{SuspicionBounds, SwimConfig};

use super::network::{CALM, Conditions, Network};

/// Time allowed after the last fault for all members to see each other as alive. A pool makes about
/// one reconnect attempt every 30 s; this allows for several attempts and a refutation.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

/// Time allowed for a new pool to converge.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

/// How often a condition is checked while waiting for it.
const STEP: Duration = Duration::from_millis(500);

/// The longest time for which a fault freezes a member.
const LONGEST_PAUSE: Duration = Duration::from_secs(40);

/// Size of each member's metadata, which stands for its encoded tags.
const SMALL_META_BYTES: usize = 60;

/// The measurements of one run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunStats {
    /// Time until the property held.
    pub(crate) took: Duration,
    /// The time that was allowed.
    pub(crate) bound: Duration,
    /// Members declared dead although they were running and reachable.
    pub(crate) false_deaths: u64,
    /// How often members refuted a claim that they were suspect or dead.
    pub(crate) refutations: u64,
}

impl RunStats {
    fn new(network: &Network, took: Duration, bound: Duration) -> Self {
        Self { took, bound, false_deaths: network.false_deaths, refutations: network.refutations() }
    }
}

/// A property that is checked with many seeds.
pub(crate) struct Property {
    pub(crate) name: &'static str,
    /// Checks the property for one seed.
    pub(crate) check: fn(u64) -> Result<RunStats>,
    /// Number of seeds in a full run of the simulator.
    pub(crate) runs: u64,
}

pub(crate) const RECOVERY: Property =
    Property { name: "live members converge after faults", check: recovery, runs: 2_000 };

pub(crate) const DETECTION: Property =
    Property { name: "a dead member is detected by all in time", check: detection, runs: 2_000 };

pub(crate) const SURVIVAL: Property = Property {
    name: "survivors stay alive when a third of a pool fails",
    check: survival,
    runs: 500,
};

/// All properties.
pub(crate) const ALL: [Property; 3] = [RECOVERY, DETECTION, SURVIVAL];

/// Builds a converged pool of `count` members.
pub(crate) fn converged_pool(seed: u64, config: SwimConfig, count: usize) -> Result<Network> {
    let mut network = Network::new(seed, config, count, SMALL_META_BYTES);
    for joiner in 1..count {
        // Join through an earlier member, so that the joins form one connected tree.
        let contact = network.random.random_range(0..joiner);
        let after = network.random_time(Duration::from_secs(2));
        network.join(joiner, contact, after);
    }
    network.run_until(JOIN_TIMEOUT, STEP, Network::check_converged)?;
    Ok(network)
}

/// Injects loss, duplication, partitions, pauses, kills and restarts. Afterwards each running
/// member must see exactly the running members as alive.
fn recovery(seed: u64) -> Result<RunStats> {
    // The seed also selects the size of the pool, from 3 to 14 members.
    let count = 3 + usize::try_from(seed % 12).expect("below 12");
    let mut network = converged_pool(seed, SwimConfig::lan(), count)?;

    let extra_delay = network.random_time(Duration::from_millis(200));
    network.conditions = Conditions {
        loss: network.random.random_range(0.0..0.3),
        duplication: network.random.random_range(0.0..0.2),
        min_delay: Duration::from_micros(100),
        max_delay: Duration::from_millis(1) + extra_delay,
    };
    for _ in 0..network.random.random_range(2..10) {
        inject_fault(&mut network);
        let time = network.random_time(Duration::from_secs(15));
        network.run_for(time);
    }

    network.conditions = CALM;
    network.heal();
    // A pause is a fault too, and one may have only just started. Wait until every pause has ended.
    network.run_for(LONGEST_PAUSE);
    let took = network.run_until(RECOVERY_TIMEOUT, STEP, Network::check_converged)?;

    // The pool must stay converged.
    network.run_for(Duration::from_secs(20));
    network.check_converged()?;
    Ok(RunStats::new(&network, took, RECOVERY_TIMEOUT))
}

/// Injects one random fault, or heals all partitions.
fn inject_fault(network: &mut Network) {
    let first = network.any_running();
    let second = network.any_running();
    match network.random.random_range(0..6) {
        0 => network.heal(),
        1 => network.partition(first, second),
        // Drop everything from one member.
        2 => {
            for index in 0..network.len() {
                network.partition(first, index);
            }
        }
        // Drop everything to one member.
        3 => {
            for index in 0..network.len() {
                network.partition(index, first);
            }
        }
        4 => {
            let time = network.random_time(LONGEST_PAUSE);
            network.pause(first, time);
        }
        // Kill `first`, and perhaps restart it. `second` must be another member, so that one stays
        // running through which `first` can rejoin.
        _ if first != second => {
            network.kill(first);
            let restarts: bool = network.random.random();
            if restarts {
                let time = network.random_time(Duration::from_secs(20));
                network.run_for(time);
                network.restart(first, second);
            }
        }
        _ => {}
    }
}

/// Returns the time within which every member detects a death on a network without faults. It is
/// the sum of:
///
/// - the wait until the dead member is probed, which is up to two passes over all members;
/// - the probe itself;
/// - the timeout of a suspicion that no other member confirms;
/// - the time for gossip to spread the result.
pub(crate) fn detection_bound(config: &SwimConfig, nodes: usize) -> Duration {
    let other_members = u32::try_from(nodes - 1).expect("the pool size fits in a u32");
    let wait_for_probe = config.probe_interval * (2 * other_members);
    let dissemination = config.gossip_interval * (2 * config.retransmit_limit(nodes));
    wait_for_probe + config.probe_interval + SuspicionBounds::new(config, nodes).max + dissemination
}

/// Kills one member. All others must detect it in time, and no other member may be declared dead.
fn detection(seed: u64) -> Result<RunStats> {
    // The seed also selects the size of the pool, from 2 to 20 members.
    let count = 2 + usize::try_from(seed % 19).expect("below 19");
    let config = SwimConfig::lan();
    let bound = detection_bound(&config, count);
    let mut network = converged_pool(seed, config, count)?;
    let time = network.random_time(Duration::from_secs(20));
    network.run_for(time);

    let victim = network.any_running();
    network.kill(victim);

    let took = network.run_until(bound, STEP, Network::check_deaths_detected)?;
    if network.false_deaths != 0 {
        bail!("a live member was declared dead");
    }
    Ok(RunStats::new(&network, took, bound))
}

/// Kills about a third of the pool at once, with some packet loss. In the end, every survivor must
/// be seen as alive.
fn survival(seed: u64) -> Result<RunStats> {
    // The seed also selects the size of the pool, from 20 to 49 members.
    let count = 20 + usize::try_from(seed % 30).expect("below 30");
    let config = SwimConfig::lan();
    let bound = detection_bound(&config, count) * 2;
    let mut network = converged_pool(seed, config, count)?;

    network.conditions.loss = 0.01;
    for _ in 0..count * 3 / 10 {
        let victim = network.any_running();
        network.kill(victim);
    }
    let took = network.run_until(bound, STEP, Network::check_deaths_detected)?;

    // Packet loss can make a survivor suspect, so turn the loss off before checking convergence.
    network.conditions.loss = 0.0;
    network.run_until(Duration::from_secs(60), STEP, Network::check_converged)?;
    Ok(RunStats::new(&network, took, bound))
}
