//! The `/v1/agent` endpoints.
//!
//! The tests use `Node`, an in-process server named `n1`. It is in no gossip pool, so its member
//! list is fixed and a request to leave always fails. It has no DNS sockets either;
//! `eligible_count` gives the number of a service's instances that DNS would return.

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::http::request;
use crate::support::node::Node;

/// Asserts that a PUT fails with `status` and exactly the message `text`, and changes nothing.
async fn assert_rejected(node: &Node, path: &str, body: &str, status: u16, text: &str) {
    let state = async || {
        let services = node.get("/v1/agent/services").await.text();
        let checks = node.get("/v1/agent/checks").await.text();
        let index = node.get("/v1/catalog/services").await.index();
        (services, checks, index)
    };
    let before = state().await;

    let reply = node.put(path, body).await;

    assert_eq!((reply.status, &*reply.text()), (status, text), "{path} {body}");
    let content_type = reply.header("Content-Type");
    assert_eq!(content_type, Some("text/plain; charset=utf-8"), "{path}");
    assert_eq!(state().await, before, "nothing changes");
}

mod services {
    use super::*;

    #[tokio::test]
    async fn acknowledged_registration_is_visible_in_agent_catalog_and_dns() {
        let node = Node::start().await;
        node.register(json!({
            "Name": "web", "ID": "w1", "Tags": ["a"], "Port": 80, "Meta": {"k": "v"},
            "Address": "10.0.0.1", "Check": {"TTL": "60s", "Status": "passing"},
        }))
        .await;

        assert_eq!(node.eligible_count("web"), 1);

        let weights = json!({"Passing": 1, "Warning": 1});
        let tagged = json!({"Address": "10.0.0.1", "Port": 80});
        assert_eq!(
            node.get("/v1/agent/services").await.json(),
            json!({"w1": {
                "ID": "w1", "Service": "web", "Tags": ["a"], "Meta": {"k": "v"}, "Port": 80,
                "Address": "10.0.0.1", "Weights": weights, "Datacenter": "dc1", "EnableTagOverride": false,
                "TaggedAddresses": {"lan_ipv4": tagged, "wan_ipv4": tagged},
            }})
        );
        assert_eq!(
            node.get("/v1/agent/checks").await.json(),
            json!({"service:w1": {
                "Node": "n1", "CheckID": "service:w1", "Name": "Service 'web' check",
                "Status": "passing", "Notes": "", "Output": "", "ServiceID": "w1",
                "ServiceName": "web", "ServiceTags": ["a"], "Type": "ttl", "Definition": {},
                "Interval": "", "Timeout": "", "ExposedPort": 0,
                "CreateIndex": 0, "ModifyIndex": 0,
            }})
        );

        let health = node.get("/v1/health/service/web").await.json();
        assert_eq!(health[0]["Service"]["ID"], "w1");
        let checks = health[0]["Checks"].as_array().unwrap();
        let ids: Vec<_> = checks.iter().map(|check| &check["CheckID"]).collect();
        assert_eq!(ids, ["serfHealth", "service:w1"]);
    }

    #[tokio::test]
    async fn node_is_in_catalog_and_consul_service_is_not_a_local_service() {
        let node = Node::start().await;
        let entry = node.get("/v1/catalog/node/n1").await.json();
        assert_eq!(
            entry["Node"]["TaggedAddresses"],
            json!({"lan": "127.0.0.1", "lan_ipv4": "127.0.0.1", "wan": "127.0.0.1", "wan_ipv4": "127.0.0.1"})
        );
        assert_eq!(entry["Node"]["Meta"], json!({"consul-network-segment": ""}));
        assert_eq!(entry["Services"]["consul"]["Port"], 8300);
        assert_eq!(entry["Services"]["consul"]["Meta"]["raft_version"], "3");

        assert_eq!(node.get("/v1/agent/services").await.text(), "{}");
        assert_eq!(node.get("/v1/agent/checks").await.text(), "{}");

        let text = r#"service id "consul" is managed by the servers and cannot be registered"#;
        assert_rejected(&node, "/v1/agent/service/register", r#"{"Name":"consul"}"#, 400, text)
            .await;
    }

    #[tokio::test]
    async fn service_without_address_omits_tagged_addresses() {
        let node = Node::start().await;
        node.register(json!({"name": "db", "tags": null})).await;
        assert_eq!(
            node.get("/v1/agent/services").await.json()["db"],
            json!({
                "ID": "db", "Service": "db", "Tags": [], "Meta": {}, "Port": 0, "Address": "",
                "Weights": {"Passing": 1, "Warning": 1}, "Datacenter": "dc1", "EnableTagOverride": false,
            })
        );
    }

    #[tokio::test]
    async fn reregistration_keeps_checks_unless_replace_is_requested() {
        let node = Node::start().await;
        let body = |check_id: &str| {
            let check = json!({"CheckID": check_id, "TTL": "60s", "Status": "passing"});
            json!({"Name": "web", "Check": check})
        };
        let path = "/v1/agent/service/register?replace-existing-checks";
        // Returns the IDs of the agent's checks, and asserts that the catalog has as many.
        let check_ids = async || {
            let checks = node.get("/v1/agent/checks").await.json();
            let catalog = node.get("/v1/health/checks/web").await.json();
            let local: Vec<_> = checks.as_object().unwrap().keys().cloned().collect();
            assert_eq!(catalog.as_array().unwrap().len(), local.len());
            local
        };

        node.register(body("a")).await;
        node.put_ok(&format!("{path}=false"), &body("b").to_string()).await;
        // A value that is not a boolean counts as false.
        node.put_ok(&format!("{path}=junk"), &body("c").to_string()).await;
        assert_eq!(check_ids().await, ["a", "b", "c"]);

        // Without a value, `replace-existing-checks` counts as true.
        node.put_ok(path, &body("b").to_string()).await;
        assert_eq!(check_ids().await, ["b"]);

        node.put_ok(&format!("{path}=true"), &body("d").to_string()).await;
        assert_eq!(check_ids().await, ["d"]);
    }

    #[tokio::test]
    async fn deregistration_removes_service_and_its_checks() {
        let node = Node::start().await;
        let check = json!({"TTL": "60s", "Status": "passing"});
        node.register(json!({"Name": "web", "ID": "scope/web 1", "Check": check})).await;

        node.put_ok("/v1/agent/service/deregister/scope%2Fweb%201", "").await;
        assert_eq!(node.eligible_count("web"), 0);
        assert_eq!(node.get("/v1/agent/checks").await.text(), "{}");
        assert_eq!(node.get("/v1/health/service/web").await.text(), "[]");

        // The slash need not be escaped. This path names the same instance, which is now gone.
        let path = "/v1/agent/service/deregister/scope/web%201";
        let text = r#"Unknown service ID "scope/web 1". Ensure that the service ID is passed, not the service name."#;
        assert_rejected(&node, path, "", 404, text).await;
        let path = "/v1/agent/service/deregister/";
        assert_rejected(&node, path, "", 400, "ServiceID missing").await;
    }

    #[tokio::test]
    async fn bad_registrations_change_nothing() {
        let node = Node::start().await;
        node.register(json!({"Name": "web", "Check": {"TTL": "60s"}})).await;
        let scripts_disabled = "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true";
        for (body, status, text) in [
            (json!({}), 400, "Missing service name"),
            (json!({"Name": "web", "Address": "0.0.0.0"}), 400, "Invalid service address"),
            (
                json!({"Name": "web", "Port": 65536}),
                400,
                "Request decode failed: field Port: expected an integer of 0 to 65535, got 65536",
            ),
            (
                json!({"Name": "web", "Datacenter": "dc1"}),
                400,
                "Request decode failed: json: unknown field \"Datacenter\"",
            ),
            (
                json!({"Name": "web", "Check": {"Args": ["/bin/true"], "Interval": "10s"}}),
                500,
                scripts_disabled,
            ),
        ] {
            let body = body.to_string();
            assert_rejected(&node, "/v1/agent/service/register", &body, status, text).await;
        }
    }

    #[tokio::test]
    async fn service_lookup_returns_content_hash_and_blocks_on_it() {
        let node = Node::start().await;
        node.register(json!({"Name": "web", "ID": "a/b", "Port": 80})).await;

        let first = node.get("/v1/agent/service/a/b").await;
        let hash = first.header("X-Consul-ContentHash").unwrap().to_owned();
        assert_eq!(first.json()["ContentHash"], hash);
        assert_eq!(hash.len(), 16);
        assert_eq!(first.header("X-Consul-Index"), None);

        // A query with an outdated hash returns immediately. A query with the current hash blocks
        // until a change or the timeout.
        let with_stale_hash = node.get("/v1/agent/service/a%2Fb?hash=0&wait=60s").await;
        assert_eq!(with_stale_hash.header("X-Consul-ContentHash"), Some(&*hash));
        let path = format!("/v1/agent/service/a/b?hash={hash}&wait=1ms");
        let timed_out = node.get(&path).await;
        assert_eq!(timed_out.header("X-Consul-ContentHash"), Some(&*hash));

        let path = format!("/v1/agent/service/a/b?hash={hash}&wait=60s");
        let waiting = node.get(&path);
        let change = async {
            // A change to another service must not wake the query.
            node.register(json!({"Name": "other"})).await;
            node.register(json!({"Name": "web", "ID": "a/b", "Port": 81})).await;
        };
        let (changed, ()) = tokio::join!(waiting, change);
        assert_eq!(changed.json()["Port"], 81);

        let missing = node.get("/v1/agent/service/nope").await;
        assert_eq!((missing.status, &*missing.text()), (404, "unknown service ID: nope"));
    }
}

mod checks {
    use super::*;

    async fn status_and_output(node: &Node, id: &str) -> (String, String) {
        let checks = node.get("/v1/agent/checks").await.json();
        let field = |name: &str| checks[id][name].as_str().unwrap().to_owned();
        (field("Status"), field("Output"))
    }

    #[tokio::test]
    async fn ttl_updates_affect_dns_immediately() {
        let node = Node::start().await;
        node.register(json!({"Name": "web", "Check": {"TTL": "60s"}})).await;
        // A check that is registered without a status starts as critical.
        assert_eq!(node.eligible_count("web"), 0);

        for (path, status, eligible) in [
            ("pass/service:web?note=up", "passing", 1),
            ("fail/service:web?note=up", "critical", 0),
            ("warn/service:web?note=up", "warning", 1),
        ] {
            node.put_ok(&format!("/v1/agent/check/{path}"), "").await;
            assert_eq!(node.eligible_count("web"), eligible, "{path}");
            let expected = (status.to_owned(), "up".to_owned());
            assert_eq!(status_and_output(&node, "service:web").await, expected);
            let health = node.get("/v1/health/checks/web").await.json();
            assert_eq!(health[0]["Status"], status);
        }

        let body = json!({"status": "critical", "output": "x".repeat(6000)}).to_string();
        node.put_ok("/v1/agent/check/update/service:web", &body).await;
        let capped = format!("{} ... (captured 4096 of 6000 bytes)", "x".repeat(4096));
        assert_eq!(status_and_output(&node, "service:web").await, ("critical".to_owned(), capped));
        assert_eq!(node.eligible_count("web"), 0);
    }

    #[tokio::test]
    async fn expired_ttl_removes_service_from_dns_then_deregisters_it() {
        let node = Node::start().await;
        node.register(json!({"Name": "web", "Check": {
            "TTL": "100ms", "Status": "passing", "DeregisterCriticalServiceAfter": "300ms",
        }}))
        .await;
        node.put_ok("/v1/agent/check/pass/service:web?note=hi", "").await;

        eventually(async || node.eligible_count("web") == 0).await;
        let text = "TTL expired (last output before timeout follows): hi";
        let expected = ("critical".to_owned(), text.to_owned());
        assert_eq!(status_and_output(&node, "service:web").await, expected);

        eventually(async || node.get("/v1/agent/services").await.text() == "{}").await;
        eventually(async || node.get("/v1/catalog/service/web").await.text() == "[]").await;
    }

    #[tokio::test]
    async fn http_and_tcp_checks_start_with_their_registered_status() {
        let node = Node::start().await;
        // With such a long interval, neither check runs during the test.
        node.register(json!({"Name": "web", "Checks": [
            {"HTTP": "http://127.0.0.1:1/", "Interval": "1000h", "Status": "passing"},
            {"TCP": "127.0.0.1:1", "Interval": "1000h", "Status": "warning"},
        ]}))
        .await;

        let (http_status, _) = status_and_output(&node, "service:web:1").await;
        assert_eq!(http_status, "passing");
        let (tcp_status, _) = status_and_output(&node, "service:web:2").await;
        assert_eq!(tcp_status, "warning");
        let checks = node.get("/v1/agent/checks").await.json();
        assert_eq!(checks["service:web:1"]["Type"], "http");
        assert_eq!(node.eligible_count("web"), 1);
    }

    #[tokio::test]
    async fn checks_can_be_registered_and_deregistered_separately() {
        let node = Node::start().await;
        node.register(json!({"Name": "web"})).await;

        let body =
            json!({"name": "load", "id": "c/1", "ttl": "60s", "service_id": "web", "notes": "n"});
        node.put_ok("/v1/agent/check/register", &body.to_string()).await;
        assert_eq!(node.eligible_count("web"), 0);

        node.put_ok("/v1/agent/check/pass/c%2F1", "").await;
        assert_eq!(node.eligible_count("web"), 1);

        node.put_ok("/v1/agent/check/deregister/c/1", "").await;
        assert_eq!(node.get("/v1/health/checks/web").await.text(), "[]");

        let path = "/v1/agent/check/deregister/c/1";
        let text =
            r#"Unknown check ID "c/1". Ensure that the check ID is passed, not the check name."#;
        assert_rejected(&node, path, "", 404, text).await;
        assert_rejected(&node, "/v1/agent/check/deregister/", "", 400, "CheckID missing").await;

        let body = r#"{"Name":"a","TTL":"1s","ServiceID":"nope"}"#;

        let text = r#"ServiceID "nope" does not exist"#;
        assert_rejected(&node, "/v1/agent/check/register", body, 400, text).await;
    }

    /// These status codes matter because Spring Cloud Consul re-registers its service only if a TTL
    /// update returns 404 or 500.
    #[tokio::test]
    async fn ttl_update_returns_404_for_unknown_check_and_500_for_non_ttl_check() {
        let node = Node::start().await;
        node.register(json!({"Name": "web", "Check": {"TCP": "127.0.0.1:1", "Interval": "1000h"}}))
            .await;
        let text =
            r#"Unknown check ID "nope". Ensure that the check ID is passed, not the check name."#;
        assert_rejected(&node, "/v1/agent/check/pass/nope", "", 404, text).await;

        let text = r#"CheckID "service:web" does not have associated TTL"#;
        assert_rejected(&node, "/v1/agent/check/pass/service:web", "", 500, text).await;

        let path = "/v1/agent/check/update/service:web";
        let text = "Invalid check status: 'bogus'";
        assert_rejected(&node, path, r#"{"Status":"bogus"}"#, 400, text).await;
    }
}

mod maintenance {
    use super::*;

    #[tokio::test]
    async fn service_in_maintenance_is_excluded_from_dns() {
        let node = Node::start().await;
        node.register(json!({"Name": "web"})).await;

        let path = "/v1/agent/service/maintenance/web";
        node.put_ok(&format!("{path}?enable=true&reason=deploy"), "").await;
        assert_eq!(node.eligible_count("web"), 0);
        let checks = node.get("/v1/health/checks/web").await.json();
        assert_eq!(checks[0]["Name"], "Service Maintenance Mode");
        assert_eq!(checks[0]["Notes"], "deploy");
        assert_eq!(checks[0]["Type"], "maintenance");

        node.put_ok(&format!("{path}?enable=false"), "").await;
        assert_eq!(node.eligible_count("web"), 1);

        assert_rejected(&node, path, "", 400, "Missing value for enable").await;
        let text = r#"Invalid value for enable: "q""#;
        assert_rejected(&node, &format!("{path}?enable=q"), "", 400, text).await;

        let path = "/v1/agent/service/maintenance/nope?enable=true";
        let text = r#"No service registered with ID "nope""#;
        assert_rejected(&node, path, "", 404, text).await;
        let path = "/v1/agent/service/maintenance/?enable=true";
        assert_rejected(&node, path, "", 400, "Missing service ID").await;
    }

    #[tokio::test]
    async fn node_maintenance_excludes_all_services_including_consul() {
        let node = Node::start().await;
        node.register(json!({"Name": "web"})).await;

        node.put_ok("/v1/agent/maintenance?enable=true", "").await;
        assert_eq!((node.eligible_count("web"), node.eligible_count("consul")), (0, 0));
        let checks = node.get("/v1/health/node/n1").await.json();
        assert_eq!(checks[0]["CheckID"], "_node_maintenance");
        let notes = "Maintenance mode is enabled for this node, but no reason was provided. This is a default message.";
        assert_eq!(checks[0]["Notes"], notes);

        node.put_ok("/v1/agent/maintenance?enable=false", "").await;
        assert_eq!((node.eligible_count("web"), node.eligible_count("consul")), (1, 1));
    }
}

mod health {
    use super::*;

    #[tokio::test]
    async fn http_status_reflects_service_health() {
        let node = Node::start().await;
        for id in ["w1", "w2"] {
            let check = json!({"TTL": "60s", "Status": "passing"});
            node.register(json!({"Name": "web", "ID": id, "Check": check})).await;
        }

        for (verb, status, aggregated) in
            [("pass", 200, "passing"), ("warn", 429, "warning"), ("fail", 503, "critical")]
        {
            node.put_ok(&format!("/v1/agent/check/{verb}/service:w1"), "").await;

            let by_id = node.get("/v1/agent/health/service/id/w1").await;
            assert_eq!(by_id.status, status);
            assert_eq!(by_id.json()["AggregatedStatus"], aggregated);
            assert_eq!(by_id.header("X-Consul-Reason"), Some(aggregated));

            let by_name = node.get("/v1/agent/health/service/name/WEB").await;
            assert_eq!(by_name.status, status, "the least healthy instance determines the status");
            assert_eq!(by_name.json().as_array().unwrap().len(), 2);

            let text = node.get("/v1/agent/health/service/id/w1?format=text").await;
            assert_eq!((text.status, &*text.text()), (status, aggregated));
            assert_eq!(text.header("Content-Type"), Some("text/plain"));
        }

        node.put_ok("/v1/agent/service/maintenance/w1?enable=true", "").await;
        let reply = node.get("/v1/agent/health/service/id/w1").await;
        assert_eq!(reply.status, 503);
        assert_eq!(reply.json()["AggregatedStatus"], "maintenance");
        assert_eq!(node.get("/v1/agent/health/service/id/w2").await.status, 200);
    }

    #[tokio::test]
    async fn checks_are_shown_without_service_tags_and_check_type() {
        let node = Node::start().await;
        node.register(json!({"Name": "web", "Check": {"TTL": "60s"}})).await;

        let reply = node.get("/v1/agent/health/service/id/web").await.json();
        let check = &reply["Checks"][0];
        assert_eq!(check["ServiceTags"], Value::Null);
        assert_eq!(check["Type"], "");
        assert_eq!(check["Definition"]["Interval"], "0s");
        assert_eq!(check["Definition"]["HTTP"], "");
        assert_eq!(check["Definition"]["Header"], Value::Null);
        assert_eq!(reply["Service"]["ID"], "web");
    }

    #[tokio::test]
    async fn unknown_services_are_404() {
        let node = Node::start().await;
        let by_id = node.get("/v1/agent/health/service/id/nope").await;
        let empty = r#"{"AggregatedStatus":"critical","Service":null,"Checks":null}"#;
        assert_eq!((by_id.status, &*by_id.text()), (404, empty));

        let by_name = node.get("/v1/agent/health/service/name/nope").await;
        assert_eq!((by_name.status, &*by_name.text()), (404, "[]"));

        let path = "/v1/agent/health/service/id/nope";
        let accept = [("Accept", "text/plain")];
        let text = request(node.address, "GET", path, &accept, "").await;
        assert_eq!((text.status, &*text.text()), (404, "ServiceId nope not found"));

        let missing = node.get("/v1/agent/health/service/id/").await;
        assert_eq!((missing.status, &*missing.text()), (400, "Bad request: Missing serviceID"));
    }
}

mod agent_info {
    use super::*;

    #[tokio::test]
    async fn the_agent_describes_itself() {
        let node = Node::start().await;
        node.register(json!({"Name": "web", "Check": {"TTL": "60s"}})).await;

        let reply = node.get("/v1/agent/self").await;

        assert_eq!(reply.header("X-Consul-Index"), None);
        let agent = reply.json();
        assert_eq!(agent["Config"]["Datacenter"], "dc1");
        assert_eq!(agent["Config"]["NodeName"], "n1");
        assert_eq!(agent["Config"]["Server"], true);
        // Nomad only places jobs with services on nodes that report version 1.8.0 or later.
        assert_eq!(agent["Config"]["Version"], "2.1.0");
        assert_eq!(agent["Member"]["Name"], "n1");
        assert_eq!(agent["Meta"], json!({"consul-network-segment": ""}));
        // A network coordinate has eight dimensions.
        assert_eq!(agent["Coord"]["Vec"].as_array().unwrap().len(), 8);
        assert_eq!(agent["Stats"]["consul"]["server"], "true");
        assert_eq!(
            agent["Stats"]["agent"],
            json!({"check_monitors": "0", "check_ttls": "1", "checks": "1", "services": "1"})
        );
    }

    #[tokio::test]
    async fn check_monitors_statistic_counts_checks_that_the_agent_runs() {
        let node = Node::start().await;
        node.register(json!({"Name": "web", "Check": {"TCP": "127.0.0.1:1", "Interval": "1h"}}))
            .await;
        let reply = node.get("/v1/agent/self").await.json();
        assert_eq!(reply["Stats"]["agent"]["check_monitors"], "1");
    }

    #[tokio::test]
    async fn members_are_listed_by_pool() {
        let node = Node::start().await;
        // In the expected member, the `Status` 1 means alive.
        let members = node.get("/v1/agent/members?segment=_all").await.json();
        assert_eq!(
            members,
            json!([{
                "Name": "n1", "Addr": "127.0.0.1", "Port": 8301, "Tags": {"role": "consul"},
                "Status": 1, "ProtocolMin": 1, "ProtocolMax": 5, "ProtocolCur": 2,
                "DelegateMin": 2, "DelegateMax": 5, "DelegateCur": 4,
            }])
        );

        let wan = node.get("/v1/agent/members?wan=1").await.json();
        assert_eq!(wan[0]["Name"], "n1.dc1");

        let reply = node.get("/v1/agent/members?segment=red").await;
        let text = "Network segments are not supported: no segment is named \"red\"";
        assert_eq!((reply.status, reply.text().as_str()), (400, text));
    }

    #[tokio::test]
    async fn failed_leave_reports_the_reason() {
        let node = Node::start().await;
        let reply = node.put("/v1/agent/leave", "").await;
        let text = "this node is in no pool";
        assert_eq!((reply.status, reply.text().as_str()), (500, text));
    }

    #[tokio::test]
    async fn invalid_keyring_request_is_rejected_before_querying_members() {
        let node = Node::start().await;
        let path = "/v1/operator/keyring";
        let range_error =
            "Bad request: Invalid relay-factor: Relay factor must be in range: [0, 5]";
        let reply = node.get(&format!("{path}?relay-factor=6")).await;
        assert_eq!((reply.status, reply.text().as_str()), (400, range_error));

        for (body, text) in [
            ("", "Request decode failed: EOF"),
            (r#"{"Key": "AAAA"}"#, "Bad request: key has 3 bytes, it must have 16, 24 or 32"),
            (r#"{"Key": "zz!"}"#, "Bad request: key is not base64 text"),
        ] {
            for method in ["POST", "PUT", "DELETE"] {
                let reply = request(node.address, method, path, &[], body).await;
                assert_eq!((reply.status, reply.text().as_str()), (400, text), "{method}");
            }
        }

        let reply = request(node.address, "PATCH", path, &[], "").await;
        let allow = "OPTIONS,GET,POST,PUT,DELETE";
        assert_eq!((reply.status, reply.header("Allow")), (405, Some(allow)));
    }

    #[tokio::test]
    async fn wrong_method_returns_405_with_allow_header() {
        let node = Node::start().await;
        let reply = node.get("/v1/agent/service/register").await;
        assert_eq!((reply.status, reply.header("Allow")), (405, Some("OPTIONS,PUT")));
        let reply = node.put("/v1/agent/services", "").await;
        assert_eq!((reply.status, reply.header("Allow")), (405, Some("OPTIONS,GET")));
        let reply = request(node.address, "HEAD", "/v1/agent/services", &[], "").await;
        assert_eq!((reply.status, reply.body.len()), (200, 0));
        assert_eq!(node.get("/v1/agent/bogus").await.status, 404);
    }
}
