//! A remote datacenter whose servers die, freeze and recover.

use nix::sys::signal::Signal;

use super::*;

/// A DNS question for a service that is registered in dc2.
const KNOWN_SERVICE: &str = "web.service.dc2.consul A";
/// A DNS question for a service that does not exist in dc2.
const UNKNOWN_SERVICE: &str = "new.service.dc2.consul A";

#[tokio::test]
async fn remote_read_retries_on_the_next_server() {
    // `datacenter(2, 3, ..)` starts dc2 with three servers, named s21 to s23.
    let (dc1, mut dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 3, &[]));
    join(&[&dc1, &dc2]).await;
    let server = &dc1.servers[0];
    let client = client(&dc1, &[]).await;

    // The test does not know which server of dc2 is in use, so kill or freeze each one in turn.
    for (position, signal) in [(0, Signal::SIGKILL), (1, Signal::SIGSTOP), (2, Signal::SIGKILL)] {
        let other = (position + 1) % 3;
        dc2.servers[other].put("/v1/kv/k", &json!(position)).await.unwrap();
        dc2.wait_for_same_catalog().await;
        let index = &client.get("/v1/kv/k?dc=dc2").await.unwrap()[0]["ModifyIndex"];
        let path = format!("/v1/kv/k?dc=dc2&stale&index={index}");

        let fail_and_write = async {
            wait_until(async || client.metric("herald_http_blocking_queries").await == Some(1))
                .await;
            dc2.servers[position].signal(signal);
            // A new read must succeed as well as the blocking query that was in flight.
            server.get("/v1/catalog/nodes?dc=dc2&stale").await.unwrap();
            wait_until(async || dc2.servers[other].put("/v1/kv/k", &json!("new")).await.is_ok())
                .await;
        };
        let (woken, ()) = tokio::join!(client.get(&path), fail_and_write);
        // The JSON string "new", in base64.
        assert_eq!(woken.unwrap()[0]["Value"], "Im5ldyI=");

        dc2.servers[position].kill();
        dc2.servers[position].start();
        dc2.wait_for_leader().await;
        dc2.wait_for_voters(&["s21", "s22", "s23"]).await;
    }
}

#[tokio::test]
async fn forwarded_write_does_not_loop_if_the_remote_address_now_belongs_to_another_datacenter() {
    let (dc1, mut dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 1, &[]));
    join(&[&dc1, &dc2]).await;

    dc2.servers[0].kill();
    // Start a server of dc4 on the dead server's IP address, which `datacenter` derives from its
    // first argument. The new server gossips on another port, so the WAN pool still lists dc2's
    // server at that IP address.
    let dc4 = datacenter(2, 1, &["-datacenter=dc4", "-serf-wan-port=8304"]).await;
    let successor = &dc4.servers[0];
    let join_path = format!("/v1/agent/join/{}:8302?wan=1", dc1.servers[0].ip);
    successor.put(&join_path, &Value::Null).await.unwrap();
    wait_until(async || {
        let datacenters = successor.get("/v1/catalog/datacenters").await.unwrap();
        // These are dc1, dc4 and the dead dc2.
        datacenters.as_array().unwrap().len() == 3
    })
    .await;

    let error = successor.put("/v1/kv/k?dc=dc2", &json!(1)).await.unwrap_err().to_string();
    assert!(error.contains("the server at that address belongs to dc4"), "{error}");
}

#[tokio::test]
async fn during_a_remote_outage_cached_names_resolve_and_other_names_get_servfail() {
    let (mut dc1, mut dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 1, &[]));
    join(&[&dc1, &dc2]).await;
    let client = client(&dc1, &[]).await;
    // `put_web(server, 2, ..)` registers `web` on the node `vm2`, at 10.2.0.1.
    put_web(&dc2.servers[0], 2, "passing", Value::Null).await;
    // Register and deregister the service `gone`. Its `dns-failover` metadata (the datacenters to
    // fail over to) is kept after its last instance is removed, so the DNS answer for `gone` still
    // depends on dc2.
    let gone = json!({"Node": "vm", "Address": "10.1.0.1",
        "Service": {"Service": "gone", "Meta": {"dns-failover": "dc2"}}});
    client.put("/v1/catalog/register", &gone).await.unwrap();
    client.put("/v1/catalog/deregister", &json!({"Node": "vm"})).await.unwrap();

    let query_both = async |agent: &Server| {
        [query_summary(agent, KNOWN_SERVICE).await, query_summary(agent, UNKNOWN_SERVICE).await]
    };
    for agent in [&dc1.servers[0], &client] {
        assert_eq!(query_both(agent).await, ["NOERROR 10.2.0.1", "NXDOMAIN"]);
        assert_eq!(query_summary(agent, "gone.service.consul A").await, "NXDOMAIN");
    }

    // `EDE` marks an extended DNS error: 3 is "Stale Answer", 19 is "Stale NXDOMAIN Answer", and 22
    // is "No Reachable Authority".
    dc2.servers[0].kill();
    for agent in [&dc1.servers[0], &client] {
        wait_until(async || query_summary(agent, KNOWN_SERVICE).await == "NOERROR 10.2.0.1 EDE3")
            .await;
        assert_eq!(query_summary(agent, UNKNOWN_SERVICE).await, "SERVFAIL EDE22");
        assert_eq!(query_summary(agent, "gone.service.consul A").await, "NXDOMAIN EDE19");
        assert!(read_error(agent, "/v1/catalog/nodes?dc=dc2").await.contains("connection refused"));
        assert_eq!(
            query_summary(agent, "s11.node.consul A").await,
            format!("NOERROR {}", dc1.servers[0].ip)
        );
    }

    dc2.servers[0].start();
    for agent in [&dc1.servers[0], &client] {
        wait_until(async || query_both(agent).await == ["NOERROR 10.2.0.1", "NXDOMAIN"]).await;
    }

    // A server that starts while the remote datacenter is down still knows about it.
    dc2.servers[0].kill();
    dc1.servers[0].terminate().await;
    dc1.servers[0].start();
    dc1.wait_for_leader().await;
    assert_eq!(query_summary(&dc1.servers[0], KNOWN_SERVICE).await, "SERVFAIL EDE22");
}

/// Returns the WAN members that `server` considers failed.
async fn failed_wan_members(server: &Server) -> Vec<String> {
    let members = server.get("/v1/agent/members?wan=1").await.unwrap();
    // Member status 4 is failed.
    let failed = members.as_array().unwrap().iter().filter(|member| member["Status"] == 4);
    failed.map(|member| member["Name"].as_str().unwrap().to_owned()).collect()
}

/// Restarts the cluster's only server, and waits for a leader.
async fn restart(cluster: &mut TestCluster) {
    cluster.servers[0].terminate().await;
    cluster.servers[0].start();
    cluster.wait_for_leader().await;
}

/// Starts two datacenters, stops the second, and waits until the first considers it failed.
async fn one_of_two_failed() -> (TestCluster, TestCluster) {
    let fast_probes = [r#"-hcl=gossip_wan { probe_interval = "200ms" probe_timeout = "100ms" }"#];
    let (dc1, mut dc2) =
        tokio::join!(datacenter(1, 1, &fast_probes), datacenter(2, 1, &fast_probes));
    join(&[&dc1, &dc2]).await;
    put_web(&dc2.servers[0], 2, "passing", Value::Null).await;
    dc2.servers[0].terminate().await;
    wait_until(async || failed_wan_members(&dc1.servers[0]).await == ["s21.dc2"]).await;
    (dc1, dc2)
}

#[tokio::test]
async fn failed_datacenter_is_remembered_across_restarts_until_force_leave() {
    let (mut dc1, _dc2) = one_of_two_failed().await;
    // The second restart shows that a failed member restored from disk is saved again.
    for _ in 0..2 {
        restart(&mut dc1).await;
        assert_eq!(query_summary(&dc1.servers[0], KNOWN_SERVICE).await, "SERVFAIL EDE22");
        assert_eq!(failed_wan_members(&dc1.servers[0]).await, ["s21.dc2"]);
    }

    let force_leave_path = "/v1/agent/force-leave/s21.dc2?wan=1";
    dc1.servers[0].put(force_leave_path, &Value::Null).await.unwrap();
    restart(&mut dc1).await;
    // Retry, because just after the election the answer still carries the extended error for stale
    // data.
    wait_until(async || query_summary(&dc1.servers[0], KNOWN_SERVICE).await == "NXDOMAIN").await;
}

#[tokio::test]
async fn wan_heals_after_both_sides_restart_separately() {
    let (mut dc1, mut dc2) = one_of_two_failed().await;
    dc1.servers[0].terminate().await;
    dc2.servers[0].start();
    dc2.wait_for_leader().await;
    wait_until(async || failed_wan_members(&dc2.servers[0]).await == ["s11.dc1"]).await;
    restart(&mut dc2).await;

    dc1.servers[0].start();
    dc1.wait_for_leader().await;
    wait_until(async || query_summary(&dc1.servers[0], KNOWN_SERVICE).await == "NOERROR 10.2.0.1")
        .await;
    wait_until(async || failed_wan_members(&dc2.servers[0]).await.is_empty()).await;
}

#[tokio::test]
async fn saved_wan_members_expire_after_72_hours_and_are_restored_even_without_tags() {
    let mut dc1 = datacenter(1, 1, &[]).await;
    let server = &mut dc1.servers[0];
    server.terminate().await;

    // Returns a line of the WAN pool's Serf snapshot, for a member of `datacenter` that failed
    // `hours` ago.
    let snapshot_line = |datacenter: &str, hours: u64| {
        let member = json!({"address": "127.0.0.1:1", "tags": {"dc": datacenter},
            "versions": [1, 5, 2, 2, 5, 4],
            "failed_at": herald_runtime::clock::since_epoch().as_secs() - hours * 3_600});
        format!("member: {}\n", json!([format!("s.{datacenter}"), member]))
    };
    let lines = [
        snapshot_line("recent", 71),
        snapshot_line("expired", 73),
        // This line has no tags, so the datacenter `bare` comes from the suffix of the member's
        // name.
        "alive: s.bare 127.0.0.1:1\n".to_owned(),
    ];
    server.directory.write("data/serf/remote.snapshot", &lines.concat());

    server.start();
    dc1.wait_for_leader().await;

    let server = &dc1.servers[0];
    wait_until(async || failed_wan_members(server).await == ["s.bare", "s.recent"]).await;
    let error = read_error(server, "/v1/catalog/nodes?dc=bare").await;
    assert!(error.contains("no server currently reachable"), "{error}");
    assert_eq!(query_summary(server, "web.service.bare.consul A").await, "SERVFAIL EDE22");
}
