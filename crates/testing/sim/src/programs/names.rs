//! Looks up a service that exists throughout the run, which no agent may ever deny.

use serde_json::json;

use super::client::{CallError, Client};
use crate::report::{Property, Violation};
use crate::world::{Phase, World};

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

/// Returns whether an agent has the service in DNS.
pub(super) async fn resolves(client: &Client<'_>) -> Result<bool, CallError> {
    Ok(client.lookup(SERVICE).await? == [PORT])
}

/// Starts lookups at random agents until the run ends.
pub(super) async fn run(world: World) {
    while world.phase() < Phase::Finished {
        let lookup_world = world.clone();
        world.tasks.spawn(async move { lookup_world.check(look_up(&lookup_world).await) });
        world.pause(MAX_PAUSE_MS).await;
    }
}

async fn look_up(world: &World) -> Result<(), Violation> {
    let client = Client::of_any_agent(world);
    match resolves(&client).await {
        Ok(true) => world.count("lookup succeeds"),
        Ok(false) => {
            let details = format!("{} has no instance of {SERVICE}", client.name());
            return Err(Property::NamesAreNotDenied.violated(details));
        }
        // An agent that does not know may say so.
        Err(_) => world.count("lookup fails"),
    }
    Ok(())
}
