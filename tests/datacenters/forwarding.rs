//! DNS queries, reads and writes for a remote datacenter, through a server and a client agent.

use hyper::Method;
use hyper::body::Bytes;

use super::*;

#[tokio::test]
async fn queries_reads_and_writes_reach_the_named_datacenter() {
    // `datacenter(2, 1, ..)` starts dc2 with one server, named s21.
    let (dc1, dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 1, &[]));
    join(&[&dc1, &dc2]).await;
    let client = client(&dc1, &[]).await;
    let remote = &dc2.servers[0];
    // `put_web(server, N, ..)` registers `web` on the node `vmN`, at 10.N.0.1.
    put_web(&dc1.servers[0], 1, "passing", Value::Null).await;
    put_web(remote, 2, "passing", Value::Null).await;
    let query = json!({"Name": "q", "Service": {"Service": "web"}});
    client.http().send_json(Method::POST, "/v1/query?dc=dc2", &query).await.unwrap();
    // Wait until dc2's server is in its catalog, since the sessions below are created on its node.
    wait_until(async || remote.addresses("consul").await.len() == 1).await;

    for agent in [&dc1.servers[0], &client] {
        assert_remote_names(agent).await;
        assert_remote_reads_and_writes(agent, remote).await;
    }

    // Without a healthy instance the answer is empty, and extended DNS error 0 (`EDE0`) carries the
    // reason.
    put_web(remote, 2, "critical", Value::Null).await;
    for agent in [&dc1.servers[0], &client] {
        wait_until(async || {
            query_summary(agent, "web.service.dc2.consul A").await == "NOERROR EDE0"
        })
        .await;
        assert_eq!(query_summary(agent, "web.service.consul A").await, "NOERROR 10.1.0.1");
    }
}

/// Asserts that `agent`, which is in dc1, resolves names in dc2.
async fn assert_remote_names(agent: &Server) {
    for (question, expected) in [
        ("service.dc2.consul A", "NOERROR"),
        ("web.service.DC2.consul A", "NOERROR 10.2.0.1"),
        ("v1.web.service.dc2.consul A", "NOERROR 10.2.0.1"),
        ("_web._v1.service.dc2.consul SRV", "NOERROR 1 1 80 vm2.node.dc2.consul."),
        ("_web._tcp.dc2.consul SRV", "NOERROR 1 1 80 vm2.node.dc2.consul."),
        ("vm2.node.dc2.consul A", "NOERROR 10.2.0.1"),
        ("q.query.dc2.consul SRV", "NOERROR 1 1 80 vm2.node.dc2.consul."),
        ("q.query.consul A", "NXDOMAIN"),
        ("vm1.node.dc2.consul A", "NXDOMAIN"),
        ("db.service.dc2.consul A", "NXDOMAIN"),
        ("web.service.dc9.consul A", "NXDOMAIN"),
        ("service.dc9.consul A", "NXDOMAIN"),
        ("dc2.consul A", "NOERROR"),
        ("addr.dc2.consul A", "NOERROR"),
        ("dc9.consul A", "NXDOMAIN"),
        ("dc2.dc.consul A", "NOERROR"),
        ("web.service.dc2.dc.consul A", "NOERROR 10.2.0.1"),
        ("q.query.dc2.dc.consul A", "NOERROR 10.2.0.1"),
        ("web.service.dc9.dc.consul A", "NXDOMAIN"),
    ] {
        assert_eq!(query_summary(agent, question).await, expected, "{}: {question}", agent.name);
    }
    let explained = agent.get("/v1/dns/explain?name=web.service.dc2.consul").await.unwrap();
    assert_eq!(explained["Instances"]["List"][0]["Node"], "vm2", "{explained}");
}

/// Asserts that HTTP requests to `agent` with `?dc=dc2` reach `remote`, the server of dc2.
async fn assert_remote_reads_and_writes(agent: &Server, remote: &Server) {
    let health = agent.get("/v1/health/service/web?dc=DC2&passing").await.unwrap();
    assert_eq!(health[0]["Node"]["Datacenter"], "dc2");
    assert_eq!(agent.get("/v1/status/leader?dc=dc2").await.unwrap(), remote.leader().await);
    let raft = agent.get("/v1/operator/raft/configuration?dc=dc2").await.unwrap();
    assert_eq!(raft["Servers"][0]["Node"], "s21");
    let overview = agent.get("/v1/internal/ui/overview?dc=dc2").await.unwrap();
    assert_eq!(overview["Voters"], json!({"Alive": 1, "All": 1}));
    assert!(read_error(agent, "/v1/catalog/nodes?dc=dc9").await.contains("No path to datacenter"));

    let key = format!("/v1/kv/{}", agent.name);
    agent.put(&format!("{key}?dc=dc2"), &json!(1)).await.unwrap();
    // `MQ==` is the value 1, in base64.
    assert_eq!(remote.get(&key).await.unwrap()[0]["Value"], "MQ==");
    assert!(read_error(agent, &key).await.contains("404"));

    agent.put("/v1/session/create?dc=dc2", &json!({"Name": agent.name})).await.unwrap();
    let sessions = remote.get("/v1/session/node/s21").await.unwrap();
    assert!(sessions.as_array().unwrap().iter().any(|session| session["Name"] == agent.name));

    agent.put(&format!("/v1/event/fire/{}?dc=dc2", agent.name), &json!(1)).await.unwrap();
    let events_path = format!("/v1/event/list?name={}", agent.name);
    wait_until(async || remote.get(&events_path).await.unwrap()[0]["Payload"] == "MQ==").await;
    assert_eq!(agent.get(&events_path).await.unwrap(), json!([]));
}

#[tokio::test]
async fn queried_agent_translates_wan_address_and_port() {
    let translate_flags = ["-hcl=translate_wan_addrs = true"];
    let (dc1, dc2) =
        tokio::join!(datacenter(1, 1, &translate_flags), datacenter(2, 1, &translate_flags));
    join(&[&dc1, &dc2]).await;
    let local = &dc1.servers[0];
    let remote = &dc2.servers[0];
    let non_translating = client(&dc1, &[]).await;

    let service = json!({"Name": "web", "Address": "10.0.0.2", "Port": 81,
        "TaggedAddresses": {"wan": {"Address": "198.51.100.2", "Port": 9081}}});
    remote.put("/v1/agent/service/register", &service).await.unwrap();
    let node = json!({"Node": "vm", "Address": "10.0.0.3",
        "TaggedAddresses": {"lan_ipv4": "10.0.0.3", "wan": "198.51.100.3"}});
    remote.put("/v1/catalog/register", &node).await.unwrap();
    let query = json!({"Name": "q", "Service": {"Service": "web", "Failover": {"NearestN": 1}}});
    local.http().send_json(Method::POST, "/v1/query", &query).await.unwrap();
    dc2.wait_for_addresses("web", &[[10, 0, 0, 2].into()]).await;

    // Each tuple holds the service's address in hexadecimal, the same address as text, the
    // service's port, and the address of the node `vm`.
    let wan = ("c6336402", "198.51.100.2", 9081, "198.51.100.3");
    let lan = ("0a000002", "10.0.0.2", 81, "10.0.0.3");
    for (agent, (hexadecimal, address, port, node)) in [(local, wan), (&non_translating, lan)] {
        for name in ["web.service.dc2", "q.query"] {
            let expected = format!("NOERROR 1 1 {port} {hexadecimal}.addr.dc2.consul.");
            assert_eq!(query_summary(agent, &format!("{name}.consul SRV")).await, expected);
        }
        assert_eq!(query_summary(agent, "vm.node.dc2.consul A").await, format!("NOERROR {node}"));
        let health = agent.get("/v1/health/service/web?dc=dc2").await.unwrap();
        let result = agent.get("/v1/query/q/execute").await.unwrap();
        for service in [&health[0]["Service"], &result["Nodes"][0]["Service"]] {
            assert_eq!(service["Address"], address);
            assert_eq!(service["Port"], port);
        }
        assert_eq!(agent.get("/v1/catalog/node/vm?dc=dc2").await.unwrap()["Node"]["Address"], node);
    }

    // An agent does not translate the addresses of its own datacenter.
    let untranslated =
        remote.http().send(Method::GET, "/v1/catalog/service/web", Bytes::new()).await.unwrap();
    assert!(untranslated.text().contains(r#""ServiceAddress":"10.0.0.2""#));
}

#[tokio::test]
async fn cnames_resolve_across_datacenters() {
    let (dc1, dc2) = tokio::join!(datacenter(1, 1, &[]), datacenter(2, 1, &[]));
    join(&[&dc1, &dc2]).await;
    let client = client(&dc1, &[]).await;
    let local = &dc1.servers[0];
    let remote = &dc2.servers[0];

    put_web(remote, 2, "passing", Value::Null).await;
    put_web(local, 1, "critical", json!({"dns-failover": "dc2"})).await;
    // Each node's address is a host name, which DNS returns as a CNAME. `far` points to a remote
    // service, `spare` to a service that has failed over to dc2, and `back` from dc2 to a node in
    // dc1.
    for (server, name, host) in [
        (local, "far", "web.service.dc2.consul"),
        (local, "spare", "web.service.consul"),
        (remote, "back", "vm1.node.dc1.consul"),
    ] {
        let body = json!({"Node": name, "Address": host, "Service": {"Service": name}});
        server.put("/v1/catalog/register", &body).await.unwrap();
    }

    for agent in [local, &client] {
        for (question, expected) in [
            ("far.service.consul A", "NOERROR 10.2.0.1"),
            ("spare.service.consul A", "NOERROR 10.2.0.1"),
            ("back.service.dc2.consul A", "NOERROR 10.1.0.1"),
        ] {
            wait_until(async || query_summary(agent, question).await == expected).await;
        }
    }
}
