//! CNAME chains across the catalog, prepared queries, static zones and recursors.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{RData, Record};
use itertools::Itertools as _;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use herald_dns_client::{Answer, Question, dig};
use herald_testkit::Directory;
use herald_types::Transport;

use crate::support::agent::TestAgent;
use crate::support::http::{get, request};
use crate::support::recursor::{
    DAY, addresses, delayed, name_starts_with, nxdomain, query, receive, scripted, send,
};

const ZONE: &str = "$TTL 60\n@ SOA ns host 1 1 1 1 30\n@ NS ns\nwww A 192.0.2.80\n\
    svc CNAME web.service.consul.\nout CNAME www.example.\nquery CNAME web.query.consul.\n\
    gone CNAME none.service.consul.\nring CNAME ring.service.consul.\nmany CNAME many.service.consul.\n\
    child NS ns.example.\nbelow CNAME www.child\nc0 CNAME www\n";

/// Starts an agent with the static zone `corp.`, and a service and a prepared query both named
/// `web`. Also registers one service for each (service name, address) pair in `hosts`. If a
/// service's address is a host name, the agent answers with a CNAME to that name.
async fn agent(mut config: Value, hosts: &[(&str, &str)]) -> TestAgent {
    let mut zone = ZONE.to_owned();
    // Add a chain of CNAMEs: `c39` points to `c38`, and so on down to `c0`.
    for link in 1..40 {
        writeln!(zone, "c{link} CNAME c{}", link - 1).unwrap();
    }
    let zones = Directory::new();
    zones.write("corp.zone", &zone);
    config["zones_dir"] = json!(zones.0);

    let agent = TestAgent::with_config(&config.to_string()).await;
    for (name, host) in [("web", "10.0.0.1")].iter().chain(hosts) {
        agent.register(json!({"Name": name, "Address": host, "Port": 80})).await;
    }

    let query = json!({"Name": "web", "Service": {"Service": "web"}}).to_string();
    let created = request(agent.http_address(), "POST", "/v1/query", &[], &query).await;
    assert_eq!(created.status, 200);
    agent
}

/// Starts an agent with `recursors` and a service `db` whose address is the external name
/// `www.example`.
async fn with_recursors(recursors: &[SocketAddr], timeout: &str) -> TestAgent {
    let config = json!({"recursors": recursors, "dns_config": {"recursor_timeout": timeout}});
    agent(config, &[("db", "www.example")]).await
}

/// Summarises a response as its RCODE, the number of CNAMEs followed, the data of the final
/// records, and the owner of the SOA record if there is one. For example: `NOERROR 1 10.0.0.1`.
fn summary(answer: &Answer) -> String {
    let records = answer.data();
    let cname_count = answer.message.answers.len() - records.len();
    let soa_owners = answer.message.authorities.iter().map(|record| record.name.to_ascii());
    let head = [dig::mnemonic(answer.code()), cname_count.to_string()];
    head.into_iter().chain(records).chain(soa_owners).join(" ")
}

/// Asserts the `summary` of the answer to each question, over UDP with and without EDNS and over
/// TCP.
async fn assert_answers(agent: &TestAgent, cases: &[(&str, &str)]) {
    for (question, expected) in cases {
        let plain: Question = question.parse().unwrap();
        for (transport, question) in [
            (Transport::Udp, plain.clone()),
            (Transport::Udp, plain.clone().with_edns(1232)),
            (Transport::Tcp, plain),
        ] {
            let answer = agent.query_over(transport, question).await;
            assert_eq!(summary(&answer), *expected, "{answer}");
        }
    }
}

#[tokio::test]
async fn static_cname_resolves_into_the_catalog() {
    let agent = agent(json!({}), &[("ring", "ring.corp")]).await;
    let cases = [
        ("svc.corp A", "NOERROR 1 10.0.0.1"),
        // `web` has no IPv6 address, so the answer ends with the SOA of `service.consul.`.
        ("svc.corp AAAA", "NOERROR 1 service.consul."),
        // One CNAME, and then an SRV record with the priority 1, the weight 1 and the port 80.
        ("svc.corp SRV", "NOERROR 1 1 1 80 0a000001.addr.dc1.consul."),
        ("svc.corp CNAME", "NOERROR 0 web.service.consul."),
        ("query.corp A", "NOERROR 1 10.0.0.1"),
        ("gone.corp A", "NXDOMAIN 1 service.consul."),
        // A loop: the address of the service `ring` is `ring.corp`, which points back to that
        // service.
        ("ring.corp A", "NOERROR 2"),
        // The target is external and there is no recursor, so only the CNAME is returned.
        ("out.corp A", "NOERROR 1"),
    ];
    assert_answers(&agent, &cases).await;

    let answer = agent.query("svc.corp SRV").await;
    assert!(answer.message.authoritative);
    assert!(answer.glue(&answer.targets()[0]).is_some());

    let explained = get(agent.http_address(), "/v1/dns/explain?name=svc.corp").await;
    assert!(explained.text().contains("10.0.0.1"));
    agent.stop().await;
}

#[tokio::test]
async fn host_name_address_may_point_to_a_static_zone_a_prepared_query_or_a_service() {
    let hosts = [
        ("static", "www.corp"),
        ("query", "web.query.consul"),
        ("back", "svc.corp"),
        ("lost", "none.service.consul"),
        ("a", "b.service.consul"),
        ("b", "c.service.consul"),
        ("c", "d.service.consul"),
        ("d", "e.service.consul"),
        ("e", "web.service.consul"),
    ];
    let agent = agent(json!({}), &hosts).await;
    let node =
        json!({"Node": "ext", "Address": "www.corp", "Service": {"Service": "db", "Port": 1}});
    agent.register_in_catalog(node).await;

    let cases = [
        ("static.service.consul A", "NOERROR 1 192.0.2.80"),
        ("static.service.consul AAAA", "NOERROR 1 corp."),
        ("query.service.consul A", "NOERROR 1 10.0.0.1"),
        ("back.service.consul A", "NOERROR 2 10.0.0.1"),
        ("lost.service.consul A", "NXDOMAIN 1 service.consul."),
        ("a.service.consul A", "NOERROR 5 10.0.0.1"),
        ("e.service.consul AAAA", "NOERROR 1 service.consul."),
        ("ext.node.consul A", "NOERROR 1 192.0.2.80"),
    ];
    assert_answers(&agent, &cases).await;
    agent.stop().await;
}

#[tokio::test]
async fn srv_target_is_the_nodes_host_name() {
    let agent = agent(json!({}), &[]).await;
    // The service has either no address, or its own DNS name as its address. In both cases the SRV
    // target is the node's address, which is a host name.
    for (name, address) in [("db", ""), ("own", "own.service.consul")] {
        let service = json!({"Service": name, "Address": address, "Port": 1});
        let node = json!({"Node": "ext", "Address": "www.corp", "Service": service});
        agent.register_in_catalog(node).await;
        let answer = agent.query(&format!("{name}.service.consul SRV")).await;
        assert_eq!(answer.data(), ["1 1 1 www.corp."]);
    }
    agent.stop().await;
}

#[tokio::test]
async fn long_cname_chain_resolves_completely_or_fails() {
    let agent = agent(json!({}), &[]).await;
    // The chain from `cN` has N + 1 CNAMEs, and an answer may have at most 32.
    let cases = [("c9.corp A", "NOERROR 10 192.0.2.80"), ("c39.corp A", "SERVFAIL 0")];
    assert_answers(&agent, &cases).await;

    // 31 CNAME records leave no room for the address in a 512-byte response.
    let truncated = agent.query_over(Transport::Udp, "c30.corp A".parse().unwrap()).await;
    assert!(truncated.message.truncation && truncated.bytes <= 512, "{truncated}");
    agent.stop().await;
}

#[tokio::test]
async fn limits_on_the_number_of_records_apply_to_a_service_behind_a_cname() {
    let agent = agent(json!({}), &[]).await;
    for host in 1..=40 {
        let service =
            json!({"ID": format!("m{host}"), "Name": "many", "Address": format!("10.1.0.{host}")});
        agent.register(service).await;
    }

    let plain: Question = "many.corp A".parse().unwrap();
    // `udp_answer_limit` allows 3 records without EDNS, 27 records fit into 512 bytes, and TCP has
    // no limit.
    for (transport, question, records) in [
        (Transport::Udp, plain.clone(), 3),
        (Transport::Udp, plain.clone().with_edns(512), 27),
        (Transport::Tcp, plain, 40),
    ] {
        let answer = agent.query_over(transport, question).await;
        assert_eq!((answer.data().len(), answer.message.truncation), (records, false));
    }
    agent.stop().await;
}

#[tokio::test]
async fn cname_chain_may_lead_to_a_recursor_or_from_a_recursor_into_the_catalog() {
    // `scripted` starts a fake recursor that responds with the closure's result, or not at all for
    // `None`.
    let recursor = scripted(|query| {
        if name_starts_with(query, "www.") {
            return Some(addresses(query, &["192.0.2.7"]));
        }
        // Simulate a public zone with a CNAME into `consul.`. The recursor cannot resolve the
        // target, so it returns the CNAME with NXDOMAIN.
        let mut response = nxdomain(query);
        let target = RData::CNAME(CNAME("web.service.consul.".parse().unwrap()));
        response.add_answer(Record::from_rdata(query.queries[0].name.clone(), DAY, target));
        Some(response)
    })
    .await;
    let agent = with_recursors(&[recursor], "2s").await;

    let cases = [
        ("out.corp A", "NOERROR 1 192.0.2.7"),
        ("shop.example A", "NOERROR 1 10.0.0.1"),
        // `child.corp` is delegated, so names below it go to the recursor. `below.corp` is a CNAME
        // to such a name.
        ("www.child.corp A", "NOERROR 0 192.0.2.7"),
        ("below.corp A", "NOERROR 1 192.0.2.7"),
    ];
    assert_answers(&agent, &cases).await;
    agent.stop().await;
}

#[tokio::test]
async fn cname_resolves_despite_a_slow_or_dead_recursor() {
    let respond = |query: &_| Some(addresses(query, &["192.0.2.7"]));
    let slow = vec![delayed(Duration::from_millis(1_300), respond).await];
    let dead_first = vec![scripted(|_| None).await, scripted(respond).await];

    for recursors in [slow, dead_first] {
        let agent = with_recursors(&recursors, "2s").await;
        let question = "db.service.consul A".parse().unwrap();
        let answer = agent.query_over(Transport::Tcp, question).await;
        assert_eq!(summary(&answer), "NOERROR 1 192.0.2.7");
        agent.stop().await;
    }
}

#[tokio::test]
async fn cname_with_unresolvable_target_is_servfail() {
    // With 100 ms, the recursor timeout expires first. With 60 s, the timeout for resolving the
    // whole CNAME chain expires first.
    for timeout in ["100ms", "60s"] {
        let agent = with_recursors(&[scripted(|_| None).await], timeout).await;
        let answer = agent.query("db.service.consul A").await;
        assert_eq!(summary(&answer), "SERVFAIL 0");
        let errors = dig::extended_errors(answer.message.edns.as_ref().unwrap());
        // Extended DNS Error 22 is "No Reachable Authority".
        assert_eq!(errors, [(22, String::new())]);

        // A query for the CNAME itself succeeds, because the agent need not resolve the target.
        let alias = agent.query("db.service.consul CNAME").await;
        assert_eq!(alias.code(), ResponseCode::NoError);
        agent.stop().await;
    }
}

#[tokio::test]
async fn pending_cname_does_not_block_later_tcp_queries() {
    let agent = with_recursors(&[scripted(|_| None).await], "60s").await;
    let mut stream = TcpStream::connect(agent.dns()).await.unwrap();

    // `out.corp` is a CNAME to an external name, so its answer waits for the silent recursor.
    for name in ["out.corp.", "web.service.consul."] {
        send(&mut stream, &query(name)).await.unwrap();
    }

    let first = receive(&mut stream).await.unwrap();
    assert_eq!(first.queries[0].name.to_ascii(), "web.service.consul.");
    agent.stop().await;
}
