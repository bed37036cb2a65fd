//! Check runners, one per check type. Each executes one run and returns its result.
//!
//! A run never panics, uses bounded memory whatever the peer sends, and finishes within the check's
//! timeout. Dropping it cancels it immediately and kills any process it spawned. Errors are
//! strings, since they only become the check's output.
//!
//! Messages follow Consul's wording where operators match on it.

mod alias;
mod dial;
mod docker;
mod grpc;
mod guard;
mod http;
mod http2;
mod program;
mod tcp;
mod tls;
mod udp;

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use herald_base::clock;
use herald_client::address::Target;
use herald_client::exchange::Stream;
use herald_types::excerpt::text;
use herald_types::{Network, Status};

use super::{Http, Mechanism, Report, Schedule};

pub use self::alias::{AliasTarget, FollowedCheck, Probe};
use self::dial::Dialer;
pub use self::tls::Roots;
use self::tls::{Protocol, Security, Tls};

/// Maximum size of a failure message.
const FAILURE_OCTETS_MAX: usize = 4_096;

/// Host-specific settings of the runners.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct RunnerConfig {
    /// Socket of the container engine. Default `/var/run/docker.sock`.
    #[default("/var/run/docker.sock")]
    pub docker_socket: PathBuf,
    /// The trusted certificate authorities. Default: those of the system.
    #[default(Roots::System)]
    pub roots: Roots,
}

/// Executes check runs, and holds what they share: trusted certificates and the limit on name
/// lookups.
#[derive(Debug)]
pub struct Runner {
    dialer: Dialer,
    tls: Tls,
    docker_socket: PathBuf,
}

/// The deadline of a run.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: Instant,
    limit: Duration,
}

impl Deadline {
    fn after(limit: Duration) -> Self {
        // Cap the timeout at a day, so that the addition cannot overflow.
        let longest = Duration::from_secs(86_400);
        Self {
            at: clock::now() + limit.min(longest),
            limit,
        }
    }

    /// Awaits `work`. Returns `None` if the deadline passes first.
    async fn within<T>(self, work: impl Future<Output = T>) -> Option<T> {
        tokio::time::timeout_at(self.at, work).await.ok()
    }

    /// Awaits `work`. If the deadline passes first, fails with the message from `on_timeout`.
    async fn or_late<T>(
        self,
        work: impl Future<Output = Result<T, String>>,
        late: impl FnOnce(Duration) -> String,
    ) -> Result<T, String> {
        let limit = self.limit;
        self.within(work).await.unwrap_or_else(|| Err(late(limit)))
    }
}

/// The shared resources and the limits of one run.
#[derive(Clone, Copy)]
struct Run<'a> {
    runner: &'a Runner,
    deadline: Deadline,
    /// Maximum bytes of the peer's output that are retained.
    octets_max: usize,
}

/// The result of a run, or the failure message that makes the check critical.
type Outcome = Result<Report, String>;

impl Run<'_> {
    /// Connects to `target`, over TLS if `security` is given. `on_timeout` builds the error for a
    /// handshake timeout.
    async fn connect(
        self,
        target: &Target,
        security: Option<Security<'_>>,
        late: impl FnOnce(Duration) -> String,
    ) -> Result<Box<dyn Stream>, String> {
        let stream = self.runner.dialer.connect(target, self.deadline).await?;
        let Some(security) = security else {
            return Ok(Box::new(stream));
        };
        let secured = self.runner.tls.secure(stream, &target.host, security);
        Ok(Box::new(self.deadline.or_late(secured, late).await?))
    }

    /// Awaits the peer's response until the deadline.
    async fn answer<T>(self, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let late = |limit| format!("no answer within {limit:?}");
        self.deadline.or_late(work, late).await
    }
}

impl Runner {
    /// Creates a runner.
    pub fn new(config: RunnerConfig) -> Self {
        Self {
            dialer: Dialer::new(),
            tls: Tls::new(config.roots),
            docker_socket: config.docker_socket,
        }
    }

    /// Sets the networks that checks may reach even if they are link-local or host cloud metadata
    /// services, which are otherwise blocked.
    pub fn allow(&self, networks: Vec<Network>) {
        self.dialer.guard.allow(networks);
    }

    /// Sends the request `http` as a check would, for callers other than checks.
    ///
    /// # Errors
    /// No response within `timeout`, or a status other than 2xx.
    pub async fn request(&self, http: &Http, limit: Duration) -> Result<Box<str>, Box<str>> {
        let run = Run {
            runner: self,
            deadline: Deadline::after(limit),
            octets_max: FAILURE_OCTETS_MAX,
        };
        let report = http::run(run, http).await?;
        match report.status {
            Status::Passing => Ok(report.output),
            _ => Err(report.output),
        }
    }

    /// Executes one run of a check, retaining at most `max_output_bytes` of the peer's output.
    /// `resolver` looks up the target of an alias.
    ///
    /// TTL and maintenance checks never run; passing one here yields a critical result.
    pub async fn run(
        &self,
        mechanism: &Mechanism,
        octets_max: usize,
        probe: &impl Probe,
    ) -> Report {
        let run = |schedule: &Schedule| Run {
            runner: self,
            deadline: Deadline::after(schedule.timeout),
            octets_max,
        };
        let outcome = match mechanism {
            Mechanism::Http(schedule, check) => http::run(run(schedule), check).await,
            Mechanism::Tcp {
                schedule,
                target,
                tls,
                tls_skip_verify,
                tls_server_name,
            } => {
                let security = Security::new(*tls_skip_verify, tls_server_name, Protocol::Any);
                tcp::run(run(schedule), target, tls.then_some(security)).await
            }
            Mechanism::Udp(schedule, target) => udp::run(run(schedule), target).await,
            Mechanism::Grpc {
                schedule,
                target,
                tls,
                tls_skip_verify,
                tls_server_name,
            } => {
                let security = Security::new(*tls_skip_verify, tls_server_name, Protocol::Http2);
                grpc::run(run(schedule), target, tls.then_some(security)).await
            }
            Mechanism::H2Ping {
                schedule,
                target,
                tls,
                tls_skip_verify,
            } => {
                let security = Security::new(*tls_skip_verify, "", Protocol::Http2);
                http2::ping(run(schedule), target, tls.then_some(security)).await
            }
            Mechanism::Script(schedule, args) => program::run(run(schedule), args).await,
            Mechanism::OsService(schedule, name) => program::os_service(run(schedule), name).await,
            Mechanism::Docker {
                schedule,
                container,
                args,
                ..
            } => docker::run(run(schedule), container, args).await,
            Mechanism::Alias { node, service } => {
                alias::run(probe, node, service, octets_max).await
            }
            Mechanism::Ttl(_) | Mechanism::Maintenance => Err("this check does not run".to_owned()),
        };
        // A failure message may quote the peer, so truncate it.
        outcome.unwrap_or_else(|failure| {
            let output = text(failure.as_bytes(), FAILURE_OCTETS_MAX);
            report(Status::Critical, output)
        })
    }
}

fn passing(output: impl Into<Box<str>>) -> Report {
    report(Status::Passing, output)
}

fn report(status: Status, output: impl Into<Box<str>>) -> Report {
    Report {
        status,
        output: output.into(),
    }
}
