//! Consul's settings for the HTTP server and for checks, observed at a running agent.

use serde_json::json;

use herald_testkit::Directory;

use crate::support::agent::TestAgent;
use crate::support::http::{Connection, get};

#[tokio::test]
async fn ui_directory_is_served_but_nothing_outside_it() {
    let directory = Directory::new();
    let root = directory.0.join("ui");
    std::fs::create_dir(&root).unwrap();
    directory.write("ui/index.html", "home");
    directory.write("ui/a b.js", "script");
    directory.write("ui/.hidden", "secret");
    let outside = directory.write("outside", "secret");
    std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();
    let config = json!({"ui_config": {"enabled": false, "dir": root}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    let address = agent.http_address();

    let script = get(address, "/ui/a%20b.js").await;
    assert_eq!(script.text(), "script");
    assert_eq!(script.header("Content-Type"), Some("text/javascript; charset=utf-8"));
    let absolute = format!("/ui/{}", outside.to_str().unwrap().replace('/', "%2F"));
    // A path that is not a file gets `index.html`.
    for path in ["/ui/", "/ui/dc1/services"] {
        assert_eq!(get(address, path).await.text(), "home", "{path}");
    }
    assert_ne!(get(address, &absolute).await.text(), "secret");
    for path in ["/ui/.hidden", "/ui/link", "/ui/..%2Foutside"] {
        assert_eq!(get(address, path).await.status, 404, "{path}");
    }
    agent.stop().await;
}

#[tokio::test]
async fn configured_timeouts_close_slow_and_idle_connections() {
    let config = json!({"http_config": {"idle_timeout": "100ms", "read_header_timeout": "1s"}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    let mut slow = Connection::open(agent.http_address()).await;
    slow.send(b"GET / HTTP/1.1\r\n").await;
    let mut idle = Connection::open(agent.http_address()).await;
    idle.send(b"GET /v1/agent/checks HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert_eq!(idle.reply().await.unwrap().status, 200);
    assert!(idle.is_closed().await);
    // The default header timeout is 10 s, so a response within 8 s shows that the setting applies.
    let reply = slow.reply_within(std::time::Duration::from_secs(8)).await;
    assert_eq!(reply.unwrap().status, 408);
    agent.stop().await;
}

#[tokio::test]
async fn discarded_output_is_not_stored() {
    let config = json!({"discard_check_output": true, "check": {"name": "c", "ttl": "1h"}});
    let agent = TestAgent::with_config(&config.to_string()).await;
    let update = json!({"Status": "passing", "Output": "text"});
    agent.put("/v1/agent/check/update/c", update).await;
    let checks = get(agent.http_address(), "/v1/agent/checks").await.json();
    assert_eq!(checks["c"]["Status"], "passing");
    assert_eq!(checks["c"]["Output"], "");
    agent.stop().await;
}
