//! Client agents that know no server: local endpoints work, and cluster endpoints explain why they
//! fail.

use serde_json::{Value, json};

use herald_dns_client::Answer;

use crate::support::agent::TestAgent;
use crate::support::http::{Reply, get, put};

const NO_SERVERS: &str = "No known Consul servers";

async fn start() -> TestAgent {
    TestAgent::with_config(r#"{"server": false}"#).await
}

/// Whether an endpoint sends `X-Consul-Index` and the leader headers.
#[derive(Clone, Copy)]
enum IndexHeaders {
    Present,
    Absent,
}

/// Asserts that `reply` is the 500 response of an agent that knows no server.
fn assert_no_servers(reply: &Reply, path: &str, index_headers: IndexHeaders) {
    assert_eq!((reply.status, reply.text().as_str()), (500, NO_SERVERS), "{path}");
    let content_type = "text/plain; charset=utf-8";
    assert_eq!(reply.header("Content-Type"), Some(content_type), "{path}");
    assert_eq!(reply.header("Vary"), Some("Accept-Encoding"), "{path}");
    assert_eq!(reply.header("Retry-After"), Some("1"), "{path}");

    for (name, value) in
        [("X-Consul-Index", "1"), ("X-Consul-Knownleader", "false"), ("X-Consul-Lastcontact", "0")]
    {
        let expected = match index_headers {
            IndexHeaders::Present => Some(value),
            IndexHeaders::Absent => None,
        };
        assert_eq!(reply.header(name), expected, "{path} {name}");
    }
}

mod http {
    use super::*;

    #[tokio::test]
    async fn cluster_endpoints_return_500_with_consuls_message() {
        let agent = start().await;
        for (path, index_headers) in [
            ("status/leader", IndexHeaders::Absent),
            ("status/peers", IndexHeaders::Absent),
            ("catalog/datacenters", IndexHeaders::Absent),
            ("catalog/nodes", IndexHeaders::Present),
            ("catalog/nodes?stale", IndexHeaders::Present),
            ("catalog/services", IndexHeaders::Present),
            ("catalog/service/web", IndexHeaders::Present),
            ("catalog/service/web?cached", IndexHeaders::Present),
            ("catalog/node/n1", IndexHeaders::Present),
            ("catalog/node-services/n1", IndexHeaders::Present),
            ("health/service/web", IndexHeaders::Present),
            ("health/service/web?index=5&wait=10s", IndexHeaders::Present),
            ("health/node/n1", IndexHeaders::Present),
            ("health/checks/web", IndexHeaders::Present),
            ("health/state/any", IndexHeaders::Present),
            ("prometheus/sd", IndexHeaders::Present),
            ("coordinate/datacenters", IndexHeaders::Absent),
            ("coordinate/nodes", IndexHeaders::Present),
            ("coordinate/node/n1", IndexHeaders::Present),
        ] {
            let reply = get(agent.http_address(), &format!("/v1/{path}")).await;
            assert_no_servers(&reply, path, index_headers);
        }

        for (path, body) in [
            ("catalog/register", json!({"Node": "x", "Address": "10.0.0.1"})),
            ("catalog/deregister", json!({"Node": "x"})),
            ("coordinate/update", json!({"Node": "x", "Coord": {"Vec": [0, 0, 0, 0, 0, 0, 0, 0]}})),
        ] {
            let path = format!("/v1/{path}");
            let reply = put(agent.http_address(), &path, &body.to_string()).await;
            assert_no_servers(&reply, &path, IndexHeaders::Absent);
        }
        agent.stop().await;
    }

    #[tokio::test]
    async fn invalid_requests_are_rejected_before_looking_for_servers() {
        let agent = start().await;
        for (path, status) in [
            ("health/service/web?index=x", 400),
            ("catalog/nodes?filter=%20", 400),
            ("catalog/service/", 400),
        ] {
            let reply = get(agent.http_address(), &format!("/v1/{path}")).await;
            assert_eq!(reply.status, status, "{path}");
        }
        agent.stop().await;
    }

    #[tokio::test]
    async fn local_endpoints_work_without_servers() {
        let agent = start().await;
        let address = agent.http_address();
        let check = json!({"TTL": "1h"});
        agent.register(json!({"Name": "web", "Port": 80, "Check": check})).await;
        let passed = put(address, "/v1/agent/check/pass/service:web", "").await;
        assert_eq!(passed.status, 200);

        let services = get(address, "/v1/agent/services").await.json();
        assert_eq!(services["web"]["Port"], 80);
        let checks = get(address, "/v1/agent/checks").await.json();
        assert_eq!(checks["service:web"]["Status"], "passing");
        let health = get(address, "/v1/agent/health/service/name/web").await;
        assert_eq!(health.status, 200);

        let members = get(address, "/v1/agent/members").await.json();
        assert_eq!(members[0]["Tags"]["role"], "node");
        let agent_self = get(address, "/v1/agent/self").await.json();
        assert_eq!(agent_self["Config"]["Server"], false);
        // 1.5 is the error of a new network coordinate.
        assert_eq!(agent_self["Coord"]["Error"], 1.5);
        let stats = &agent_self["Stats"];
        let expected = json!({"acl": "disabled", "known_servers": "0", "server": "false"});
        assert_eq!(stats["consul"], expected);
        assert_eq!(stats["raft"], Value::Null);

        let deregistered = put(address, "/v1/agent/service/deregister/web", "").await;
        assert_eq!(deregistered.status, 200);
        assert_eq!(get(address, "/v1/agent/services").await.json(), json!({}));
        agent.stop().await;
    }

    #[tokio::test]
    async fn client_agent_runs_no_server_components() {
        let agent = start().await;
        let metrics = get(agent.http_address(), "/v1/agent/metrics?format=prometheus").await.text();
        // These metrics belong to components that only servers run.
        for prefix in ["herald_raft_", "herald_catalog_", "herald_directory_"] {
            assert!(!metrics.contains(prefix), "{prefix}");
        }
        assert!(metrics.contains("herald_local_sync_failures"));
        agent.stop().await;
    }
}

mod dns {
    use std::time::Duration;

    use herald_dns_client::dig;

    use super::*;
    use herald_testkit::Directory;

    /// What a response says besides its answer records.
    #[derive(Debug, PartialEq, Eq)]
    struct Summary {
        rcode: String,
        authority_count: usize,
        extended_errors: Vec<u16>,
    }

    fn summary(answer: &Answer) -> Summary {
        let message = &answer.message;
        let errors = message.edns.iter().flat_map(dig::extended_errors);
        Summary {
            rcode: dig::mnemonic(answer.code()),
            authority_count: message.authorities.len(),
            extended_errors: errors.map(|(code, _)| code).collect(),
        }
    }

    #[tokio::test]
    async fn queries_for_catalog_names_wait_and_then_fail_as_not_ready() {
        let agent = start().await;
        agent.register(json!({"Name": "web", "Port": 80})).await;
        for question in [
            "web.service.consul SRV",
            "n1.node.consul A",
            "ns.consul A",
            "1.0.0.127.in-addr.arpa PTR",
        ] {
            let answer = agent.query(question).await;
            // Extended DNS Error 14 is "Not Ready".
            let expected = Summary {
                rcode: "SERVFAIL".to_owned(),
                authority_count: 0,
                extended_errors: vec![14],
            };
            assert_eq!(summary(&answer), expected, "{question}");
            // The agent waits before it fails the query, because a server may appear in the
            // meantime and resolvers cache failures.
            assert!(answer.elapsed > Duration::from_millis(500), "{question}");
        }
        agent.stop().await;
    }

    #[tokio::test]
    async fn names_that_need_no_catalog_are_answered() {
        let directory = Directory::new();
        directory.write(
            "corp.example.zone",
            "$TTL 60\n@ IN SOA ns.corp.example. admin.corp.example. 1 3600 600 86400 60\n\
             @ IN NS ns.corp.example.\nns IN A 192.0.2.1\nmail IN A 192.0.2.25\n",
        );
        let content = json!({"server": false, "zones_dir": directory.0});
        let agent = TestAgent::with_config(&content.to_string()).await;

        let soa = agent.query("consul SOA").await;
        assert_eq!(summary(&soa).rcode, "NOERROR");
        assert_eq!(soa.data().len(), 1);
        assert_eq!(agent.query("mail.corp.example A").await.data(), ["192.0.2.25"]);
        // `0a000001` is 10.0.0.1 in hexadecimal.
        assert_eq!(agent.query("0a000001.addr.consul A").await.data(), ["10.0.0.1"]);

        // These names exist but have no such records, so the response has only an SOA record in its
        // authority section.
        for question in ["consul A", "consul NS", "service.consul A"] {
            let answer = agent.query(question).await;
            let expected = Summary {
                rcode: "NOERROR".to_owned(),
                authority_count: 1,
                extended_errors: Vec::new(),
            };
            assert_eq!(summary(&answer), expected);
        }

        let missing = agent.query("web.service.consul.consul A").await;
        assert_eq!(summary(&missing).rcode, "NXDOMAIN");
        // Only a server knows which datacenters there are.
        let remote = agent.query("web.service.dc9.consul A").await;
        assert_eq!(summary(&remote).rcode, "SERVFAIL");
        agent.stop().await;
    }

    #[tokio::test]
    async fn explain_endpoint_reports_that_no_server_has_been_reached() {
        let agent = start().await;
        let path = "/v1/dns/explain?name=web.service.consul";
        let explanation = get(agent.http_address(), path).await.json();
        // `Rule` is the form of the name, here a service lookup.
        assert_eq!(explanation["Rule"], "service");
        assert!(explanation["Meaning"].as_str().unwrap().starts_with("not known"));
        // The third entry of `Answers` is the answer over TCP.
        assert_eq!(explanation["Answers"][2]["Status"], "SERVFAIL");
        let note = explanation["Notes"][0].as_str().unwrap();
        assert!(note.contains("until a server has been reached"), "{note}");
        agent.stop().await;
    }
}
