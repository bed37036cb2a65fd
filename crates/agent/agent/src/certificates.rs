//! Maintains the agent's TLS at run time: loads renewed files, exports when the certificates
//! expire, and logs the servers whose TLS settings do not fit this agent's.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use herald_api::{Problem, ProblemKind, Problems};
use herald_config::Config;
use herald_gossip::pool::Pool;
use herald_gossip::tags::{Incoming, Outgoing, TlsMode};
use herald_runtime::clock::{self, Utc};
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_tls::{FileVersions, Protocol, Tls};
use herald_types::MemberStatus;

/// Interval at which the TLS files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A certificate becomes a problem at most this long before it expires.
const MAX_EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 86_400);

metrics! {
    /// Metrics of the agent's TLS files.
    struct TlsMetrics {
        expiry: Gauge[protocol] = "tls_certificate_expiry_timestamp_seconds",
            "When the agent's certificate or an intermediate that it needs expires, in seconds since the Unix epoch";
        authority_expiry: Gauge[protocol] = "tls_ca_expiry_timestamp_seconds",
            "When the CA of the agent's certificate expires, or else the last of its CAs, in seconds since the Unix epoch";
        failures: Counter[protocol] = "tls_renewals_failed",
            "Changes of the TLS files that could not be loaded, so that the old files stayed in use";
    }
}

/// Starts the tasks that watch the TLS files and the TLS settings of the servers in `lan`.
pub(super) fn start(config: &Config, lan: Option<&Pool>, metrics: &Metrics, tasks: &Tasks) {
    let metrics = TlsMetrics::new(metrics);
    for (protocol, tls) in config.certificates.clone() {
        let problems = config.api.problems.clone();
        tasks.spawn_named("tls-files", watch_files(protocol, tls, problems, metrics.clone()));
    }
    if let Some(lan) = lan {
        tasks.spawn_named("tls-mismatches", log_mismatches(tls_mode(config), lan.clone()));
    }
}

/// Returns how this agent uses TLS for RPC, as it advertises in gossip.
pub(super) fn tls_mode(config: &Config) -> TlsMode {
    let tls = config.tls.rpc();
    let incoming = match (tls.accepts_tls(), tls.verify_incoming) {
        (false, _) => Incoming::Plain,
        (true, false) => Incoming::Optional,
        (true, true) => Incoming::Mutual,
    };
    let outgoing = match (tls.verifies_servers(), &tls.cert_file) {
        (false, _) => Outgoing::Plain,
        (true, None) => Outgoing::Anonymous,
        (true, Some(_)) => Outgoing::Mutual,
    };
    // Only a server accepts connections.
    TlsMode { outgoing, incoming: config.identity.server.then_some(incoming) }
}

/// Loads the files of `tls` again whenever they have changed.
async fn watch_files(protocol: Protocol, tls: Tls, problems: Problems, metrics: TlsMetrics) {
    let label: &str = protocol.into();
    // Export the counter from 0, so that an alert on its increase sees the first failure.
    let failures = metrics.failures.with([label]).clone();
    // The versions of the files at the previous poll, or `None` if the files were unchanged then.
    let mut previous: Option<FileVersions> = None;
    // The versions that last failed to load. The same failure is logged and counted only once.
    let mut failed = None;
    let mut load_problem = None;
    loop {
        // A reload can replace the certificate too, so set this on every poll.
        if let Some(expiry) = tls.expiry() {
            metrics.expiry.with([label]).set(expiry);
        }
        if let Some(expiry) = tls.authority_expiry() {
            metrics.authority_expiry.with([label]).set(expiry);
        }
        let expiring = expiry_problems(label, &tls);
        problems.set(protocol.section(), expiring.into_iter().chain(load_problem.clone()));

        tokio::time::sleep(POLL_INTERVAL).await;
        let changed = with_blocking_io(&tls, Tls::changed_files).await.flatten();
        // A certificate and its key are written one after the other, so wait until two polls have
        // seen the same files.
        let is_settled = changed.is_some() && changed == previous;
        if changed.is_none() {
            load_problem = None;
        }
        previous = changed;
        if !is_settled {
            continue;
        }

        match with_blocking_io(&tls, Tls::read_again).await {
            Some(Ok(renewal)) => {
                renewal.apply();
                tracing::info!("loaded the changed TLS files for {label}");
            }
            // Every poll tries these files again, because a certificate may not be valid yet.
            Some(Err(error)) if previous != failed => {
                failed.clone_from(&previous);
                failures.inc();
                let text = format!(
                    "cannot load the changed TLS files for {label}, the old ones stay in use: {error}"
                );
                tracing::error!("{text}");
                load_problem = Some(ProblemKind::Certificate.problem(&text));
            }
            Some(Err(_)) | None => {}
        }
    }
}

/// Returns a problem for the certificate of `tls`, and one for its CA, if they are about to expire.
fn expiry_problems(label: &str, tls: &Tls) -> Vec<Problem> {
    let now = clock::since_epoch();
    let mut problems = Vec::new();
    if let Some(expiry) = tls.expiry()
        // This saves parsing the certificate, for most of its life.
        && describe_expiry(expiry, MAX_EXPIRY_NOTICE, now).is_some()
        && let Some(when) = describe_expiry(expiry, expiry_notice(tls), now)
    {
        let text = format!("its certificate for {label} {when}");
        problems.push(ProblemKind::Certificate.problem(&text));
    }
    if let Some(expiry) = tls.authority_expiry()
        && let Some(when) = describe_expiry(expiry, MAX_EXPIRY_NOTICE, now)
    {
        problems.push(ProblemKind::Certificate.problem(&format!("its CA for {label} {when}")));
    }
    problems
}

/// Returns a tenth of the certificate's lifetime. A short-lived certificate is always close to its
/// expiry, but whatever renews it does so earlier than that.
fn expiry_notice(tls: &Tls) -> Duration {
    let lifetime = tls.identity().and_then(|identity| herald_pki::lifetime(identity.cert.first()?));
    lifetime.map_or(MAX_EXPIRY_NOTICE, |lifetime| lifetime / 10)
}

/// Describes an `expiry`, in seconds since the Unix epoch, unless it is more than `notice` away.
fn describe_expiry(expiry: i64, notice: Duration, now: Duration) -> Option<String> {
    let expiry = Duration::from_secs(expiry.try_into().unwrap_or(0));
    match expiry.checked_sub(now) {
        None => Some("has expired".to_owned()),
        Some(left) if left <= notice => Some(format!("expires at {}", Utc::new(expiry))),
        Some(_) => None,
    }
}

/// Calls `call` on a thread that may block. Returns `None` if the runtime is shutting down.
async fn with_blocking_io<T: Send + 'static>(tls: &Tls, call: fn(&Tls) -> T) -> Option<T> {
    let tls = tls.clone();
    spawn_blocking(move || call(&tls)).await.ok()
}

/// Logs each server that this agent cannot call because their TLS settings do not match. A server
/// that rejects a connection can only close it, so the errors of the calls do not show the cause.
async fn log_mismatches(own: TlsMode, lan: Pool) {
    let mut changed = lan.members_changed();
    let mut logged = Vec::new();
    loop {
        let current = mismatches(own, &lan);
        for text in current.iter().filter(|text| !logged.contains(*text)) {
            tracing::error!("{text}");
        }
        logged = current;
        if changed.changed().await.is_err() {
            return;
        }
    }
}

/// Describes each other alive member of `lan` whose TLS settings do not fit `own`.
fn mismatches(own: TlsMode, lan: &Pool) -> Vec<String> {
    let mut texts = Vec::new();
    for member in lan.members().iter() {
        if member.name != lan.name()
            && member.status == MemberStatus::Alive
            && let Some(theirs) = TlsMode::from_tags(&member.tags)
            && let Some(mismatch) = own.mismatch(lan.name(), &member.name, theirs)
        {
            texts.push(mismatch.to_string());
        }
    }
    texts
}
