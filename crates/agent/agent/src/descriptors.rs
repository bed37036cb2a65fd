//! The process's file descriptor limit, and how it is divided among the components.
//!
//! Each component has its own share, so that HTTP clients cannot starve DNS or the checks.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use herald_config::Config;
use herald_dns as dns;
use herald_http as http;
use herald_local as local;
use herald_rpc as rpc;

/// A component's total connection limit counts as low if it is below this. A single client address
/// could then use up all connections without exceeding the default per-address limit.
const LOW_CONNECTION_LIMIT: usize = 2_048;

/// Raises the soft descriptor limit to the hard limit. Returns the resulting limit, or `None` if
/// there is none or it is unknown.
pub(super) fn raise_limit() -> Option<usize> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    // If raising fails, work within the soft limit.
    let raised = setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok();
    usize::try_from(if raised { hard } else { soft }).ok()
}

/// Caps each component at its share of `limit` descriptors:
///
/// - HTTP connections get half, or three eighths on a server.
/// - RPC connections get a quarter on a server. Each agent of the cluster needs one connection.
/// - DNS connections get an eighth.
/// - Running health checks get an eighth. Most runs use one descriptor, and scripts use two.
///
/// The rest is for everything else. That includes queries to recursors, which get 1/64 of `limit`.
pub(super) fn apportion(
    limit: usize,
    http: &mut http::Config,
    dns: Option<&mut dns::Config>,
    rpc: Option<&mut rpc::Config>,
    checks: &mut local::Limits,
) {
    let eighth = limit / 8;
    let is_server = rpc.is_some();
    let max_http = if is_server { 3 * eighth } else { 4 * eighth };
    http.max_connections = http.max_connections.min(max_http);
    if let Some(rpc) = rpc {
        rpc.max_connections = rpc.max_connections.min(2 * eighth);
    }
    // Allow at least one concurrent check run, or no check would ever execute.
    checks.max_runs = checks.max_runs.min(eighth.max(1));
    if let Some(dns) = dns {
        dns.tcp.max_connections = dns.tcp.max_connections.min(eighth);
        // Queries to recursors get an eighth of an eighth.
        dns.slow.max_forwarded = dns.slow.max_forwarded.min((eighth / 8).max(1));
    }
}

/// If a component's total connection limit is low, caps the connections from any one client address
/// at three quarters of that total, even if a higher per-address limit is configured.
pub(super) fn cap_per_client_limits(config: &mut Config) {
    let total = config.http.max_connections;
    let per_client = &mut config.http.max_connections_per_client;
    cap_if_total_is_low(&mut per_client.remote, total);
    // The default limit for loopback addresses is so high that it needs a cap even if the total is
    // not low.
    let max_loopback = per_client.remote.max(three_quarters(total));
    per_client.loopback = per_client.loopback.min(max_loopback);

    if let Some(dns::Config { tcp, .. }) = &mut config.dns {
        cap_if_total_is_low(&mut tcp.max_client_connections, tcp.max_connections);
    }
    if let Some(rpc) = &mut config.rpc {
        cap_if_total_is_low(&mut rpc.max_conns_per_client, rpc.max_connections);
    }
}

fn cap_if_total_is_low(per_client: &mut usize, total: usize) {
    if total < LOW_CONNECTION_LIMIT {
        *per_client = (*per_client).min(three_quarters(total));
    }
}

fn three_quarters(total: usize) -> usize {
    total - total / 4
}

/// The total number of connections that each component accepts. `None` if it is disabled.
#[derive(PartialEq, Eq)]
struct ConnectionLimits {
    http: usize,
    dns: Option<usize>,
    rpc: Option<usize>,
}

impl ConnectionLimits {
    fn of(config: &Config) -> Self {
        Self {
            http: config.http.max_connections,
            dns: config.dns.as_ref().map(|dns| dns.tcp.max_connections),
            rpc: config.rpc.as_ref().map(|rpc| rpc.max_connections),
        }
    }
}

/// Logs the connection limits of `effective` if the descriptor `limit` has made them lower than
/// those of `requested`.
pub(super) fn log_reduced_limits(limit: usize, requested: &Config, effective: &Config) {
    let limits = ConnectionLimits::of(effective);
    if limits == ConnectionLimits::of(requested) {
        return;
    }
    let ConnectionLimits { http, dns, rpc } = limits;
    let rpc_text = rpc.map(|count| format!("{count} RPC connections, "));
    tracing::info!(
        "the file descriptor limit is {limit}, which is enough for {}{http} \
         HTTP connections and {} DNS connections; raise LimitNOFILE (or ulimit -n) \
         to allow more",
        rpc_text.unwrap_or_default(),
        dns.unwrap_or_default(),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_descriptor_limit_caps_connections_and_check_runs() {
        let mut http = http::Config::default();
        let mut dns = dns::Config::default();
        let mut checks = local::Limits::default();
        apportion(1_024, &mut http, Some(&mut dns), None, &mut checks);
        // Of 1,024 descriptors, HTTP gets half, and DNS and the checks an eighth each.
        assert_eq!(http.max_connections, 512);
        assert_eq!(dns.tcp.max_connections, 128);
        assert_eq!(checks.max_runs, 128);
    }

    #[test]
    fn share_of_descriptors_is_reserved_for_rpc_on_a_server() {
        let mut http = http::Config::default();
        let mut checks = local::Limits::default();
        let mut rpc = rpc::Config {
            bind: ([127, 0, 0, 1], 0).into(),
            max_connections: 16_384,
            max_conns_per_client: 100,
            handshake_timeout: std::time::Duration::from_secs(5),
            max_streams: 1,
            max_request_bytes: 1,
            tls: None,
            tls_only: false,
        };
        // A high descriptor limit leaves the configured value unchanged.
        apportion(1_048_576, &mut http, None, Some(&mut rpc), &mut checks);
        assert_eq!(rpc.max_connections, 16_384);
        // Of 1,024 descriptors, HTTP gets three eighths and RPC a quarter.
        apportion(1_024, &mut http, None, Some(&mut rpc), &mut checks);
        assert_eq!(http.max_connections, 384);
        assert_eq!(rpc.max_connections, 256);
    }

    #[test]
    fn high_descriptor_limit_changes_nothing() {
        let mut http = http::Config::default();
        let mut dns = dns::Config::default();
        let mut checks = local::Limits::default();
        apportion(1_048_576, &mut http, Some(&mut dns), None, &mut checks);
        assert_eq!(checks.max_runs, local::Limits::default().max_runs);
        assert_eq!(http.max_connections, http::Config::default().max_connections);
        assert_eq!(dns.tcp, dns::Config::default().tcp);
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        let limit = raise_limit();
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        assert_eq!(soft, hard);
        assert_eq!(limit, usize::try_from(hard).ok());
    }
}
