//! DNS on a client agent: the records for a name are fetched from a server once, then served from
//! memory.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};

use herald_dns_client::{Answer, dig};
use herald_runtime::clock;

use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::{get, put};

// The Extended DNS Error codes (RFC 8914) that these tests expect.
const OTHER_ERROR: u16 = 0;
const STALE_ANSWER: u16 = 3;
const NOT_READY: u16 = 14;
const NO_REACHABLE_AUTHORITY: u16 = 22;

/// A server `n1` and a client agent `c1` in the same gossip pool.
pub(super) struct Pair {
    pub(super) server: TestAgent,
    pub(super) client: TestAgent,
}

impl Pair {
    async fn start() -> Self {
        Self::with_dns_config(json!({})).await
    }

    /// Starts both agents. `dns_config` applies only to the client.
    async fn with_dns_config(dns_config: Value) -> Self {
        Self::with_configs(json!({}), json!({"dns_config": dns_config})).await
    }

    /// Starts both agents with the same `dns_config`.
    pub(super) async fn alike(dns_config: Value) -> Self {
        let config = json!({"dns_config": dns_config});
        Self::with_configs(config.clone(), config).await
    }

    /// Starts each agent with its own configuration, and waits until the client has joined.
    pub(super) async fn with_configs(server_config: Value, mut client_config: Value) -> Self {
        let server = TestAgent::with_config(&server_config.to_string()).await;
        server.wait_until_registered().await;

        client_config["server"] = false.into();
        let content = client_config.to_string();
        let client = TestAgent::try_named("c1", &content).await.expect("the client agent starts");

        let path = format!("/v1/agent/join/{}", server.lan());
        let joined = put(client.http_address(), &path, "").await;
        assert_eq!(joined.status, 200, "{}", joined.text());
        // Wait until the client resolves its own node, which is the last step of joining.
        eventually(async || client.query("c1.node.consul A").await.data().len() == 1).await;
        Self { server, client }
    }

    pub(super) fn both(&self) -> [&TestAgent; 2] {
        [&self.server, &self.client]
    }

    /// Registers `service` in the server's catalog, on a node with this name and address.
    pub(super) async fn register(&self, node: &str, address: &str, service: Value) {
        let body = json!({"Node": node, "Address": address, "Service": service});
        self.server.register_in_catalog(body).await;
    }

    /// Queries the client and returns the sorted record data.
    async fn data(&self, question: &str) -> Vec<String> {
        let mut data = self.client.query(question).await.data();
        data.sort();
        data
    }

    async fn wait_for_records(&self, question: &str, expected: &[&str]) {
        eventually(async || self.data(question).await == expected).await;
    }

    /// Returns the value of one of the client's metrics.
    pub(super) async fn metric(&self, name: &str) -> f64 {
        let path = "/v1/agent/metrics?format=prometheus";
        let text = get(self.client.http_address(), path).await.text();
        let Some(value) = text.lines().find_map(|line| line.strip_prefix(name)) else {
            panic!("no {name} in {text}");
        };
        value.trim().parse().unwrap()
    }

    pub(super) async fn stop(self) {
        self.client.stop().await;
        self.server.stop().await;
    }
}

/// Returns the RCODE as text, such as `NXDOMAIN`.
fn code(answer: &Answer) -> String {
    dig::mnemonic(answer.code())
}

/// Returns the Extended DNS Error codes (RFC 8914) in `answer`.
fn errors(answer: &Answer) -> Vec<u16> {
    let errors = answer.message.edns.iter().flat_map(dig::extended_errors);
    errors.map(|(code, _)| code).collect()
}

#[tokio::test]
async fn client_answers_uncached_names_exactly_as_the_server_does() {
    let pair = Pair::start().await;
    let web = json!({"ID": "w1", "Service": "web", "Port": 80, "Tags": ["v1.0", "blue"]});
    pair.register("web1", "10.0.0.1", web).await;
    let web = json!({"ID": "w2", "Service": "web", "Port": 81, "Address": "10.1.0.2",
        "Tags": ["green"]});
    pair.register("web2", "10.0.0.2", web).await;
    let alias = json!({"Service": "alias", "Address": "web.service.consul"});
    pair.register("web2", "10.0.0.2", alias).await;
    let printer = json!({"Service": "printer", "Tags": ["ipp"], "Port": 631});
    pair.register("a.dotted", "10.0.0.3", printer).await;

    for question in [
        "alias.service.consul A",
        "web.service.consul A",
        "WEB.service.consul ANY",
        "web.service.dc1.consul SRV",
        "_web._tcp.service.consul SRV",
        "_printer._ipp.consul SRV",
        "v1.0.web.service.consul A",
        "0.web.service.consul A",
        "green.web.service.consul SRV",
        "none.web.service.consul A",
        "nothing.service.consul A",
        "_nothing._tcp.service.consul SRV",
        "_tcp.service.consul A",
        "_ipp.service.consul A",
        "web1.node.consul A",
        "WEB2.node.dc1.consul A",
        "web1.node.consul TXT",
        "a.dotted.node.consul A",
        "nothing.node.consul A",
        "1.0.0.10.in-addr.arpa PTR",
        "2.0.1.10.in-addr.arpa PTR",
        "9.9.9.10.in-addr.arpa PTR",
        "10.in-addr.arpa PTR",
        "0a000001.addr.consul A",
        "web.connect.consul A",
        "web.service.dc9.consul A",
        "ns.consul A",
        "consul SOA",
        "consul NS",
        "consul.service.consul SRV",
    ] {
        let expected = pair.server.query(question).await;
        let actual = pair.client.query(question).await;

        assert_eq!(code(&actual), code(&expected), "{question}");
        assert_eq!(errors(&actual), errors(&expected), "{question}");
        assert_eq!(
            actual.message.additionals.len(),
            expected.message.additionals.len(),
            "{question}"
        );
        assert_eq!(actual.has_soa(), expected.has_soa(), "{question}");
        if question.ends_with("SOA") {
            // The SOA serial is a timestamp, so compare only the record count.
            assert_eq!(actual.data().len(), expected.data().len(), "{question}");
        } else {
            assert_eq!(actual.data(), expected.data(), "{question}");
        }
    }
    pair.stop().await;
}

#[tokio::test]
async fn concurrent_first_queries_share_one_read() {
    let pair = Pair::start().await;
    pair.register("web1", "10.0.0.1", json!({"Service": "web"})).await;
    // This metric counts the reads that the client sends to a server to fill its cache.
    let before = pair.metric("herald_views_reads_total").await;

    let queries = (0..100).map(|_| pair.client.query("web.service.consul A"));
    for answer in join_all(queries).await {
        assert_eq!(answer.data(), ["10.0.0.1"]);
    }

    let after = pair.metric("herald_views_reads_total").await;
    // The 100 queries have caused exactly one read.
    assert!((after - before - 1.0).abs() < 0.1, "{before} {after}");
    pair.stop().await;
}

#[tokio::test]
async fn client_sees_changes_made_at_the_server() {
    let pair = Pair::start().await;
    let question = "web.service.consul A";
    assert_eq!(code(&pair.client.query(question).await), "NXDOMAIN");

    pair.register("web1", "10.0.0.1", json!({"Service": "web"})).await;
    pair.wait_for_records(question, &["10.0.0.1"]).await;
    pair.register("web2", "10.0.0.2", json!({"Service": "web"})).await;
    pair.wait_for_records(question, &["10.0.0.1", "10.0.0.2"]).await;

    let check = json!({"Node": "web1", "Address": "10.0.0.1",
        "Check": {"Name": "up", "ServiceID": "web", "Status": "critical"}});
    pair.server.register_in_catalog(check).await;
    pair.wait_for_records(question, &["10.0.0.2"]).await;

    let moved = json!({"Node": "web2", "Address": "10.0.0.3"});
    pair.server.register_in_catalog(moved).await;
    pair.wait_for_records(question, &["10.0.0.3"]).await;

    let deregistration = json!({"Node": "web2"});
    pair.server.put("/v1/catalog/deregister", deregistration).await;
    pair.wait_for_records(question, &[]).await;
    // The only remaining instance is critical, so the answer is empty and has an extended error.
    let answer = pair.client.query(question).await;
    assert_eq!((code(&answer).as_str(), errors(&answer)), ("NOERROR", vec![OTHER_ERROR]));

    pair.server.put("/v1/catalog/deregister", json!({"Node": "web1"})).await;
    eventually(async || code(&pair.client.query(question).await) == "NXDOMAIN").await;
    pair.stop().await;
}

#[tokio::test]
async fn cached_names_are_served_stale_without_servers() {
    let pair = Pair::start().await;
    pair.register("web1", "10.0.0.1", json!({"Service": "web", "Port": 80})).await;
    for question in ["web.service.consul A", "1.0.0.10.in-addr.arpa PTR", "web1.node.consul A"] {
        assert_eq!(pair.client.query(question).await.data().len(), 1, "{question}");
    }

    let Pair { server, client } = pair;
    server.stop().await;

    eventually(async || {
        let answer = client.query("web.service.consul A").await;
        assert_eq!(answer.data(), ["10.0.0.1"]);
        errors(&answer) == [STALE_ANSWER]
    })
    .await;
    for question in ["1.0.0.10.in-addr.arpa PTR", "web1.node.consul A", "web.service.consul SRV"] {
        let answer = client.query(question).await;
        assert_eq!((answer.data().len(), errors(&answer)), (1, vec![STALE_ANSWER]), "{question}");
    }

    // A name that was never cached may exist, so it must not be NXDOMAIN.
    for question in ["other.service.consul A", "other.node.consul A", "9.0.0.10.in-addr.arpa PTR"] {
        let answer = client.query(question).await;
        let actual = (code(&answer), errors(&answer));
        assert_eq!(actual, ("SERVFAIL".to_owned(), vec![NOT_READY]), "{question}");
    }
    client.stop().await;
}

#[tokio::test]
async fn flood_of_nonexistent_names_does_not_evict_an_existing_name() {
    let pair = Pair::start().await;
    pair.register("web1", "10.0.0.1", json!({"Service": "web"})).await;
    assert_eq!(pair.data("web.service.consul A").await, ["10.0.0.1"]);

    // Flood until there have been more NXDOMAIN responses than the negative cache holds. The agent
    // looks up at most 500 new names per second, so this takes a certain time rather than a certain
    // number of queries.
    let flood_size = 4_200;
    let start = clock::monotonic();
    let mut nxdomain_count = 0;
    let mut batch = 0;
    while nxdomain_count <= flood_size && start.elapsed() < Duration::from_secs(120) {
        let names: Vec<_> =
            (0..40).map(|number| format!("x{batch}-{number}.service.consul A")).collect();
        let answers = join_all(names.iter().map(|name| pair.client.query(name))).await;
        for answer in &answers {
            match code(answer).as_str() {
                "NXDOMAIN" => nxdomain_count += 1,
                // A name that exceeds the rate of lookups fails.
                other => assert_eq!(other, "SERVFAIL"),
            }
        }
        batch += 1;
    }
    assert!(nxdomain_count > flood_size, "{nxdomain_count}");

    assert_eq!(pair.data("web.service.consul A").await, ["10.0.0.1"]);
    // The negative cache (`herald_views_missing`) stays within its limit of 3,072 names, and the
    // flood added no cached copies of catalog data (`herald_views`). The space after `herald_views`
    // keeps it from matching metrics with longer names.
    assert!(pair.metric("herald_views_missing").await <= 3_072.0);
    assert!(pair.metric("herald_views ").await < 10.0);
    pair.stop().await;
}

#[tokio::test]
async fn every_answer_is_current_if_allow_stale_is_off() {
    let pair = Pair::with_dns_config(json!({"allow_stale": false})).await;
    for port in 1_000..1_030 {
        pair.register("web1", "10.0.0.1", json!({"Service": "web", "Port": port})).await;
        let answer = pair.client.query("web.service.consul SRV").await;
        assert_eq!((answer.ports(), errors(&answer)), (vec![port], vec![]));
    }

    let Pair { server, client } = pair;
    server.stop().await;
    let answer = client.query("web.service.consul SRV").await;
    let actual = (code(&answer), errors(&answer));
    assert_eq!(actual, ("SERVFAIL".to_owned(), vec![NO_REACHABLE_AUTHORITY]));
    client.stop().await;
}

#[tokio::test]
async fn explain_on_a_client_fetches_from_a_server() {
    let pair = Pair::start().await;
    pair.register("web1", "10.0.0.1", json!({"Service": "web"})).await;

    let path = "/v1/dns/explain?name=web.service.consul&type=A";
    let explained = get(pair.client.http_address(), path).await.json();
    assert_eq!(explained["Rule"], "service", "{explained}");
    // The second entry of `Answers` is the answer over UDP with EDNS.
    assert_eq!(explained["Answers"][1]["Status"], "NOERROR", "{explained}");
    let notes = explained["Notes"].to_string();
    assert!(notes.contains("client agent"), "{notes}");

    let path = "/v1/dns/explain?name=none.service.consul&type=A";
    let explained = get(pair.client.http_address(), path).await.json();
    assert_eq!(explained["Answers"][1]["Status"], "NXDOMAIN", "{explained}");
    pair.stop().await;
}

#[tokio::test]
async fn negative_cache_entry_expires_quickly() {
    let pair = Pair::start().await;
    let question = "late.service.consul A";
    assert_eq!(code(&pair.client.query(question).await), "NXDOMAIN");

    pair.register("web1", "10.0.0.1", json!({"Service": "late"})).await;

    let wait_for_record = tokio::time::timeout(Duration::from_secs(8), async {
        while pair.data(question).await.is_empty() {
            tokio::task::yield_now().await;
        }
    });
    wait_for_record.await.expect("a negative result is cached for only a second");
    pair.stop().await;
}
