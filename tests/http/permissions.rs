//! Every path of the HTTP API goes through the authorizer, which resolves a request's token to its
//! permissions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use regex::Regex;

use herald_api::{AllowAll, Authorizer, TokenPermissions};
use herald_base::document::page::sources;

use crate::support::eventually;
use crate::support::http::{get, put, request};
use crate::support::in_process::InProcessApi;

/// A request body that every catalog and coordinate write endpoint accepts.
const BODY: &str = r#"{"Node": "x", "Address": "10.0.0.1", "Coord": {"Vec": [0,0,0,0,0,0,0,0]}}"#;
/// A valid prepared query.
const QUERY: &str = r#"{"Name": "q", "Service": {"Service": "web"}}"#;

/// An authorizer that accepts the token `root`, and the token `guest` until it is revoked.
#[derive(Debug, Default)]
struct Tokens {
    revoked: AtomicBool,
    calls: AtomicUsize,
}

impl Authorizer for Tokens {
    fn resolve_token(self: Arc<Self>, token: Option<&str>) -> Option<Arc<dyn TokenPermissions>> {
        let is_known = token? == "root" || token? == "guest" && !self.revoked.load(SeqCst);
        self.calls.fetch_add(1, SeqCst);
        is_known.then_some(Arc::new(AllowAll))
    }
}

/// Extracts the `/v1` route paths from herald's source code, so that new routes are tested
/// automatically. If a route matches every path with some prefix, the result has that prefix
/// followed by `x`.
fn paths() -> Vec<String> {
    let route = Regex::new(r#"\.(?:read|write|methods)(_prefix)?\(\s*"(/v1/[^"]*)""#).unwrap();
    let mut paths = Vec::new();
    let directories = ["", "endpoints", "endpoints/agent"];
    for text in directories
        .iter()
        .flat_map(|directory| sources(&format!("crates/http/src/{directory}")))
    {
        for captures in route.captures_iter(&text) {
            paths.push(captures[2].to_owned() + captures.get(1).map_or("", |_| "x"));
        }
    }
    assert!(paths.len() >= 50, "{paths:?}");
    paths
}

#[tokio::test]
async fn every_path_rejects_an_unknown_token() {
    let api = InProcessApi::with_authorizer(Arc::<Tokens>::default()).await;
    // The requests carry no token, which `Tokens` treats like an unknown one.
    for path in paths().iter().map(String::as_str).chain(["/ui/plain"]) {
        let mut statuses = Vec::new();
        for (method, body) in [("GET", ""), ("PUT", BODY), ("POST", BODY), ("DELETE", "")] {
            let body = match path {
                "/v1/txn" => "[]",
                "/v1/query" | "/v1/query/{tail}" if !body.is_empty() => QUERY,
                _ => body,
            };
            statuses.push(request(api.address, method, path, &[], body).await.status);
        }
        // Every method that the path supports must return 403.
        statuses.retain(|status| *status != 405);
        statuses.dedup();
        assert_eq!(statuses, [403], "{path}");
    }
    // The rejected writes had no effect, and a known token is accepted.
    assert_eq!(
        get(api.address, "/v1/catalog/nodes?token=root")
            .await
            .text(),
        "[]"
    );
    for path in [
        "/v1/agent/self",
        "/v1/status/leader",
        "/v1/catalog/datacenters",
        "/ui/plain",
    ] {
        let reply = request(api.address, "GET", path, &[("X-Consul-Token", "root")], "").await;
        assert_eq!(reply.status, 200, "{path}");
    }
}

#[tokio::test]
async fn blocking_query_is_rejected_if_its_token_is_revoked_meanwhile() {
    let tokens = Arc::<Tokens>::default();
    let api = InProcessApi::with_authorizer(tokens.clone()).await;
    let revoke = async {
        // Wait until the blocking query has passed its first authorization.
        eventually(async || tokens.calls.load(SeqCst) > 0).await;
        tokens.revoked.store(true, SeqCst);
        put(api.address, "/v1/catalog/register?token=root", BODY).await
    };
    let blocking_query = get(api.address, "/v1/catalog/nodes?index=1&token=guest");
    let (blocking_query, write) = tokio::join!(blocking_query, revoke);
    assert_eq!((blocking_query.status, write.status), (403, 200));
}
