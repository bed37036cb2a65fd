//! `herald watch`.

use std::process::Stdio;

use serde_json::json;
use tokio::process::Child;

use herald_testkit::Directory;

use super::{PROCESS_TIMEOUT, command, herald, program, run_cli, signal};
use crate::support::agent::TestAgent;
use crate::support::eventually;
use crate::support::script::{ScriptedServer, indexed, status};

/// Starts `herald watch` in the background, against the agent at `address`.
fn start(address: &str, arguments: &[&str]) -> Child {
    let address = format!("-http-addr={address}");
    command(program(), &[&["watch", &address], arguments].concat())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

async fn exit_code(mut child: Child) -> Option<i32> {
    let status = tokio::time::timeout(PROCESS_TIMEOUT, child.wait()).await;
    status.expect("the command exits in time").unwrap().code()
}

#[tokio::test]
async fn without_a_handler_the_result_is_printed_once() {
    let agent = TestAgent::start().await;
    let service = json!({"Name": "web", "Tags": ["v1"], "Check": {"TTL": "1h", "Status": "warning",
        "Name": "<alive>"}});
    agent.register(service).await;

    let expected = "{\n    \"consul\": [],\n    \"web\": [\n        \"v1\"\n    ]\n}\n";
    run_cli(&agent, "watch -type services").await.assert_output(0, expected, "");

    let finished = run_cli(&agent, "watch -type=service -service=web -tag=v2").await;
    finished.assert_output(0, "[]\n", "");
    let finished = run_cli(&agent, "watch -type=service -service=web -passingonly true").await;
    finished.assert_output(0, "[]\n", "");

    let finished = run_cli(&agent, "watch -type=service -service=web").await;
    let rows: serde_json::Value = serde_json::from_str(&finished.out).unwrap();
    assert_eq!(rows[0]["Service"]["Service"], "web");
    // Keys are in the API's order, not sorted.
    assert!(finished.out.starts_with("[\n    {\n        \"Node\": {\n"), "{}", finished.out);

    let finished = run_cli(&agent, "watch -type=nodes").await;
    assert!(finished.out.contains("\n        \"Node\": \"n1\",\n"), "{}", finished.out);

    let finished = run_cli(&agent, "watch -type=checks -state=warning").await;
    // As in Go, the JSON encoder escapes `<` and `>`.
    assert!(finished.out.contains("\"Name\": \"\\u003calive\\u003e\""), "{}", finished.out);
    agent.stop().await;
}

#[tokio::test]
async fn handler_runs_initially_and_on_each_change() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let input_file = directory.0.join("seen");
    let index_file = directory.0.join("indexes");
    let handler =
        format!("cat >>{}; echo $CONSUL_INDEX >>{}", input_file.display(), index_file.display());
    // Wait until the agent has registered itself. That first registration does not change the
    // `X-Consul-Index` of the catalog, so a watch that started earlier would not notice it.
    eventually(async || run_cli(&agent, "catalog services").await.out == "consul\n").await;

    let address = agent.http_address().to_string();
    let child = start(&address, &["-type=services", &handler]);
    let last_input = || directory.lines("seen").pop().unwrap_or_default();
    eventually(async || last_input() == "{\"consul\":[]}").await;

    agent.register(json!({"Name": "web", "Tags": ["v1"]})).await;
    eventually(async || last_input() == "{\"consul\":[],\"web\":[\"v1\"]}").await;

    // The handler writes the index after its input, so wait until its last run has finished.
    eventually(async || directory.lines("indexes").len() == directory.lines("seen").len()).await;
    let indexes: Vec<u64> =
        directory.lines("indexes").iter().map(|line| line.parse().unwrap()).collect();
    assert!(
        indexes.len() >= 2 && indexes.is_sorted_by(|previous, next| previous < next),
        "{indexes:?}"
    );

    signal(child.id().unwrap(), "INT");
    assert_eq!(exit_code(child).await, Some(0));
    agent.stop().await;
}

#[tokio::test]
async fn key_watches_print_and_track_changes() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    run_cli(&agent, "watch -type=key -key=a/b").await.assert_output(0, "null\n", "");

    let handler = format!("cat >>{}/seen", directory.0.display());
    let address = agent.http_address().to_string();
    let child = start(&address, &["-type=keyprefix", "-prefix=a/", &handler]);
    eventually(async || directory.lines("seen") == ["null"]).await;

    // The flags are `u64::MAX`, which must be printed without rounding.
    agent.put("/v1/kv/a/b?flags=18446744073709551615", json!(1)).await;
    eventually(async || directory.lines("seen").len() == 2).await;
    let listed: serde_json::Value = directory.lines("seen")[1].parse().unwrap();
    let index = &listed[0]["ModifyIndex"];
    // `MQ==` is the value 1, in base64.
    let expected = format!(
        r#"{{
    "Key": "a/b",
    "CreateIndex": {index},
    "ModifyIndex": {index},
    "LockIndex": 0,
    "Flags": 18446744073709551615,
    "Value": "MQ==",
    "Session": ""
}}
"#
    );
    run_cli(&agent, "watch -type=key -key=a/b").await.assert_output(0, &expected, "");

    signal(child.id().unwrap(), "INT");
    assert_eq!(exit_code(child).await, Some(0));
    agent.stop().await;
}

#[tokio::test]
async fn handler_gets_each_event_once() {
    // `indexed` builds a response with an `X-Consul-Index` and a body. For a list of events, that
    // index may go down as well as up. Old events drop out of the list.
    let mut script = ScriptedServer::start(vec![
        indexed(10, r#"[{"ID":"a"}]"#),
        indexed(10, r#"[{"ID":"a"}]"#),
        indexed(5, r#"[{"ID":"a"},{"ID":"b"},{"ID":"c"}]"#),
        indexed(1, "[]"),
        indexed(7, r#"[{"ID":"c"},{"ID":"d"}]"#),
    ])
    .await;
    let directory = Directory::new();
    let input_file = directory.0.join("seen");
    let handler = format!("cat >>{}", input_file.display());
    let child = start(&script.address.to_string(), &["-type=event", "-name=deploy", &handler]);

    // After the first request, each request carries the index of the previous response.
    for query in ["", "&index=10&wait=300s", "&index=10&wait=300s", "&index=5&wait=300s"] {
        let request = script.request().await;
        let expected = format!("GET /v1/event/list?name=deploy{query} HTTP/1.1");
        assert_eq!(request.lines().next(), Some(expected.as_str()));
    }
    eventually(async || directory.lines("seen").len() == 3).await;
    assert_eq!(
        directory.lines("seen"),
        [r#"[{"ID":"a"}]"#, r#"[{"ID":"b"},{"ID":"c"}]"#, r#"[{"ID":"d"}]"#]
    );

    signal(child.id().unwrap(), "TERM");
    assert_eq!(exit_code(child).await, Some(0));
}

#[tokio::test]
async fn watch_restarts_when_the_index_goes_backwards() {
    // `indexed` builds a response with an `X-Consul-Index` and a body.
    let mut script = ScriptedServer::start(vec![
        indexed(10, "{\"a\":[]}"),
        // A new index with the same content does not run the handler.
        indexed(11, "{\"a\":[]}"),
        indexed(5, "{\"b\":[]}"),
        indexed(5, "{\"b\":[]}"),
        indexed(6, "{\"c\":[]}"),
    ])
    .await;
    let directory = Directory::new();
    let input_file = directory.0.join("seen");
    let handler = format!("echo $CONSUL_INDEX $(cat) >>{}", input_file.display());
    let child = start(&script.address.to_string(), &["-type=services", &handler]);

    for query in [
        "",
        "?index=10&wait=300s",
        "?index=11&wait=300s",
        // `X-Consul-Index` went back from 11 to 5, so this request starts over without an `index`
        // parameter.
        "",
        "?index=5&wait=300s",
    ] {
        let request = script.request().await;
        let expected = format!("GET /v1/catalog/services{query} HTTP/1.1");
        assert_eq!(request.lines().next(), Some(expected.as_str()));
    }
    eventually(async || directory.lines("seen").len() == 3).await;
    assert_eq!(directory.lines("seen"), ["10 {\"a\":[]}", "5 {\"b\":[]}", "6 {\"c\":[]}"]);

    signal(child.id().unwrap(), "TERM");
    assert_eq!(exit_code(child).await, Some(0));
}

#[tokio::test]
async fn watch_retries_after_errors_until_the_handler_fails() {
    let script = ScriptedServer::start(vec![
        indexed(10, "{\"a\":[]}"),
        status("500 Internal Server Error", "No cluster leader"),
        status("500 Internal Server Error", "No cluster leader"),
        indexed(11, "{\"b\":[]}"),
    ])
    .await;
    let address = format!("-http-addr={}", script.address);
    // The two arguments are joined into one shell command. It succeeds at index 10 and fails at
    // index 11.
    let command_words = ["test $CONSUL_INDEX", "= 10"];
    let finished =
        herald(&[&["watch", &address, "-type=services"], &command_words[..]].concat()).await;

    // The retry delay stays at 1 s, because the error `No cluster leader` does not increase it.
    let retry = "Error querying agent: Unexpected response code: 500 (No cluster leader); retrying \
                 in 1s\n";
    let failure = "Error executing handler: exit status: 1\n";
    finished.assert_output(1, "", &[retry, retry, failure].concat());
}

#[tokio::test]
async fn arguments_are_passed_verbatim_without_a_shell() {
    let script = ScriptedServer::start(vec![indexed(10, "{}")]).await;
    let address = format!("-http-addr={}", script.address);

    let watch = ["watch", &address, "-type=services", "-shell=false"];
    // `x` becomes the script's `$0`, so it is not printed.
    let handler = ["sh", "-c", "printf '%s|' \"$@\"; exit 3", "x", "a b", "$HOME"];
    let finished = herald(&[&watch[..], &handler].concat()).await;
    finished.assert_output(1, "a b|$HOME|", "Error executing handler: exit status: 3\n");

    let script = ScriptedServer::start(vec![indexed(10, "{}")]).await;
    let address = format!("-http-addr={}", script.address);
    let watch = ["watch", &address, "-type=services", "-shell=false", "/nowhere/x"];
    let text = "Error executing handler \"/nowhere/x\": No such file or directory (os error 2)\n";
    herald(&watch).await.assert_output(1, "", text);
}

#[tokio::test]
async fn initial_connection_failure_is_an_error() {
    let text = "Error querying agent: Get \"http://127.0.0.1:9/v1/catalog/nodes\": dial tcp \
                127.0.0.1:9: connect: connection refused\n";
    let arguments = ["watch", "-http-addr=127.0.0.1:9", "-type=nodes", "true"];
    herald(&arguments).await.assert_output(1, "", text);
    let finished = herald(&["watch", "-type=key"]).await;
    finished.assert_output(1, "", "-type=key needs -key\n");
}
