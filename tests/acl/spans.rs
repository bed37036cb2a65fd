//! What a log line at `DEBUG` tells about the request, call or loop that it belongs to. These
//! fields come from the enclosing tracing span.

use std::cell::RefCell;
use std::ops::ControlFlow;

use herald_streaming::messages::SubscribeRequest;

use super::*;
use crate::support::subscription::{self, Channel};

/// Starts a server and the client agent `c1`, which have ACLs and log at `level`.
async fn start_at_level(level: &str) -> (TestCluster, Server) {
    let acl = acl_flag("");
    let log_level = format!("-log-level={level}");
    let flags = [acl.as_str(), log_level.as_str()];
    let cluster = TestCluster::start_with(1, &flags).await;
    let client = cluster.client_with("c1", 9, &flags);
    wait_until_ready(&client).await;
    (cluster, client)
}

/// Returns the number of lines in `log` that contain all of `parts`.
fn count_lines(log: &str, parts: &[&str]) -> usize {
    log.lines().filter(|line| parts.iter().all(|part| line.contains(part))).count()
}

async fn wait_for_line(agent: &Server, parts: &[&str]) {
    wait_until(async || count_lines(&agent.log(), parts) > 0).await;
}

#[tokio::test]
async fn line_of_a_request_has_its_method_path_peer_and_accessor_but_no_secret() {
    let (cluster, _client) = start_at_level("debug").await;
    let server = &cluster.servers[0];
    let token = grant(server, "key:read:a").await;
    let accessor = format!(" accessor={}", token.accessor);
    manage(server, "PUT /v1/kv/a", json!(1)).await;

    // The repeated reads are answered from the cache, before the router.
    let read = format!("GET /v1/kv/a?token={}", token.secret);
    for _ in 0..3 {
        assert_eq!(status(server, "", &read).await, 200);
    }
    assert_eq!(status(server, &token.secret, "DELETE /v1/kv/a").await, 403);
    // This unimplemented endpoint takes a secret in its path, which the log must not show.
    assert_eq!(status(server, "", &format!("GET /v1/acl/info/{}", token.secret)).await, 501);

    wait_for_line(server, &["status=501 method=GET path=/v1/acl/info/{id} "]).await;
    let log = server.log();
    let success = "[DEBUG] http: served a request: status=200 method=GET path=/v1/kv/a peer=127.";
    assert_eq!(count_lines(&log, &[success, &accessor]), 3, "{log}");
    let refused = "status=403 method=DELETE path=/v1/kv/a peer=127.";
    assert_eq!(count_lines(&log, &[refused, &accessor]), 1, "{log}");
    assert!(!log.contains(&token.secret) && !log.contains(ROOT), "{log}");
}

#[tokio::test]
async fn forwarded_call_is_logged_by_the_client_agent_and_by_the_server() {
    let (cluster, client) = start_at_level("debug").await;
    let server = &cluster.servers[0];
    let token = grant(server, "key:write:a").await;

    assert_eq!(status(&client, &token.secret, "PUT /v1/kv/a").await, 200);

    let request = "[DEBUG] rpc: called a server: ok=true method=PUT path=/v1/kv/a peer=127.";
    let outbound = format!(" call=KVS.Apply server={}:8300", server.ip);
    wait_for_line(&client, &[request, &outbound]).await;
    let success = format!(
        "[DEBUG] rpc: served a call: ok=true rpc=KVS.Apply peer={} accessor={}",
        client.ip, token.accessor
    );
    wait_for_line(server, &[&success]).await;
    for agent in [server, &client] {
        let log = agent.log();
        assert!(!log.contains(&token.secret) && !log.contains(ROOT), "{log}");
    }
}

#[tokio::test]
async fn line_of_a_subscription_has_its_peer_and_accessor() {
    let (cluster, _client) = start_at_level("debug").await;
    let server = &cluster.servers[0];
    let token = grant(server, "service:read:web").await;
    let request = SubscribeRequest { token: token.secret.clone(), ..subscription::request("web") };

    let channel = Channel::open((server.ip, 8300).into()).await.unwrap();
    let mut stream = channel.subscribe(&request).await.unwrap();
    stream.snapshot().await.unwrap();
    token.delete(server).await;

    let accessor = format!(" accessor={}", token.accessor);
    for message in ["started a subscription: service=web", "ended a subscription: code=Aborted"] {
        wait_for_line(server, &[message, " rpc=Subscribe peer=127.", &accessor]).await;
    }
    assert!(!server.log().contains(&token.secret));
}

#[tokio::test]
async fn monitor_at_debug_sees_spans_while_the_log_at_info_has_none() {
    let (cluster, client) = start_at_level("info").await;
    let streamed = RefCell::new(String::new());
    let monitor = client.http().with_token(Some(ROOT));
    let stream = monitor.stream("/v1/agent/monitor?loglevel=debug", |bytes| {
        streamed.borrow_mut().push_str(&String::from_utf8_lossy(bytes));
        ControlFlow::Continue(())
    });
    let is_streamed = |parts: &[&str]| count_lines(&streamed.borrow(), parts) > 0;

    let register = async {
        // Requests get spans only once the monitor has attached, so repeat one until it shows.
        wait_until(async || {
            manage(&client, "GET /v1/agent/self", Value::Null).await;
            is_streamed(&[" method=GET path=/v1/agent/self peer=127.", " accessor="])
        })
        .await;
        // The underscore makes the name an invalid host name, which causes the warning below.
        manage(&client, "PUT /v1/agent/service/register", json!({"Name": "no_host"})).await;
        // The sync loop has its span too, although it started before the monitor attached.
        wait_until(async || is_streamed(&["[DEBUG]", " task=sync call=Catalog.Register "])).await;
    };
    tokio::select! {
        ended = stream => panic!("the monitor has ended: {ended:?}"),
        () = register => {}
    }

    // The registration has logged this warning while the spans were enabled. Even so, the log at
    // `INFO` must show no span fields.
    wait_for_line(&client, &["[WARN]", "the service name is not a valid host name"]).await;
    for agent in [&cluster.servers[0], &client] {
        let log = agent.log();
        for text in ["[DEBUG]", " path=/v1/", " task=", " rpc=", " call=", " accessor="] {
            assert!(!log.contains(text), "{text} is in {log}");
        }
    }
}
