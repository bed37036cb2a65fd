//! Passes a check to the runner for its type.

use std::time::Duration;

use herald_types::Status;
use herald_types::excerpt::truncate_lossy;

use super::alias::AliasResolver;
use super::deadline::Deadline;
use super::secrets::Secrets;
use super::tls::{Alpn, TlsOptions};
use super::{
    CheckOrigin, CheckRunner, RunContext, alias, docker, grpc, http, http2, report, script, tcp,
    udp,
};
use crate::{CheckKind, CheckResult, HttpCheck, Schedule};

/// Maximum size of a failure message.
const MAX_FAILURE_BYTES: usize = 4_096;

/// Why a run has failed, which makes the check critical.
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error(transparent)]
    Http(#[from] http::HttpError),
    #[error(transparent)]
    Tcp(#[from] tcp::TcpError),
    #[error(transparent)]
    Udp(#[from] udp::UdpError),
    #[error(transparent)]
    Grpc(#[from] grpc::GrpcError),
    #[error(transparent)]
    Ping(#[from] http2::PingError),
    #[error(transparent)]
    Script(#[from] script::ScriptError),
    #[error(transparent)]
    OsService(#[from] script::OsServiceError),
    #[error(transparent)]
    Docker(#[from] docker::DockerError),
    #[error(transparent)]
    Alias(#[from] alias::AliasError),
    #[error("this check does not run")]
    NotRunnable,
}

impl CheckRunner {
    /// Sends the request that `http` describes, as an HTTP check would. This is for callers that
    /// are not checks, such as webhooks. Returns the result that a check would have, except that
    /// the output also masks the URL's path, unless the path is too short to be a secret. The
    /// result is passing only after a response with a 2xx status within `timeout`.
    pub async fn request(&self, http: &HttpCheck, timeout: Duration) -> CheckResult {
        let run = RunContext {
            runner: self,
            deadline: Deadline::after(timeout),
            max_output_bytes: MAX_FAILURE_BYTES,
            origin: CheckOrigin::File,
        };
        // Reusing the HTTP check's code also blocks link-local and cloud metadata addresses, and
        // restricts redirects to the same host and port.
        let outcome = http::run(run, http).await;
        let secrets = Secrets::of_webhook(http);
        match outcome {
            Ok(result) => report(result.status, secrets.mask(&result.output)),
            Err(failure) => report(Status::Critical, secrets.mask(&failure.to_string())),
        }
    }

    /// Executes one run of a check, retaining at most `max_output_bytes` of the peer's output.
    /// `resolver` looks up the target of an alias.
    ///
    /// TTL and maintenance checks never run; passing one here yields a critical result.
    pub async fn run(
        &self,
        kind: &CheckKind,
        origin: CheckOrigin<'_>,
        max_output_bytes: usize,
        resolver: &impl AliasResolver,
    ) -> CheckResult {
        // Box the future, or its 16 kB would become part of every caller's future.
        let outcome = Box::pin(self.dispatch(kind, origin, max_output_bytes, resolver)).await;
        let secrets = Secrets::of(kind);
        match outcome {
            Ok(result) => report(result.status, secrets.mask(&result.output)),
            Err(failure) => {
                // A failure message may quote the peer, so it can have any length. Truncate it.
                let masked = secrets.mask(&failure.to_string());
                let output = truncate_lossy(masked.as_bytes(), MAX_FAILURE_BYTES);
                report(Status::Critical, output)
            }
        }
    }

    /// Calls the runner for `kind`.
    async fn dispatch(
        &self,
        kind: &CheckKind,
        origin: CheckOrigin<'_>,
        max_output_bytes: usize,
        resolver: &impl AliasResolver,
    ) -> Result<CheckResult, RunError> {
        let context = |schedule: &Schedule| RunContext {
            runner: self,
            deadline: Deadline::after(schedule.timeout),
            max_output_bytes,
            origin,
        };
        let result = match kind {
            CheckKind::Http(schedule, check) => http::run(context(schedule), check).await?,
            CheckKind::Tcp { schedule, target, tls, tls_skip_verify, tls_server_name } => {
                let tls_options = TlsOptions::new(*tls_skip_verify, tls_server_name, Alpn::Any);
                tcp::run(context(schedule), target, tls.then_some(tls_options)).await?
            }
            CheckKind::Udp(schedule, target) => udp::run(context(schedule), target).await?,
            CheckKind::Grpc { schedule, target, tls, tls_skip_verify, tls_server_name } => {
                let tls_options = TlsOptions::new(*tls_skip_verify, tls_server_name, Alpn::Http2);
                grpc::run(context(schedule), target, tls.then_some(tls_options)).await?
            }
            CheckKind::H2Ping { schedule, target, tls, tls_skip_verify, tls_server_name } => {
                let tls_options = TlsOptions::new(*tls_skip_verify, tls_server_name, Alpn::Http2);
                http2::ping(context(schedule), target, tls.then_some(tls_options)).await?
            }
            CheckKind::Script(schedule, args) => script::run(context(schedule), args).await?,
            CheckKind::OsService(schedule, name) => {
                script::os_service(context(schedule), name).await?
            }
            CheckKind::Docker { schedule, container, args, .. } => {
                docker::run(context(schedule), container, args).await?
            }
            CheckKind::Alias { node, service } => {
                alias::run(resolver, node, service, max_output_bytes).await?
            }
            CheckKind::Ttl(_) | CheckKind::Maintenance => return Err(RunError::NotRunnable),
        };
        Ok(result)
    }
}
