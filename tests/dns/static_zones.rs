//! Checks that answers from static zones follow RFC 1034 §4.3.2, RFC 2308 and RFC 4592, and match
//! those of the NSD name server.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Record, RecordType};
use itertools::Itertools as _;
use serde_json::json;

use herald_dns_client::{Answer, Question, dig, send_query};
use herald_testkit::{Directory, Process, Signal, command};
use herald_types::Transport;

use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::eventually;
use crate::support::http::request;
use crate::support::loopback;

const ZONE: &str = r#"$TTL 300
@ SOA ns host 1 3600 600 86400 60
@ NS ns
@ MX 10 mail
ns A 192.0.2.53
ns AAAA 2001:db8::53
mail A 192.0.2.25
www A 192.0.2.80
www A 192.0.2.81
_http._tcp SRV 1 1 80 www
leaf.empty.branch TXT "leaf"
*.wild A 192.0.2.1
*.wild MX 10 any.wild
host.wild TXT "own"
leaf.empty.wild TXT "leaf"
leaf.*.wild TXT "below the wildcard"
leaf.*.hollow TXT "below an empty wildcard"
*.alias CNAME www
alias CNAME www
twice CNAME alias
to-wild CNAME any.wild
to-empty CNAME branch
to-missing CNAME missing
to-child CNAME www.child
to-outside CNAME www.elsewhere.
ping CNAME pong
pong CNAME ping
child NS ns.child
child NS ns
child NS ns.elsewhere.
ns.child A 192.0.2.54
ns.child AAAA 2001:db8::54
hidden.child A 192.0.2.55
*.child A 192.0.2.56
"#;

/// Names to query, relative to the zone. They cover each kind of record in [`ZONE`], and
/// nonexistent names near those records.
const NAMES: &str = "ns www WWW missing a.b.missing below.www _http._tcp _tcp branch empty.branch \
    leaf.empty.branch wild any.wild a.b.wild *.wild host.wild below.host.wild empty.wild \
    other.empty.wild leaf.*.wild other.*.wild any.hollow any.alias alias twice to-wild to-empty \
    to-missing to-child to-outside ping child ns.child hidden.child a.b.child many";

/// Writes [`ZONE`], plus 100 addresses for the name `many`, into `zones`, and starts an agent that
/// serves it.
async fn serve(zones: &Directory) -> TestAgent {
    let mut zone = ZONE.to_owned();
    for host in 0..100 {
        writeln!(zone, "many A 10.0.0.{host}").unwrap();
    }
    zones.write("example.zone", &zone);
    TestAgent::with_config(&json!({"zones_dir": zones.0}).to_string()).await
}

/// Formats `records` as sorted lowercase lines, for comparison.
fn lines(records: &[Record]) -> Vec<String> {
    let line = |record| dig::format_record(record).split_whitespace().join(" ").to_lowercase();
    records.iter().map(line).sorted().collect()
}

#[tokio::test]
async fn wildcard_applies_to_every_type_but_only_to_nonexistent_names() {
    let agent = serve(&Directory::new()).await;
    assert_eq!(agent.query("a.b.wild.example A").await.data(), ["192.0.2.1"]);
    for (question, code) in [
        // The wildcard matches, but has no AAAA record.
        ("any.wild.example AAAA", ResponseCode::NoError),
        // These two names exist, the second only as the parent of `leaf`. So no wildcard applies.
        ("host.wild.example A", ResponseCode::NoError),
        ("empty.wild.example A", ResponseCode::NoError),
        // `*.hollow` matches. It has no records, and exists only as the parent of `leaf`.
        ("any.hollow.example A", ResponseCode::NoError),
        // `*.wild` does not apply below another name that exists.
        ("below.host.wild.example A", ResponseCode::NXDomain),
        ("other.empty.wild.example A", ResponseCode::NXDomain),
    ] {
        let answer = agent.query(question).await;
        assert_eq!((answer.code(), answer.data().len()), (code, 0), "{answer}");
    }
    agent.stop().await;
}

#[tokio::test]
async fn soa_in_a_negative_answer_has_the_negative_ttl() {
    let agent = serve(&Directory::new()).await;
    for question in ["missing.example A", "www.example MX", "to-missing.example A"] {
        // The negative TTL is the minimum field of the zone's SOA record, which is 60. The record's
        // own TTL is 300.
        assert_eq!(agent.query(question).await.message.authorities[0].ttl, 60);
    }
    assert_eq!(agent.query("example SOA").await.message.answers[0].ttl, 300);
    agent.stop().await;
}

#[tokio::test]
async fn a_delegation_has_glue_and_is_not_authoritative() {
    let agent = serve(&Directory::new()).await;
    for question in ["child.example NS", "hidden.child.example A"] {
        let message = agent.query(question).await.message;
        assert!(!message.authoritative && message.answers.is_empty());
        // The three NS records of `child`, and the A and AAAA records of `ns` and `ns.child`.
        assert_eq!((message.authorities.len(), message.additionals.len()), (3, 4));
    }

    // The DS record belongs to the parent zone, so that query is not delegated.
    let parent = agent.query("child.example DS").await;
    assert!(parent.message.authoritative && parent.has_soa());
    agent.stop().await;
}

#[tokio::test]
async fn truncated_answer_has_its_opt_record_and_no_trailing_bytes() {
    let agent = serve(&Directory::new()).await;
    let question: Question = "many.example A".parse().unwrap();
    // An A record takes 16 bytes, so these sizes cover every possible amount of unused space.
    for size in 600..620 {
        let answer = agent.query_over(Transport::Udp, question.clone().with_edns(size)).await;
        assert!(answer.message.truncation && answer.message.edns.is_some());
        // Trailing bytes would be missing from the message when it is encoded again.
        assert_eq!(answer.bytes, answer.message.to_vec().unwrap().len());
        assert!(answer.bytes <= size.into());
    }
    agent.stop().await;
}

#[tokio::test]
async fn addresses_are_rotated() {
    let agent = serve(&Directory::new()).await;

    let mut first_addresses = BTreeSet::new();
    for _ in 0..40 {
        let answer = agent.query("www.example A").await;
        first_addresses.insert(answer.message.answers[0].data.to_string());
    }

    assert_eq!(first_addresses.len(), 2);
    agent.stop().await;
}

#[tokio::test]
async fn catalog_domain_takes_precedence_over_an_enclosing_static_zone() {
    let zones = Directory::new();
    zones.write("example.zone", ZONE);
    let config = json!({"zones_dir": zones.0, "domain": "consul.example"});
    let agent = TestAgent::with_config(&config.to_string()).await;
    agent.register(json!({"Name": "web", "Address": "10.0.0.1"})).await;

    // Use a prepared query, because it is resolved on the same asynchronous code path as the names
    // of static zones.
    let query = json!({"Name": "q", "Service": {"Service": "web"}}).to_string();
    request(agent.http_address(), "POST", "/v1/query", &[], &query).await;
    assert_eq!(agent.query("q.query.consul.example A").await.data(), ["10.0.0.1"]);
    agent.stop().await;
}

/// Formats the parts of a response that the RFCs prescribe.
fn normalised(answer: Answer) -> String {
    let mut message: Message = answer.message;
    if message.truncation {
        // A client discards the records of a truncated response, and servers differ in how many
        // they send.
        message.take_all_sections().for_each(drop);
    }

    // NSD adds the zone's own NS records and their addresses to a positive answer; that is
    // optional.
    let is_apex_ns =
        |record: &Record| record.record_type() == RecordType::NS && owner(record) == "example.";
    if message.authorities.iter().any(is_apex_ns) {
        message.authorities.clear();
        message.additionals.retain(|record| owner(record) != "ns.example.");
    }

    let sections = [&message.answers, &message.authorities, &message.additionals];
    format!(
        "{} aa={} tc={} opt={} {:?}",
        dig::mnemonic(message.response_code),
        message.authoritative,
        message.truncation,
        message.edns.is_some(),
        sections.map(|records| lines(records)),
    )
}

/// Returns the owner name of `record` in lowercase.
fn owner(record: &Record) -> String {
    record.name.to_lowercase().to_ascii()
}

/// Starts NSD on the address `nsd` with the zone in `zones`, and waits until it answers.
async fn start_nsd(nsd: SocketAddr, zones: &Directory) -> Process {
    let directory = zones.0.display();
    let config = format!(
        "server:\n ip-address: {}@{}\n username: \"\"\n zonesdir: {directory}\n database: \"\"\n \
         pidfile: \"\"\n zonelistfile: list\n xfrdfile: state\n xfrdir: {directory}\n rrl-ratelimit: 0\n\
         remote-control:\n control-enable: no\nzone:\n name: example\n zonefile: example.zone\n",
        nsd.ip(),
        nsd.port(),
    );
    let mut start = command("nsd");
    start.args(["-d", "-c"]).arg(zones.write("nsd.conf", &config));
    let process = Process::start(start, &zones.0.join("nsd.log")).unwrap();

    let apex: Question = "example SOA".parse().unwrap();
    eventually(async || send_query(nsd, Transport::Tcp, &apex, TIMEOUT).await.is_ok()).await;
    process
}

#[tokio::test]
#[ignore = "needs nsd"]
async fn answers_match_nsd() {
    let zones = Directory::new();
    let agent = serve(&zones).await;
    let nsd = SocketAddr::from((loopback(1), 5_353));
    let mut process = start_nsd(nsd, &zones).await;

    let names = NAMES.split(' ').map(|name| format!("{name}.example"));
    let types = ["A", "AAAA", "CNAME", "DS", "MX", "NS", "SOA", "SRV", "TXT"];
    let mut differences = Vec::new();
    for (name, kind) in names.chain(["example".to_owned()]).cartesian_product(types) {
        let plain: Question = format!("{name} {kind}").parse().unwrap();
        for (transport, question) in [
            (Transport::Udp, plain.clone()),
            (Transport::Udp, plain.clone().with_edns(1232)),
            (Transport::Tcp, plain),
        ] {
            let from_nsd =
                normalised(send_query(nsd, transport, &question, TIMEOUT).await.unwrap());
            let from_herald = normalised(agent.query_over(transport, question).await);
            if from_herald != from_nsd {
                differences
                    .push(format!("{name} {kind}\n  herald: {from_herald}\n  NSD:    {from_nsd}"));
            }
        }
    }

    // Stop NSD with SIGTERM, because SIGKILL would leave its child processes running.
    process.signal(Signal::SIGTERM).unwrap();
    eventually(async || process.exit_status().unwrap().is_some()).await;
    assert!(differences.is_empty(), "{}", differences.iter().dedup().join("\n"));
    agent.stop().await;
}
