//! Services registered over HTTP and resolved over DNS, through real sockets.

use std::net::SocketAddr;

use hickory_proto::op::ResponseCode;
use serde_json::{Value, json};

use herald_agent::StartError;
use herald_dns_client::{Answer, Question, send_pipelined, send_query};
use herald_types::Transport;

use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::eventually;

/// Registers three passing instances of `web` on 10.0.0.1 to 10.0.0.3, ports 8001 to 8003.
async fn register_web(agent: &TestAgent) {
    for number in 1..=3 {
        agent
            .register(json!({"ID": format!("web-{number}"), "Name": "web", "Tags": ["v1"],
                "Address": format!("10.0.0.{number}"), "Port": 8000 + number,
                "Check": {"TTL": "1h", "Status": "passing"}}))
            .await;
    }
}

/// Registers an external node `dual` with one instance of `db`, both with IPv6 addresses.
async fn register_dual(agent: &TestAgent) {
    agent
        .register_in_catalog(json!({"Node": "dual", "Address": "2001:db8::1",
            "NodeMeta": {"rack": "7", "key=": "a\"b"},
            "Service": {"Service": "db", "Port": 5432, "Address": "2001:db8::2"}}))
        .await;
}

/// Parses `question`, such as `web.service.consul A`, into a query without EDNS.
fn plain(question: &str) -> Question {
    question.parse().unwrap()
}

fn is_nxdomain(answer: &Answer) -> bool {
    answer.code() == ResponseCode::NXDomain && answer.message.answers.is_empty()
}

fn is_nodata(answer: &Answer) -> bool {
    answer.code() == ResponseCode::NoError && answer.message.answers.is_empty()
}

#[tokio::test]
async fn registration_is_visible_in_dns_immediately() {
    let agent = TestAgent::start().await;
    assert!(is_nxdomain(&agent.query("web.service.consul SRV").await));

    register_web(&agent).await;

    let answer = agent.query("web.service.consul SRV").await;
    assert_eq!(answer.ports(), [8001, 8002, 8003]);
    assert!(answer.message.metadata.authoritative);
    for target in answer.targets() {
        let glue = answer.glue(&target).map(|address| address.to_string());
        assert!(glue.is_some_and(|address| address.starts_with("10.0.0.")), "{target}");
    }

    let answer = agent.query("v1.web.service.dc1.consul A").await;
    assert_eq!(answer.data(), ["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
    let answer = agent.query("_web._tcp.service.consul SRV").await;
    assert_eq!(answer.ports(), [8001, 8002, 8003]);
    agent.stop().await;
}

#[tokio::test]
async fn instance_is_omitted_while_critical_or_in_maintenance() {
    let agent = TestAgent::start().await;
    register_web(&agent).await;

    agent.put("/v1/agent/check/fail/service:web-1", Value::Null).await;
    let answer = agent.query("web.service.consul SRV").await;
    assert_eq!(answer.ports(), [8002, 8003]);

    agent.put("/v1/agent/check/warn/service:web-1", Value::Null).await;
    let answer = agent.query("web.service.consul SRV").await;
    assert_eq!(answer.ports(), [8001, 8002, 8003], "a warning instance is still returned");

    // All three instances are on the agent's node, so its maintenance removes them all.
    agent.put("/v1/agent/maintenance?enable=true", Value::Null).await;
    let answer = agent.query("web.service.consul SRV").await;
    assert!(is_nodata(&answer) && answer.has_soa(), "{answer}");

    agent.put("/v1/agent/maintenance?enable=false", Value::Null).await;
    let answer = agent.query("web.service.consul SRV").await;
    assert_eq!(answer.ports().len(), 3);
    agent.stop().await;
}

#[tokio::test]
async fn expired_ttl_check_removes_its_instance() {
    let agent = TestAgent::start().await;
    let check = json!({"TTL": "200ms", "Status": "passing"});
    agent.register(json!({"Name": "web", "Port": 80, "Check": check})).await;
    eventually(async || is_nodata(&agent.query("web.service.consul SRV").await)).await;

    agent.put("/v1/agent/service/deregister/web", Value::Null).await;
    assert!(is_nxdomain(&agent.query("web.service.consul SRV").await));
    agent.stop().await;
}

#[tokio::test]
async fn ipv6_addresses_are_answered_as_aaaa() {
    let agent = TestAgent::start().await;
    register_dual(&agent).await;

    assert_eq!(agent.query("db.service.consul AAAA").await.data(), ["2001:db8::2"]);
    assert_eq!(agent.query("dual.node.consul AAAA").await.data(), ["2001:db8::1"]);

    let answer = agent.query("db.service.consul A").await;
    assert!(is_nodata(&answer) && answer.has_soa(), "{answer}");

    let answer = agent.query("db.service.consul SRV").await;
    let target = answer.targets().first().unwrap().to_ascii();
    assert_eq!(target, "20010db8000000000000000000000002.addr.dc1.consul.");
    let address = agent.query(&format!("{target} AAAA")).await;
    assert_eq!(address.data(), ["2001:db8::2"]);
    agent.stop().await;
}

#[tokio::test]
async fn node_metadata_is_answered_as_txt() {
    let agent = TestAgent::start().await;
    register_dual(&agent).await;
    let answer = agent.query("dual.node.consul TXT").await;
    // As in RFC 1464, a backquote escapes the `=` in the key.
    assert_eq!(answer.data(), [r#""key`==a\"b""#, r#""rack=7""#]);
    agent.stop().await;
}

#[tokio::test]
async fn ptr_queries_return_node_and_service_names() {
    let agent = TestAgent::start().await;
    register_dual(&agent).await;
    register_web(&agent).await;

    let answer = agent.query("2.0.0.10.in-addr.arpa PTR").await;
    assert_eq!(answer.data(), ["web.service.dc1.consul."]);

    // The reverse name of 2001:db8::1, the address of the node `dual`.
    let name = "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa";
    let answer = agent.query(&format!("{name} PTR")).await;
    assert_eq!(answer.data(), ["dual.node.dc1.consul."]);

    assert!(is_nxdomain(&agent.query("9.0.0.10.in-addr.arpa PTR").await));
    let answer = agent.query("2.0.0.10.in-addr.arpa A").await;
    assert!(is_nodata(&answer) && answer.has_soa(), "{answer}");
    agent.stop().await;
}

mod rfc2308 {
    use super::*;

    #[tokio::test]
    async fn negative_answers_carry_the_zones_soa() {
        let agent = TestAgent::start().await;
        register_web(&agent).await;
        for question in [
            "none.service.consul A",
            "none.node.consul TXT",
            "x.web.service.consul SRV",
            "web.service.dc9.consul SRV",
        ] {
            let answer = agent.query(question).await;
            assert!(is_nxdomain(&answer) && answer.has_soa(), "{question}: {answer}");
        }

        // These names exist, but have no records of the queried type.
        for question in ["web.service.consul AAAA", "web.service.consul MX", "n1.node.consul SRV"] {
            let answer = agent.query(question).await;
            assert!(is_nodata(&answer) && answer.has_soa(), "{question}: {answer}");
        }
        agent.stop().await;
    }
}

mod rfc8020 {
    use super::*;

    #[tokio::test]
    async fn every_ancestor_of_an_answered_name_exists() {
        let agent = TestAgent::start().await;
        register_web(&agent).await;
        for name in ["consul", "service.consul", "node.consul", "dc1.consul", "service.dc1.consul"]
        {
            let answer = agent.query(&format!("{name} A")).await;
            assert!(is_nodata(&answer) && answer.has_soa(), "{name}: {answer}");
        }
        agent.stop().await;
    }

    #[tokio::test]
    async fn unrecognised_name_is_nxdomain() {
        let agent = TestAgent::with_config(r#"{"alt_domain": "alt.inner.consul"}"#).await;
        register_web(&agent).await;
        for name in ["web", "web.dc1", "a.b.c", "web.dc", "addr.web", "ns.dc1"] {
            let answer = agent.query(&format!("{name}.consul A")).await;
            assert!(is_nxdomain(&answer), "{answer}");
            assert_eq!(answer.message.authorities[0].name.to_ascii(), "consul.");
        }

        // `inner.consul` exists because it is an ancestor of the alternative domain.
        assert!(is_nodata(&agent.query("inner.consul A").await));
        // The first label encodes the IPv4 address 10.0.0.1, so the answer to this query is
        // negative.
        let answer = agent.query("0a000001.addr.web.consul AAAA").await;
        assert_eq!(answer.message.authorities[0].name.to_ascii(), "consul.");
        agent.stop().await;
    }

    #[tokio::test]
    async fn client_without_servers_returns_nxdomain_for_search_list_names() {
        let server = TestAgent::start_registered().await;
        let config = json!({"server": false, "retry_join": [server.lan()]}).to_string();
        let client = TestAgent::try_named("c1", &config).await.unwrap();
        eventually(async || !client.query("n1.node.consul A").await.data().is_empty()).await;

        // A resolver with the search domain `consul` turns `web` into `web.consul`. That name lacks
        // a label such as `service`, so it cannot exist, whatever the catalog holds.
        eventually(async || is_nxdomain(&client.query("web.consul A").await)).await;

        server.stop().await;
        // Once the client's cached list of datacenters is too stale, names in unknown datacenters
        // return SERVFAIL.
        let unknown = "web.service.dc9.consul A";
        eventually(async || client.query(unknown).await.code() == ResponseCode::ServFail).await;
        assert!(is_nxdomain(&client.query("web.consul A").await));
        client.stop().await;
    }

    #[tokio::test]
    async fn search_list_name_is_nxdomain_on_client_without_a_datacenter_list() {
        let server = TestAgent::start_registered().await;
        let config = json!({"server": false, "retry_join": [server.lan()]}).to_string();
        let client = TestAgent::try_named("c1", &config).await.unwrap();
        eventually(async || !client.query("n1.node.consul A").await.data().is_empty()).await;
        server.stop().await;
        assert!(is_nxdomain(&client.query("web.consul A").await));
        client.stop().await;
    }
}

#[tokio::test]
async fn datacenter_name_may_be_followed_by_a_dc_label() {
    let agent = TestAgent::start_registered().await;
    register_web(&agent).await;
    for (question, records) in [
        ("web.service.dc1.dc.consul A", 3),
        ("v1.web.service.DC1.DC.consul SRV", 3),
        ("_web._tcp.dc1.dc.consul SRV", 3),
        ("n1.node.dc1.dc.consul A", 1),
        ("service.dc1.dc.consul A", 0),
        ("dc1.dc.consul A", 0),
        ("dc.consul A", 0),
    ] {
        let answer = agent.query(question).await;
        let actual = (answer.code(), answer.data().len());
        assert_eq!(actual, (ResponseCode::NoError, records), "{answer}");
    }
    assert!(is_nxdomain(&agent.query("web.service.dc9.dc.consul A").await));
    agent.stop().await;
}

#[tokio::test]
async fn the_apex_has_soa_and_ns_and_every_ns_resolves() {
    let agent = TestAgent::start().await;
    eventually(async || !agent.query("consul NS").await.data().is_empty()).await;
    let soa = agent.query("consul SOA").await.data();
    assert!(soa.first().unwrap().starts_with("ns.consul. hostmaster.consul. "), "{soa:?}");
    let servers = agent.query("consul NS").await.data();
    assert_eq!(servers, ["n1.node.dc1.consul."]);
    assert_eq!(agent.query("n1.node.dc1.consul A").await.data(), ["127.0.0.1"]);
    assert!(!agent.query("ns.consul A").await.data().is_empty());
    agent.stop().await;
}

#[tokio::test]
async fn names_outside_the_zone_are_refused() {
    let agent = TestAgent::start().await;
    for question in ["example.com A", ". NS", "xconsul A"] {
        let answer = agent.query(question).await;
        assert_eq!(answer.code(), ResponseCode::Refused, "{question}");
        assert!(!answer.message.metadata.authoritative);
    }
    agent.stop().await;
}

#[tokio::test]
async fn response_preserves_the_letter_case_of_the_question() {
    let agent = TestAgent::start().await;
    register_web(&agent).await;
    let answer = agent.query("WeB.sErViCe.CONSUL A").await;
    assert_eq!(answer.message.queries[0].name.to_ascii(), "WeB.sErViCe.CONSUL.");
    assert_eq!(answer.data().len(), 3);
    agent.stop().await;
}

mod rfc6891 {
    use super::*;

    #[tokio::test]
    async fn responses_never_exceed_the_edns_size() {
        let agent = TestAgent::start().await;
        for number in 1..=60 {
            agent
                .register_in_catalog(json!({"Node": format!("big-{number}"),
                    "Address": format!("10.0.1.{number}"),
                    "Service": {"Service": "big", "Port": number}}))
                .await;
        }

        let mut previous_count = 0;
        for bytes in [512, 513, 600, 1024, 1232, 4096] {
            let question = plain("big.service.consul SRV").with_edns(bytes);
            let answer = agent.query_over(Transport::Udp, question).await;
            assert!(answer.bytes <= usize::from(bytes), "{} in {bytes}", answer.bytes);
            assert!(answer.message.edns.is_some());
            let count = answer.ports().len();
            assert!(count >= previous_count && count > 0, "{count} after {previous_count}");
            previous_count = count;
        }

        let answer = agent.query_over(Transport::Tcp, plain("big.service.consul SRV")).await;
        assert_eq!(answer.ports().len(), 60);
        agent.stop().await;
    }

    #[tokio::test]
    async fn a_client_without_edns_gets_three_answers_in_512_bytes_and_no_opt() {
        let agent = TestAgent::start().await;
        for number in 1..=10 {
            agent
                .register(json!({"ID": format!("w{number}"), "Name": "many", "Port": number}))
                .await;
        }

        let answer = agent.query_over(Transport::Udp, plain("many.service.consul SRV")).await;
        assert_eq!(answer.ports().len(), 3);
        assert!(answer.bytes <= 512 && answer.message.edns.is_none());
        assert!(!answer.message.metadata.truncation, "HAProxy needs the TC bit unset");
        agent.stop().await;
    }
}

#[tokio::test]
async fn enable_truncate_sets_the_tc_bit() {
    let agent = TestAgent::with_config(r#"{"dns_config": {"enable_truncate": true}}"#).await;
    for number in 1..=10 {
        agent.register(json!({"ID": format!("w{number}"), "Name": "many", "Port": number})).await;
    }

    let answer = agent.query_over(Transport::Udp, plain("many.service.consul SRV")).await;
    assert!(answer.message.metadata.truncation);
    agent.stop().await;
}

#[tokio::test]
async fn pipelined_questions_over_tcp_are_all_answered() {
    let agent = TestAgent::start().await;
    register_web(&agent).await;
    // The three instances have SRV and A records, and no records of the other types.
    let kinds = ["SRV", "A", "AAAA", "TXT", "MX"];
    let questions: Vec<Question> = (0..50)
        .map(|number| plain(&format!("web.service.consul {}", kinds[number % kinds.len()])))
        .collect();

    let answers = send_pipelined(agent.dns(), &questions, TIMEOUT).await.unwrap();
    assert_eq!(answers.len(), questions.len());
    for (number, answer) in answers.iter().enumerate() {
        let kind = answer.message.queries[0].query_type.to_string();
        assert_eq!(kind, kinds[number % kinds.len()]);
        let expected = if matches!(kind.as_str(), "SRV" | "A") { 3 } else { 0 };
        assert_eq!(answer.data().len(), expected, "{answer}");
    }
    agent.stop().await;
}

#[tokio::test]
async fn dns_config_settings_affect_responses() {
    let agent = TestAgent::with_config(
        r#"{"domain": "one.example", "alt_domain": "two.example", "dns_config": {
            "node_ttl": "11s", "service_ttl": {"*": "5s", "web": "23s"}, "only_passing": true,
            "a_record_limit": 1, "soa": {"min_ttl": 7}}}"#,
    )
    .await;
    register_web(&agent).await;

    let answer = agent.query("web.service.one.example A").await;
    // `a_record_limit` allows one record, and `service_ttl` gives `web` 23 s.
    assert_eq!((answer.data().len(), answer.message.answers[0].ttl), (1, 23));

    let answer = agent.query("n1.node.two.example A").await;
    assert_eq!(answer.message.answers[0].ttl, 11);

    let answer = agent.query("none.service.two.example A").await;
    // The TTL of a negative answer is `soa.min_ttl`.
    let soa = answer.message.authorities.first().unwrap();
    let owner = soa.name.to_ascii();
    assert_eq!((soa.ttl, &*owner), (7, "service.two.example."));

    // With `only_passing`, an instance in the warning state is omitted.
    agent.put("/v1/agent/check/warn/service:web-1", Value::Null).await;
    let answer = agent.query("web.service.one.example SRV").await;
    assert_eq!(answer.ports(), [8002, 8003]);

    // The default domain is no longer served.
    assert_eq!(agent.query("web.service.consul A").await.code(), ResponseCode::Refused);
    agent.stop().await;
}

#[tokio::test]
async fn wildcard_listener_replies_from_the_queried_address() {
    let agent = TestAgent::with_config(r#"{"addresses": {"dns": "0.0.0.0"}}"#).await;
    register_web(&agent).await;
    // The client's socket is connected to 127.0.0.5, so it discards replies from any other address.
    let server = SocketAddr::from(([127, 0, 0, 5], agent.dns().port()));
    for transport in [Transport::Udp, Transport::Tcp] {
        let question = plain("web.service.consul A");
        let answer = send_query(server, transport, &question, TIMEOUT).await.unwrap();
        assert_eq!(answer.data().len(), 3);
    }
    agent.stop().await;
}

#[tokio::test]
async fn dns_listens_on_several_addresses() {
    let agent = TestAgent::with_config(r#"{"addresses": {"dns": "127.0.0.1 127.0.0.7"}}"#).await;
    register_web(&agent).await;
    let server = SocketAddr::from(([127, 0, 0, 7], agent.dns().port()));
    let question = plain("web.service.consul A");
    let answer = send_query(server, Transport::Udp, &question, TIMEOUT).await.unwrap();
    assert_eq!(answer.data().len(), 3);
    agent.stop().await;
}

#[tokio::test]
async fn port_conflict_error_names_the_address() {
    let first = TestAgent::start().await;
    let port = first.dns().port();
    let second = TestAgent::try_with_config(&format!("{{\"ports\": {{\"dns\": {port}}}}}")).await;
    let Err(error) = second else { panic!("a second agent started on the same port") };
    let text = error.to_string();
    assert!(matches!(error, StartError::Dns(_)), "{text}");
    assert!(text.contains("127.0.0.1") && text.contains(&port.to_string()), "{text}");

    // The first agent is unaffected.
    register_web(&first).await;
    assert_eq!(first.query("web.service.consul A").await.data().len(), 3);
    first.stop().await;
}

#[tokio::test]
async fn agent_serves_both_static_zones_and_the_catalog() {
    let zones = herald_testkit::Directory::new();
    zones.write(
        "corp.example.zone",
        "$TTL 60\n@ IN SOA ns.corp.example. admin.corp.example. 1 3600 600 86400 60\n\
         @ IN NS ns.corp.example.\nns IN A 192.0.2.1\nmail IN A 192.0.2.25\n",
    );
    let path = zones.0.display();
    let agent = TestAgent::with_config(&format!("{{\"zones_dir\": \"{path}\"}}")).await;
    register_web(&agent).await;
    assert_eq!(agent.query("mail.corp.example A").await.data(), ["192.0.2.25"]);
    assert_eq!(agent.query("web.service.consul A").await.data().len(), 3);
    agent.stop().await;
}

#[cfg(target_os = "linux")]
struct ThreadStat {
    is_dns_worker: bool,
    niceness: i32,
}

/// Reads the `stat` file in a thread's directory in `/proc`. Returns `None` once it has ended.
#[cfg(target_os = "linux")]
fn thread_stat(directory: &std::path::Path) -> Option<ThreadStat> {
    let stat = std::fs::read_to_string(directory.join("stat")).ok()?;
    // The thread's name is in parentheses, and the nice value is the 17th field after it.
    let (name, fields) = stat.rsplit_once(')')?;
    let niceness = fields.split(' ').nth(17)?.parse().ok()?;
    Some(ThreadStat { is_dns_worker: name.contains("(dns-"), niceness })
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn dns_worker_threads_get_higher_priority_where_permitted() {
    let base_niceness = thread_stat("/proc/thread-self".as_ref()).unwrap().niceness;
    // Find out on a throwaway thread whether this process may raise its priority.
    let probe = std::thread::spawn(|| rustix::process::nice(-3).is_ok());
    let may_raise_priority = probe.join().unwrap();
    // A lower nice value is a higher priority, and -20 is the lowest value that Linux allows.
    let expected = if may_raise_priority { (base_niceness - 3).max(-20) } else { base_niceness };

    // Other tests run agents in this process too, but none of them sets a `worker_priority` of 3.
    // So a thread with the raised priority belongs to this agent.
    let agent = TestAgent::with_config(r#"{"dns_config": {"worker_priority": 3}}"#).await;

    eventually(async || {
        let tasks = std::fs::read_dir("/proc/self/task").unwrap().flatten();
        let mut threads = tasks.filter_map(|task| thread_stat(&task.path()));
        threads.any(|thread| thread.is_dns_worker && thread.niceness == expected)
    })
    .await;
    assert_eq!(thread_stat("/proc/thread-self".as_ref()).unwrap().niceness, base_niceness);
    agent.stop().await;
}
