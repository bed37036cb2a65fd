//! Undocumented behaviour that HTTP clients rely on: proxies that reuse connections, libraries that
//! compare responses, and programs that request missing features or other datacenters.

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::http::{Connection, get, put, request};
use crate::support::parts::Parts;

async fn register(address: SocketAddr, node: &str, id: &str, tags: &[&str]) {
    let service = json!({"ID": id, "Service": id.split('-').next(), "Tags": tags});
    let body = json!({"Node": node, "Address": "10.0.0.1", "Service": service});
    let reply = put(address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!(reply.text(), "true");
}

mod unread_bodies {
    use super::*;

    const NEXT: &str = "GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n";

    fn with_length(target: &str, fields: &str, body: &str) -> String {
        let length = body.len();
        format!(
            "{target} HTTP/1.1\r\nHost: localhost\r\n{fields}Content-Length: {length}\r\n\r\n{body}"
        )
    }

    /// Requests whose bodies no handler reads, with their expected status.
    const REQUESTS: [(&str, &str, u16); 8] = [
        ("GET /v1/catalog/nodes", "", 200),
        ("PUT /v1/agent/check/pass/x", "", 404),
        ("PUT /v1/catalog/nodes", "", 405),
        ("PUT /v1/nope", "", 404),
        ("PUT /v1/config", "", 501),
        ("PUT //v1/nope", "", 301),
        ("PUT /v1/catalog/register?ns=x", "", 400),
        (
            "PUT /v1/agent/leave",
            "Origin: http://evil.example\r\n",
            403,
        ),
    ];

    #[tokio::test]
    async fn the_next_request_on_the_connection_is_answered_whatever_body_was_left_unread() {
        let parts = Parts::start().await;
        let mut kept = Connection::open(parts.address).await;
        for (target, fields, status) in REQUESTS {
            let chunked = format!(
                "{target} HTTP/1.1\r\nHost: localhost\r\n{fields}Transfer-Encoding: chunked\r\n\r\n\
                 2\r\n{{}}\r\n1\r\n \r\n0\r\n\r\n"
            );
            for request in [
                with_length(target, fields, "{}"),
                with_length(target, fields, &"x".repeat(60_000)),
                chunked,
            ] {
                // Pipeline the next request in the same segment.
                kept.send((request.clone() + NEXT).as_bytes()).await;
                let reply = kept.reply().await.expect(target);
                assert_eq!(reply.status, status, "{target}");
                assert_eq!(reply.header("Connection"), None, "{target}");
                assert_eq!(kept.reply().await.expect(target).status, 200, "{target}");
                // Send the body separately from the header.
                let (head, body) = request.split_once("\r\n\r\n").unwrap();
                kept.send(format!("{head}\r\n\r\n").as_bytes()).await;
                kept.send((body.to_owned() + NEXT).as_bytes()).await;
                assert_eq!(kept.reply().await.expect(target).status, status, "{target}");
                assert_eq!(kept.reply().await.expect(target).status, 200, "{target}");
            }
        }
    }

    #[tokio::test]
    async fn a_connection_whose_body_is_too_long_or_too_slow_to_be_skipped_says_that_it_closes() {
        let parts = Parts::start().await;
        for request in [
            with_length("PUT /v1/nope", "", &"x".repeat(70_000)),
            // The rest of this body never arrives.
            "PUT /v1/nope HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{}".to_owned(),
        ] {
            let mut connection = Connection::open(parts.address).await;
            connection.send(request.as_bytes()).await;
            let reply = connection.reply().await.unwrap();
            assert_eq!(
                (reply.status, reply.header("Connection")),
                (404, Some("close"))
            );
            assert!(connection.is_closed().await);
        }
    }
}

mod what_is_not_there {
    use super::*;

    #[tokio::test]
    async fn a_missing_feature_is_501_with_a_sentence_and_never_a_missing_key() {
        let parts = Parts::start().await;
        for (method, path, text) in [
            (
                "PUT",
                "/v1/snapshot",
                "herald cannot save or restore snapshots yet",
            ),
            (
                "GET",
                "/v1/config/service-defaults",
                "herald has no service mesh",
            ),
        ] {
            let reply = request(parts.address, method, path, &[], "").await;
            assert_eq!((reply.status, &*reply.text()), (501, text), "{path}");
            let media_type = reply.header("Content-Type");
            assert_eq!(media_type, Some("text/plain; charset=utf-8"), "{path}");
        }
    }

    #[tokio::test]
    async fn access_control_answers_as_where_it_is_off() {
        let parts = Parts::start().await;
        for path in [
            "/v1/acl/tokens",
            "/v1/acl/token/self",
            "/v1/agent/token/agent",
        ] {
            let reply = get(parts.address, path).await;
            assert_eq!(
                (reply.status, &*reply.text()),
                (401, "ACL support disabled")
            );
        }
    }

    #[tokio::test]
    async fn an_unknown_path_is_404_with_a_sentence() {
        let parts = Parts::start().await;
        for (path, part) in [
            ("/v1/nope", "not a recognized HTTP API endpoint"),
            ("/v1/kvx", "not a recognized HTTP API endpoint"),
            ("/v1/Catalog/nodes", "not a recognized HTTP API endpoint"),
            ("/v1/catalog/nodes/", "not a recognized HTTP API endpoint"),
            ("/v1/health/bogus/x", "not a recognized HTTP API endpoint"),
            ("/catalog/nodes", "start with /v1/"),
        ] {
            let reply = get(parts.address, path).await;
            assert_eq!(reply.status, 404, "{path}");
            assert!(reply.text().contains(part), "{path}: {}", reply.text());
        }
    }
}

mod other_places {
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

    #[tokio::test]
    async fn another_place_never_has_the_instances_of_this_one() {
        let parts = Parts::start().await;
        register(parts.address, "a", "web-1", &["t"]).await;
        for path in READS {
            for (query, text) in [
                ("datacenter=dc2", "No path to datacenter"),
                ("dc=dc1&datacenter=dc2", "No path to datacenter"),
                (
                    "partition=default",
                    "Partitions are a Consul Enterprise feature",
                ),
                (
                    "namespace=other",
                    "Namespaces are a Consul Enterprise feature",
                ),
            ] {
                let reply = get(parts.address, &format!("{path}?{query}")).await;
                assert_eq!(reply.status, 400, "{path}?{query}");
                assert!(reply.text().contains(text), "{}", reply.text());
            }
            let reply = get(parts.address, &format!("{path}?peer=other&near=_agent")).await;
            let found = reply.json();
            let empty = match &found {
                Value::Object(found) => found.values().all(Value::is_null),
                found => *found == json!([]) || found.is_null(),
            };
            assert_eq!(reply.status, 200, "{path}");
            assert!(empty, "{path}: {found}");
            let here = format!("{path}?datacenter=dc1&dc=dc2&namespace=default");
            let reply = get(parts.address, &here).await;
            assert_eq!(reply.status, 200, "{here}");
        }
    }

    #[tokio::test]
    async fn a_wait_for_a_peer_lasts_as_long_as_asked_for() {
        let parts = Parts::start().await;
        let path = "/v1/health/service/web?peer=other&index=1&wait=50ms";
        let reply = get(parts.address, path).await;
        assert_eq!((reply.index(), &*reply.text()), (1, "[]"));
    }
}

mod watches {
    use super::*;

    #[tokio::test]
    async fn a_list_of_services_differs_after_each_change_of_an_instance() {
        let parts = Parts::start().await;
        let lists = async || {
            let mut lists = Vec::new();
            for query in ["", "?stale", "?cached", "?node-meta=rack:1"] {
                let path = format!("/v1/catalog/services{query}");
                lists.push(get(parts.address, &path).await.text());
            }
            lists
        };
        let add = async |id: &str, port: u16| {
            let service = json!({"ID": id, "Service": "web", "Tags": ["a", "b"], "Port": port});
            let body = json!({
                "Node": id, "Address": "10.0.0.1", "NodeMeta": {"rack": "1"}, "Service": service,
            });
            put(parts.address, "/v1/catalog/register", &body.to_string()).await;
        };
        add("1", 1).await;
        let mut last = lists().await;
        for (id, port) in [("2", 1), ("3", 1), ("3", 2), ("1", 2), ("4", 1)] {
            add(id, port).await;
            let now = lists().await;
            for (now, last) in now.iter().zip(&last) {
                assert_ne!(now, last, "{id} {port}");
            }
            // An identical registration leaves the list unchanged.
            add(id, port).await;
            assert_eq!(lists().await, now);
            last = now;
        }
        for id in ["4", "2"] {
            let body = json!({"Node": id, "ServiceID": id}).to_string();
            put(parts.address, "/v1/catalog/deregister", &body).await;
            let now = lists().await;
            for (now, last) in now.iter().zip(&last) {
                assert_ne!(now, last, "without {id}");
            }
            last = now;
        }
    }

    #[tokio::test]
    async fn a_service_with_few_tags_shows_its_changes_in_the_tags_of_others() {
        let parts = Parts::start().await;
        register(parts.address, "n", "db-1", &["x", "y", "z"]).await;
        register(parts.address, "n", "web-1", &[]).await;
        let list = async || get(parts.address, "/v1/catalog/services").await.text();
        let before = list().await;
        register(parts.address, "n", "web-2", &[]).await;
        register(parts.address, "n", "web-3", &[]).await;
        assert_ne!(list().await, before);
    }

    #[tokio::test]
    async fn checks_of_a_service_stand_by_node_and_id_not_by_instance() {
        let parts = Parts::start().await;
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
            put(parts.address, "/v1/catalog/register", &body.to_string()).await;
        }
        let rows = get(parts.address, "/v1/health/checks/web").await.json();
        let rows = rows.as_array().unwrap().iter();
        let text = |row: &Value, key: &str| row[key].as_str().unwrap().to_owned();
        let found: Vec<_> = rows
            .map(|row| text(row, "Node") + &text(row, "CheckID"))
            .collect();
        assert_eq!(found, ["ac1", "ac2", "ac3", "ac4", "bc1", "bc3"]);
    }

    #[tokio::test]
    async fn a_cached_read_is_a_hit_and_tells_its_age() {
        let parts = Parts::start().await;
        for path in [
            "catalog/services",
            "catalog/service/web",
            "health/service/web",
        ] {
            let reply = get(parts.address, &format!("/v1/{path}?cached")).await;
            let told = (reply.header("X-Cache"), reply.header("Age"));
            assert_eq!(told, (Some("HIT"), Some("0")), "{path}");
            let reply = get(parts.address, &format!("/v1/{path}")).await;
            assert_eq!((reply.header("X-Cache"), reply.header("Age")), (None, None));
        }
    }
}
