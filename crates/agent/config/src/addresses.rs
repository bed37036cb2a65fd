//! Parses ports, addresses and join targets. An address may be a template, such as
//! `{{ GetInterfaceIP "eth0" }}`, that selects among this machine's addresses.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use itertools::Itertools as _;

use herald_discover::Source;
use herald_document::Field;
use herald_document::keys::{Key, key_with};
use herald_gossip::pool::JoinTarget;
use herald_runtime::listen::has_ipv6;

use super::interfaces;
use super::template::{self, NO_ADDRESS, TemplateError};

/// The string is not an address, or a list of addresses, of the expected kind.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error("{text:?} is not an IP address")]
    NotAnIp { text: String },
    #[error("only addresses.http can be a Unix socket, such as {path:?}")]
    SocketNotAllowed { path: String },
    #[error("unix:// needs a path")]
    NoSocketPath,
}

/// Reads an IP address, or a template that yields one.
pub(super) fn ip(field: &mut Field<'_>) -> Option<IpAddr> {
    let expected = "an IP address as a string";
    field.non_empty()?.parse(expected, read_ip)
}

/// Declares a setting for an IPv4 address, or a template that yields one.
pub(super) fn ipv4(name: &'static str) -> Key<Option<IpAddr>> {
    key_with(name, |field| Some(ip_of_family(field, "IPv4", IpAddr::is_ipv4)))
}

/// Declares a setting for an IPv6 address, or a template that yields one.
pub(super) fn ipv6(name: &'static str) -> Key<Option<IpAddr>> {
    key_with(name, |field| Some(ip_of_family(field, "IPv6", IpAddr::is_ipv6)))
}

fn ip_of_family(
    field: &mut Field<'_>,
    family: &str,
    is_of_family: fn(&IpAddr) -> bool,
) -> Option<IpAddr> {
    let address = ip(field)?;
    if !is_of_family(&address) || address.is_unspecified() {
        return field.reject(format!("{address} is not a single {family} address"));
    }
    Some(address)
}

/// Declares a port setting, where -1 means disabled.
pub(super) fn port(name: &'static str) -> Key<Option<u16>> {
    key_with(name, |field| {
        let number = field.integer::<i32>(-1..=65_535)?;
        // -1 does not fit a `u16`, which turns it into `None`.
        Some(u16::try_from(number).ok())
    })
}

/// Reads space-separated IP addresses. An empty list counts as unset.
pub(super) fn ip_list(field: &mut Field<'_>) -> Option<Vec<IpAddr>> {
    let expected = "IP addresses as a string, separated by spaces";
    let list = field.parse(expected, |text| match text.strip_prefix("unix://") {
        Some(path) => Err(AddressError::SocketNotAllowed { path: path.to_owned() }),
        None => expand(text)?.split_whitespace().map(read_ip).collect(),
    });
    list.map(bindable).filter(|list| !list.is_empty())
}

/// Removes repeated addresses. On a host without IPv6, also removes `::` if the list has `0.0.0.0`.
fn bindable(mut ips: Vec<IpAddr>) -> Vec<IpAddr> {
    if ips.contains(&Ipv4Addr::UNSPECIFIED.into()) && !has_ipv6() {
        ips.retain(|ip| *ip != IpAddr::V6(Ipv6Addr::UNSPECIFIED));
    }
    ips.into_iter().unique().collect()
}

/// The IP addresses and Unix sockets on which HTTP listens.
#[derive(Clone, Debug)]
pub(super) struct HttpAddresses {
    pub(super) ips: Vec<IpAddr>,
    pub(super) sockets: Vec<PathBuf>,
}

/// Reads space-separated IP addresses and `unix://` paths. An empty list counts as unset.
pub(super) fn ips_and_sockets(field: &mut Field<'_>) -> Option<HttpAddresses> {
    let expected = "IP addresses or Unix sockets as a string, separated by spaces";
    let addresses = field.parse(expected, read_ips_and_sockets)?;
    if addresses.ips.is_empty() && addresses.sockets.is_empty() {
        return None;
    }
    Some(addresses)
}

fn read_ips_and_sockets(text: &str) -> Result<HttpAddresses, AddressError> {
    let mut ips = Vec::new();
    let mut sockets = Vec::new();
    for word in expand(text)?.split_whitespace() {
        match word.strip_prefix("unix://") {
            Some("") => return Err(AddressError::NoSocketPath),
            Some(path) => sockets.push(path.into()),
            None => ips.push(read_ip(word)?),
        }
    }
    Ok(HttpAddresses { ips: bindable(ips), sockets })
}

/// Reads a list of join targets.
pub(super) fn targets(field: &mut Field<'_>) -> Option<Vec<JoinTarget>> {
    let expected = "a name or address with an optional port as a string";
    let lists = field.list(|entry| entry.parse(expected, read_targets))?;
    // An individual template may match no address, as long as another entry yields a target.
    if !lists.is_empty() && lists.iter().all(Vec::is_empty) {
        return field.reject(format!("address template: {NO_ADDRESS}"));
    }
    Some(lists.concat())
}

/// An entry in a list of join targets is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum TargetError {
    #[error(transparent)]
    Discovery(#[from] herald_discover::ParseError),
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error("{target:?} is not a valid join address: {reason}")]
    Malformed { target: String, reason: MalformedTarget },
}

/// Why a join target is not a host with an optional port.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum MalformedTarget {
    #[error("the brackets must contain an IP address")]
    Brackets,
    #[error("expected a name or address with an optional port")]
    Host,
    #[error("its port is not a number from 1 to 65535")]
    Port,
}

fn read_targets(text: &str) -> Result<Vec<JoinTarget>, TargetError> {
    // An `exec=…` or `provider=…` entry stays as it is, and is resolved when the agent joins.
    if Source::parse(text)?.is_some() {
        return Ok(vec![text.to_owned()]);
    }
    let validated = |target: &str| validate_target(target).map(|()| target.to_owned());
    match expand_or_empty(text)? {
        // `Borrowed` means that `text` has no template. Only a template's output is split, so a
        // space in a literal target is an error.
        Cow::Borrowed(plain) => Ok(vec![validated(plain)?]),
        Cow::Owned(addresses) => addresses.split_whitespace().map(validated).collect(),
    }
}

fn read_ip(text: &str) -> Result<IpAddr, AddressError> {
    let expanded = expand(text)?;
    let Ok(address) = without_brackets(&expanded).parse::<IpAddr>() else {
        return Err(AddressError::NotAnIp { text: expanded.into_owned() });
    };
    // As in Go, `::ffff:10.0.0.1` is an IPv4 address.
    Ok(address.to_canonical())
}

/// Removes the brackets that may surround an IPv6 address.
pub(super) fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host)
}

/// Expands the address templates in `text` for this machine. An individual template may yield
/// nothing, but it is an error if the whole result is empty.
pub(super) fn expand(text: &str) -> Result<Cow<'_, str>, TemplateError> {
    match expand_or_empty(text)? {
        Cow::Owned(addresses) if addresses.is_empty() => {
            Err(TemplateError::NoAddress { text: text.to_owned() })
        }
        expanded => Ok(expanded),
    }
}

/// Expands the address templates in `text`, possibly to an empty string. The result is borrowed
/// exactly if `text` has no template.
fn expand_or_empty(text: &str) -> Result<Cow<'_, str>, TemplateError> {
    if text.contains("{{") {
        let expanded = template::expand(text, &interfaces::all())?;
        return Ok(Cow::Owned(expanded.trim().to_owned()));
    }
    Ok(Cow::Borrowed(text))
}

/// Maximum length of a host name, in bytes (RFC 1035 §2.3.4).
const MAX_HOST_BYTES: usize = 253;

fn validate_target(target: &str) -> Result<(), TargetError> {
    let reject = |reason| Err(TargetError::Malformed { target: target.to_owned(), reason });
    // Check this first, because the colons of a bare IPv6 address would look like a port.
    if target.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    let port_suffix = if let Some(rest) = target.strip_prefix('[') {
        match rest.split_once(']') {
            Some((host, port_suffix)) if host.parse::<IpAddr>().is_ok() => port_suffix,
            _ => return reject(MalformedTarget::Brackets),
        }
    } else {
        let (host, port_suffix) = target.split_at(target.find(':').unwrap_or(target.len()));
        if !is_host(host) {
            return reject(MalformedTarget::Host);
        }
        port_suffix
    };
    if port_suffix.is_empty() {
        return Ok(());
    }

    let port = port_suffix.strip_prefix(':').and_then(|digits| digits.parse::<u16>().ok());
    match port {
        Some(1..) => Ok(()),
        _ => reject(MalformedTarget::Port),
    }
}

fn is_host(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_HOST_BYTES).contains(&text.len()) && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_that_matches_nothing_is_allowed_next_to_another_address() {
        let nothing = r#"{{ GetInterfaceIP "no-such-link" }}"#;
        assert_eq!(expand(&format!("{nothing} 127.0.0.1")).unwrap(), "127.0.0.1");
        assert!(expand(nothing).unwrap_err().to_string().ends_with(NO_ADDRESS));
        assert_eq!(read_targets(nothing), Ok(Vec::new()));
    }

    #[test]
    fn targets_are_names_and_addresses_with_or_without_a_port() {
        for target in [
            "10.0.0.1",
            "10.0.0.1:8301",
            "::1",
            "[::1]",
            "[fd00::1]:8301",
            "agent",
            "agent-1.example.com.:1",
            "_x.y:65535",
        ] {
            assert_eq!(validate_target(target), Ok(()), "{target}");
        }
        for target in [
            "",
            ":8301",
            "a b",
            "a:",
            "a:0",
            "a:65536",
            "a:x",
            "[::1",
            "[::1]8301",
            "[a]:1",
            "[::1]:0",
            "::1:",
            "http://a",
            "a/b",
        ] {
            assert!(validate_target(target).is_err(), "{target}");
        }
        assert!(validate_target(&"a".repeat(MAX_HOST_BYTES + 1)).is_err());
    }
}
