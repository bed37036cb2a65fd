//! Looks at the cluster as an operator would after an incident.

use serde::Deserialize;
use serde_json::json;

use herald_raft::Status;

use super::client::{CallError, Client};
use super::keys;
use crate::checks::resources::{self, Usage};
use crate::checks::servers::{self, LiveServer};
use crate::datacenter::Datacenter;
use crate::report::{Property, Violation};
use crate::shell::Shell;
use crate::world::World;

/// The status of a member that is alive.
const ALIVE: u8 = 1;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Member {
    name: String,
    status: u8,
}

/// Checks that the servers are healthy, and that all live agents see each other and can write.
pub(super) async fn check_available(world: &World, shell: &Shell) -> Result<(), Violation> {
    // This comes before any write, which might help a server to catch up.
    check_servers(world, shell).await?;
    if world.cluster.kv_max_bytes.is_some() {
        let client = Client::of_live_agent(world);
        keys::remove_filler(&client).await.map_err(cannot_write(&client))?;
    }
    for agent in world.live_agents() {
        let client = Client::new(world, agent);
        let members: Vec<Member> =
            client.get("/v1/agent/members").await.map_err(cannot_write(&client))?;
        check_members(world, agent, &members)?;
    }
    for agent in world.live_agents() {
        let mut client = Client::new(world, agent);
        for datacenter in world.cluster.datacenters() {
            client.datacenter = datacenter;
            client.put("/v1/kv/probe", &json!(agent)).await.map_err(cannot_write(&client))?;
        }
    }
    Ok(())
}

/// Checks that the live agents hold nothing for programs that have ended.
pub(super) async fn check_idle(world: &World, shell: &Shell) -> Result<(), Violation> {
    for agent in world.live_agents() {
        let usage = shell.run(move |datacenter| measure(datacenter, agent)).await;
        tracing::debug!("{} has {usage:?}", world.cluster.name(agent));
        resources::check_idle(&world.cluster, agent, &usage)?;
    }
    Ok(())
}

/// Returns a function that turns the error of a request at `client` into a violation.
pub(super) fn cannot_write(client: &Client<'_>) -> impl FnOnce(CallError) -> Violation + use<> {
    let name = client.name();
    move |error| match error {
        CallError::NotRunning => not_running(&name),
        error => Property::AgentsCanWrite.violated(format!("at {name}: {error}")),
    }
}

fn not_running(name: &str) -> Violation {
    Property::AgentsRun.violated(format!("{name} is not running"))
}

async fn check_servers(world: &World, shell: &Shell) -> Result<(), Violation> {
    let mut live = world.live_agents();
    live.retain(|agent| *agent < world.cluster.servers);
    let inspect_all = |datacenter: &mut Datacenter| -> Result<Vec<_>, _> {
        live.into_iter().map(|server| inspect(datacenter, server)).collect()
    };
    let servers = shell.run(inspect_all).await?;
    let impaired = world.state().impaired.map(|agent| world.cluster.name(agent));
    servers::check(&servers, impaired.as_deref())
}

fn inspect(datacenter: &Datacenter, server: usize) -> Result<LiveServer, Violation> {
    let host = &datacenter.hosts[server];
    let server = host.server().ok_or_else(|| not_running(&host.name))?;
    Ok(LiveServer {
        name: host.name.clone(),
        id: server.raft.id(),
        status: Status::clone(&server.raft.status()),
        problems: server.raft.problems(),
        format: server.state.state().cluster.format_kind(),
    })
}

/// Checks that the `members` which `agent` lists include the live agents of its datacenter.
fn check_members(world: &World, agent: usize, members: &[Member]) -> Result<(), Violation> {
    let cluster = &world.cluster;
    for other in world.live_agents() {
        let name = cluster.name(other);
        let status = members.iter().find(|member| member.name == name).map(|member| member.status);
        if cluster.datacenter(other) == cluster.datacenter(agent) && status != Some(ALIVE) {
            let details = format!("{} has the status {status:?} for {name}", cluster.name(agent));
            return Err(Property::MembersAreAlive.violated(details));
        }
    }
    Ok(())
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the gauges are counts"
)]
fn measure(datacenter: &mut Datacenter, agent: usize) -> Usage {
    let host = &datacenter.hosts[agent];
    let mut usage = Usage {
        tasks: host.machine.task_count(),
        connections: datacenter.network.probe_connections(host.machine.ip),
        ..Usage::default()
    };
    let families = host.machine.enter(|| host.metrics().map(|metrics| metrics.families()));
    for family in families.unwrap_or_default() {
        let sum: f64 = family.samples.iter().map(|sample| sample.value).sum();
        usage.gauges.insert(family.name, sum as usize);
    }
    usage
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILED: u8 = 4;

    #[test]
    fn only_the_impaired_agent_may_be_failed_or_missing() {
        let world = World::example();
        let members = [("s1", ALIVE), ("s2", ALIVE), ("s3", ALIVE), ("c1", FAILED)]
            .map(|(name, status)| Member { name: name.to_owned(), status });
        for listed in [&members[..], &members[..3]] {
            let violation = check_members(&world, 0, listed).unwrap_err();
            assert_eq!(violation.property, Property::MembersAreAlive);
        }

        world.state().impaired = Some(3);
        check_members(&world, 0, &members).unwrap();
    }

    #[tokio::test]
    async fn agent_that_does_not_run_is_a_violation() {
        let world = World::example();
        let client = Client::new(&world, 0);
        let result = client.delete("/v1/kv/probe").await.map_err(cannot_write(&client));
        assert_eq!(result.unwrap_err().property, Property::AgentsRun);
    }
}
