//! A typed client for `/v1/kv`: reads, blocking queries, writes and deletes.

use std::time::Duration;

use data_encoding::BASE64;
use hyper::body::Bytes;
use hyper::{HeaderMap, StatusCode};
use itertools::Itertools;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use herald_http_client::{HttpClient, Method, RequestError, encode, require_ok, with_query};

/// A key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Entry {
    /// The full key.
    pub key: String,
    /// The value, decoded.
    #[serde(deserialize_with = "from_base64")]
    pub value: Vec<u8>,
    /// An opaque number for use by clients.
    pub flags: u64,
    /// The session that holds the key's lock.
    pub session: Option<String>,
    /// How many times the lock has been acquired.
    pub lock_index: u64,
    /// Index of the write that created the key.
    pub create_index: u64,
    /// Index of the last change.
    pub modify_index: u64,
}

/// The result of a read, with the index to pass to the next blocking query.
#[derive(Clone, Debug)]
pub struct Indexed<T> {
    /// Value of `X-Consul-Index`.
    pub index: u64,
    /// The result.
    pub content: T,
}

/// Parameters that make a read block until something changes.
#[derive(Clone, Copy, Debug)]
pub struct BlockingQuery {
    /// Index of the previous read. With 0 the read does not block.
    pub index: u64,
    /// Maximum time to block, which is added to the request timeout.
    pub wait: Duration,
}

/// The condition under which a write is applied.
#[derive(Clone, Copy, Debug)]
pub enum Condition<'a> {
    /// The write is unconditional.
    Always,
    /// The write is applied only if the key has this modify index. With 0, the key must not exist.
    Cas(u64),
    /// This session acquires the key's lock.
    Acquire(&'a str),
    /// This session holds the key's lock and releases it.
    Release(&'a str),
}

/// Reads and writes keys through one agent.
#[derive(Clone, Debug)]
pub struct KvClient {
    http: HttpClient,
    parameters: Vec<String>,
}

impl KvClient {
    /// Creates a client that adds `parameters`, such as `dc=dc2` or `stale=`, to each request.
    pub fn new(http: HttpClient, parameters: Vec<String>) -> Self {
        Self { http, parameters }
    }

    /// Reads one key.
    ///
    /// # Errors
    /// [`RequestError`]. A missing key is not an error.
    pub async fn get(
        &self,
        key: &str,
        blocking: Option<BlockingQuery>,
    ) -> Result<Indexed<Option<Entry>>, RequestError> {
        // The agent responds with a list even for a single key.
        let Indexed { index, mut content } = self.read(key, Vec::new(), blocking).await?;
        Ok(Indexed { index, content: content.pop() })
    }

    /// Reads all keys that start with `prefix`, sorted.
    ///
    /// # Errors
    /// [`RequestError`]. A prefix without keys is not an error.
    pub async fn list(
        &self,
        prefix: &str,
        blocking: Option<BlockingQuery>,
    ) -> Result<Indexed<Vec<Entry>>, RequestError> {
        self.read(prefix, vec!["recurse=".to_owned()], blocking).await
    }

    /// Lists the keys that start with `prefix`. If `separator` is not empty, each key is truncated
    /// after the first separator that follows the prefix.
    ///
    /// # Errors
    /// [`RequestError`]. A prefix without keys is not an error.
    pub async fn keys(
        &self,
        prefix: &str,
        separator: &str,
        blocking: Option<BlockingQuery>,
    ) -> Result<Indexed<Vec<String>>, RequestError> {
        let separator = format!("separator={}", encode(separator));
        let parameters = vec!["keys=".to_owned(), separator];
        self.read(prefix, parameters, blocking).await
    }

    /// Writes a key and returns whether the condition was met.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn put(
        &self,
        key: &str,
        value: &[u8],
        flags: u64,
        condition: Condition<'_>,
    ) -> Result<bool, RequestError> {
        let mut parameters = vec![format!("flags={flags}")];
        match condition {
            Condition::Always => {}
            Condition::Cas(index) => parameters.push(format!("cas={index}")),
            Condition::Acquire(session) => parameters.push(format!("acquire={}", encode(session))),
            Condition::Release(session) => parameters.push(format!("release={}", encode(session))),
        }

        let path = self.path(key, parameters);
        let (_, is_applied) = self.http.send_and_decode(Method::PUT, &path, value.to_vec()).await?;
        Ok(is_applied)
    }

    /// Deletes a key. If `cas` is given and differs from the key's modify index, deletes nothing
    /// and returns `false`.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn delete(&self, key: &str, cas: Option<u64>) -> Result<bool, RequestError> {
        let path = self.path(key, cas.map(|index| format!("cas={index}")));
        let (_, is_applied) = self.http.send_and_decode(Method::DELETE, &path, "").await?;
        Ok(is_applied)
    }

    /// Deletes all keys that start with `prefix`.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn delete_tree(&self, prefix: &str) -> Result<(), RequestError> {
        let path = self.path(prefix, ["recurse=".to_owned()]);
        self.http.send_and_decode::<bool>(Method::DELETE, &path, "").await?;
        Ok(())
    }

    /// Reads the JSON list at `key`. A key that does not exist yields an empty list.
    async fn read<T: DeserializeOwned>(
        &self,
        key: &str,
        mut parameters: Vec<String>,
        blocking: Option<BlockingQuery>,
    ) -> Result<Indexed<Vec<T>>, RequestError> {
        let mut http = self.http.clone();
        if let Some(BlockingQuery { index, wait }) = blocking {
            // A wait of zero would mean the agent's default.
            let milliseconds = wait.as_millis().max(1);
            parameters.push(format!("index={index}&wait={milliseconds}ms"));
            // Agents add up to a sixteenth of the wait as jitter.
            http.timeout += wait + wait / 16;
        }

        let path = self.path(key, parameters);
        let response = http.send(Method::GET, &path, Bytes::new()).await?;

        let index = index_header(&response.headers);
        // A 404 without an index does not come from the KV store, but from something like a proxy.
        let content = if response.status == StatusCode::NOT_FOUND && index.is_some() {
            Vec::new()
        } else {
            http.decode(Method::GET, &path, &require_ok(response)?.body)?
        };
        // Return at least 1, because the caller's next query would not block with an index of 0.
        let index = index.unwrap_or_default().max(1);
        Ok(Indexed { index, content })
    }

    fn path(&self, key: &str, parameters: impl IntoIterator<Item = String>) -> String {
        // The agent normalizes empty, `.` and `..` segments in a path, which would change the key.
        // If the key has such segments, percent-encode its slashes.
        let mut segments = key.strip_suffix('/').unwrap_or(key).split('/');
        let would_be_normalized = segments.any(|segment| matches!(segment, "" | "." | ".."));
        let separator = if would_be_normalized { "%2F" } else { "/" };
        let path = format!("/v1/kv/{}", key.split('/').map(encode).join(separator));
        let parameters = self.parameters.iter().cloned().chain(parameters);
        with_query(&path, &parameters.collect_vec())
    }
}

/// Parses `X-Consul-Index`, or returns `None` if it is missing or not a number.
fn index_header(headers: &HeaderMap) -> Option<u64> {
    headers.get("x-consul-index")?.to_str().ok()?.parse().ok()
}

/// Decodes a base64 value. An empty value is sent as null.
fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    BASE64.decode(text.as_bytes()).map_err(D::Error::custom)
}
