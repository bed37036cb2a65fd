//! Follows the instances of a service at every agent, as a load balancer does: with blocking queries
//! for its health, and with the feed of changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

use herald_http_client::{Method, require_ok};

use super::client::{CallError, Client, decode};
use super::services::SERVICES;
use crate::report::{Property, Violation};
use crate::world::World;

const SERVICE: &str = SERVICES[0];
/// Longer than any run, so that only a change or an error ends a query.
const WAIT: Duration = Duration::from_secs(600);
const MAX_PAUSE_MS: u64 = 3_000;

/// The rows of the service by node, each of which has at most one instance of it.
type Rows = BTreeMap<String, Value>;

/// The followers at all agents.
pub(super) struct Followers(Vec<Arc<Follower>>);

struct Follower {
    agent: usize,
    source: Source,
    rows: Mutex<Rows>,
}

#[derive(Clone, Copy, Debug)]
enum Source {
    Health,
    Changes,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Changes {
    reset: bool,
    changed: Vec<Value>,
    removed: Vec<Removal>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Removal {
    node: String,
    service_name: String,
}

impl Followers {
    pub(super) fn start(world: &World) -> Self {
        let mut followers = Vec::new();
        for agent in 0..world.cluster.agents() {
            for source in [Source::Health, Source::Changes] {
                let follower = Arc::new(Follower { agent, source, rows: Mutex::default() });
                world.tasks.spawn(Arc::clone(&follower).run(world.clone()));
                followers.push(follower);
            }
        }
        Self(followers)
    }

    /// Checks that every follower at a live agent has exactly the rows that the leader has.
    pub(super) async fn check_current(&self, world: &World) -> Result<(), Violation> {
        let live_agents = world.live_agents();
        for follower in self.0.iter().filter(|follower| live_agents.contains(&follower.agent)) {
            let client = Client::local(world, follower.agent);
            let current = client
                .get(&format!("/v1/health/service/{SERVICE}?consistent"))
                .await
                .map_err(|error| Property::WatchesWake.violated(error.to_string()))?;
            follower.check(&client.name(), &by_node(current))?;
        }
        Ok(())
    }
}

impl Follower {
    async fn run(self: Arc<Self>, world: World) {
        let mut client = Client::local(&world, self.agent);
        client.timeout = 2 * WAIT;
        let mut index = 0;
        loop {
            // After an error, start over.
            index = self.query(&client, index).await.unwrap_or(0);
            world.pause(MAX_PAUSE_MS).await;
        }
    }

    /// Waits for a change after `index`, and returns the next index.
    async fn query(&self, client: &Client<'_>, index: u64) -> Result<u64, CallError> {
        let resource = match self.source {
            Source::Health => format!("service/{SERVICE}?"),
            Source::Changes => format!("changes?filter=Service.Service=={SERVICE}&"),
        };
        let path = format!("/v1/health/{resource}index={index}&wait={}s", WAIT.as_secs());
        let response = require_ok(client.send(Method::GET, &path, Bytes::new()).await?)?;
        match self.source {
            Source::Health => *self.rows.lock() = by_node(decode(&response)),
            Source::Changes => self.apply(decode(&response)),
        }
        let header = response.headers.get("x-consul-index");
        Ok(header
            .and_then(|index| index.to_str().ok()?.parse().ok())
            .expect("every read has an index"))
    }

    fn apply(&self, changes: Changes) {
        let mut rows = self.rows.lock();
        if changes.reset {
            rows.clear();
        }
        for removal in changes.removed.iter().filter(|removal| removal.service_name == SERVICE) {
            rows.remove(&removal.node);
        }
        rows.extend(by_node(changes.changed));
    }

    fn check(&self, agent: &str, current: &Rows) -> Result<(), Violation> {
        let rows = self.rows.lock();
        let mut nodes = rows.keys().chain(current.keys());
        let Some(node) = nodes.find(|node| rows.get(*node) != current.get(*node)) else {
            return Ok(());
        };
        let [seen, expected] = [&*rows, current].map(|rows| rows.get(node).unwrap_or(&Value::Null));
        let details = format!("{:?} at {agent} has {seen} instead of {expected}", self.source);
        Err(Property::WatchesWake.violated(details))
    }
}

fn by_node(rows: Vec<Value>) -> Rows {
    let node_of = |row: &Value| row["Node"]["Node"].as_str().expect("a row has a node").to_owned();
    rows.into_iter().map(|row| (node_of(&row), row)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn follower_with_an_old_or_a_surplus_row_is_a_violation() {
        let rows = |port: u16| by_node(vec![json!({"Node": {"Node": "n1"}, "Port": port})]);
        let follower = Follower { agent: 0, source: Source::Health, rows: Mutex::new(rows(80)) };

        follower.check("c1", &rows(80)).unwrap();
        assert!(follower.check("c1", &rows(81)).is_err());
        assert!(follower.check("c1", &Rows::new()).is_err());
    }
}
