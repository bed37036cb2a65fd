//! Competes for a lock with sessions that have a short TTL.

use std::collections::BTreeMap;
use std::sync::Arc;

use hyper::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::client::{CallError, Client, decode};
use super::names::EXTERNAL_NODE;
use crate::checks::locks::{Lock, SESSION_TTL};
use crate::report::Violation;
use crate::world::{Phase, World};

const CONTENDERS: usize = 2;
const MAX_PAUSE_MS: u64 = 1_000;

#[derive(Deserialize)]
struct Session {
    #[serde(rename = "ID")]
    id: String,
}

/// One session's attempt to hold the lock.
struct Contender<'a> {
    world: &'a World,
    history: u64,
    lock: Arc<Mutex<Lock>>,
}

/// Starts the contenders, which run until the faults end.
pub(super) fn start(world: &World) {
    // Each history has a lock of its own.
    let locks: Arc<Mutex<BTreeMap<u64, Arc<Mutex<Lock>>>>> = Arc::default();
    for _ in 0..CONTENDERS {
        let locks = Arc::clone(&locks);
        let world = world.clone();
        world.tasks.clone().spawn(async move {
            while world.phase() == Phase::Faults {
                let history = world.history();
                let lock = Arc::clone(locks.lock().entry(history).or_default());
                // After an error, the session is left to expire.
                drop(Contender { world: &world, history, lock }.run().await);
                world.pause(MAX_PAUSE_MS).await;
            }
        });
    }
}

impl Contender<'_> {
    async fn run(&self) -> Result<(), CallError> {
        let world = self.world;
        // The session belongs to a node without an agent, so that nothing but its TTL ends it.
        let ttl = format!("{}s", SESSION_TTL.as_secs());
        let body = json!({"Node": EXTERNAL_NODE, "Checks": [], "TTL": ttl, "LockDelay": "1ms"});
        let sent = world.now();
        let created = Client::of_any_agent(world).put("/v1/session/create", &body).await?;
        let Session { id } = decode(&created);
        self.lock.lock().renewed(&id, sent);

        let key = format!("/v1/kv/lock/{}", self.history);
        // Some sessions are renewed for several TTLs.
        for _ in 0..world.random(1..=20) {
            if world.phase() != Phase::Faults {
                break;
            }
            let acquire = format!("{key}?acquire={id}");
            if let Ok(response) = Client::of_any_agent(world).put(&acquire, &Value::Null).await
                && decode(&response)
            {
                world.count("a lock is acquired");
                self.check(self.lock.lock().acquired(&id, world.now()));
            }
            world.pause(MAX_PAUSE_MS).await;
            if !self.renew(&id).await {
                return Ok(());
            }
        }

        let path = match world.random(0..=2) {
            0 => format!("{key}?release={id}"),
            1 => format!("/v1/session/destroy/{id}"),
            // The program crashes, and keeps the lock until its session expires.
            _ => return Ok(()),
        };
        self.lock.lock().give_up(&id);
        Client::of_any_agent(world).put(&path, &Value::Null).await.map(drop)
    }

    /// Tries to renew a session. Returns `false` if the session is gone.
    async fn renew(&self, id: &str) -> bool {
        let sent = self.world.now();
        let path = format!("/v1/session/renew/{id}");
        match Client::of_any_agent(self.world).put(&path, &Value::Null).await {
            Ok(_) => self.lock.lock().renewed(id, sent),
            Err(error) if error.has_status(StatusCode::NOT_FOUND) => {
                self.world.count("a session expires");
                self.check(self.lock.lock().found_missing(id, self.world.now()));
                return false;
            }
            Err(_) => {}
        }
        true
    }

    fn check(&self, result: Result<(), Violation>) {
        if self.world.is_current(self.history) {
            self.world.check(result);
        }
    }
}
