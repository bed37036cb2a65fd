//! DNS `explain`: it reports why each instance is in or out of an answer, and never disagrees with
//! the DNS server. Its `rule` field tells which form the queried name has: a service name, a tagged
//! service name, a node name, a reverse name and so on.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::RecordType;
use prometheus_client::metrics::counter::Counter;
use serde_json::{Value, json};

use herald_api::wire::{NodeService, ServicePort};
use herald_dns::explain::{Explanation, InstanceReport, Question};
use herald_dns::{
    Explainer, Freshness, Handler, Options, ReceivedQuery, Responder, Settings, Sources,
    StaticZones, Transport,
};
use herald_store::catalog::{Operation, Registration};
use herald_store::{Command, Writer, open_server};
use herald_testkit::Directory;
use herald_types::{
    Address, Check, CheckType, Meta, NODE_MAINTENANCE, Node, SERVICE_MAINTENANCE, Service, Status,
    Weights,
};

use crate::cli::{Finished, finish};
use crate::support::agent::TestAgent;
use crate::support::http::get;

// An explanation has an answer for each kind of client. These are their positions.
const WITHOUT_EDNS: usize = 0;
const WITH_EDNS: usize = 1;
const OVER_TCP: usize = 2;

fn node(name: &str, address: &str) -> Node {
    Node {
        id: None,
        name: name.parse().unwrap(),
        address: Address::from_text(address),
        tagged_addresses: [].into(),
        meta: Meta::default(),
        locality: None,
    }
}

/// Builds an instance of the service `web` on port 80. If `address` is empty, the node's address is
/// used.
fn web(id: &str, tags: &[&str], address: &str) -> Service {
    Service {
        id: id.parse().unwrap(),
        name: "web".parse().unwrap(),
        tags: tags.iter().map(|tag| (*tag).into()).collect(),
        address: Address::from_text(address),
        port: 80,
        meta: Meta::default(),
        weights: Weights { passing: 5, warning: 2 },
        enable_tag_override: false,
        tagged_addresses: None,
        passthrough: None,
    }
}

/// Builds a check of the instance with the ID `service`, or a node check if `service` is `None`.
fn check(id: &str, status: Status, service: Option<&str>) -> Check {
    Check {
        id: id.parse().unwrap(),
        name: id.into(),
        status,
        notes: "".into(),
        output: "".into(),
        service_id: service.map(|id| id.parse().unwrap()),
        check_type: CheckType::Unknown,
        definition: None,
        passthrough: None,
    }
}

/// A catalog to explain queries against. Each registration gets the next Raft index, starting at 1.
struct Fixture {
    writer: Writer,
    sources: Sources,
}

impl Fixture {
    fn new() -> Self {
        Self::with_options(|_| {})
    }

    fn with_options(configure: impl FnOnce(&mut Options)) -> Self {
        let (writer, catalog) = open_server();
        let mut options = Options::new("dc1".parse().unwrap(), "n1".parse().unwrap());
        configure(&mut options);
        let settings = Settings::new(options).unwrap();
        let sources = Sources {
            datacenters: herald_dns::Datacenters::default(),
            catalog,
            settings: Arc::new(ArcSwap::from_pointee(settings)),
            freshness: Arc::new(Freshness::fresh()),
            unencodable: Counter::default(),
            tap: herald_dns_tap::Tap::default(),
            partial_answer_log: None,
        };
        Self { writer, sources }
    }

    fn register(&mut self, node: Node, service: Service, checks: Vec<Check>) {
        let registration =
            Registration { node, skip_node_update: false, service: Some(service), checks };
        let request_id = 0;
        let command = Command::new(request_id, vec![Operation::Register(Box::new(registration))]);
        let index = self.writer.applied().next();
        self.writer.apply(vec![(index, command)]).unwrap();
    }

    /// Registers `count` passing instances with distinct addresses.
    fn populate(&mut self, count: u8) {
        for number in 1..=count {
            let node = node(&format!("n{number:02}"), &format!("10.0.0.{number}"));
            self.register(node, web("web", &[], ""), Vec::new());
        }
    }

    /// Explains `question`, such as `web.service.consul A`.
    async fn explain(&self, question: &str) -> Explanation {
        let (name, record_type) = question.split_once(' ').unwrap();
        let parsed = Question::parse(name, record_type).unwrap();
        let explainer = Explainer::new(self.sources.clone(), StaticZones::none());
        explainer.explain(&parsed).await
    }

    /// Returns the IDs of the included instances, and the reasons why the others were excluded.
    async fn instances(&self, question: &str) -> (Vec<String>, Vec<String>) {
        let explanation = self.explain(question).await;
        let instances = explanation.instances.unwrap();
        let (included, excluded): (Vec<InstanceReport>, Vec<_>) =
            instances.shown.into_iter().partition(|instance| instance.included);
        (
            included.into_iter().map(|instance| instance.id).collect(),
            excluded.into_iter().map(|instance| instance.reason).collect(),
        )
    }
}

mod reasons {
    use super::*;

    /// Registers one instance with `checks`, and returns the reason why it is excluded from the
    /// answer.
    async fn exclusion_reason(checks: Vec<Check>) -> String {
        let mut fixture = Fixture::new();
        fixture.register(node("n1", "10.0.0.1"), web("web", &[], ""), checks);
        let (included, mut excluded) = fixture.instances("web.service.consul A").await;
        assert_eq!(included, [""; 0]);
        excluded.pop().unwrap()
    }

    #[tokio::test]
    async fn critical_checks_are_named_with_their_raft_index() {
        let service_check = check("http", Status::Critical, Some("web"));
        let text = exclusion_reason(vec![service_check.clone()]).await;
        assert_eq!(text, "critical: check http (as of index 1)");

        let node_check = check("serfHealth", Status::Critical, None);
        let passing = check("disk", Status::Passing, None);
        let text = exclusion_reason(vec![service_check, passing, node_check]).await;
        let expected =
            "critical: node check serfHealth (as of index 1), check http (as of index 1)";
        assert_eq!(text, expected);
    }

    #[tokio::test]
    async fn instance_without_the_named_port_is_excluded() {
        let mut fixture = Fixture::new();
        let ports = vec![ServicePort { name: "grpc".into(), port: 9090, is_default: true }];
        let row = NodeService {
            service: "web".into(),
            id: "named".into(),
            ports,
            ..NodeService::default()
        };
        fixture.register(node("n1", "10.0.0.1"), row.into_model().unwrap(), Vec::new());
        fixture.register(node("n2", "10.0.0.2"), web("plain", &[], ""), Vec::new());

        for question in ["web.service.grpc.port.consul SRV", "_grpc._tcp.web.service.consul SRV"] {
            let (included, excluded) = fixture.instances(question).await;
            assert_eq!(included, ["named"], "{question}");
            assert_eq!(excluded, ["port: none is named grpc"], "{question}");
        }
    }

    #[tokio::test]
    async fn reason_length_is_bounded() {
        let critical_checks = |count: usize| {
            (0..count)
                .map(|number| check(&format!("c{number:02}"), Status::Critical, Some("web")))
                .collect()
        };
        // A reason names at most 8 checks.
        let reason = exclusion_reason(critical_checks(8)).await;
        assert!(reason.ends_with(", check c07 (as of index 1)"));
        let reason = exclusion_reason(critical_checks(10)).await;
        assert!(reason.ends_with("check c07 (as of index 1), and 2 more"));

        let id = format!("{SERVICE_MAINTENANCE}web");
        let mut maintenance = check(&id, Status::Critical, Some("web"));
        maintenance.notes = "é".repeat(10_000).into();
        // The reason is cut to 512 characters, and one more character marks the cut.
        assert_eq!(exclusion_reason(vec![maintenance]).await.chars().count(), 513);
    }

    #[tokio::test]
    async fn maintenance_is_distinguished_from_failure_and_shows_its_reason() {
        let id = format!("{SERVICE_MAINTENANCE}web");
        let mut maintenance = check(&id, Status::Critical, Some("web"));
        maintenance.notes = "upgrade".into();
        let failed = check("http", Status::Critical, Some("web"));
        let text = exclusion_reason(vec![failed, maintenance]).await;
        assert_eq!(text, "in maintenance: upgrade");

        let node_check = check(NODE_MAINTENANCE, Status::Critical, None);
        assert_eq!(exclusion_reason(vec![node_check]).await, "node in maintenance");
    }

    #[tokio::test]
    async fn warning_instance_is_included_unless_only_passing() {
        for (only_passing, is_included, reason) in [
            (false, true, "node n1 port 80 weight 2, warning: check load (as of index 1)"),
            (true, false, "only_passing: warning: check load (as of index 1)"),
        ] {
            let mut fixture = Fixture::with_options(|options| options.only_passing = only_passing);
            let warning = check("load", Status::Warning, Some("web"));
            fixture.register(node("n1", "10.0.0.1"), web("web", &[], ""), vec![warning]);

            let explanation = fixture.explain("web.service.consul SRV").await;

            let instance = explanation.instances.unwrap().shown.pop().unwrap();
            assert_eq!(instance.included, is_included);
            assert_eq!(instance.reason, reason);
        }
    }

    #[tokio::test]
    async fn tags_that_are_missing_are_named() {
        let mut fixture = Fixture::new();
        fixture.register(node("n1", "10.0.0.1"), web("both", &["v1", "Blue"], ""), Vec::new());
        fixture.register(node("n2", "10.0.0.2"), web("one", &["v1"], ""), Vec::new());
        fixture.register(node("n3", "10.0.0.3"), web("none", &[], ""), Vec::new());

        let (included, excluded) = fixture.instances("v1.blue.web.service.consul A").await;
        assert_eq!(included, ["both"]);
        assert_eq!(excluded, ["tag: no blue among v1", "tag: no v1, it has no tags"]);

        let explanation = fixture.explain("v1.blue.web.service.consul A").await;
        assert_eq!(explanation.rule, "several tags");
        assert_eq!(explanation.tags, ["v1", "blue"]);

        let (included, excluded) = fixture.instances("v2.web.service.consul A").await;
        assert_eq!((included.len(), excluded.len()), (0, 3));
    }

    #[tokio::test]
    async fn address_family_must_match_the_record_type() {
        let mut fixture = Fixture::new();
        fixture.register(node("n1", "10.0.0.1"), web("four", &[], ""), Vec::new());
        fixture.register(node("n2", "10.0.0.2"), web("six", &[], "2001:db8::1"), Vec::new());
        fixture.register(node("n3", "10.0.0.3"), web("host", &[], "db.example.net"), Vec::new());
        let host = "address is the host name db.example.net, and others have addresses \
                    (RFC 2181 section 10.1)";

        let (included, excluded) = fixture.instances("web.service.consul A").await;
        assert_eq!(included, ["four"]);
        assert_eq!(excluded, ["address is IPv6 but A was queried", host]);

        let (included, excluded) = fixture.instances("web.service.consul AAAA").await;
        assert_eq!(included, ["six"]);
        assert_eq!(excluded, ["address is IPv4 but AAAA was queried", host]);

        let (included, _) = fixture.instances("web.service.consul ANY").await;
        assert_eq!(included, ["four", "six"]);
        let (included, _) = fixture.instances("web.service.consul SRV").await;
        assert_eq!(included, ["four", "six", "host"]);

        let (included, excluded) = fixture.instances("web.service.consul TXT").await;
        assert_eq!(included, [""; 0]);
        assert_eq!(excluded[0], "instances have no TXT records");
    }

    #[tokio::test]
    async fn answer_has_one_cname_when_all_addresses_are_host_names() {
        let mut fixture = Fixture::new();
        for (name, host) in [("n1", "A.example.net"), ("n2", "b.example.net")] {
            fixture.register(node(name, "10.0.0.1"), web(name, &[], host), Vec::new());
        }

        let explanation = fixture.explain("web.service.consul MX").await;
        assert_eq!(explanation.records.answer.len(), 1);
        let instances = explanation.instances.unwrap();
        // Both instances count as included, although the answer has a CNAME to only one of them.
        assert_eq!(instances.included, 2);
        assert_eq!(instances.shown[0].reason, "CNAME a.example.net");
        assert_eq!(explanation.answers[OVER_TCP].limit, None);
    }

    #[tokio::test]
    async fn duplicate_records_count_once() {
        let mut fixture = Fixture::new();
        for name in ["n1", "n2"] {
            fixture.register(node(name, "10.0.0.9"), web("web", &[], ""), Vec::new());
        }

        let (included, excluded) = fixture.instances("web.service.consul A").await;
        assert_eq!(included, ["web"]);
        assert_eq!(excluded, ["same record as web on n1: 10.0.0.9"]);

        // The SRV records are not duplicates, because each has its own node as target.
        let (included, _) = fixture.instances("web.service.consul SRV").await;
        assert_eq!(included.len(), 2);
    }

    #[tokio::test]
    async fn unencodable_address_is_reported() {
        let mut fixture = Fixture::new();
        // A label may have at most 63 bytes.
        let long = format!("{}.example", "x".repeat(64));
        fixture.register(node("n1", "10.0.0.1"), web("long", &[], &long), Vec::new());
        let (_, excluded) = fixture.instances("web.service.consul A").await;
        assert_eq!(excluded, [format!("not encodable: address {long:?} is not a valid host name")]);
    }
}

mod limits {
    use super::*;

    /// Returns the text that names the limit that shortened the answer, if any, for UDP without
    /// EDNS, UDP with EDNS, and TCP.
    fn limits(explanation: &Explanation) -> Vec<Option<&str>> {
        let answers = explanation.answers.iter();
        answers.map(|answer| answer.limit.as_deref()).collect()
    }

    #[tokio::test]
    async fn limit_that_shortens_the_answer_is_named_for_each_kind_of_client() {
        let mut fixture = Fixture::new();
        fixture.populate(100);

        let explanation = fixture.explain("web.service.consul A").await;

        // Each text begins with the number of records that were left out. For example, "97 of 100"
        // means that 3 records were sent.
        assert_eq!(
            limits(&explanation),
            [
                Some("97 of 100: dns_config.udp_answer_limit is 3"),
                Some("26 of 100: the message is limited to 1232 bytes"),
                None,
            ]
        );
        assert!(explanation.answers.iter().all(|answer| !answer.truncated));
        let counts = explanation.answers.iter().map(|answer| answer.records);
        assert_eq!(counts.collect::<Vec<_>>(), [3, 74, 100]);
        assert!(explanation.answers[WITH_EDNS].bytes <= 1232);
    }

    #[tokio::test]
    async fn address_record_limit_applies_to_every_transport_but_not_to_srv() {
        let mut fixture = Fixture::with_options(|options| options.a_record_limit = 2);
        fixture.populate(5);
        let explanation = fixture.explain("web.service.consul A").await;
        let text = Some("3 of 5: dns_config.a_record_limit is 2");
        assert_eq!(limits(&explanation), [text; 3]);

        let explanation = fixture.explain("web.service.consul SRV").await;
        let plain = Some("2 of 5: dns_config.udp_answer_limit is 3");
        assert_eq!(limits(&explanation), [plain, None, None]);
    }

    #[tokio::test]
    async fn truncation_is_reported_when_enabled() {
        let mut fixture = Fixture::with_options(|options| options.enable_truncate = true);
        fixture.populate(5);
        let explanation = fixture.explain("web.service.consul A").await;
        let truncated = explanation.answers.iter().map(|answer| answer.truncated);
        assert_eq!(truncated.collect::<Vec<_>>(), [true, false, false]);
    }

    #[tokio::test]
    async fn long_instance_lists_are_truncated_but_fully_counted() {
        let mut fixture = Fixture::new();
        for number in 0..1_001 {
            let address = format!("10.0.{}.{}", number / 250, number % 250);
            let node = node(&format!("n{number:04}"), &address);
            fixture.register(node, web("web", &[], ""), Vec::new());
        }

        let instances = fixture.explain("web.service.consul A").await.instances.unwrap();
        assert_eq!((instances.registered, instances.included), (1_001, 1_001));
        // An explanation lists at most 1,000 instances.
        assert_eq!(instances.shown.len(), 1_000);
    }
}

mod rules {
    use super::*;

    /// Each line has a query, its rule (the form of its name), the RCODE, and a fragment of the
    /// expected `meaning` text.
    const RULES: &str = r#"
web.service.consul A | service | NOERROR | instances of service "web"
v1.web.service.dc1.consul A | tag | NOERROR | with tag "v1"
x.y.web.service.consul A | tag | NOERROR | with tag "x.y"
_web._tcp.service.consul SRV | RFC 2782 | NOERROR | service "web"
_web._v1.consul SRV | RFC 2782 | NOERROR | with tag "v1"
no.service.consul A | service | NXDOMAIN | no service named "no"
v9.web.service.consul A | tag | NXDOMAIN | there are none
y.web.service.consul A | empty non-terminal | NOERROR | longer names
n1.node.consul A | node | NOERROR | node "n1"
a.b.node.consul A | node | NOERROR | node "a.b"
b.node.consul A | empty non-terminal | NOERROR | names of nodes end in it
zz.node.consul A | node | NXDOMAIN | no node is named "zz"
0a000001.addr.consul A | addr | NOERROR | 10.0.0.1
xyz.addr.consul A | no form | NXDOMAIN | hexadecimal digits
q.query.consul A | prepared query | NXDOMAIN | no prepared query or template
web.consul A | no form | NXDOMAIN | none of the labels
web.service.dc1.dc.consul A | service | NOERROR | instances of service "web"
web.connect.consul A | no form | NXDOMAIN | connect
web.service.consul.consul A | no form | NXDOMAIN | twice
consul SOA | apex | NOERROR | the zone itself
ns.consul A | name server | NOERROR | three servers
service.consul A | empty non-terminal | NOERROR | RFC 8020
web.service.dc9.consul A | unknown datacenter | NXDOMAIN | dc1
web.service.dc2.consul A | unreachable datacenter | SERVFAIL | might be wrong
2.0.0.10.in-addr.arpa PTR | reverse | NOERROR | node "a.b"
1.0.1.10.in-addr.arpa PTR | reverse | NOERROR | service "web"
9.9.9.10.in-addr.arpa PTR | reverse | NXDOMAIN | belongs to no node
0.10.in-addr.arpa PTR | reverse | NOERROR | part of an address
www.example.com A | outside | REFUSED | consul.
www.example A | static zone | SERVFAIL | zone example.
"#;

    #[tokio::test]
    async fn each_form_of_name_has_its_rule() {
        let mut fixture = Fixture::with_options(|options| {
            options.static_zones = vec!["example.".to_owned()];
        });
        fixture.sources.datacenters.set(["dc2".parse().unwrap()]);
        fixture.register(node("n1", "10.0.0.1"), web("web", &["v1"], "10.1.0.1"), Vec::new());
        fixture.register(node("a.b", "10.0.0.2"), web("web2", &["x.y"], ""), Vec::new());

        for line in RULES.trim().lines() {
            let fields: Vec<&str> = line.split(" | ").collect();
            let &[question, rule, status, meaning] = fields.as_slice() else {
                panic!("{line}");
            };
            let explanation = fixture.explain(question).await;
            let actual =
                (explanation.rule.as_str(), explanation.answers[WITH_EDNS].status.as_str());
            assert_eq!(actual, (rule, status), "{question}: {}", explanation.meaning);
            assert!(explanation.meaning.contains(meaning), "{question}: {}", explanation.meaning);
        }
    }

    #[tokio::test]
    async fn ttl_is_reported_with_the_setting_that_it_comes_from() {
        let mut fixture = Fixture::with_options(|options| {
            let ttl = |key: &str, seconds| (key.to_owned(), Duration::from_secs(seconds));
            options.service_ttl = [ttl("w*", 5), ttl("api", 7)].into();
            options.node_ttl = Duration::from_secs(9);
            options.soa.min_ttl = Duration::from_secs(3);
        });
        fixture.register(node("n1", "10.0.0.1"), web("web", &[], ""), Vec::new());
        let mut other = web("other", &[], "");
        other.name = "other".parse().unwrap();
        fixture.register(node("n1", "10.0.0.1"), other, Vec::new());

        for (question, seconds, source) in [
            ("web.service.consul A", 5, r#"dns_config.service_ttl["w*"]"#),
            ("other.service.consul A", 0, "default, dns_config.service_ttl has no key for it"),
            ("n1.node.consul A", 9, "dns_config.node_ttl"),
            ("n1.node.consul AAAA", 3, "dns_config.soa.min_ttl"),
            ("web.service.consul AAAA", 3, "dns_config.soa.min_ttl"),
            ("nope.service.consul A", 3, "dns_config.soa.min_ttl"),
        ] {
            let explanation = fixture.explain(question).await;
            let ttl = explanation.ttl.unwrap();
            assert_eq!((ttl.seconds, ttl.source.as_str()), (seconds, source), "{question}");
            let records = &explanation.records;
            let mut lines = records.answer.iter().chain(&records.authority);
            // The second field of a printed record is its TTL.
            let field = lines.next().unwrap().split_whitespace().nth(1);
            assert_eq!(field, Some(seconds.to_string().as_str()), "{question}");
        }
    }

    #[tokio::test]
    async fn an_empty_answer_shows_its_extended_error() {
        let mut fixture = Fixture::new();
        let critical = check("http", Status::Critical, Some("web"));
        fixture.register(node("n1", "10.0.0.1"), web("web", &[], ""), vec![critical]);

        let explanation = fixture.explain("web.service.consul A").await;
        // The text is the extended error's code (0, "Other") and its message.
        assert_eq!(explanation.answers[WITH_EDNS].errors, ["0: 1 instance: 1 critical"]);
        assert_eq!(
            explanation.answers[WITHOUT_EDNS].errors, [""; 0],
            "an extended error needs EDNS"
        );
    }

    #[tokio::test]
    async fn stale_state_is_noted() {
        let mut fixture = Fixture::new();
        fixture.populate(1);
        fixture.sources.freshness.set_last_contact(Duration::from_secs(60));

        let explanation = fixture.explain("web.service.consul A").await;
        assert_eq!(explanation.notes.len(), 1);
        assert!(explanation.notes[0].starts_with("the leader was last heard from 60"));
        // Extended DNS Error 3 is "Stale Answer".
        assert_eq!(explanation.answers[WITH_EDNS].errors, ["3"]);
    }

    #[tokio::test]
    async fn explain_does_not_update_metrics() {
        let zone = format!("{}.consul", "d".repeat(60));
        let mut fixture = Fixture::with_options(|options| options.domain.clone_from(&zone));
        // With `.node.dc1.<zone>` appended, this name is too long for the target of an SRV record.
        let long = format!("{0}.{0}.{0}", "x".repeat(59));
        fixture.register(node(&long, "10.0.0.1"), web("web", &[], ""), Vec::new());

        let name = format!("web.service.{zone}.");
        let explanation = fixture.explain(&format!("{name} SRV")).await;
        let note = "records that cannot be encoded were omitted".to_owned();
        assert!(explanation.notes.contains(&note), "{:?}", explanation.notes);
        assert_eq!(fixture.sources.unencodable.get(), 0);

        // When the same question arrives as a real DNS query, the `unencodable` counter does
        // increase.
        let mut query = Message::query();
        query.add_query(Query::query(name.parse().unwrap(), RecordType::SRV));
        let mut buffer = query.to_vec().unwrap();
        let received = ReceivedQuery {
            length: buffer.len(),
            transport: Transport::Tcp,
            source: ([127, 0, 0, 1], 5353).into(),
        };
        // The responder writes its response into the same buffer, so give it the size of the
        // largest message.
        buffer.resize(65_535, 0);
        Responder::new(fixture.sources.clone()).handle(&received, &mut buffer);
        assert_eq!(fixture.sources.unencodable.get(), 1);
    }
}

/// Starts an agent with six instances of `web` that differ in address, tags and health.
async fn agent() -> TestAgent {
    let content = json!({"dns_config": {"service_ttl": {"web": "5s"}}});
    let agent = TestAgent::with_config(&content.to_string()).await;
    for (node, address, id, tags, status) in [
        ("a", "10.0.0.1", "web-1", &["v1"][..], "critical"),
        ("b", "10.0.0.2", "web-2", &["v1", "v2"], "warning"),
        ("c", "2001:db8::3", "web-3", &["v1"], "passing"),
        ("d", "db.example.net", "web-4", &[], "passing"),
        ("e", "10.0.0.2", "web-5", &["v2"], "passing"),
        ("f", "10.0.0.6", "web-6", &["v2"], "passing"),
    ] {
        let registration = json!({
            "Node": node, "Address": address,
            "Service": {"ID": id, "Service": "web", "Tags": tags, "Port": 80},
            "Check": {"CheckID": "http", "Name": "http", "Status": status, "ServiceID": id},
        });
        agent.register_in_catalog(registration).await;
    }
    agent
}

async fn explain(agent: &TestAgent, question: &str) -> Value {
    let (name, record_type) = question.split_once(' ').unwrap();
    let path = format!("/v1/dns/explain?name={name}&type={record_type}");
    let reply = get(agent.http_address(), &path).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()
}

#[tokio::test(flavor = "multi_thread")]
async fn explanations_agree_with_what_dns_answers() {
    let agent = agent().await;
    for question in [
        "web.service.consul A",
        "web.service.consul AAAA",
        "web.service.consul ANY",
        "web.service.consul SRV",
        "web.service.consul TXT",
        "v1.web.service.consul A",
        "v2.web.service.consul SRV",
        "v1.v2.web.service.consul A",
        "_web._v2.consul SRV",
        "v9.web.service.consul A",
        "a.node.consul A",
        "c.node.consul A",
        "consul NS",
        "nope.service.consul A",
        "6.0.0.10.in-addr.arpa PTR",
        "www.example.com A",
    ] {
        let explained = explain(&agent, question).await;
        let answer = agent.query(question).await;

        // `agent.query` sends its query over UDP with EDNS.
        let edns_answer = &explained["Answers"][WITH_EDNS];
        let code = herald_dns_client::dig::mnemonic(answer.code());
        assert_eq!(edns_answer["Status"], json!(code), "{question}");
        assert_eq!(edns_answer["Records"], json!(answer.message.answers.len()), "{question}");
        if let Some(included) = explained["Instances"]["Included"].as_u64() {
            let records = u64::try_from(answer.message.answers.len()).unwrap();
            assert_eq!(included, records, "{question}: {explained}");
        }
    }
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_endpoint_returns_every_field() {
    let agent = agent().await;
    let explained = explain(&agent, "v2.WEB.service.consul. a").await;
    assert_eq!(explained["Name"], json!("v2.web.service.consul."));
    assert_eq!(explained["Type"], json!("A"));
    assert_eq!(explained["Rule"], json!("tag"));
    assert_eq!(explained["Service"], json!("web"));
    assert_eq!(explained["Tags"], json!(["v2"]));
    assert_eq!(explained["Node"], Value::Null);
    let ttl = json!({"Seconds": 5, "Source": "dns_config.service_ttl[\"web\"]"});
    assert_eq!(explained["TTL"], ttl);

    let instances = &explained["Instances"];
    assert_eq!(instances["Registered"], json!(6));
    // Three instances have the tag `v2`, but two of them share the address 10.0.0.2.
    assert_eq!(instances["Included"], json!(2));
    let last = json!({
        "Node": "f", "ID": "web-6", "Address": "10.0.0.6", "Port": 80, "Included": true,
        "Reason": "10.0.0.6",
    });
    assert_eq!(instances["List"][5], last);

    assert_eq!(explained["Answers"].as_array().unwrap().len(), 3);
    assert_eq!(explained["Records"]["Answer"].as_array().unwrap().len(), 2);
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_parameter_is_rejected_and_quoted_in_the_error() {
    let agent = TestAgent::start().await;
    for (query, text) in [
        ("", "query parameter name is empty, a domain name like web.service.consul is needed"),
        ("name=a..b", "query parameter name \"a..b\" has a label of 0 bytes, 1 to 63 are allowed"),
        (
            "name=a&type=NOPE",
            "query parameter type \"NOPE\" is not a record type, one like A, AAAA, SRV, TXT or ANY is \
             needed, or TYPE and a number",
        ),
        ("name=a&dc=dc9", "No path to datacenter"),
    ] {
        let reply = get(agent.http_address(), &format!("/v1/dns/explain?{query}")).await;
        assert_eq!((reply.status, reply.text().as_str()), (400, text), "{query}");
    }

    // In a message, each of these labels takes 2 bytes and the root takes 1.
    let name = "x.".repeat(200);
    let reply = get(agent.http_address(), &format!("/v1/dns/explain?name={name}")).await;
    assert_eq!(reply.status, 400);
    assert!(reply.text().ends_with("takes 401 bytes, at most 255 are allowed"));

    // A type may be given by its number. 65 is the number of HTTPS.
    let reply = get(agent.http_address(), "/v1/dns/explain?name=consul&type=TYPE65").await;
    assert_eq!(reply.json()["Type"], json!("HTTPS"));
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_returns_404_when_dns_is_disabled() {
    let agent = TestAgent::with_config(&json!({"ports": {"dns": -1}}).to_string()).await;
    let reply = get(agent.http_address(), "/v1/dns/explain?name=consul").await;
    assert_eq!(reply.status, 404);
    assert!(reply.text().starts_with("this agent does not answer DNS"));
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_in_a_static_zone_is_explained_from_its_zone_file() {
    let directory = Directory::new();
    let zone = "$ORIGIN example.\n$TTL 60\n@ IN SOA ns hostmaster 1 3600 600 86400 60\n\
                @ IN NS ns\nns IN A 10.9.9.9\n";
    let file = directory.write("example.zone", zone);
    let content = json!({"zones_dir": file.parent().unwrap()});
    let agent = TestAgent::with_config(&content.to_string()).await;

    let explained = explain(&agent, "ns.example A").await;
    assert_eq!(explained["Rule"], json!("static zone"));
    assert_eq!(explained["Records"]["Answer"], json!(["ns.example.\t\t60\tIN\tA\t10.9.9.9"]));
    agent.stop().await;
}

/// Runs `herald explain` against `agent`.
async fn run_explain(agent: &TestAgent, arguments: &[&str]) -> Finished {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_herald"));
    command
        .arg("explain")
        .args(arguments)
        .env("HERALD_HTTP_ADDR", agent.http_address().to_string())
        .kill_on_drop(true)
        .stdin(Stdio::null());
    finish(command).await
}

/// Masks what varies between runs: Raft indexes, timestamps and the SOA serial.
fn mask_variable_parts(text: &str) -> String {
    let mut masked = text.to_owned();
    for (pattern, mask) in [
        (r"index \d+", "index N"),
        (r"hostmaster\.consul\. \d+", "hostmaster.consul. TIME"),
        (r"[\d-]{10}T[\d:]{8}Z", "TIME"),
    ] {
        masked = regex::Regex::new(pattern).unwrap().replace_all(&masked, mask).into_owned();
    }
    masked
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_command_prints_tables() {
    let agent = agent().await;
    let Finished { code, out, err } = run_explain(&agent, &["v1.web.service.consul"]).await;
    assert_eq!((code, err.as_str()), (0, ""));
    let expected = "\
Question:  v1.web.service.consul. A
Rule:      tag
Meaning:   instances of service \"web\" with tag \"v1\"
TTL:       5 s (dns_config.service_ttl[\"web\"])
State:     index N

Instances: 6 registered, 1 in the answer
In   Node  ID     Address         Port  Why
no   a     web-1  10.0.0.1        80    critical: check http (as of index N)
yes  b     web-2  10.0.0.2        80    10.0.0.2, warning: check http (as of index N)
no   c     web-3  2001:db8::3     80    address is IPv6 but A was queried
no   d     web-4  db.example.net  80    tag: no v1, it has no tags
no   e     web-5  10.0.0.2        80    tag: no v1 among v2
no   f     web-6  10.0.0.6        80    tag: no v1 among v2

Node  ID     Check  Since                 Output
a     web-1  http   TIME
b     web-2  http   TIME

Client       Status   Records  Bytes     TC  Left out
UDP and TCP  NOERROR  1        55 or 66  no  nothing

Answer (UDP with EDNS 1232):
v1.web.service.consul.\t5\tIN\tA\t10.0.0.2
";
    assert_eq!(mask_variable_parts(&out), expected);

    let Finished { code, out, .. } = run_explain(&agent, &["v3.web.service.consul", "SRV"]).await;
    assert_eq!(code, 0);
    let expected = "
Client       Status    Records  Bytes      TC  Left out
UDP and TCP  NXDOMAIN  0        89 or 100  no  nothing

Authority (UDP with EDNS 1232):
service.consul.\t\t0\tIN\tSOA\tns.consul. hostmaster.consul. TIME 3600 600 86400 0
";
    let out = mask_variable_parts(&out);
    assert!(out.ends_with(expected), "{out}");
    agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_command_prints_json_and_errors() {
    let agent = agent().await;
    let Finished { code, out, .. } =
        run_explain(&agent, &["-format=json", "web.service.consul", "SRV"]).await;
    assert_eq!(code, 0);
    let printed: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(printed["Rule"], json!("service"));

    for (arguments, expected) in [
        (&[][..], "A name is required, for example: herald explain web.service.consul SRV\n"),
        (&["a", "A", "B"], "Expected a name and an optional type, got 3 arguments\n"),
        (
            &["-format=xml", "a"],
            "invalid value \"xml\" for flag -format: expected one of text, json\n",
        ),
        (
            &["a..b"],
            "Error explaining: Unexpected response code: 400 (query parameter name \"a..b\" has a \
             label of 0 bytes, 1 to 63 are allowed)\n",
        ),
    ] {
        run_explain(&agent, arguments).await.assert_output(1, "", expected);
    }
    agent.stop().await;
}

mod without_a_catalog {
    use super::*;

    #[tokio::test]
    async fn catalog_names_are_servfail_until_a_server_is_reached() {
        let mut fixture = Fixture::new();
        // A new `Freshness` says that this agent has never had contact with a server, so it has no
        // catalog yet.
        fixture.sources.freshness = Arc::new(Freshness::new());

        for (question, rule) in [
            ("web.service.consul A", "service"),
            ("n1.node.consul A", "node"),
            ("ns.consul A", "name server"),
            ("1.0.0.10.in-addr.arpa PTR", "reverse"),
        ] {
            let explanation = fixture.explain(question).await;
            assert_eq!(explanation.rule, rule);
            assert!(explanation.meaning.starts_with("not known"), "{question}");
            assert!(explanation.notes[0].contains("until a server has been reached"));
            let with_edns = &explanation.answers[WITH_EDNS];
            assert_eq!(with_edns.status, "SERVFAIL");
            // Extended DNS Error 14 is "Not Ready".
            assert!(with_edns.errors[0].contains("14"), "{:?}", with_edns.errors);
            assert_eq!(explanation.ttl, None);
        }

        let apex = fixture.explain("consul SOA").await;
        assert_eq!(
            (apex.rule.as_str(), apex.answers[WITHOUT_EDNS].status.as_str()),
            ("apex", "NOERROR")
        );
    }
}
