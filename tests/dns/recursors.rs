//! Forwarding of names outside herald's zones. The recursor is another agent with static zones, or
//! a socket that never responds.

use std::fmt::Write as _;
use std::net::{SocketAddr, UdpSocket};

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use herald_dns_client::{Answer, Question, send_query};
use herald_testkit::Directory;
use herald_types::Transport;

use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::eventually;
use crate::support::http::{get, request};

/// The records with which each of the recursor's zones begins. They set the TTL to 300 s.
const APEX: &str = "$TTL 300\n@ SOA ns.example. host.example. 1 1 1 1 60\n@ NS ns.example.\n";
/// The metric that counts the lookups that the cache has answered.
const CACHE_HITS: &str = r#"recursor_lookups_total{outcome="cached"}"#;

/// Starts a name server for the zone `example.` and the reverse zone of 192.0.2.0/24. Both `www`
/// and `brief` resolve to `address`; `brief` has a TTL of 0, so it is never cached.
async fn recursor(address: &str) -> TestAgent {
    let mut zone = format!("{APEX}www A {address}\nalias CNAME www\nbrief 0 A {address}\n");
    for host in 0..200 {
        writeln!(zone, "many A 10.1.0.{host}").unwrap();
    }
    for host in 0..3 {
        writeln!(zone, "*.few A 10.2.0.{host}").unwrap();
    }
    zone += "*.one A 10.3.0.1\n*.alias CNAME www\n";

    let zones = Directory::new();
    zones.write("example.zone", &zone);
    zones.write("2.0.192.in-addr.arpa.zone", &format!("{APEX}7 PTR www.example.\n"));
    TestAgent::with_config(&json!({"zones_dir": zones.0}).to_string()).await
}

/// Binds a socket that never responds, and returns it with its address.
fn silent() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

async fn agent_with_recursors(recursors: &[SocketAddr], dns_config: Value) -> TestAgent {
    let config = json!({"recursors": recursors, "dns_config": dns_config});
    let agent = TestAgent::with_config(&config.to_string()).await;
    agent.register(json!({"Name": "web", "Address": "10.0.0.1"})).await;
    agent
}

/// Returns the sum of all Prometheus samples whose line contains `metric`.
async fn metric_sum(agent: &TestAgent, metric: &str) -> u64 {
    let text = get(agent.http_address(), "/v1/agent/metrics?format=prometheus").await.text();
    let mut sum = 0;
    for line in text.lines() {
        if !line.starts_with('#') && line.contains(metric) {
            let (_, value) = line.rsplit_once(' ').unwrap();
            sum += value.parse::<u64>().unwrap();
        }
    }
    sum
}

/// Creates a prepared query with the same name as its service.
async fn prepare_query(agent: &TestAgent, service: &str) {
    let body = json!({"Name": service, "Service": {"Service": service}}).to_string();
    assert_eq!(request(agent.http_address(), "POST", "/v1/query", &[], &body).await.status, 200);
}

/// Parses `question`, such as `www.example A`, into a query without EDNS.
fn plain(question: &str) -> Question {
    question.parse().unwrap()
}

/// Returns the record types in the answer section, in order.
fn types(answer: &Answer) -> Vec<RecordType> {
    answer.message.answers.iter().map(hickory_proto::rr::Record::record_type).collect()
}

#[tokio::test]
async fn positive_and_negative_answers_are_relayed_then_cached() {
    let upstream = recursor("192.0.2.7").await;
    let agent = agent_with_recursors(&[upstream.dns()], json!({})).await;

    for transport in [Transport::Udp, Transport::Tcp] {
        for (question, code, data) in [
            ("wWw.example A", ResponseCode::NoError, &["192.0.2.7"][..]),
            ("alias.example A", ResponseCode::NoError, &["192.0.2.7"]),
            ("www.example AAAA", ResponseCode::NoError, &[]),
            ("none.example A", ResponseCode::NXDomain, &[]),
            ("7.2.0.192.in-addr.arpa PTR", ResponseCode::NoError, &["www.example."]),
            ("8.2.0.192.in-addr.arpa PTR", ResponseCode::NXDomain, &[]),
        ] {
            let answer = agent.query_over(transport, plain(question)).await;

            assert_eq!(answer.code(), code, "{answer}");
            assert_eq!(answer.data(), data, "{answer}");
            // Only a negative answer has an SOA record.
            assert_eq!(answer.has_soa(), data.is_empty(), "{answer}");
            let message = &answer.message;
            assert!(message.recursion_available);
            assert!(!message.authoritative);
            assert!(message.edns.is_none());
            let echoed_name = message.queries[0].name.to_ascii();
            assert!(question.starts_with(echoed_name.trim_end_matches('.')));
        }
    }

    // The six TCP queries were answered from the cache that the UDP queries had filled.
    assert_eq!(metric_sum(&agent, CACHE_HITS).await, 6);

    // Once the recursor is gone, only answers with a nonzero TTL remain available.
    assert_eq!(agent.query("brief.example A").await.data(), ["192.0.2.7"]);
    upstream.stop().await;
    assert_eq!(agent.query("www.example A").await.data(), ["192.0.2.7"]);
    let failed = agent.query("brief.example A").await;
    assert_eq!(failed.code(), ResponseCode::ServFail);
    assert!(failed.message.recursion_available && failed.message.edns.is_some());
    agent.stop().await;
}

/// Builds a query for the A records of `name`. The bits of `flags`, from the lowest, turn on RD,
/// AD, CD, EDNS and DO.
fn query_with_flags(name: &str, flags: u8) -> Message {
    let is_set = |bit: u8| flags & (1 << bit) != 0;
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    query.metadata.recursion_desired = is_set(0);
    query.metadata.authentic_data = is_set(1);
    query.metadata.checking_disabled = is_set(2);
    if is_set(3) {
        query.edns.insert(Edns::new()).set_dnssec_ok(is_set(4));
    }
    query
}

/// Sends `query` on a connected socket, and returns the response with its answers sorted.
async fn exchange(socket: &tokio::net::UdpSocket, query: &Message) -> Message {
    socket.send(&query.to_vec().unwrap()).await.unwrap();
    let mut buffer = [0; 4_096];
    let length = tokio::time::timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    let mut response = Message::from_vec(&buffer[..length]).unwrap();
    response.answers.sort();
    response
}

#[tokio::test]
async fn worker_answers_a_cached_name_as_the_slow_path_did() {
    let upstream = recursor("192.0.2.7").await;
    let agent = agent_with_recursors(&[upstream.dns()], json!({})).await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(agent.dns()).await.unwrap();

    // Try every combination of the five flags.
    for flags in 0..32 {
        for suffix in ["oNe.Example", "alias.example", "few.example", "none.example"] {
            // Each name is new, so its first answer comes from the slow path, the pool of tasks
            // that queries recursors. A worker thread then gives the second answer directly from
            // the cache.
            let query = query_with_flags(&format!("n{flags}.{suffix}."), flags);

            let first = exchange(&socket, &query).await;
            let cached = exchange(&socket, &query).await;

            assert_eq!(first, cached, "{query}");
            // The comparison of two messages ignores the letter case of names and the TTL of
            // records, so check these separately.
            assert_eq!(first.queries[0].name.to_ascii(), cached.queries[0].name.to_ascii());
            for record in first.all_sections().chain(cached.all_sections()) {
                assert!((1..=300).contains(&record.ttl));
            }
        }
    }
    // Each of the 32 × 4 names was answered from the cache once.
    assert_eq!(metric_sum(&agent, CACHE_HITS).await, 128);

    // The cached addresses are rotated, so each of the three eventually comes first.
    let mut first_addresses = std::collections::BTreeSet::new();
    eventually(async || {
        let answer = agent.query("a.few.example A").await;
        first_addresses.insert(answer.message.answers[0].data.ip_addr());
        first_addresses.len() == 3
    })
    .await;
    upstream.stop().await;
    agent.stop().await;
}

#[tokio::test]
async fn catalog_names_and_zone_transfers_never_reach_a_recursor() {
    let (socket, address) = silent();
    let agent = agent_with_recursors(&[address], json!({})).await;

    assert_eq!(agent.query("none.service.consul A").await.code(), ResponseCode::NXDomain);
    assert_eq!(agent.query("1.0.0.10.in-addr.arpa PTR").await.data(), ["web.service.dc1.consul."]);
    for question in ["example AXFR", "7.2.0.192.in-addr.arpa AXFR"] {
        let answer = agent.query_over(Transport::Tcp, plain(question)).await;
        assert_eq!(answer.code(), ResponseCode::Refused);
    }

    // The recursor has received nothing.
    socket.set_nonblocking(true).unwrap();
    assert!(socket.recv(&mut [0; 512]).is_err());
    agent.stop().await;
}

#[tokio::test]
async fn long_answer_is_truncated_over_udp_and_complete_over_tcp() {
    let upstream = recursor("192.0.2.7").await;
    let agent = agent_with_recursors(&[upstream.dns()], json!({})).await;

    for (question, max_bytes) in
        [(plain("many.example A"), 512), (plain("many.example A").with_edns(1232), 1232)]
    {
        let answer = agent.query_over(Transport::Udp, question).await;
        assert!(answer.message.truncation);
        assert!(answer.bytes <= max_bytes);
        assert!(answer.data().len() > 10);
        // The response has EDNS only if the query had it.
        assert_eq!(answer.message.edns.is_some(), max_bytes > 512);
    }

    assert_eq!(agent.query_over(Transport::Tcp, plain("many.example A")).await.data().len(), 200);
    let cached = metric_sum(&agent, CACHE_HITS).await;
    assert_eq!(cached, 0, "long responses are not cached");
    agent.stop().await;
    upstream.stop().await;
}

#[tokio::test]
async fn query_fails_over_from_silent_and_refusing_recursors() {
    let (_socket, dead) = silent();
    // An agent without recursors refuses external names.
    let refusing = TestAgent::start().await;
    let upstream = recursor("192.0.2.7").await;
    let recursors = [dead, refusing.dns(), upstream.dns()];
    let agent = agent_with_recursors(&recursors, json!({"recursor_timeout": "1s"})).await;

    for _ in 0..3 {
        let answer = agent.query_over(Transport::Tcp, plain("brief.example A")).await;
        assert_eq!(answer.data(), ["192.0.2.7"]);
    }

    // Only the first of the three queries has waited for the silent recursor.
    let timeouts = metric_sum(&agent, "recursor_timeouts_total").await;
    assert_eq!(timeouts, 1, "the unresponsive recursor is demoted");
    for agent in [agent, refusing, upstream] {
        agent.stop().await;
    }
}

#[tokio::test]
async fn strategy_decides_which_recursor_is_tried_first() {
    let first = recursor("192.0.2.1").await;
    let second = recursor("192.0.2.2").await;
    for (strategy, recursors_used) in [("sequential", 1), ("random", 2)] {
        let config = json!({"recursor_strategy": strategy});
        let agent = agent_with_recursors(&[first.dns(), second.dns()], config).await;

        // `brief` is never cached, so each answer shows which recursor was asked.
        let mut answered = std::collections::BTreeSet::new();
        for _ in 0..40 {
            answered.extend(agent.query("brief.example A").await.data());
        }

        assert_eq!(answered.len(), recursors_used, "{strategy}: {answered:?}");
        assert!(answered.contains("192.0.2.1"), "{strategy}: {answered:?}");
        agent.stop().await;
    }
    first.stop().await;
    second.stop().await;
}

#[tokio::test]
async fn cname_to_an_external_name_includes_its_address() {
    let upstream = recursor("192.0.2.7").await;
    for compression in [json!({}), json!({"disable_compression": true})] {
        let agent = agent_with_recursors(&[upstream.dns()], compression).await;
        for (name, host) in
            [("db", "alias.example"), ("lost", "none.example"), ("inner", "web.service.consul")]
        {
            agent.register(json!({"Name": name, "Address": host})).await;
        }
        prepare_query(&agent, "db").await;

        for question in ["db.service.consul A", "db.query.consul A"] {
            let answer = agent.query(question).await;
            assert_eq!(types(&answer), [RecordType::CNAME, RecordType::CNAME, RecordType::A]);
            assert!(answer.data() == ["192.0.2.7"] && answer.message.authoritative);
        }
        let lost = agent.query("lost.service.consul A").await;
        assert_eq!((lost.code(), types(&lost)), (ResponseCode::NXDomain, vec![RecordType::CNAME]));
        assert_eq!(agent.query("inner.service.consul A").await.data(), ["10.0.0.1"]);
        agent.stop().await;
    }
    upstream.stop().await;
}

#[tokio::test]
async fn queries_waiting_for_a_dead_recursor_are_bounded_and_do_not_block_local_names() {
    let (_socket, dead) = silent();
    let agent = agent_with_recursors(&[dead], json!({"recursor_timeout": "60s"})).await;
    prepare_query(&agent, "web").await;

    // Query more external names than may wait for a recursor at once. Then query two local names: a
    // service, which is answered directly, and a prepared query, which is resolved asynchronously,
    // as forwarded names are.
    let names = (0..1_500).map(|number| format!("n{number}.example."));
    let local_names = ["web.service.consul.", "web.query.consul."].map(str::to_owned);
    let mut stream = tokio::net::TcpStream::connect(agent.dns()).await.unwrap();
    for name in names.chain(local_names) {
        let mut message = Message::query();
        message.add_query(Query::query(name.parse().unwrap(), RecordType::A));
        let bytes = message.to_vec().unwrap();
        let length = u16::try_from(bytes.len()).unwrap().to_be_bytes();
        stream.write_all(&[&length[..], &bytes].concat()).await.unwrap();
    }

    // 256 queries may wait for the recursor. The other external names must fail immediately, and
    // both local names must be answered.
    let mut answered = 0;
    let mut failed = 0;
    while answered < 2 || failed < 1_500 - 256 {
        let length = tokio::time::timeout(TIMEOUT, stream.read_u16()).await.unwrap().unwrap();
        let mut bytes = vec![0; length.into()];
        stream.read_exact(&mut bytes).await.unwrap();
        match Message::from_vec(&bytes).unwrap().response_code {
            ResponseCode::NoError => answered += 1,
            _ => failed += 1,
        }
    }
    assert_eq!(agent.query("web.query.consul A").await.data(), ["10.0.0.1"]);
    agent.stop().await;
}

#[tokio::test]
async fn client_agent_uses_recursors_before_joining_and_forwards_reverse_names_after_joining() {
    let upstream = recursor("192.0.2.7").await;
    let config = json!({"server": false, "recursors": [upstream.dns()]}).to_string();
    let client = TestAgent::try_named("c1", &config).await.unwrap();
    assert_eq!(client.query("www.example A").await.data(), ["192.0.2.7"]);

    // The client agent must ask a server whether an address is in the catalog before it forwards a
    // reverse name. The agent that acts as the recursor is also a server, so join it.
    client.put(&format!("/v1/agent/join/{}", upstream.lan()), Value::Null).await;
    eventually(async || {
        client.query("7.2.0.192.in-addr.arpa PTR").await.data() == ["www.example."]
    })
    .await;
    let answer = client.query_over(Transport::Tcp, plain("8.2.0.192.in-addr.arpa PTR")).await;
    assert!(answer.code() == ResponseCode::NXDomain && !answer.message.authoritative);
    client.stop().await;
    upstream.stop().await;
}

#[tokio::test]
async fn recursors_can_be_added_changed_and_removed_by_a_reload() {
    let first = recursor("192.0.2.1").await;
    let second = recursor("192.0.2.2").await;
    let directory = Directory::new();
    directory.write("c.json", "{}");
    let agent = TestAgent::with_config_dir(&directory).await;

    // Without recursors, the agent refuses the query and returns no data.
    for (recursors, data) in
        [(vec![first.dns()], "192.0.2.1"), (vec![second.dns()], "192.0.2.2"), (vec![], "")]
    {
        directory.write("c.json", &json!({"recursors": recursors}).to_string());
        agent.put("/v1/agent/reload", Value::Null).await;
        let answer = send_query(agent.dns(), Transport::Udp, &plain("www.example A"), TIMEOUT)
            .await
            .unwrap();
        assert_eq!(answer.data().concat(), data);
        assert_eq!(answer.code() == ResponseCode::Refused, data.is_empty());
    }
    for agent in [agent, first, second] {
        agent.stop().await;
    }
}

#[tokio::test]
async fn reverse_zone_names_are_forwarded_unless_configured_as_local() {
    let upstream = recursor("192.0.2.7").await;
    let config = json!({"reverse_zones": ["10.in-addr.arpa"]});
    let agent = agent_with_recursors(&[upstream.dns()], config).await;

    let answer = agent.query("2.0.192.in-addr.arpa NS").await;
    assert_eq!(answer.data(), ["ns.example."]);
    for (question, is_local) in [
        ("2.0.192.in-addr.arpa SOA", false),
        ("2.0.192.in-addr.arpa DS", false),
        ("in-addr.arpa SOA", false),
        ("arpa DNSKEY", false),
        ("1.0.0.2.ip6.arpa NS", false),
        // The DS record of a zone belongs to its parent zone, which is not local.
        ("10.in-addr.arpa DS", false),
        ("10.in-addr.arpa SOA", true),
        ("0.10.in-addr.arpa NS", true),
    ] {
        let answer = agent.query(question).await;
        assert_eq!(answer.code(), ResponseCode::NoError, "{answer}");
        assert_eq!(answer.message.authoritative, is_local, "{answer}");
    }
    agent.stop().await;
    upstream.stop().await;
}
