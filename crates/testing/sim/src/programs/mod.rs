//! What programs and operators do with the cluster, and the checks of the properties that must hold
//! once the faults have ended.
//!
//! The programs run on a machine of their own, which has the true time and suffers no fault.

mod client;
mod followers;
mod health;
mod keys;
mod liveness;
mod locks;
mod names;
pub(crate) mod operator;
mod problems;
mod services;
mod tokens;
mod watches;

use std::time::Duration;

use tokio::time::sleep;

use self::client::Client;
use self::followers::Followers;
use self::health::{cannot_write, check_available, check_idle};
use self::tokens::Tokens;
use self::watches::Watches;
use crate::plan::{Event, FAULT_PHASE};
use crate::report::{Property, Violation};
use crate::shell::Shell;
use crate::world::{POLL_INTERVAL, Phase, World};

/// Once the faults have ended, the cluster must be available within this time. The slowest step is
/// in gossip, where each member tries to reach a failed one every 30 s, with some probability.
const AVAILABLE_LIMIT: Duration = Duration::from_secs(180);
/// After that, every copy of the state must be current within this time. It is shorter than the
/// interval of anti-entropy and the wait of the agents' blocking queries, which would hide a change
/// that was missed.
const CONVERGED_LIMIT: Duration = Duration::from_secs(45);
/// After the programs have ended, the agents must be idle within this time.
const IDLE_LIMIT: Duration = Duration::from_secs(180);

/// Takes a run through its phases.
pub(crate) async fn run(world: World, shell: Shell) {
    world.check(run_phases(&world, &shell).await);
    world.state().phase = Phase::Finished;
}

async fn run_phases(world: &World, shell: &Shell) -> Result<(), Violation> {
    let formed = world.eventually(FAULT_PHASE + AVAILABLE_LIMIT, || prepare(world, shell)).await;
    formed.map_err(|violation| Property::ClusterForms.violated(violation.to_string()))?;
    world.note("the cluster has formed");
    world.record_event(Event::Formed);
    world.state().phase = Phase::Faults;

    // The programs get tasks of their own, so that they can be ended.
    let mut programs = world.clone();
    programs.tasks = world.tasks.child();
    programs.tasks.spawn(keys::run(programs.clone()));
    programs.tasks.spawn(names::run(programs.clone()));
    locks::start(&programs);
    services::start(&programs);
    let watches = Watches::start(&programs);
    let followers = Followers::start(&programs);
    let tokens = Tokens::default();
    if world.cluster.has_acls {
        programs.tasks.spawn(tokens.clone().run(programs.clone()));
    }
    if world.cluster.kv_max_bytes.is_some() {
        programs.tasks.spawn(keys::fill(programs.clone()));
    }

    sleep(FAULT_PHASE).await;
    programs.tasks.spawn(problems::count_reports(programs.clone()));
    wait_for_faults(world).await;
    world.note("the faults have ended");
    world.state().phase = Phase::Settling;

    world.eventually(AVAILABLE_LIMIT, || check_available(world, shell)).await?;
    world.note("the cluster is available");
    let check_converged = || async {
        if world.cluster.has_acls {
            tokens.check_rejected(world).await?;
        }
        names::check_resolved(world).await?;
        services::check_converged(world).await?;
        followers.check_current(world).await?;
        watches.check_woken(world).await
    };
    world.eventually(CONVERGED_LIMIT, check_converged).await?;
    watches::change_undisturbed(world).await;
    world.eventually(CONVERGED_LIMIT, || watches.check_woken(world)).await?;

    world.note("the programs end");
    programs.tasks.stopping().cancel();
    world.eventually(IDLE_LIMIT, || check_idle(world, shell)).await?;
    problems::check_problems_end(world).await?;
    liveness::check_death_is_detected(world, shell).await
}

async fn wait_for_faults(world: &World) {
    while world.state().has_active_faults {
        sleep(POLL_INTERVAL).await;
    }
}

/// Writes what the programs rely on, and checks that every agent has it.
async fn prepare(world: &World, shell: &Shell) -> Result<(), Violation> {
    let first = Client::of_live_agent(world);
    names::register(&first).await.map_err(cannot_write(&first))?;
    if world.cluster.has_acls {
        tokens::create_fixed(world).await.map_err(cannot_write(&first))?;
    }
    wait_for_faults(world).await;
    check_available(world, shell).await?;
    services::register_residents(world).await?;

    // A server makes its commit index durable with a delay. Before that, a power failure would
    // take it back to a state without the name.
    sleep(POLL_INTERVAL).await;
    names::check_resolved(world).await?;
    wait_for_faults(world).await;
    if world.cluster.has_acls {
        tokens::create_expiring(world).await.map_err(cannot_write(&first))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cluster_whose_agents_never_start_is_a_violation() {
        let world = World::example();
        world.tasks.spawn(run(world.clone(), Shell::default()));
        while world.phase() != Phase::Finished {
            sleep(POLL_INTERVAL).await;
            world.advance(POLL_INTERVAL);
        }
        assert_eq!(world.report().violation.unwrap().property, Property::ClusterForms);
    }
}
