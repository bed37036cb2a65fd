//! How the programs talk to the agents: over the HTTP API in the same process, and over DNS on TCP.

use std::time::Duration;

use bytes::Bytes;
use hickory_proto::op::ResponseCode;
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::Value;

use herald_dns_client::{DnsQueryError, send_query};
use herald_http_client::{HttpResponse, Method, RequestError, require_ok};
use herald_types::Transport;

use crate::cluster::PRIMARY;
use crate::world::{MANAGEMENT_TOKEN, World, dns_address};

/// A request is given up after this time. It is longer than the agents' own timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const DNS_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a request has no usable response. Unless it says otherwise, a write may have taken effect.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// Nothing was sent.
    #[error("the agent is not running")]
    NotRunning,
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Dns(#[from] DnsQueryError),
    #[error("DNS answers {0}")]
    DnsFailure(ResponseCode),
}

impl CallError {
    /// Returns whether the agent has responded with `expected`.
    pub(crate) fn has_status(&self, expected: StatusCode) -> bool {
        matches!(self, Self::Request(RequestError::Status { status, .. }) if *status == expected)
    }
}

/// A client of one agent.
#[derive(Clone)]
pub(crate) struct Client<'a> {
    pub(crate) agent: usize,
    pub(crate) token: &'a str,
    /// The datacenter that requests and lookups are for, except those about the agent itself.
    pub(crate) datacenter: &'static str,
    pub(crate) timeout: Duration,
    world: &'a World,
}

impl<'a> Client<'a> {
    /// Creates a client of the primary datacenter that has the management token.
    pub(crate) fn new(world: &'a World, agent: usize) -> Self {
        Self {
            agent,
            token: MANAGEMENT_TOKEN,
            datacenter: PRIMARY,
            timeout: REQUEST_TIMEOUT,
            world,
        }
    }

    /// Like [`Client::new`], for a random agent.
    pub(crate) fn of_any_agent(world: &'a World) -> Self {
        Self::new(world, world.random_agent())
    }

    /// Like [`Client::new`], for the first agent that has no permanent fault.
    pub(crate) fn of_live_agent(world: &'a World) -> Self {
        Self::new(world, world.live_agents()[0])
    }

    /// Like [`Client::new`], for the agent's own datacenter.
    pub(crate) fn local(world: &'a World, agent: usize) -> Self {
        Self { datacenter: world.cluster.datacenter(agent), ..Self::new(world, agent) }
    }

    /// Returns the agent's node name.
    pub(crate) fn name(&self) -> String {
        self.world.cluster.name(self.agent)
    }

    /// Sends a GET, and decodes the response.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CallError> {
        let response = self.send(Method::GET, path, Bytes::new()).await?;
        Ok(decode(&require_ok(response)?))
    }

    /// Sends a PUT with `body`, or without a body if that is null.
    pub(crate) async fn put(&self, path: &str, body: &Value) -> Result<HttpResponse, CallError> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        Ok(require_ok(self.send(Method::PUT, path, body).await?)?)
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), CallError> {
        require_ok(self.send(Method::DELETE, path, Bytes::new()).await?)?;
        Ok(())
    }

    /// Sends a request, and returns the response whatever its status.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<HttpResponse, CallError> {
        let http = self.world.state().agents[self.agent].http.clone();
        let mut http = http.ok_or(CallError::NotRunning)?.with_token(Some(self.token));
        http.timeout = self.timeout;

        let path = &self.with_datacenter(path);
        let started = self.world.now();
        let result = http.send(method.clone(), path, body).await;
        self.world.trace((path, result.as_ref().ok().map(|response| response.status)));
        let took = self.world.now().saturating_sub(started);
        match &result {
            Ok(response) => tracing::debug!(
                "{method} {path} at {} after {took:?}: {} {:.300}",
                self.name(),
                response.status.as_u16(),
                response.text().trim_end().escape_debug().to_string()
            ),
            Err(error) => tracing::debug!("at {} after {took:?}: {error}", self.name()),
        }
        Ok(result?)
    }

    fn with_datacenter(&self, path: &str) -> String {
        if self.datacenter == self.world.cluster.datacenter(self.agent)
            || path.starts_with("/v1/agent/")
        {
            return path.to_owned();
        }
        let separator = if path.contains('?') { '&' } else { '?' };
        format!("{path}{separator}dc={}", self.datacenter)
    }

    /// Looks up a service, and returns the ports of its instances in ascending order. The list is
    /// empty if the agent denies the name.
    pub(crate) async fn lookup(&self, service: &str) -> Result<Vec<u16>, CallError> {
        let question = format!("{service}.service.{}.consul SRV", self.datacenter)
            .parse()
            .expect("the name is valid");
        let server = dns_address(self.agent);
        let answer = send_query(server, Transport::Tcp, &question, DNS_TIMEOUT).await?;
        self.world.trace(answer.ports());
        tracing::debug!("{service} at {}: {} {:?}", self.name(), answer.code(), answer.ports());
        match answer.code() {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(answer.ports()),
            code => Err(CallError::DnsFailure(code)),
        }
    }
}

/// Decodes the body of a response.
///
/// # Panics
/// The body is not what the API promises, which fails the run.
pub(crate) fn decode<T: DeserializeOwned>(response: &HttpResponse) -> T {
    serde_json::from_slice(&response.body)
        .unwrap_or_else(|error| panic!("unexpected response {:?}: {error}", response.text()))
}
