//! Undocumented behaviour that HTTP clients rely on. These clients include proxies that reuse
//! connections, libraries that compare responses, and programs that ask for unsupported features or
//! for other datacenters.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::http::{Connection, get, put};
use crate::support::in_process::InProcessApi;

/// Registers the instance `id` on `node`. The service name is the part of `id` before the first
/// `-`.
async fn register(address: SocketAddr, node: &str, id: &str, tags: &[&str]) {
    let service = json!({"ID": id, "Service": id.split('-').next(), "Tags": tags});
    let body = json!({"Node": node, "Address": "10.0.0.1", "Service": service});
    let reply = put(address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!(reply.text(), "true");
}

mod unread_bodies {
    use super::*;

    /// A request sent after the one under test, to check that the connection is still usable.
    const FOLLOW_UP: &str = "GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n";

    /// Builds a request with a `Content-Length` header. `target` is the method and path, and
    /// `fields` holds extra header lines.
    fn with_length(target: &str, fields: &str, body: &str) -> String {
        let length = body.len();
        format!(
            "{target} HTTP/1.1\r\nHost: localhost\r\n{fields}Content-Length: {length}\r\n\r\n{body}"
        )
    }

    /// Requests whose bodies no handler reads: method and path, extra header lines, and expected
    /// status.
    const REQUESTS: [(&str, &str, u16); 8] = [
        ("GET /v1/catalog/nodes", "", 200),
        ("PUT /v1/agent/check/pass/x", "", 404),
        ("PUT /v1/catalog/nodes", "", 405),
        ("PUT /v1/nope", "", 404),
        ("PUT /v1/config", "", 501),
        ("PUT //v1/nope", "", 301),
        ("PUT /v1/catalog/register?ns=x", "", 400),
        ("PUT /v1/agent/leave", "Origin: http://evil.example\r\n", 403),
    ];

    #[tokio::test]
    async fn connection_is_reusable_after_an_unread_body() {
        let api = InProcessApi::start().await;
        let mut connection = Connection::open(api.address).await;
        for (target, fields, status) in REQUESTS {
            // The body has the chunks `{}` and a space, followed by the final empty chunk.
            let chunked = format!(
                "{target} HTTP/1.1\r\nHost: localhost\r\n{fields}Transfer-Encoding: chunked\r\n\r\n\
                 2\r\n{{}}\r\n1\r\n \r\n0\r\n\r\n"
            );
            for request in [
                with_length(target, fields, "{}"),
                with_length(target, fields, &"x".repeat(60_000)),
                chunked,
            ] {
                // Pipeline the follow-up request in the same write.
                connection.send((request.clone() + FOLLOW_UP).as_bytes()).await;
                let reply = connection.reply().await.expect(target);
                assert_eq!(reply.status, status, "{target}");
                assert_eq!(reply.header("Connection"), None, "{target}");
                assert_eq!(connection.reply().await.expect(target).status, 200, "{target}");

                // Send the body separately from the header.
                let (head, body) = request.split_once("\r\n\r\n").unwrap();
                connection.send(format!("{head}\r\n\r\n").as_bytes()).await;
                connection.send((body.to_owned() + FOLLOW_UP).as_bytes()).await;
                assert_eq!(connection.reply().await.expect(target).status, status, "{target}");
                assert_eq!(connection.reply().await.expect(target).status, 200, "{target}");
            }
        }
    }

    #[tokio::test]
    async fn long_or_slow_unread_body_closes_the_connection() {
        let api = InProcessApi::start().await;
        for request in [
            // This body is too long for the server to read and discard.
            with_length("PUT /v1/nope", "", &"x".repeat(70_000)),
            // The rest of this body never arrives.
            "PUT /v1/nope HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{}".to_owned(),
        ] {
            let mut connection = Connection::open(api.address).await;
            connection.send(request.as_bytes()).await;
            let reply = connection.reply().await.unwrap();
            assert_eq!((reply.status, reply.header("Connection")), (404, Some("close")));
            assert!(connection.is_closed().await);
        }
    }
}

mod unsupported {
    use super::*;

    #[tokio::test]
    async fn unsupported_feature_is_501_with_a_message() {
        let api = InProcessApi::start().await;

        let reply = get(api.address, "/v1/config/service-defaults").await;

        assert_eq!((reply.status, &*reply.text()), (501, "herald has no service mesh"));
        assert_eq!(reply.header("Content-Type"), Some("text/plain; charset=utf-8"));
    }

    #[tokio::test]
    async fn acl_endpoints_respond_as_if_acls_are_disabled() {
        let api = InProcessApi::start().await;
        for path in ["/v1/acl/tokens", "/v1/acl/token/self", "/v1/agent/token/agent"] {
            let reply = get(api.address, path).await;
            assert_eq!((reply.status, &*reply.text()), (401, "ACL support disabled"));
        }
    }

    #[tokio::test]
    async fn unknown_path_is_404_with_a_message() {
        let api = InProcessApi::start().await;
        for (path, fragment) in [
            ("/v1/nope", "not a recognized HTTP API endpoint"),
            ("/v1/kvx", "not a recognized HTTP API endpoint"),
            ("/v1/Catalog/nodes", "not a recognized HTTP API endpoint"),
            ("/v1/catalog/nodes/", "not a recognized HTTP API endpoint"),
            ("/v1/health/bogus/x", "not a recognized HTTP API endpoint"),
            ("/catalog/nodes", "start with /v1/"),
        ] {
            let reply = get(api.address, path).await;
            assert_eq!(reply.status, 404, "{path}");
            assert!(reply.text().contains(fragment), "{path}: {}", reply.text());
        }
    }
}

mod other_datacenters_and_peers {
    use super::*;

    const READS: [&str; 9] = [
        "/v1/catalog/nodes",
        "/v1/catalog/services",
        "/v1/catalog/service/web",
        "/v1/catalog/node/a",
        "/v1/catalog/node-services/a",
        "/v1/health/service/web",
        "/v1/health/node/a",
        "/v1/health/checks/web",
        "/v1/health/state/any",
    ];

    /// Returns whether `body` is `[]`, `null` or an object without data. Each endpoint uses one of
    /// these for an empty result.
    fn is_empty_result(body: &Value) -> bool {
        match body {
            Value::Null => true,
            Value::Array(rows) => rows.is_empty(),
            Value::Object(fields) => fields.values().all(Value::is_null),
            _ => false,
        }
    }

    #[tokio::test]
    async fn other_datacenters_partitions_and_peers_never_return_local_instances() {
        let api = InProcessApi::start().await;
        register(api.address, "a", "web-1", &["t"]).await;

        for path in READS {
            for (query, text) in [
                ("datacenter=dc2", "No path to datacenter"),
                ("dc=dc1&datacenter=dc2", "No path to datacenter"),
                ("partition=default", "Partitions are a Consul Enterprise feature"),
                ("namespace=other", "Namespaces are a Consul Enterprise feature"),
            ] {
                let reply = get(api.address, &format!("{path}?{query}")).await;
                assert_eq!(reply.status, 400, "{path}?{query}");
                assert!(reply.text().contains(text), "{}", reply.text());
            }

            // `?peer` names a peered cluster. herald has no cluster peering, so the result is
            // empty.
            let reply = get(api.address, &format!("{path}?peer=other&near=_agent")).await;
            let body = reply.json();
            assert_eq!(reply.status, 200, "{path}");
            assert!(is_empty_result(&body), "{path}: {body}");

            // `datacenter` takes precedence over `dc`.
            let local_path = format!("{path}?datacenter=dc1&dc=dc2&namespace=default");
            let reply = get(api.address, &local_path).await;
            assert_eq!(reply.status, 200, "{local_path}");
        }
    }

    #[tokio::test]
    async fn blocking_query_with_peer_parameter_times_out_normally() {
        let api = InProcessApi::start().await;
        let path = "/v1/health/service/web?peer=other&index=1&wait=50ms";
        let reply = get(api.address, path).await;
        assert_eq!((reply.index(), &*reply.text()), (1, "[]"));
    }
}

mod watches {
    use super::*;

    /// Reads the service list with four different query strings.
    async fn service_lists(address: SocketAddr) -> Vec<String> {
        let mut lists = Vec::new();
        for query in ["", "?stale", "?cached", "?node-meta=rack:1"] {
            let path = format!("/v1/catalog/services{query}");
            lists.push(get(address, &path).await.text());
        }
        lists
    }

    /// The service list shows no instances. But the server rotates the order of the tags with each
    /// instance change, so that clients that compare responses notice the change.
    #[tokio::test]
    async fn service_list_changes_with_every_instance_change() {
        let api = InProcessApi::start().await;
        let add = async |id: &str, port: u16| {
            let service = json!({"ID": id, "Service": "web", "Tags": ["a", "b"], "Port": port});
            let body = json!({
                "Node": id, "Address": "10.0.0.1", "NodeMeta": {"rack": "1"}, "Service": service,
            });
            put(api.address, "/v1/catalog/register", &body.to_string()).await;
        };
        add("1", 1).await;
        let mut previous = service_lists(api.address).await;

        // Each step adds an instance or changes the port of one.
        for (id, port) in [("2", 1), ("3", 1), ("3", 2), ("1", 2), ("4", 1)] {
            add(id, port).await;
            let current = service_lists(api.address).await;
            for (current, previous) in current.iter().zip(&previous) {
                assert_ne!(current, previous, "{id} {port}");
            }

            // An identical registration leaves the list unchanged.
            add(id, port).await;
            assert_eq!(service_lists(api.address).await, current);
            previous = current;
        }

        for id in ["4", "2"] {
            let body = json!({"Node": id, "ServiceID": id}).to_string();
            put(api.address, "/v1/catalog/deregister", &body).await;
            let current = service_lists(api.address).await;
            for (current, previous) in current.iter().zip(&previous) {
                assert_ne!(current, previous, "without {id}");
            }
            previous = current;
        }
    }

    #[tokio::test]
    async fn change_to_an_untagged_service_rotates_the_tags_of_other_services() {
        let api = InProcessApi::start().await;
        register(api.address, "n", "db-1", &["x", "y", "z"]).await;
        register(api.address, "n", "web-1", &[]).await;
        let list = async || get(api.address, "/v1/catalog/services").await.text();
        let before = list().await;

        // `web` has no tags to rotate, so only the three tags of `db` can show these two changes.
        register(api.address, "n", "web-2", &[]).await;
        register(api.address, "n", "web-3", &[]).await;

        assert_ne!(list().await, before);
    }

    #[tokio::test]
    async fn service_checks_are_sorted_by_node_and_check_id() {
        let api = InProcessApi::start().await;
        for (node, id, checks) in [
            ("b", "web-1", ["c3", "c1"]),
            ("a", "web-1", ["c4", "c2"]),
            ("a", "web-2", ["c3", "c1"]),
        ] {
            let checks = checks.map(|check| json!({"CheckID": check, "ServiceID": id}));
            let body = json!({
                "Node": node, "Address": "10.0.0.1", "Checks": checks,
                "Service": {"ID": id, "Service": "web"},
            });
            put(api.address, "/v1/catalog/register", &body.to_string()).await;
        }

        let checks = get(api.address, "/v1/health/checks/web").await.json();

        let mut order = Vec::new();
        for check in checks.as_array().unwrap() {
            let node = check["Node"].as_str().unwrap();
            let id = check["CheckID"].as_str().unwrap();
            order.push(format!("{node}/{id}"));
        }
        assert_eq!(order, ["a/c1", "a/c2", "a/c3", "a/c4", "b/c1", "b/c3"]);
    }

    #[tokio::test]
    async fn cached_read_reports_a_hit_and_its_age() {
        let api = InProcessApi::start().await;
        for path in ["catalog/services", "catalog/service/web", "health/service/web"] {
            let reply = get(api.address, &format!("/v1/{path}?cached")).await;
            let cache_headers = (reply.header("X-Cache"), reply.header("Age"));
            assert_eq!(cache_headers, (Some("HIT"), Some("0")), "{path}");

            let reply = get(api.address, &format!("/v1/{path}")).await;
            assert_eq!((reply.header("X-Cache"), reply.header("Age")), (None, None));
        }
    }
}
