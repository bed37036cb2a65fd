//! Looks up a service that exists throughout the run, which no agent may ever deny.

use serde_json::json;

use super::client::{CallError, Client};
use crate::report::{Property, Violation};
use crate::world::World;

/// A node without an agent, which no fault removes.
pub(super) const EXTERNAL_NODE: &str = "external";
const SERVICE: &str = "database";
const PORT: u16 = 5432;
const MAX_PAUSE_MS: u64 = 200;

/// Registers the node and its service.
pub(super) async fn register(client: &Client<'_>) -> Result<(), CallError> {
    let service = json!({"Service": SERVICE, "Port": PORT});
    let body = json!({"Node": EXTERNAL_NODE, "Address": "192.0.2.1", "Service": service});
    client.put("/v1/catalog/register", &body).await.map(drop)
}

/// Checks that every live agent has the service in DNS.
pub(super) async fn check_resolved(world: &World) -> Result<(), Violation> {
    for agent in world.live_agents() {
        let client = Client::new(world, agent);
        let result = resolves(&client).await;
        if !matches!(result, Ok(true)) {
            let details = format!("{} does not resolve {SERVICE}: {result:?}", client.name());
            return Err(Property::DnsConverges.violated(details));
        }
    }
    Ok(())
}

/// Returns whether an agent has the service in DNS.
async fn resolves(client: &Client<'_>) -> Result<bool, CallError> {
    Ok(client.lookup(SERVICE).await? == [PORT])
}

/// Starts lookups at random agents until the task is cancelled.
pub(super) async fn run(world: World) {
    loop {
        let lookup_world = world.clone();
        world.tasks.spawn(async move { lookup_world.check(look_up(&lookup_world).await) });
        world.pause(MAX_PAUSE_MS).await;
    }
}

async fn look_up(world: &World) -> Result<(), Violation> {
    let client = Client::of_any_agent(world);
    match resolves(&client).await {
        Ok(true) => world.count("lookup succeeds"),
        Ok(false) => return check_denial(world, &client),
        // An agent that does not know may say so.
        Err(_) => world.count("lookup fails"),
    }
    Ok(())
}

/// Checks that an agent which has denied the name had a reason.
fn check_denial(world: &World, client: &Client<'_>) -> Result<(), Violation> {
    // Until the snapshot was restored, the name did not exist.
    if world.state().has_been_rebuilt {
        return Ok(());
    }
    // A datacenter whose servers have all left the WAN pool has no names.
    let is_remote = world.cluster.datacenter(client.agent) != client.datacenter;
    if is_remote && world.state().has_server_left {
        return Ok(());
    }
    let details = format!("{} has no instance of {SERVICE}", client.name());
    Err(Property::NamesAreNotDenied.violated(details))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leave_of_a_server_excuses_a_denial_only_in_another_datacenter() {
        let world = World::example();
        let local = Client::new(&world, 0);
        let remote = Client::new(&world, world.cluster.primary_agents());
        assert!(check_denial(&world, &remote).is_err());

        world.state().has_server_left = true;

        check_denial(&world, &remote).unwrap();
        assert_eq!(check_denial(&world, &local).unwrap_err().property, Property::NamesAreNotDenied);
    }
}
