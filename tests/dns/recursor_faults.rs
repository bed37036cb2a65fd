//! Recursors that are unresponsive, outdated or inconsistent, and the cache in front of them.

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

use herald_client::dns::{Answer, Question, ask, ask_pipelined};
use herald_client::{Transport, dig};
use herald_testkit::Directory;

use crate::support::agent::{LIMIT, TestAgent};
use crate::support::cluster::{TestCluster, within};
use crate::support::loopback;
use crate::support::recursor::{
    DAY, addresses, asks, delayed, denial, empty, query, receive, scripted, send,
};

const INSIDE: [&str; 1] = ["10.0.0.1"];

async fn using(recursors: &[SocketAddr], dns_config: Value) -> TestAgent {
    TestAgent::with(&json!({"recursors": recursors, "dns_config": dns_config}).to_string()).await
}

/// Starts a recursor that resolves every name.
async fn inside() -> SocketAddr {
    scripted(|query| Some(addresses(query, &INSIDE))).await
}

/// Starts a recursor that returns NXDOMAIN for every name.
async fn public() -> SocketAddr {
    scripted(|query| Some(denial(query))).await
}

/// Starts a recursor that returns NXDOMAIN until the returned flag is set.
async fn changing() -> (SocketAddr, Arc<AtomicBool>) {
    let exists = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&exists);
    let respond = move |query: &Message| {
        Some(if seen.load(Relaxed) {
            addresses(query, &INSIDE)
        } else {
            denial(query)
        })
    };
    (scripted(respond).await, exists)
}

fn plain(question: &str) -> Question {
    question.parse().unwrap()
}

fn negative_ttl(answer: &Answer) -> u32 {
    assert_eq!(answer.code(), ResponseCode::NXDomain);
    answer.message.authorities[0].ttl
}

#[tokio::test]
async fn one_unanswered_name_costs_a_recursor_no_place() {
    let first = scripted(|query| (!asks(query, "lost.")).then(|| addresses(query, &INSIDE)));
    let agent = using(&[first.await, public().await], json!({})).await;
    let lost = agent.ask_as(Transport::Tcp, plain("lost.example A")).await;
    assert_eq!(agent.ask("db.example A").await.data(), INSIDE);
    assert_eq!(
        negative_ttl(&lost),
        5,
        "NXDOMAIN from a fallback has a short TTL"
    );
    agent.stop().await;
}

#[tokio::test]
async fn a_lost_datagram_is_sent_again() {
    let mut seen = BTreeSet::new();
    let lossy = scripted(move |query| {
        let is_first = seen.insert(query.queries[0].name.clone());
        (!is_first).then(|| addresses(query, &INSIDE))
    });
    let agent = using(&[lossy.await, public().await], json!({})).await;
    assert_eq!(agent.ask("db.example A").await.data(), INSIDE);
    agent.stop().await;
}

#[tokio::test]
async fn a_silent_recursor_is_probed_without_queries_and_both_changes_are_logged() {
    let is_up = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&is_up);
    let first = scripted(move |query| seen.load(Relaxed).then(|| addresses(query, &INSIDE))).await;
    let flags = [first, public().await].map(|it| format!("-recursor={it}"));
    let timeout = r#"-hcl=dns_config { recursor_timeout = "500ms" }"#;
    let cluster = TestCluster::start_with(1, &[&flags[0], &flags[1], timeout]).await;
    let agent = &cluster.servers[0];
    let dns = SocketAddr::from((agent.ip, 8_600));
    drop(ask(dns, Transport::Tcp, &plain("a.example A"), LIMIT).await);
    within(async || {
        agent
            .log()
            .contains(&format!("recursor {first} does not respond"))
    })
    .await;
    is_up.store(true, Relaxed);
    within(async || {
        agent
            .log()
            .contains(&format!("recursor {first} responds again"))
    })
    .await;
    assert_eq!(agent.ask("b.example A").await.data(), INSIDE);
}

#[tokio::test]
async fn a_closed_port_costs_no_timeout() {
    let closed = SocketAddr::from((loopback(1), 9));
    for transport in [Transport::Udp, Transport::Tcp] {
        // This timeout is longer than the test's client waits.
        let agent = using(
            &[closed, inside().await],
            json!({"recursor_timeout": "60s"}),
        )
        .await;
        assert_eq!(
            agent.ask_as(transport, plain("db.example A")).await.data(),
            INSIDE
        );
        agent.stop().await;
    }
}

#[tokio::test]
async fn old_recursors_are_understood() {
    type Quirk = fn(&Message, Message) -> Option<Message>;
    fn rejecting(query: &Message, answer: Message, code: ResponseCode) -> Message {
        match query.edns {
            Some(_) => Message::error_msg(query.id, OpCode::Query, code),
            None => answer,
        }
    }
    let quirks: [(&str, Quirk); 8] = [
        ("FORMERR to EDNS", |query, it| {
            Some(rejecting(query, it, ResponseCode::FormErr))
        }),
        ("NOTIMP to EDNS", |query, it| {
            Some(rejecting(query, it, ResponseCode::NotImp))
        }),
        ("SERVFAIL to EDNS", |query, it| {
            Some(rejecting(query, it, ResponseCode::ServFail))
        }),
        ("two OPT records", |_, mut it| {
            it.additionals.extend(it.edns.as_ref().map(Record::from));
            Some(it)
        }),
        ("drops EDNS", |query, it| query.edns.is_none().then_some(it)),
        ("drops AD", |query, it| {
            (!query.authentic_data).then_some(it)
        }),
        ("no question", |_, mut it| {
            it.queries.clear();
            Some(it)
        }),
        ("TC without TCP", |_, mut it| {
            it.metadata.truncation = true;
            Some(it)
        }),
    ];
    for (name, quirk) in quirks {
        let recursor = scripted(move |query| quirk(query, addresses(query, &INSIDE))).await;
        let agent = using(&[recursor], json!({})).await;
        for question in [plain("a.example A"), plain("b.example A").with_edns(1232)] {
            let answer = agent.ask_as(Transport::Udp, question).await;
            assert_eq!(answer.data(), INSIDE, "{name}");
        }
        agent.stop().await;
    }
}

#[tokio::test]
async fn a_client_over_tcp_reaches_a_recursor_that_has_only_tcp() {
    let listener = tokio::net::TcpListener::bind((loopback(1), 0))
        .await
        .unwrap();
    let agent = using(&[listener.local_addr().unwrap(), public().await], json!({})).await;
    herald_base::task::Tasks::new().spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            // The agent drops one of two probes once the other is answered.
            if let Ok(query) = receive(&mut stream).await {
                drop(send(&mut stream, &addresses(&query, &INSIDE)).await);
            }
        }
    });
    let is_inside =
        async |question| agent.ask_as(Transport::Tcp, plain(question)).await.data() == INSIDE;
    assert!(is_inside("db.example A").await);
    // A UDP query marks the recursor as unresponsive, which must be temporary.
    agent.ask("udp.example A").await;
    within(async || is_inside("later.example A").await).await;
    agent.stop().await;
}

#[tokio::test]
async fn an_error_does_not_make_a_validating_client_go_without_signatures() {
    let recursor = scripted(|query| {
        Some(match query.edns {
            Some(_) => Message::error_msg(query.id, OpCode::Query, ResponseCode::ServFail),
            None => addresses(query, &INSIDE),
        })
    });
    let agent = using(&[recursor.await], json!({})).await;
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
    let forged = scripted(move |query| {
        let mut response = addresses(query, &["192.0.2.66"]);
        count += 1;
        match count % 2 {
            0 => response.metadata.id = !query.id,
            _ => response.queries[0].name = "other.example.".parse().unwrap(),
        }
        Some(response)
    });
    let agent = using(&[forged.await], json!({"recursor_timeout": "300ms"})).await;
    assert_eq!(
        agent.ask("db.example A").await.code(),
        ResponseCode::ServFail
    );
    agent.stop().await;
}

#[tokio::test]
async fn equal_queries_share_one_lookup() {
    let asked = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&asked);
    let recursor = delayed(Duration::from_millis(300), move |query| {
        counted.fetch_add(1, Relaxed);
        Some(addresses(query, &INSIDE))
    });
    let agent = using(&[recursor.await], json!({"recursor_timeout": "60s"})).await;
    let questions = vec![plain("db.example A"); 20];
    let answers = ask_pipelined(agent.dns(), &questions, LIMIT).await.unwrap();
    assert!(answers.iter().all(|it| it.data() == INSIDE));
    assert_eq!(asked.load(Relaxed), 1);
    agent.stop().await;
}

#[tokio::test]
async fn a_recursor_may_be_a_host_name_or_a_template() {
    let port = inside().await.port();
    let template = r#"{{ GetAllInterfaces | include "network" "127.0.0.1/32" | attr "address" }}"#;
    for host in ["localhost", template] {
        let config = json!({"recursors": [format!("{host}:{port}")]});
        let agent = TestAgent::with(&config.to_string()).await;
        assert_eq!(agent.ask("db.example A").await.data(), INSIDE);
        agent.stop().await;
    }
}

#[tokio::test]
async fn ttls_have_limits() {
    let limits = json!({"recursor_max_ttl": "48h", "recursor_max_negative_ttl": "7s"});
    for (config, positive, negative) in [(json!({}), 3_600, 30), (limits, DAY, 7)] {
        let (recursor, exists) = changing().await;
        let agent = using(&[recursor], config).await;
        // Over TCP the client never retries, so the response cannot come from the cache with a
        // lower TTL.
        let denied = agent.ask_as(Transport::Tcp, plain("a.example A")).await;
        assert_eq!(negative_ttl(&denied), negative);
        exists.store(true, Relaxed);
        let found = agent.ask_as(Transport::Tcp, plain("b.example A")).await;
        assert_eq!(found.message.answers[0].ttl, positive);
        agent.stop().await;
    }
}

#[tokio::test]
async fn a_reload_empties_the_cache() {
    let ((recursor, exists), directory) = (changing().await, Directory::new());
    directory.write("c.json", &json!({"recursors": [recursor]}).to_string());
    let agent = TestAgent::reading(&directory).await;
    agent.ask("db.example A").await;
    exists.store(true, Relaxed);
    assert_eq!(
        agent.ask("db.example A").await.code(),
        ResponseCode::NXDomain
    );
    agent.put("/v1/agent/reload", Value::Null).await;
    assert_eq!(agent.ask("db.example A").await.data(), INSIDE);
    agent.stop().await;
}

#[tokio::test]
async fn the_cache_can_be_turned_off() {
    let (recursor, exists) = changing().await;
    let agent = using(&[recursor], json!({"recursor_cache_entries": 0})).await;
    agent.ask_as(Transport::Tcp, plain("db.example A")).await;
    exists.store(true, Relaxed);
    assert_eq!(
        agent
            .ask_as(Transport::Tcp, plain("db.example A"))
            .await
            .data(),
        INSIDE
    );
    agent.stop().await;
}

#[tokio::test]
async fn cached_addresses_change_their_order() {
    let recursor = scripted(|query| Some(addresses(query, &["10.0.0.1", "10.0.0.2"]))).await;
    let (agent, mut firsts) = (using(&[recursor], json!({})).await, BTreeSet::new());
    for _ in 0..40 {
        firsts.insert(
            agent.ask("db.example A").await.message.answers[0]
                .data
                .to_string(),
        );
    }
    assert_eq!(firsts.len(), 2);
    agent.stop().await;
}

#[tokio::test]
async fn the_extended_error_of_a_recursor_is_passed_on() {
    let recursor = scripted(|query| {
        let mut response = if asks(query, "bogus.") {
            empty(query, ResponseCode::ServFail)
        } else {
            denial(query)
        };
        let error = EdnsOption::Unknown(15, b"\0\x06why".to_vec());
        response.edns.as_mut()?.options_mut().insert(error);
        Some(response)
    });
    let agent = using(&[recursor.await], json!({})).await;
    agent
        .register(json!({"Name": "db", "Address": "bogus.example"}))
        .await;
    // The second NXDOMAIN comes from the cache.
    for name in [
        "bogus.example",
        "blocked.example",
        "blocked.example",
        "db.service.consul",
    ] {
        let answer = agent.ask(&format!("{name} A")).await;
        let errors = dig::extended_errors(answer.message.edns.as_ref().unwrap());
        assert_eq!(errors, [(6, "why".to_owned())], "{name}");
    }
    agent.stop().await;
}
