//! Watches defined in an agent's configuration.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use herald_client::kv::{Condition, KvClient};
use herald_testkit::Directory;

use crate::cli::herald;
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::http::get;
use crate::support::peers::{Identity, Peer, http_response};

/// Adds a handler to `watch` that appends its input to the file `name`.
fn with_recording_handler(mut watch: Value, directory: &Directory, name: &str) -> Value {
    // The shell gets the path of the file as `$0`.
    watch["args"] = json!(["sh", "-c", "cat >>$0", directory.0.join(name)]);
    watch
}

/// Waits until the handler that writes to `name` has run `count` times, and returns its inputs.
async fn wait_for_runs(directory: &Directory, name: &str, count: usize) -> Vec<Value> {
    eventually(async || directory.lines(name).len() >= count).await;
    let lines = directory.lines(name);
    assert_eq!(lines.len(), count, "{lines:?}");
    lines.iter().map(|text| text.parse().unwrap()).collect()
}

/// Starts an agent with these watch definitions.
async fn start(watches: Value) -> TestAgent {
    TestAgent::with_config(&json!({"watches": watches}).to_string()).await
}

async fn write(agent: &TestAgent, key: &str, value: &str) {
    let keys = KvClient::new(agent.http.clone(), Vec::new());
    let flags = 0;
    let written = keys.put(key, value.as_bytes(), flags, Condition::Always).await;
    assert!(written.unwrap());
}

async fn wait_for_metric(agent: &TestAgent, metric: &str) {
    let path = "/v1/agent/metrics?format=prometheus";
    let text = async || get(agent.http_address(), path).await.text();
    eventually(async || text().await.lines().any(|line| line == metric)).await;
}

#[tokio::test]
async fn key_handlers_run_at_startup_and_on_each_change() {
    let directory = Directory::new();
    let command = format!("echo $CONSUL_INDEX >>{}/index", directory.0.display());
    let agent = start(json!([
        with_recording_handler(json!({"type": "key", "key": "app/a b"}), &directory, "key"),
        with_recording_handler(json!({"type": "keyprefix", "prefix": "app/"}), &directory, "prefix"),
        {"type": "key", "key": "app/a b", "handler": command},
    ]))
    .await;
    assert_eq!(wait_for_runs(&directory, "key", 1).await, [Value::Null]);
    assert_eq!(wait_for_runs(&directory, "prefix", 1).await, [Value::Null]);
    wait_for_runs(&directory, "index", 1).await;

    write(&agent, "app/a b", "x").await;
    let index = &wait_for_runs(&directory, "index", 2).await[1];
    wait_for_runs(&directory, "key", 2).await;
    // "eA==" is "x" in base64.
    let entry = format!(
        r#"{{"Key":"app/a b","CreateIndex":{index},"ModifyIndex":{index},"LockIndex":0,"Flags":0,"Value":"eA==","Session":""}}"#
    );
    assert_eq!(directory.lines("key")[1], entry);
    wait_for_runs(&directory, "prefix", 2).await;

    write(&agent, "app/other", "").await;
    assert_eq!(
        // The input of the third run lists both keys, and the new key is the second.
        wait_for_runs(&directory, "prefix", 3).await[2][1]["Key"],
        "app/other"
    );

    let keys = KvClient::new(agent.http.clone(), Vec::new());
    keys.delete("app/a b", None).await.unwrap();
    assert_eq!(wait_for_runs(&directory, "key", 3).await[2], Value::Null);
    agent.stop().await;
}

#[tokio::test]
async fn catalog_watches_do_not_count_against_the_http_connection_limit() {
    let directory = Directory::new();
    // Each watch is paired with a text that its handler must receive after the registration below.
    let watches = [
        (json!({"type": "services"}), r#""web":["v1"]"#),
        (json!({"type": "nodes", "stale": true}), r#""Node":"far""#),
        (json!({"type": "service", "service": "web", "tag": "v1"}), r#""Port":81"#),
        (json!({"type": "checks", "state": "warning"}), r#""CheckID":"slow""#),
    ];
    let name = |watch: &Value| watch["type"].as_str().unwrap().to_owned();
    let definitions = watches
        .clone()
        .map(|(watch, _)| with_recording_handler(watch.clone(), &directory, &name(&watch)));
    // There are four watches, but only two connections are allowed.
    let config = json!({"watches": definitions, "limits": {"http_max_conns_per_client": 2}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    for (watch, _) in &watches {
        eventually(async || !directory.lines(&name(watch)).is_empty()).await;
    }

    let registration = json!({"Node": "far", "Address": "192.0.2.1",
        "Service": {"Service": "web", "Tags": ["v1"], "Port": 81},
        "Check": {"CheckID": "slow", "Name": "slow", "Status": "warning"}});
    agent.register_in_catalog(registration).await;
    for (watch, fragment) in &watches {
        eventually(async || directory.lines(&name(watch)).concat().contains(fragment)).await;
    }
    agent.stop().await;
}

#[tokio::test]
async fn a_reload_keeps_unchanged_watches_and_replays_nothing() {
    let directory = Directory::new();
    let event = |name: &str, file| {
        with_recording_handler(json!({"type": "event", "name": name}), &directory, file)
    };
    // The watches of both configuration files apply: `b.json` does not override `a.json`. `kept`
    // and `changed` are the files in which the two handlers record their input.
    let define =
        |file, watch: Value| directory.write(file, &json!({"watches": [watch]}).to_string());
    define("a.json", event("deploy", "kept"));
    define("b.json", event("deploy", "changed"));
    let agent = TestAgent::with_config_dir(&directory).await;
    let fire = async |name| {
        agent.put(&format!("/v1/event/fire/{name}"), Value::Null).await;
    };
    let reload = async || agent.http.put("/v1/agent/reload", &Value::Null).await;

    // Each handler runs once at startup, and once more for the event.
    wait_for_runs(&directory, "kept", 1).await;
    wait_for_runs(&directory, "changed", 1).await;
    fire("deploy").await;
    wait_for_runs(&directory, "kept", 2).await;
    wait_for_runs(&directory, "changed", 2).await;

    // A watch without a handler is invalid. The reload fails, and both watches keep running.
    define("b.json", json!({"type": "event"}));
    let error = reload().await.unwrap_err().to_string();
    assert!(error.contains("b.json:1: watches"), "{error}");
    wait_for_metric(&agent, "herald_watches 2").await;

    // The changed watch starts again, with an empty list of events.
    define("b.json", event("restart", "changed"));
    reload().await.unwrap();
    assert_eq!(wait_for_runs(&directory, "changed", 3).await[2], json!([]));

    // The unchanged watch receives only the new event.
    fire("deploy").await;
    let kept = wait_for_runs(&directory, "kept", 3).await;
    assert_eq!(kept[2].as_array().unwrap().len(), 1);
    assert_ne!(kept[2][0]["ID"], kept[1][0]["ID"]);
    fire("restart").await;
    assert_eq!(wait_for_runs(&directory, "changed", 4).await[3][0]["Name"], "restart");
    // The handler that writes to `kept` has run 3 times, and the one that writes to `changed` 4
    // times.
    wait_for_metric(&agent, "herald_watch_handler_runs_total{outcome=\"success\"} 7").await;
    agent.stop().await;
}

#[tokio::test]
async fn an_http_handler_gets_the_change_as_a_request() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&requests);
    // `identity` is the TLS certificate and key of the handler's server.
    let identity = Identity::new("nobody.example", b"http/1.1");
    // The handler's HTTP server accepts the first request, in which the key is missing (`null`),
    // and responds to later requests with 500.
    let peer = Peer::http(Some(&identity), move |request| {
        recorded.lock().unwrap().push(request.to_owned());
        http_response(if request.ends_with("null\n") { "200 OK" } else { "500 No" }, "")
    })
    .await;
    let request = json!({"path": format!("https://{}/hook?a=1", peer.address),
        "header": {"X-Own": ["1"]}, "tls_skip_verify": true});
    let watch =
        json!({"type": "key", "key": "k", "handler_type": "http", "http_handler_config": request});
    let agent = start(watch).await;
    wait_for_metric(&agent, "herald_watch_handler_runs_total{outcome=\"success\"} 1").await;
    write(&agent, "k", "x").await;
    wait_for_metric(&agent, "herald_watch_handler_runs_total{outcome=\"failure\"} 1").await;

    let request = requests.lock().unwrap()[1].clone();
    let (head, body) = request.split_once("\r\n\r\n").unwrap();
    let entry: Value = body.parse().unwrap();
    // "eA==" is "x" in base64.
    assert_eq!(entry["Value"], "eA==");
    let index = format!("x-consul-index: {}", entry["ModifyIndex"]);
    for line in ["POST /hook?a=1 HTTP/1.1", "content-type: application/json", "x-own: 1", &index] {
        assert!(head.lines().any(|text| text == line), "{line} in {head}");
    }
    agent.stop().await;
}

#[tokio::test]
async fn hanging_handler_is_killed_and_the_watch_continues() {
    // `yes` never exits.
    let agent = start(json!({"type": "key", "key": "k", "args": ["yes"], "timeout": "50ms"})).await;
    wait_for_metric(&agent, "herald_watch_handler_runs_total{outcome=\"failure\"} 1").await;
    write(&agent, "k", "x").await;
    wait_for_metric(&agent, "herald_watch_handler_runs_total{outcome=\"failure\"} 2").await;
    agent.stop().await;
}

#[tokio::test]
async fn watches_run_on_an_agent_without_http() {
    let directory = Directory::new();
    let watch =
        with_recording_handler(json!({"type": "service", "service": "web"}), &directory, "seen");
    // Port -1 disables a listener, and port 0 selects a free port.
    let config = json!({"watches": [watch], "service": {"name": "web", "port": 81},
        "ports": {"http": -1, "dns": -1, "serf_lan": 0, "serf_wan": 0, "server": 0}});
    let file = directory.write("agent.json", &config.to_string());
    let arguments = ["agent", "-dev", "-config-file", file.to_str().unwrap()];
    let mut command = crate::cli::command(crate::cli::program(), &arguments);
    let _agent = command.stdout(std::process::Stdio::null()).spawn().unwrap();
    eventually(async || directory.lines("seen").concat().contains("\"Port\":81")).await;
}

#[tokio::test]
async fn bad_definitions_are_rejected_with_file_and_line() {
    let http =
        |config| format!(r#"type="nodes" handler_type="http" http_handler_config {{ {config} }}"#);
    let cases = [
        (r#"args=["x"]"#, "type is missing"),
        (r#"type="kv" args=["x"]"#, "type=kv: expected key, keyprefix"),
        (r#"type="key" args=["x"]"#, "type=key needs key"),
        (r#"type="nodes" tag="a" args=["x"]"#, "tag is not for type=nodes"),
        (r#"type="nodes""#, "a watch needs args"),
        (r#"type="nodes" args=["x"] handler="y""#, "not both"),
        (r#"type="nodes" args="x""#, "expected a list"),
        (r#"type="nodes" arg=["x"]"#, "did you mean args?"),
        (r#"type="nodes" handler_type="grpc""#, "expected script or http"),
        (&http(""), "needs http_handler_config.path"),
        (&http(r#"path="ftp://a/""#), "unsupported protocol scheme"),
        (&http(r#"path="http://a/" method="a b""#), "method contains invalid characters"),
    ];
    let text = cases.map(|(fields, _)| format!("watches {{ {fields} }}\n"));
    let directory = Directory::new();
    let file = directory.write("w.hcl", &text.concat());

    let finished = herald(&["validate", file.to_str().unwrap()]).await;

    assert_eq!(finished.code, 1);
    // Each case is one line of the file.
    for (line, (_, reason)) in (1..).zip(cases) {
        let location = format!("w.hcl:{line}: ");
        let is_reported = |message: &str| message.contains(&location) && message.contains(reason);
        assert!(finished.err.lines().any(is_reported), "{location}{reason} in {}", finished.err);
    }
}
