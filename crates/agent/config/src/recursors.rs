//! Resolves configured recursors to socket addresses. Accepts every form that Consul accepts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use itertools::Itertools as _;

use super::addresses::expand;

const DNS_PORT: u16 = 53;

/// Expands templates, and resolves host names through the system's resolver, which blocks.
///
/// # Errors
/// A message that names the first entry without a usable address.
pub(super) fn resolve(entries: &[String]) -> Result<Vec<SocketAddr>, String> {
    let mut addresses = Vec::new();
    for entry in entries {
        // An entry may expand to several recursors if it is a template.
        for word in expand(entry)?.split_whitespace() {
            let address = resolve_one(word);
            addresses.push(address.map_err(|reason| format!("recursor {word:?}: {reason}"))?);
        }
    }
    Ok(addresses.into_iter().unique().collect())
}

fn resolve_one(text: &str) -> Result<SocketAddr, String> {
    let (host, port) = match text.rsplit_once(':') {
        // An IPv6 address can have a port only after brackets.
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port)),
        _ => (text, None),
    };
    let port_number = match port {
        // `domain` is the service name of port 53, which Go accepts.
        None | Some("domain") => DNS_PORT,
        Some(port) => {
            let port_number = port.parse().ok().filter(|port_number| *port_number > 0);
            port_number.ok_or("its port is not a number from 1 to 65535")?
        }
    };
    let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let host = match bare.unwrap_or(host) {
        // As in Go, an empty host, as in `:54`, means the wildcard address.
        "" => "0.0.0.0",
        host => host,
    };
    let resolved = (host, port_number).to_socket_addrs();
    let resolved =
        resolved.map_err(|error| format!("not an IP address, and cannot be resolved: {error}"))?;
    // Prefer IPv4, as Go does: `localhost` often resolves to both IPv4 and IPv6, and a local server
    // may listen on only one of them.
    let mut address = resolved.min_by_key(SocketAddr::is_ipv6).ok_or("the name has no address")?;
    match (address.ip(), port) {
        (ip, _) if !ip.is_unspecified() => {}
        (_, None) => return Err("cannot send queries to a wildcard address".to_owned()),
        // With a port, Go treats the wildcard address as this machine.
        (IpAddr::V4(_), Some(_)) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        (IpAddr::V6(_), Some(_)) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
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
            let error = resolve(&[entry.to_owned()]).unwrap_err();
            assert!(error.contains(entry), "{error}");
        }
    }
}
