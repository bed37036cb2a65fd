//! Limits on UDP answers to public addresses. `tests/e2e/test_resolvers.py` tests the rate limit
//! again behind real resolvers.

use std::fmt::Write as _;

use hickory_proto::op::{Edns, Message, Query};
use hickory_proto::rr::RecordType;
use serde_json::json;
use tokio::net::UdpSocket;

use herald_dns_client::send_query;
use herald_testkit::Directory;
use herald_types::Transport;

use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::http::{get, put};
use crate::support::network::Network;

/// The number of addresses of each name.
const ADDRESSES: usize = 100;
/// The size of an A record whose name is compressed.
const A_RECORD_BYTES: usize = 16;
/// One name for each of the two ways in which the agent answers. A worker thread answers the
/// service's name directly. It passes the name in the static zone to the slow path, a pool of
/// asynchronous tasks.
const NAMES: [&str; 2] = ["web.service.consul.", "www.example."];

/// Starts an agent with [`NAMES`], whose configuration is in `directory`.
async fn start(directory: &Directory) -> TestAgent {
    let mut zone = "$TTL 0\n@ SOA ns host 1 3600 600 86400 60\n@ NS ns\n".to_owned();
    let mut services = Vec::new();
    for number in 1..=ADDRESSES {
        let address = format!("10.0.0.{number}");
        writeln!(zone, "www A {address}").unwrap();
        services.push(json!({"id": address, "name": "web", "address": address}));
    }
    directory.write("example.zone", &zone);
    let config =
        json!({"services": services, "zones_dir": directory.0, "addresses": {"dns": "0.0.0.0"}});
    directory.write("agent.json", &config.to_string());
    let agent = TestAgent::with_config_dir(directory).await;

    crate::support::eventually(async || {
        count_addresses(&agent, "127.0.0.1", NAMES[0]).await == ADDRESSES
    })
    .await;
    agent
}

struct Response {
    message: Message,
    /// By how many bytes the response is longer than its query.
    extra_bytes: usize,
}

/// Queries the addresses of `name` from `source`, with an EDNS size of 4,096 bytes.
async fn ask(agent: &TestAgent, source: &str, name: &str) -> Response {
    let mut query = Message::query();
    query.add_query(Query::query(name.parse().unwrap(), RecordType::A));
    query.edns.insert(Edns::new()).set_max_payload(4_096);
    let encoded = query.to_vec().unwrap();
    let socket = UdpSocket::bind((source, 0)).await.unwrap();
    socket.send_to(&encoded, ("127.0.0.1", agent.dns().port())).await.unwrap();

    let mut buffer = vec![0; 4_096];
    let received = tokio::time::timeout(TIMEOUT, socket.recv(&mut buffer)).await;
    let length = received.expect("no answer is dropped").unwrap();
    let message = Message::from_vec(&buffer[..length]).unwrap();
    Response { message, extra_bytes: length - encoded.len() }
}

/// Returns how many addresses of `name` a client at `source` gets.
async fn count_addresses(agent: &TestAgent, source: &str, name: &str) -> usize {
    ask(agent, source, name).await.message.answers.len()
}

/// Sends 200 queries, and returns how many answers the rate limit has reduced to one address.
async fn count_limited(agent: &TestAgent, source: &str, name: &str) -> usize {
    let mut limited = 0;
    for _ in 0..200 {
        let Response { message, extra_bytes } = ask(agent, source, name).await;
        if message.answers.len() <= 1 {
            assert!(message.truncation);
            assert_eq!(message.answers.len(), 1);
            assert_eq!(extra_bytes, A_RECORD_BYTES);
            limited += 1;
        }
    }
    limited
}

async fn set_limit(agent: &TestAgent, directory: &Directory, limit: serde_json::Value) {
    directory.write("limit.json", &json!({"dns_config": {"rate_limit": limit}}).to_string());
    assert_eq!(put(agent.http_address(), "/v1/agent/reload", "").await.status, 200);
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn answers_over_the_rate_limit_are_truncated_and_none_is_dropped() {
    // While this network exists, the test can send from the addresses below. The agent takes
    // 198.51.100.7 and 203.0.113.7 for public clients, and 10.9.9.9 for a private one.
    let _network = Network::with_foreign_addresses("rate");
    let directory = Directory::new();
    let agent = start(&directory).await;
    set_limit(&agent, &directory, json!({"responses_per_second": 2})).await;

    let mut total = 0;
    for (source, name) in [("198.51.100.7", NAMES[0]), ("203.0.113.7", NAMES[1])] {
        let limited = count_limited(&agent, source, name).await;
        // Each network starts with its own burst of two full answers, so at most 198 of the 200 are
        // limited. A network gets two more full answers for each second that the queries take.
        assert!((100..=198).contains(&limited), "{name}: {limited}");
        total += limited;
        // Private addresses are exempt from the limit.
        assert_eq!(count_limited(&agent, "10.9.9.9", name).await, 0);
    }
    let metrics = get(agent.http_address(), "/v1/agent/metrics?format=prometheus").await;
    let line = format!("herald_dns_rate_limited_total{{transport=\"udp\"}} {total}\n");
    assert!(metrics.text().contains(&line), "{line}");

    // A connection to a local address comes from that address, and TCP has no limit.
    for _ in 0..10 {
        let server = ("198.51.100.7".parse::<std::net::IpAddr>().unwrap(), agent.dns().port());
        let question = "web.service.consul A".parse().unwrap();
        let answer = send_query(server.into(), Transport::Tcp, &question, TIMEOUT).await;
        assert_eq!(answer.unwrap().data().len(), ADDRESSES);
    }

    let limit = json!({"responses_per_second": 2, "exempt": ["198.51.100.0/24"]});
    set_limit(&agent, &directory, limit).await;
    assert_eq!(count_limited(&agent, "198.51.100.7", NAMES[0]).await, 0);
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn answers_to_other_networks_fit_1232_bytes_even_from_static_zones() {
    let _network = Network::with_foreign_addresses("size");
    let directory = Directory::new();
    let agent = start(&directory).await;

    for name in NAMES {
        assert_eq!(count_addresses(&agent, "127.0.0.1", name).await, ADDRESSES);
        let count = count_addresses(&agent, "198.51.100.7", name).await;
        // The client offers 4,096 bytes, but gets only the records that fit in 1,232 bytes.
        assert!((70..=1_232 / A_RECORD_BYTES).contains(&count), "{name}: {count}");
    }
    agent.stop().await;
}
