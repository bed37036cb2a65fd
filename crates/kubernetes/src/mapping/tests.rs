use serde_json::{Value, json};

use super::*;

/// Maps the Service `shop/web`, which has the ports `http` and `admin`. Returns each ID without its Service,
/// with the status.
fn map(kind: &str, annotations: &[(&str, &str)], slices: &[Value]) -> Result<Vec<String>, String> {
    let annotations = [("sync", "true")]
        .iter()
        .chain(annotations)
        .map(|(key, value)| (format!("{PREFIX}{key}"), *value));
    let service = json!({
        "metadata": {"namespace": "shop", "name": "web", "annotations": annotations.collect::<BTreeMap<_, _>>()},
        "spec": {
            "type": kind, "selector": {"app": "web"}, "externalName": "db.example.",
            "ports": [{"name": "http", "port": 80, "nodePort": 30080}, {"name": "admin", "port": 81}],
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"hostname": "lb.example"}]}},
    });
    let (service, mut objects): (Service, _) =
        (serde_json::from_value(service).unwrap(), Objects::default());
    let slices = slices.iter().enumerate().map(|(name, it)| {
        (
            name.to_string(),
            serde_json::from_value(it.clone()).unwrap(),
        )
    });
    objects
        .slices
        .insert(service.metadata.key(), slices.collect());
    let node = json!({"status": {"addresses": [{"type": "Hostname", "address": "k1"}, {"type": "InternalIP", "address": "10.0.0.1"}]}});
    objects.nodes.insert(
        (String::new(), "k1".to_owned()),
        serde_json::from_value(node).unwrap(),
    );
    let instances = instances(&service, &objects, false)?.unwrap_or_default();
    Ok(instances
        .iter()
        .map(|(id, it)| {
            format!(
                "{} {}",
                id.trim_start_matches("shop:web:"),
                it.health.0.as_str()
            )
        })
        .collect())
}

fn slice(port: u16, endpoints: &[(&str, Value)]) -> Value {
    let endpoints = endpoints.iter().map(
        |(ip, conditions)| json!({"addresses": [ip], "conditions": conditions, "nodeName": "k1"}),
    );
    json!({"ports": [{"name": "admin", "port": 9}, {"name": "odd", "port": 70000}, {"name": "http", "port": port}], "endpoints": endpoints.collect::<Vec<_>>()})
}

#[test]
fn conditions_decide_the_status() {
    for (conditions, status) in [
        (json!({}), "passing"),
        (json!(null), "passing"),
        (json!({"ready": false, "serving": false}), "critical"),
        (json!({"ready": true, "serving": false}), "warning"),
        (
            json!({"ready": true, "serving": true, "terminating": true}),
            "critical",
        ),
    ] {
        assert_eq!(
            map(
                "ClusterIP",
                &[],
                &[slice(8080, &[("10.1.0.1", conditions)])]
            )
            .unwrap(),
            [format!("10.1.0.1:8080 {status}")]
        );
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
    let expect = |kind, port: &[_], expected: &[&str]| {
        assert_eq!(map(kind, port, &slices).unwrap(), expected);
    };

    expect(
        "ClusterIP",
        &[],
        &[
            "10.1.0.1:8080 passing",
            "10.1.0.2:8080 critical",
            "10.1.0.3:9090 passing",
        ],
    );
    for port in ["admin", "81", "9"] {
        assert_eq!(
            map("ClusterIP", &[("port", port)], &slices[1..]).unwrap(),
            ["10.1.0.3:9 passing"]
        );
    }
    expect("NodePort", &[], &["10.0.0.1:30080 passing"]);
    expect(
        "LoadBalancer",
        &[],
        &["192.0.2.1:80 passing", "lb.example:80 passing"],
    );
    expect("ExternalName", &[], &["db.example:80 passing"]);
    expect("ClusterIP", &[("sync", "false")], &[]);
}

#[test]
fn bad_annotation_is_named() {
    for (key, value) in [
        ("sync", "yes"),
        ("port", "grpc"),
        ("weight", "0"),
        ("name", ""),
        ("meta-a", &"x".repeat(600)),
    ] {
        let reason = map("ClusterIP", &[(key, value)], &[]).unwrap_err();
        assert!(
            reason.contains(&format!("{PREFIX}{}", key.trim_end_matches("-a"))),
            "{reason}"
        );
    }
}
