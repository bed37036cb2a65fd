//! The commands of an operator. A plan schedules them like faults.

use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use serde_json::json;

use herald_http_client::{Method, require_ok};

use super::client::{CallError, Client};
use crate::plan::{Fault, FaultKind};
use crate::world::World;

const KEYRING_PATH: &str = "/v1/operator/keyring";

/// Starts the command at `agent`. Returns `false` if `fault` is no command.
pub(crate) fn start(fault: Fault, agent: usize, world: &World) -> bool {
    let Fault { kind, number, duration, seed, .. } = fault;
    if ![FaultKind::TransferLeader, FaultKind::Restore, FaultKind::RotateGossipKey].contains(&kind)
    {
        return false;
    }

    let world = world.clone();
    world.state().commands_in_flight += 1;
    world.tasks.clone().spawn(async move {
        let client = Client::new(&world, agent);
        let result = match kind {
            FaultKind::TransferLeader => transfer_leader(&client).await,
            FaultKind::Restore => save_and_restore(&world, &client, duration).await,
            _ => rotate_gossip_key(&client, seed).await,
        };
        match result {
            Ok(()) => {
                world.count(&format!("{kind} succeeds"));
                world.note(&format!("#{number} succeeds"));
            }
            Err(error) => world.note(&format!("#{number} fails: {error}")),
        }
        world.state().commands_in_flight -= 1;
    });
    true
}

async fn transfer_leader(client: &Client<'_>) -> Result<(), CallError> {
    let path = "/v1/operator/raft/transfer-leader";
    require_ok(client.send(Method::POST, path, Bytes::new()).await?)?;
    Ok(())
}

async fn save_and_restore(
    world: &World,
    client: &Client<'_>,
    delay: Duration,
) -> Result<(), CallError> {
    let archive = require_ok(client.send(Method::GET, "/v1/snapshot", Bytes::new()).await?)?.body;
    tokio::time::sleep(delay).await;
    require_ok(Client::of_any_agent(world).send(Method::PUT, "/v1/snapshot", archive).await?)?;
    Ok(())
}

/// Installs a new key and makes it the primary one. As the documentation says, the second step is
/// taken only if the first has succeeded. The old key stays, for the agents that are down.
async fn rotate_gossip_key(client: &Client<'_>, seed: u64) -> Result<(), CallError> {
    let key = BASE64.encode(&seed.to_be_bytes().repeat(4));
    let body = json!({"Key": key});
    require_ok(client.send(Method::POST, KEYRING_PATH, body.to_string().into()).await?)?;
    client.put(KEYRING_PATH, &body).await.map(drop)
}
