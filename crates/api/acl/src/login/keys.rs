//! The public keys of an auth method: from its configuration, or from a JWKS (RFC 7517 §5).
//!
//! Fetched keys stay in memory, and are still used while their URL is unreachable.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::{Position, Url};

use herald_document::tolerant;
use herald_http_client::{HttpAddress, HttpClient, HttpResponse, Method, Target};
use herald_runtime::clock;
use herald_runtime::task::spawn_blocking;
use herald_tls::{TlsClient, TlsSettings};

use super::signature::{Algorithm, Jwk, PublicKey, SignedJwt};

/// Timeout for fetching one document, with all its redirects.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of redirects for one document.
const MAX_REDIRECTS: usize = 10;
/// Maximum size of a fetched document, in bytes.
const MAX_DOCUMENT_BYTES: usize = 1 << 20;
/// Maximum number of keys of an auth method. A JWT without a key ID is tried with each.
pub(super) const MAX_KEYS: usize = 64;
/// Minimum time between two fetches. Anyone can cause one, by logging in with a bad signature.
pub(super) const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// Age at which keys are fetched again, so that a key which the issuer has withdrawn stops working.
pub(super) const MAX_AGE: Duration = Duration::from_secs(300);
/// The cache is emptied when it has more sources than this. That is how the sources of deleted auth
/// methods leave it.
const MAX_CACHED_SOURCES: usize = 256;

/// The keys of an auth method.
pub(super) type Keys = Arc<[Key]>;

/// A public key, with its ID if it has one.
#[derive(Debug)]
pub(super) struct Key {
    pub(super) id: Option<String>,
    pub(super) public: PublicKey,
}

/// A JWKS (RFC 7517 §5).
#[derive(Default, Deserialize)]
#[serde(default)]
struct KeySet {
    #[serde(deserialize_with = "tolerant::objects")]
    keys: Vec<Jwk>,
}

/// The document with which an OIDC issuer describes itself.
#[derive(Default, Deserialize)]
#[serde(default)]
struct IssuerMetadata {
    #[serde(deserialize_with = "tolerant::or_default")]
    jwks_uri: String,
}

/// The keys of an auth method cannot be fetched. Nomad recognises the start of the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error checking {}: {cause}", .kind.url_field())]
pub struct KeySourceError {
    kind: SourceKind,
    cause: FetchError,
}

/// A URL is invalid, or has a scheme other than `http` and `https`.
#[derive(Debug, thiserror::Error)]
#[error("expected an http or https URL")]
pub(super) struct InvalidUrl;

/// Why a document cannot be fetched. It quotes neither a body nor the query of a URL, which may be
/// secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum FetchError {
    /// The message of the HTTP or TLS client, without the query.
    #[error("{0}")]
    Request(String),
    #[error("the request timed out")]
    Timeout,
    #[error("the response has status {0}")]
    Status(u16),
    #[error("the response is not JSON")]
    NotJson,
    #[error("a redirect does not lead to an http or https URL")]
    InvalidRedirect,
    #[error("a redirect leads from https to http")]
    InsecureRedirect,
    #[error("there are more than {MAX_REDIRECTS} redirects")]
    TooManyRedirects,
    #[error("the issuer's metadata has no valid jwks_uri")]
    NoKeySet,
    #[error("the issuer uses https, but its jwks_uri uses http")]
    InsecureKeySet,
    #[error("the response has no usable key")]
    NoKey,
}

/// Where the keys of an auth method are fetched from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct KeySource {
    pub(super) url: Url,
    pub(super) kind: SourceKind,
    /// The CAs to trust, in PEM format; empty for those of the system.
    pub(super) ca: String,
}

/// What the URL of a [`KeySource`] leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum SourceKind {
    /// The JWKS itself.
    Jwks,
    /// An OIDC issuer, whose metadata names the JWKS.
    Discovery,
}

/// The keys that this server has fetched.
#[derive(Debug, Default)]
pub struct KeyCache(parking_lot::Mutex<HashMap<KeySource, CacheEntry>>);

/// The result of the last fetch from one source, or `None` until the first fetch has ended.
type CacheEntry = Arc<Mutex<Option<Fetched>>>;

#[derive(Debug)]
struct Fetched {
    /// The keys of the last successful fetch, or the last error if no fetch has succeeded.
    keys: Result<Keys, KeySourceError>,
    attempted_at: Instant,
}

impl Fetched {
    /// Returns whether to fetch again. Without any keys, `max_age` does not apply, and the fetch is
    /// retried as early as allowed.
    fn is_due(&self, max_age: Duration) -> bool {
        let interval = if self.keys.is_ok() { max_age } else { MIN_FETCH_INTERVAL };
        clock::now() >= self.attempted_at + interval
    }
}

impl KeyCache {
    /// Returns the keys of `source`. Fetches them if the last attempt was `max_age` ago or more.
    pub(super) async fn get(
        &self,
        source: &KeySource,
        max_age: Duration,
    ) -> Result<Keys, KeySourceError> {
        let entry = self.entry(source);
        // The lock is held during the fetch, so that concurrent logins share it.
        let mut last = entry.lock().await;
        if let Some(fetched) = &*last
            && !fetched.is_due(max_age)
        {
            return fetched.keys.clone();
        }

        let mut keys = source.fetch().await;
        if let Err(error) = &keys
            && let Some(Fetched { keys: Ok(earlier), .. }) = &*last
        {
            tracing::warn!("{error}; using the keys fetched earlier");
            keys = Ok(Arc::clone(earlier));
        }
        *last = Some(Fetched { keys: keys.clone(), attempted_at: clock::now() });
        keys
    }

    /// Returns the entry of `source`. A new one has no keys, and is due for a fetch.
    fn entry(&self, source: &KeySource) -> CacheEntry {
        let mut entries = self.0.lock();
        if entries.len() > MAX_CACHED_SOURCES {
            entries.clear();
        }
        Arc::clone(entries.entry(source.clone()).or_default())
    }
}

impl SourceKind {
    /// Returns the field of an auth method's `Config` that has the URL.
    pub(super) fn url_field(self) -> &'static str {
        match self {
            Self::Jwks => "JWKSURL",
            Self::Discovery => "OIDCDiscoveryURL",
        }
    }

    /// Returns the field of an auth method's `Config` that has the CAs to trust.
    pub(super) fn ca_field(self) -> &'static str {
        match self {
            Self::Jwks => "JWKSCACert",
            Self::Discovery => "OIDCDiscoveryCACert",
        }
    }
}

impl KeySource {
    /// Fetches the keys.
    pub(super) async fn fetch(&self) -> Result<Keys, KeySourceError> {
        self.fetch_keys().await.map_err(|cause| KeySourceError { kind: self.kind, cause })
    }

    async fn fetch_keys(&self) -> Result<Keys, FetchError> {
        let url = match self.kind {
            SourceKind::Jwks => self.url.clone(),
            SourceKind::Discovery => self.discover_jwks_url().await?,
        };
        let document = self.fetch_document(&url).await?;
        let published: KeySet = tolerant::from_object(&document);

        // A set may also hold keys of other types, which no JWT here can use.
        let keys: Keys = published.keys.into_iter().filter_map(parse_jwk).take(MAX_KEYS).collect();
        if keys.is_empty() {
            return Err(FetchError::NoKey);
        }
        Ok(keys)
    }

    /// Fetches the metadata of an OIDC issuer, and returns the URL of its JWKS.
    async fn discover_jwks_url(&self) -> Result<Url, FetchError> {
        let issuer_path = self.url.path().trim_end_matches('/');
        let mut url = self.url.clone();
        url.set_path(&format!("{issuer_path}/.well-known/openid-configuration"));

        let document = self.fetch_document(&url).await?;
        jwks_url(&self.url, &tolerant::from_object(&document))
    }

    async fn fetch_document(&self, url: &Url) -> Result<Value, FetchError> {
        let fetch = tokio::time::timeout(FETCH_TIMEOUT, self.follow_redirects(url.clone()));
        fetch.await.map_err(|_| FetchError::Timeout)?
    }

    async fn follow_redirects(&self, mut url: Url) -> Result<Value, FetchError> {
        for _ in 0..=MAX_REDIRECTS {
            let response = self.request(&url).await?;
            match response.status.as_u16() {
                200 => {
                    return serde_json::from_slice(&response.body).map_err(|_| FetchError::NotJson);
                }
                301..=303 | 307 | 308 => {
                    let header = response.headers.get("location");
                    let location = header.and_then(|value| value.to_str().ok());
                    url = redirect_target(&url, location.ok_or(FetchError::InvalidRedirect)?)?;
                }
                status => return Err(FetchError::Status(status)),
            }
        }
        Err(FetchError::TooManyRedirects)
    }

    async fn request(&self, url: &Url) -> Result<HttpResponse, FetchError> {
        let target = Target::new(
            url.host_str().unwrap_or_default(),
            url.port_or_known_default().unwrap_or(0),
        );
        let mut client = if url.scheme() == "https" {
            let tls = self.tls_client().await?;
            let mut secure = HttpClient::new(HttpAddress::Secure(target), None, FETCH_TIMEOUT);
            secure.tls = Some(tls);
            secure
        } else {
            HttpClient::new(HttpAddress::Plain(target), None, FETCH_TIMEOUT)
        };
        client.max_body_bytes = MAX_DOCUMENT_BYTES;

        let path_and_query = &url[Position::BeforePath..Position::AfterQuery];
        let response = client.send(Method::GET, path_and_query, Vec::new().into()).await;
        // The query may be secret, so it is removed from the error.
        let query = &url[Position::AfterPath..Position::AfterQuery];
        response.map_err(|error| FetchError::Request(error.to_string().replace(query, "")))
    }

    /// Creates a TLS client that trusts the CAs of this source.
    async fn tls_client(&self) -> Result<TlsClient, FetchError> {
        let ca = self.ca.clone();
        // Loading the system's CAs reads files.
        let task = spawn_blocking(move || match &*ca {
            "" => TlsClient::new(&TlsSettings::default()),
            pem => TlsClient::trusting(pem),
        });
        let created = task.await.map_err(|error| FetchError::Request(error.to_string()))?;
        created.map_err(|error| FetchError::Request(error.to_string()))
    }
}

/// Parses one key of a JWKS. Returns `None` if no JWT here can use it.
fn parse_jwk(jwk: Jwk) -> Option<Key> {
    let public = PublicKey::from_jwk(&jwk)?;
    let id = if jwk.id.is_empty() { None } else { Some(jwk.id) };
    Some(Key { id, public })
}

/// Returns the payload of `jwt` if one of `keys` has signed it with `algorithm`.
pub(super) fn verify<'a>(
    keys: &[Key],
    jwt: &'a SignedJwt<'_>,
    algorithm: Algorithm,
) -> Option<&'a [u8]> {
    keys.iter()
        // Skip a key only if it and the JWT both have an ID, and the IDs differ.
        .filter(|key| key.id.is_none() || jwt.key_id.is_none() || key.id == jwt.key_id)
        .find_map(|key| jwt.verify(algorithm, &key.public))
}

/// Returns the URL of the JWKS that the `metadata` of `issuer` names.
fn jwks_url(issuer: &Url, metadata: &IssuerMetadata) -> Result<Url, FetchError> {
    let url = parse_url(&metadata.jwks_uri).map_err(|_| FetchError::NoKeySet)?;
    // Anyone on the path could replace keys that are fetched over http.
    if issuer.scheme() == "https" && url.scheme() == "http" {
        return Err(FetchError::InsecureKeySet);
    }
    Ok(url)
}

/// Resolves the `Location` of a redirect from `url`.
fn redirect_target(url: &Url, location: &str) -> Result<Url, FetchError> {
    let target = url.join(location).map_err(|_| FetchError::InvalidRedirect)?;
    match (url.scheme(), target.scheme()) {
        // Over http, anyone on the network path could replace the keys.
        ("https", "http") => Err(FetchError::InsecureRedirect),
        (_, "http" | "https") => Ok(target),
        _ => Err(FetchError::InvalidRedirect),
    }
}

pub(super) fn parse_url(text: &str) -> Result<Url, InvalidUrl> {
    match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(url),
        _ => Err(InvalidUrl),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::fixtures::assert_error;
    use crate::login::fixtures::{Issuer, KeyServer};

    /// Serves a key set at `/keys`, redirects `/moved` to it and any other path to `/loop`, and
    /// counts the requests.
    async fn serve(listener: &TcpListener, requests: &Cell<usize>) {
        const KEYS: &str = r#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "AAAA"}]}"#;
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
            }
            requests.set(requests.get() + 1);
            let status = match head.split(' ').nth(1) {
                Some("/keys") => "200 OK",
                Some("/moved") => "302 Found\r\nLocation: keys",
                _ => "307 Temporary Redirect\r\nLocation: /loop",
            };
            let length = KEYS.len();
            let response = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{KEYS}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn redirects_and_fetches_are_limited() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let source = |path: &str| source_at(&format!("http://{address}{path}"));
        let requests = Cell::new(0);
        let client = async {
            let cache = KeyCache::default();
            let moved = source("/moved");
            // Columns: the maximum age of the keys, and the number of requests that follow. A fetch
            // takes two requests, because of the redirect.
            for (max_age, expected) in [(MAX_AGE, 2), (MAX_AGE, 0), (Duration::ZERO, 2)] {
                assert_eq!(cache.get(&moved, max_age).await.unwrap().len(), 1);
                assert_eq!(requests.take(), expected);
            }
            let error = source("/loop").fetch_keys().await.unwrap_err();
            assert_eq!(error, FetchError::TooManyRedirects);
            assert_eq!(requests.get(), MAX_REDIRECTS + 1);
        };
        tokio::select! {
            () = serve(&listener, &requests) => panic!("the server has stopped"),
            () = client => {}
        }
    }

    #[test]
    fn redirect_never_leaves_https() {
        let url = parse_url("https://a.example/keys").unwrap();
        let target = |location: &str| redirect_target(&url, location).map(String::from);
        assert_eq!(target("//b.example/k").unwrap(), "https://b.example/k");
        assert_eq!(target("http://a.example/"), Err(FetchError::InsecureRedirect));
        assert_eq!(target("file:///keys"), Err(FetchError::InvalidRedirect));
    }

    #[test]
    fn discovery_never_leaves_https() {
        let discover = |issuer: &str, jwks_uri: &str| {
            jwks_url(&parse_url(issuer).unwrap(), &IssuerMetadata { jwks_uri: jwks_uri.to_owned() })
        };
        assert!(discover("https://a.example", "https://b.example/keys").is_ok());
        assert!(discover("http://a.example", "http://a.example/keys").is_ok());
        assert_eq!(
            discover("https://a.example", "http://a.example/keys"),
            Err(FetchError::InsecureKeySet)
        );
    }

    fn source_at(url: &str) -> KeySource {
        KeySource { url: parse_url(url).unwrap(), kind: SourceKind::Jwks, ca: String::new() }
    }

    #[tokio::test]
    async fn failed_fetch_names_the_setting_and_the_reason() {
        let server = KeyServer::start().await;
        server.respond("/html", "200 OK", "<html>");
        server.respond("/nowhere", "301 Moved Permanently", "");
        server.publish(&[serde_json::json!({"kty": "oct"})]);
        for (path, reason) in [
            ("/missing", "the response has status 404"),
            ("/html", "the response is not JSON"),
            ("/nowhere", "a redirect does not lead to an http or https URL"),
            ("/keys", "the response has no usable key"),
        ] {
            let result = source_at(&server.url(path)).fetch().await;
            assert_error(result, &format!("error checking JWKSURL: {reason}"));
        }
    }

    #[tokio::test]
    async fn discovery_follows_the_metadata_of_the_issuer() {
        let server = KeyServer::start().await;
        let source = KeySource { kind: SourceKind::Discovery, ..source_at(&server.url("/realm/")) };
        let path = "/realm/.well-known/openid-configuration";
        server.respond(path, "200 OK", "{}");
        assert_error(source.fetch().await, "OIDCDiscoveryURL: the issuer's metadata has no valid");

        let metadata = serde_json::json!({"jwks_uri": server.url("/keys")});
        server.respond(path, "200 OK", &metadata.to_string());
        server.publish(&[Issuer::generate().jwk("k")]);
        assert_eq!(source.fetch().await.unwrap()[0].id.as_deref(), Some("k"));
    }

    #[tokio::test]
    async fn key_set_is_cut_to_its_first_usable_keys() {
        let server = KeyServer::start().await;
        // The first key is unusable, which leaves one usable key more than the limit.
        let mut published = vec![Issuer::generate().jwk(""); MAX_KEYS + 2];
        published[0]["kty"] = "oct".into();
        server.publish(&published);
        let keys = source_at(&server.url("/keys")).fetch().await.unwrap();
        assert_eq!(keys.len(), MAX_KEYS);
        assert_eq!(keys[0].id, None);
    }

    #[tokio::test]
    async fn document_has_at_most_one_mib() {
        let server = KeyServer::start().await;
        let source = source_at(&server.url("/large?secret"));
        server.respond("/large?secret", "200 OK", &"x".repeat(1_048_576));
        // This error shows that the whole body was received.
        assert_eq!(source.fetch_keys().await.unwrap_err(), FetchError::NotJson);
        server.respond("/large?secret", "200 OK", &"x".repeat(1_048_577));
        let error = source.fetch_keys().await.unwrap_err();
        assert!(matches!(error, FetchError::Request(_)), "{error}");
        assert!(!error.to_string().contains("secret"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn failure_is_retried_after_a_second_and_old_keys_outlast_one() {
        let server = KeyServer::start().await;
        let source = source_at(&server.url("/keys"));
        let cache = KeyCache::default();
        assert_error(cache.get(&source, MAX_AGE).await, "status 404");
        server.publish(&[Issuer::generate().jwk("k")]);
        assert_error(cache.get(&source, MAX_AGE).await, "status 404");

        tokio::time::advance(Duration::from_secs(1)).await;
        let keys = cache.get(&source, MAX_AGE).await.unwrap();

        server.respond("/keys", "503 Service Unavailable", "");
        tokio::time::advance(MAX_AGE).await;
        assert!(Arc::ptr_eq(&keys, &cache.get(&source, MAX_AGE).await.unwrap()));
        // The second of the four calls returned the cached error, without a request.
        assert_eq!(server.request_count(), 3);
    }

    #[tokio::test]
    async fn concurrent_logins_share_one_fetch() {
        let server = KeyServer::start().await;
        server.publish(&[Issuer::generate().jwk("k")]);
        let source = source_at(&server.url("/keys"));
        let cache = KeyCache::default();
        let (first, second) =
            tokio::join!(cache.get(&source, MAX_AGE), cache.get(&source, MAX_AGE));
        assert!(Arc::ptr_eq(&first.unwrap(), &second.unwrap()));
        assert_eq!(server.request_count(), 1);
    }

    #[tokio::test]
    async fn cache_is_emptied_beyond_its_limit() {
        let server = KeyServer::start().await;
        let numbered = |number: usize| source_at(&server.url(&format!("/{number}")));
        let cache = KeyCache::default();
        for number in 0..MAX_CACHED_SOURCES {
            cache.0.lock().insert(numbered(number), CacheEntry::default());
        }
        // The first call exceeds the limit. The second notices that, and empties the cache.
        for expected in [MAX_CACHED_SOURCES + 1, 1] {
            assert!(cache.get(&numbered(MAX_CACHED_SOURCES), MAX_AGE).await.is_err());
            assert_eq!(cache.0.lock().len(), expected);
        }
    }

    #[test]
    fn key_is_tried_unless_both_sides_have_different_ids() {
        let issuer = Issuer::generate();
        for (id, id_in_jwt, expected) in [
            (Some("a"), "a", true),
            (Some("a"), "", true),
            (None, "a", true),
            (Some("a"), "b", false),
        ] {
            let public = PublicKey::from_pem(&issuer.pem()).unwrap();
            let keys = [Key { id: id.map(str::to_owned), public }];
            let text = issuer.sign(id_in_jwt, &Value::Null);
            let jwt = SignedJwt::parse(&text).unwrap();
            assert_eq!(verify(&keys, &jwt, Algorithm::EdDsa).is_some(), expected, "{id:?}");
        }
    }
}
