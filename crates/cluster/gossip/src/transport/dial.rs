//! Resolves and connects to peers. Errors use the wording that operators know from Go programs:
//! `dial tcp 127.0.0.1:1: connect: connection refused`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use itertools::Itertools;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// Maximum number of addresses tried for one name.
const MAX_ADDRESSES: usize = 64;

/// Maximum length in bytes of a `host:port` string to resolve.
const MAX_TARGET_BYTES: usize = 512;

/// Connects to `address`, giving up after the time `limit`.
///
/// # Errors
/// The connection failed. The message has Go's format.
pub(crate) async fn dial(address: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
    let stream = match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(dial_error(address, &error)),
        Err(_) => return Err(dial_error(address, &io::ErrorKind::TimedOut.into())),
    };
    // There is only one message each way, so Nagle's algorithm would only add delay.
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Rewords a failure to connect to `address` in Go's format.
fn dial_error(address: SocketAddr, error: &io::Error) -> io::Error {
    let cause = match error.kind() {
        io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
        _ => format!("connect: {}", go_error_text(error)),
    };
    // Preserve the kind: callers use it to distinguish a refused connection from a timeout.
    io::Error::new(error.kind(), format!("dial tcp {address}: {cause}"))
}

/// Resolves `target`, an IP address or host name with an optional port that defaults to `port`.
/// Returns at most 64 distinct addresses. The lookup gives up after the time `limit`.
///
/// # Errors
/// The target is malformed, or the name does not resolve.
pub(crate) async fn resolve(
    target: &str,
    port: u16,
    limit: Duration,
) -> Result<Vec<SocketAddr>, String> {
    let (host, port) = split_host_port(target, port)?;
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }

    let looked_up = match timeout(limit, lookup_host((host, port))).await {
        Ok(Ok(looked_up)) => looked_up,
        Ok(Err(error)) => return Err(format!("lookup {host}: {}", lookup_error_text(&error))),
        Err(_) => return Err(format!("lookup {host}: i/o timeout")),
    };
    let addresses: Vec<_> = looked_up.unique().take(MAX_ADDRESSES).collect();
    if addresses.is_empty() {
        return Err(format!("lookup {host}: no such host"));
    }
    Ok(addresses)
}

/// Splits a target into host and port: `10.0.0.1`, `10.0.0.1:8301`, `::1`, `[::1]`, `[::1]:8301`,
/// `name` or `name:8301`.
fn split_host_port(target: &str, default_port: u16) -> Result<(&str, u16), String> {
    if target.is_empty() || target.len() > MAX_TARGET_BYTES {
        return Err(format!("address {target:?}: missing host"));
    }
    // Check for a bare IP address first, or the colons of IPv6 would be taken for a port separator.
    if target.parse::<IpAddr>().is_ok() {
        return Ok((target, default_port));
    }

    let (host, port_suffix) = if let Some(bracketed) = target.strip_prefix('[') {
        bracketed
            .split_once(']')
            .ok_or_else(|| format!("address {target}: missing ']' in address"))?
    } else {
        let end = target.find(':').unwrap_or(target.len());
        target.split_at(end)
    };
    if host.is_empty() {
        return Err(format!("address {target}: missing host"));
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
    Err(format!("address {target}: invalid port"))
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
            ("10.0.0.1", Ok(("10.0.0.1", 8301))),
            ("10.0.0.1:7", Ok(("10.0.0.1", 7))),
            ("::1", Ok(("::1", 8301))),
            ("[::1]", Ok(("::1", 8301))),
            ("[::1]:7", Ok(("::1", 7))),
            ("agent.example", Ok(("agent.example", 8301))),
            ("agent.example:7", Ok(("agent.example", 7))),
            ("agent:0", Err("address agent:0: invalid port")),
            ("agent:65536", Err("address agent:65536: invalid port")),
            ("agent:x", Err("address agent:x: invalid port")),
            ("[::1", Err("address [::1: missing ']' in address")),
            ("[::1]7", Err("address [::1]7: invalid port")),
            (":7", Err("address :7: missing host")),
            ("", Err("address \"\": missing host")),
        ] {
            assert_eq!(split_host_port(target, 8301), expected.map_err(str::to_owned));
        }
    }

    #[tokio::test]
    async fn names_are_looked_up() {
        let limit = Duration::from_secs(10);
        let found = resolve("localhost:7", 8301, limit).await.unwrap();
        assert!(found.iter().all(|address| address.port() == 7));

        let unknown = resolve("no-such-name.invalid", 8301, limit).await;
        assert!(unknown.unwrap_err().starts_with("lookup no-such-name.invalid: "));
    }
}
