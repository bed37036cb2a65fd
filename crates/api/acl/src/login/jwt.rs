//! The configuration of an auth method of type `jwt`, and the verification of a JWT (RFC 7519).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use herald_document::{self as document, Dialect, Field, Fields, quote_truncated};
use herald_runtime::clock;
use herald_types::duration::{self, SignedDuration};

use super::keys::{self, Key, KeyCache, KeySource, Keys, MAX_AGE, MAX_KEYS, MIN_FETCH_INTERVAL};
use super::signature::{Algorithm, PublicKey, SignedJwt};
use super::weak;
use crate::object::AnyValue;

/// Maximum length of a JWT, in bytes.
const MAX_JWT_BYTES: usize = 64 * 1024;

/// Why a JWT is not meant for an auth method.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum RecipientError {
    #[error("its issuer (iss) is not BoundIssuer")]
    Issuer,
    #[error("its audience (aud) is not in BoundAudiences")]
    Audience,
}

/// The validated `Config` of an auth method. Leeways are in seconds.
#[derive(Debug)]
pub struct JwtConfig {
    /// Where the keys are fetched from, unless they are in `keys`.
    source: Option<KeySource>,
    keys: Keys,
    algorithms: Vec<Algorithm>,
    issuer: String,
    audiences: Vec<String>,
    /// Pairs of a claim, or a JSON pointer to one, and its name in selectors.
    pub(crate) claim_mappings: Vec<(String, String)>,
    list_claim_mappings: Vec<(String, String)>,
    clock_skew_leeway: f64,
    expiration_leeway: f64,
    not_before_leeway: f64,
}

impl JwtConfig {
    /// Validates the `Config` of an auth method.
    ///
    /// # Errors
    /// The field that is invalid, and why.
    pub fn new(config: &AnyValue) -> Result<Self, String> {
        let invalid =
            |problem: &document::Problem| format!("Config: {}", problem.to_http_message());
        let node = document::json::parse_body(config.0.to_string().as_bytes())
            .map_err(|it| invalid(&it))?;
        let read = document::read(node, Dialect::StrictBody, Self::from_fields);
        let ((config, source_count), _) = read.map_err(|problems| invalid(&problems[0]))?;
        if source_count != 1 || config.keys.len() > MAX_KEYS {
            return Err(format!(
                "Config must have exactly one of JWKSURL, OIDCDiscoveryURL and JWTValidationPubKeys \
                 (at most {MAX_KEYS})"
            ));
        }
        Ok(config)
    }

    /// Checks that the keys can be fetched, if they come from a URL.
    ///
    /// # Errors
    /// The reason why they cannot.
    pub async fn check_source(&self) -> Result<(), String> {
        match &self.source {
            Some(source) => source.fetch().await.map(drop),
            None => Ok(()),
        }
    }

    /// Verifies a JWT, and returns its mapped claims.
    ///
    /// # Errors
    /// The reason why the JWT is refused. It does not quote the JWT.
    pub async fn verify(&self, jwt: &str, cache: &KeyCache) -> Result<Claims, String> {
        let unverified = |reason: &str| format!("error verifying token: {reason}");
        if jwt.len() > MAX_JWT_BYTES {
            return Err(unverified(&format!("a JWT has at most {MAX_JWT_BYTES} bytes")));
        }
        let jwt = SignedJwt::parse(jwt).ok_or_else(|| unverified("it is not a signed JWT"))?;
        let algorithm = jwt.algorithm.parse::<Algorithm>().ok();
        let Some(algorithm) = algorithm.filter(|algorithm| self.algorithms.contains(algorithm))
        else {
            let name = quote_truncated(&jwt.algorithm);
            return Err(unverified(&format!("{name} is not in JWTSupportedAlgs")));
        };
        let payload = match &self.source {
            None => keys::verify(&self.keys, &jwt, algorithm),
            Some(source) => {
                let cached =
                    cache.get(source, MAX_AGE).await.map_err(|reason| unverified(&reason))?;
                let mut payload = keys::verify(&cached, &jwt, algorithm);
                // The issuer may have a new key, with a new ID, with the old one or without any.
                if payload.is_none()
                    && let Ok(fresh) = cache.get(source, MIN_FETCH_INTERVAL).await
                    && !Arc::ptr_eq(&cached, &fresh)
                {
                    payload = keys::verify(&fresh, &jwt, algorithm);
                }
                payload
            }
        };
        let payload = payload.ok_or_else(|| unverified("no known key has signed it"))?;
        let invalid = |reason: String| format!("error validating claims: {reason}");
        let Ok(claims @ Value::Object(_)) = serde_json::from_slice::<Value>(payload) else {
            return Err(invalid("it is malformed".to_owned()));
        };
        self.validate_recipient(&claims).map_err(|error| invalid(error.to_string()))?;
        self.validate_times(&claims, clock::since_epoch().as_secs_f64()).map_err(invalid)?;
        self.map_claims(&claims).map_err(invalid)
    }

    /// Returns the configuration, and how many sources of keys it names.
    fn from_fields(fields: &mut Fields<'_>) -> (Self, usize) {
        let mut source = |url_field, ca_field, is_discovery| {
            let ca = fields.get(ca_field);
            let url = fields.take(url_field)?.non_empty()?.parse("a string", keys::parse_url)?;
            Some(KeySource { url, is_discovery, ca })
        };
        let jwks = source("JWKSURL", "JWKSCACert", false);
        let discovery = source("OIDCDiscoveryURL", "OIDCDiscoveryCACert", true);
        let key =
            |text: &str| PublicKey::from_pem(text).ok_or("expected a public key in PEM format");
        let keys = fields.get_with("JWTValidationPubKeys", |all| {
            weak::list(all, |item| item.parse("a string", key))
        });
        let algorithm = |text: &str| {
            let known = text.parse::<Algorithm>();
            known.map_err(|_| "expected RS, PS or ES with 256, 384 or 512, or EdDSA")
        };
        let algorithms = fields.get_with("JWTSupportedAlgs", |all| {
            weak::list(all, |item| item.parse("a string", algorithm))
        });
        let source_count =
            usize::from(jwks.is_some()) + usize::from(discovery.is_some()) + keys.len().min(1);
        let config = Self {
            source: jwks.or(discovery),
            keys: keys.into_iter().map(|key| Key { id: None, public: key }).collect(),
            algorithms: if algorithms.is_empty() { vec![Algorithm::Rs256] } else { algorithms },
            issuer: fields.get_with("BoundIssuer", weak::string),
            audiences: fields.get_with("BoundAudiences", |all| weak::list(all, weak::string)),
            claim_mappings: fields.get_with("ClaimMappings", weak::map),
            list_claim_mappings: fields.get_with("ListClaimMappings", weak::map),
            clock_skew_leeway: fields
                .take("ClockSkewLeeway")
                .and_then(|it| leeway(&it))
                .unwrap_or(60.0),
            expiration_leeway: fields
                .take("ExpirationLeeway")
                .and_then(|it| leeway(&it))
                .unwrap_or(150.0),
            not_before_leeway: fields
                .take("NotBeforeLeeway")
                .and_then(|it| leeway(&it))
                .unwrap_or(150.0),
        };
        (config, source_count)
    }

    fn validate_recipient(&self, claims: &Value) -> Result<(), RecipientError> {
        if !self.issuer.is_empty() && claims["iss"].as_str() != Some(self.issuer.as_str()) {
            return Err(RecipientError::Issuer);
        }
        let audiences: &[Value] = match &claims["aud"] {
            Value::Null => &[],
            Value::Array(audiences) => audiences,
            audience => std::slice::from_ref(audience),
        };
        // Without bound audiences, a JWT that names any is refused: it is meant for someone else.
        if self.audiences.is_empty() && audiences.is_empty() {
            return Ok(());
        }
        let mut names = audiences.iter().filter_map(Value::as_str);
        if names.any(|name| self.audiences.iter().any(|bound| bound == name)) {
            return Ok(());
        }
        Err(RecipientError::Audience)
    }

    /// `now` is in seconds since the Unix epoch.
    fn validate_times(&self, claims: &Value, now: f64) -> Result<(), String> {
        let time = |name| match &claims[name] {
            Value::Null => Ok(None),
            value => value.as_f64().map(Some).ok_or(format!("its claim {name} is not a number")),
        };
        let (issued, not_before, expiry) = (time("iat")?, time("nbf")?, time("exp")?);
        let last_start = issued.into_iter().chain(not_before).reduce(f64::max);
        let expiry = expiry.or(last_start.map(|it| it + self.expiration_leeway));
        let expiry = expiry.ok_or("it has none of the claims exp, nbf and iat")?;
        let start = last_start.unwrap_or(expiry - self.not_before_leeway);
        if now - self.clock_skew_leeway > expiry {
            Err("it has expired (exp)".to_owned())
        } else if now + self.clock_skew_leeway < start && last_start.is_none() {
            Err("it has neither nbf nor iat, and exp is further away than NotBeforeLeeway"
                .to_owned())
        } else if now + self.clock_skew_leeway < start {
            Err("it is not valid yet (nbf, iat)".to_owned())
        } else {
            Ok(())
        }
    }

    fn map_claims(&self, claims: &Value) -> Result<Claims, String> {
        let find = |claim: &str| {
            let found =
                if claim.starts_with('/') { claims.pointer(claim) } else { claims.get(claim) };
            found.filter(|it| !it.is_null())
        };
        let text = |claim: &str, value: &Value| match value {
            Value::String(text) => Ok(text.clone()),
            Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
            _ => Err(format!("its claim {claim} is not a string, number or boolean")),
        };
        let mut mapped = Claims::default();
        for (claim, name) in &self.claim_mappings {
            if let Some(value) = find(claim) {
                mapped.values.insert(name.clone(), text(claim, value)?);
            }
        }
        for (claim, name) in &self.list_claim_mappings {
            // A single value counts as a list of one, and a missing claim as an empty list.
            let items = match find(claim) {
                Some(Value::Array(items)) => items.iter().collect(),
                value => Vec::from_iter(value),
            };
            let items = items.into_iter().map(|it| text(claim, it).map(Into::into));
            mapped.lists.insert(name.clone(), items.collect::<Result<_, _>>()?);
        }
        Ok(mapped)
    }
}

/// Reads a duration or a number of nanoseconds, which may be quoted. Zero selects the default, and
/// a negative value means no leeway.
fn leeway(field: &Field<'_>) -> Option<f64> {
    let seconds = match field.deserialize()? {
        Value::String(text) if text.is_empty() => 0.0,
        Value::String(text) if text.parse::<i64>().is_ok() => text.parse::<f64>().ok()? / 1e9,
        Value::String(text) => match field.ok_or_reject(duration::parse(&text))? {
            SignedDuration::NonNegative(it) => it.as_secs_f64(),
            SignedDuration::Negative(_) => -1.0,
        },
        value => field.ok_or_reject(value.as_f64().ok_or("expected a duration"))? / 1e9,
    };
    (seconds != 0.0).then_some(seconds.max(0.0))
}

/// The claims of a verified JWT, under the names that the auth method maps them to. A claim that
/// the JWT lacks has no entry.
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
            (&bound, json!({"iss": "i", "aud": ["c"]}), Err(RecipientError::Audience)),
            (&bound, json!({"iss": "i"}), Err(RecipientError::Audience)),
            (&bound, json!({"aud": "a"}), Err(RecipientError::Issuer)),
            (&unbound, json!({"iss": "any"}), Ok(())),
            (&unbound, json!({"aud": "a"}), Err(RecipientError::Audience)),
        ] {
            assert_eq!(method.validate_recipient(&claims), expected, "{claims}");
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

    #[tokio::test(start_paused = true)]
    async fn unknown_signature_causes_a_fetch_at_most_once_a_second() {
        let server = KeyServer::start().await;
        let method = fetching_from(&server);
        let cache = KeyCache::default();
        let issuer = Issuer::generate();
        let jwt = issuer.sign("k", &current_claims());
        server.publish(&[Issuer::generate().jwk("k")]);
        assert_error(method.verify(&jwt, &cache).await, "no known key");

        server.publish(&[issuer.jwk("k")]);
        assert_error(method.verify(&jwt, &cache).await, "no known key");
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        method.verify(&jwt, &cache).await.unwrap();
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
        assert_error(method.verify(&jwt, &cache).await, "no known key");
    }
}
