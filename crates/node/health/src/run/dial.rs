//! Connects to check targets: parses `host:port`, resolves names and dials.
//!
//! **Invariant**: every address that a check connects to has passed the [`AddressFilter`], which
//! blocks link-local addresses and cloud metadata services.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::{fmt, io};

use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

use herald_http_client::Target;
use herald_http_client::exchange::format_io_error;
use herald_runtime::clock;
use herald_runtime::task::spawn_blocking;

use super::address_filter::{AddressFilter, BlockedAddress};
use super::deadline::Deadline;

/// Maximum concurrent name lookups. A lookup in the system resolver cannot be cancelled, and holds
/// its permit until it returns.
const MAX_LOOKUPS: usize = 64;
/// Maximum addresses tried per name.
const MAX_ADDRESSES: usize = 16;

/// A target cannot be reached. The message uses the wording of Go's `net` package, as Consul does.
#[derive(Debug)]
pub(super) struct DialError {
    /// `tcp` or `udp`.
    network: &'static str,
    cause: DialCause,
}

/// Why a target cannot be reached, whatever the protocol.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialCause {
    #[error("address {0}: missing port in address")]
    MissingPort(String),
    #[error("address {0}: too many colons in address")]
    TooManyColons(String),
    #[error("address {0}: invalid port")]
    InvalidPort(String),
    #[error("lookup {0}: no such host")]
    NoSuchHost(String),
    #[error("lookup {host}: {}", format_io_error(.source))]
    Lookup { host: String, source: io::Error },
    /// The blocking task of the lookup panicked or was cancelled.
    #[error("lookup {host}: {source}")]
    LookupTask { host: String, source: JoinError },
    #[error("{0}: i/o timeout")]
    LookupTimeout(Target),
    #[error(transparent)]
    Blocked(#[from] BlockedAddress),
    #[error("{address}: {}", format_io_error(.source))]
    Connect { address: SocketAddr, source: io::Error },
    #[error("{0}: i/o timeout")]
    ConnectTimeout(SocketAddr),
}

impl DialError {
    pub(super) fn tcp(cause: DialCause) -> Self {
        Self { network: "tcp", cause }
    }

    pub(super) fn udp(cause: DialCause) -> Self {
        Self { network: "udp", cause }
    }
}

impl fmt::Display for DialError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { network, cause } = self;
        match cause {
            // These messages start with the address, which Go writes right after the network.
            DialCause::LookupTimeout(_)
            | DialCause::Blocked(_)
            | DialCause::Connect { .. }
            | DialCause::ConnectTimeout(_) => write!(formatter, "dial {network} {cause}"),
            _ => write!(formatter, "dial {network}: {cause}"),
        }
    }
}

impl std::error::Error for DialError {}

/// Parses `host:port`, with an IPv6 address in brackets.
pub(super) fn parse_target(text: &str) -> Result<Target, DialCause> {
    let Some((host, port)) = text.rsplit_once(':') else {
        return Err(DialCause::MissingPort(text.to_owned()));
    };
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    if host.contains(':') && !is_bracketed {
        return Err(DialCause::TooManyColons(text.to_owned()));
    }
    let port = port.parse().map_err(|_| DialCause::InvalidPort(text.to_owned()))?;
    Ok(match host {
        // As in Go, an empty host means the local machine.
        "" | "[]" => Target::new("localhost", port),
        host => Target::new(host, port),
    })
}

/// Connects to peers.
#[derive(Debug, smart_default::SmartDefault)]
pub(super) struct Dialer {
    #[default(Arc::new(Semaphore::new(MAX_LOOKUPS)))]
    lookups: Arc<Semaphore>,
    pub(super) filter: AddressFilter,
}

impl Dialer {
    /// Resolves `target` to the addresses that checks may reach, in the order that the resolver
    /// returned them. Never returns an empty list. The caller applies the timeout.
    pub(super) async fn resolve_allowed(
        &self,
        target: &Target,
    ) -> Result<Vec<SocketAddr>, DialCause> {
        let addresses = self.look_up(target).await?;
        Ok(self.filter.retain_allowed(addresses)?)
    }

    async fn look_up(&self, target: &Target) -> Result<Vec<SocketAddr>, DialCause> {
        // An IP literal needs neither a permit nor a blocking thread.
        if let Ok(ip) = target.host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, target.port)]);
        }

        let permit = Arc::clone(&self.lookups).acquire_owned().await;
        let host = target.host.clone();
        let port = target.port;
        let lookup = move || {
            // Hold the permit in the blocking call, which continues even if the run is cancelled.
            let _permit = permit;
            let resolved = (host.as_str(), port).to_socket_addrs();
            resolved.map(|addresses| addresses.take(MAX_ADDRESSES).collect::<Vec<_>>())
        };
        match spawn_blocking(lookup).await {
            Ok(Ok(addresses)) if !addresses.is_empty() => Ok(addresses),
            // An OS error is a local failure and does not mean that the name is unknown, so report
            // the error itself.
            Ok(Err(source)) if source.raw_os_error().is_some() => {
                Err(DialCause::Lookup { host: target.host.clone(), source })
            }
            Ok(_) => Err(DialCause::NoSuchHost(target.host.clone())),
            Err(source) => Err(DialCause::LookupTask { host: target.host.clone(), source }),
        }
    }

    /// Tries the target's addresses in order, giving each an equal share of the remaining time.
    /// Returns the first error if all fail.
    pub(super) async fn connect(
        &self,
        target: &Target,
        deadline: Deadline,
    ) -> Result<TcpStream, DialError> {
        let on_timeout = |_| DialCause::LookupTimeout(target.clone());
        let lookup = self.resolve_allowed(target);
        let addresses =
            deadline.within_or_else(lookup, on_timeout).await.map_err(DialError::tcp)?;

        let mut first_error = None;
        for (tried, address) in addresses.iter().enumerate() {
            let addresses_left = u32::try_from(addresses.len() - tried).unwrap_or(u32::MAX);
            // Share the time, or one address that drops packets would use up the whole timeout.
            let attempt_timeout =
                deadline.at.saturating_duration_since(clock::now()) / addresses_left;
            let attempt = tokio::time::timeout(attempt_timeout, TcpStream::connect(address)).await;
            let error = match attempt {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(source)) => DialCause::Connect { address: *address, source },
                Err(_) => DialCause::ConnectTimeout(*address),
            };
            first_error.get_or_insert(error);
        }
        // `addresses` is never empty, so the fallback error is never used.
        Err(DialError::tcp(first_error.unwrap_or_else(|| on_timeout(deadline.timeout))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_and_port() {
        for (text, shown) in [
            ("127.0.0.1:80", "127.0.0.1:80"),
            ("[::1]:8080", "[::1]:8080"),
            ("db.example:5432", "db.example:5432"),
            (":80", "localhost:80"),
        ] {
            assert_eq!(parse_target(text).unwrap().to_string(), shown);
        }
        for (text, problem) in [
            ("host", "missing port"),
            ("", "missing port"),
            ("::1:80", "too many colons"),
            ("host:70000", "invalid port"),
            ("host:http", "invalid port"),
        ] {
            let error = parse_target(text).unwrap_err().to_string();
            assert!(error.contains(problem) && error.contains(text), "{error}");
        }
    }

    #[test]
    fn error_names_the_network() {
        let invalid = DialError::udp(DialCause::InvalidPort("host:x".to_owned()));
        assert_eq!(invalid.to_string(), "dial udp: address host:x: invalid port");
        let timeout = DialError::udp(DialCause::LookupTimeout(Target::new("host", 53)));
        assert_eq!(timeout.to_string(), "dial udp host:53: i/o timeout");
    }

    #[tokio::test]
    async fn unknown_name_reports_no_such_host() {
        let target = parse_target("no-such-host.invalid:80").unwrap();
        let cause = Dialer::default().resolve_allowed(&target).await.unwrap_err();
        let error = DialError::tcp(cause).to_string();
        assert_eq!(error, "dial tcp: lookup no-such-host.invalid: no such host");
    }

    #[tokio::test]
    async fn name_resolving_to_blocked_address_is_rejected() {
        // The resolver accepts an IPv4 address written as one integer: 2852039166 is
        // 169.254.169.254.
        for host in ["169.254.169.254", "2852039166"] {
            let target = parse_target(&format!("{host}:80")).unwrap();
            let cause = Dialer::default().resolve_allowed(&target).await.unwrap_err();
            let error = DialError::tcp(cause).to_string();
            assert!(error.starts_with("dial tcp 169.254.169.254:80: "), "{error}");
            assert!(error.contains("check_allowed_networks"), "{error}");
        }
    }
}
