//! Creates tokens, uses them at all agents, revokes them, and goes on using them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use herald_http_client::Method;

use super::client::{CallError, Client, decode};
use super::services::{SERVICES, SERVICES_TOKEN};
use crate::checks::residents::RESIDENT;
use crate::report::{Property, Violation};
use crate::settings::{DNS_TOKEN, agent_token};
use crate::world::{Phase, World};

const PATH: &str = "/v1/kv/guarded";
const RULES: &str = r#"key "guarded" { policy = "write" }"#;
const MAX_PAUSE_MS: u64 = 300;
/// The number of revoked tokens, counted from the latest, with which the final check reads.
const CHECKED_TOKENS: usize = 5;
/// A management token that is created before the programs start, and expires during the run.
const EXPIRING_TOKEN: &str = "00000000-0000-4000-8000-000000000004";
/// The shortest lifetime that a token can have.
const LIFETIME: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct Token {
    #[serde(rename = "AccessorID")]
    accessor: String,
    #[serde(rename = "SecretID")]
    secret: String,
}

#[derive(Deserialize)]
struct Policy {
    #[serde(rename = "ID")]
    id: String,
}

/// A token whose deletion, or the loss of whose permission, has been acknowledged.
#[derive(Clone)]
struct RevokedToken {
    secret: String,
    /// A restore may bring the token back.
    history: u64,
}

/// The tokens that have been revoked, the latest last.
#[derive(Clone, Default)]
pub(super) struct Tokens(Arc<Mutex<Vec<RevokedToken>>>);

/// Creates the tokens of the agents and the programs, unless they exist.
pub(super) async fn create_fixed(world: &World) -> Result<(), CallError> {
    let cluster = &world.cluster;
    for agent in 0..cluster.agents() {
        let node =
            json!({"NodeName": cluster.name(agent), "Datacenter": cluster.datacenter(agent)});
        create(world, &agent_token(agent), json!({"NodeIdentities": [node]})).await?;
    }
    create(world, DNS_TOKEN, json!({"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}))
        .await?;
    let names = SERVICES.into_iter().chain([RESIDENT]);
    let services: Value = names.map(|name| json!({"ServiceName": name})).collect();
    create(world, SERVICES_TOKEN, json!({"ServiceIdentities": services})).await
}

async fn create(world: &World, secret: &str, mut token: Value) -> Result<(), CallError> {
    let client = Client::of_live_agent(world);
    let mut holder = client.clone();
    holder.token = secret;
    if holder.get::<Token>("/v1/acl/token/self").await.is_ok() {
        return Ok(());
    }
    token["SecretID"] = json!(secret);
    client.put("/v1/acl/token", &token).await.map(drop)
}

/// Creates the token that expires. The servers' clocks must be right meanwhile.
pub(super) async fn create_expiring(world: &World) -> Result<(), CallError> {
    let ttl = format!("{}s", LIFETIME.as_secs());
    let token = json!({"Policies": [{"Name": "global-management"}], "ExpirationTTL": ttl});
    create(world, EXPIRING_TOKEN, token).await
}

impl Tokens {
    /// Goes through one token after another until the faults end.
    pub(super) async fn run(self, world: World) {
        while world.phase() == Phase::Faults {
            let tokens = self.clone();
            let task_world = world.clone();
            // After an error, the token is abandoned.
            world.tasks.spawn(async move { drop(tokens.use_one(&task_world).await) });
            world.pause(10 * MAX_PAUSE_MS).await;
        }
    }

    /// Checks that no agent lets the expiring token or one of the latest revoked ones read.
    pub(super) async fn check_rejected(&self, world: &World) -> Result<(), Violation> {
        let mut revoked = self.0.lock().clone();
        revoked.retain(|token| world.is_current(token.history));
        let mut secrets = vec![EXPIRING_TOKEN];
        secrets
            .extend(revoked.iter().rev().take(CHECKED_TOKENS).map(|token| token.secret.as_str()));
        for secret in secrets {
            for agent in world.live_agents() {
                let accepts = accepts_read(world, agent, secret).await;
                if accepts != Some(false) {
                    let details =
                        format!("{} accepts {secret}: {accepts:?}", world.cluster.name(agent));
                    return Err(Property::RevokedTokensAreRejected.violated(details));
                }
            }
        }
        Ok(())
    }

    async fn use_one(&self, world: &World) -> Result<(), CallError> {
        let history = world.history();
        let client = Client::of_any_agent(world);
        let name = format!("policy-{}", world.random(0..=u64::MAX));
        let created = client.put("/v1/acl/policy", &json!({"Name": name, "Rules": RULES})).await?;
        let Policy { id } = decode(&created);
        let created = client.put("/v1/acl/token", &json!({"Policies": [{"ID": id}]})).await?;
        let Token { accessor, secret } = decode(&created);

        // These writes put the tokens into the agents' caches.
        for secret in [&secret, &secret, EXPIRING_TOKEN].map(str::to_owned) {
            let world = world.clone();
            world.tasks.clone().spawn(async move { drop(write(&world, &secret).await) });
        }
        world.pause(10 * MAX_PAUSE_MS).await;

        let client = Client::of_any_agent(world);
        let token = RevokedToken { secret, history };
        let policy_path = format!("/v1/acl/policy/{id}");
        match world.random(0..=3) {
            0 => client.delete(&policy_path).await?,
            1 => drop(client.put(&policy_path, &json!({"Name": name, "Rules": ""})).await?),
            _ => {
                client.delete(&format!("/v1/acl/token/{accessor}")).await?;
                world.tasks.spawn(read_with_deleted(world.clone(), token.clone()));
            }
        }
        world.count("a token is revoked");
        self.0.lock().push(token.clone());

        for _ in 0..world.random(1..=6) {
            world.tasks.spawn(write_with_revoked(world.clone(), token.clone()));
            world.pause(2 * MAX_PAUSE_MS).await;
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

/// Returns whether an agent accepts a stale read with a token, or `None` if the read fails otherwise.
async fn accepts_read(world: &World, agent: usize, secret: &str) -> Option<bool> {
    let mut client = Client::local(world, agent);
    client.token = secret;
    match client.send(Method::GET, &format!("{PATH}?stale"), Bytes::new()).await.ok()?.status {
        StatusCode::OK | StatusCode::NOT_FOUND => Some(true),
        StatusCode::FORBIDDEN => Some(false),
        _ => None,
    }
}

async fn write_with_revoked(world: World, token: RevokedToken) {
    match write(&world, &token.secret).await {
        Ok(agent) => world.check(token.check_accepted_write(&world, &agent)),
        Err(_) => world.count("a write with a revoked token fails"),
    }
}

/// Reads at a client agent, which must not accept the token again once it has rejected it.
async fn read_with_deleted(world: World, token: RevokedToken) {
    let cluster = &world.cluster;
    let Some(position) = world.random_agent().checked_rem(cluster.clients) else {
        return;
    };
    let agent = cluster.servers + position;
    let process = world.state().agents[agent].starts;
    let mut reads = Vec::new();
    for _ in 0..world.random(2..=8) {
        reads.extend(accepts_read(&world, agent, &token.secret).await);
        let has_restarted = world.state().agents[agent].starts != process;
        if has_restarted || !world.is_current(token.history) {
            return;
        }
        world.check(token.check_reads(&cluster.name(agent), &reads));
        world.pause(MAX_PAUSE_MS).await;
    }
}

impl RevokedToken {
    /// Fails unless a restore may have brought the token back.
    fn check_accepted_write(&self, world: &World, agent: &str) -> Result<(), Violation> {
        if !world.is_current(self.history) {
            return Ok(());
        }
        let details = format!("{agent} has accepted a write with {}", self.secret);
        Err(Property::RevokedTokensCannotWrite.violated(details))
    }

    /// Checks a series of reads at one agent, given whether each was `accepted`.
    fn check_reads(&self, agent: &str, accepted: &[bool]) -> Result<(), Violation> {
        if accepted.windows(2).any(|pair| pair == [false, true]) {
            let details = format!("{agent} accepts {} again", self.secret);
            return Err(Property::DeletedTokensStayRejected.violated(details));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> RevokedToken {
        RevokedToken { secret: "secret".to_owned(), history: 0 }
    }

    #[test]
    fn revoked_token_may_write_only_after_a_restore() {
        let world = World::example();
        let violation = token().check_accepted_write(&world, "s1").unwrap_err();
        assert_eq!(violation.property, Property::RevokedTokensCannotWrite);

        world.state().history += 1;
        token().check_accepted_write(&world, "s1").unwrap();
    }

    #[test]
    fn deleted_token_may_read_only_until_it_is_first_rejected() {
        token().check_reads("c1", &[true, true, false]).unwrap();
        let violation = token().check_reads("c1", &[true, false, true]).unwrap_err();
        assert_eq!(violation.property, Property::DeletedTokensStayRejected);
    }

    #[tokio::test]
    async fn agent_that_does_not_reject_the_expired_token_is_a_violation() {
        let violation = Tokens::default().check_rejected(&World::example()).await.unwrap_err();
        assert_eq!(violation.property, Property::RevokedTokensAreRejected);
    }
}
