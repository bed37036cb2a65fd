//! The address of a node or service: an IP address or a host name, as registered.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// Maximum length of a host name in bytes, excluding a trailing dot (RFC 1035 §2.3.4).
const MAX_HOST_BYTES: usize = 253;
/// Maximum length of one label of a host name, in bytes.
const MAX_LABEL_BYTES: usize = 63;

/// A registered address: empty, an IP address, or any other string, which DNS serves (as a CNAME)
/// if it is a valid host name.
///
/// The registered string is preserved exactly. A non-canonical IP address (`::FFFF:1.2.3.4`) stays
/// a string, but [`Address::ip`] still parses it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Address {
    /// No address. A service then uses the address of its node.
    #[default]
    None,
    /// An IPv4 address.
    V4(Ipv4Addr),
    /// An IPv6 address in canonical form (RFC 5952).
    V6(Ipv6Addr),
    /// Anything else.
    Text(Box<str>),
}

/// The string is neither an IP address nor a host name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not an IP address or host name: {problem}")]
pub struct AddressError {
    /// The rejected input, cut to 253 characters.
    pub text: String,
    /// Why it was rejected.
    pub problem: HostNameError,
}

/// Why a string is not a host name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostNameError {
    /// It has a scheme.
    #[error("it is a URL, only its host belongs here")]
    Url,
    /// It contains `${` or `{{`.
    #[error("it is an unexpanded placeholder")]
    Placeholder,
    /// It is enclosed in brackets.
    #[error("an IPv6 address has no brackets here")]
    Brackets,
    /// It ends in a port.
    #[error("the port belongs in a separate field")]
    Port,
    /// It is an IPv6 address with a zone.
    #[error("a zone ID is only meaningful on the local machine")]
    ZoneId,
    /// It contains this character, which no host name has.
    #[error("it has the character {0:?}")]
    Character(char),
    /// It has this many bytes, which is more than 253.
    #[error("it has {0} bytes, at most {MAX_HOST_BYTES} are allowed")]
    TooLong(usize),
    /// A label is empty or too long.
    #[error("each label must have 1 to 63 bytes")]
    LabelLength,
    /// All labels are numbers, but it is not an IPv4 address.
    #[error("an IPv4 address has four numbers of 0 to 255")]
    Numeric,
}

/// Parses and validates the address of a new registration. An empty string means no address.
impl FromStr for Address {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        let address = Self::from_text(text);
        if let Some(problem) = address.host().and_then(host_name_problem) {
            let excerpt = text.chars().take(MAX_HOST_BYTES).collect();
            return Err(AddressError { text: excerpt, problem });
        }
        Ok(address)
    }
}

/// Explains why `host` is not a valid host name, or returns `None` if it is one.
fn host_name_problem(host: &str) -> Option<HostNameError> {
    // A trailing dot only marks the name as fully qualified. It is not an empty label.
    let bare = host.strip_suffix('.').unwrap_or(host);
    let port = bare.rsplit_once(':').map(|(_, port)| port);
    let has_port = port.is_some_and(|port| port.parse::<u16>().is_ok());
    let is_allowed = |character: char| character.is_alphanumeric() || "-_.".contains(character);
    let is_numeric = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    let is_bad_label = |label: &str| !(1..=MAX_LABEL_BYTES).contains(&label.len());

    // Look for common errors first, so that the message is more useful than "bad character".
    let problem = if bare.contains("://") {
        HostNameError::Url
    } else if bare.contains("${") || bare.contains("{{") {
        HostNameError::Placeholder
    } else if bare.starts_with('[') && bare.ends_with(']') {
        HostNameError::Brackets
    } else if has_port && (bare.starts_with('[') || bare.matches(':').count() == 1) {
        // With several colons and no brackets, the last number would be part of an IPv6 address.
        HostNameError::Port
    } else if bare.contains(':') && bare.contains('%') {
        HostNameError::ZoneId
    } else if let Some(character) = bare.chars().find(|character| !is_allowed(*character)) {
        HostNameError::Character(character)
    } else if bare.len() > MAX_HOST_BYTES {
        HostNameError::TooLong(bare.len())
    } else if bare.split('.').any(is_bad_label) {
        HostNameError::LabelLength
    } else if bare.contains('.') && bare.split('.').all(is_numeric) {
        // Only a dotted number looks like a mistyped IPv4 address. A single number is a host name.
        HostNameError::Numeric
    } else {
        return None;
    };
    Some(problem)
}

impl Address {
    /// Converts an already registered address without validation: any string is accepted as a host
    /// name.
    pub fn from_text(text: &str) -> Self {
        if text.is_empty() {
            return Self::None;
        }
        match text.parse::<IpAddr>() {
            Ok(IpAddr::V4(ip)) => Self::V4(ip),
            // Any other spelling stays a string, so that it is returned exactly as registered.
            Ok(IpAddr::V6(ip)) if ip.to_string() == text => Self::V6(ip),
            _ => Self::Text(text.into()),
        }
    }

    /// Returns the IP address, if this is one. IPv4-mapped IPv6 addresses are returned as IPv4.
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            Self::None => None,
            Self::V4(ip) => Some(IpAddr::V4(*ip)),
            Self::V6(ip) => Some(IpAddr::V6(*ip).to_canonical()),
            Self::Text(text) => text.parse::<IpAddr>().ok().map(|ip| ip.to_canonical()),
        }
    }

    /// Returns the host name, unless the address is empty or an IP address.
    pub fn host(&self) -> Option<&str> {
        match self {
            Self::Text(text) if self.ip().is_none() => Some(text),
            _ => None,
        }
    }

    /// Like [`Address::host`], but `None` for a string such as `web:80`, which no client could
    /// resolve.
    pub fn valid_host(&self) -> Option<&str> {
        self.host().filter(|host| host_name_problem(host).is_none())
    }

    /// Whether no address was given.
    pub fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Whether the address is `0.0.0.0` or `::`, which clients cannot connect to.
    pub fn is_unspecified(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }
}

impl From<IpAddr> for Address {
    fn from(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) => Self::V4(ip),
            IpAddr::V6(ip) => Self::V6(ip),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => Ok(()),
            Self::V4(ip) => ip.fmt(formatter),
            Self::V6(ip) => ip.fmt(formatter),
            Self::Text(text) => formatter.write_str(text),
        }
    }
}

/// Returns whether `ip` is `127.0.0.1` or `::1`. Instances on any node may have registered such an
/// address, so it does not show which node or service a client is.
pub fn is_localhost(ip: IpAddr) -> bool {
    ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registered_string_is_preserved() {
        for text in ["", "10.0.0.1", "2001:db8::1", "::ffff:10.0.0.1", "2001:DB8::1", "db.example."]
        {
            assert_eq!(Address::from_text(text).to_string(), text);
        }
    }

    #[test]
    fn mapped_addresses_count_as_ipv4() {
        let ip = Some(IpAddr::from([10, 0, 0, 1]));
        assert_eq!(Address::from_text("::ffff:10.0.0.1").ip(), ip);
        assert_eq!(Address::from_text("::ffff:a00:1").ip(), ip);
        assert_eq!(Address::from_text("1.2.3").host(), Some("1.2.3"));
    }

    #[test]
    fn invalid_address_is_rejected_with_reason() {
        for (text, reason) in [
            ("http://localhost", "is a URL"),
            ("${HOST_IP}", "placeholder"),
            ("{{ GetPrivateIP }}", "placeholder"),
            ("[fd61::b]", "no brackets"),
            ("10.0.0.9:8080", "the port belongs"),
            ("web:80", "the port belongs"),
            ("[::1]:80", "the port belongs"),
            ("fe80::1%eth0", "a zone"),
            ("a b", "the character ' '"),
            ("10.0.0.1/24", "the character '/'"),
            ("10.0.0.256", "four numbers"),
            ("a..b", "each label"),
            (".", "each label"),
            (&"a".repeat(64), "each label"),
            // 128 letters and 127 dots.
            (&["a"; 128].join("."), "255 bytes"),
        ] {
            let error = text.parse::<Address>().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn valid_addresses_and_host_names_parse_unchanged() {
        for text in [
            "",
            "10.0.0.1",
            "2001:DB8::1",
            "::ffff:10.0.0.1",
            "localhost",
            "db.example.com.",
            "my_host",
            "4f1c2d3e5a6b",
            "123456789012",
            "x--1.Service.Consul",
            "caf\u{e9}.example",
        ] {
            assert_eq!(text.parse::<Address>().unwrap(), Address::from_text(text));
        }
    }
}
