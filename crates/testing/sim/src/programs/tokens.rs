//! Creates tokens, uses them at all agents, deletes them, and goes on using them.

use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use herald_http_client::{Method, require_ok};

use super::client::{CallError, Client, decode};
use crate::report::{Property, Violation};
use crate::world::{Phase, World};

const POLICY: &str = "write-guarded";
const PATH: &str = "/v1/kv/guarded";
const MAX_PAUSE_MS: u64 = 300;
/// The number of deleted tokens, counted from the latest, with which the final check reads.
const CHECKED_TOKENS: usize = 5;

#[derive(Deserialize)]
struct Token {
    #[serde(rename = "AccessorID")]
    accessor: String,
    #[serde(rename = "SecretID")]
    secret: String,
}

/// A token whose deletion has been acknowledged.
#[derive(Clone)]
struct DeletedToken {
    secret: String,
    /// A restore may bring the token back.
    history: u64,
}

/// The tokens that have been deleted, the latest last.
#[derive(Clone, Default)]
pub(super) struct Tokens(Arc<Mutex<Vec<DeletedToken>>>);

/// Creates the policy of the tokens, unless it exists.
pub(super) async fn create_policy(client: &Client<'_>) -> Result<(), CallError> {
    let path = format!("/v1/acl/policy/name/{POLICY}");
    if client.send(Method::GET, &path, Bytes::new()).await?.status == StatusCode::OK {
        return Ok(());
    }
    let policy = json!({"Name": POLICY, "Rules": r#"key "guarded" { policy = "write" }"#});
    client.put("/v1/acl/policy", &policy).await.map(drop)
}

impl Tokens {
    /// Goes through one token after another until the faults end.
    pub(super) async fn run(self, world: World) {
        while world.phase() == Phase::Faults {
            // After an error, the token is abandoned.
            drop(self.use_one(&world).await);
            world.pause(MAX_PAUSE_MS).await;
        }
    }

    /// Checks that no agent lets one of the latest deleted tokens read, even stale.
    pub(super) async fn check_rejected(&self, world: &World) -> Result<(), Violation> {
        let mut deleted = self.0.lock().clone();
        deleted.retain(|token| token.history == world.history());
        for token in deleted.iter().rev().take(CHECKED_TOKENS) {
            for agent in 0..world.cluster.agents() {
                let mut client = Client::new(world, agent);
                client.token = &token.secret;
                let response =
                    client.send(Method::GET, &format!("{PATH}?stale"), Bytes::new()).await;
                let status = response.map(|response| response.status);
                if !matches!(status, Ok(StatusCode::FORBIDDEN)) {
                    let details = format!("{} answers {status:?}", client.name());
                    return Err(Property::DeletedTokensAreRejected.violated(details));
                }
            }
        }
        Ok(())
    }

    async fn use_one(&self, world: &World) -> Result<(), CallError> {
        let history = world.history();
        let body = json!({"Policies": [{"Name": POLICY}]});
        let created = Client::of_any_agent(world).put("/v1/acl/token", &body).await?;
        let Token { accessor, secret } = decode(&created);

        // These writes put the token into the agents' caches.
        for _ in 0..world.random(1..=4) {
            let world = world.clone();
            let secret = secret.clone();
            world.tasks.clone().spawn(async move { drop(write(&world, &secret).await) });
        }
        world.pause(4 * MAX_PAUSE_MS).await;

        let path = format!("/v1/acl/token/{accessor}");
        require_ok(Client::of_any_agent(world).send(Method::DELETE, &path, Bytes::new()).await?)?;
        world.count("a token is deleted");
        let token = DeletedToken { secret, history };
        self.0.lock().push(token.clone());

        for _ in 0..world.random(1..=6) {
            world.tasks.spawn(write_with_deleted(world.clone(), token.clone()));
            world.pause(MAX_PAUSE_MS).await;
        }
        Ok(())
    }
}

/// Writes at a random agent, and returns that agent's name.
async fn write(world: &World, secret: &str) -> Result<String, CallError> {
    let mut client = Client::of_any_agent(world);
    client.token = secret;
    client.put(PATH, &json!(1)).await?;
    Ok(client.name())
}

async fn write_with_deleted(world: World, token: DeletedToken) {
    match write(&world, &token.secret).await {
        Ok(agent) if token.history == world.history() => {
            let details = format!("{agent} has accepted a write with {}", token.secret);
            world.check(Err(Property::DeletedTokensCannotWrite.violated(details)));
        }
        Ok(_) => {}
        Err(_) => world.count("a write with a deleted token fails"),
    }
}
