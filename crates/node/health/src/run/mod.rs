//! Check runners, one per check type. Each executes one run and returns its result.
//!
//! A run never panics, uses bounded memory whatever the peer sends, and finishes within the check's
//! timeout. Dropping a run's future cancels the run immediately and kills any process that it
//! spawned. Each runner has its own error type, whose message becomes the check's output.
//!
//! Messages follow Consul's wording where operators' tools may match the text.

mod address_filter;
mod alias;
mod deadline;
mod dial;
mod dispatch;
mod docker;
mod grpc;
mod http;
mod http2;
mod script;
mod secrets;
mod tcp;
mod tls;
mod udp;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::net::TcpStream;

use herald_http_client::Target;
use herald_runtime::stream::IoStream;
use herald_types::{Address, Network, Status};

use super::CheckResult;
use super::subprocess::Restrictions;

pub use self::alias::{AliasResolver, AliasTarget, AliasedCheck, UnknownTarget};
use self::deadline::Deadline;
use self::dial::{DialError, Dialer};
pub use self::http::HttpCheckError;
pub use self::secrets::Secrets;
pub use self::tls::{AgentTls, TrustRoots};
use self::tls::{CheckTls, HandshakeError, TlsOptions};

/// Host-specific settings of the runners.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct RunnerConfig {
    /// Socket of the container engine. Default `/var/run/docker.sock`.
    #[default("/var/run/docker.sock")]
    pub docker_socket: PathBuf,
    /// The trusted certificate authorities. Default: those of the system.
    #[default(TrustRoots::System)]
    pub roots: TrustRoots,
}

/// Executes runs of checks, and holds what the runs share: the trusted certificates and the limit
/// on concurrent host name lookups.
#[derive(Debug)]
pub struct CheckRunner {
    dialer: Dialer,
    tls: CheckTls,
    docker_socket: PathBuf,
    restrictions: ArcSwap<Restrictions>,
}

/// Who defined a check, which decides what its output may reveal.
#[derive(Clone, Copy, Debug)]
pub enum CheckOrigin<'a> {
    /// The operator, in a configuration file.
    File,
    /// A client of the HTTP API.
    Api {
        /// The address of the check's service, if it has one.
        service_address: Option<&'a Address>,
    },
}

/// The shared resources and the limits of one run.
#[derive(Clone, Copy)]
struct RunContext<'a> {
    runner: &'a CheckRunner,
    deadline: Deadline,
    /// Maximum bytes of the peer's output that are retained.
    max_output_bytes: usize,
    origin: CheckOrigin<'a>,
}

/// The peer did not respond within this timeout.
#[derive(Debug, thiserror::Error)]
#[error("no answer within {0:?}")]
struct NoAnswer(Duration);

impl RunContext<'_> {
    /// Connects to `target`, over TLS if `tls_options` is given. If the TLS handshake times out,
    /// `on_timeout` builds the error.
    async fn connect<E: From<DialError> + From<HandshakeError>>(
        self,
        target: &Target,
        tls_options: Option<TlsOptions<'_>>,
        on_timeout: impl FnOnce(Duration) -> E,
    ) -> Result<Box<dyn IoStream>, E> {
        let stream = self.runner.dialer.connect(target, self.deadline).await?;
        self.start_tls(stream, target, tls_options, on_timeout).await
    }

    /// The second half of [`RunContext::connect`], for a `stream` that is connected to `target`.
    async fn start_tls<E: From<HandshakeError>>(
        self,
        stream: TcpStream,
        target: &Target,
        tls_options: Option<TlsOptions<'_>>,
        on_timeout: impl FnOnce(Duration) -> E,
    ) -> Result<Box<dyn IoStream>, E> {
        let Some(tls_options) = tls_options else {
            return Ok(Box::new(stream));
        };
        let handshake = self.runner.tls.handshake(stream, &target.host, tls_options);
        let stream = self.deadline.within_or_else(handshake, on_timeout).await?;
        Ok(Box::new(stream))
    }

    /// Returns whether the check's output may quote what `target` sends on `stream`. A check from a
    /// file always may. A check from the API may quote only its own service, this host and the
    /// allowed networks. Without this rule, anyone who can register a check could read any web page
    /// that this machine can reach.
    fn may_quote(self, target: &Target, stream: &TcpStream) -> bool {
        let CheckOrigin::Api { service_address } = self.origin else {
            return true;
        };
        // Use the connected address, because a name may resolve differently each time.
        let Ok(peer_address) = stream.peer_addr() else {
            return false;
        };
        let peer = peer_address.ip().to_canonical();
        let is_service = |address: &Address| match address.ip() {
            Some(ip) => ip.to_canonical() == peer,
            None => address.to_string().eq_ignore_ascii_case(&target.host),
        };
        service_address.is_some_and(is_service) || self.runner.dialer.filter.is_trusted(peer)
    }

    /// Awaits the peer's response until the deadline.
    async fn await_response<T>(self, work: impl Future<Output = T>) -> Result<T, NoAnswer> {
        self.deadline.within(work).await.ok_or(NoAnswer(self.deadline.timeout))
    }
}

impl CheckRunner {
    /// Creates a runner.
    pub fn new(config: RunnerConfig) -> Self {
        Self {
            dialer: Dialer::default(),
            tls: CheckTls::new(config.roots),
            docker_socket: config.docker_socket,
            restrictions: ArcSwap::default(),
        }
    }

    /// Sets the networks that checks may always reach and quote. Link-local addresses and cloud
    /// metadata services are blocked unless they are in one of these networks.
    pub fn set_allowed_networks(&self, networks: Vec<Network>) {
        self.dialer.filter.set_allowed(networks);
    }

    /// Sets the agent's certificate and CAs for checks to use. With `None`, checks present no
    /// certificate and trust the configured [`TrustRoots`].
    pub fn set_agent_tls(&self, agent: Option<AgentTls>) {
        self.tls.agent.store(agent.map(Arc::new));
    }

    /// Sets the environment and the user of the programs that checks run.
    pub fn set_restrictions(&self, restrictions: Restrictions) {
        self.restrictions.store(restrictions.into());
    }
}

fn passing(output: impl Into<Box<str>>) -> CheckResult {
    report(Status::Passing, output)
}

fn report(status: Status, output: impl Into<Box<str>>) -> CheckResult {
    CheckResult { status, output: output.into() }
}
