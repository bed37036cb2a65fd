//! Cluster membership commands: the requests they send and the output they print.

use super::{Finished, herald};
use crate::support::script::{ScriptedServer, status};

/// Runs a command against a server that sends `responses` in order. Returns the result of the
/// command, and the method and path of each request that the server received.
async fn run_scripted(responses: &[String], arguments: &[&str]) -> (Finished, Vec<String>) {
    let mut script = ScriptedServer::start(responses.to_vec()).await;
    let address = format!("-http-addr={}", script.address);
    // The flag goes directly after the command, because flag parsing stops at the first positional
    // argument.
    let (command, rest) = arguments.split_first().unwrap();
    let finished = herald(&[&[*command, &address], rest].concat()).await;

    let mut requests = Vec::new();
    for _ in responses {
        let request = script.request().await;
        let line = request.lines().next().unwrap();
        requests.push(line.trim_end_matches(" HTTP/1.1").to_owned());
    }
    (finished, requests)
}

/// Returns a `200 OK` response with this body.
fn ok(body: &str) -> String {
    status("200 OK", body)
}

/// A response of `/v1/agent/members`. `Status` 1 is alive, 2 leaving and 4 failed.
const MEMBERS: &str = r#"[
    {"Name": "p2", "Addr": "10.0.0.2", "Port": 8301, "Status": 4, "ProtocolCur": 2,
     "Tags": {"role": "node", "dc": "dc1", "build": "1.8.7:0c2ab8f", "segment": ""}},
    {"Name": "a-serf", "Addr": "fd00::5", "Port": 7946, "Status": 1, "ProtocolCur": 2,
     "Tags": {"role": "web", "build": "7", "dc": "x"}},
    {"Name": "p1", "Addr": "10.0.0.1", "Port": 8301, "Status": 1, "ProtocolCur": 2,
     "Tags": {"role": "consul", "dc": "dc1", "build": "1.8.7:herald", "impl": "herald/9.9.9",
              "segment": "", "id": "i1"}},
    {"Name": "p3", "Addr": "10.0.0.3", "Port": 8301, "Status": 2, "ProtocolCur": 2,
     "Tags": {"role": "node", "dc": "dc1", "build": "1.9.0:x", "segment": "alpha"}}
]"#;

#[tokio::test]
async fn members_of_any_type_are_sorted_by_segment_and_name() {
    let (finished, requests) = run_scripted(&[ok(MEMBERS)], &["members"]).await;
    let table = "\
Node    Address         Status   Type     Build         Protocol  DC   Segment
p1      10.0.0.1:8301   alive    server   herald/9.9.9  2         dc1  <all>
a-serf  [fd00::5]:7946  alive    unknown
p2      10.0.0.2:8301   failed   client   1.8.7         2         dc1  <default>
p3      10.0.0.3:8301   leaving  client   1.9.0         2         dc1  alpha
";
    finished.assert_output(0, table, "");
    assert_eq!(requests, ["GET /v1/agent/members?segment=_all"]);

    let (finished, _) =
        run_scripted(&[ok(MEMBERS)], &["members", "-detailed", "-status=^alive$"]).await;
    let table = "\
Node    Address         Status  Tags
p1      10.0.0.1:8301   alive   build=1.8.7:herald,dc=dc1,id=i1,impl=herald/9.9.9,role=consul,segment=<all>
a-serf  [fd00::5]:7946  alive   build=7,dc=x,role=web,segment=<default>
";
    finished.assert_output(0, table, "");

    // Without a WAN pool, the API returns `null`. Exit code 2 means that there is no member to
    // list.
    let (finished, requests) = run_scripted(&[ok("null")], &["members", "-wan"]).await;
    finished.assert_output(2, "", "");
    assert_eq!(requests, ["GET /v1/agent/members?segment=_all&wan=1"]);
}

#[tokio::test]
async fn join_reports_how_many_addresses_it_reached() {
    let failure =
        status("500 Internal Server Error", "1 error occurred:\n\t* Failed to join x: no\n\n");
    let error_line = |address: &str| {
        format!(
            "Error joining address '{address}': Unexpected response code: 500 (1 error \
             occurred:\n\t* Failed to join x: no\n\n)\n"
        )
    };

    let arguments = ["join", "10.0.0.9:8301", "n2"];
    let (finished, requests) = run_scripted(&[failure.clone(), ok("")], &arguments).await;
    let text = "Successfully joined cluster by contacting 1 nodes.\n";
    finished.assert_output(0, text, &error_line("10.0.0.9:8301"));
    let paths = ["PUT /v1/agent/join/10.0.0.9%3A8301", "PUT /v1/agent/join/n2"];
    assert_eq!(requests, paths);

    let (finished, requests) = run_scripted(&[failure], &["join", "-wan", "n2"]).await;
    let text = error_line("n2") + "Failed to join any nodes.\n";
    finished.assert_output(1, "", &text);
    assert_eq!(requests, ["PUT /v1/agent/join/n2?wan=1"]);

    let text = "At least one address to join must be specified.\n";
    herald(&["join"]).await.assert_output(1, "", text);
}

#[tokio::test]
async fn leave_sends_the_request_and_reports_the_result() {
    let (finished, requests) = run_scripted(&[ok("")], &["leave"]).await;
    finished.assert_output(0, "Graceful leave complete\n", "");
    assert_eq!(requests, ["PUT /v1/agent/leave"]);

    let failure = status("500 Internal Server Error", "no");
    let (finished, _) = run_scripted(&[failure], &["leave"]).await;
    finished.assert_output(1, "", "Error leaving: Unexpected response code: 500 (no)\n");
}

#[tokio::test]
async fn force_leave_prints_nothing_on_success() {
    let (finished, requests) = run_scripted(&[ok("")], &["force-leave", "n2"]).await;
    finished.assert_output(0, "", "");
    assert_eq!(requests, ["PUT /v1/agent/force-leave/n2"]);

    let unknown = "agent: No node found with name 'x'";
    let response = status("500 Internal Server Error", unknown);
    let (finished, requests) = run_scripted(&[response], &["force-leave", "-prune", "x"]).await;
    let text = format!("Error force leaving: Unexpected response code: 500 ({unknown})\n");
    finished.assert_output(1, "", &text);
    assert_eq!(requests, ["PUT /v1/agent/force-leave/x?prune=1"]);

    let text = "A single node name must be specified to force leave.\n";
    for arguments in [&["force-leave"][..], &["force-leave", "a", "b"]] {
        herald(arguments).await.assert_output(1, "", text);
    }
}

#[tokio::test]
async fn event_prints_the_id_of_the_fired_event() {
    let id = "8564f27e-7537-960e-8a71-51df980b6240";
    let response = ok(&format!(r#"{{"ID": "{id}", "Name": "a b"}}"#));
    let arguments = ["event", "-name=a b", "-node=^n", "-service=w", "-tag=v", "payload"];
    let (finished, requests) = run_scripted(&[response], &arguments).await;
    finished.assert_output(0, &format!("Event ID: {id}\n"), "");
    let path = "PUT /v1/event/fire/a%20b?node=%5En&service=w&tag=v";
    assert_eq!(requests, [path]);

    let failure = status("400 Bad Request", "Invalid node filter: x");
    let (finished, _) = run_scripted(&[failure], &["event", "-name", "a", "-node=["]).await;
    let text = "Error firing event: Unexpected response code: 400 (Invalid node filter: x)\n";
    finished.assert_output(1, "", text);

    for (arguments, text) in [
        (&["event"][..], "Event name must be specified\n"),
        (&["event", "-name=a", "-tag=v"], "Cannot provide tag filter without service filter.\n"),
        (&["event", "-name=a", "b", "c"], "Too many command line arguments.\n"),
    ] {
        herald(arguments).await.assert_output(1, "", text);
    }
}

#[tokio::test]
async fn keys_are_listed_by_pool() {
    // `Keys` and `PrimaryKeys` map each key to the number of members that have it.
    let pools = r#"[
        {"WAN": true, "Datacenter": "dc1", "Segment": "", "Keys": {"YQ==": 1},
         "PrimaryKeys": {"YQ==": 1}, "NumNodes": 1},
        {"WAN": false, "Datacenter": "dc1", "Segment": "", "Messages": {"n2": "cut"},
         "Keys": {"Yg==": 1, "YQ==": 2}, "PrimaryKeys": {"YQ==": 2}, "NumNodes": 2}]"#;

    let (finished, requests) =
        run_scripted(&[ok(pools)], &["keyring", "-list", "-relay-factor=2"]).await;
    let text = "==> Gathering installed encryption keys...\n\nWAN:\n  YQ== [1/1]\n\n\
                dc1 (LAN):\n  ===> n2: cut\n  YQ== [2/2]\n  Yg== [1/2]\n";
    finished.assert_output(0, text, "");
    assert_eq!(requests, ["GET /v1/operator/keyring?relay-factor=2"]);

    let (finished, requests) =
        run_scripted(&[ok(pools)], &["keyring", "-list-primary", "-local-only"]).await;
    let text = "==> Gathering installed primary encryption keys...\n\nWAN:\n  YQ== [1/1]\n\n\
                dc1 (LAN):\n  ===> n2: cut\n  YQ== [2/2]\n";
    finished.assert_output(0, text, "");
    assert_eq!(requests, ["GET /v1/operator/keyring?local-only=true"]);
}

#[tokio::test]
async fn each_keyring_operation_uses_its_http_method() {
    for (flag, text, method) in [
        ("-install=YQ==", "==> Installing new gossip encryption key...\n", "POST"),
        ("-use=YQ==", "==> Changing primary gossip encryption key...\n", "PUT"),
        ("-remove=YQ==", "==> Removing gossip encryption key...\n", "DELETE"),
    ] {
        let (finished, requests) = run_scripted(&[ok("")], &["keyring", flag]).await;
        finished.assert_output(0, text, "");
        assert_eq!(requests, [format!("{method} /v1/operator/keyring")]);

        let failure = status("500 Internal Server Error", "1 error occurred:\n\t* x\n\n");
        let (finished, _) = run_scripted(&[failure], &["keyring", flag]).await;
        let error = "error: Unexpected response code: 500 (1 error occurred:\n\t* x\n\n)\n";
        finished.assert_output(1, text, error);
    }

    let text = "keyring needs one of -install, -list, -list-primary, -remove and -use\n";
    herald(&["keyring"]).await.assert_output(1, "", text);
    let text = "Only a single action is allowed\n";
    herald(&["keyring", "-list", "-use=a"]).await.assert_output(1, "", text);
}

/// A response of `/v1/coordinate/nodes`.
const NODES: &str = r#"[
    {"Node": "n1", "Segment": "", "Coord":
     {"Vec": [0, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0, "Height": 0.00001}},
    {"Node": "n2", "Segment": "", "Coord":
     {"Vec": [0.003, 0.004, 0, 0, 0, 0, 0, 0], "Error": 1, "Adjustment": 0.001, "Height": 0.00001}}
]"#;
/// A response of `/v1/agent/self`.
const AGENT_SELF: &str = r#"{"Config": {"NodeName": "n1", "Datacenter": "dc1"}}"#;

#[tokio::test]
async fn rtt_is_computed_from_coordinates() {
    let (finished, requests) = run_scripted(&[ok(NODES)], &["rtt", "n1", "n2"]).await;
    // The distance of 5 ms, plus the adjustment of 1 ms, plus two heights of 0.01 ms.
    let text = "Estimated n1 <-> n2 rtt: 6.020 ms (using LAN coordinates)\n";
    finished.assert_output(0, text, "");
    assert_eq!(requests, ["GET /v1/coordinate/nodes"]);

    // With only one name, the other node is the agent's own.
    let (finished, requests) = run_scripted(&[ok(AGENT_SELF), ok(NODES)], &["rtt", "n2"]).await;
    let text = "Estimated n2 <-> n1 rtt: 6.020 ms (using LAN coordinates)\n";
    finished.assert_output(0, text, "");
    assert_eq!(requests, ["GET /v1/agent/self", "GET /v1/coordinate/nodes"]);

    let (finished, _) = run_scripted(&[ok(NODES)], &["rtt", "n1", "x"]).await;
    finished.assert_output(1, "", "Could not find a coordinate for node \"x\"\n");

    let text = "One or two node names must be specified\n";
    for arguments in [&["rtt"][..], &["rtt", "a", "b", "c"]] {
        herald(arguments).await.assert_output(1, "", text);
    }
}

#[tokio::test]
async fn rtt_wan_takes_names_with_a_datacenter() {
    // Builds the response entry for one datacenter in one network area. It has the nodes of
    // `NODES`, with the `Height` of each coordinate doubled.
    let entry = |datacenter: &str, area: &str| {
        let nodes = NODES.replace("0.00001", "0.00002");
        format!(r#"{{"Datacenter": "{datacenter}", "AreaID": "{area}", "Coordinates": {nodes}}}"#)
    };
    let empty = r#"{"Datacenter": "dc3", "AreaID": "wan", "Coordinates": null}"#;
    let areas = format!(
        "[{},{},{},{empty}]",
        entry("dc1", "wan"),
        entry("dc2", "wan"),
        entry("dc2", "other")
    );

    let arguments = ["rtt", "-wan", "n1.dc1", "n2.dc2"];
    let (finished, requests) = run_scripted(&[ok(&areas)], &arguments).await;
    let text = "Estimated n1.dc1 <-> n2.dc2 rtt: 6.040 ms (using WAN coordinates)\n";
    finished.assert_output(0, text, "");
    assert_eq!(requests, ["GET /v1/coordinate/datacenters"]);

    let (finished, _) =
        run_scripted(&[ok(AGENT_SELF), ok(&areas)], &["rtt", "-wan", "n1.dc1"]).await;
    // The agent's own node is `n1.dc1` too, so only the two heights of 0.02 ms count.
    let text = "Estimated n1.dc1 <-> n1.dc1 rtt: 0.040 ms (using WAN coordinates)\n";
    finished.assert_output(0, text, "");

    let (finished, _) = run_scripted(&[ok(&areas)], &["rtt", "-wan", "n1.dc1", "n1.dc3"]).await;
    finished.assert_output(1, "", "Could not find a coordinate for node \"n1.dc3\"\n");

    let text = "Node names must be specified as <node name>.<datacenter> with -wan\n";
    herald(&["rtt", "-wan", "n1"]).await.assert_output(1, "", text);
}

#[tokio::test]
async fn list_peers_accepts_the_stale_and_datacenter_flags() {
    let agent = crate::support::agent::TestAgent::start().await;
    let stale = super::run_cli(&agent, "operator raft list-peers -stale").await;
    assert!(stale.code == 0 && stale.out.contains("leader"), "{stale:?}");
    let remote = super::run_cli(&agent, "operator raft list-peers -datacenter=dc9").await;
    assert!(remote.err.contains("No path to datacenter"), "{remote:?}");
    agent.stop().await;
}

#[tokio::test]
async fn list_peers_fails_on_a_server_that_is_not_in_a_cluster() {
    let script = ScriptedServer::start(vec![ok(r#"{"Servers": [], "Index": 0}"#)]).await;
    let address = format!("-http-addr={}", script.address);
    let finished = herald(&["operator", "raft", "list-peers", &address]).await;
    let text = "Error getting the servers: this server is not in a cluster yet\n";
    finished.assert_output(1, "", text);
}
