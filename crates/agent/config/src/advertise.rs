//! Chooses the advertise address, at which other machines reach this one.

use std::net::{IpAddr, Ipv4Addr};

use itertools::Itertools as _;
use nix::net::if_::InterfaceFlags;

use super::interfaces;

/// What an operator can do if no address can be chosen.
const ADVICE: &str = "Please configure one with 'bind' and/or 'advertise'";

/// The advertise address cannot be determined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdvertiseError {
    /// The configured address is a wildcard.
    #[error("{key} {address} is a wildcard address: specify a single address")]
    Wildcard {
        /// The name of the setting.
        key: &'static str,
        /// Its value.
        address: IpAddr,
    },
    /// The machine has no address of the family, apart from loopback.
    #[error("No {kind} address found. {ADVICE}.")]
    NoCandidates {
        /// The kind of address that is needed, such as `private IPv4`.
        kind: &'static str,
    },
    /// No address of the machine is of the kind that is needed.
    #[error("No {kind} address found among {}. {ADVICE}.", .candidates.iter().join(", "))]
    NoneSuitable {
        /// The kind of address that is needed.
        kind: &'static str,
        /// The machine's addresses.
        candidates: Vec<Candidate>,
    },
    /// Several addresses are of the kind that is needed.
    #[error(
        "Multiple {kind} addresses found: {}. {ADVICE}, as in {}.",
        .suitable.iter().join(", "),
        .suitable.first().map(example_flags).unwrap_or_default()
    )]
    Ambiguous {
        /// The kind of address that is needed.
        kind: &'static str,
        /// Those addresses, sorted.
        suitable: Vec<Candidate>,
    },
}

/// Returns the source address for connections to servers, so that they see the `advertised` address
/// and recognise this agent. `None` lets the system choose. `local` lists this machine's addresses.
pub(super) fn source(bind: IpAddr, advertised: IpAddr, local: &[IpAddr]) -> Option<IpAddr> {
    if !bind.is_unspecified() {
        return Some(bind);
    }
    // Fix the source address only for IPv6, where an interface often has several addresses and the
    // system prefers a temporary one. For IPv4, the system chooses by route, and so reaches peers
    // that may be unreachable from the advertised address.
    let is_routable_ipv6 = matches!(advertised, IpAddr::V6(address)
        if !address.is_loopback() && !address.is_unicast_link_local());
    (is_routable_ipv6 && local.contains(&advertised)).then_some(advertised)
}

/// Returns the address to advertise, chosen as in Consul: `advertise` if set, else `bind` if it is
/// a specific address, else for `0.0.0.0` the machine's only private IPv4 address (RFC 1918,
/// RFC 6598), and for `::` its only IPv6 address.
///
/// # Errors
/// Fails if there is no such address or more than one. The message lists the candidates.
pub(super) fn choose(advertise: Option<IpAddr>, bind: IpAddr) -> Result<IpAddr, AdvertiseError> {
    match reject_wildcard("advertise_addr", advertise)? {
        Some(address) => Ok(address),
        None if !bind.is_unspecified() => Ok(bind),
        None if bind.is_ipv6() => only_ipv6(&candidates(bind)),
        None => only_private(&candidates(bind)),
    }
}

/// An address that could be advertised.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{address} ({interface})")]
pub struct Candidate {
    address: IpAddr,
    /// The name of the interface that has the address.
    interface: String,
}

/// Returns the address to advertise to remote datacenters: `advertise` if set, else the LAN
/// address.
///
/// # Errors
/// Fails if `advertise` is the unspecified address.
pub(super) fn choose_wan(advertise: Option<IpAddr>, lan: IpAddr) -> Result<IpAddr, AdvertiseError> {
    Ok(reject_wildcard("advertise_addr_wan", advertise)?.unwrap_or(lan))
}

/// Returns `address`, the value of the setting `key`, unless it is a wildcard address.
fn reject_wildcard(
    key: &'static str,
    address: Option<IpAddr>,
) -> Result<Option<IpAddr>, AdvertiseError> {
    if let Some(address) = address.filter(IpAddr::is_unspecified) {
        return Err(AdvertiseError::Wildcard { key, address });
    }
    Ok(address)
}

/// Returns the only private address among `candidates`. Fails if there is none or more than one.
fn only_private(candidates: &[Candidate]) -> Result<IpAddr, AdvertiseError> {
    let is_private =
        |address: IpAddr| matches!(address, IpAddr::V4(ip) if ip.is_private() || is_shared(ip));
    only("private IPv4", candidates, is_private)
}

/// Returns the only public IPv6 address among `candidates`. If there is no public address, returns
/// the only unique local address (RFC 4193); Consul fails in that case.
fn only_ipv6(candidates: &[Candidate]) -> Result<IpAddr, AdvertiseError> {
    // Global unicast is 2000::/3, of which 2001:db8::/32 is for documentation.
    let is_public = |address: IpAddr| match address {
        IpAddr::V4(_) => false,
        IpAddr::V6(ip) => {
            matches!(ip.segments(), [0x2000..=0x3fff, ..])
                && !matches!(ip.segments(), [0x2001, 0xdb8, ..])
        }
    };
    if candidates.iter().any(|candidate| is_public(candidate.address)) {
        return only("public IPv6", candidates, is_public);
    }
    let is_unique_local =
        |address: IpAddr| matches!(address, IpAddr::V6(ip) if ip.is_unique_local());
    only("IPv6", candidates, is_unique_local)
}

/// Returns the only suitable address among `candidates`. `kind` names the suitable addresses in an
/// error, as in `private IPv4`.
fn only(
    kind: &'static str,
    candidates: &[Candidate],
    is_suitable: impl Fn(IpAddr) -> bool,
) -> Result<IpAddr, AdvertiseError> {
    let mut suitable: Vec<&Candidate> =
        candidates.iter().filter(|candidate| is_suitable(candidate.address)).collect();
    // Sort, because `dedup_by_key` needs that, and so that the message is deterministic.
    suitable.sort();
    // One address on several interfaces is still a single candidate.
    suitable.dedup_by_key(|candidate| candidate.address);

    match suitable.as_slice() {
        [candidate] => Ok(candidate.address),
        [] if candidates.is_empty() => Err(AdvertiseError::NoCandidates { kind }),
        [] => Err(AdvertiseError::NoneSuitable { kind, candidates: candidates.to_vec() }),
        _ => Err(AdvertiseError::Ambiguous {
            kind,
            suitable: suitable.into_iter().cloned().collect(),
        }),
    }
}

/// Returns the command-line flags that would select `candidate`.
fn example_flags(candidate: &Candidate) -> String {
    let Candidate { address, interface } = candidate;
    // `GetInterfaceIP` prefers IPv4, so it may not select an IPv6 address.
    if address.is_ipv6() {
        return format!("-advertise {address}");
    }
    format!("-bind {address} or -bind '{{{{ GetInterfaceIP \"{interface}\" }}}}'")
}

/// Returns whether `address` is in the shared address space (RFC 6598), which counts as private.
fn is_shared(address: Ipv4Addr) -> bool {
    let [first, second, ..] = address.octets();
    // The shared address space is 100.64.0.0/10.
    first == 100 && (64..128).contains(&second)
}

/// Returns the addresses in the family of `wildcard` on the interfaces that are up, except
/// loopback.
fn candidates(wildcard: IpAddr) -> Vec<Candidate> {
    let mut all = interfaces::all();
    all.retain(|interface| {
        interface.has_flag(InterfaceFlags::IFF_UP)
            && interface.address.is_ipv4() == wildcard.is_ipv4()
            && !interface.address.is_loopback()
    });
    all.into_iter()
        .map(|interface| Candidate { address: interface.address, interface: interface.name })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(address: [u8; 4], name: &str) -> Candidate {
        Candidate { address: address.into(), interface: name.to_owned() }
    }

    #[test]
    fn the_only_private_address_is_advertised() {
        let public = candidate([203, 0, 113, 1], "eth0");
        let result = only_private(&[public, candidate([10, 1, 2, 3], "eth1")]);
        assert_eq!(result.unwrap(), IpAddr::from([10, 1, 2, 3]));
        // The shared address space counts as private.
        assert!(only_private(&[candidate([100, 64, 0, 1], "eth0")]).is_ok());
    }

    #[test]
    fn ambiguous_address_error_lists_candidates_and_flags() {
        let both = [candidate([192, 168, 0, 1], "docker0"), candidate([10, 1, 2, 3], "eth0")];
        assert_eq!(
            only_private(&both).unwrap_err().to_string(),
            "Multiple private IPv4 addresses found: 10.1.2.3 (eth0), 192.168.0.1 (docker0). Please \
             configure one with 'bind' and/or 'advertise', as in -bind 10.1.2.3 or \
             -bind '{{ GetInterfaceIP \"eth0\" }}'."
        );
        let error = only_private(&[candidate([203, 0, 113, 1], "eth0")]).unwrap_err();
        assert!(error.to_string().contains("203.0.113.1 (eth0)"));
    }

    #[test]
    fn public_ipv6_address_is_preferred_to_a_unique_local_one() {
        let chosen = |addresses: &str| {
            let on_eth0 = |text: &str| Candidate {
                address: text.parse().unwrap(),
                interface: "eth0".to_owned(),
            };
            let candidates: Vec<Candidate> = addresses.split(' ').map(on_eth0).collect();
            match only_ipv6(&candidates) {
                Ok(address) => address.to_string(),
                Err(error) => error.to_string(),
            }
        };
        assert_eq!(chosen("fe80::1 fd00::1 2001:db8::1 2a00::1"), "2a00::1");
        assert_eq!(chosen("fe80::1 fd00::1"), "fd00::1");
        assert!(chosen("fe80::1").starts_with("No IPv6 address found among fe80::1 (eth0)."));
        assert!(chosen("2a00::2 2a00::1").ends_with("as in -advertise 2a00::1."));
    }

    #[test]
    fn advertise_addr_overrides_bind_addr() {
        let bind = IpAddr::from([127, 0, 0, 1]);
        let advertised = IpAddr::from([10, 0, 0, 9]);
        assert_eq!(choose(None, bind).unwrap(), bind);
        assert_eq!(choose(Some(advertised), bind).unwrap(), advertised);
        assert!(choose(Some(IpAddr::from([0, 0, 0, 0])), bind).is_err());
    }

    #[test]
    fn wildcard_connects_from_a_local_advertised_ipv6_address() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let local = ["10.0.0.1", "::1", "fe80::1", "fd00::1", "fd00::2"].map(ip);
        for bind in ["0.0.0.0", "::"].map(ip) {
            assert_eq!(source(bind, ip("fd00::1"), &local), Some(ip("fd00::1")));
            // These are IPv4, loopback, link-local, and not an address of this machine.
            for advertised in ["10.0.0.1", "::1", "fe80::1", "fd00::9"].map(ip) {
                assert_eq!(source(bind, advertised, &local), None, "{advertised}");
            }
        }
        let bind = ip("fd00::2");
        assert_eq!(source(bind, ip("fd00::1"), &local), Some(bind));
    }
}
