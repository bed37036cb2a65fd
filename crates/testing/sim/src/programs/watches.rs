//! Watches keys with blocking queries at every agent, while another program changes them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde_json::json;

use herald_http_client::Method;

use super::client::{CallError, Client};
use super::keys::decode_version;
use crate::checks::register::Version;
use crate::report::{Property, Violation};
use crate::world::{POLL_INTERVAL, Phase, World};

const PREFIX: &str = "watched/";
const MODES: [&str; 2] = ["", "stale"];
/// Longer than any run, so that only a change or an error ends a query.
const WAIT: Duration = Duration::from_secs(600);
const MAX_PAUSE_MS: u64 = 3_000;
const RETRY_PAUSE_MS: u64 = 500;
/// Each further key lengthens that pause, so that many watchers do not flood an agent.
const RETRY_STAGGER_MS: u64 = 30;

/// At most this many keys are changed once more after the faults.
const FINAL_CHANGES: u64 = 20;

/// The watchers at all agents.
pub(super) struct Watches(Vec<Arc<Watch>>);

struct Watch {
    agent: usize,
    key: u64,
    /// The query parameter for the consistency, which is empty for the default.
    mode: &'static str,
    /// What the last query has returned.
    seen: Mutex<Version>,
}

impl Watches {
    /// Starts the watchers and the writer.
    pub(super) fn start(world: &World) -> Self {
        let new = |agent, key, mode| {
            Arc::new(Watch { agent, key, mode, seen: Mutex::new(Version::MISSING) })
        };
        let mut watches = Vec::new();
        for agent in 0..world.cluster.agents() {
            watches.extend(MODES.map(|mode| new(agent, 0, mode)));
        }
        // A program such as consul-template watches many keys at one agent.
        for (key, mode) in (1..world.cluster.watched_keys).zip(MODES.into_iter().cycle()) {
            watches.push(new(world.cluster.agents() - 1, key, mode));
        }
        world.tasks.spawn(supervise(world.clone(), watches.clone()));
        world.tasks.spawn(write(world.clone()));
        Self(watches)
    }

    /// Checks that every watcher at a live agent has seen its key's current value.
    pub(super) async fn check_woken(&self, world: &World) -> Result<(), Violation> {
        let client = Client::of_live_agent(world);
        let failed = |error: CallError| Property::WatchesWake.violated(error.to_string());
        let keys: Vec<String> = match client.get(&format!("/v1/kv/{PREFIX}?keys&consistent")).await
        {
            Err(error) if error.has_status(StatusCode::NOT_FOUND) => Vec::new(),
            listed => listed.map_err(failed)?,
        };

        let live_agents = world.live_agents();
        for watch in self.0.iter().filter(|watch| live_agents.contains(&watch.agent)) {
            let mut current = Version::MISSING;
            if keys.contains(&format!("{PREFIX}{}", watch.key)) {
                (current, _) = read(&client, watch.key, "consistent").await.map_err(failed)?;
            }
            watch.check(&world.cluster.name(watch.agent), current)?;
        }
        Ok(())
    }
}

impl Watch {
    async fn run(self: Arc<Self>, world: World) {
        let mut client = Client::new(&world, self.agent);
        client.timeout = 2 * WAIT;
        let mut index = 0;
        loop {
            let query = format!("index={index}&wait={}s&{}", WAIT.as_secs(), self.mode);
            let Ok((version, new_index)) = read(&client, self.key, &query).await else {
                world.pause(retry_pause_ms(self.key)).await;
                continue;
            };
            world.count("a blocking query returns");
            *self.seen.lock() = version;
            // As Consul's documentation advises, start over if the index goes back.
            index = if new_index < index { 0 } else { new_index };
        }
    }

    fn check(&self, agent: &str, current: Version) -> Result<(), Violation> {
        let seen = *self.seen.lock();
        if seen.value == current.value {
            return Ok(());
        }
        let Self { key, mode, .. } = self;
        let details = format!(
            "{PREFIX}{key}?{mode} at {agent} still waits at {seen:?}, but the key is at {current:?}"
        );
        Err(Property::WatchesWake.violated(details))
    }
}

/// Runs the watchers, and starts them again after each recovery. A query for an index of the old
/// log would otherwise wait for its timeout.
async fn supervise(world: World, watches: Vec<Arc<Watch>>) {
    loop {
        let recoveries = world.state().recoveries;
        let tasks = world.tasks.child();
        for watch in &watches {
            tasks.spawn(Arc::clone(watch).run(world.clone()));
        }
        while world.state().recoveries == recoveries {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tasks.stopping().cancel();
    }
}

async fn write(world: World) {
    let last_change = world.draw_last_change();
    let mut value = 0;
    while world.phase() == Phase::Faults && world.now() < last_change {
        value += 1;
        for key in [0, world.random(1..=world.cluster.watched_keys - 1)] {
            change(&Client::of_any_agent(&world), key, value).await;
        }
        world.pause(MAX_PAUSE_MS).await;
    }
}

/// Changes some keys once all watchers are waiting. During the faults, a watcher may see a change
/// only because an error has made it read again.
pub(super) async fn change_undisturbed(world: &World) {
    let keys = world.cluster.watched_keys;
    tokio::time::sleep(Duration::from_millis(retry_pause_ms(keys))).await;
    let count = keys.min(FINAL_CHANGES);
    for number in 0..count {
        change(&Client::of_live_agent(world), number * keys / count, u64::MAX).await;
    }
}

async fn change(client: &Client<'_>, key: u64, value: u64) {
    // Whether this succeeds makes no difference to the check.
    drop(client.put(&format!("/v1/kv/{PREFIX}{key}"), &json!(value)).await);
}

/// Returns the longest pause of a key's watcher after an error.
fn retry_pause_ms(key: u64) -> u64 {
    RETRY_PAUSE_MS + key * RETRY_STAGGER_MS
}

/// Reads a key, and returns it with the index for the next blocking query.
async fn read(client: &Client<'_>, key: u64, query: &str) -> Result<(Version, u64), CallError> {
    let path = format!("/v1/kv/{PREFIX}{key}?{query}");
    let response = client.send(Method::GET, &path, Bytes::new()).await?;
    let header = response.headers.get("x-consul-index").cloned();
    let version = decode_version(response)?;
    let index = header.and_then(|index| index.to_str().ok()?.parse().ok());
    Ok((version, index.expect("every read has an index")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watcher_with_an_old_value_is_a_violation() {
        let watch = Watch { agent: 0, key: 0, mode: "", seen: Mutex::new(Version::MISSING) };
        watch.check("s1", Version::MISSING).unwrap();
        let violation = watch.check("s1", Version { index: 7, value: 1 }).unwrap_err();
        assert_eq!(violation.property, Property::WatchesWake);
    }
}
