//! Failover of DNS names and prepared queries to other datacenters. If a service has no healthy
//! local instance, its DNS name is answered from the datacenters listed in its `dns-failover`
//! metadata.

use hyper::Method;

use super::*;

/// Starts dc1, dc2 and dc3 with one server each, and joins them.
async fn three_datacenters() -> [TestCluster; 3] {
    // `datacenter(number, 1, ..)` starts `dc{number}` with one server.
    let start = |number| datacenter(number, 1, &[]);
    let clusters: [_; 3] = tokio::join!(start(1), start(2), start(3)).into();
    join(&clusters.each_ref()).await;
    clusters
}

/// Waits until each agent resolves `web` to 10.N.0.1, the instance in the datacenter whose number N
/// is `number`. Asserts that every answer in the meantime contains an address.
async fn wait_for_failover_to(agents: [&Server; 2], number: u8) {
    for agent in agents {
        wait_until(async || {
            let answer = query_summary(agent, "web.service.consul A").await;
            assert!(answer.starts_with("NOERROR 10."), "{}: {answer}", agent.name);
            answer == format!("NOERROR 10.{number}.0.1")
        })
        .await;
    }
}

#[tokio::test]
async fn a_name_fails_over_and_back_without_a_failed_lookup() {
    let [dc1, mut dc2, dc3] = three_datacenters().await;
    let server = &dc1.servers[0];
    let client = client(&dc1, &[]).await;
    let agents = [server, &client];
    // There is no dc9, so it is skipped.
    let meta = || json!({"dns-failover": "dc9, dc2,dc3"});

    // `put_web(server, N, ..)` registers `web` on the node `vmN`, at 10.N.0.1.
    put_web(server, 1, "passing", meta()).await;
    put_web(&dc3.servers[0], 3, "passing", Value::Null).await;
    wait_for_failover_to(agents, 1).await;

    put_web(server, 1, "critical", meta()).await;
    wait_for_failover_to(agents, 3).await;
    put_web(&dc2.servers[0], 2, "passing", Value::Null).await;
    wait_for_failover_to(agents, 2).await;

    for agent in agents {
        let address = format!("-http-addr={}:8500", agent.client);
        let status = crate::cli::herald(&["status", &address]).await.out;
        assert!(status.starts_with("web is down here; dc2 answers for web\n"), "{status}");
        assert!(status.ends_with("web           dc2          dc9,dc2,dc3\n"), "{status}");
        assert_eq!(
            query_summary(agent, "_web._v1.service.consul SRV").await,
            "NOERROR 1 1 80 vm2.node.dc2.consul."
        );
        // A name with an explicit datacenter does not fail over. The answer is empty, and extended
        // DNS error 0 (`EDE0`) carries the reason.
        assert_eq!(query_summary(agent, "web.service.dc1.consul A").await, "NOERROR EDE0");
        // No datacenter has an instance with the tag `v2`.
        assert_eq!(query_summary(agent, "v2.web.service.consul A").await, "NXDOMAIN");
        let explained = agent.get("/v1/dns/explain?name=web.service.consul").await.unwrap();
        assert!(explained["Notes"].to_string().contains("has failed over to dc2"), "{explained}");
        let counted = agent.metric("herald_dns_failover_answers_total{transport=\"udp\"}").await;
        assert!(counted >= Some(3), "{counted:?}");
    }

    put_web(server, 1, "passing", meta()).await;
    wait_for_failover_to(agents, 1).await;

    // The service keeps its `dns-failover` value after its last instance is gone.
    server.put("/v1/catalog/deregister", &json!({"Node": "vm1"})).await.unwrap();
    wait_for_failover_to(agents, 2).await;
    let overview = client.get("/v1/internal/ui/overview").await.unwrap();
    assert_eq!(
        overview["FailingOver"],
        json!([{"Name": "web", "Datacenters": "dc9,dc2,dc3", "AnsweredBy": "dc2"}])
    );
    dc2.servers[0].kill();
    wait_for_failover_to(agents, 3).await;

    // An empty `dns-failover` value turns failover off.
    put_web(server, 1, "critical", json!({"dns-failover": ""})).await;
    for agent in agents {
        wait_until(async || query_summary(agent, "web.service.consul A").await == "NOERROR EDE0")
            .await;
    }
}

#[tokio::test]
async fn malformed_failover_meta_is_rejected() {
    let dc1 = datacenter(1, 1, &[]).await;
    let server = &dc1.servers[0];
    let meta = json!({"dns-failover": "dc2 dc3"});
    for (path, body) in [
        ("/v1/agent/service/register", json!({"Name": "db", "Meta": meta})),
        (
            "/v1/catalog/register",
            json!({"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "db", "Meta": meta}}),
        ),
    ] {
        let error = server.put(path, &body).await.unwrap_err().to_string();
        assert!(error.contains("400") && error.contains("Invalid meta dns-failover"), "{error}");
    }
}

#[tokio::test]
async fn prepared_query_tries_datacenters_in_order() {
    let [dc1, mut dc2, mut dc3] = three_datacenters().await;
    let client = client(&dc1, &[]).await;
    // The unknown dc9, the local dc1 and the repeated dc2 are skipped, which leaves two datacenters
    // to fail over to.
    let failover = json!({"Datacenters": ["dc9", "dc1", "dc2", "dc2", "dc3"]});
    let query = json!({"Name": "q", "Service": {"Service": "web", "Failover": failover}});
    client.http().send_json(Method::POST, "/v1/query", &query).await.unwrap();
    // This closure executes the prepared query, and returns a summary of the form "{number of
    // instances} in {datacenter} after {number of failovers}".
    let execute_query = async || {
        let result = client.get("/v1/query/q/execute").await.unwrap();
        let nodes = result["Nodes"].as_array().unwrap().len();
        let datacenter = result["Datacenter"].as_str().unwrap();
        format!("{nodes} in {datacenter} after {}", result["Failovers"])
    };

    // Without any instance, the result is that of the last datacenter that responded.
    assert_eq!(execute_query().await, "0 in dc3 after 2");
    assert_eq!(query_summary(&client, "q.query.consul A").await, "NXDOMAIN");
    put_web(&dc3.servers[0], 3, "passing", Value::Null).await;
    assert_eq!(execute_query().await, "1 in dc3 after 2");
    put_web(&dc2.servers[0], 2, "passing", Value::Null).await;
    assert_eq!(execute_query().await, "1 in dc2 after 1");

    // A frozen server accepts connections, but never responds.
    dc2.servers[0].signal(nix::sys::signal::Signal::SIGSTOP);
    assert_eq!(execute_query().await, "1 in dc3 after 2");
    assert_eq!(
        query_summary(&client, "q.query.consul SRV").await,
        "NOERROR 1 1 80 vm3.node.dc3.consul."
    );

    dc2.servers[0].kill();
    dc3.servers[0].kill();
    assert_eq!(execute_query().await, "0 in dc1 after 2");
    put_web(&dc1.servers[0], 1, "passing", Value::Null).await;
    assert_eq!(execute_query().await, "1 in dc1 after 0");
}

#[tokio::test]
async fn failover_skips_a_datacenter_that_just_failed_if_allow_stale_is_off() {
    let strict = ["-hcl=dns_config { allow_stale = false }"];
    let (dc1, mut dc2, dc3) =
        tokio::join!(datacenter(1, 1, &strict), datacenter(2, 1, &[]), datacenter(3, 1, &[]));
    join(&[&dc1, &dc2, &dc3]).await;
    let server = &dc1.servers[0];
    let client = client(&dc1, &strict).await;

    put_web(server, 1, "critical", json!({"dns-failover": "dc2,dc3"})).await;
    put_web(&dc2.servers[0], 2, "passing", Value::Null).await;
    put_web(&dc3.servers[0], 3, "passing", Value::Null).await;
    let failover = json!({"Datacenters": ["dc2", "dc3"]});
    let query = json!({"Name": "q", "Service": {"Service": "web", "Failover": failover}});
    let http = server.http();
    http.send_json(Method::POST, "/v1/query", &query).await.unwrap();

    let service_name = "web.service.consul A";
    let query_name = "q.query.consul A";
    for agent in [server, &client] {
        wait_until(async || query_summary(agent, service_name).await == "NOERROR 10.2.0.1").await;
    }

    dc2.servers[0].signal(nix::sys::signal::Signal::SIGSTOP);
    let answers = tokio::join!(
        query_summary(server, service_name),
        query_summary(&client, service_name),
        query_summary(&client, query_name)
    );
    assert_eq!(<[String; 3]>::from(answers), ["NOERROR 10.3.0.1"; 3]);

    dc2.servers[0].kill();
    for agent in [server, &client] {
        assert_eq!(query_summary(agent, service_name).await, "NOERROR 10.3.0.1");
    }
}
