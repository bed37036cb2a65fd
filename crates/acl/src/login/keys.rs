//! The public keys of an auth method: from its configuration, or from a JWKS (RFC 7517 §5).
//!
//! Fetched keys stay in memory, and still serve while their URL is down.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::Jwk;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use url::{Position, Url};
use x509_parser::oid_registry::{
    OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};

use herald_base::clock;
use herald_base::tls::{TlsClient, TlsSettings};
use herald_client::address::{HttpAddress, Target};
use herald_client::http::HttpClient;

/// Timeout for fetching one document.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a fetched document, in bytes.
const MAX_DOCUMENT_BYTES: usize = 1 << 20;
/// Maximum number of keys of an auth method. A JWT without a key ID is tried with each.
pub(super) const MAX_KEYS: usize = 64;
/// Minimum time between two fetches. Anyone can cause one, by logging in with an unknown key ID.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// Age at which keys are fetched again, so that a key which the issuer has withdrawn stops working.
const MAX_AGE: Duration = Duration::from_secs(300);
/// The cache is emptied beyond this number of URLs, which drops those of deleted auth methods.
const MAX_CACHED_SOURCES: usize = 256;

/// Public keys, each with its ID if it has one.
pub(super) type Keys = Arc<[(Option<String>, DecodingKey)]>;

/// Where the keys of an auth method are fetched from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct KeySource {
    pub(super) url: Url,
    /// Whether `url` is an OIDC issuer, whose metadata names the JWKS.
    pub(super) is_discovery: bool,
    /// The CAs to trust, in PEM format; empty for those of the system.
    pub(super) ca: String,
}

/// The keys that this server has fetched.
#[derive(Debug, Default)]
pub struct KeyCache(parking_lot::Mutex<HashMap<KeySource, Arc<Mutex<Fetched>>>>);

#[derive(Debug)]
struct Fetched {
    /// The keys of the last successful fetch, or else the last error.
    keys: Result<Keys, String>,
    attempted_at: Option<Instant>,
}

impl KeyCache {
    /// Returns the keys of `source`. Fetches them if they are old, or lack the key `key_id`.
    pub(super) async fn get(
        &self,
        source: &KeySource,
        key_id: Option<&str>,
    ) -> Result<Keys, String> {
        let entry = {
            let mut entries = self.0.lock();
            if entries.len() > MAX_CACHED_SOURCES {
                entries.clear();
            }
            let unfetched = || {
                Arc::new(Mutex::new(Fetched {
                    keys: Err(String::new()),
                    attempted_at: None,
                }))
            };
            Arc::clone(entries.entry(source.clone()).or_insert_with(unfetched))
        };
        // The lock is held during the fetch, so that concurrent logins share it.
        let mut fetched = entry.lock().await;
        let has_key =
            |keys: &Keys| key_id.is_none() || keys.iter().any(|(id, _)| id.as_deref() == key_id);
        let max_age = if fetched.keys.as_ref().is_ok_and(has_key) {
            MAX_AGE
        } else {
            MIN_FETCH_INTERVAL
        };
        if fetched
            .attempted_at
            .is_none_or(|time| clock::now() >= time + max_age)
        {
            match source.fetch().await {
                Err(error) if fetched.keys.is_ok() => {
                    tracing::warn!("{error}; using the keys fetched earlier");
                }
                result => fetched.keys = result,
            }
            fetched.attempted_at = Some(clock::now());
        }
        fetched.keys.clone()
    }
}

impl KeySource {
    /// Fetches the keys. Nomad recognises the start of the error.
    pub(super) async fn fetch(&self) -> Result<Keys, String> {
        let field = if self.is_discovery {
            "OIDCDiscoveryURL"
        } else {
            "JWKSURL"
        };
        let keys = self.fetch_keys().await;
        keys.map_err(|reason| format!("error checking {field}: {reason}"))
    }

    async fn fetch_keys(&self) -> Result<Keys, String> {
        let mut url = self.url.clone();
        if self.is_discovery {
            url.set_path(&format!(
                "{}/.well-known/openid-configuration",
                url.path().trim_end_matches('/')
            ));
            let metadata = self.fetch_document(&url).await?;
            let jwks = metadata["jwks_uri"]
                .as_str()
                .and_then(|it| parse_url(it).ok());
            url = jwks.ok_or("the issuer's metadata has no valid jwks_uri")?;
        }
        let document = self.fetch_document(&url).await?;
        // A set may also hold keys of other types, which no JWT here can use.
        let keys = document["keys"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|key| {
                let jwk: Jwk = serde_json::from_value(key.clone()).ok()?;
                Some((jwk.common.key_id.clone(), DecodingKey::from_jwk(&jwk).ok()?))
            });
        let keys: Keys = keys.take(MAX_KEYS).collect();
        (!keys.is_empty())
            .then_some(keys)
            .ok_or_else(|| "the response has no usable key".to_owned())
    }

    async fn fetch_document(&self, url: &Url) -> Result<Value, String> {
        let target = Target::new(
            url.host_str().unwrap_or_default(),
            url.port_or_known_default().unwrap_or(0),
        );
        let mut client = HttpClient::new(HttpAddress::Plain(target.clone()), None, FETCH_TIMEOUT);
        if url.scheme() == "https" {
            let ca = self.ca.clone();
            // Loading the system's CAs reads files.
            let tls = spawn_blocking(move || match &*ca {
                "" => TlsClient::new(&TlsSettings::default()),
                pem => TlsClient::trusting(pem),
            });
            let tls = tls
                .await
                .map_err(|it| it.to_string())?
                .map_err(|it| it.to_string())?;
            client = HttpClient::new(HttpAddress::Secure(target), None, FETCH_TIMEOUT);
            client.tls = Some(tls);
        }
        let mut body = Vec::new();
        let request = client.stream(&url[Position::BeforePath..Position::AfterQuery], |chunk| {
            body.extend_from_slice(chunk);
            match body.len() {
                ..=MAX_DOCUMENT_BYTES => ControlFlow::Continue(()),
                _ => ControlFlow::Break(()),
            }
        });
        let response = tokio::time::timeout(FETCH_TIMEOUT, request).await;
        response
            .map_err(|_| "the request timed out")?
            .map_err(|error| match error {
                // The body of an arbitrary URL is not passed on to the caller.
                herald_client::http::RequestError::Status { status, .. } => {
                    format!("the response has status {status}")
                }
                // Nor is its query, which may hold a key.
                error => error
                    .to_string()
                    .replace(&url[Position::AfterPath..Position::AfterQuery], ""),
            })?;
        let invalid = |_| format!("the response is not JSON of at most {MAX_DOCUMENT_BYTES} bytes");
        serde_json::from_slice(&body).map_err(invalid)
    }
}

pub(super) fn parse_url(text: &str) -> Result<Url, &'static str> {
    let url = Url::parse(text)
        .ok()
        .filter(|it| matches!(it.scheme(), "http" | "https"));
    url.ok_or("expected an http or https URL")
}

/// Parses a `PUBLIC KEY` or a `CERTIFICATE` in PEM format.
pub(super) fn parse_pem(text: &str) -> Option<DecodingKey> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(text.trim().as_bytes()).ok()?;
    let key = match &*pem.label {
        "CERTIFICATE" => pem.parse_x509().ok()?.tbs_certificate.subject_pki,
        _ => SubjectPublicKeyInfo::from_der(&pem.contents).ok()?.1,
    };
    let (algorithm, bytes) = (&key.algorithm.algorithm, &*key.subject_public_key.data);
    match algorithm {
        _ if *algorithm == OID_PKCS1_RSAENCRYPTION => Some(DecodingKey::from_rsa_der(bytes)),
        _ if *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY => Some(DecodingKey::from_ec_der(bytes)),
        _ if *algorithm == OID_SIG_ED25519 => Some(DecodingKey::from_ed_der(bytes)),
        _ => None,
    }
}
