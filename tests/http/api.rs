//! The HTTP API through real sockets: behaviour common to all endpoints, catalog and health reads,
//! invalid input, blocking queries and the console's files.
//!
//! `InProcessApi` is a server in the datacenter `dc1` whose catalog is empty at first. The second
//! argument of its `start_with` selects development mode.

use std::io::Read as _;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::http::{Connection, get, put, request};
use crate::support::in_process::{InProcessApi, config};

async fn register(address: SocketAddr, body: Value) {
    let reply = put(address, "/v1/catalog/register", &body.to_string()).await;
    assert_eq!((reply.status, reply.text().as_str()), (200, "true"));
}

/// Builds the catalog registration of the instance `id` of `web` on `node`, with one check in
/// `status`.
fn web(node: &str, id: &str, tags: &[&str], status: &str) -> Value {
    json!({
        "Node": node, "Address": "10.0.0.1",
        "Service": {"ID": id, "Service": "web", "Tags": tags, "Port": 80},
        "Check": {"CheckID": format!("service:{id}"), "Name": "c", "Status": status, "ServiceID": id},
    })
}

/// Asserts that a PUT fails with 400 and changes nothing, and returns the error message.
async fn rejection_message(address: SocketAddr, path: &str, body: &str) -> String {
    let before = get(address, "/v1/catalog/nodes").await;

    let reply = put(address, path, body).await;

    assert_eq!(reply.status, 400, "{body}: {}", reply.text());
    assert_eq!(reply.header("Content-Type"), Some("text/plain; charset=utf-8"));
    let after = get(address, "/v1/catalog/nodes").await;
    assert_eq!((before.index(), before.body), (after.index(), after.body), "nothing changes");
    reply.text()
}

mod general_rules {
    use super::*;

    #[tokio::test]
    async fn responses_are_compact_json_with_go_escapes() {
        let api = InProcessApi::start().await;
        register(api.address, json!({"Node": "a<b>&", "Address": "10.0.0.1"})).await;

        let reply = get(api.address, "/v1/catalog/nodes").await;
        assert_eq!(reply.header("Content-Type"), Some("application/json"));
        assert_eq!(reply.header("Vary"), Some("Accept-Encoding"));
        assert!(reply.header("Date").is_some());
        let text = reply.text();
        assert!(text.starts_with("[{\"ID\":\"\",\"Node\":\"a\\u003cb\\u003e\\u0026\","), "{text}");
        assert!(!text.ends_with('\n'));
    }

    #[tokio::test]
    async fn pretty_responses_are_indented_and_end_in_a_newline() {
        let api = InProcessApi::start().await;
        // As in Consul, the value of `pretty` is ignored.
        let reply = get(api.address, "/v1/catalog/datacenters?pretty=false").await;
        assert_eq!(reply.text(), "[\n    \"dc1\"\n]\n");

        // `true` selects development mode, in which responses are always pretty.
        let development = InProcessApi::start_with(config(), true).await;
        let reply = get(development.address, "/v1/catalog/datacenters").await;
        assert_eq!(reply.text(), "[\n    \"dc1\"\n]\n");
    }

    #[tokio::test]
    async fn gzip_is_served_when_accepted() {
        let api = InProcessApi::start().await;
        let accept = [("Accept-Encoding", "gzip")];

        // A body that fits in one packet is not compressed.
        let reply = request(api.address, "GET", "/v1/catalog/datacenters", &accept, "").await;
        assert_eq!(reply.header("Content-Encoding"), None);
        assert_eq!(reply.text(), "[\"dc1\"]");

        // This value is just long enough to be compressed.
        let value = "v".repeat(1_400);
        request(api.address, "PUT", "/v1/kv/a", &[], &value).await;
        // The second read is answered from the cache. Metrics are never cached.
        for (path, part) in
            [("/v1/kv/a?raw", &*value), ("/v1/kv/a?raw", &value), ("/v1/agent/metrics", "Gauges")]
        {
            let reply = request(api.address, "GET", path, &accept, "").await;
            assert_eq!(reply.header("Content-Encoding"), Some("gzip"), "{path}");
            let mut text = String::new();
            flate2::read::GzDecoder::new(&*reply.body).read_to_string(&mut text).unwrap();
            assert!(text.contains(part), "{path}");
        }

        // A client that rejects every content coding still gets a normal response rather than 406.
        // An error would be misleading for a write, which has already taken effect by the time its
        // response is encoded.
        let reject_all = [("Accept-Encoding", "identity;q=0")];
        let reply = request(api.address, "GET", "/v1/catalog/datacenters", &reject_all, "").await;
        assert_eq!((reply.status, reply.text().as_str()), (200, "[\"dc1\"]"));
    }

    #[tokio::test]
    async fn head_response_is_the_get_response_without_its_body() {
        let api = InProcessApi::start().await;
        let get_reply = get(api.address, "/v1/catalog/nodes").await;
        let head = request(api.address, "HEAD", "/v1/catalog/nodes", &[], "").await;
        assert_eq!(head.status, 200);
        for name in ["Content-Type", "Content-Length", "X-Consul-Index", "Vary"] {
            assert_eq!(head.header(name), get_reply.header(name), "{name}");
        }

        let accept_gzip = [("Accept-Encoding", "gzip")];
        let head = request(api.address, "HEAD", "/v1/catalog/nodes", &accept_gzip, "").await;
        assert_eq!((head.status, head.body.len()), (200, 0));
    }

    #[tokio::test]
    async fn wrong_method_returns_405_and_lists_the_allowed_methods() {
        let api = InProcessApi::start().await;
        let reply = put(api.address, "/v1/catalog/nodes", "").await;
        assert_eq!((reply.status, reply.text().as_str()), (405, "method PUT not allowed"));
        assert_eq!(reply.header("Allow"), Some("OPTIONS,GET"));
        assert_eq!(reply.header("Vary"), Some("Accept-Encoding"));

        for method in ["POST", "GET", "DELETE", "BREW"] {
            let reply = request(api.address, method, "/v1/catalog/register", &[], "").await;
            assert_eq!(reply.status, 405, "{method}");
            assert_eq!(reply.text(), format!("method {method} not allowed"));
            assert_eq!(reply.header("Allow"), Some("OPTIONS,PUT"));
        }

        let options = request(api.address, "OPTIONS", "/v1/health/service/web", &[], "").await;
        assert_eq!((options.status, options.body.len()), (200, 0));
        assert_eq!(options.header("Allow"), Some("OPTIONS,GET"));
    }

    #[tokio::test]
    async fn non_canonical_paths_are_redirected_before_routing() {
        let api = InProcessApi::start().await;
        for (path, target) in [
            ("//x", "/x"),
            ("/a/../b?c=1", "/b?c=1"),
            ("/v1/kv/../../acl", "/acl"),
            ("/v1/health/service/%2e%2e/node/n1", "/v1/health/node/n1"),
        ] {
            let reply = get(api.address, path).await;
            assert_eq!(reply.status, 301, "{path}");
            assert_eq!(reply.header("Location"), Some(target));
            let link = format!("<a href=\"{target}\">Moved Permanently</a>.\n\n");
            assert_eq!(reply.text(), link);
        }

        let reply = put(api.address, "//x", "").await;
        assert_eq!((reply.status, reply.body.len()), (301, 0));
    }

    #[tokio::test]
    async fn root_redirects_to_ui_or_names_the_program() {
        let api = InProcessApi::start().await;
        let reply = get(api.address, "/").await;
        assert_eq!((reply.status, reply.header("Location")), (301, Some("ui/")));

        let mut ui_disabled = config();
        ui_disabled.ui = false;
        let api = InProcessApi::start_with(ui_disabled, false).await;
        let reply = get(api.address, "/").await;
        assert_eq!((reply.status, reply.text().as_str()), (200, "herald agent"));
        assert_eq!(get(api.address, "/ui/").await.status, 404);
    }

    #[tokio::test]
    async fn tokens_are_ignored_and_bad_host_header_is_400() {
        let api = InProcessApi::start().await;
        for header in [("X-Consul-Token", "x"), ("Authorization", "Basic \u{e9}")] {
            let path = "/v1/catalog/nodes?token=z";
            assert_eq!(request(api.address, "GET", path, &[header], "").await.status, 200);
        }

        let mut connection = Connection::open(api.address).await;
        // This request has an invalid `Host` header, and a second `Host` header.
        let text = "GET /v1/status/leader HTTP/1.1\r\nHost: <evil>:99999\r\nHost: two\r\n\r\n";
        connection.send(text.as_bytes()).await;
        assert_eq!(connection.reply().await.unwrap().status, 400);
        assert_eq!(get(api.address, "/v1/status/leader").await.status, 200);
    }

    #[tokio::test]
    async fn host_header_on_loopback_must_name_localhost_or_an_allowed_host() {
        let mut with_allowed_host = config();
        with_allowed_host.allowed_hosts = vec!["proxy.example".to_owned()];
        let api = InProcessApi::start_with(with_allowed_host, false).await;

        for (host, status) in [
            ("evil.example", 403),
            ("evil.service.consul", 403),
            ("localhost:8500", 200),
            ("Proxy.example", 200),
        ] {
            let mut connection = Connection::open(api.address).await;
            let text = format!("GET /v1/status/leader HTTP/1.1\r\nHost: {host}\r\n\r\n");
            connection.send(text.as_bytes()).await;
            assert_eq!(connection.reply().await.unwrap().status, status, "{host}");
        }
    }

    #[tokio::test]
    async fn cross_site_writes_are_rejected() {
        let api = InProcessApi::start().await;
        let path = "/v1/catalog/deregister";
        for (header, status) in [
            (("Sec-Fetch-Site", "cross-site"), 403),
            (("Origin", "http://evil.example"), 403),
            // This is the origin of the API itself.
            (("Origin", "http://localhost"), 200),
        ] {
            let body = r#"{"Node": "x"}"#;
            let reply = request(api.address, "PUT", path, &[header], body).await;
            assert_eq!(reply.status, status, "{header:?}");

            let read = request(api.address, "GET", "/v1/catalog/nodes", &[header], "").await;
            assert_eq!(read.status, 200, "{header:?}");
        }
    }

    #[tokio::test]
    async fn only_the_default_namespace_exists() {
        let api = InProcessApi::start().await;
        for path in ["/v1/catalog/nodes?ns=default", "/v1/catalog/nodes?ns="] {
            assert_eq!(get(api.address, path).await.status, 200);
        }

        let reply = get(api.address, "/v1/catalog/nodes?ns=x").await;
        assert_eq!(reply.status, 400);
        assert_eq!(
            reply.text(),
            "Bad request: Invalid query parameter: \"ns\" - Namespaces are a Consul Enterprise feature"
        );

        // Unlike the parameter, the header is rejected even if it names the default namespace.
        let header = [("X-Consul-Namespace", "default")];
        let reply = request(api.address, "GET", "/v1/catalog/nodes", &header, "").await;
        assert_eq!(reply.status, 400);
        assert!(reply.text().starts_with("Bad request: Invalid header: \"X-Consul-Namespace\" - "));
    }

    #[tokio::test]
    async fn broken_query_strings_are_400() {
        let api = InProcessApi::start().await;
        let reply = get(api.address, "/v1/catalog/nodes?x=%zz").await;
        assert_eq!(reply.status, 400);
        assert!(reply.text().contains("%zz"));
    }
}

mod reads {
    use super::*;

    #[tokio::test]
    async fn read_responses_have_consistency_headers() {
        let api = InProcessApi::start().await;
        for (query, effective) in [
            ("", "leader"),
            // As in Consul, the value of `stale` is ignored.
            ("?stale=false", "stale"),
            ("?max_stale=10s", "stale"),
            ("?consistent", "consistent"),
        ] {
            let reply = get(api.address, &format!("/v1/catalog/nodes{query}")).await;
            assert_eq!(reply.header("X-Consul-Effective-Consistency"), Some(effective));
            assert_eq!(reply.header("X-Consul-KnownLeader"), Some("true"));
            assert_eq!(reply.header("X-Consul-LastContact"), Some("0"));
            assert!(reply.index() >= 1);
        }
    }

    #[tokio::test]
    async fn bad_parameters_are_400_with_consuls_messages() {
        let api = InProcessApi::start().await;
        for (query, text) in [
            ("index=abc", "Invalid index"),
            ("index=-1", "Invalid index"),
            // This is one more than `u64::MAX`.
            ("index=18446744073709551616", "Invalid index"),
            // A duration needs a unit.
            ("wait=5", "Invalid wait time"),
            ("max_stale=zz", "Invalid max_stale value \"zz\""),
            ("stale&consistent", "Cannot specify ?stale with ?consistent, conflicting semantics."),
            (
                "cached&consistent",
                "Cannot specify ?cached with ?consistent, conflicting semantics.",
            ),
            ("passing=x", "Invalid value for ?passing"),
        ] {
            let reply = get(api.address, &format!("/v1/health/service/web?{query}")).await;
            assert_eq!((reply.status, reply.text().as_str()), (400, text), "{query}");
        }
    }

    #[tokio::test]
    async fn unknown_datacenter_fails_with_no_path_to_datacenter() {
        let api = InProcessApi::start().await;
        for path in ["/v1/catalog/nodes?dc=dc2", "/v1/health/service/web?dc=a.b"] {
            let reply = get(api.address, path).await;
            assert_eq!((reply.status, reply.text().as_str()), (400, "No path to datacenter"));
            assert_eq!(reply.header("X-Consul-KnownLeader"), Some("false"));
            assert_eq!(reply.index(), 1);
        }

        assert_eq!(get(api.address, "/v1/catalog/nodes?dc=DC1").await.status, 200);

        let body = r#"{"Datacenter":"dc2","Node":"a","Address":"10.0.0.1"}"#;
        let text = rejection_message(api.address, "/v1/catalog/register", body).await;
        assert_eq!(text, "No path to datacenter");
    }

    #[tokio::test]
    async fn unknown_names_return_empty_results_and_empty_names_return_400() {
        let api = InProcessApi::start().await;
        for (path, body) in [
            ("/v1/catalog/service/nope", "[]"),
            ("/v1/catalog/connect/nope", "[]"),
            ("/v1/catalog/node/nope", "null"),
            ("/v1/catalog/node-services/nope", "{\"Node\":null,\"Services\":null}"),
            ("/v1/catalog/services", "{}"),
            ("/v1/catalog/nodes", "[]"),
            ("/v1/health/service/nope", "[]"),
            ("/v1/health/node/nope", "[]"),
            ("/v1/health/checks/nope", "[]"),
            ("/v1/health/state/any", "[]"),
            ("/v1/health/state/PASSING", "[]"),
        ] {
            let reply = get(api.address, path).await;
            assert_eq!((reply.status, reply.text().as_str()), (200, body), "{path}");
            assert!(reply.index() >= 1);

            // A name that is too long to be registered is unknown as well, and not an error.
            let overlong_name_path = path.replace("nope", &"x".repeat(300));
            assert_eq!(get(api.address, &overlong_name_path).await.text(), body);
        }

        for (path, text) in [
            ("/v1/catalog/service/", "Missing service name"),
            ("/v1/catalog/node/", "Missing node name"),
            ("/v1/catalog/node-services/", "Missing node name"),
            ("/v1/health/service/", "Missing service name"),
            ("/v1/health/checks/", "Missing service name"),
            ("/v1/health/node/", "Missing node name"),
            ("/v1/health/state/", "Missing check state"),
        ] {
            let reply = get(api.address, path).await;
            assert_eq!((reply.status, reply.text().as_str()), (400, text), "{path}");
        }
    }

    #[tokio::test]
    async fn status_endpoints_return_the_leader_and_the_peers() {
        let api = InProcessApi::start().await;
        let leader = get(api.address, "/v1/status/leader").await;
        assert_eq!(leader.text(), "\"127.0.0.1:8300\"");
        assert_eq!(leader.header("X-Consul-Index"), None);
        assert_eq!(get(api.address, "/v1/status/peers").await.text(), "[\"127.0.0.1:8300\"]");
    }
}

mod catalog {
    use super::*;

    /// Returns a registration with a node, a service and two checks, and most optional fields.
    /// `node` and `ADDRESS` use unusual letter case, to show that keys are case-insensitive.
    fn full_registration() -> Value {
        json!({
            "node": "n1", "ADDRESS": "10.0.0.1",
            "ID": "40e4a748-2192-161a-0510-9bf59fe950b5",
            "TaggedAddresses": {"lan": "10.0.0.1", "wan": "1.2.3.4"},
            "NodeMeta": {"rack": "1"}, "Ignored": null,
            "Service": {
                "ID": "w1", "Service": "Web", "Tags": ["b", "A"], "Address": "10.1.1.1",
                "Port": 8080, "Meta": {"v": "1"}, "Weights": {"Passing": 10, "Warning": 2},
                "TaggedAddresses": {"lan": {"Address": "10.1.1.2", "Port": 81}},
                "EnableTagOverride": true
            },
            "Checks": [
                {"CheckID": "w1-http", "Name": "http", "Status": "passing", "Notes": "n",
                 "Output": "o", "ServiceID": "w1",
                 "Definition": {"Interval": "5s", "Timeout": 1_000_000_000, "HTTP": "http://x/",
                                "Header": {"A": ["1", "2"]}, "Method": "GET",
                                "TLSSkipVerify": true, "DeregisterCriticalServiceAfter": ""}},
                {"Name": "disk", "Status": "warning"}
            ]
        })
    }

    #[tokio::test]
    async fn responses_match_consuls_json_shapes() {
        let api = InProcessApi::start().await;
        register(api.address, full_registration()).await;

        let service = r#"{"ID":"w1","Service":"Web","Tags":["b","A"],"Address":"10.1.1.1","TaggedAddresses":{"lan":{"Address":"10.1.1.2","Port":81}},"Meta":{"v":"1"},"Port":8080,"Weights":{"Passing":10,"Warning":2},"EnableTagOverride":true,"Proxy":{"Mode":"","MeshGateway":{},"Expose":{}},"Connect":{},"CreateIndex":2,"ModifyIndex":2}"#;
        let node = r#"{"ID":"40e4a748-2192-161a-0510-9bf59fe950b5","Node":"n1","Address":"10.0.0.1","Datacenter":"dc1","TaggedAddresses":{"lan":"10.0.0.1","wan":"1.2.3.4"},"Meta":{"rack":"1"},"CreateIndex":2,"ModifyIndex":2}"#;
        let disk = r#"{"Node":"n1","CheckID":"disk","Name":"disk","Status":"warning","Notes":"","Output":"","ServiceID":"","ServiceName":"","ServiceTags":[],"Type":"","Interval":"","Timeout":"","ExposedPort":0,"Definition":{},"CreateIndex":2,"ModifyIndex":2}"#;
        let http = r#"{"Node":"n1","CheckID":"w1-http","Name":"http","Status":"passing","Notes":"n","Output":"o","ServiceID":"w1","ServiceName":"Web","ServiceTags":["b","A"],"Type":"http","Interval":"","Timeout":"","ExposedPort":0,"Definition":{"Interval":"5s","Timeout":"1s","HTTP":"http://x/","Header":{"A":["1","2"]},"Method":"GET","TLSSkipVerify":true},"CreateIndex":2,"ModifyIndex":2}"#;
        let row = r#"[{"ID":"40e4a748-2192-161a-0510-9bf59fe950b5","Node":"n1","Address":"10.0.0.1","Datacenter":"dc1","TaggedAddresses":{"lan":"10.0.0.1","wan":"1.2.3.4"},"NodeMeta":{"rack":"1"},"ServiceKind":"","ServiceID":"w1","ServiceName":"Web","ServiceTags":["b","A"],"ServiceAddress":"10.1.1.1","ServiceTaggedAddresses":{"lan":{"Address":"10.1.1.2","Port":81}},"ServiceWeights":{"Passing":10,"Warning":2},"ServiceMeta":{"v":"1"},"ServicePort":8080,"ServiceSocketPath":"","ServiceEnableTagOverride":true,"ServiceProxy":{"Mode":"","MeshGateway":{},"Expose":{}},"ServiceConnect":{},"CreateIndex":2,"ModifyIndex":2}]"#;

        for (path, expected) in [
            ("/v1/catalog/nodes", format!("[{node}]")),
            ("/v1/catalog/service/wEB", row.to_owned()),
            (
                "/v1/catalog/node/N1",
                format!("{{\"Node\":{node},\"Services\":{{\"w1\":{service}}}}}"),
            ),
            (
                "/v1/catalog/node-services/40e4a748-2192-161a-0510-9bf59fe950b5",
                format!("{{\"Node\":{node},\"Services\":[{service}]}}"),
            ),
            (
                "/v1/health/service/web",
                format!("[{{\"Node\":{node},\"Service\":{service},\"Checks\":[{disk},{http}]}}]"),
            ),
            ("/v1/health/node/n1", format!("[{disk},{http}]")),
            ("/v1/health/checks/web", format!("[{http}]")),
            ("/v1/health/state/any", format!("[{disk},{http}]")),
            ("/v1/health/state/warning", format!("[{disk}]")),
            // This endpoint rotates the sorted tags by one position for each change to an instance,
            // so that clients that compare responses notice the change. The one registration above
            // has rotated `A, b` to `b, A`.
            ("/v1/catalog/services", "{\"Web\":[\"b\",\"A\"]}".to_owned()),
        ] {
            assert_eq!(get(api.address, path).await.text(), expected, "{path}");
        }
    }

    #[tokio::test]
    async fn absent_fields_are_null_empty_or_omitted_per_endpoint() {
        let api = InProcessApi::start().await;
        let service = json!({"Service": "web", "Weights": {"Passing": 0, "Warning": 0}});
        let body = json!({"Node": "n1", "Address": "h.example", "Service": service});
        register(api.address, body).await;

        let catalog = get(api.address, "/v1/catalog/service/web").await.json();
        let row = &catalog[0];
        assert_eq!(row["ServiceMeta"], json!({}));
        assert_eq!(row["ServiceTags"], json!([]));
        assert_eq!(row["NodeMeta"], Value::Null);
        assert_eq!(row["TaggedAddresses"], Value::Null);
        assert!(row.get("ServiceTaggedAddresses").is_none());
        // Weights that are both zero count as absent, so the defaults apply.
        assert_eq!(row["ServiceWeights"], json!({"Passing": 1, "Warning": 1}));
        assert_eq!(row["ServiceID"], "web");
        assert_eq!(row["ServicePort"], 0);

        let health = get(api.address, "/v1/health/service/web").await.json();
        assert_eq!(health[0]["Service"]["Meta"], Value::Null);
        assert!(health[0]["Service"].get("TaggedAddresses").is_none());
        assert_eq!(health[0]["Checks"], json!([]));
    }

    #[tokio::test]
    async fn catalog_and_health_list_instances_in_the_same_order() {
        let api = InProcessApi::start().await;
        for (node, id) in [("b", "2"), ("a", "9"), ("B2", "1"), ("b", "1"), ("a", "1")] {
            register(api.address, web(node, id, &[], "passing")).await;
        }

        let catalog = get(api.address, "/v1/catalog/service/web").await.json();
        let health = get(api.address, "/v1/health/service/web").await.json();

        let catalog_order: Vec<_> = catalog
            .as_array()
            .unwrap()
            .iter()
            .map(|row| (row["Node"].clone(), row["ServiceID"].clone()))
            .collect();
        let health_order: Vec<_> = health
            .as_array()
            .unwrap()
            .iter()
            .map(|row| (row["Node"]["Node"].clone(), row["Service"]["ID"].clone()))
            .collect();

        assert_eq!(catalog_order, health_order);
        // Instances are sorted by node name, ignoring letter case, and then by ID.
        let expected = [("a", "1"), ("a", "9"), ("b", "1"), ("b", "2"), ("B2", "1")];
        assert_eq!(catalog_order, expected.map(|(node, id)| (json!(node), json!(id))));
    }

    #[tokio::test]
    async fn results_are_filtered_by_tag_health_and_node_meta() {
        let api = InProcessApi::start().await;
        register(api.address, web("a", "1", &["V1", "blue"], "passing")).await;
        register(api.address, web("b", "2", &["v1"], "warning")).await;
        let mut third = web("c", "3", &["v1"], "passing");
        third["NodeMeta"] = json!({"rack": "9", "ssd": ""});
        third["Checks"] = json!([{"Name": "disk", "Status": "critical"}]);
        register(api.address, third).await;

        // Returns the IDs of the matching instances, concatenated.
        let ids = async |query: &str| {
            let path = format!("/v1/health/service/web?{query}");
            let body = get(api.address, &path).await.json();
            let rows = body.as_array().unwrap();
            rows.iter().map(|row| row["Service"]["ID"].as_str().unwrap()).collect::<String>()
        };

        assert_eq!(ids("tag=v1").await, "123");
        assert_eq!(ids("tag=v1&tag=BLUE").await, "1");
        // The instance 2 has a warning, and the node of the instance 3 has a critical check.
        assert_eq!(ids("passing").await, "1");
        assert_eq!(ids("passing=1&tag=none").await, "");
        assert_eq!(ids("passing=false&near=_agent").await, "123");
        // A key without a colon matches only the empty value, which `ssd` has and `rack` has not.
        assert_eq!(ids("node-meta=rack:9&node-meta=ssd").await, "3");
        assert_eq!(ids("node-meta=rack").await, "");

        let services = get(api.address, "/v1/catalog/services?node-meta=rack:9").await;
        assert_eq!(services.json(), json!({"web": ["v1"]}));
        let nodes = get(api.address, "/v1/catalog/nodes?node-meta=rack:9").await.json();
        assert_eq!(nodes.as_array().unwrap().len(), 1);
    }

    #[tokio::test]
    async fn deregistration_removes_entries_and_is_idempotent() {
        let api = InProcessApi::start().await;
        register(api.address, web("a", "1", &[], "passing")).await;
        register(api.address, web("a", "2", &[], "passing")).await;
        let remove = async |body: Value| {
            put(api.address, "/v1/catalog/deregister", &body.to_string()).await.text()
        };

        assert_eq!(remove(json!({"Node": "a", "ServiceID": "nope"})).await, "true");
        assert_eq!(remove(json!({"node": "A", "serviceid": "1"})).await, "true");
        let rows = get(api.address, "/v1/health/service/web").await.json();
        assert_eq!(rows.as_array().unwrap().len(), 1);

        assert_eq!(remove(json!({"Node": "a", "CheckID": "service:2"})).await, "true");
        assert_eq!(get(api.address, "/v1/health/node/a").await.text(), "[]");

        assert_eq!(remove(json!({"Node": "a"})).await, "true");
        assert_eq!(get(api.address, "/v1/catalog/nodes").await.text(), "[]");

        let text = rejection_message(api.address, "/v1/catalog/deregister", "{}").await;
        assert_eq!(text, "Must provide node");
    }
}

mod bad_input {
    use super::*;

    /// Asserts that each registration body is rejected, with an error that contains the text paired
    /// with it.
    async fn assert_all_rejected(cases: &[(&str, &str)]) {
        let api = InProcessApi::start().await;
        for (body, expected) in cases {
            let text = rejection_message(api.address, "/v1/catalog/register", body).await;
            assert!(text.contains(expected), "{body:.100}: {text}");
        }
    }

    /// Builds a registration body with extra fields.
    fn body_with(extra_fields: &str) -> String {
        format!(r#"{{"Node":"a","Address":"10.0.0.1",{extra_fields}}}"#)
    }

    #[tokio::test]
    async fn malformed_bodies_are_rejected() {
        assert_all_rejected(&[
            ("", "Request decode failed: EOF"),
            ("{\"Node\":", "Request decode failed: unexpected EOF"),
            ("[]", "Request decode failed: expected an object, got a list"),
            ("{a}", "Request decode failed: key must be a string"),
            // These objects are nested 10,000 deep.
            (&"{\"Node\":".repeat(10_000), "field Node.Node.Node"),
            (&body_with(r#""Service":{"Port":NaN}"#), "field Service.Port: "),
            // `\ud800` is half of a surrogate pair, and so no character.
            (&body_with(r#""Service":{"Service":"\ud800"}"#), "field Service.Service: "),
        ])
        .await;
    }

    #[tokio::test]
    async fn type_and_range_errors_include_the_field_the_value_and_the_limit() {
        let service = |extra_fields: &str| {
            body_with(&format!(r#""Service":{{"Service":"w",{extra_fields}}}"#))
        };
        let port = "field Service.Port: expected an integer of 0 to 65535, got";
        assert_all_rejected(&[
            (&service(r#""Port":-1"#), &format!("{port} -1")),
            (&service(r#""Port":65536"#), &format!("{port} 65536")),
            (&service(r#""Port":9223372036854775808"#), &format!("{port} 9223372036854775808")),
            (&service(r#""Port":"80""#), &format!("{port} the string \"80\"")),
            (&service(r#""Port":80.0"#), &format!("{port} 80")),
            (
                &service(r#""Tags":"a""#),
                "field Service.Tags: expected a list, got the string \"a\"",
            ),
            (&service(r#""Tags":[1]"#), "field Service.Tags[0]: expected a string, got 1"),
            (&service(r#""Weights":{"Passing":-1}"#), "Passing must be greater than 0"),
            (&service(r#""Weights":{"Passing":65536}"#), "must be between 0 and 65535"),
            (&body_with(r#""NodeMeta":{"a":1}"#), "field NodeMeta.a: expected a string, got 1"),
            (
                &body_with(r#""Check":{"Name":"c","Definition":{"Interval":"5"}}"#),
                "field Check.Definition.Interval: time: missing unit in duration \"5\"",
            ),
        ])
        .await;
    }

    #[tokio::test]
    async fn invalid_registrations_are_rejected() {
        let with_service_name =
            |name: &str| body_with(&format!(r#""Service":{{"Service":"{name}"}}"#));
        let with_check =
            |extra_fields: &str| body_with(&format!(r#""Check":{{"Name":"c",{extra_fields}}}"#));
        assert_all_rejected(&[
            ("{}", "Must provide node"),
            (r#"{"Node":"a"}"#, "Must provide address if SkipNodeUpdate is not set"),
            (&body_with(r#""ID":"zz""#), "Bad node ID: node id \"zz\" is not a UUID"),
            (&body_with(r#""Service":{"ID":"x"}"#), "Must provide service name with ID"),
            (
                &body_with(r#""Service":{"Service":"w","Address":"0.0.0.0"}"#),
                "Invalid service address",
            ),
            (&with_service_name(""), "service name is empty"),
            (&with_service_name("../x"), "label of 0 bytes"),
            (&with_service_name(&"x".repeat(64)), "label of 64 bytes, 1 to 63 are allowed"),
            // 91 labels of one byte and the 90 dots between them make 181 bytes.
            (&with_service_name(&["x"; 91].join(".")), "181 bytes, at most 180 are allowed"),
            (&with_check(r#""Status":"bogus""#), "\"bogus\" is none of passing, warning, critical"),
            (&with_check(r#""Node":"b""#), "check node \"b\" does not match node \"a\""),
            (&with_check(r#""ServiceID":"x""#), "Missing service registration on node \"a\""),
            (&body_with(r#""Check":{}"#), "check id is empty"),
        ])
        .await;
    }

    #[tokio::test]
    async fn unusual_service_names_round_trip() {
        let api = InProcessApi::start().await;
        for (name, path) in [
            ("a.b", "a.b"),
            ("a b", "a%20b"),
            ("café", "caf%C3%A9"),
            ("nul\u{0}", "nul%00"),
            ("a/b", "a%2Fb"),
            ("<script>", "%3Cscript%3E"),
        ] {
            let body = json!({"Node": "n", "Address": "10.0.0.1", "Service": {"Service": name}});
            register(api.address, body).await;
            let rows = get(api.address, &format!("/v1/catalog/service/{path}")).await.json();
            assert_eq!(rows[0]["ServiceName"], json!(name));
        }
    }

    #[tokio::test]
    async fn only_first_json_value_is_read_and_unknown_fields_are_ignored() {
        let api = InProcessApi::start().await;
        // Keys are case-insensitive and the last duplicate wins, so the node is `a`.
        let body = r#"{"Node":"x","node":"a","Address":"10.0.0.1","Bogus":{"x":[1]}} trailing"#;
        let reply = put(api.address, "/v1/catalog/register", body).await;
        assert_eq!(reply.text(), "true");
        let nodes = get(api.address, "/v1/catalog/nodes").await.json();
        assert_eq!(nodes[0]["Node"], json!("a"));
    }
}

mod blocking {
    use super::*;

    /// Starts a blocking query and returns its connection.
    async fn start_blocking_query(address: SocketAddr, path: &str) -> Connection {
        let mut connection = Connection::open(address).await;
        let text = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        assert!(connection.send(text.as_bytes()).await);
        connection
    }

    #[tokio::test]
    async fn first_write_wakes_a_query_on_the_empty_catalog() {
        let api = InProcessApi::start().await;
        let empty = get(api.address, "/v1/catalog/nodes").await;
        assert_eq!((empty.index(), empty.text().as_str()), (1, "[]"));

        register(api.address, json!({"Node": "n1", "Address": "10.0.0.1"})).await;

        // If the write had not raised `X-Consul-Index` above 1, this query would block for the full
        // 60 s.
        let path = "/v1/catalog/nodes?index=1&wait=60s";
        let woken = tokio::time::timeout(Duration::from_secs(20), get(api.address, path)).await;
        assert!(woken.unwrap().index() > 1);
    }

    #[tokio::test]
    async fn change_wakes_a_query_but_identical_registration_does_not() {
        let api = InProcessApi::start().await;
        register(api.address, web("a", "1", &[], "passing")).await;
        let first = get(api.address, "/v1/health/service/web").await;
        let path = format!("/v1/health/service/web?index={}&wait=60s", first.index());
        let mut waiting = start_blocking_query(api.address, &path).await;

        register(api.address, web("a", "1", &[], "passing")).await;
        // The registration of another service must not wake the query either.
        let mut other = web("z", "9", &[], "passing");
        other["Service"]["Service"] = json!("other");
        register(api.address, other).await;
        assert_eq!(get(api.address, "/v1/health/service/web").await.index(), first.index());
        assert!(!waiting.has_response());

        register(api.address, web("a", "1", &[], "critical")).await;
        let woken = waiting.reply().await.unwrap();
        assert!(woken.index() > first.index());
        assert_eq!(woken.json()[0]["Checks"][0]["Status"], json!("critical"));
    }

    #[tokio::test]
    async fn timed_out_query_returns_the_same_index() {
        let api = InProcessApi::start().await;
        register(api.address, web("a", "1", &[], "passing")).await;
        let index = get(api.address, "/v1/catalog/services").await.index();

        let started = herald_runtime::clock::monotonic();
        let path = format!("/v1/catalog/services?index={index}&wait=400ms");
        let reply = get(api.address, &path).await;
        assert_eq!((reply.status, reply.index()), (200, index));
        assert!(started.elapsed() >= Duration::from_millis(400));

        // A query for an index that the catalog has not reached returns the current index.
        let future_index_path = format!("/v1/catalog/services?index={}&wait=50ms", index + 1000);
        assert_eq!(get(api.address, &future_index_path).await.index(), index);

        for query in ["index=0&wait=60s", "wait=60s", "index=9999&wait=-1s"] {
            let reply = get(api.address, &format!("/v1/catalog/nodes?{query}")).await;
            assert_eq!(reply.status, 200, "{query} does not block");
        }
    }

    #[tokio::test]
    async fn blocking_query_with_a_node_meta_filter_wakes_when_the_node_meta_changes() {
        let api = InProcessApi::start().await;
        register(api.address, web("a", "1", &[], "passing")).await;
        let path = "/v1/catalog/services?node-meta=rack:1";
        let first = get(api.address, path).await;
        assert_eq!(first.json(), json!({}));

        let blocking_path = format!("{path}&index={}&wait=60s", first.index());
        let mut waiting = start_blocking_query(api.address, &blocking_path).await;
        let body = json!({"Node": "a", "Address": "10.0.0.1", "NodeMeta": {"rack": "1"}});
        register(api.address, body).await;

        assert_eq!(waiting.reply().await.unwrap().json(), json!({"web": []}));
    }

    #[tokio::test]
    async fn blocking_queries_get_500_with_retry_after_on_shutdown() {
        let api = InProcessApi::start().await;
        register(api.address, web("a", "1", &[], "passing")).await;
        // The registration above has Raft index 2, and nothing newer exists, so the query blocks.
        let path = "/v1/catalog/nodes?index=2&wait=600s";
        let mut waiting = start_blocking_query(api.address, path).await;
        crate::support::eventually(async || {
            api.metrics.to_openmetrics().contains("herald_http_blocking_queries 1")
        })
        .await;

        assert!(api.tasks.stop(Duration::from_secs(2)).await);

        let reply = waiting.reply().await.unwrap();
        assert_eq!((reply.status, reply.header("Retry-After")), (500, Some("1")));
    }
}

mod console_files {
    use super::*;

    #[tokio::test]
    async fn only_existing_files_are_served() {
        let api = InProcessApi::start().await;

        let styles = get(api.address, "/ui/console.css").await;

        assert_eq!(styles.status, 200);
        assert_eq!(styles.header("X-Content-Type-Options"), Some("nosniff"));
        assert_eq!(get(api.address, "/ui/x").await.status, 404);
    }
}
