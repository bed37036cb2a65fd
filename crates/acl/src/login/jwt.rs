//! The configuration of an auth method of type `jwt`, and the verification of a JWT (RFC 7519).

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, AlgorithmFamily, Validation};
use serde_json::Value;

use herald_base::clock;
use herald_base::document::{self, Dialect, Field, Fields};
use herald_types::duration::{self, SignedDuration};

use super::keys::{self, KeyCache, KeySource, Keys, MAX_KEYS};
use super::{Claims, crypto, weak};
use crate::object::AnyValue;

/// Maximum length of a JWT, in bytes.
const MAX_JWT_BYTES: usize = 64 * 1024;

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
        let header = Some(jwt).filter(|it| it.len() <= MAX_JWT_BYTES);
        let header = header.and_then(|it| jsonwebtoken::decode_header(it).ok());
        let header = header.ok_or_else(|| unverified("it is not a signed JWT"))?;
        if !self.algorithms.contains(&header.alg) {
            return Err(unverified(&format!(
                "{:?} is not in JWTSupportedAlgs",
                header.alg
            )));
        }
        let keys = match &self.source {
            Some(source) => cache
                .get(source, header.kid.as_deref())
                .await
                .map_err(|it| unverified(&it))?,
            None => self.keys.clone(),
        };
        crypto::install();
        let validation = self.validation(header.alg);
        let candidates = keys
            .iter()
            .filter(|(id, _)| id.is_none() || header.kid.is_none() || *id == header.kid);
        let mut results =
            candidates.map(|(_, key)| jsonwebtoken::decode::<Value>(jwt, key, &validation));
        // Any other error than a bad signature means that the key was the right one.
        let result =
            results.find(|it| !matches!(it, Err(it) if *it.kind() == ErrorKind::InvalidSignature));
        let result = result.ok_or_else(|| unverified("no known key has signed it"))?;
        let claims = result.map_err(|error| match error.kind() {
            ErrorKind::InvalidAudience => "its audience (aud) is not in BoundAudiences".to_owned(),
            ErrorKind::InvalidIssuer => "its issuer (iss) is not BoundIssuer".to_owned(),
            ErrorKind::MissingRequiredClaim(claim) => format!("it has no claim {claim}"),
            _ => "it is malformed".to_owned(),
        });
        let claims = claims.and_then(|it| {
            self.validate_times(&it.claims)
                .and_then(|()| self.map_claims(&it.claims))
        });
        claims.map_err(|reason| format!("error validating claims: {reason}"))
    }

    /// Returns the configuration, and how many sources of keys it names.
    fn from_fields(fields: &mut Fields<'_>) -> (Self, usize) {
        let mut source = |url_field, ca_field, is_discovery| {
            let ca = fields.get(ca_field);
            let url = fields
                .take(url_field)?
                .non_empty()?
                .parse("a string", keys::parse_url)?;
            Some(KeySource {
                url,
                is_discovery,
                ca,
            })
        };
        let jwks = source("JWKSURL", "JWKSCACert", false);
        let discovery = source("OIDCDiscoveryURL", "OIDCDiscoveryCACert", true);
        let key = |text: &str| keys::parse_pem(text).ok_or("expected a public key in PEM format");
        let keys = fields.get_with("JWTValidationPubKeys", |all| {
            weak::list(all, |item| Some((None, item.parse("a string", key)?)))
        });
        let algorithm = |text: &str| {
            let known = text
                .parse()
                .ok()
                .filter(|it: &Algorithm| it.family() != AlgorithmFamily::Hmac);
            known.ok_or("expected RS or PS with 256, 384 or 512, ES256, ES384 or EdDSA")
        };
        let algorithms = fields.get_with("JWTSupportedAlgs", |all| {
            weak::list(all, |item| item.parse("a string", algorithm))
        });
        let source_count =
            usize::from(jwks.is_some()) + usize::from(discovery.is_some()) + keys.len().min(1);
        let config = Self {
            source: jwks.or(discovery),
            keys: keys.into(),
            algorithms: if algorithms.is_empty() {
                vec![Algorithm::RS256]
            } else {
                algorithms
            },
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

    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        // `validate_times` does this, because a missing time is derived from the others.
        validation.validate_exp = false;
        validation.required_spec_claims.clear();
        if !self.issuer.is_empty() {
            validation.set_issuer(&[&self.issuer]);
            validation.required_spec_claims.insert("iss".to_owned());
        }
        // Without bound audiences, a JWT that names any is refused: it is meant for someone else.
        if !self.audiences.is_empty() {
            validation.set_audience(&self.audiences);
            validation.required_spec_claims.insert("aud".to_owned());
        }
        validation
    }

    fn validate_times(&self, claims: &Value) -> Result<(), String> {
        let time = |name| match &claims[name] {
            Value::Null => Ok(None),
            value => value
                .as_f64()
                .map(Some)
                .ok_or(format!("its claim {name} is not a number")),
        };
        let (issued, not_before, expiry) = (time("iat")?, time("nbf")?, time("exp")?);
        let last_start = issued.into_iter().chain(not_before).reduce(f64::max);
        let expiry = expiry.or(last_start.map(|it| it + self.expiration_leeway));
        let expiry = expiry.ok_or("it has none of the claims exp, nbf and iat")?;
        let start = last_start.unwrap_or(expiry - self.not_before_leeway);
        let now = clock::since_epoch().as_secs_f64();
        if now - self.clock_skew_leeway > expiry {
            Err("it has expired (exp)".to_owned())
        } else if now + self.clock_skew_leeway < start && last_start.is_none() {
            Err(
                "it has neither nbf nor iat, and exp is further away than NotBeforeLeeway"
                    .to_owned(),
            )
        } else if now + self.clock_skew_leeway < start {
            Err("it is not valid yet (nbf, iat)".to_owned())
        } else {
            Ok(())
        }
    }

    fn map_claims(&self, claims: &Value) -> Result<Claims, String> {
        let find = |claim: &str| {
            let found = if claim.starts_with('/') {
                claims.pointer(claim)
            } else {
                claims.get(claim)
            };
            found.filter(|it| !it.is_null())
        };
        let text = |claim: &str, value: &Value| match value {
            Value::String(text) => Ok(text.clone()),
            Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
            _ => Err(format!(
                "its claim {claim} is not a string, number or boolean"
            )),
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
            mapped
                .lists
                .insert(name.clone(), items.collect::<Result<_, _>>()?);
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
