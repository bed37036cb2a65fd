//! Runners: one for each type of check. Each carries out one run and says how it went.
//!
//! A run never panics, holds a bounded amount of memory whatever its peer sends, and ends within
//! the time that the check allows. Dropping it ends it at once, with every program it started. What
//! goes wrong is a text, since all that becomes of it is the check's output.
//!
//! Wording follows the reference where its operators match on it.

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

/// Octets of a text that says why a run failed.
const FAILURE_OCTETS_MAX: usize = 4_096;

/// Where runners find what they need on this machine.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct RunnerConfig {
    /// Socket of the container engine. Default `/var/run/docker.sock`.
    #[default("/var/run/docker.sock")]
    pub docker_socket: PathBuf,
    /// The trusted certificate authorities. Default: those of the system.
    #[default(Roots::System)]
    pub roots: Roots,
}

/// Carries out runs. What they share (trusted certificates, the bound of name lookups) is here.
#[derive(Debug)]
pub struct Runner {
    dialer: Dialer,
    tls: Tls,
    docker_socket: PathBuf,
}

/// When a run must have ended.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: Instant,
    limit: Duration,
}

impl Deadline {
    fn after(limit: Duration) -> Self {
        // A limit beyond the clock is as good as a day.
        let longest = Duration::from_secs(86_400);
        Self {
            at: clock::now() + limit.min(longest),
            limit,
        }
    }

    /// The result of `work`, or `None` where it has none in time.
    async fn within<T>(self, work: impl Future<Output = T>) -> Option<T> {
        tokio::time::timeout_at(self.at, work).await.ok()
    }

    /// Awaits `work`, which fails with a text; `late` words the failure after the deadline.
    async fn or_late<T>(
        self,
        work: impl Future<Output = Result<T, String>>,
        late: impl FnOnce(Duration) -> String,
    ) -> Result<T, String> {
        let limit = self.limit;
        self.within(work).await.unwrap_or_else(|| Err(late(limit)))
    }
}

/// The means and the bounds of one run.
#[derive(Clone, Copy)]
struct Run<'a> {
    runner: &'a Runner,
    deadline: Deadline,
    /// Most octets of the peer's output that are kept.
    octets_max: usize,
}

/// The report of a run, or the failure that makes it critical.
type Outcome = Result<Report, String>;

impl Run<'_> {
    /// Connects to `target`, over TLS where there is `security`. `late` words a late handshake.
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

    /// Awaits the peer's answer until the deadline.
    async fn answer<T>(self, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let late = |limit| format!("no answer within {limit:?}");
        self.deadline.or_late(work, late).await
    }
}

impl Runner {
    /// A runner.
    pub fn new(config: RunnerConfig) -> Self {
        Self {
            dialer: Dialer::new(),
            tls: Tls::new(config.roots),
            docker_socket: config.docker_socket,
        }
    }

    /// Opens `networks` to checks, also where they are link-local or have metadata services of
    /// clouds, which are closed otherwise. Replaces those of before.
    pub fn allow(&self, networks: Vec<Network>) {
        self.dialer.guard.allow(networks);
    }

    /// Sends the request of `http` as a check would, for a caller that is no check.
    ///
    /// # Errors
    /// No answer within `limit`, or none with a status of 2xx.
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

    /// Carries out one run of a check. At most `octets_max` octets of what the peer says are kept.
    /// `probe` looks up what an alias follows.
    ///
    /// TTL and maintenance checks never run; given here, they are critical.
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
        // A failure may quote what the peer has sent, so it is cut.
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
