//! Tests the DNS names that select one of a service's named ports, such as
//! `api.service.grpc.port.consul` for the port `grpc` of the service `api`.

use hickory_proto::rr::RData;

use herald_types::{Service, Status};
use herald_wire::{NodeService, ServicePort};

use super::fixture::{Fixture, meta, new_query, tags};
use crate::Action;

/// Gives `service` these ports, of which the first is the default.
fn set_ports(service: &mut Service, ports: &[(&'static str, u16)]) {
    let named = ports.iter().enumerate().map(|(position, &(name, port))| ServicePort {
        name: name.into(),
        port: port.into(),
        is_default: position == 0,
    });
    let registration =
        NodeService { service: "api".into(), ports: named.collect(), ..NodeService::default() };
    let stored = registration.into_model().unwrap();
    service.port = stored.port;
    service.passthrough = stored.passthrough;
}

/// Builds three instances of `api`. The third has the tag `old` and no named ports.
fn api() -> Fixture {
    let mut fixture = Fixture::new();
    fixture
        .node("n1", "10.0.0.1")
        .node("n2", "10.0.0.2")
        .instance("n1", "api-1", |service| {
            set_ports(service, &[("http", 8001), ("grpc", 9001)]);
            service.tags = tags(&["v1", "eu"]);
        })
        .instance("n1", "api-2", |service| {
            set_ports(service, &[("http", 8002), ("gRPC", 9002)]);
        })
        .instance("n2", "api-3", |service| service.tags = tags(&["old"]));
    fixture
}

/// Returns the sorted ports of the SRV records of `name`.
fn srv_ports(fixture: &mut Fixture, name: &str) -> Vec<u16> {
    let answer = fixture.send(&new_query(name, "SRV"));
    let mut ports = Vec::new();
    for record in &answer.message.answers {
        let RData::SRV(srv) = &record.data else {
            panic!("{record}");
        };
        ports.push(srv.port);
    }
    ports.sort_unstable();
    ports
}

#[test]
fn name_selects_the_instances_with_its_port() {
    let mut fixture = api();
    for name in [
        "api.service.grpc.port.consul",
        "api.service.GRPC.port.dc1.dc.consul",
        "api.service.dc1.dc.grpc.port.consul",
        "_api._tcp.grpc.port.consul",
        "_grpc._tcp.api.service.consul",
    ] {
        assert_eq!(srv_ports(&mut fixture, name), [9001, 9002], "{name}");
    }

    for name in [
        "v1.api.service.grpc.port.consul",
        "v1.eu.api.service.grpc.port.consul",
        "_api._v1.service.grpc.port.consul",
        "_grpc._tcp.v1.api.service.consul",
    ] {
        assert_eq!(srv_ports(&mut fixture, name), [9001], "{name}");
    }

    // Both instances with this port are on `n1`, so they share one address.
    let answer = fixture.send(&new_query("api.service.grpc.port.consul", "A"));
    assert_eq!(answer.answers(), ["api.service.grpc.port.consul. A 10.0.0.1"]);
    // No instance has the port `admin`, and the one with the tag `old` has no named ports.
    for name in ["api.service.admin.port.consul", "old.api.service.grpc.port.consul"] {
        assert!(fixture.send(&new_query(name, "SRV")).is_nxdomain(), "{name}");
    }
}

#[test]
fn first_label_is_ignored_in_a_name_with_a_port() {
    let mut fixture = api();
    fixture.instance("n2", "api-4", |service| {
        set_ports(service, &[("admin", 7004), ("grpc", 9004)]);
    });
    // `_admin` would select the port `admin`, but `grpc.port` takes precedence.
    assert_eq!(
        srv_ports(&mut fixture, "_admin._tcp.api.service.grpc.port.consul"),
        [9001, 9002, 9004]
    );
}

#[test]
fn other_names_keep_the_default_port() {
    let mut fixture = api();
    // `api-3` has the fixture's port 80. The service has no port named `mongodb`.
    for name in ["api.service.consul", "_mongodb._tcp.api.service.consul"] {
        assert_eq!(srv_ports(&mut fixture, name), [80, 8001, 8002], "{name}");
    }
}

#[test]
fn answers_follow_changes_of_ports_and_health() {
    let name = "api.service.grpc.port.consul";
    let mut fixture = api();
    assert_eq!(srv_ports(&mut fixture, name), [9001, 9002]);

    // Only the port that is not the default changes.
    fixture.instance("n1", "api-2", |service| {
        set_ports(service, &[("http", 8002), ("grpc", 9003)]);
    });
    assert_eq!(srv_ports(&mut fixture, name), [9001, 9003]);

    fixture.check("n1", "alive", Some("api-1"), Status::Critical);
    assert_eq!(srv_ports(&mut fixture, name), [9003]);

    // Only the critical `api-1` has the port now, so the name still exists.
    fixture.remove("n1", "api-2");
    assert!(fixture.send(&new_query(name, "SRV")).is_nodata());

    fixture.remove("n1", "api-1");
    assert!(fixture.send(&new_query(name, "SRV")).is_nxdomain());
}

#[test]
fn guard_keeps_an_instance_at_the_named_port() {
    let mut fixture = api();
    // The guard (`dns-min-healthy`) keeps a critical instance in an answer that has too few healthy
    // ones, but only an instance that has been healthy before.
    fixture
        .instance("n2", "api-4", |service| {
            set_ports(service, &[("http", 8004), ("admin", 7004)]);
            service.meta = meta(&[("dns-min-healthy", "1")]);
        })
        .check("n2", "alive", Some("api-4"), Status::Passing)
        .check("n2", "alive", Some("api-4"), Status::Critical);

    assert_eq!(srv_ports(&mut fixture, "api.service.admin.port.consul"), [7004]);
    // The port `http` has enough healthy instances without `api-4`.
    assert_eq!(srv_ports(&mut fixture, "api.service.http.port.consul"), [8001, 8002]);
}

#[test]
fn view_of_a_large_service_is_built_once_on_the_slow_path() {
    let mut fixture = api();
    // A port's view holds the instances that have the port. For a service this large, building it
    // would take a worker thread too long.
    for number in 4..100 {
        fixture.instance("n2", &format!("api-{number}"), |_| {});
    }
    let query = new_query("api.service.grpc.port.consul", "SRV");
    assert_eq!(fixture.next_step("127.0.0.1", &query), Action::SlowPath);

    fixture.send_without_upstream(&query.encode());

    // The slow path has stored the view, so a worker answers from it.
    assert_eq!(fixture.send(&query).answers().len(), 2);
}
