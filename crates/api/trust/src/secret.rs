//! Join secrets, and the terms on which they admit machines.
//!
//! A join secret is one line: `herald2.ROLE.HOME.CLUSTER.KEY.CA_CERTIFICATE`. Only `KEY` is
//! confidential. The last two fields are in URL-safe base64.

use std::str::FromStr;
use std::time::Duration;

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use ring::hmac;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};

use herald_pki::{Role, certificate_pem};
use herald_runtime::clock;
use herald_types::Datacenter;

/// How long a join secret is valid, unless its creator says otherwise.
pub const DEFAULT_TTL: Duration = Duration::from_secs(24 * 3_600);

const PREFIX: &str = "herald2";
/// The number of hexadecimal digits in the ID of a join secret or a cluster.
const ID_DIGITS: usize = 12;
const MAX_SERVICES: usize = 64;
const MAX_SERVICE_BYTES: usize = 128;

/// 256 bits that cannot be guessed. `Debug` hides them.
#[derive(Clone, derive_more::Debug, PartialEq, Eq, Serialize, Deserialize)]
#[debug("Secret")]
pub struct Secret(pub(crate) String);

/// What a new machine needs to join a closed cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinSecret {
    /// The role that it is for. Servers go by its [`Terms`] instead.
    pub role: Role,
    /// The datacenter in which the cluster was created.
    pub home: String,
    /// The ID of the cluster.
    pub cluster: String,
    pub(crate) key: Secret,
    /// The certificate of the cluster's CA in PEM, with which the machine verifies servers.
    pub(crate) authority: String,
}

/// A text is not a join secret. The error does not quote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a complete join secret of this release: pass @FILE, with what `herald join-secret create` \
     prints on a server"
)]
pub struct SecretError;

/// What the servers know about a join secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    pub(crate) digest: String,
    /// The role in which it admits machines.
    pub role: Role,
    /// When it expires, in milliseconds since the Unix epoch.
    pub expires: u64,
    /// How many more machines it admits; `None` for any number.
    pub uses_left: Option<u32>,
    /// The services that its agents may register. A name that ends in `*` is a prefix.
    pub services: Vec<String>,
    /// The node name that a client agent may take from an earlier machine. One that ends in `*` is a
    /// prefix.
    pub replaces: Option<String>,
    /// Whether an operator has revoked it.
    pub is_revoked: bool,
}

/// The terms of a new join secret are invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TermsError {
    /// They list this many services.
    #[error("a join secret can list {MAX_SERVICES} services, not {0}: use a prefix, such as web-*")]
    TooManyServices(usize),
    /// This is neither a name nor a prefix.
    #[error(
        "service {0:?} must be 1 to {MAX_SERVICE_BYTES} letters, digits, '.', '-' or '_', and may end in '*'"
    )]
    Service(String),
}

impl Secret {
    pub(crate) fn random() -> Self {
        Self(BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>()))
    }

    /// Returns a value that is public, and that only this secret leads to.
    pub(crate) fn digest(&self) -> String {
        HEXLOWER.encode(&derive(self.0.as_bytes(), "digest"))
    }
}

impl JoinSecret {
    /// Returns the secret as one line of text.
    pub fn reveal(&self) -> String {
        let Self { role, home, cluster, key, authority } = self;
        let der = CertificateDer::from_pem_slice(authority.as_bytes());
        let authority = der.map(|der| BASE64URL_NOPAD.encode(&der)).unwrap_or_default();
        format!("{PREFIX}.{role}.{home}.{cluster}.{}.{authority}", key.0)
    }

    /// Returns terms on which this secret admits any number of machines, with any services, for `ttl`.
    pub fn terms(&self, ttl: Duration) -> Terms {
        let expires = clock::since_epoch().saturating_add(ttl);
        Terms {
            digest: self.key.digest(),
            role: self.role,
            expires: expires.as_millis().try_into().unwrap_or(u64::MAX),
            uses_left: None,
            services: vec!["*".to_owned()],
            replaces: None,
            is_revoked: false,
        }
    }
}

impl FromStr for JoinSecret {
    type Err = SecretError;

    fn from_str(text: &str) -> Result<Self, SecretError> {
        let fields: Vec<_> = text.split('.').collect();
        let [PREFIX, role, home, cluster, key, authority] = fields[..] else {
            return Err(SecretError);
        };
        let der = BASE64URL_NOPAD.decode(authority.as_bytes()).map_err(|_| SecretError)?;
        let certificate = CertificateDer::from(der);
        // Adding the certificate to an empty store checks that it can be parsed. The certificate is
        // the last field, so this also detects a secret that was cut short.
        RootCertStore::empty().add(certificate.clone()).map_err(|_| SecretError)?;
        Ok(Self {
            role: role.parse().map_err(|_| SecretError)?,
            home: home.parse::<Datacenter>().map_err(|_| SecretError)?.to_string(),
            cluster: cluster.to_owned(),
            key: Secret(key.to_owned()),
            authority: certificate_pem(&certificate),
        })
    }
}

impl Terms {
    /// Returns the ID by which operators refer to the secret.
    pub fn id(&self) -> &str {
        short_id(&self.digest)
    }

    pub(crate) fn may_replace(&self, node: &str) -> bool {
        let Some(pattern) = &self.replaces else {
            return false;
        };
        match pattern.strip_suffix('*') {
            Some(prefix) => node.to_ascii_lowercase().starts_with(&prefix.to_ascii_lowercase()),
            None => node.eq_ignore_ascii_case(pattern),
        }
    }

    /// Returns why the secret admits no machine at the time `now`, as in `expired`.
    pub fn end(&self, now: u64) -> Option<&'static str> {
        if self.is_revoked {
            Some("revoked")
        } else if self.uses_left == Some(0) {
            Some("used up")
        } else if self.expires <= now {
            Some("expired")
        } else {
            None
        }
    }

    /// The services become part of a policy's rules, so they must not contain its syntax.
    pub(crate) fn validate(&self) -> Result<(), TermsError> {
        if self.services.len() > MAX_SERVICES {
            return Err(TermsError::TooManyServices(self.services.len()));
        }
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        for service in &self.services {
            let name = service.strip_suffix('*').unwrap_or(service);
            if service.is_empty() || name.len() > MAX_SERVICE_BYTES || !name.bytes().all(is_allowed)
            {
                return Err(TermsError::Service(service.clone()));
            }
        }
        Ok(())
    }
}

/// Derives a value for `purpose`, which reveals neither `key` nor the values for other purposes.
pub(crate) fn derive(key: &[u8], purpose: &str) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), purpose.as_bytes());
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

pub(crate) fn short_id(digest: &str) -> &str {
    digest.get(..ID_DIGITS).unwrap_or(digest)
}

#[cfg(test)]
mod tests {
    use herald_pki::ClusterCa;

    use super::*;

    fn secret() -> JoinSecret {
        JoinSecret {
            role: Role::Server,
            home: "dc1".to_owned(),
            cluster: "c".to_owned(),
            key: Secret::random(),
            authority: ClusterCa::create().unwrap().certificate,
        }
    }

    #[test]
    fn secret_parses_only_when_complete_and_debug_hides_it() {
        let secret = secret();
        let text = secret.reveal();

        assert_eq!(text.parse(), Ok(secret.clone()));
        for length in 0..text.len() {
            assert_eq!(text[..length].parse::<JoinSecret>(), Err(SecretError));
        }
        assert!(!format!("{secret:?} {:?}", secret.terms(DEFAULT_TTL)).contains(&secret.key.0));
    }

    #[test]
    fn services_are_names_or_prefixes() {
        let terms = secret().terms(DEFAULT_TTL);
        let validate = |service: &str, count| {
            Terms { services: vec![service.to_owned(); count], ..terms.clone() }.validate()
        };

        for service in ["*", "web", "web-*"] {
            assert_eq!(validate(service, 64), Ok(()));
        }
        for service in ["", "**", "a*b", "a\"", &"a".repeat(129)] {
            assert_eq!(validate(service, 1), Err(TermsError::Service(service.to_owned())));
        }
        assert_eq!(validate("web", 65), Err(TermsError::TooManyServices(65)));
    }
}
