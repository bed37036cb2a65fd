//! Chooses the advertise address, at which other machines reach this one.

use std::net::{IpAddr, Ipv4Addr};

use itertools::Itertools as _;

use super::error::ConfigError;
use super::interfaces;

/// Returns the address to advertise, chosen as in Consul: `advertise` if set, else `bind` if it is
/// a specific address, else the machine's only private IPv4 address (RFC 1918, RFC 6598).
///
/// # Errors
/// Fails if there is no private address or more than one. The message lists the candidates.
pub(super) fn choose(advertise: Option<IpAddr>, bind: IpAddr) -> Result<IpAddr, ConfigError> {
    match reject_wildcard("advertise_addr", advertise)? {
        Some(address) => Ok(address),
        None if !bind.is_unspecified() => Ok(bind),
        None => only_private(&candidates()),
    }
}

/// An IPv4 address and the name of its interface.
type Candidate = (Ipv4Addr, String);

/// Returns the address to advertise to remote datacenters: `advertise` if set, else the LAN
/// address.
///
/// # Errors
/// Fails if `advertise` is the unspecified address.
pub(super) fn choose_wan(advertise: Option<IpAddr>, lan: IpAddr) -> Result<IpAddr, ConfigError> {
    Ok(reject_wildcard("advertise_addr_wan", advertise)?.unwrap_or(lan))
}

/// Returns `address`, the value of the setting `key`, unless it is a wildcard address.
fn reject_wildcard(key: &str, address: Option<IpAddr>) -> Result<Option<IpAddr>, ConfigError> {
    if let Some(address) = address.filter(IpAddr::is_unspecified) {
        let reason = format!("{key} {address} is a wildcard address: specify a single address");
        return Err(ConfigError::Advertise { reason });
    }
    Ok(address)
}

/// Returns the only private address among `candidates`. Fails if there is none or more than one.
fn only_private(candidates: &[Candidate]) -> Result<IpAddr, ConfigError> {
    let mut private: Vec<&Candidate> = candidates
        .iter()
        .filter(|(address, _)| address.is_private() || is_shared(*address))
        .collect();
    // Sort, because `dedup_by_key` needs that, and so that the message is deterministic.
    private.sort();
    // One address on several interfaces is still a single candidate.
    private.dedup_by_key(|(address, _)| *address);
    let advice = "Please configure one with 'bind' and/or 'advertise'";
    let reason = match private.as_slice() {
        [(only, _)] => return Ok(IpAddr::V4(*only)),
        [] if candidates.is_empty() => format!("No private IPv4 address found. {advice}."),
        [] => format!(
            "No private IPv4 address found among {}. {advice}.",
            list(candidates.iter())
        ),
        [(first, name), ..] => format!(
            "Multiple private IPv4 addresses found: {}. {advice}, as in -bind {first} or \
             -bind '{{{{ GetInterfaceIP \"{name}\" }}}}'.",
            list(private.iter().copied())
        ),
    };
    Err(ConfigError::Advertise { reason })
}

fn list<'a>(candidates: impl Iterator<Item = &'a Candidate>) -> String {
    let mut texts = candidates.map(|(address, name)| format!("{address} ({name})"));
    texts.join(", ")
}

/// Returns whether `address` is in the shared address space (RFC 6598), which counts as private.
fn is_shared(address: Ipv4Addr) -> bool {
    let [first, second, ..] = address.octets();
    // The shared address space is 100.64.0.0/10.
    first == 100 && (64..128).contains(&second)
}

/// Returns this machine's non-loopback IPv4 addresses.
fn candidates() -> Vec<Candidate> {
    let candidate = |interface: interfaces::Interface| match interface.address {
        IpAddr::V4(address) if !address.is_loopback() => Some((address, interface.name)),
        _ => None,
    };
    let all = interfaces::all().into_iter();
    all.filter_map(candidate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(address: [u8; 4], name: &str) -> Candidate {
        (address.into(), name.to_owned())
    }

    #[test]
    fn the_only_private_address_is_advertised() {
        let public = candidate([203, 0, 113, 1], "eth0");
        let result = only_private(&[public, candidate([10, 1, 2, 3], "eth1")]);
        assert_eq!(result.unwrap(), IpAddr::from([10, 1, 2, 3]));
        assert!(only_private(&[candidate([100, 64, 0, 1], "eth0")]).is_ok());
    }

    #[test]
    fn ambiguous_address_error_lists_candidates_and_flags() {
        let both = [
            candidate([192, 168, 0, 1], "docker0"),
            candidate([10, 1, 2, 3], "eth0"),
        ];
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
    fn advertise_addr_overrides_bind_addr() {
        let (bind, advertised) = (IpAddr::from([127, 0, 0, 1]), IpAddr::from([10, 0, 0, 9]));
        assert_eq!(choose(None, bind).unwrap(), bind);
        assert_eq!(choose(Some(advertised), bind).unwrap(), advertised);
        assert!(choose(Some(IpAddr::from([0, 0, 0, 0])), bind).is_err());
    }
}
