//! Reads and writes a few keys at all agents, and checks that this is linearizable.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::BASE64;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use herald_http_client::{HttpResponse, Method, require_ok};

use super::client::{CallError, Client, decode};
use crate::checks::register::{Register, Version};
use crate::report::Violation;
use crate::world::{Phase, World};

const KEYS: u64 = 2;
const FILLER_PATH: &str = "/v1/kv/filler";
const FILLER_BYTES: usize = 4 << 10;
/// The longest pause between two requests, in ms, normally and around a fault.
const CALM_PAUSE_MS: u64 = 160;
const BUSY_PAUSE_MS: u64 = 40;

/// A key as the API returns it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    modify_index: u64,
    /// A number as text, in base64. The result of a write does not have it.
    value: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TransactionResponse {
    results: [TransactionResult; 1],
}

#[derive(Deserialize)]
struct TransactionResult {
    #[serde(rename = "KV")]
    entry: Entry,
}

/// What a write has come to.
enum Written {
    /// It took effect, at this index if the response tells it.
    Applied(Option<u64>),
    Rejected,
}

/// One request.
struct Operation {
    world: World,
    key: String,
    history: u64,
    register: Arc<Mutex<Register>>,
}

/// Starts requests until the faults end. Each has a task of its own, so that one which hangs does
/// not hold up the others.
pub(super) async fn run(world: World) {
    let mut registers: BTreeMap<String, Arc<Mutex<Register>>> = BTreeMap::new();
    while world.phase() == Phase::Faults {
        let history = world.history();
        let key = format!("register/{history}/{}", world.random(1..=KEYS));
        let register = Arc::clone(registers.entry(key.clone()).or_default());
        world.tasks.spawn(Operation { world: world.clone(), key, history, register }.run());

        let busy_until = world.state().busy_until;
        world.pause(if world.now() < busy_until { BUSY_PAUSE_MS } else { CALM_PAUSE_MS }).await;
    }
}

/// Writes large keys until the faults end, far beyond `limits.kv_max_bytes`.
pub(super) async fn fill(world: World) {
    let value = json!("x".repeat(FILLER_BYTES));
    while world.phase() == Phase::Faults {
        let client = Client::of_any_agent(&world);
        let path = format!("{FILLER_PATH}/{}", world.random(0..=u64::MAX));
        if client.put(&path, &value).await.is_err() {
            world.count("a large key is rejected");
        }
        if world.random(1..=50) == 1 {
            drop(remove_filler(&client).await);
        }
        world.pause(2 * CALM_PAUSE_MS).await;
    }
}

/// Deletes the keys that [`fill`] has written.
pub(super) async fn remove_filler(client: &Client<'_>) -> Result<(), CallError> {
    client.delete(&format!("{FILLER_PATH}?recurse")).await
}

/// Decodes the response to a read of a key whose value is a number.
pub(super) fn decode_version(response: HttpResponse) -> Result<Version, CallError> {
    if response.status == StatusCode::NOT_FOUND {
        return Ok(Version::MISSING);
    }
    let [entry]: [Entry; 1] = decode(&require_ok(response)?);
    let text = BASE64.decode(entry.value.unwrap_or_default().as_bytes()).expect("it is base64");
    let value = serde_json::from_slice(&text).expect("only numbers are written");
    Ok(Version { index: entry.modify_index, value })
}

impl Operation {
    async fn run(self) {
        let client = Client::of_any_agent(&self.world);
        let latest = self.register.lock().latest_index();
        let (name, outcome) = match self.world.random(0..=9) {
            0 => ("put", self.write(&client, None, false).await),
            1 => ("put with cas", self.write(&client, Some(latest), false).await),
            2 => ("transaction", self.write(&client, None, true).await),
            3 => ("transaction with cas", self.write(&client, Some(latest), true).await),
            4 => ("stale read", self.read(&client, "stale").await),
            5 | 6 => ("consistent read", self.read(&client, "consistent").await),
            _ => ("default read", self.read(&client, "").await),
        };

        let Ok(checked) = outcome else {
            return self.world.count(&format!("{name} fails"));
        };
        self.world.count(&format!("{name} succeeds"));
        if let Err(Violation { property, details }) = checked
            && self.world.is_current(self.history)
        {
            let details = format!("{details} ({name} of {} at {})", self.key, client.name());
            self.world.check(Err(property.violated(details)));
        }
    }

    async fn read(
        &self,
        client: &Client<'_>,
        mode: &str,
    ) -> Result<Result<(), Violation>, CallError> {
        let floor = self.register.lock().begin_read();
        let path = format!("/v1/kv/{}?{mode}", self.key);
        let version = decode_version(client.send(Method::GET, &path, Bytes::new()).await?)?;

        let relies_on_broken_lease = mode.is_empty() && self.world.state().has_exceeded_drift;
        if mode == "stale" || relies_on_broken_lease {
            return Ok(self.register.lock().observe(version));
        }
        Ok(self.register.lock().end_read(floor, version))
    }

    async fn write(
        &self,
        client: &Client<'_>,
        expected: Option<u64>,
        is_transaction: bool,
    ) -> Result<Result<(), Violation>, CallError> {
        let value = self.register.lock().begin_write(expected);
        let written = if is_transaction {
            self.send_transaction(client, value, expected).await?
        } else {
            self.send_put(client, value, expected).await?
        };
        Ok(match written {
            Written::Applied(index) => self.register.lock().end_write(value, index),
            Written::Rejected => self.register.lock().reject_write(value),
        })
    }

    async fn send_put(
        &self,
        client: &Client<'_>,
        value: u64,
        expected: Option<u64>,
    ) -> Result<Written, CallError> {
        let query = expected.map(|index| format!("?cas={index}")).unwrap_or_default();
        let response = client.put(&format!("/v1/kv/{}{query}", self.key), &json!(value)).await?;
        Ok(if decode(&response) { Written::Applied(None) } else { Written::Rejected })
    }

    async fn send_transaction(
        &self,
        client: &Client<'_>,
        value: u64,
        expected: Option<u64>,
    ) -> Result<Written, CallError> {
        let body = json!([{"KV": {
            "Verb": if expected.is_some() { "cas" } else { "set" },
            "Key": self.key,
            "Value": BASE64.encode(value.to_string().as_bytes()),
            "Index": expected.unwrap_or(0),
        }}]);
        match client.put("/v1/txn", &body).await {
            Ok(response) => {
                let TransactionResponse { results: [result] } = decode(&response);
                Ok(Written::Applied(Some(result.entry.modify_index)))
            }
            Err(error) if error.has_status(StatusCode::CONFLICT) => Ok(Written::Rejected),
            Err(error) => Err(error),
        }
    }
}
