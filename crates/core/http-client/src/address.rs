//! Peer addresses, and the address of an agent's HTTP API as operators write it: `host:port`,
//! `http://…`, `https://…` or `unix://…`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// Default port of `http://host` (RFC 9110 §4.2.1).
const HTTP_PORT: u16 = 80;
/// Default port of `https://host` (RFC 9110 §4.2.2).
const HTTPS_PORT: u16 = 443;

/// Host and port of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Host name or IP address; IPv6 without brackets.
    pub host: String,
    /// Port number.
    pub port: u16,
}

impl Target {
    /// Creates a target. `host` may be in brackets, like an IPv6 address in a URL.
    pub fn new(host: &str, port: u16) -> Self {
        let unbracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let host = unbracketed.unwrap_or(host).to_owned();
        Self { host, port }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(formatter, "[{}]:{}", self.host, self.port)
        } else {
            write!(formatter, "{}:{}", self.host, self.port)
        }
    }
}

/// The address of an agent's HTTP API, displayed as `host:port` or as the socket path.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum HttpAddress {
    /// HTTP over TCP.
    Plain(Target),
    /// HTTP over TLS.
    Secure(Target),
    /// HTTP over a Unix socket.
    #[display("{}", _0.display())]
    Socket(PathBuf),
}

/// The string is not a valid HTTP address. Nothing was sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "address {0:?} is not of the form host:port, http://host:port, https://host:port or unix:///path"
)]
pub struct HttpAddressError(String);

impl HttpAddress {
    /// Switches to TLS. A Unix socket stays plain, because its traffic never leaves the machine.
    #[must_use]
    pub fn with_tls(self) -> Self {
        match self {
            Self::Plain(target) => Self::Secure(target),
            other => other,
        }
    }

    /// Returns whether the address uses TLS.
    pub fn is_secure(&self) -> bool {
        matches!(self, Self::Secure(_))
    }

    /// Returns the network name for error messages: `tcp` or `unix`.
    pub(super) fn network(&self) -> &'static str {
        match self {
            Self::Plain(_) | Self::Secure(_) => "tcp",
            Self::Socket(_) => "unix",
        }
    }

    /// Returns the URL of `path` at this address, for error messages.
    pub(super) fn url(&self, path: &str) -> String {
        match self {
            Self::Plain(_) => format!("http://{self}{path}"),
            Self::Secure(_) => format!("https://{self}{path}"),
            Self::Socket(_) => format!("unix://{self}{path}"),
        }
    }
}

impl FromStr for HttpAddress {
    type Err = HttpAddressError;

    fn from_str(text: &str) -> Result<Self, HttpAddressError> {
        let invalid = || HttpAddressError(text.to_owned());
        match text.strip_prefix("unix://") {
            Some("") => return Err(invalid()),
            Some(path) => return Ok(Self::Socket(path.into())),
            None => {}
        }

        let is_secure = text.starts_with("https://");
        let scheme = if is_secure { "https://" } else { "http://" };
        let without_scheme = text.strip_prefix(scheme).unwrap_or(text);
        let authority = without_scheme.strip_suffix('/').unwrap_or(without_scheme);
        let (host, port) = match authority.rsplit_once(':') {
            // The last colon starts a port, unless it is part of an IPv6 address. That is the case
            // if there is another colon before it, and the host does not end in a bracket.
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                (host, port.parse().map_err(|_| invalid())?)
            }
            _ if is_secure => (authority, HTTPS_PORT),
            _ => (authority, HTTP_PORT),
        };

        let target = Target::new(host, port);
        // Allow only what occurs in host names and IP addresses; `%` starts an IPv6 zone.
        let is_allowed =
            |character: char| character.is_ascii_alphanumeric() || ".:-_%".contains(character);
        if target.host.is_empty() || !target.host.chars().all(is_allowed) {
            return Err(invalid());
        }
        Ok(if is_secure { Self::Secure(target) } else { Self::Plain(target) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses_with_and_without_scheme() {
        for (text, url) in [
            ("127.0.0.1:8500", "http://127.0.0.1:8500/x"),
            ("http://consul.local:80/", "http://consul.local:80/x"),
            ("http://host", "http://host:80/x"),
            ("[::1]:8500", "http://[::1]:8500/x"),
            ("https://host", "https://host:443/x"),
            ("https://[::1]:8501/", "https://[::1]:8501/x"),
            ("unix:///run/herald.sock", "unix:///run/herald.sock/x"),
        ] {
            assert_eq!(text.parse::<HttpAddress>().unwrap().url("/x"), url);
        }
        for text in ["", ":8500", "host:port", "a/b:1", "host:70000", "unix://"] {
            let error = text.parse::<HttpAddress>().unwrap_err().to_string();
            assert!(error.starts_with(&format!("address {text:?} is not")), "{error}");
        }
    }

    #[test]
    fn with_tls_upgrades_tcp_but_not_unix_socket() {
        let secure = |text: &str| text.parse::<HttpAddress>().unwrap().with_tls().is_secure();
        assert!(secure("127.0.0.1:8501"));
        assert!(!secure("unix:///run/herald.sock"));
    }
}
