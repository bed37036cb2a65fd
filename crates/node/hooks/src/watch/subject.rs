//! The subject of a watch is the query that the watch repeats. This module builds it from the
//! watch's options, and runs it.

use std::time::Duration;

use data_encoding::BASE64;
use serde::Serialize;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::value::RawValue;

use herald_client::kv::{BlockingQuery, Entry, Indexed, KvClient};
use herald_http_client::{HttpClient, Method, RequestError, encode, with_query};

/// The wait time of a blocking query.
const BLOCKING_WAIT: Duration = Duration::from_secs(300);
const TYPES: &str = "key, keyprefix, services, service, nodes, checks or event";

/// The type and filters of a watch, from flags or a file.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// The type of the watch, such as `key` or `service`.
    pub kind: Option<String>,
    /// The key, for the type `key`.
    pub key: Option<String>,
    /// The prefix, for the type `keyprefix`.
    pub prefix: Option<String>,
    /// The service, for the types `service` and `checks`.
    pub service: Option<String>,
    /// Tags that every instance must have.
    pub tags: Vec<String>,
    /// Whether to leave out instances that are not passing.
    pub passing_only: Option<bool>,
    /// The status, for the type `checks`.
    pub state: Option<String>,
    /// The name of the events.
    pub name: Option<String>,
    /// A filter expression, for the types `services`, `service`, `nodes` and `checks`.
    pub filter: Option<String>,
    /// The datacenter to read. Default: the agent's own.
    pub datacenter: Option<String>,
    /// Whether any server may answer.
    pub stale: bool,
}

/// The query that a watch repeats.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    resource: Resource,
    parameters: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Resource {
    Key(String),
    Prefix(String),
    /// A catalog or health endpoint, by its API path.
    Catalog(String),
    Events,
}

/// A read failed. Safe to retry.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The request failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The response cannot be followed by a blocking query.
    #[error("the response has no X-Consul-Index")]
    MissingIndex,
    /// The response cannot be decoded.
    #[error("the response is not the expected JSON: {0}")]
    Json(#[from] serde_json::Error),
}

impl WatchOptions {
    /// Validates the options and builds the subject. In error messages, each option name is
    /// prefixed with `dash`, which is `-` for command-line flags and empty for fields of a
    /// configuration file.
    ///
    /// # Errors
    /// An option is missing, or does not fit the type.
    pub fn validate(&self, dash: &str) -> Result<Subject, String> {
        let kind = self.kind.as_deref();
        let kind = kind.ok_or_else(|| format!("{dash}type is missing: {TYPES}"))?;
        let required = |name: &str, value: &Option<String>| {
            let value = value.clone().filter(|value| !value.is_empty());
            value.ok_or_else(|| format!("{dash}type={kind} needs {dash}{name}"))
        };
        let catalog = |path: &str, last: &str| Resource::Catalog(format!("{path}{}", encode(last)));
        let resource = match (kind, &self.service, self.state.as_deref()) {
            ("key", ..) => Resource::Key(strip_leading_slash(&required("key", &self.key)?)),
            ("keyprefix", ..) => {
                Resource::Prefix(strip_leading_slash(&required("prefix", &self.prefix)?))
            }
            ("services" | "nodes", ..) => catalog("/v1/catalog/", kind),
            ("service", name, _) => catalog("/v1/health/service/", &required("service", name)?),
            ("checks", Some(_), Some(_)) => {
                return Err(format!(
                    "{dash}type=checks takes {dash}service or {dash}state, not both"
                ));
            }
            ("checks", name @ Some(_), _) => {
                catalog("/v1/health/checks/", &required("service", name)?)
            }
            ("checks", _, state) => match state.unwrap_or("any") {
                state @ ("any" | "passing" | "warning" | "critical") => {
                    catalog("/v1/health/state/", state)
                }
                state => {
                    let states = "passing, warning, critical or any";
                    return Err(format!("{dash}state={state}: expected {states}"));
                }
            },
            ("event", ..) => Resource::Events,
            _ => return Err(format!("{dash}type={kind}: expected {TYPES}")),
        };
        self.reject_unused_filters(kind, dash)?;
        Ok(Subject { resource, parameters: self.parameters() })
    }

    /// Rejects filters that the type does not support, rather than silently ignoring them.
    fn reject_unused_filters(&self, kind: &str, dash: &str) -> Result<(), String> {
        // Each filter's name, whether it is set, and the watch types that support it.
        let filters = [
            ("filter", self.filter.is_some(), &["services", "service", "nodes", "checks"][..]),
            ("key", self.key.is_some(), &["key"]),
            ("name", self.name.is_some(), &["event"]),
            ("passingonly", self.passing_only.is_some(), &["service"]),
            ("prefix", self.prefix.is_some(), &["keyprefix"]),
            ("service", self.service.is_some(), &["service", "checks"]),
            ("state", self.state.is_some(), &["checks"]),
            ("tag", !self.tags.is_empty(), &["service"]),
        ];
        for (name, is_set, kinds) in filters {
            if is_set && !kinds.contains(&kind) {
                let kinds = kinds.join(" and ");
                return Err(format!("{dash}{name} is not for {dash}type={kind}, only for {kinds}"));
            }
        }
        Ok(())
    }

    fn parameters(&self) -> Vec<String> {
        let pair = |name: &'static str| move |value: &String| format!("{name}={}", encode(value));
        let mut parameters: Vec<_> = self.datacenter.iter().map(pair("dc")).collect();
        parameters.extend(self.stale.then(|| "stale=".to_owned()));
        parameters.extend(self.tags.iter().map(pair("tag")));
        parameters.extend((self.passing_only == Some(true)).then(|| "passing=1".to_owned()));
        parameters.extend(self.name.iter().map(pair("name")));
        parameters.extend(self.filter.iter().map(pair("filter")));
        parameters
    }
}

impl Subject {
    /// Reads the subject once, as indented JSON.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_pretty(mut self, client: &HttpClient) -> Result<String, ReadError> {
        self.parameters.push("pretty".to_owned());
        Ok(self.read(client, 0).await?.content)
    }

    pub(super) fn is_events(&self) -> bool {
        self.resource == Resource::Events
    }

    /// Reads the subject as JSON, with a blocking query unless `index` is 0.
    pub(super) async fn read(
        &self,
        client: &HttpClient,
        index: u64,
    ) -> Result<Indexed<String>, ReadError> {
        let blocking = (index > 0).then_some(BlockingQuery { index, wait: BLOCKING_WAIT });
        let keys = || KvClient::new(client.clone(), self.parameters.clone());
        let (index, content) = match &self.resource {
            Resource::Key(key) => {
                let Indexed { index, content } = keys().get(key, blocking).await?;
                (index, to_pretty_json(&content.map(HandlerKvEntry::from))?)
            }
            Resource::Prefix(prefix) => {
                let Indexed { index, content } = keys().list(prefix, blocking).await?;
                let entries: Vec<_> = content.into_iter().map(HandlerKvEntry::from).collect();
                // As in Consul, handlers receive `null` rather than `[]` for a prefix without keys.
                let entries = Some(entries).filter(|it| !it.is_empty());
                (index, to_pretty_json(&entries)?)
            }
            Resource::Catalog(path) => self.read_path(client, path, index).await?,
            Resource::Events => self.read_path(client, "/v1/event/list", index).await?,
        };
        Ok(Indexed { index, content })
    }

    /// Reads an API path, with a blocking query unless `index` is 0. Returns the response's
    /// `X-Consul-Index` and its JSON.
    async fn read_path(
        &self,
        client: &HttpClient,
        path: &str,
        index: u64,
    ) -> Result<(u64, String), ReadError> {
        let (mut client, mut parameters) = (client.clone(), self.parameters.clone());
        if index > 0 {
            parameters.push(format!("index={index}&wait={}s", BLOCKING_WAIT.as_secs()));
            // Agents wait up to a sixteenth longer than requested.
            client.timeout += BLOCKING_WAIT + BLOCKING_WAIT / 16;
        }
        let path = with_query(path, &parameters);
        // Keep the JSON as sent, so that handlers see every field in the agent's order.
        let (headers, content): (_, Box<RawValue>) =
            client.send_and_decode(Method::GET, &path, "").await?;
        let index = headers.get("x-consul-index");
        let index = index.and_then(|value| value.to_str().ok()?.parse().ok());
        let index = index.ok_or(ReadError::MissingIndex)?;
        Ok((index, content.get().to_owned()))
    }
}

/// Strips a leading slash from a key, as `herald kv` does.
fn strip_leading_slash(key: &str) -> String {
    key.strip_prefix('/').unwrap_or(key).to_owned()
}

/// A KV entry as handlers receive it. The field order differs from the API's, and `Session` is
/// always present.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HandlerKvEntry {
    key: String,
    create_index: u64,
    modify_index: u64,
    lock_index: u64,
    flags: u64,
    value: Option<String>,
    session: String,
}

impl From<Entry> for HandlerKvEntry {
    fn from(entry: Entry) -> Self {
        Self {
            key: entry.key,
            create_index: entry.create_index,
            modify_index: entry.modify_index,
            lock_index: entry.lock_index,
            flags: entry.flags,
            value: (!entry.value.is_empty()).then(|| BASE64.encode(&entry.value)),
            session: entry.session.unwrap_or_default(),
        }
    }
}

/// Formats JSON with four-space indentation, as agents do.
///
/// # Errors
/// `value` cannot be represented in JSON.
pub fn to_pretty_json(value: &impl Serialize) -> serde_json::Result<String> {
    let mut writer = Serializer::with_formatter(Vec::new(), PrettyFormatter::with_indent(b"    "));
    value.serialize(&mut writer)?;
    Ok(String::from_utf8_lossy(&writer.into_inner()).into_owned())
}

/// Identifies the watch in the log by the path and query of its read.
impl std::fmt::Display for Subject {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let path = match &self.resource {
            Resource::Key(key) => format!("/v1/kv/{key}"),
            Resource::Prefix(prefix) => format!("/v1/kv/{prefix}*"),
            Resource::Catalog(path) => path.clone(),
            Resource::Events => "/v1/event/list".to_owned(),
        };
        formatter.write_str(&with_query(&path, &self.parameters))
    }
}
