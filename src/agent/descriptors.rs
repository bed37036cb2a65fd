//! The process's file descriptor limit, and how it is divided among the components.
//!
//! Each component has its own share, so that HTTP clients cannot starve DNS or the checks.

use herald_dns as dns;
use herald_http as http;
use herald_local as local;
use herald_rpc as rpc;

use crate::config::Config;

/// From this connection limit upwards, the default per-address limit leaves enough for other
/// clients.
const PLACES_FEW: usize = 2_048;

/// Raises the soft descriptor limit to the hard limit. Returns the resulting limit, or `None` if
/// there is none or it is unknown.
pub(super) fn raise() -> Option<usize> {
    #[cfg(unix)]
    {
        use nix::sys::resource::{Resource, getrlimit, setrlimit};
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
        let raised = setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok();
        usize::try_from(if raised { hard } else { soft }).ok()
    }
    #[cfg(not(unix))]
    None
}

/// Caps each component at its share of `limit` descriptors. HTTP connections get half, DNS
/// connections an eighth, and check runs an eighth (most use one, programs two). The rest is for
/// everything else, including one recursor query per 64. On a server, HTTP gets three eighths and
/// agents a quarter, at one connection each.
pub(super) fn share(
    limit: usize,
    http: &mut http::Config,
    dns: Option<&mut dns::Config>,
    rpc: Option<&mut rpc::Config>,
    checks: &mut local::Limits,
) {
    let eighth = limit / 8;
    let http_max = if rpc.is_some() {
        3 * eighth
    } else {
        4 * eighth
    };
    http.connections_max = http.connections_max.min(http_max);
    if let Some(rpc) = rpc {
        rpc.connections_max = rpc.connections_max.min(2 * eighth);
    }
    checks.runs_max = checks.runs_max.min(eighth.max(1));
    if let Some(dns) = dns {
        dns.tcp.connections_max = dns.tcp.connections_max.min(eighth);
        dns.slow.forwarded_max = dns.slow.forwarded_max.min((eighth / 8).max(1));
    }
}

/// With a low connection limit, caps any one address at three quarters of it, whatever is
/// configured.
pub(super) fn leave_room(config: &mut Config) {
    let bound = |of_client: &mut usize, all: usize| {
        if all < PLACES_FEW {
            *of_client = (*of_client).min(all - all / 4);
        }
    };
    let http = &mut config.http;
    let (limit, all) = (&mut http.client_connections_max, http.connections_max);
    bound(&mut limit.remote, all);
    // The loopback default is high enough to exhaust even a limit that is not low.
    limit.loopback = limit.loopback.min(limit.remote.max(all - all / 4));
    if let Some(dns::Config { tcp, .. }) = &mut config.dns {
        bound(&mut tcp.client_connections_max, tcp.connections_max);
    }
    if let Some(rpc) = &mut config.rpc {
        bound(&mut rpc.connections_of_client_max, rpc.connections_max);
    }
}

/// Logs the effective connection limits if `limit` descriptors reduced them from `requested` to
/// `effective`.
pub(super) fn tell(limit: usize, asked: &Config, given: &Config) {
    let places = |config: &Config| {
        let dns = config.dns.as_ref().map(|dns| dns.tcp.connections_max);
        let rpc = config.rpc.as_ref().map(|rpc| rpc.connections_max);
        (config.http.connections_max, dns, rpc)
    };
    let (http, dns, rpc) = places(given);
    if (http, dns, rpc) == places(asked) {
        return;
    }
    let agents = rpc.map(|count| format!("{count} of agents and servers, "));
    tracing::info!(
        target: "herald::agent",
        "this process may have {limit} files and sockets open, which is enough for {}{http} \
         connections over HTTP and {} over DNS; LimitNOFILE in its systemd unit (or ulimit -n) \
         allows more",
        agents.unwrap_or_default(),
        dns.unwrap_or_default(),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_room_for_the_rest() {
        let (mut http, mut dns) = (http::Config::default(), dns::Config::default());
        let mut checks = local::Limits::default();
        share(1_024, &mut http, Some(&mut dns), None, &mut checks);
        assert_eq!((http.connections_max, dns.tcp.connections_max), (512, 128));
        assert_eq!(checks.runs_max, 128);
    }

    #[test]
    fn agents_have_room_of_their_own_on_a_server() {
        let (mut http, mut checks) = (http::Config::default(), local::Limits::default());
        let mut rpc = rpc::Config {
            bind: ([127, 0, 0, 1], 0).into(),
            connections_max: 16_384,
            connections_of_client_max: 100,
            handshake_timeout: std::time::Duration::from_secs(5),
            streams_max: 1,
            request_octets_max: 1,
            tls: None,
            tls_only: false,
        };
        share(1_048_576, &mut http, None, Some(&mut rpc), &mut checks);
        assert_eq!(rpc.connections_max, 16_384);
        share(1_024, &mut http, None, Some(&mut rpc), &mut checks);
        assert_eq!((http.connections_max, rpc.connections_max), (384, 256));
    }

    #[test]
    fn a_high_limit_leaves_the_bounds_as_they_are() {
        let (mut http, mut dns) = (http::Config::default(), dns::Config::default());
        let mut checks = local::Limits::default();
        share(1_048_576, &mut http, Some(&mut dns), None, &mut checks);
        assert_eq!(checks.runs_max, local::Limits::default().runs_max);
        assert_eq!(
            http.connections_max,
            http::Config::default().connections_max
        );
        assert_eq!(dns.tcp, dns::Config::default().tcp);
    }

    #[cfg(unix)]
    #[test]
    fn the_soft_limit_becomes_the_hard_one() {
        use nix::sys::resource::{Resource, getrlimit};
        let limit = raise();
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        assert_eq!(soft, hard);
        assert_eq!(limit, usize::try_from(hard).ok());
    }
}
