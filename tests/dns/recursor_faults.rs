//! Recursors that are unresponsive, outdated or inconsistent, and the cache in front of them.
//!
//! `scripted` starts a fake recursor that responds with the result of a closure, or not at all for
//! `None`. `delayed` does the same after a delay.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, OpCode, ResponseCode};
use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::opt::EdnsOption;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use herald_dns_client::{Answer, Question, dig, send_pipelined, send_query};
use herald_testkit::Directory;
use herald_types::Transport;

use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::cluster::{TestCluster, wait_until};
use crate::support::loopback;
use crate::support::recursor::{
    DAY, addresses, delayed, empty, name_starts_with, nxdomain, query, receive, scripted, send,
};

/// The address that `internal_recursor` returns. `public_recursor` returns NXDOMAIN instead, so a
/// test can tell from the answer which of the two was used.
const INTERNAL_ADDRESS: [&str; 1] = ["10.0.0.1"];

async fn agent_with_recursors(recursors: &[SocketAddr], dns_config: Value) -> TestAgent {
    let config = json!({"recursors": recursors, "dns_config": dns_config});
    TestAgent::with_config(&config.to_string()).await
}

/// Starts a recursor that resolves every name to `INTERNAL_ADDRESS`.
async fn internal_recursor() -> SocketAddr {
    scripted(|query| Some(addresses(query, &INTERNAL_ADDRESS))).await
}

/// Starts a recursor that returns NXDOMAIN for every name.
async fn public_recursor() -> SocketAddr {
    scripted(|query| Some(nxdomain(query))).await
}

/// Starts a recursor that returns NXDOMAIN until the returned flag is set, and `INTERNAL_ADDRESS`
/// afterwards.
async fn switchable_recursor() -> (SocketAddr, Arc<AtomicBool>) {
    let exists = Arc::new(AtomicBool::new(false));
    let shared_exists = Arc::clone(&exists);
    let respond = move |query: &Message| {
        Some(if shared_exists.load(Relaxed) {
            addresses(query, &INTERNAL_ADDRESS)
        } else {
            nxdomain(query)
        })
    };
    (scripted(respond).await, exists)
}

/// Parses `question`, such as `db.example A`, into a query without EDNS.
fn plain(question: &str) -> Question {
    question.parse().unwrap()
}

/// Asserts that `answer` is NXDOMAIN, and returns the TTL of its SOA record.
fn negative_ttl(answer: &Answer) -> u32 {
    assert_eq!(answer.code(), ResponseCode::NXDomain);
    answer.message.authorities[0].ttl
}

#[tokio::test]
async fn recursor_is_still_tried_first_after_one_timeout() {
    // The first recursor drops only the queries for `lost.example`.
    let first = scripted(|query| {
        (!name_starts_with(query, "lost.")).then(|| addresses(query, &INTERNAL_ADDRESS))
    })
    .await;
    let agent = agent_with_recursors(&[first, public_recursor().await], json!({})).await;

    let lost = agent.query_over(Transport::Tcp, plain("lost.example A")).await;
    // Only the first recursor returns this address, so the agent has still tried it first.
    assert_eq!(agent.query("db.example A").await.data(), INTERNAL_ADDRESS);
    assert_eq!(negative_ttl(&lost), 5, "NXDOMAIN from a fallback recursor has a short TTL");
    agent.stop().await;
}

#[tokio::test]
async fn lost_datagram_is_retransmitted() {
    let mut queried_names = BTreeSet::new();
    // This recursor drops the first query for each name.
    let lossy = scripted(move |query| {
        let is_first = queried_names.insert(query.queries[0].name.clone());
        (!is_first).then(|| addresses(query, &INTERNAL_ADDRESS))
    })
    .await;
    let agent = agent_with_recursors(&[lossy, public_recursor().await], json!({})).await;

    assert_eq!(agent.query("db.example A").await.data(), INTERNAL_ADDRESS);
    agent.stop().await;
}

#[tokio::test]
async fn unresponsive_recursor_is_probed_and_its_state_changes_are_logged() {
    let is_up = Arc::new(AtomicBool::new(false));
    let shared_is_up = Arc::clone(&is_up);
    let first = scripted(move |query| {
        shared_is_up.load(Relaxed).then(|| addresses(query, &INTERNAL_ADDRESS))
    })
    .await;
    let flags = [first, public_recursor().await].map(|address| format!("-recursor={address}"));
    let timeout = r#"-hcl=dns_config { recursor_timeout = "500ms" }"#;
    let cluster = TestCluster::start_with(1, &[&flags[0], &flags[1], timeout]).await;
    let agent = &cluster.servers[0];
    let dns = SocketAddr::from((agent.ip, 8_600));

    // This query times out at the first recursor. Its result does not matter.
    drop(send_query(dns, Transport::Tcp, &plain("a.example A"), TIMEOUT).await);
    wait_until(async || agent.log().contains(&format!("recursor {first} is not responding"))).await;

    is_up.store(true, Relaxed);
    wait_until(async || agent.log().contains(&format!("recursor {first} responds again"))).await;
    assert_eq!(agent.query("b.example A").await.data(), INTERNAL_ADDRESS);
}

#[tokio::test]
async fn closed_port_fails_over_without_waiting() {
    // Nothing listens on port 9 of this loopback address.
    let closed = SocketAddr::from((loopback(1), 9));
    for transport in [Transport::Udp, Transport::Tcp] {
        // The recursor timeout is longer than the test's DNS client waits, so the query succeeds
        // only if the failover is immediate.
        let recursors = [closed, internal_recursor().await];
        let agent = agent_with_recursors(&recursors, json!({"recursor_timeout": "60s"})).await;

        let answer = agent.query_over(transport, plain("db.example A")).await;

        assert_eq!(answer.data(), INTERNAL_ADDRESS);
        agent.stop().await;
    }
}

#[tokio::test]
async fn legacy_recursor_quirks_are_tolerated() {
    /// Turns a query and its correct response into what a faulty recursor sends, if anything.
    type Quirk = fn(&Message, Message) -> Option<Message>;

    fn reject_if_edns(query: &Message, answer: Message, code: ResponseCode) -> Message {
        match query.edns {
            Some(_) => Message::error_msg(query.id, OpCode::Query, code),
            None => answer,
        }
    }

    let quirks: [(&str, Quirk); 8] = [
        ("FORMERR to EDNS", |query, response| {
            Some(reject_if_edns(query, response, ResponseCode::FormErr))
        }),
        ("NOTIMP to EDNS", |query, response| {
            Some(reject_if_edns(query, response, ResponseCode::NotImp))
        }),
        ("SERVFAIL to EDNS", |query, response| {
            Some(reject_if_edns(query, response, ResponseCode::ServFail))
        }),
        ("two OPT records", |_, mut response| {
            if let Some(edns) = &response.edns {
                let second_opt = Record::from(edns);
                response.additionals.push(second_opt);
            }
            Some(response)
        }),
        ("drops EDNS", |query, response| query.edns.is_none().then_some(response)),
        ("drops AD", |query, response| (!query.authentic_data).then_some(response)),
        ("no question", |_, mut response| {
            response.queries.clear();
            Some(response)
        }),
        ("TC without TCP", |_, mut response| {
            response.metadata.truncation = true;
            Some(response)
        }),
    ];

    for (name, quirk) in quirks {
        let recursor =
            scripted(move |query| quirk(query, addresses(query, &INTERNAL_ADDRESS))).await;
        let agent = agent_with_recursors(&[recursor], json!({})).await;
        for question in [plain("a.example A"), plain("b.example A").with_edns(1232)] {
            let answer = agent.query_over(Transport::Udp, question).await;
            assert_eq!(answer.data(), INTERNAL_ADDRESS, "{name}");
        }
        agent.stop().await;
    }
}

#[tokio::test]
async fn tcp_client_reaches_a_tcp_only_recursor() {
    let listener = tokio::net::TcpListener::bind((loopback(1), 0)).await.unwrap();
    let recursors = [listener.local_addr().unwrap(), public_recursor().await];
    let agent = agent_with_recursors(&recursors, json!({})).await;
    herald_runtime::task::Tasks::new().spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            // To find out whether an unresponsive recursor is back, the agent sends the recursor
            // two probe queries. As soon as one probe is answered, the agent abandons the other. So
            // receiving and sending may fail here.
            if let Ok(query) = receive(&mut stream).await {
                drop(send(&mut stream, &addresses(&query, &INTERNAL_ADDRESS)).await);
            }
        }
    });

    let is_internal = async |question| {
        agent.query_over(Transport::Tcp, plain(question)).await.data() == INTERNAL_ADDRESS
    };
    assert!(is_internal("db.example A").await);

    // A UDP query makes the agent mark the TCP-only recursor as unresponsive. The agent must use
    // that recursor again later.
    agent.query("udp.example A").await;
    wait_until(async || is_internal("later.example A").await).await;
    agent.stop().await;
}

#[tokio::test]
async fn dnssec_query_is_not_retried_without_edns_after_servfail() {
    let recursor = scripted(|query| {
        Some(match query.edns {
            Some(_) => Message::error_msg(query.id, OpCode::Query, ResponseCode::ServFail),
            None => addresses(query, &INTERNAL_ADDRESS),
        })
    })
    .await;
    let agent = agent_with_recursors(&[recursor], json!({})).await;
    let mut validating = query("db.example.");
    validating.edns.insert(Edns::new()).set_dnssec_ok(true);

    let mut stream = TcpStream::connect(agent.dns()).await.unwrap();
    send(&mut stream, &validating).await.unwrap();
    let answer = receive(&mut stream).await.unwrap();

    assert_eq!(answer.response_code, ResponseCode::ServFail);
    agent.stop().await;
}

#[tokio::test]
async fn a_response_to_another_query_is_ignored() {
    let mut count = 0;
    // The recursor's responses alternate between having the wrong question name and having the
    // wrong message ID.
    let forged = scripted(move |query| {
        let mut response = addresses(query, &["192.0.2.66"]);
        count += 1;
        match count % 2 {
            0 => response.metadata.id = !query.id,
            _ => response.queries[0].name = "other.example.".parse().unwrap(),
        }
        Some(response)
    })
    .await;
    let agent = agent_with_recursors(&[forged], json!({"recursor_timeout": "300ms"})).await;

    assert_eq!(agent.query("db.example A").await.code(), ResponseCode::ServFail);
    agent.stop().await;
}

#[tokio::test]
async fn identical_queries_share_one_lookup() {
    let lookups = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&lookups);
    let recursor = delayed(Duration::from_millis(300), move |query| {
        counted.fetch_add(1, Relaxed);
        Some(addresses(query, &INTERNAL_ADDRESS))
    })
    .await;
    let agent = agent_with_recursors(&[recursor], json!({"recursor_timeout": "60s"})).await;

    // All these queries arrive while the recursor delays its first response.
    let questions = vec![plain("db.example A"); 20];
    let answers = send_pipelined(agent.dns(), &questions, TIMEOUT).await.unwrap();

    assert!(answers.iter().all(|response| response.data() == INTERNAL_ADDRESS));
    assert_eq!(lookups.load(Relaxed), 1);
    agent.stop().await;
}

#[tokio::test]
async fn a_recursor_may_be_a_host_name_or_a_template() {
    let port = internal_recursor().await.port();
    let template = r#"{{ GetAllInterfaces | include "network" "127.0.0.0/8" | attr "address" }}"#;
    for host in ["localhost", template] {
        let config = json!({"recursors": [format!("{host}:{port}")]});
        let agent = TestAgent::with_config(&config.to_string()).await;
        assert_eq!(agent.query("db.example A").await.data(), INTERNAL_ADDRESS);
        agent.stop().await;
    }
}

#[tokio::test]
async fn cached_ttls_are_capped() {
    // The recursor's TTLs are one day. By default, the agent caps a positive TTL at one hour and a
    // negative TTL at 30 s. A cap of 48 h leaves the positive TTL as it is.
    let limits = json!({"recursor_max_ttl": "48h", "recursor_max_negative_ttl": "7s"});
    for (config, expected_positive_ttl, expected_negative_ttl) in
        [(json!({}), 3_600, 30), (limits, DAY, 7)]
    {
        let (recursor, exists) = switchable_recursor().await;
        let agent = agent_with_recursors(&[recursor], config).await;

        // Query over TCP, where the client never retries. A retry would be answered from the cache,
        // possibly with a lower TTL.
        let nxdomain_answer = agent.query_over(Transport::Tcp, plain("a.example A")).await;
        assert_eq!(negative_ttl(&nxdomain_answer), expected_negative_ttl);

        exists.store(true, Relaxed);
        let found = agent.query_over(Transport::Tcp, plain("b.example A")).await;
        assert_eq!(found.message.answers[0].ttl, expected_positive_ttl);
        agent.stop().await;
    }
}

#[tokio::test]
async fn a_reload_empties_the_cache() {
    let (recursor, exists) = switchable_recursor().await;
    let directory = Directory::new();
    directory.write("c.json", &json!({"recursors": [recursor]}).to_string());
    let agent = TestAgent::with_config_dir(&directory).await;

    // Cache the NXDOMAIN response, and then let the name exist.
    agent.query("db.example A").await;
    exists.store(true, Relaxed);
    assert_eq!(agent.query("db.example A").await.code(), ResponseCode::NXDomain);

    agent.put("/v1/agent/reload", Value::Null).await;
    assert_eq!(agent.query("db.example A").await.data(), INTERNAL_ADDRESS);
    agent.stop().await;
}

#[tokio::test]
async fn the_cache_can_be_turned_off() {
    let (recursor, exists) = switchable_recursor().await;
    let agent = agent_with_recursors(&[recursor], json!({"recursor_cache_entries": 0})).await;
    agent.query_over(Transport::Tcp, plain("db.example A")).await;
    exists.store(true, Relaxed);

    let answer = agent.query_over(Transport::Tcp, plain("db.example A")).await;

    assert_eq!(answer.data(), INTERNAL_ADDRESS);
    agent.stop().await;
}

#[tokio::test]
async fn cached_addresses_are_rotated() {
    let recursor = scripted(|query| Some(addresses(query, &["10.0.0.1", "10.0.0.2"]))).await;
    let agent = agent_with_recursors(&[recursor], json!({})).await;

    let mut first_addresses = BTreeSet::new();
    // Query often enough that each of the two addresses comes first at least once.
    for _ in 0..40 {
        let answer = agent.query("db.example A").await;
        first_addresses.insert(answer.message.answers[0].data.to_string());
    }

    assert_eq!(first_addresses.len(), 2);
    agent.stop().await;
}

#[tokio::test]
async fn extended_error_from_a_recursor_is_forwarded() {
    let recursor = scripted(|query| {
        let mut response = if name_starts_with(query, "bogus.") {
            empty(query, ResponseCode::ServFail)
        } else {
            nxdomain(query)
        };
        // Option 15 is an Extended DNS Error, here with code 6 and the text "why".
        let error = EdnsOption::Unknown(15, b"\0\x06why".to_vec());
        response.edns.as_mut()?.options_mut().insert(error);
        Some(response)
    })
    .await;
    let agent = agent_with_recursors(&[recursor], json!({})).await;
    agent.register(json!({"Name": "db", "Address": "bogus.example"})).await;

    // The second query for `blocked.example` is answered from the cache.
    for name in ["bogus.example", "blocked.example", "blocked.example", "db.service.consul"] {
        let answer = agent.query(&format!("{name} A")).await;
        let errors = dig::extended_errors(answer.message.edns.as_ref().unwrap());
        assert_eq!(errors, [(6, "why".to_owned())], "{name}");
    }
    agent.stop().await;
}
