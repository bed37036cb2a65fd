//! The subject of a watch is the query that the watch repeats. This module builds it from the
//! watch's options, and runs it.

use std::fmt;
use std::time::Duration;

use data_encoding::BASE64;
use serde::Serialize;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::value::RawValue;

use herald_client::kv::{BlockingQuery, Entry, Indexed, KvClient};
use herald_client::refusal::Refusal;
use herald_http_client::{HttpClient, Method, RequestError, encode, with_query};

/// The wait time of a blocking query.
const BLOCKING_WAIT: Duration = Duration::from_secs(300);
/// The types of watches, for error messages.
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
    /// The query parameters, each as `name=value` in URL encoding.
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

impl Resource {
    /// Returns the endpoint whose path is `folder`, followed by `name` in URL encoding.
    fn catalog(folder: &str, name: &str) -> Self {
        Self::Catalog(format!("{folder}{}", encode(name)))
    }
}

/// The options of a watch are invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchOptionsError {
    /// What the message puts before the name of each option: `-` for flags, nothing for a file.
    dash: &'static str,
    problem: OptionsProblem,
}

/// What is wrong with the options of a watch. A `kind` is the type of the watch.
#[derive(Clone, Debug, PartialEq, Eq)]
enum OptionsProblem {
    MissingType,
    UnknownType(String),
    MissingOption {
        kind: String,
        name: &'static str,
    },
    ServiceAndState,
    UnknownState(String),
    /// The filter `name` is only for the types `kinds`.
    UnusedFilter {
        kind: String,
        name: &'static str,
        kinds: &'static [&'static str],
    },
}

impl fmt::Display for WatchOptionsError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dash = self.dash;
        match &self.problem {
            OptionsProblem::MissingType => write!(formatter, "{dash}type is missing: {TYPES}"),
            OptionsProblem::UnknownType(kind) => {
                write!(formatter, "{dash}type={kind}: expected {TYPES}")
            }
            OptionsProblem::MissingOption { kind, name } => {
                write!(formatter, "{dash}type={kind} needs {dash}{name}")
            }
            OptionsProblem::ServiceAndState => {
                write!(formatter, "{dash}type=checks takes {dash}service or {dash}state, not both")
            }
            OptionsProblem::UnknownState(state) => {
                write!(formatter, "{dash}state={state}: expected passing, warning, critical or any")
            }
            OptionsProblem::UnusedFilter { kind, name, kinds } => {
                let supported = kinds.join(" and ");
                write!(formatter, "{dash}{name} is not for {dash}type={kind}, only for {supported}")
            }
        }
    }
}

impl std::error::Error for WatchOptionsError {}

/// A read failed. Safe to retry.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The request failed.
    // Not `transparent`, which would hide the `RequestError` from the chain of causes.
    #[error("{0}")]
    Request(#[from] RequestError),
    /// The response cannot be followed by a blocking query.
    #[error("the response has no X-Consul-Index")]
    MissingIndex,
    /// The response cannot be decoded.
    #[error("the response is not the expected JSON: {0}")]
    Json(#[from] serde_json::Error),
}

impl ReadError {
    /// Returns whether the server has no leader, or the agent is stopping.
    pub(super) fn is_transient(&self) -> bool {
        let Self::Request(error) = self else {
            return false;
        };
        matches!(Refusal::of(error), Some(Refusal::NoLeader | Refusal::Stopping))
    }
}

impl WatchOptions {
    /// Validates the options and builds the subject. In error messages, each option name is
    /// prefixed with `dash`, which is `-` for command-line flags and empty for fields of a
    /// configuration file.
    ///
    /// # Errors
    /// An option is missing, or does not fit the type.
    pub fn validate(&self, dash: &'static str) -> Result<Subject, WatchOptionsError> {
        let invalid = |problem| WatchOptionsError { dash, problem };
        let Some(kind) = self.kind.as_deref() else {
            return Err(invalid(OptionsProblem::MissingType));
        };
        let resource = self.resource(kind).map_err(invalid)?;
        self.reject_unused_filters(kind).map_err(invalid)?;
        Ok(Subject { resource, parameters: self.parameters() })
    }

    /// Returns what a watch of the type `kind` reads.
    fn resource(&self, kind: &str) -> Result<Resource, OptionsProblem> {
        let required = |name: &'static str, option: &Option<String>| match option {
            Some(text) if !text.is_empty() => Ok(text.clone()),
            _ => Err(OptionsProblem::MissingOption { kind: kind.to_owned(), name }),
        };
        match kind {
            "key" => {
                let key = required("key", &self.key)?;
                Ok(Resource::Key(strip_leading_slash(&key)))
            }
            "keyprefix" => {
                let prefix = required("prefix", &self.prefix)?;
                Ok(Resource::Prefix(strip_leading_slash(&prefix)))
            }
            "services" | "nodes" => Ok(Resource::catalog("/v1/catalog/", kind)),
            "service" => {
                let service = required("service", &self.service)?;
                Ok(Resource::catalog("/v1/health/service/", &service))
            }
            "checks" if self.service.is_some() && self.state.is_some() => {
                Err(OptionsProblem::ServiceAndState)
            }
            "checks" if self.service.is_some() => {
                let service = required("service", &self.service)?;
                Ok(Resource::catalog("/v1/health/checks/", &service))
            }
            "checks" => {
                let state = self.state.as_deref().unwrap_or("any");
                if !matches!(state, "any" | "passing" | "warning" | "critical") {
                    return Err(OptionsProblem::UnknownState(state.to_owned()));
                }
                Ok(Resource::catalog("/v1/health/state/", state))
            }
            "event" => Ok(Resource::Events),
            _ => Err(OptionsProblem::UnknownType(kind.to_owned())),
        }
    }

    /// Rejects filters that the type does not support, rather than silently ignoring them.
    fn reject_unused_filters(&self, kind: &str) -> Result<(), OptionsProblem> {
        // Each filter's name, whether it is set, and the watch types that support it.
        let filters: [(&str, bool, &'static [&str]); 8] = [
            ("filter", self.filter.is_some(), &["services", "service", "nodes", "checks"]),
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
                return Err(OptionsProblem::UnusedFilter { kind: kind.to_owned(), name, kinds });
            }
        }
        Ok(())
    }

    /// Returns the query parameters of the read.
    fn parameters(&self) -> Vec<String> {
        let mut parameters = Vec::new();
        if let Some(datacenter) = &self.datacenter {
            parameters.push(format!("dc={}", encode(datacenter)));
        }
        if self.stale {
            parameters.push("stale=".to_owned());
        }
        for tag in &self.tags {
            parameters.push(format!("tag={}", encode(tag)));
        }
        if self.passing_only == Some(true) {
            parameters.push("passing=1".to_owned());
        }
        if let Some(name) = &self.name {
            parameters.push(format!("name={}", encode(name)));
        }
        if let Some(filter) = &self.filter {
            parameters.push(format!("filter={}", encode(filter)));
        }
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
        let kv_client = || KvClient::new(client.clone(), self.parameters.clone());
        match &self.resource {
            Resource::Key(key) => {
                let response = kv_client().get(key, blocking).await?;
                let entry = response.content.map(HandlerKvEntry::from);
                Ok(Indexed { index: response.index, content: to_pretty_json(&entry)? })
            }
            Resource::Prefix(prefix) => {
                let response = kv_client().list(prefix, blocking).await?;
                let entries: Vec<_> =
                    response.content.into_iter().map(HandlerKvEntry::from).collect();
                // As in Consul, handlers receive `null` rather than `[]` for a prefix without keys.
                let content =
                    if entries.is_empty() { "null".to_owned() } else { to_pretty_json(&entries)? };
                Ok(Indexed { index: response.index, content })
            }
            Resource::Catalog(path) => self.read_path(client, path, index).await,
            Resource::Events => self.read_path(client, "/v1/event/list", index).await,
        }
    }

    /// Reads the JSON at an API path, with a blocking query unless `index` is 0.
    async fn read_path(
        &self,
        client: &HttpClient,
        path: &str,
        index: u64,
    ) -> Result<Indexed<String>, ReadError> {
        let mut client = client.clone();
        let mut parameters = self.parameters.clone();
        if index > 0 {
            parameters.push(format!("index={index}&wait={}s", BLOCKING_WAIT.as_secs()));
            // Extend the timeout by the wait. Agents wait up to a sixteenth longer than requested.
            client.timeout += BLOCKING_WAIT + BLOCKING_WAIT / 16;
        }
        let path = with_query(path, &parameters);
        // Keep the JSON as sent, so that handlers see every field in the agent's order.
        let (headers, content): (_, Box<RawValue>) =
            client.send_and_decode(Method::GET, &path, "").await?;
        let new_index = headers
            .get("x-consul-index")
            .and_then(|header| header.to_str().ok()?.parse().ok())
            .ok_or(ReadError::MissingIndex)?;
        Ok(Indexed { index: new_index, content: content.get().to_owned() })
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
