//! Runs the Python clients python-consul and py-consul against an agent.
//!
//! The two libraries must be in `target/peers/<name>`, where `.ci/run` installs them.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use herald_testkit::Directory;

use crate::support::agent::TestAgent;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/peers/consul_client.py");

/// Runs the test script with the client library `name` against a new agent.
async fn run_client_script(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("target/peers/{name}"));
    assert!(path.join("consul").is_dir(), "run .ci/run install");
    let directory = Directory::new();
    directory.write("test.json", r#"{"encrypt": "AAAAAAAAAAAAAAAAAAAAAA=="}"#);
    let agent = TestAgent::with_config_dir(&directory).await;
    let address = agent.http_address();

    let run = Command::new("python3")
        .args([SCRIPT, &address.ip().to_string(), &address.port().to_string()])
        .env("PYTHONPATH", path)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let finished = tokio::time::timeout(Duration::from_secs(120), run).await;

    let output = finished.expect("the script exits in time").unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{out}{error}");
    // The script prints the number of its groups of tests, which shows that none was skipped.
    assert_eq!(out, "18 groups passed\n");
    agent.stop().await;
}

#[tokio::test]
#[ignore = "needs python-consul"]
async fn python_consul_is_compatible() {
    run_client_script("python-consul").await;
}

#[tokio::test]
#[ignore = "needs py-consul"]
async fn py_consul_is_compatible() {
    run_client_script("py-consul").await;
}
