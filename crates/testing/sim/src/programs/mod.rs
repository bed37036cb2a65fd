//! What programs and operators do with the cluster, and the checks of the properties that must hold
//! once the faults have ended.
//!
//! The programs run on a machine of their own, which has the true time and suffers no fault.

mod client;
mod keys;
mod locks;
mod names;
pub(crate) mod operator;
mod services;
mod tokens;
mod watches;

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use tokio::time::sleep;

use self::client::{CallError, Client};
use self::tokens::Tokens;
use self::watches::Watches;
use crate::report::{Property, Violation};
use crate::world::{Phase, World};

/// A new cluster must form within this time.
const FORMING_LIMIT: Duration = Duration::from_secs(60);
/// Once the faults have ended, every property must hold within this time. The slowest mechanism is
/// anti-entropy, which runs every 60 to 120 s.
const SETTLING_LIMIT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RaftConfiguration {
    servers: Vec<RaftServer>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RaftServer {
    node: String,
    voter: bool,
}

/// Takes a run through its phases. The loop that injects the faults ends the second.
pub(crate) async fn run(world: World) {
    let formed = eventually(&world, FORMING_LIMIT, || prepare(&world)).await;
    if let Err(violation) = formed {
        return world.check(Err(Property::ClusterForms.violated(violation.to_string())));
    }
    world.note("the cluster has formed");
    world.state().phase = Phase::Faults;

    world.tasks.spawn(keys::run(world.clone()));
    world.tasks.spawn(names::run(world.clone()));
    locks::start(&world);
    services::start(&world);
    let watches = Watches::start(&world);
    let tokens = Tokens::default();
    if world.cluster.has_acls {
        world.tasks.spawn(tokens.clone().run(world.clone()));
    }

    while world.phase() == Phase::Faults {
        sleep(POLL_INTERVAL).await;
    }
    let check_settled = || async {
        check_available(&world).await?;
        watches.check_woken(&world).await?;
        services::check_converged(&world).await?;
        tokens.check_rejected(&world).await
    };
    world.check(eventually(&world, SETTLING_LIMIT, check_settled).await);
    world.state().phase = Phase::Finished;
}

/// Repeats `check` until it passes. After `limit`, returns its last violation.
async fn eventually<F: Future<Output = Result<(), Violation>>>(
    world: &World,
    limit: Duration,
    check: impl Fn() -> F,
) -> Result<(), Violation> {
    let deadline = world.now() + limit;
    loop {
        let result = check().await;
        if result.is_ok() || world.now() >= deadline {
            return result;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Writes what the programs rely on, and checks that every agent has it.
async fn prepare(world: &World) -> Result<(), Violation> {
    check_available(world).await?;
    let first = Client::new(world, 0);
    names::register(&first).await.map_err(cannot_write(&first))?;
    if world.cluster.has_acls {
        tokens::create_policy(&first).await.map_err(cannot_write(&first))?;
    }

    // A server makes its commit index durable with a delay. Before that, a power failure would
    // take it back to a state without the name.
    sleep(POLL_INTERVAL).await;
    for agent in 0..world.cluster.agents() {
        let client = Client::new(world, agent);
        if !matches!(names::resolves(&client).await, Ok(true)) {
            let details = format!("{} does not resolve a new service", client.name());
            return Err(Property::DnsConverges.violated(details));
        }
    }
    Ok(())
}

/// Checks that all agents run, can write and know the same leader, and that all servers vote.
async fn check_available(world: &World) -> Result<(), Violation> {
    let mut leaders = BTreeSet::new();
    for agent in 0..world.cluster.agents() {
        let client = Client::new(world, agent);
        client.put("/v1/kv/probe", &json!(agent)).await.map_err(cannot_write(&client))?;
        let leader: String =
            client.get("/v1/status/leader").await.map_err(cannot_write(&client))?;
        leaders.insert(leader);
    }
    if leaders.len() != 1 {
        return Err(Property::AgentsCanWrite.violated(format!("the leaders are {leaders:?}")));
    }

    let first = Client::new(world, 0);
    let RaftConfiguration { mut servers } =
        first.get("/v1/operator/raft/configuration").await.map_err(cannot_write(&first))?;
    servers.sort_by(|one, other| one.node.cmp(&other.node));
    // The number of servers is odd, so none of them is a spare.
    let expected = (0..world.cluster.servers).map(|server| world.cluster.name(server));
    let names = servers.iter().map(|server| server.node.clone());
    if !names.eq(expected) || !servers.iter().all(|server| server.voter) {
        return Err(Property::LiveServersVote.violated(format!("the servers are {servers:?}")));
    }
    Ok(())
}

fn cannot_write(client: &Client<'_>) -> impl FnOnce(CallError) -> Violation {
    let name = client.name();
    move |error| match error {
        CallError::NotRunning => Property::AgentsRun.violated(format!("{name} is not running")),
        error => Property::AgentsCanWrite.violated(format!("at {name}: {error}")),
    }
}
