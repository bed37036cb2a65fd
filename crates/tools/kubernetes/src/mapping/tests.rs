use serde_json::{Value, json};

use super::*;
use crate::annotations::SyncContext;
use crate::objects::PREFIX;

/// Returns the Service `shop/web`, which has the ports `http` and `admin`.
fn service(kind: &str, annotations: &[(&str, &str)]) -> Service {
    let annotations: BTreeMap<_, _> = [("sync", "true")]
        .iter()
        .chain(annotations)
        .map(|(key, value)| (format!("{PREFIX}{key}"), *value))
        .collect();
    let service = json!({
        "metadata": {"namespace": "shop", "name": "web", "annotations": annotations},
        "spec": {
            "type": kind,
            "selector": {"app": "web"},
            "externalName": "db.example.",
            "ports": [
                {"name": "http", "port": 80, "nodePort": 30080},
                {"name": "admin", "port": 81},
            ],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"hostname": "lb.example"}]}},
    });
    serde_json::from_value(service).unwrap()
}

/// Maps `service` in a cluster with the dual-stack node `k1`.
fn map_service(service: &Service, slices: &[Value]) -> Instances {
    let mut objects = Objects::default();
    let by_name = objects.slices.entry(service.metadata.key()).or_default();
    for (position, slice) in slices.iter().enumerate() {
        by_name.insert(position.to_string(), serde_json::from_value(slice.clone()).unwrap());
    }

    let node = json!({
        "metadata": {"labels": {"topology.kubernetes.io/region": "eu"}},
        "status": {"addresses": [
            {"type": "Hostname", "address": "k1"},
            {"type": "InternalIP", "address": "10.0.0.1"},
            {"type": "InternalIP", "address": "fd00::1"},
        ]},
    });
    objects.nodes.insert(Key::new("", "k1"), serde_json::from_value(node).unwrap());

    let settings = Settings::read(service, SyncContext::default());
    if !settings.is_synced {
        return Instances::new();
    }
    instances(service, &settings, &objects).unwrap()
}

/// Returns each ID without its Service, with the status.
fn describe(instances: &Instances) -> Vec<String> {
    let lines = instances.iter().map(|(id, instance)| {
        let id = id.trim_start_matches("shop:web:");
        format!("{id} {}", instance.health.status.as_str())
    });
    lines.collect()
}

fn map(kind: &str, annotations: &[(&str, &str)], slices: &[Value]) -> Vec<String> {
    describe(&map_service(&service(kind, annotations), slices))
}

/// Returns a slice that serves `http` at `port` and `admin` at 9, and has a third port that is out
/// of range. Each endpoint is an address and its conditions, and runs on `k1`.
fn slice(port: u16, endpoints: &[(&str, Value)]) -> Value {
    let endpoints: Vec<_> = endpoints
        .iter()
        .map(|(ip, conditions)| {
            json!({"addresses": [ip], "conditions": conditions, "nodeName": "k1"})
        })
        .collect();
    json!({
        "ports": [
            {"name": "admin", "port": 9},
            {"name": "odd", "port": 70000},
            {"name": "http", "port": port},
        ],
        "endpoints": endpoints,
    })
}

#[test]
fn conditions_decide_the_status() {
    for (conditions, status) in [
        (json!({}), "passing"),
        (json!(null), "passing"),
        (json!({"ready": false, "serving": false}), "critical"),
        (json!({"ready": true, "serving": false}), "warning"),
        (json!({"ready": true, "serving": true, "terminating": true}), "critical"),
    ] {
        let slices = [slice(8080, &[("10.1.0.1", conditions)])];
        assert_eq!(map("ClusterIP", &[], &slices), [format!("10.1.0.1:8080 {status}")]);
    }
}

#[test]
fn slices_are_merged_and_the_best_state_wins() {
    let slices = [
        slice(
            8080,
            &[
                ("10.1.0.1", json!({"terminating": true})),
                ("10.1.0.1", json!({})),
                ("10.1.0.2", json!({"ready": false})),
            ],
        ),
        slice(9090, &[("10.1.0.3", json!({}))]),
        json!({"ports": null, "endpoints": null}),
    ];

    assert_eq!(
        map("ClusterIP", &[], &slices),
        ["10.1.0.1:8080 passing", "10.1.0.2:8080 critical", "10.1.0.3:9090 passing"]
    );
    // The port `admin` by its name, by its number in the Service, and as a fixed number.
    for port in ["admin", "81", "9"] {
        assert_eq!(map("ClusterIP", &[("port", port)], &slices[1..]), ["10.1.0.3:9 passing"]);
    }
    assert_eq!(map("NodePort", &[], &slices), ["10.0.0.1:30080 passing"]);
    assert_eq!(
        map("LoadBalancer", &[], &slices),
        ["192.0.2.1:80 passing", "lb.example:80 passing"]
    );
    assert_eq!(map("ExternalName", &[], &slices), ["db.example:80 passing"]);
    assert!(map("ClusterIP", &[("sync", "false")], &slices).is_empty());
}

#[test]
fn bad_annotation_is_named_and_ignored() {
    let slices = [slice(8080, &[("10.1.0.1", json!({}))])];
    let expected = map_service(&service("ClusterIP", &[]), &slices);
    for (key, value) in [
        ("port", "grpc"),
        ("port", "0"),
        ("weight", "0"),
        ("weight", "heavy"),
        ("name", ""),
        ("meta-a", &"x".repeat(600)),
        ("meta-dns-failover", "not a datacenter!"),
    ] {
        let service = service("ClusterIP", &[(key, value)]);
        let ignored = Settings::read(&service, SyncContext::default()).ignored;
        assert_eq!(ignored.len(), 1, "{key}");
        assert!(ignored[0].to_string().starts_with(&format!("{PREFIX}{key} ")));
        assert_eq!(map_service(&service, &slices), expected, "{key}");
    }
}

#[test]
fn sync_is_a_boolean_of_go_and_a_bad_one_changes_nothing() {
    let unregistered = SyncContext { sync_all: false, is_registered: false };
    let registered = SyncContext { sync_all: false, is_registered: true };
    let is_synced = |value: &str, context: SyncContext| {
        let service = service("ClusterIP", &[("sync", value)]);
        Settings::read(&service, context).is_synced
    };

    for value in ["1", "t", "T", "TRUE", "True"] {
        assert!(is_synced(value, unregistered), "{value}");
    }
    for value in ["0", "f", "F", "FALSE", "False"] {
        assert!(!is_synced(value, registered), "{value}");
    }
    assert!(is_synced("yes", registered));
    assert!(!is_synced("yes", unregistered));
}

#[test]
fn external_ips_replace_the_addresses_of_any_type() {
    let slices = [slice(8080, &[("10.1.0.1", json!({}))])];
    for kind in ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"] {
        let mut service = service(kind, &[]);
        service.spec.external_ips = vec!["198.51.100.7".to_owned()];
        assert_eq!(describe(&map_service(&service, &slices)), ["198.51.100.7:80 passing"]);
    }
}

#[test]
fn node_port_has_the_family_of_its_endpoints() {
    let slices = [slice(8080, &[("fd01::5", json!({}))])];
    assert_eq!(map("NodePort", &[], &slices), ["fd00::1:30080 passing"]);
}

#[test]
fn endpoint_has_its_zone_and_the_region_of_its_node() {
    let mut slices = [slice(8080, &[("10.1.0.1", json!({}))])];
    slices[0]["endpoints"][0]["zone"] = "eu-1a".into();
    let expected = Locality { region: "eu".to_owned(), zone: "eu-1a".to_owned() };
    for kind in ["ClusterIP", "NodePort"] {
        let (_, instance) = map_service(&service(kind, &[]), &slices).pop_first().unwrap();
        assert_eq!(instance.locality.as_ref(), Some(&expected));
    }
}

#[test]
fn ports_of_the_service_are_named_with_the_default_first() {
    let slices = [slice(8080, &[("10.1.0.1", json!({}))])];
    // Describes each port as `NAME NUMBER IS_DEFAULT`.
    let ports = |kind: &str, annotations: &[(&str, &str)]| -> Vec<String> {
        let (_, instance) = map_service(&service(kind, annotations), &slices).pop_first().unwrap();
        instance
            .ports
            .iter()
            .map(|named| format!("{} {} {}", named.name, named.port, named.is_default))
            .collect()
    };
    assert_eq!(ports("ClusterIP", &[]), ["http 8080 true", "admin 9 false"]);
    // `admin` has no node port.
    assert_eq!(ports("NodePort", &[]), ["http 30080 true"]);
    assert_eq!(ports("LoadBalancer", &[("port", "admin")]), ["admin 81 true", "http 80 false"]);
    assert_eq!(
        ports("LoadBalancer", &[("port", "0x63")]),
        ["default 99 true", "http 80 false", "admin 81 false"]
    );
}

#[test]
fn service_without_a_selector_ignores_the_slices_of_its_former_selector() {
    let mut slices = [slice(8080, &[("10.1.0.1", json!({}))])];
    let mut service = service("ClusterIP", &[]);
    service.spec.selector.clear();
    // A slice that the selector's controller has not made still counts.
    assert_eq!(map_service(&service, &slices).len(), 1);

    slices[0]["metadata"] =
        json!({"labels": {"endpointslice.kubernetes.io/managed-by": SELECTOR_CONTROLLER}});
    assert!(map_service(&service, &slices).is_empty());
    // `map` builds a Service that has its selector.
    assert_eq!(map("ClusterIP", &[], &slices).len(), 1);
}

#[test]
fn slices_are_abandoned_if_their_controller_has_no_selector_to_follow() {
    let has_abandoned = |service: &Service, manager: &str| {
        let mut slice = crate::fixture::slice("web", &[]);
        manager.clone_into(&mut slice.metadata.labels.manager);
        let mut objects = Objects::default();
        objects.put_slice("a", slice);
        has_abandoned_slices(service, &objects)
    };
    let mut service = service("ClusterIP", &[]);
    assert!(!has_abandoned(&service, SELECTOR_CONTROLLER));

    service.spec.selector.clear();
    assert!(has_abandoned(&service, SELECTOR_CONTROLLER));
    assert!(!has_abandoned(&service, "other"));
}

#[test]
fn load_balancer_without_endpoints_is_critical_but_an_external_name_passes() {
    assert_eq!(map("LoadBalancer", &[], &[]), ["192.0.2.1:80 critical", "lb.example:80 critical"]);
    assert_eq!(map("ExternalName", &[], &[]), ["db.example:80 passing"]);
}

#[test]
fn service_without_ports_takes_the_first_of_each_slice() {
    let mut service = service("ClusterIP", &[]);
    service.spec.ports.clear();
    let found = map_service(&service, &[slice(8080, &[("10.1.0.1", json!({}))])]);
    // The first port of the slice is `admin`, at 9.
    assert_eq!(describe(&found), ["10.1.0.1:9 passing"]);
}

#[test]
fn instance_has_at_most_64_named_ports_and_an_unnamed_one_is_port1() {
    let mut service = service("ExternalName", &[]);
    let other = service.spec.ports[1].clone();
    service.spec.ports.resize(65, other);
    service.spec.ports[0].name.clear();

    let (_, instance) = map_service(&service, &[]).pop_first().unwrap();

    assert_eq!(instance.ports.len(), 64);
    assert_eq!(instance.ports[0].name, "port1");
}

#[test]
fn marker_of_a_skipped_service_has_its_name_as_a_tag_and_warns() {
    let (id, marker) = skipped(&service("ClusterIP", &[]), "denied").pop_first().unwrap();
    assert_eq!(key_of(&id), Key::new("shop", "web"));
    assert_eq!(marker.template.name, "herald-skipped");
    assert_eq!(marker.template.tags, ["web-shop"]);
    assert_eq!(marker.health.status, Status::Warning);
}
