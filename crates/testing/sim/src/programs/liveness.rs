//! Kills an agent without gossip at the end of a run, and waits for the servers to notice.

use std::time::Duration;

use crate::datacenter::Datacenter;
use crate::report::{Property, Violation};
use crate::shell::Shell;
use crate::world::World;

/// Allows for the grace after an election and for that of an announced restart, 30 s each.
const DETECTION_LIMIT: Duration = Duration::from_secs(75);

/// Checks that the `serfHealth` of a dead agent without gossip turns critical.
pub(super) async fn check_death_is_detected(world: &World, shell: &Shell) -> Result<(), Violation> {
    // Prefer an agent with a permanent fault, which may have died amid the other faults.
    let impaired = world.state().impaired;
    let candidates = world.cluster.primary_without_gossip();
    let Some(agent) = candidates.max_by_key(|agent| Some(*agent) == impaired) else {
        return Ok(());
    };
    world.count("a run has agents without gossip");
    if shell.run(|datacenter| !datacenter.undisturbed.is_empty()).await {
        world.count("a run leaves an agent without gossip undisturbed");
    }

    world.note(&format!("{} is killed, permanently", world.cluster.name(agent)));
    let kill = move |datacenter: &mut Datacenter| {
        datacenter.undisturbed.exempt(agent);
        datacenter.hosts[agent].kill();
        datacenter.hosts[agent].holds += 1;
        datacenter.term()
    };
    let term = shell.run(kill).await;

    let check = move |datacenter: &mut Datacenter| {
        if datacenter.is_failed_at_leader(agent) {
            return Ok(());
        }
        let details = format!("the serfHealth of {} is not critical", datacenter.hosts[agent].name);
        Err(Property::DeadAgentsFail.violated(details))
    };
    let result = world.eventually(DETECTION_LIMIT, || shell.run(check)).await;
    // Each new leader starts the grace again.
    if result.is_err() && shell.run(move |datacenter| datacenter.term() != term).await {
        world.count("an election delays the failure of an agent without gossip");
        return Ok(());
    }
    result?;
    world.count("a dead agent without gossip is declared failed");
    Ok(())
}
