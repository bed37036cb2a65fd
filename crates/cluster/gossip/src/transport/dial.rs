//! Resolves and connects to peers. Errors use the wording that operators know from Go programs:
//! `dial tcp 127.0.0.1:1: connect: connection refused`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use itertools::Itertools;
use tokio::net::lookup_host;
use tokio::time::timeout;

use herald_runtime::net::TcpStream;

/// Maximum number of addresses tried for one name.
const MAX_ADDRESSES: usize = 64;

/// Maximum length in bytes of a `host:port` string to resolve.
const MAX_TARGET_BYTES: usize = 512;

/// A TCP connection could not be opened. Nothing was sent.
#[derive(Debug, thiserror::Error)]
#[error("dial tcp {address}: {}", dial_error_text(.cause))]
pub struct DialError {
    /// The peer's address.
    pub address: SocketAddr,
    /// The system's error, or one of the kind `TimedOut`.
    pub cause: io::Error,
}

/// A target does not resolve to any address.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// This target is empty, or longer than 512 bytes.
    #[error("address {0:?}: missing host")]
    Length(String),
    /// This target has nothing before its port.
    #[error("address {0}: missing host")]
    MissingHost(String),
    /// This target opens a bracket, but does not close it.
    #[error("address {0}: missing ']' in address")]
    MissingBracket(String),
    /// This target has something other than a port from 1 to 65535 after its host.
    #[error("address {0}: invalid port")]
    InvalidPort(String),
    /// The system's resolver has failed. A retry may succeed.
    #[error("lookup {host}: {}", lookup_error_text(.cause))]
    Lookup {
        /// The host name.
        host: String,
        /// The resolver's error.
        cause: io::Error,
    },
    /// The lookup of this name has timed out. A retry may succeed.
    #[error("lookup {0}: i/o timeout")]
    Timeout(String),
    /// This name has no addresses.
    #[error("lookup {0}: no such host")]
    NoAddresses(String),
}

/// Connects to `address`, giving up after the time `limit`.
///
/// # Errors
/// The connection failed or timed out.
pub(crate) async fn dial(address: SocketAddr, limit: Duration) -> Result<TcpStream, DialError> {
    let stream = match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(cause)) => return Err(DialError { address, cause }),
        Err(_) => return Err(DialError { address, cause: io::ErrorKind::TimedOut.into() }),
    };
    // There is only one message each way, so Nagle's algorithm would only add delay.
    stream.set_options(|socket| drop(socket.set_tcp_nodelay(true)));
    Ok(stream)
}

/// Resolves `target`, an IP address or host name whose optional port defaults to `default_port`.
/// Returns at most 64 distinct addresses. The lookup gives up after the time `limit`.
///
/// # Errors
/// The target is malformed, or the name does not resolve.
pub async fn resolve(
    target: &str,
    default_port: u16,
    limit: Duration,
) -> Result<Vec<SocketAddr>, ResolveError> {
    let (host, port) = split_host_port(target, default_port)?;
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }

    let looked_up = match timeout(limit, lookup_host((host, port))).await {
        Ok(Ok(looked_up)) => looked_up,
        Ok(Err(cause)) => return Err(ResolveError::Lookup { host: host.to_owned(), cause }),
        Err(_) => return Err(ResolveError::Timeout(host.to_owned())),
    };
    let addresses: Vec<_> = looked_up.unique().take(MAX_ADDRESSES).collect();
    if addresses.is_empty() {
        return Err(ResolveError::NoAddresses(host.to_owned()));
    }
    Ok(addresses)
}

/// Splits a target into host and port: `10.0.0.1`, `10.0.0.1:8301`, `::1`, `[::1]`, `[::1]:8301`,
/// `name` or `name:8301`.
fn split_host_port(target: &str, default_port: u16) -> Result<(&str, u16), ResolveError> {
    if target.is_empty() || target.len() > MAX_TARGET_BYTES {
        return Err(ResolveError::Length(target.to_owned()));
    }
    // Check for a bare IP address first, or the colons of IPv6 would be taken for a port separator.
    if target.parse::<IpAddr>().is_ok() {
        return Ok((target, default_port));
    }

    let (host, port_suffix) = if let Some(bracketed) = target.strip_prefix('[') {
        bracketed.split_once(']').ok_or_else(|| ResolveError::MissingBracket(target.to_owned()))?
    } else {
        let end = target.find(':').unwrap_or(target.len());
        target.split_at(end)
    };
    if host.is_empty() {
        return Err(ResolveError::MissingHost(target.to_owned()));
    }

    if port_suffix.is_empty() {
        return Ok((host, default_port));
    }
    if let Some(digits) = port_suffix.strip_prefix(':')
        && let Ok(port) = digits.parse::<u16>()
        && port != 0
    {
        return Ok((host, port));
    }
    Err(ResolveError::InvalidPort(target.to_owned()))
}

/// Formats an OS error as Go does: without its number, and starting in lower case.
pub(super) fn go_error_text(error: &io::Error) -> String {
    let text = error.to_string();
    let description = text.split(" (os error").next().unwrap_or_default();
    let mut chars = description.chars();
    match chars.next() {
        Some(first) => first.to_lowercase().chain(chars).collect(),
        None => "unknown error".to_owned(),
    }
}

fn dial_error_text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        _ => format!("connect: {}", go_error_text(error)),
    }
}

fn lookup_error_text(error: &io::Error) -> String {
    let text = error.to_string();
    // These two messages of the system resolver mean that the name does not exist.
    if text.contains("Name or service not known") || text.contains("No address associated") {
        return "no such host".to_owned();
    }
    go_error_text(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dial_error_has_go_format() {
        let error = dial("127.0.0.1:1".parse().unwrap(), Duration::from_secs(5)).await;
        assert_eq!(
            error.unwrap_err().to_string(),
            "dial tcp 127.0.0.1:1: connect: connection refused"
        );
    }

    #[test]
    fn targets_are_split_into_host_and_port() {
        for (target, expected) in [
            ("10.0.0.1", ("10.0.0.1", 8301)),
            ("10.0.0.1:7", ("10.0.0.1", 7)),
            ("::1", ("::1", 8301)),
            ("[::1]", ("::1", 8301)),
            ("[::1]:7", ("::1", 7)),
            ("agent.example", ("agent.example", 8301)),
            ("agent.example:7", ("agent.example", 7)),
        ] {
            assert_eq!(split_host_port(target, 8301).unwrap(), expected);
        }
    }

    #[test]
    fn malformed_targets_are_rejected_in_go_format() {
        for (target, message) in [
            ("agent:0", "address agent:0: invalid port"),
            ("agent:65536", "address agent:65536: invalid port"),
            ("agent:x", "address agent:x: invalid port"),
            ("[::1", "address [::1: missing ']' in address"),
            ("[::1]7", "address [::1]7: invalid port"),
            (":7", "address :7: missing host"),
            ("", "address \"\": missing host"),
        ] {
            assert_eq!(split_host_port(target, 8301).unwrap_err().to_string(), message);
        }
    }

    #[tokio::test]
    async fn names_are_looked_up() {
        let limit = Duration::from_secs(10);
        let found = resolve("localhost:7", 8301, limit).await.unwrap();
        assert!(found.iter().all(|address| address.port() == 7));

        let unknown = resolve("no-such-name.invalid", 8301, limit).await;
        assert!(unknown.unwrap_err().to_string().starts_with("lookup no-such-name.invalid: "));
    }
}
