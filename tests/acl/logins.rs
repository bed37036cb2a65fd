//! Logins with JWTs.

use data_encoding::BASE64URL_NOPAD;
use futures_util::future::join_all;
use rcgen::{KeyPair, PKCS_ED25519, SigningKey as _};

use herald_runtime::clock;

use super::*;

/// Signs JWTs with an Ed25519 key.
pub(super) struct Issuer {
    key: KeyPair,
    key_id: String,
}

impl Issuer {
    pub(super) fn new() -> Self {
        Self { key: KeyPair::generate_for(&PKCS_ED25519).unwrap(), key_id: new_id() }
    }

    pub(super) fn public_key(&self) -> String {
        self.key.public_key_pem()
    }

    /// Returns the public key as a JSON Web Key Set (JWKS).
    fn jwks(&self) -> Value {
        let x = BASE64URL_NOPAD.encode(self.key.public_key_raw());
        json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": self.key_id, "x": x}]})
    }

    /// Signs valid claims for the service `web`, with `changes` applied.
    fn sign(&self, changes: &Value) -> String {
        let mut claims = json!({
            "aud": "consul.io", "iss": "nomad", "iat": now(), "exp": now() + 600,
            "service": "web", "team": "a",
        });
        for (name, value) in changes.as_object().unwrap() {
            claims[name] = value.clone();
        }

        let encode = |part: Value| BASE64URL_NOPAD.encode(part.to_string().as_bytes());
        let header = json!({"alg": "EdDSA", "kid": self.key_id});
        let signed = format!("{}.{}", encode(header), encode(claims));
        let signature = self.key.sign(signed.as_bytes()).unwrap();
        format!("{signed}.{}", BASE64URL_NOPAD.encode(&signature))
    }
}

/// Returns the Unix time in seconds.
fn now() -> u64 {
    clock::timestamp().0 / 1_000
}

/// Creates the auth method `m`, which gives team `a` the identity of the service in its claims.
/// `setting` names the setting that provides the public keys, and `keys` is its value.
async fn create_method(agent: &Server, setting: &str, keys: Value) {
    let config = json!({setting: keys, "JWTSupportedAlgs": ["EdDSA"], "BoundAudiences": ["consul.io"],
        "BoundIssuer": "nomad", "ClaimMappings": {"service": "service", "team": "team"}});
    manage(agent, "PUT /v1/acl/auth-method", json!({"Name": "m", "Type": "jwt", "Config": config}))
        .await;
    let rule = json!({
        "AuthMethod": "m", "Selector": "value.team == a",
        "BindType": "service", "BindName": "${value.service}",
    });
    manage(agent, "PUT /v1/acl/binding-rule", rule).await;
}

async fn login(agent: &Server, jwt: &str) -> Reply {
    let body = json!({"AuthMethod": "m", "BearerToken": jwt});
    call(agent, "", "POST /v1/acl/login", &body.to_string()).await
}

#[tokio::test]
async fn login_grants_the_bound_identity_until_logout_or_the_end_of_its_method() {
    let (_cluster, client) = start(1, "").await;
    let issuer = Issuer::new();
    create_method(&client, "JWTValidationPubKeys", json!([issuer.public_key()])).await;
    let new_secret =
        async || text(&login(&client, &issuer.sign(&json!({}))).await.json()["SecretID"]);
    let register = async |secret: &str, name: &str| {
        let body = json!({"Name": name}).to_string();
        call(&client, secret, "PUT /v1/agent/service/register", &body).await.status
    };
    let first = new_secret().await;
    let second = new_secret().await;
    assert_eq!(register(&first, "web").await, 200);
    assert_eq!(register(&first, "db").await, 403);

    assert_eq!(status(&client, &first, "POST /v1/acl/logout").await, 200);
    wait_until(async || register(&first, "web").await == 403).await;
    assert_eq!(register(&second, "web").await, 200);

    manage(&client, "DELETE /v1/acl/auth-method/m", Value::Null).await;
    assert_eq!(status(&client, &second, "GET /v1/acl/token/self").await, 403);
    assert_eq!(manage(&client, "GET /v1/acl/binding-rules", Value::Null).await, json!([]));
}

#[tokio::test]
async fn binding_rule_fills_the_variable_of_a_templated_policy() {
    let (_cluster, client) = start(1, "").await;
    let issuer = Issuer::new();
    // Like any list in the configuration, the keys may be a single value.
    create_method(&client, "JWTValidationPubKeys", issuer.public_key().into()).await;
    let rule = |template: &str, name: &str| {
        json!({
            "AuthMethod": "m", "BindType": "templated-policy",
            "BindName": template, "BindVars": {"Name": name},
        })
    };
    let line = "PUT /v1/acl/binding-rule";
    for invalid in
        [rule("builtin/none", "a"), rule("builtin/node", ""), rule("builtin/node", "${value.none}")]
    {
        let reply = call(&client, ROOT, line, &invalid.to_string()).await;
        assert_eq!(reply.status, 400, "{invalid}");
    }
    manage(&client, line, rule("builtin/node", "vm-${value.team}")).await;

    // For team `b`, only the new rule matches.
    let token = login(&client, &issuer.sign(&json!({"team": "b"}))).await.json();
    let register = async |node: &str| {
        let body = json!({"Node": node, "Address": "10.0.0.1"}).to_string();
        let secret = text(&token["SecretID"]);
        call(&client, &secret, "PUT /v1/catalog/register", &body).await.status
    };
    assert_eq!(register("vm-b").await, 200);
    assert_eq!(register("vm-a").await, 403);
    // A claim must not be able to add rules.
    let injected = issuer.sign(&json!({"team": "b\" {}"}));
    assert_ne!(login(&client, &injected).await.status, 200);
}

#[tokio::test]
async fn bad_jwt_is_refused_with_its_reason_and_creates_nothing() {
    let (cluster, client) = start(1, "").await;
    let issuer = Issuer::new();
    create_method(&client, "JWTValidationPubKeys", json!([issuer.public_key()])).await;
    let tokens = manage(&client, "GET /v1/acl/tokens", Value::Null).await;

    for (jwt, reason) in [
        (issuer.sign(&json!({"exp": now() - 3_600})), "expired"),
        (issuer.sign(&json!({"nbf": now() + 3_600})), "nbf"),
        (issuer.sign(&json!({"aud": "vault.io"})), "aud"),
        (issuer.sign(&json!({"iss": "other"})), "iss"),
        (issuer.sign(&json!({"team": "b"})), "no binding rule matches"),
        (issuer.sign(&json!({"service": "Web Shop"})), "binding rule"),
        (Issuer::new().sign(&json!({})), "no known key"),
        ("not-a-jwt".to_owned(), "JWT"),
    ] {
        for agent in [&cluster.servers[0], &client] {
            let reply = login(agent, &jwt).await;
            let text = reply.text();
            assert!(
                matches!(reply.status, 400 | 403) && text.contains(reason),
                "{reason}: {} {text}",
                reply.status
            );
            assert!(!text.contains(&jwt) && !agent.log().contains(&jwt));
        }
    }
    assert_eq!(manage(&client, "GET /v1/acl/tokens", Value::Null).await, tokens);
}

#[tokio::test]
async fn rotated_key_of_a_jwks_is_fetched() {
    let (cluster, client) = start(1, "").await;
    let old = Issuer::new();
    let new = Issuer::new();
    // The cluster's own KV store serves the key set.
    let reader = grant(&client, "key:read:jwks").await.secret;
    let url = format!("http://{}:8500/v1/kv/jwks?raw&token={reader}", cluster.servers[0].ip);
    manage(&client, "PUT /v1/kv/jwks", old.jwks()).await;
    create_method(&client, "JWKSURL", url.into()).await;
    let status = async |issuer: &Issuer| login(&client, &issuer.sign(&json!({}))).await.status;
    assert_eq!(status(&old).await, 200);
    assert_eq!(status(&new).await, 403);

    manage(&client, "PUT /v1/kv/jwks", new.jwks()).await;
    wait_until(async || status(&new).await == 200).await;
    assert_eq!(status(&old).await, 403);

    // The next key has the same ID, and the one after it has none.
    for key_id in [new.key_id.clone(), String::new()] {
        let next = Issuer { key_id, ..Issuer::new() };
        manage(&client, "PUT /v1/kv/jwks", next.jwks()).await;
        wait_until(async || status(&next).await == 200).await;
        assert_eq!(status(&new).await, 403);
    }
}

#[tokio::test]
async fn one_jwt_gets_a_limited_number_of_tokens() {
    const MAX_TOKENS: usize = 256;
    let (cluster, _client) = start(1, "").await;
    let server = &cluster.servers[0];
    let issuer = Issuer::new();
    create_method(server, "JWTValidationPubKeys", json!([issuer.public_key()])).await;
    let jwt = issuer.sign(&json!({}));

    // Leave room for one token, for which the concurrent logins then compete.
    let first = text(&login(server, &jwt).await.json()["SecretID"]);
    for _ in 0..MAX_TOKENS - 2 {
        assert_eq!(login(server, &jwt).await.status, 200);
    }
    let concurrent = join_all((0..20).map(|_| login(server, &jwt))).await;
    let accepted = concurrent.iter().filter(|reply| reply.status == 200);
    assert_eq!(accepted.count(), 1);

    assert_eq!(login(server, &jwt).await.status, 429);

    assert_eq!(login(server, &issuer.sign(&json!({"service": "db"}))).await.status, 200);
    assert_eq!(status(server, &first, "POST /v1/acl/logout").await, 200);
    assert_eq!(login(server, &jwt).await.status, 200);
}
