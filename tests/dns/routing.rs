//! A service's own TTL, zone-aware answers and the guard, at a server and at a client agent.
//!
//! The guard keeps recently failed instances in answers while too few instances are healthy. A
//! service turns the guard on by stating a minimum in its metadata `dns-min-healthy`.
//!
//! The instance `ZN` is the `N`th of the zone `Z`. It has the node `nZN` and the address
//! `10.Z.0.N`, and the clients of that zone have addresses in `127.Z.0.0/16`. Zones 1 and 2 are in
//! the region `eu`.

use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, Query};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use hickory_proto::rr::{Name, RecordType};
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use herald_dns_client::dig;
use herald_types::Transport;

use super::client_agent::Pair;
use crate::cli::run_cli;
use crate::support::agent::{TIMEOUT, TestAgent};
use crate::support::eventually;
use crate::support::http::request;

const WEB: &str = "web.service.consul";
/// Three instances in each of the three zones.
const ALL: [u8; 9] = [11, 12, 13, 21, 22, 23, 31, 32, 33];

/// Registers instances of `web` with this status and metadata. The first of each zone has the tag
/// `first`.
async fn register(agent: &TestAgent, instances: &[u8], status: &str, meta: &Value) {
    for instance in instances {
        let zone = instance / 10;
        let number = instance % 10;
        let region = if zone < 3 { "eu" } else { "us" };
        let tags = if number == 1 { ["any", "first"] } else { ["any", "other"] };
        let registration = json!({
            "Node": format!("n{zone}{number}"),
            "Address": format!("10.{zone}.0.{number}"),
            "Locality": {"Region": region, "Zone": format!("z{zone}")},
            "Service": {"Service": "web", "Port": 80, "Tags": tags, "Meta": meta},
            "Check": {"CheckID": "web", "Name": "web", "ServiceID": "web", "Status": status},
        });
        agent.register_in_catalog(registration).await;
    }
}

async fn create_query(pair: &Pair, query: Value) {
    let reply =
        request(pair.server.http_address(), "POST", "/v1/query", &[], &query.to_string()).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
}

/// Starts both agents with the settings `locality` and the networks of the three zones.
async fn with_zones(mut locality: Value) -> Pair {
    // The longest match counts, so the /14 leaves 127.0.0.0/16 and 127.3.0.0/16 to zone 3.
    locality["networks"] =
        json!({"127.0.0.0/14": "us/z3", "127.1.0.0/16": "eu/z1", "127.2.0.0/16": "eu/z2"});
    locality["trusted_resolvers"] = json!(["127.2.0.53/32"]);
    Pair::alike(json!({"locality": locality})).await
}

fn edns_query(name: &str, kind: RecordType) -> Message {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(format!("{name}.")).unwrap(), kind));
    query.edns.insert(Edns::new()).set_max_payload(1232);
    query
}

/// Sends `query` from the address `source`, and returns the response.
async fn exchange(agent: &TestAgent, source: &str, query: &Message) -> Message {
    let socket = UdpSocket::bind((source, 0)).await.unwrap();
    socket.send_to(&query.to_vec().unwrap(), agent.dns()).await.unwrap();
    let mut buffer = [0; 1232];
    let length = tokio::time::timeout(TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    Message::from_vec(&buffer[..length]).unwrap()
}

/// Returns the instances whose addresses are in any section of `message`. An IPv6 address counts as
/// the instance 0.
fn instances(message: &Message) -> Vec<u8> {
    let mut found = Vec::new();
    for record in message.answers.iter().chain(&message.additionals) {
        match record.data.ip_addr() {
            Some(IpAddr::V4(address)) => {
                let [_, zone, _, number] = address.octets();
                found.push(10 * zone + number);
            }
            Some(IpAddr::V6(_)) => found.push(0),
            None => {}
        }
    }
    found.sort_unstable();
    found
}

/// Waits until both agents answer `name` with the instances `expected` to a client in `zone`.
async fn wait_for_instances(pair: &Pair, name: &str, zone: u8, expected: &[u8]) {
    let source = format!("127.{zone}.0.9");
    let query = edns_query(name, RecordType::A);
    for agent in pair.both() {
        eventually(async || instances(&exchange(agent, &source, &query).await) == expected).await;
    }
}

/// Waits until both agents answer each question with records that all have the TTL `seconds`.
async fn wait_for_ttl(pair: &Pair, questions: &[&str], seconds: u32) {
    for (agent, question) in itertools::iproduct!(pair.both(), questions) {
        eventually(async || {
            let message = agent.query(question).await.message;
            let glue = message.additionals.iter().filter(|record| record.data.ip_addr().is_some());
            let mut records = message.answers.iter().chain(glue);
            !message.answers.is_empty() && records.all(|record| record.ttl == seconds)
        })
        .await;
    }
}

/// Waits until all records of `web` in a zone transfer have the TTL `seconds`.
async fn wait_for_transferred_ttl(server: &TestAgent, seconds: u32) {
    eventually(async || {
        let zone = server.query_over(Transport::Tcp, "consul AXFR".parse().unwrap()).await;
        let mut records = zone.message.answers;
        records.retain(|record| record.name.to_string().contains("web"));
        !records.is_empty() && records.iter().all(|record| record.ttl == seconds)
    })
    .await;
}

#[tokio::test]
async fn shortest_stated_ttl_applies_to_every_name_of_the_service() {
    let config = json!({"service_ttl": {"w*": "9s"}, "transfer": {"allow": ["127.0.0.0/8"]}});
    let pair = Pair::alike(config).await;
    let names = [
        "web.service.consul A",
        "first.web.service.consul A",
        "_web._tcp.service.consul SRV",
        "plain.query.consul A",
    ];
    create_query(&pair, json!({"Name": "plain", "Service": {"Service": "web"}})).await;

    // While no instance states a TTL in its metadata, the prefix `w*` in `service_ttl` applies.
    register(&pair.server, &[11], "passing", &json!({})).await;
    wait_for_ttl(&pair, &names, 9).await;

    register(&pair.server, &[12], "passing", &json!({"dns-ttl": "30"})).await;
    wait_for_ttl(&pair, &names, 30).await;
    wait_for_transferred_ttl(&pair.server, 30).await;

    // The TTL of a critical instance counts too, although that instance is in no answer.
    register(&pair.server, &[13], "critical", &json!({"dns-ttl": "5s"})).await;
    wait_for_ttl(&pair, &names, 5).await;
    wait_for_transferred_ttl(&pair.server, 5).await;

    pair.server.put("/v1/catalog/deregister", json!({"Node": "n13"})).await;
    wait_for_ttl(&pair, &names, 30).await;
    pair.stop().await;
}

#[tokio::test]
async fn operator_overrides_and_limits_a_stated_ttl() {
    let pair = Pair::alike(json!({"service_ttl": {"db": "2s"}, "service_ttl_max": "1m"})).await;
    for name in ["web", "db"] {
        pair.register("n2", "10.0.0.2", json!({"Service": name, "Meta": {"dns-ttl": "2h"}})).await;
    }
    let query = json!({"Name": "own", "Service": {"Service": "web"}, "DNS": {"TTL": "7s"}});
    create_query(&pair, query).await;

    // Both services state 2 h. `service_ttl_max` limits the TTL of `web`, and an exact name in
    // `service_ttl` overrides the TTL of `db`. The prepared query has a TTL of its own.
    wait_for_ttl(&pair, &["web.service.consul A"], 60).await;
    wait_for_ttl(&pair, &["db.service.consul A"], 2).await;
    wait_for_ttl(&pair, &["own.query.consul A"], 7).await;
    pair.stop().await;
}

#[tokio::test]
async fn invalid_hints_are_ignored_and_explained() {
    let pair = with_zones(json!({})).await;
    let meta = json!({"dns-ttl": "-3s", "dns-locality": "rack", "dns-min-healthy": "101%"});
    register(&pair.server, &[11, 12, 21], "passing", &meta).await;
    register(&pair.server, &[21], "critical", &meta).await;

    // With valid hints, the guard would keep the instance 21, and the TTL would not be 0.
    wait_for_instances(&pair, WEB, 2, &[11, 12]).await;
    wait_for_ttl(&pair, &["web.service.consul A"], 0).await;
    for agent in pair.both() {
        let out = run_cli(agent, "explain web.service.consul").await.out;
        assert_eq!(out.matches("is ignored, because it is not").count(), 3, "{out}");
    }
    pair.stop().await;
}

#[tokio::test]
async fn answer_widens_from_the_zone_to_the_region_to_all_and_back() {
    let pair = with_zones(json!({})).await;
    let meta = json!({"dns-locality": "zone"});
    register(&pair.server, &ALL, "passing", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[11, 12, 13]).await;
    wait_for_instances(&pair, WEB, 3, &[31, 32, 33]).await;
    // There is no zone 9, so this client cannot be located.
    wait_for_instances(&pair, WEB, 9, &ALL).await;

    // A zone or a region serves its clients alone only while 70% of its instances are healthy. Zone
    // 1 now has 2 of 3, which is too few, and the region `eu` has 5 of 6.
    register(&pair.server, &[11], "critical", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[12, 13, 21, 22, 23]).await;
    wait_for_instances(&pair, WEB, 2, &[21, 22, 23]).await;
    let out = run_cli(&pair.client, "explain -client 127.1.0.9 web.service.consul").await.out;
    assert!(out.contains("is in eu/z1, and gets the instances of its region"), "{out}");
    assert!(out.contains("locality: us/z3"), "{out}");

    // The region now has 4 of 6, which is too few as well.
    register(&pair.server, &[12], "critical", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[13, 21, 22, 23, 31, 32, 33]).await;

    register(&pair.server, &[11, 12], "passing", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[11, 12, 13]).await;

    for step in ["zone", "region", "all", "unknown"] {
        let metric =
            format!(r#"herald_dns_locality_answers_total{{transport="udp",step="{step}"}}"#);
        assert!(pair.metric(&metric).await > 0.0, "{step}");
    }
    pair.stop().await;
}

#[tokio::test]
async fn locality_applies_after_tags_and_never_empties_an_answer() {
    let pair = with_zones(json!({"default": "zone"})).await;
    register(&pair.server, &ALL, "passing", &json!({})).await;
    let service = json!({"Service": "web", "Locality": {"Region": "us", "Zone": "z3"}});
    pair.register("far", "fd00::1", service).await;

    wait_for_instances(&pair, "other.web.service.consul", 1, &[12, 13]).await;
    wait_for_instances(&pair, "any.other.web.service.consul", 1, &[12, 13]).await;
    // A zone or a region needs two instances to serve its clients alone. Only one instance in each
    // zone has the tag `first`. That makes two in the region `eu`, but one in `us`.
    wait_for_instances(&pair, "first.web.service.consul", 1, &[11, 21]).await;
    wait_for_instances(&pair, "first.web.service.consul", 3, &[11, 21, 31]).await;

    // The only instance with an IPv6 address is in another region.
    let query = edns_query(WEB, RecordType::AAAA);
    for agent in pair.both() {
        eventually(async || exchange(agent, "127.1.0.9", &query).await.answers.len() == 1).await;
    }
    pair.stop().await;
}

#[tokio::test]
async fn srv_records_are_zone_aware_only_on_request() {
    let pair = with_zones(json!({})).await;
    let query = edns_query(WEB, RecordType::SRV);
    // The first three of `ALL` are the instances of zone 1, where the client is.
    for (mode, expected) in [("zone", &ALL[..]), ("zone+srv", &ALL[..3])] {
        register(&pair.server, &ALL, "passing", &json!({"dns-locality": mode})).await;
        for agent in pair.both() {
            eventually(async || instances(&exchange(agent, "127.1.0.9", &query).await) == expected)
                .await;
        }
    }
    pair.stop().await;
}

/// Queries `web` from the address `resolver`, with the client subnet `subnet`/24.
async fn query_with_subnet(agent: &TestAgent, resolver: &str, subnet: &str) -> Message {
    let mut query = edns_query(WEB, RecordType::A);
    let source_prefix = 24;
    let no_scope = 0;
    let option =
        EdnsOption::Subnet(ClientSubnet::new(subnet.parse().unwrap(), source_prefix, no_scope));
    query.edns.as_mut().unwrap().options_mut().insert(option);
    exchange(agent, resolver, &query).await
}

/// Returns the scope prefix length of the client subnet that `response` echoes. A resolver may
/// reuse the answer for clients that share this many leading bits, so 0 means for all clients.
fn scope_prefix(response: &Message) -> u8 {
    let edns = response.edns.as_ref().unwrap();
    let Some(EdnsOption::Subnet(echoed)) = edns.option(EdnsCode::Subnet) else {
        panic!("{response}");
    };
    echoed.scope_prefix()
}

#[tokio::test]
async fn client_subnet_counts_from_trusted_resolvers_and_is_echoed_with_its_scope() {
    let pair = with_zones(json!({})).await;
    let trusted = "127.2.0.53";
    let untrusted = "127.2.0.54";

    register(&pair.server, &ALL, "passing", &json!({})).await;
    // The service is not zone-aware yet, so every client gets the same answer.
    let response = query_with_subnet(&pair.server, trusted, "127.1.0.0").await;
    assert_eq!(instances(&response), ALL);
    assert_eq!(scope_prefix(&response), 0);

    // The hint of one instance makes the whole service zone-aware.
    register(&pair.server, &[33], "passing", &json!({"dns-locality": "zone"})).await;
    wait_for_instances(&pair, WEB, 1, &[11, 12, 13]).await;
    for agent in pair.both() {
        let response = query_with_subnet(agent, trusted, "127.1.0.0").await;
        assert_eq!(instances(&response), [11, 12, 13]);
        assert_eq!(scope_prefix(&response), 24);

        // A subnet in no zone gets all instances. That answer must not be reused for other subnets.
        let response = query_with_subnet(agent, trusted, "192.0.2.0").await;
        assert_eq!(instances(&response), ALL);
        assert_eq!(scope_prefix(&response), 24);

        // The subnet from an untrusted resolver is ignored. The resolver itself is in zone 2.
        let response = query_with_subnet(agent, untrusted, "127.1.0.0").await;
        assert_eq!(instances(&response), [21, 22, 23]);
        assert_eq!(scope_prefix(&response), 0);
    }
    pair.stop().await;
}

#[tokio::test]
async fn client_is_located_by_the_catalog_or_by_its_agent() {
    let located = |zone| json!({"locality": {"region": "eu", "zone": zone}});
    let pair = Pair::with_configs(located("z2"), located("z1")).await;
    register(&pair.server, &ALL, "passing", &json!({"dns-locality": "zone"})).await;
    let caller = json!({
        "Node": "caller", "Address": "127.7.0.1", "NodeMeta": {"region": "us", "zone": "z3"},
    });
    pair.server.register_in_catalog(caller).await;

    // Both agents' nodes have the address 127.0.0.1. A client agent must still place a query from
    // that address in its own zone, not in the server's.
    let query = edns_query(WEB, RecordType::A);
    for (agent, source, expected) in [
        (&pair.server, "127.7.0.1", [31, 32, 33]),
        (&pair.server, "127.0.0.1", [21, 22, 23]),
        (&pair.client, "127.0.0.1", [11, 12, 13]),
        (&pair.client, "127.0.0.9", [11, 12, 13]),
    ] {
        eventually(async || instances(&exchange(agent, source, &query).await) == expected).await;
    }
    pair.stop().await;
}

#[tokio::test]
async fn guard_keeps_the_last_instances_to_fail() {
    let pair = Pair::alike(json!({})).await;
    let meta = json!({"dns-min-healthy": "50%"});
    register(&pair.server, &[11, 12, 13], "passing", &meta).await;
    // This instance is never healthy.
    register(&pair.server, &[14], "critical", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[11, 12, 13]).await;

    // 50% of four instances is two. After each failure, these two are 11 and 12: each is either
    // still healthy or among the last to fail.
    for failed in [13, 11, 12] {
        register(&pair.server, &[failed], "critical", &meta).await;
        // A client agent orders failures as it learns of them, so wait until it knows of this one.
        let node = format!("n{failed}");
        eventually(async || {
            let out = run_cli(&pair.client, "explain web.service.consul").await.out;
            out.lines().any(|line| line.contains(&node) && line.contains("critical"))
        })
        .await;
        wait_for_instances(&pair, WEB, 1, &[11, 12]).await;
    }

    for agent in pair.both() {
        let answer = agent.query("web.service.consul A").await;
        let errors = dig::extended_errors(&answer.message.edns.unwrap());
        assert_eq!(errors, [(0, "guard: 4 of 4 instances are critical".to_owned())]);

        let explained = run_cli(agent, "explain web.service.consul").await.out;
        assert_eq!(explained.matches("guard: kept although critical").count(), 2);

        let status = run_cli(agent, "status").await;
        assert!(status.out.contains("Guard: web: 4 of 4 instances are critical"), "{}", status.out);

        let passing = agent.http.get::<Value>("/v1/health/service/web?passing").await.unwrap();
        assert_eq!(passing, json!([]));
    }
    assert!(pair.metric("herald_dns_guarded_services").await > 0.0);
    assert!(pair.metric(r#"herald_dns_guarded_answers_total{transport="udp"}"#).await > 0.0);

    // 50% of the remaining three instances rounds up to two, so the guard now keeps 13 as well.
    pair.server.put("/v1/catalog/deregister", json!({"Node": "n12"})).await;
    wait_for_instances(&pair, WEB, 1, &[11, 13]).await;
    pair.stop().await;
}

#[tokio::test]
async fn guard_ends_with_its_hold() {
    let pair = Pair::alike(json!({"guard": {"hold": "3s"}})).await;
    let meta = json!({"dns-min-healthy": "2"});
    register(&pair.server, &[11, 12], "passing", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[11, 12]).await;

    register(&pair.server, &[11, 12], "critical", &meta).await;

    // The guard keeps both instances at first, and drops them 3 s after their failure.
    assert_eq!(pair.server.query("web.service.consul A").await.data().len(), 2);
    wait_for_instances(&pair, WEB, 1, &[]).await;
    pair.stop().await;
}

#[tokio::test]
async fn guard_keeps_no_instance_in_maintenance() {
    let pair = Pair::alike(json!({})).await;
    let service = json!({
        "Name": "web", "Address": "10.1.0.1", "Meta": {"dns-min-healthy": "100%"},
        "Check": {"TTL": "1h", "Status": "passing"},
    });
    pair.client.register(service).await;
    wait_for_instances(&pair, WEB, 1, &[11]).await;
    pair.client.put("/v1/agent/check/fail/service:web", Value::Null).await;
    eventually(async || {
        pair.server.query("web.service.consul A").await.to_string().contains("guard")
    })
    .await;

    pair.client.put("/v1/agent/service/maintenance/web?enable=true", Value::Null).await;

    wait_for_instances(&pair, WEB, 1, &[]).await;
    pair.stop().await;
}

#[tokio::test]
async fn guarded_instances_count_as_unhealthy_for_their_zone() {
    let pair = with_zones(json!({})).await;
    let meta = json!({"dns-locality": "zone", "dns-min-healthy": "100%"});
    register(&pair.server, &ALL, "passing", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[11, 12, 13]).await;

    register(&pair.server, &[11], "critical", &meta).await;

    // The guard keeps the instance 11, but zone 1 still counts only 2 of 3 as healthy. So its
    // clients get the six instances of the region.
    wait_for_instances(&pair, WEB, 1, &ALL[..6]).await;
    wait_for_instances(&pair, WEB, 2, &[21, 22, 23]).await;
    pair.stop().await;
}

#[tokio::test]
async fn guard_works_at_a_client_agent_that_missed_the_failure() {
    let pair = Pair::alike(json!({})).await;
    let meta = json!({"dns-min-healthy": "1"});
    let service = json!({"Service": "web", "Address": "10.1.0.1", "Meta": meta});
    for status in ["passing", "critical"] {
        let check = json!({"CheckID": "web", "Name": "web", "ServiceID": "web", "Status": status});
        let registration =
            json!({"Node": "n2", "Address": "10.9.0.1", "Service": service, "Check": check});
        pair.server.register_in_catalog(registration).await;
    }

    // The second name is the SRV target that MongoDB's drivers get.
    for name in [WEB, "0a010001.web.service.consul"] {
        wait_for_instances(&pair, name, 1, &[11]).await;
    }
    pair.stop().await;
}

#[tokio::test]
async fn guard_keeps_no_instance_that_was_never_healthy() {
    let pair = Pair::alike(json!({})).await;
    let register_at = async |node: &str, address: &str, status: &str, output: &str| {
        let service =
            json!({"Service": "web", "Address": address, "Meta": {"dns-min-healthy": "100%"}});
        let check = json!({
            "CheckID": "web", "Name": "web", "ServiceID": "web", "Status": status, "Output": output,
        });
        let registration =
            json!({"Node": node, "Address": "10.9.0.1", "Service": service, "Check": check});
        pair.server.register_in_catalog(registration).await;
    };

    // The guard may keep only the instance on `failed`. The instance on `new` has never been
    // healthy, and the one on `moved` has not been healthy at its current address.
    register_at("failed", "10.1.0.1", "passing", "").await;
    register_at("failed", "10.1.0.1", "critical", "").await;
    // The first result of a check changes its output, but not its status.
    register_at("new", "10.1.0.2", "critical", "").await;
    register_at("new", "10.1.0.2", "critical", "connection refused").await;
    register_at("moved", "10.1.0.3", "passing", "").await;
    register_at("moved", "10.1.0.3", "critical", "").await;
    register_at("moved", "10.1.0.4", "critical", "").await;

    // The client agent fetches the service only now, so it has seen none of this.
    wait_for_instances(&pair, WEB, 1, &[11]).await;

    register_at("new", "10.1.0.2", "passing", "").await;
    wait_for_instances(&pair, WEB, 1, &[11, 12]).await;
    register_at("new", "10.1.0.2", "critical", "").await;
    // Once this instance appears in the answer, an agent has also seen the failure before it.
    register_at("later", "10.1.0.5", "passing", "").await;
    wait_for_instances(&pair, WEB, 1, &[11, 12, 15]).await;
    pair.stop().await;
}

#[tokio::test]
async fn guard_keeps_an_instance_on_a_dead_machine_only_if_there_is_no_other() {
    let pair = Pair::alike(json!({})).await;
    let meta = json!({"dns-min-healthy": "1"});
    register(&pair.server, &[11, 12], "passing", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[11, 12]).await;
    register(&pair.server, &[11], "critical", &meta).await;
    wait_for_instances(&pair, WEB, 1, &[12]).await;

    // The machine of the instance 12 dies. Although 12 fails last, the guard prefers 11.
    let check =
        json!({"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "critical"});
    let registration = json!({"Node": "n12", "SkipNodeUpdate": true, "Check": check});
    pair.server.register_in_catalog(registration).await;
    wait_for_instances(&pair, WEB, 1, &[11]).await;

    pair.server.put("/v1/catalog/deregister", json!({"Node": "n11"})).await;
    wait_for_instances(&pair, WEB, 1, &[12]).await;
    pair.stop().await;
}

#[tokio::test]
async fn guard_reveals_no_hidden_node_and_keeps_no_instance_that_was_not_served() {
    let acl = json!({
        "enabled": true, "default_policy": "deny",
        "tokens": {"initial_management": "root", "default": "root"},
    });
    let config = json!({"acl": acl, "dns_config": {"only_passing": true}});
    let agent = TestAgent::with_config(&config.to_string()).await;

    // The DNS token may read the nodes of zone 1 only.
    let secret = "5d0c7a52-3d1e-4b86-9c47-2e8b6a1d0f93";
    let rules = r#"service_prefix "" { policy = "read" } node_prefix "n1" { policy = "read" }"#;
    agent.put("/v1/acl/policy", json!({"Name": "dns", "Rules": rules})).await;
    agent.put("/v1/acl/token", json!({"SecretID": secret, "Policies": [{"Name": "dns"}]})).await;
    agent.put("/v1/agent/token/dns", json!({"Token": secret})).await;

    let meta = json!({"dns-min-healthy": "100%"});
    register(&agent, &[11, 12, 21], "passing", &meta).await;
    register(&agent, &[13], "warning", &meta).await;
    eventually(async || instances(&agent.query("web.service.consul A").await.message) == [11, 12])
        .await;

    register(&agent, &[12, 13, 21], "critical", &meta).await;

    // The guard keeps 12. It does not keep 21, whose node the DNS token may not read, or 13, which
    // `only_passing` had excluded before it failed.
    assert_eq!(instances(&agent.query("web.service.consul A").await.message), [11, 12]);
    agent.stop().await;
}

#[tokio::test]
async fn instances_with_host_names_are_zone_aware() {
    let pair = with_zones(json!({"default": "zone", "min_instances": 1})).await;
    for zone in ["z1", "z2"] {
        let service = json!({"Service": "web", "Locality": {"Region": "eu", "Zone": zone}});
        pair.register(zone, &format!("{zone}.example"), service).await;
    }

    let query = edns_query(WEB, RecordType::A);
    // An answer has a CNAME to only one instance. Repeat, so that a random choice cannot pass.
    for zone in [1, 2].repeat(10) {
        let message = exchange(&pair.server, &format!("127.{zone}.0.9"), &query).await;
        assert_eq!(message.answers[0].data.to_string(), format!("z{zone}.example."));
    }
    pair.stop().await;
}
