//! The query log, its live tail, and the callers of services. A caller is a client address that
//! queries a service's name. `tests/e2e/test_routing.py` tests dnstap.

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::{TcpStream, UdpSocket};

use herald_testkit::Directory;
use herald_types::Transport;

use super::client_agent::Pair;
use crate::cli::run_cli;
use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::eventually;
use crate::support::http::{get, request};

/// A stream of an agent's answers.
struct Tail(Lines<BufReader<TcpStream>>);

impl Tail {
    /// Opens a stream of the answers that match the URL query string `filter`. The stream has every
    /// answer that the agent gives after this function returns.
    async fn open(agent: &TestAgent, filter: &str) -> Self {
        let mut stream = TcpStream::connect(agent.http_address()).await.unwrap();
        // Use HTTP/1.0, so that the body is not chunked and can be read line by line.
        let request =
            format!("GET /v1/agent/dns/queries?{filter} HTTP/1.0\r\nHost: localhost\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut lines = BufReader::new(stream).lines();
        let status_line = lines.next_line().await.unwrap().unwrap();
        assert!(status_line.ends_with("200 OK"));
        // Skip the headers, which end with an empty line.
        while !lines.next_line().await.unwrap().unwrap().is_empty() {}
        Self(lines)
    }

    async fn next(&mut self) -> Value {
        let line = tokio::time::timeout(TIMEOUT, self.0.next_line()).await.unwrap();
        serde_json::from_str(&line.unwrap().unwrap()).unwrap()
    }
}

/// Sends a query for the A records of `labels` under `service.consul` from `source`, and waits for
/// its answer.
async fn ask_from(agent: &TestAgent, source: &str, labels: &[&[u8]]) {
    // The header has the ID 7, the RD flag and one question.
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in labels.iter().chain(&[&b"service"[..], b"consul", b""]) {
        query.push(label.len().try_into().unwrap());
        query.extend(*label);
    }
    // The type is A, and the class is IN.
    query.extend([0, 1, 0, 1]);

    let socket = UdpSocket::bind((source, 0)).await.unwrap();
    socket.send_to(&query, agent.dns()).await.unwrap();
    tokio::time::timeout(TIMEOUT, socket.recv(&mut [0; 512])).await.unwrap().unwrap();
}

/// Returns one line for each caller. It has the queried name, the caller's address, the node and
/// the services that the catalog has at that address, and the number of queries.
async fn callers(agent: &TestAgent, query: &str) -> Vec<String> {
    let list = get(agent.http_address(), &format!("/v1/dns/callers?{query}")).await.json();
    let mut rows = Vec::new();
    for caller in list["Callers"].as_array().unwrap() {
        // The setup polls from this address for names that may not exist yet.
        if caller["Client"] == "127.0.0.1" {
            continue;
        }
        let fields =
            ["Name", "Client", "Node", "Services", "Queries"].map(|key| caller[key].to_string());
        rows.push(fields.join(" ").replace('"', ""));
    }
    rows.sort();
    rows
}

#[tokio::test]
async fn tail_describes_the_answers_of_every_path() {
    let pair = Pair::alike(json!({})).await;
    pair.register("n2", "10.0.0.2", json!({"Service": "web"})).await;
    for agent in pair.both() {
        let mut tail = Tail::open(agent, "").await;
        // A client agent must fetch the service for the first query, so it answers that query on
        // its asynchronous slow path. It answers the other two from memory.
        for transport in [Transport::Udp, Transport::Udp, Transport::Tcp] {
            let answer =
                agent.query_over(transport, "WEB.service.consul SRV".parse().unwrap()).await;

            let mut line = tail.next().await;
            // These two fields vary between runs. `take` leaves null in their place.
            let time = line["Time"].take();
            let microseconds = line["Microseconds"].take();
            assert!(time.is_string(), "{time}");
            assert!(microseconds.is_u64(), "{microseconds}");
            let expected = json!({
                "Time": null, "Client": "127.0.0.1", "Transport": transport.to_string(),
                "Name": "web.service.consul", "Type": "SRV", "Status": "NOERROR", "Records": 1,
                "Bytes": answer.bytes, "Truncated": false, "Microseconds": null,
            });
            assert_eq!(line, expected);
        }
    }
    pair.stop().await;
}

#[tokio::test]
async fn each_tail_has_its_own_filter_and_names_are_escaped() {
    let agent = TestAgent::start_registered().await;
    // Each stream is paired with the first label of the first name that its filter matches.
    let mut tails = [
        (Tail::open(&agent, "name=CONSUL.*").await, "consul"),
        (Tail::open(&agent, "client=127.3.0.0/16").await, "b"),
        (
            Tail::open(&agent, "status=nxdomain&client=127.0.0.2").await,
            r"\027\0912j\010\046\034\255",
        ),
    ];

    ask_from(&agent, "127.0.0.1", &[b"a"]).await;
    ask_from(&agent, "127.0.0.2", &[b"consul"]).await;
    ask_from(&agent, "127.3.0.1", &[b"b"]).await;
    // This label has a terminal escape sequence, a line break, a dot, a quote and a non-ASCII byte.
    ask_from(&agent, "127.0.0.2", &[b"\x1b[2J\n.\"\xff"]).await;

    for (tail, label) in &mut tails {
        assert_eq!(tail.next().await["Name"], format!("{label}.service.consul"));
    }

    // Invalid filters are rejected.
    for filter in [
        "status=bad",
        "client=10.0.0.0/33",
        "status=a%0d%0aX-Injected:%201",
        &format!("name={}", "a".repeat(256)),
    ] {
        let path = format!("/v1/agent/dns/queries?{filter}");
        assert_eq!(get(agent.http_address(), &path).await.status, 400);
    }
    agent.stop().await;
}

#[tokio::test]
async fn query_log_is_sampled_and_survives_rotation() {
    let directory = Directory::new();
    let file = directory.0.join("queries.log");
    let config = json!({"dns_config": {"query_log": {"file": file, "sample": 5}}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    let count_logged = || {
        let log = std::fs::read_to_string(&file).unwrap_or_default();
        log.matches(r#""Name":"web.service.consul""#).count()
    };

    // The first round ends by renaming the file, so the agent must create a new one in the second.
    for _ in 0..2 {
        for _ in 0..20 {
            agent.query("web.service.consul A").await;
        }
        // One query in five is logged.
        eventually(async || count_logged() == 4).await;
        std::fs::rename(&file, directory.0.join("queries.log.1")).unwrap();
    }
    agent.stop().await;

    // An agent does not start if it cannot create the file.
    let config = json!({"dns_config": {"query_log": {"file": directory.0.join("missing/log")}}});
    let error = TestAgent::try_with_config(&config.to_string()).await.err().unwrap().to_string();
    assert!(error.contains("dns_config.query_log.file"), "{error}");
}

#[tokio::test]
async fn callers_are_added_up_across_agents_and_named() {
    let pair = Pair::alike(json!({"callers": {"enabled": true, "report_interval": "100ms"}})).await;
    pair.register("n2", "10.0.0.2", json!({"Service": "web", "Tags": ["v1"]})).await;
    pair.register("shop-1", "127.4.0.1", json!({"Service": "shop"})).await;
    pair.register("docker-1", "10.0.0.3", json!({"Service": "cart", "Address": "127.4.0.2"})).await;

    for agent in pair.both() {
        ask_from(agent, "127.4.0.1", &[b"web"]).await;
        ask_from(agent, "127.4.0.1", &[b"v1", b"WEB"]).await;
        ask_from(agent, "127.4.0.1", &[b"wbe"]).await;
        ask_from(agent, "127.4.0.1", &[b"cart"]).await;
    }
    ask_from(&pair.client, "127.4.0.2", &[b"_web", b"_tcp"]).await;

    for agent in pair.both() {
        // `shop-1` has queried `web` twice at each of the two agents, once with a tag.
        let expected = ["web 127.4.0.1 shop-1 [shop] 4", "web 127.4.0.2 docker-1 [cart] 1"];
        eventually(async || callers(agent, "service=web").await == expected).await;
        eventually(async || {
            callers(agent, "missing").await == ["wbe.service.consul 127.4.0.1 shop-1 [shop] 2"]
        })
        .await;
    }

    let out = run_cli(&pair.client, "dns callers web").await.out;
    assert!(out.contains("shop-1"), "{out}");
    // The queries for `cart` have no row, because the command asks only about `web`.
    assert!(!out.contains("cart  127"), "{out}");
    assert!(out.contains("Counted by 2 of 2 agents"), "{out}");
    pair.stop().await;
}

#[tokio::test]
async fn flood_of_missing_names_displaces_no_caller() {
    let config = json!({"dns_config": {"callers": {"enabled": true, "max_entries": 16}}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    agent.wait_until_registered().await;

    ask_from(&agent, "127.4.0.1", &[b"consul"]).await;
    for number in 0..200 {
        ask_from(&agent, "127.4.0.1", &[number.to_string().as_bytes()]).await;
    }

    eventually(async || {
        callers(&agent, "service=consul").await == ["consul 127.4.0.1 n1 [consul] 1"]
    })
    .await;
    assert!(!run_cli(&agent, "dns callers").await.out.contains("Callers may be missing"));

    // More callers of an existing service than `max_entries` do fill the table.
    for number in 0..40 {
        ask_from(&agent, &format!("127.5.0.{number}"), &[b"consul"]).await;
    }
    eventually(async || {
        run_cli(&agent, "dns callers").await.out.contains("Callers may be missing")
    })
    .await;
    assert!((1..=16).contains(&callers(&agent, "missing").await.len()));
    agent.stop().await;
}

#[tokio::test]
async fn callers_are_those_of_the_agents_whose_log_the_token_may_read() {
    let acl = json!({
        "enabled": true, "default_policy": "deny", "down_policy": "allow",
        "tokens": {"initial_management": "root", "default": "root"},
    });
    let dns_config = json!({"callers": {"enabled": true, "report_interval": "100ms"}});
    let config = json!({"acl": acl, "dns_config": dns_config});
    let pair = Pair::with_configs(config.clone(), config).await;
    pair.register("shop-1", "127.4.0.1", json!({"Service": "shop"})).await;

    let policy = json!({"Name": "own", "Rules": r#"agent "c1" { policy = "read" }"#});
    pair.server.put("/v1/acl/policy", policy).await;
    let secret = "5d0c7a52-3d1e-4b86-9c47-2e8b6a1d0f93";
    let token = json!({"SecretID": secret, "Policies": [{"Name": "own"}]});
    pair.server.put("/v1/acl/token", token).await;

    for agent in pair.both() {
        ask_from(agent, "127.4.0.1", &[b"shop"]).await;
    }

    eventually(async || {
        callers(&pair.client, "service=shop").await == ["shop 127.4.0.1 shop-1 [shop] 2"]
    })
    .await;

    // The token may read the log of the client agent, but not that of the server, so only one query
    // counts. It may not read the catalog either, so the caller's node and services are empty.
    let visible = callers(&pair.client, &format!("service=shop&token={secret}")).await;
    assert_eq!(visible, ["shop 127.4.0.1  [] 1"]);
    let graph = async |token: &str| {
        get(pair.client.http_address(), &format!("/v1/dns/callers?graph&token={token}"))
            .await
            .text()
    };
    assert!(graph("root").await.contains("shop") && !graph(secret).await.contains("shop"));
    let headers = [("X-Consul-Token", secret)];
    let refused = request(pair.server.http_address(), "GET", "/v1/dns/callers", &headers, "").await;
    assert_eq!(refused.status, 403);
    pair.stop().await;
}

#[tokio::test]
async fn callers_are_counted_by_default_and_a_reload_switches_that() {
    let directory = Directory::new();
    directory.write("c.json", "{}");
    let agent = TestAgent::with_config_dir(&directory).await;
    agent.wait_until_registered().await;

    for (settings, agents, queries) in
        [(json!({}), 1, 1), (json!({"enabled": false}), 0, 1), (json!({}), 1, 2)]
    {
        directory.write("c.json", &json!({"dns_config": {"callers": settings}}).to_string());
        agent.put("/v1/agent/reload", Value::Null).await;

        ask_from(&agent, "127.4.0.1", &[b"consul"]).await;

        let expected = [format!("consul 127.4.0.1 n1 [consul] {queries}")];
        eventually(async || callers(&agent, "service=consul").await == expected).await;
        assert_eq!(get(agent.http_address(), "/v1/dns/callers").await.json()["Agents"], agents);
    }
    agent.stop().await;
}
