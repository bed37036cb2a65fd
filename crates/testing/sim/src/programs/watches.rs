//! Watches a key with blocking queries at every agent, while another program changes it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::json;

use herald_http_client::Method;

use super::client::{CallError, Client};
use super::keys::decode_version;
use crate::checks::register::Version;
use crate::report::{Property, Violation};
use crate::world::{Phase, World};

const PATH: &str = "/v1/kv/watched";
/// Longer than any run, so that only a change or an error ends a query.
const WAIT: Duration = Duration::from_secs(600);
const MAX_PAUSE_MS: u64 = 3_000;
const RETRY_PAUSE_MS: u64 = 500;

/// What each watcher has seen last.
#[derive(Default)]
pub(super) struct Watches(Vec<Watch>);

struct Watch {
    agent: usize,
    mode: &'static str,
    seen: Arc<Mutex<Version>>,
}

impl Watches {
    /// Starts the watchers, and the writer, which runs until the faults end.
    pub(super) fn start(world: &World) -> Self {
        let mut watches = Vec::new();
        for agent in 0..world.cluster.agents() {
            for mode in ["default", "stale"] {
                let seen = Arc::new(Mutex::new(Version::MISSING));
                world.tasks.spawn(watch(world.clone(), agent, mode, Arc::clone(&seen)));
                watches.push(Watch { agent, mode, seen });
            }
        }
        world.tasks.spawn(write(world.clone()));
        Self(watches)
    }

    /// Checks that every watcher has seen the key's current value.
    pub(super) async fn check_woken(&self, world: &World) -> Result<(), Violation> {
        let current = read(&Client::new(world, 0), "consistent").await;
        let (current, _) = current.map_err(|error| violation(error.to_string()))?;
        for Watch { agent, mode, seen } in &self.0 {
            let seen = *seen.lock();
            if seen.value != current.value {
                let name = world.cluster.name(*agent);
                return Err(violation(format!(
                    "a {mode} query at {name} still waits at {seen:?}, but the key is at {current:?}"
                )));
            }
        }
        Ok(())
    }
}

async fn write(world: World) {
    let mut value = 0;
    while world.phase() == Phase::Faults {
        value += 1;
        // Whether this succeeds makes no difference to the check.
        drop(Client::of_any_agent(&world).put(PATH, &json!(value)).await);
        world.pause(MAX_PAUSE_MS).await;
    }
}

async fn watch(world: World, agent: usize, mode: &str, seen: Arc<Mutex<Version>>) {
    let mut client = Client::new(&world, agent);
    client.timeout = 2 * WAIT;
    let staleness = if mode == "stale" { "&stale" } else { "" };
    let mut index = 0;
    loop {
        let query = format!("index={index}&wait={}s{staleness}", WAIT.as_secs());
        let Ok((version, new_index)) = read(&client, &query).await else {
            world.pause(RETRY_PAUSE_MS).await;
            continue;
        };
        world.count("a blocking query returns");
        *seen.lock() = version;
        // As Consul's documentation advises, start over if the index goes back.
        index = if new_index < index { 0 } else { new_index };
    }
}

/// Reads the key, and returns it with the index for the next blocking query.
async fn read(client: &Client<'_>, query: &str) -> Result<(Version, u64), CallError> {
    let response = client.send(Method::GET, &format!("{PATH}?{query}"), Bytes::new()).await?;
    let header = response.headers.get("x-consul-index").cloned();
    let version = decode_version(response)?;
    let index = header.and_then(|index| index.to_str().ok()?.parse().ok());
    Ok((version, index.expect("every read has an index")))
}

fn violation(details: String) -> Violation {
    Property::WatchesWake.violated(details)
}
