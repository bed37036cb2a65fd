//! Calls the endpoints below `/v1/acl/`, and finds objects by ID, ID prefix or name.

use anyhow::{Context, Result, bail, ensure};
use itertools::Itertools as _;
use serde_json::Value;

use herald_acl::object::{ANONYMOUS_ID, is_uuid};
use herald_client::refusal::Refusal;
use herald_http_client::{HttpClient, Method, RequestError, encode};

use super::kind::{AUTH_METHOD, Kind, POLICY, ROLE, TOKEN};
use super::layout::Layout;
use crate::cli::block_on;
use crate::cli::connection::{ConnectionFlags, ReadFlags, with_query};
use crate::cli::text::items;

/// Flags that select the agent and the datacenter.
#[derive(Debug, clap::Args)]
pub(super) struct AclFlags {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
}

/// A blocking client for the ACL endpoints of one datacenter.
pub(super) struct AclClient {
    http: HttpClient,
    /// The encoded query parameters that every request has.
    parameters: Vec<String>,
}

/// How the user refers to an object.
#[derive(Clone, Copy, derive_more::Display)]
pub(super) enum Key<'a> {
    /// An ID, or a unique prefix of one.
    #[display("ID {_0}")]
    Id(&'a str),
    #[display("name {_0}")]
    Name(&'a str),
}

impl AclFlags {
    pub(super) fn client(&self) -> Result<AclClient> {
        Ok(AclClient { http: self.connection.client()?, parameters: self.read.parameters() })
    }

    /// Builds a client that sends `token`, and ignores the token flags and variables.
    pub(super) fn client_with_token(&self, token: Option<String>) -> Result<AclClient> {
        Ok(AclClient {
            http: self.connection.client_with_token(token)?,
            parameters: self.read.parameters(),
        })
    }
}

impl AclClient {
    /// Adds encoded query parameters to every request.
    pub(super) fn with_parameters(mut self, parameters: Vec<String>) -> Self {
        self.parameters.extend(parameters);
        self
    }

    /// Sends `body`, or no body if it is null. Returns null for an empty response.
    pub(super) fn send(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        let path = with_query(&format!("/v1/acl/{path}"), &self.parameters);
        let response = block_on(self.http.send_json(method, &path, body))??;
        if response.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&response.body).context("cannot decode the response")
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        self.send(Method::GET, path, &Value::Null)
    }

    /// Writes an object. First replaces each ID prefix in its links (its references to policies and
    /// roles) with the whole ID.
    pub(super) fn put(&self, path: &str, mut object: Value) -> Result<Value> {
        for (list, kind) in [("Policies", POLICY), ("Roles", ROLE)] {
            let Some(links) = object.get_mut(list).and_then(Value::as_array_mut) else {
                continue;
            };
            for link in links {
                if let Some(Value::String(id)) = link.get_mut("ID") {
                    *id = self.complete_id(&kind, id)?;
                }
            }
        }
        self.send(Method::PUT, path, &object)
    }

    pub(super) fn list(&self, kind: &Kind) -> Result<Value> {
        self.get(kind.list_path)
            .with_context(|| format!("Failed to retrieve the {} list", kind.noun))
    }

    /// Reads an object. Returns `None` if it does not exist.
    pub(super) fn find(&self, kind: &Kind, key: Key<'_>) -> Result<Option<Value>> {
        let subpath = match key {
            Key::Id(prefix) => encode(&self.complete_id(kind, prefix)?),
            // An auth method is identified by its name.
            Key::Name(name) if kind.path == AUTH_METHOD.path => encode(name),
            Key::Name(name) => format!("name/{}", encode(name)),
        };
        match self.get(&format!("{}/{subpath}", kind.path)) {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.downcast_ref().is_some_and(is_missing) => Ok(None),
            Err(error) => Err(error.context(format!("Error reading the {}", kind.noun))),
        }
    }

    /// Returns the only ID that starts with `prefix`. A whole ID is returned without a request.
    pub(super) fn complete_id(&self, kind: &Kind, prefix: &str) -> Result<String> {
        let noun = kind.noun;
        let prefix = prefix.to_ascii_lowercase();
        // An unset shell variable gives an empty prefix, which matches every ID. If there is only
        // one object, that prefix would select it.
        ensure!(!prefix.is_empty(), "The {noun} ID is empty");
        if is_uuid(&prefix) {
            return Ok(prefix);
        }
        if prefix == "anonymous" && kind.path == TOKEN.path {
            return Ok(ANONYMOUS_ID.to_owned());
        }

        let list = self.list(kind)?;
        let layouts: Vec<Layout> =
            items(&list).iter().map(|object| kind.layout(object)).try_collect()?;
        let ids = layouts.iter().map(|layout| &layout.id);
        match ids.filter(|id| id.starts_with(&prefix)).at_most_one() {
            Ok(Some(id)) => Ok(id.clone()),
            Ok(None) => bail!("No such {noun} ID with prefix: {prefix}"),
            Err(_) => bail!("Partial {noun} ID is not unique: {prefix}"),
        }
    }
}

/// Returns whether a read failed because the object does not exist.
fn is_missing(error: &RequestError) -> bool {
    let is_not_found =
        matches!(error, RequestError::Status { status, .. } if status.as_u16() == 404);
    // The API answers a read of a missing token with 403, as if the caller's own token were
    // unknown.
    is_not_found || Refusal::of(error) == Some(Refusal::NoSuchToken)
}
