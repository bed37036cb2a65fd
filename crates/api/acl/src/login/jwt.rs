//! The configuration of an auth method of type `jwt`, and the verification of a JWT (RFC 7519).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use herald_document::{self as document, Dialect, Field, Fields, Problem, quote_truncated};
use herald_runtime::clock;
use herald_types::duration::{self, SignedDuration};

use super::keys::{
    self, Key, KeyCache, KeySource, KeySourceError, Keys, MAX_AGE, MAX_KEYS, MIN_FETCH_INTERVAL,
    SourceKind,
};
use super::signature::{Algorithm, PublicKey, SignedJwt};
use super::weak;
use crate::object::AnyValue;

/// Maximum length of a JWT, in bytes.
const MAX_JWT_BYTES: usize = 64 * 1024;

const DEFAULT_CLOCK_SKEW_LEEWAY_SECONDS: f64 = 60.0;
const DEFAULT_EXPIRATION_LEEWAY_SECONDS: f64 = 150.0;
const DEFAULT_NOT_BEFORE_LEEWAY_SECONDS: f64 = 150.0;
const NANOS_PER_SECOND: f64 = 1e9;

/// Why the `Config` of an auth method is invalid.
#[derive(Debug, thiserror::Error)]
pub enum JwtConfigError {
    /// A field is unknown or invalid.
    #[error("Config: {}", .0.to_http_message())]
    Field(Problem),
    /// There is no source of keys, more than one, or too many keys.
    #[error(
        "Config must have exactly one of JWKSURL, OIDCDiscoveryURL and JWTValidationPubKeys (at \
         most {MAX_KEYS})"
    )]
    KeySources,
}

/// Why a JWT is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// Its signature cannot be verified.
    #[error("error verifying token: {0}")]
    Signature(SignatureError),
    /// Its signature is valid, but its claims are not.
    #[error("error validating claims: {0}")]
    Claims(ClaimsError),
}

/// Why the signature of a JWT cannot be verified.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The JWT is too long.
    #[error("a JWT has at most {MAX_JWT_BYTES} bytes")]
    TooLarge,
    /// The text is not a JWS, or needs an extension.
    #[error("it is not a signed JWT")]
    Malformed,
    /// The auth method does not accept this algorithm.
    #[error("{} is not in JWTSupportedAlgs", quote_truncated(.0))]
    Algorithm(String),
    /// The keys cannot be fetched; a retry may succeed.
    #[error(transparent)]
    Keys(#[from] KeySourceError),
    /// None of the auth method's keys has made the signature.
    #[error("no known key has signed it")]
    UnknownKey,
}

/// Why the claims of a signed JWT are invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimsError {
    /// The payload is not a JSON object.
    #[error("it is malformed")]
    Malformed,
    /// The JWT is from another issuer.
    #[error("its issuer (iss) is not BoundIssuer")]
    Issuer,
    /// The JWT is meant for another audience.
    #[error("its audience (aud) is not in BoundAudiences")]
    Audience,
    /// This claim is not a time.
    #[error("its claim {0} is not a number")]
    InvalidTime(&'static str),
    /// The JWT states neither end of its validity.
    #[error("it has none of the claims exp, nbf and iat")]
    NoTimes,
    /// The JWT has expired.
    #[error("it has expired (exp)")]
    Expired,
    /// The start that the JWT states is in the future.
    #[error("it is not valid yet (nbf, iat)")]
    NotYetValid,
    /// The JWT states no start of its validity. The start is then `NotBeforeLeeway` before the
    /// expiry, and that is in the future.
    #[error("it has neither nbf nor iat, and exp is further away than NotBeforeLeeway")]
    DistantExpiry,
    /// This mapped claim, or an element of it, is not a scalar.
    #[error("its claim {0} is not a string, number or boolean")]
    NotScalar(String),
}

/// The validated `Config` of an auth method. Leeways are in seconds.
#[derive(Debug)]
pub struct JwtConfig {
    /// Where the keys are fetched from; `None` if the configuration lists them.
    source: Option<KeySource>,
    /// The keys that the configuration lists; empty if there is a `source`.
    keys: Keys,
    algorithms: Vec<Algorithm>,
    /// The issuer that a JWT must name; empty for any.
    issuer: String,
    /// The audiences of which a JWT must name one; empty if it must name none.
    audiences: Vec<String>,
    /// Pairs of a claim and the name by which binding rules refer to it. The claim is given by its
    /// name or by a JSON pointer.
    pub(crate) claim_mappings: Vec<(String, String)>,
    /// Like `claim_mappings`, for claims whose value is a list.
    list_claim_mappings: Vec<(String, String)>,
    /// How far the issuer's clock may differ from this one.
    clock_skew_leeway: f64,
    /// How long a JWT without `exp` is valid after its start.
    expiration_leeway: f64,
    /// How long a JWT without `nbf` and `iat` is valid before its expiry.
    not_before_leeway: f64,
}

impl JwtConfig {
    /// Validates the `Config` of an auth method.
    ///
    /// # Errors
    /// [`JwtConfigError`].
    pub fn new(config: &AnyValue) -> Result<Self, JwtConfigError> {
        let text = config.0.to_string();
        let node = document::json::parse_body(text.as_bytes()).map_err(JwtConfigError::Field)?;
        let decoded = document::read(node, Dialect::StrictBody, Self::from_fields)
            .map_err(|mut problems| JwtConfigError::Field(problems.remove(0)))?;
        decoded.value.ok_or(JwtConfigError::KeySources)
    }

    /// Checks that the keys can be fetched, if they come from a URL.
    ///
    /// # Errors
    /// [`KeySourceError`].
    pub async fn check_source(&self) -> Result<(), KeySourceError> {
        match &self.source {
            Some(source) => source.fetch().await.map(drop),
            None => Ok(()),
        }
    }

    /// Verifies a JWT, and returns its mapped claims.
    ///
    /// # Errors
    /// [`VerifyError`], which does not quote the JWT.
    pub async fn verify(&self, jwt: &str, cache: &KeyCache) -> Result<Claims, VerifyError> {
        let payload = self.verify_signature(jwt, cache).await.map_err(VerifyError::Signature)?;
        self.validate_claims(&payload).map_err(VerifyError::Claims)
    }

    /// Returns the payload of a JWT that one of this method's keys has signed.
    async fn verify_signature(
        &self,
        text: &str,
        cache: &KeyCache,
    ) -> Result<Vec<u8>, SignatureError> {
        if text.len() > MAX_JWT_BYTES {
            return Err(SignatureError::TooLarge);
        }
        let jwt = SignedJwt::parse(text).ok_or(SignatureError::Malformed)?;
        let algorithm = match jwt.algorithm.parse::<Algorithm>() {
            Ok(algorithm) if self.algorithms.contains(&algorithm) => algorithm,
            _ => return Err(SignatureError::Algorithm(jwt.algorithm)),
        };

        let payload = match &self.source {
            None => keys::verify(&self.keys, &jwt, algorithm),
            Some(source) => verify_with_fetched_keys(source, cache, &jwt, algorithm).await?,
        };
        match payload {
            Some(payload) => Ok(payload.to_vec()),
            None => Err(SignatureError::UnknownKey),
        }
    }

    /// Validates the claims in the payload of a JWT, and maps them.
    fn validate_claims(&self, payload: &[u8]) -> Result<Claims, ClaimsError> {
        let Ok(claims @ Value::Object(_)) = serde_json::from_slice::<Value>(payload) else {
            return Err(ClaimsError::Malformed);
        };
        self.validate_issuer_and_audience(&claims)?;
        self.validate_times(&claims, clock::since_epoch().as_secs_f64())?;
        self.map_claims(&claims)
    }

    /// Reads the configuration. Returns `None` unless it has exactly one source of keys, and at
    /// most [`MAX_KEYS`] keys.
    fn from_fields(fields: &mut Fields<'_>) -> Option<Self> {
        let jwks = read_source(fields, SourceKind::Jwks);
        let discovery = read_source(fields, SourceKind::Discovery);
        let keys = fields.get_with("JWTValidationPubKeys", |list| weak::list(list, read_key));
        let sources_set = [jwks.is_some(), discovery.is_some(), !keys.is_empty()];
        let source_count = sources_set.into_iter().filter(|&is_set| is_set).count();

        let algorithms =
            fields.get_with("JWTSupportedAlgs", |list| weak::list(list, read_algorithm));
        let config = Self {
            source: jwks.or(discovery),
            keys: keys.into(),
            algorithms: if algorithms.is_empty() { vec![Algorithm::Rs256] } else { algorithms },
            issuer: fields.get_with("BoundIssuer", weak::string),
            audiences: fields.get_with("BoundAudiences", |list| weak::list(list, weak::string)),
            claim_mappings: fields.get_with("ClaimMappings", weak::map),
            list_claim_mappings: fields.get_with("ListClaimMappings", weak::map),
            clock_skew_leeway: read_leeway(fields, "ClockSkewLeeway")
                .unwrap_or(DEFAULT_CLOCK_SKEW_LEEWAY_SECONDS),
            expiration_leeway: read_leeway(fields, "ExpirationLeeway")
                .unwrap_or(DEFAULT_EXPIRATION_LEEWAY_SECONDS),
            not_before_leeway: read_leeway(fields, "NotBeforeLeeway")
                .unwrap_or(DEFAULT_NOT_BEFORE_LEEWAY_SECONDS),
        };

        // This is checked last, because a field that was not read would be reported as unknown.
        if source_count != 1 || config.keys.len() > MAX_KEYS {
            return None;
        }
        Some(config)
    }

    fn validate_issuer_and_audience(&self, claims: &Value) -> Result<(), ClaimsError> {
        if !self.issuer.is_empty() && claims["iss"].as_str() != Some(self.issuer.as_str()) {
            return Err(ClaimsError::Issuer);
        }

        let audiences: &[Value] = match &claims["aud"] {
            Value::Null => &[],
            Value::Array(audiences) => audiences,
            audience => std::slice::from_ref(audience),
        };
        // A method without `BoundAudiences` accepts only JWTs without an audience. A JWT that names
        // an audience is meant for someone else.
        if self.audiences.is_empty() && audiences.is_empty() {
            return Ok(());
        }
        let mut names = audiences.iter().filter_map(Value::as_str);
        if names.any(|name| self.audiences.iter().any(|bound| bound == name)) {
            return Ok(());
        }
        Err(ClaimsError::Audience)
    }

    /// Checks that the JWT is valid at `now`, which is in seconds since the Unix epoch.
    fn validate_times(&self, claims: &Value, now: f64) -> Result<(), ClaimsError> {
        let issued = time_claim(claims, "iat")?;
        let not_before = time_claim(claims, "nbf")?;
        let stated_expiry = time_claim(claims, "exp")?;
        let stated_start = match (issued, not_before) {
            (Some(issued), Some(not_before)) => Some(issued.max(not_before)),
            _ => issued.or(not_before),
        };

        // If the JWT states only one end of its validity, a leeway gives the other.
        let expiry = match (stated_expiry, stated_start) {
            (Some(expiry), _) => expiry,
            (None, Some(start)) => start + self.expiration_leeway,
            (None, None) => return Err(ClaimsError::NoTimes),
        };
        let start = stated_start.unwrap_or(expiry - self.not_before_leeway);

        if now - self.clock_skew_leeway > expiry {
            return Err(ClaimsError::Expired);
        }
        if now + self.clock_skew_leeway < start {
            if stated_start.is_none() {
                return Err(ClaimsError::DistantExpiry);
            }
            return Err(ClaimsError::NotYetValid);
        }
        Ok(())
    }

    fn map_claims(&self, claims: &Value) -> Result<Claims, ClaimsError> {
        let mut mapped = Claims::default();
        for (claim, name) in &self.claim_mappings {
            if let Some(value) = find_claim(claims, claim) {
                mapped.values.insert(name.clone(), claim_text(claim, value)?);
            }
        }
        for (claim, name) in &self.list_claim_mappings {
            // A single value counts as a list of one, and a missing claim as an empty list.
            let elements: &[Value] = match find_claim(claims, claim) {
                Some(Value::Array(elements)) => elements,
                Some(single) => std::slice::from_ref(single),
                None => &[],
            };
            let mut texts: Vec<Arc<str>> = Vec::new();
            for element in elements {
                texts.push(claim_text(claim, element)?.into());
            }
            mapped.lists.insert(name.clone(), texts);
        }
        Ok(mapped)
    }
}

/// Returns the payload of `jwt` if one of the keys at `source` has signed it.
async fn verify_with_fetched_keys<'a>(
    source: &KeySource,
    cache: &KeyCache,
    jwt: &'a SignedJwt<'_>,
    algorithm: Algorithm,
) -> Result<Option<&'a [u8]>, KeySourceError> {
    let cached = cache.get(source, MAX_AGE).await?;
    if let Some(payload) = keys::verify(&cached, jwt, algorithm) {
        return Ok(Some(payload));
    }
    // The issuer may have a new key, so fetch the keys again unless they were just fetched. The
    // JWT's key ID does not tell: a new key may have a new ID, the old ID or none. If the cache
    // returns the same keys as before, a second verification is pointless.
    if let Ok(fresh) = cache.get(source, MIN_FETCH_INTERVAL).await
        && !Arc::ptr_eq(&cached, &fresh)
    {
        return Ok(keys::verify(&fresh, jwt, algorithm));
    }
    Ok(None)
}

/// Returns the time in the claim `name`, in seconds since the Unix epoch, if the JWT has one.
fn time_claim(claims: &Value, name: &'static str) -> Result<Option<f64>, ClaimsError> {
    let claim = &claims[name];
    if claim.is_null() {
        return Ok(None);
    }
    let seconds = claim.as_f64().ok_or(ClaimsError::InvalidTime(name))?;
    Ok(Some(seconds))
}

/// Finds a claim by its name or by a JSON pointer. A claim that is null counts as missing.
fn find_claim<'a>(claims: &'a Value, claim: &str) -> Option<&'a Value> {
    let found = if claim.starts_with('/') { claims.pointer(claim) } else { claims.get(claim) };
    found.filter(|value| !value.is_null())
}

/// Converts a scalar `value` of `claim` to text.
fn claim_text(claim: &str, value: &Value) -> Result<String, ClaimsError> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err(ClaimsError::NotScalar(claim.to_owned())),
    }
}

/// Reads the URL and the CAs of one kind of source. Returns `None` if the URL is not set.
fn read_source(fields: &mut Fields<'_>, kind: SourceKind) -> Option<KeySource> {
    // The CAs are read even without a URL, or their field would be reported as unknown.
    let ca = fields.get(kind.ca_field());
    let url = fields.take(kind.url_field())?.non_empty()?.parse("a string", keys::parse_url)?;
    Some(KeySource { url, kind, ca })
}

#[derive(Debug, thiserror::Error)]
#[error("expected a public key in PEM format")]
struct InvalidPem;

fn read_key(field: &mut Field<'_>) -> Option<Key> {
    let public = field.parse("a string", |text| PublicKey::from_pem(text).ok_or(InvalidPem))?;
    Some(Key { id: None, public })
}

#[derive(Debug, thiserror::Error)]
#[error("expected RS, PS or ES with 256, 384 or 512, or EdDSA")]
struct UnknownAlgorithm;

fn read_algorithm(field: &mut Field<'_>) -> Option<Algorithm> {
    field.parse("a string", |text| text.parse::<Algorithm>().map_err(|_| UnknownAlgorithm))
}

/// Reads a leeway, and returns it in seconds. The value is a duration, or a number of nanoseconds
/// that may be quoted. Returns `None`, which selects the default, if the value is missing or zero.
/// A negative value means no leeway, and gives `Some(0.0)`.
fn read_leeway(fields: &mut Fields<'_>, name: &'static str) -> Option<f64> {
    let field = fields.take(name)?;
    let seconds = match field.deserialize::<Value>()? {
        Value::String(text) if text.is_empty() => 0.0,
        Value::String(text) if text.parse::<i64>().is_ok() => {
            text.parse::<f64>().ok()? / NANOS_PER_SECOND
        }
        Value::String(text) => match field.ok_or_reject(duration::parse(&text))? {
            SignedDuration::NonNegative(leeway) => leeway.as_secs_f64(),
            SignedDuration::Negative(_) => return Some(0.0),
        },
        value => match value.as_f64() {
            Some(nanos) => nanos / NANOS_PER_SECOND,
            None => return field.reject("expected a duration"),
        },
    };
    if seconds == 0.0 {
        return None;
    }
    Some(seconds.max(0.0))
}

/// The claims of a verified JWT, under the names that the auth method maps them to. A claim that
/// the JWT lacks has no entry in `values`, and is an empty list in `lists`.
#[derive(Debug, Default)]
pub struct Claims {
    pub(super) values: BTreeMap<String, String>,
    pub(super) lists: BTreeMap<String, Vec<Arc<str>>>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::assert_error;
    use crate::login::fixtures::{Issuer, KeyServer};

    const UNKNOWN_KEY: VerifyError = VerifyError::Signature(SignatureError::UnknownKey);

    fn config(mut settings: Value) -> JwtConfig {
        settings["JWKSURL"] = "https://issuer.example/keys".into();
        JwtConfig::new(&AnyValue(settings)).unwrap()
    }

    #[test]
    fn values_are_converted_as_in_consul() {
        let read = config(json!({
            "BoundAudiences": "consul.io", "JWTSupportedAlgs": "ES512", "BoundIssuer": 7,
            "ClaimMappings": [{"a": "b"}, {"c": 1}], "ListClaimMappings": [],
            "ClockSkewLeeway": "5000000000",
        }));
        assert_eq!(read.audiences, ["consul.io"]);
        assert_eq!(read.algorithms, [Algorithm::Es512]);
        assert_eq!(read.issuer, "7");
        assert_eq!(json!(read.claim_mappings), json!([["a", "b"], ["c", "1"]]));
        assert!((read.clock_skew_leeway - 5.0).abs() < 1e-9);
    }

    #[test]
    fn issuer_and_audience_must_be_the_bound_ones() {
        let bound = config(json!({"BoundIssuer": "i", "BoundAudiences": ["a", "b"]}));
        let unbound = config(json!({}));
        for (method, claims, expected) in [
            (&bound, json!({"iss": "i", "aud": "b"}), Ok(())),
            (&bound, json!({"iss": "i", "aud": ["c", "a"]}), Ok(())),
            (&bound, json!({"iss": "i", "aud": ["c"]}), Err(ClaimsError::Audience)),
            (&bound, json!({"iss": "i"}), Err(ClaimsError::Audience)),
            (&bound, json!({"aud": "a"}), Err(ClaimsError::Issuer)),
            (&unbound, json!({"iss": "any"}), Ok(())),
            (&unbound, json!({"aud": "a"}), Err(ClaimsError::Audience)),
        ] {
            assert_eq!(method.validate_issuer_and_audience(&claims), expected, "{claims}");
        }
    }

    fn trusting(issuer: &Issuer) -> JwtConfig {
        let settings = json!({
            "JWTValidationPubKeys": [issuer.pem()], "JWTSupportedAlgs": ["EdDSA"],
            "ClaimMappings": {"sub": "name"},
        });
        JwtConfig::new(&AnyValue(settings)).unwrap()
    }

    fn fetching_from(server: &KeyServer) -> JwtConfig {
        let settings = json!({"JWKSURL": server.url("/keys"), "JWTSupportedAlgs": ["EdDSA"]});
        JwtConfig::new(&AnyValue(settings)).unwrap()
    }

    fn current_claims() -> Value {
        json!({"sub": "web", "iat": clock::since_epoch().as_secs()})
    }

    #[test]
    fn configuration_has_exactly_one_source_of_keys() {
        let url = "https://issuer.example";
        let pem = Issuer::generate().pem();
        for settings in [
            json!({"JWKSURL": "", "OIDCDiscoveryURL": url}),
            json!({"JWTValidationPubKeys": vec![&pem; 64]}),
        ] {
            JwtConfig::new(&AnyValue(settings)).unwrap();
        }
        for settings in [
            json!({}),
            json!({"JWKSURL": url, "OIDCDiscoveryURL": url}),
            json!({"JWKSURL": url, "JWTValidationPubKeys": pem}),
            json!({"JWTValidationPubKeys": vec![&pem; 65]}),
        ] {
            assert_error(JwtConfig::new(&AnyValue(settings)), "exactly one of JWKSURL");
        }
    }

    #[test]
    fn invalid_setting_is_named() {
        for (settings, expected) in [
            (json!({"JWKSURL": "file:///keys"}), "expected an http or https URL"),
            (json!({"JWTValidationPubKeys": ["x"]}), "expected a public key in PEM format"),
            (json!({"JWTSupportedAlgs": ["HS256"]}), "expected RS, PS or ES"),
            (json!({"ClockSkewLeeway": true}), "expected a duration"),
            (json!({"ClockSkewLeeway": "soon"}), "ClockSkewLeeway"),
            (json!({"BoundAudience": "a"}), "unknown field"),
        ] {
            assert_error(JwtConfig::new(&AnyValue(settings)), expected);
        }
    }

    #[test]
    fn booleans_and_empty_objects_are_converted_as_in_consul() {
        let read = config(json!({"BoundAudiences": [true, false], "JWTSupportedAlgs": {}}));
        assert_eq!(read.audiences, ["1", "0"]);
        assert_eq!(read.algorithms, [Algorithm::Rs256]);
    }

    #[test]
    fn leeway_of_zero_is_the_default_and_a_negative_one_is_none() {
        for (written, seconds) in [
            (json!(""), 60.0),
            (json!(0), 60.0),
            (json!("0s"), 60.0),
            (json!("2m"), 120.0),
            (json!(3_000_000_000_u64), 3.0),
            (json!("-5s"), 0.0),
            (json!(-1), 0.0),
        ] {
            let read = config(json!({"ClockSkewLeeway": written}));
            assert!((read.clock_skew_leeway - seconds).abs() < 1e-9, "{written}");
        }
    }

    #[test]
    fn jwt_is_valid_between_its_times_with_a_minute_of_clock_skew() {
        let method = config(json!({"ExpirationLeeway": "100s", "NotBeforeLeeway": "200s"}));
        // Columns: the claims, the first and the last valid second, and the error before the first.
        for (claims, first, last, too_early) in [
            (json!({"nbf": 1000, "exp": 2000}), 940.0, 2060.0, "not valid yet"),
            (json!({"nbf": 900, "iat": 1000}), 940.0, 1160.0, "not valid yet"),
            (json!({"nbf": 1000, "iat": 900}), 940.0, 1160.0, "not valid yet"),
            (json!({"exp": 2000}), 1740.0, 2060.0, "further away than NotBeforeLeeway"),
        ] {
            assert_error(method.validate_times(&claims, first - 1.0), too_early);
            method.validate_times(&claims, first).unwrap();
            method.validate_times(&claims, last).unwrap();
            assert_error(method.validate_times(&claims, last + 1.0), "it has expired");
        }
    }

    #[test]
    fn jwt_needs_a_time_that_is_a_number() {
        let method = config(json!({}));
        assert_error(method.validate_times(&json!({}), 0.0), "none of the claims");
        assert_error(method.validate_times(&json!({"exp": "1"}), 0.0), "exp is not a number");
    }

    #[test]
    fn claims_are_mapped_by_name_or_pointer() {
        let method = config(json!({
            "ClaimMappings": {"a/b": "text", "/c/d": "number", "e": "flag", "f": "null", "z": "z"},
            "ListClaimMappings": {"g": "many", "a/b": "one", "z": "none"},
        }));
        let claims = json!({"a/b": "x", "c": {"d": 7}, "e": true, "f": null, "g": ["y", 1]});
        let mapped = method.map_claims(&claims).unwrap();
        assert_eq!(json!(mapped.values), json!({"text": "x", "number": "7", "flag": "true"}));
        assert_eq!(mapped.lists["many"].join(","), "y,1");
        assert_eq!(mapped.lists["one"].join(","), "x");
        assert!(mapped.lists["none"].is_empty());
        for nested in [json!({"e": ["x"]}), json!({"g": [{}]})] {
            assert_error(method.map_claims(&nested), "is not a string, number or boolean");
        }
    }

    #[tokio::test]
    async fn jwt_of_a_configured_key_yields_its_claims() {
        let issuer = Issuer::generate();
        let jwt = issuer.sign("", &current_claims());
        let claims = trusting(&issuer).verify(&jwt, &KeyCache::default()).await.unwrap();
        assert_eq!(claims.values["name"], "web");
    }

    #[tokio::test]
    async fn each_step_of_the_verification_can_refuse_a_jwt() {
        let issuer = Issuer::generate();
        let cache = KeyCache::default();
        for (jwt, expected) in [
            ("x".repeat(65_537), "at most 65536 bytes"),
            ("x".repeat(65_536), "it is not a signed JWT"),
            (Issuer::generate().sign("", &current_claims()), "no known key has signed it"),
            (issuer.sign("", &json!([])), "it is malformed"),
            (issuer.sign("", &json!({"aud": "other"})), "is not in BoundAudiences"),
            (issuer.sign("", &json!({"exp": 1})), "it has expired"),
        ] {
            assert_error(trusting(&issuer).verify(&jwt, &cache).await, expected);
        }
        let rsa_only = JwtConfig { algorithms: vec![Algorithm::Rs256], ..trusting(&issuer) };
        let jwt = issuer.sign("", &current_claims());
        assert_error(rsa_only.verify(&jwt, &cache).await, r#""EdDSA" is not in JWTSupportedAlgs"#);
    }

    #[tokio::test]
    async fn source_is_checked_by_fetching_it() {
        let server = KeyServer::start().await;
        let issuer = Issuer::generate();
        trusting(&issuer).check_source().await.unwrap();
        assert_error(fetching_from(&server).check_source().await, "error checking JWKSURL");
        server.publish(&[issuer.jwk("k")]);
        fetching_from(&server).check_source().await.unwrap();
    }

    #[tokio::test]
    async fn https_source_uses_the_ca_that_is_set_for_its_kind() {
        // The CA is parsed before the connection is made, so no server is needed.
        let url = "https://127.0.0.1:1";
        for settings in [
            json!({"JWKSURL": url, "JWKSCACert": "invalid"}),
            json!({"OIDCDiscoveryURL": url, "OIDCDiscoveryCACert": "invalid"}),
        ] {
            let method = JwtConfig::new(&AnyValue(settings)).unwrap();
            assert_error(method.check_source().await, "the CA is not a certificate in PEM format");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_signature_causes_a_fetch_at_most_once_a_second() {
        let server = KeyServer::start().await;
        let method = fetching_from(&server);
        let cache = KeyCache::default();
        let issuer = Issuer::generate();
        let jwt = issuer.sign("k", &current_claims());
        server.publish(&[Issuer::generate().jwk("k")]);
        assert_eq!(method.verify(&jwt, &cache).await.unwrap_err(), UNKNOWN_KEY);

        server.publish(&[issuer.jwk("k")]);
        assert_eq!(method.verify(&jwt, &cache).await.unwrap_err(), UNKNOWN_KEY);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        method.verify(&jwt, &cache).await.unwrap();
        // The first and the last login fetched the keys. The second came too soon after the first.
        assert_eq!(server.request_count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn withdrawn_key_stops_working_after_five_minutes() {
        let server = KeyServer::start().await;
        let method = fetching_from(&server);
        let cache = KeyCache::default();
        let issuer = Issuer::generate();
        let jwt = issuer.sign("k", &current_claims());
        server.publish(&[issuer.jwk("k")]);
        method.verify(&jwt, &cache).await.unwrap();

        server.publish(&[Issuer::generate().jwk("new")]);
        tokio::time::advance(std::time::Duration::from_secs(299)).await;
        method.verify(&jwt, &cache).await.unwrap();
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        assert_eq!(method.verify(&jwt, &cache).await.unwrap_err(), UNKNOWN_KEY);
    }
}
