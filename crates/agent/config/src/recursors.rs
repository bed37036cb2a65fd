//! Resolves configured recursors to socket addresses. Accepts every form that Consul accepts.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use itertools::Itertools as _;

use super::addresses::{expand, without_brackets};
use super::template::TemplateError;

const DNS_PORT: u16 = 53;

/// An entry of `recursors` yields no usable address.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecursorError {
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error("recursor {text:?}: {reason}")]
    Resolve { text: String, reason: ResolveError },
}

/// Why one recursor has no usable address.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResolveError {
    #[error("its port is not a number from 1 to 65535")]
    Port,
    #[error("not an IP address, and cannot be resolved: {0}")]
    Lookup(io::Error),
    #[error("the name has no address")]
    NoAddress,
    #[error("cannot send queries to a wildcard address")]
    Wildcard,
}

/// Expands templates, and resolves host names through the system's resolver, which blocks.
///
/// # Errors
/// [`RecursorError`] for the first entry without a usable address.
pub(super) fn resolve(entries: &[String]) -> Result<Vec<SocketAddr>, RecursorError> {
    let mut addresses = Vec::new();
    for entry in entries {
        // An entry may expand to several recursors if it is a template.
        for word in expand(entry)?.split_whitespace() {
            let address = resolve_one(word)
                .map_err(|reason| RecursorError::Resolve { text: word.to_owned(), reason })?;
            addresses.push(address);
        }
    }
    Ok(addresses.into_iter().unique().collect())
}

fn resolve_one(text: &str) -> Result<SocketAddr, ResolveError> {
    let (host, port) = match text.rsplit_once(':') {
        // An IPv6 address can have a port only after brackets.
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port)),
        _ => (text, None),
    };
    let port_number = match port {
        // `domain` is the service name of port 53, which Go accepts.
        None | Some("domain") => DNS_PORT,
        Some(digits) => match digits.parse::<u16>() {
            Ok(number @ 1..) => number,
            _ => return Err(ResolveError::Port),
        },
    };
    let host = match without_brackets(host) {
        // As in Go, an empty host, as in `:54`, means the wildcard address.
        "" => "0.0.0.0",
        host => host,
    };

    let resolved = (host, port_number).to_socket_addrs().map_err(ResolveError::Lookup)?;
    // Prefer IPv4, as Go does: `localhost` often resolves to both IPv4 and IPv6, and a local server
    // may listen on only one of them. `false` sorts first, so the minimum is the first IPv4
    // address.
    let mut address = resolved.min_by_key(SocketAddr::is_ipv6).ok_or(ResolveError::NoAddress)?;

    if address.ip().is_unspecified() {
        if port.is_none() {
            return Err(ResolveError::Wildcard);
        }
        // With a port, Go treats the wildcard address as this machine.
        let loopback = match address.ip() {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        };
        address.set_ip(loopback);
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_every_form_that_consul_accepts() {
        for (entry, expected) in [
            ("192.0.2.1 192.0.2.2:54", "192.0.2.1:53 192.0.2.2:54"),
            ("fd00::1 [fd00::2] [::1]:54", "[fd00::1]:53 [fd00::2]:53 [::1]:54"),
            // `lo` is the interface with index 1.
            ("fe80::1%lo [fe80::2%1]:54", "[fe80::1%1]:53 [fe80::2%1]:54"),
            ("localhost localhost:domain", "127.0.0.1:53"),
            (":54 0.0.0.0:55", "127.0.0.1:54 127.0.0.1:55"),
            ("", ""),
        ] {
            let found = resolve(&[entry.to_owned()]).unwrap();
            assert_eq!(found.iter().join(" "), expected);
        }
        for entry in ["::", "[::]", "192.0.2.1:0", "192.0.2.1:", "unix:///run/dns"] {
            let error = resolve(&[entry.to_owned()]).unwrap_err().to_string();
            assert!(error.contains(entry), "{error}");
        }
    }
}
