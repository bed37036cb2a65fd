//! A response from the cache equals a fresh encoding, for every token, through random writes.
//!
//! `HERALD_SEED` repeats a run.

use std::io::Read as _;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// The number of random writes.
const WRITES: usize = 50;
/// The paths below `/v1/` that are read after each write. Each has a `?`, so that a parameter can
/// be appended.
const READS: [&str; 16] = [
    "catalog/nodes?",
    "catalog/nodes?node-meta=zone:a",
    "catalog/services?",
    "catalog/services?node-meta=zone:a",
    "catalog/services?filter=ServicePort==1",
    "catalog/service/web?",
    "health/service/web?",
    "health/service/web?passing&tag=a",
    "health/service/db?pretty",
    "health/checks/web?",
    "health/node/n1?",
    "health/state/critical?",
    "kv/a/1?",
    "kv/a/1?raw",
    "kv/a?recurse",
    "kv/?keys&separator=/",
];
/// The sets of permissions that a token can have.
const RULES: [&str; 5] = [
    "node:read:* service:read:* key:read:*",
    "node:read:n1 service:read:* key:read:a/1",
    "node:read:* service:read:db key:read:a*",
    "node:read:* node:deny:n2 service:write:* key:read:* key:deny:a/2",
    "operator:read",
];

/// A request that writes.
struct WriteRequest {
    /// The method and the path.
    line: String,
    body: Value,
}

impl WriteRequest {
    /// Registers `body` on `node`. An existing node is updated only if `body` has an address.
    fn register(node: &str, mut body: Value) -> Self {
        let has_address = !body["Address"].is_null();
        body["Node"] = node.into();
        body["SkipNodeUpdate"] = json!(!has_address);
        if !has_address {
            body["Address"] = "10.0.0.1".into();
        }
        Self { line: "PUT /v1/catalog/register".to_owned(), body }
    }
}

/// Returns a random write. The server may reject it.
fn random_write(rng: &mut StdRng) -> WriteRequest {
    let mut pick = |choices: &[&'static str]| *choices.choose(rng).unwrap();
    let node = pick(&["n1", "n2", "N2"]);
    let id = pick(&["i1", "i2"]);
    let key = pick(&["a/1", "a/2", "b"]);
    let register = |body: Value| WriteRequest::register(node, body);

    // A kind that is listed twice is twice as likely.
    let kinds =
        ["node", "service", "service", "check", "check", "deregister", "key", "delete", "lock"];
    match pick(&kinds) {
        // If another node has this ID, the registration renames that node.
        "node" => register(json!({
            "ID": pick(&["", "00000000-0000-4000-8000-0000000000aa"]),
            "Address": pick(&["10.0.0.1", "10.0.0.2"]),
            "NodeMeta": {"zone": pick(&["a", "b"])},
        })),
        "service" => register(json!({"Service": {
            "ID": id,
            "Service": pick(&["web", "Web", "db"]),
            "Tags": [pick(&["a", "b"])],
            "Port": pick(&["1", "2"]).parse::<u16>().unwrap(),
        }})),
        "check" => register(json!({"Check": {
            "CheckID": pick(&["c1", "c2"]),
            "Name": "check",
            "ServiceID": pick(&["", id]),
            "Status": pick(&["passing", "critical"]),
            "Output": pick(&["up", "down"]),
        }})),
        "deregister" => {
            let field = pick(&["ServiceID", "CheckID"]);
            // An empty value deregisters the whole node.
            let value = pick(&["", id, "c1"]);
            WriteRequest {
                line: "PUT /v1/catalog/deregister".to_owned(),
                body: json!({"Node": node, field: value}),
            }
        }
        "key" => WriteRequest {
            line: format!("PUT /v1/kv/{key}?flags={}", pick(&["0", "1"])),
            body: pick(&["x", "y"]).into(),
        },
        "delete" => WriteRequest {
            line: format!("DELETE /v1/kv/{}", pick(&[key, "a?recurse"])),
            body: Value::Null,
        },
        // For "lock", create a session, with which the caller then locks a key. A later
        // deregistration of the node ends the session, and releases or deletes that key.
        _ => WriteRequest {
            line: "PUT /v1/session/create".to_owned(),
            body: json!({"Node": node, "Checks": [], "Behavior": pick(&["release", "delete"])}),
        },
    }
}

/// Reads `path`, and returns everything of the response that must not depend on the cache.
async fn read(agent: &Server, secret: &str, path: &str, encoding: &str) -> String {
    let headers = [("X-Consul-Token", secret), ("Accept-Encoding", encoding)];
    let address = SocketAddr::from((agent.client, 8500));
    let reply = request(address, "GET", &format!("/v1/{path}"), &headers, "").await;

    let mut body = reply.text();
    if reply.header("Content-Encoding").is_some() {
        assert_eq!(encoding, "gzip");
        body.clear();
        flate2::read::GzDecoder::new(&*reply.body).read_to_string(&mut body).unwrap();
    }
    // Remove two differences of a client agent: it adds this prefix to errors, and it orders the
    // keys of an object differently. The length is kept, because parsing also discards the
    // indentation of `?pretty`.
    body = body.replace("rpc error making call: ", "");
    if let Ok(value) = serde_json::from_str::<Value>(&body) {
        body = format!("{} {value}", body.len());
    }

    let names = ["Content-Type", "X-Consul-Index", "X-Consul-Results-Filtered-By-ACLs"];
    format!("{} {:?} {body}", reply.status, names.map(|name| reply.header(name)))
}

/// Returns how many responses `agent` has sent from its cache over `transport`.
async fn hits(agent: &Server, transport: &str) -> u64 {
    let exported = metrics(agent, ROOT).await;
    let name = format!("herald_response_cache_hits_total{{transport=\"{transport}\"}} ");
    exported.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
}

#[tokio::test]
async fn cached_response_equals_a_fresh_encoding() {
    let seed: u64 = match std::env::var("HERALD_SEED") {
        Ok(given) => given.parse().unwrap(),
        Err(_) => rand::random(),
    };
    let mut rng = StdRng::seed_from_u64(seed);
    let (cluster, client) = start(1, "").await;
    let server = &cluster.servers[0];
    // Once the agents have registered their addresses, only this test writes to the catalog.
    wait_until(async || {
        let nodes = manage(server, "GET /v1/catalog/nodes", Value::Null).await;
        nodes.as_array().unwrap().iter().all(|node| node["TaggedAddresses"]["lan"].is_string())
    })
    .await;
    // The first two tokens start with equal rules, so they share responses.
    let mut tokens = Vec::new();
    for permissions in [RULES[1], RULES[1], RULES[3]] {
        tokens.push(Granted::new(server, &rules(permissions)).await);
    }

    for step in 0..WRITES {
        let WriteRequest { line, body } = random_write(&mut rng);
        let reply = call(server, ROOT, &line, &body.to_string()).await;
        if line.contains("session") && reply.status == 200 {
            let acquire = format!("PUT /v1/kv/a/1?acquire={}", text(&reply.json()["ID"]));
            manage(server, &acquire, Value::Null).await;
        }
        if rng.random_ratio(1, 4) {
            let permissions = RULES.choose(&mut rng).unwrap();
            tokens.choose(&mut rng).unwrap().set_rules(server, &rules(permissions)).await;
        }

        let secrets = [ROOT, ""].into_iter().chain(tokens.iter().map(|token| &*token.secret));
        for (number, secret) in secrets.enumerate() {
            for path in READS {
                // A parameter that no request has had before gets a response of its own.
                let unique = format!("{path}&unique={step}-{number}");
                let fresh = read(server, secret, &unique, "identity").await;
                // Through the client agent, a response passes two caches.
                let agent = if rng.random_ratio(1, 3) { &client } else { server };
                let encoding = if rng.random() { "gzip" } else { "identity" };
                assert_eq!(
                    read(agent, secret, path, encoding).await,
                    fresh,
                    "seed {seed}, step {step}: {path} at {} for token {number} after {line} {body}",
                    agent.name
                );
            }
        }
    }

    // Make sure that the caches were used at all.
    for (agent, transport) in [(server, "http"), (server, "rpc"), (&client, "http")] {
        assert!(hits(agent, transport).await > 100, "{} {transport}", agent.name);
    }
}

#[tokio::test]
async fn cached_response_is_refused_to_a_deleted_token() {
    let (cluster, client) = start(1, "").await;
    let server = &cluster.servers[0];
    manage(server, "PUT /v1/kv/a", json!(1)).await;
    let token = grant(server, "key:read:*").await;
    // Each agent is asked twice, so that the second response can come from its cache.
    let agents = [server, server, &client, &client];
    for agent in agents {
        assert_eq!(status(agent, &token.secret, "GET /v1/kv/a").await, 200);
    }

    token.delete(server).await;

    for agent in agents {
        assert_eq!(status(agent, &token.secret, "GET /v1/kv/a").await, 403);
    }
}
