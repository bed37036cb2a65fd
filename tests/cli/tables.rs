//! The tables and listings that commands print.

use std::net::SocketAddr;

use serde_json::json;

use herald_testkit::Directory;

use super::{herald, run_cli};
use crate::support::agent::TestAgent;
use crate::support::script::{ScriptedServer, status};

#[tokio::test]
async fn members_prints_a_table() {
    let agent = TestAgent::start().await;
    let version = env!("CARGO_PKG_VERSION");
    let table = |name: &str, address: SocketAddr| {
        let name_width = name.len();
        let address = address.to_string();
        let address_width = address.len();
        format!(
            "{:name_width$}  {:address_width$}  Status  Type    Build         Protocol  DC   Segment\n\
             {name}  {address}  alive   server  herald/{version}  2         dc1  <all>\n",
            "Node", "Address"
        )
    };

    // The name is padded to the width of the heading `Node`.
    let lan = table("n1  ", agent.lan());
    // `-status` takes a regular expression.
    for arguments in ["members", "members -status=al.ve", "members -segment _all"] {
        run_cli(&agent, arguments).await.assert_output(0, &lan, "");
    }

    let wan = table("n1.dc1", agent.wan());
    for arguments in ["members -wan", "members --wan=true"] {
        run_cli(&agent, arguments).await.assert_output(0, &wan, "");
    }
    agent.stop().await;
}

#[tokio::test]
async fn members_detailed_prints_sorted_tags() {
    let agent = TestAgent::start().await;
    let members: serde_json::Value = agent.http.get("/v1/agent/members").await.unwrap();
    let tags: Vec<String> = members[0]["Tags"]
        .as_object()
        .unwrap()
        .iter()
        .map(|(key, value)| match key.as_str() {
            // The command shows the segment of a server as `<all>`.
            "segment" => "segment=<all>".to_owned(),
            _ => format!("{key}={}", value.as_str().unwrap()),
        })
        .collect();
    assert!(tags.contains(&"build=2.1.0:herald".to_owned()) && tags.is_sorted());

    let address = agent.lan().to_string();
    let table = format!(
        "Node  {:width$}  Status  Tags\nn1    {address}  alive   {}\n",
        "Address",
        tags.join(","),
        width = address.len()
    );
    run_cli(&agent, "members -detailed").await.assert_output(0, &table, "");
    agent.stop().await;
}

#[tokio::test]
async fn members_exits_with_2_if_nothing_matches() {
    let agent = TestAgent::start().await;
    run_cli(&agent, "members -status failed").await.assert_output(2, "", "");
    let finished = run_cli(&agent, "members -status [").await;
    assert!(finished.code == 1 && finished.err.starts_with("Failed to compile status regexp"));
    agent.stop().await;
}

#[tokio::test]
async fn connection_error_names_the_address() {
    // Nothing listens on port 9.
    let error = "dial tcp 127.0.0.1:9: connect: connection refused\n";
    for (arguments, action, path) in [
        (&["members"][..], "retrieving members", "agent/members?segment=_all"),
        (&["info"], "querying agent", "agent/self"),
        (&["maint"], "getting checks", "agent/checks"),
        (&["monitor"], "starting monitor", "agent/monitor?loglevel=info"),
        (&["watch", "-type=services"], "querying agent", "catalog/services?pretty"),
        (&["catalog", "nodes"], "listing nodes", "catalog/nodes"),
        (&["catalog", "services"], "listing services", "catalog/services"),
        (&["catalog", "datacenters"], "listing datacenters", "catalog/datacenters"),
    ] {
        let finished = herald(&[arguments, &["-http-addr=127.0.0.1:9"]].concat()).await;
        let text = format!("Error {action}: Get \"http://127.0.0.1:9/v1/{path}\": {error}");
        finished.assert_output(1, "", &text);
    }
}

#[tokio::test]
async fn services_are_registered_listed_and_deregistered() {
    let agent = TestAgent::start().await;
    let flags = "services register -name web -id w1 -port 80 -tag v2 -tag v1 -meta a=b \
                 -tagged-address lan=10.0.0.9:81";
    let finished = run_cli(&agent, flags).await;
    finished.assert_output(0, "Registered service: web\n", "");
    let service: serde_json::Value = agent.http.get("/v1/agent/service/w1").await.unwrap();
    assert_eq!(service["Meta"], json!({"a": "b"}));
    assert_eq!(service["TaggedAddresses"]["lan"], json!({"Address": "10.0.0.9", "Port": 81}));

    for (arguments, table) in [
        ("catalog services", "consul\nweb\n"),
        ("catalog services -tags", "consul\nweb     v1,v2\n"),
        ("catalog services -node n1", "consul\nweb\n"),
        ("catalog services -node n1 -tags", "consul\nweb     v1,v2\n"),
    ] {
        run_cli(&agent, arguments).await.assert_output(0, table, "");
    }
    let text = "No services match the given query - try expanding your search.\n";
    let finished = run_cli(&agent, "catalog services -node-meta rack=7").await;
    finished.assert_output(0, "", text);

    let finished = run_cli(&agent, "services deregister -id w1").await;
    finished.assert_output(0, "Deregistered service: w1\n", "");
    agent.stop().await;
}

#[tokio::test]
async fn deregistering_an_unknown_id_fails_and_suggests_a_known_one() {
    let agent = TestAgent::start().await;
    run_cli(&agent, "services register -name web -id front-1").await;
    // `web` is the service's name instead of its ID, and `fornt-1` is a misspelt ID.
    for id in ["web", "fornt-1"] {
        let text = format!("This agent has no service with ID {id:?}, did you mean \"front-1\"?\n");
        run_cli(&agent, &format!("services deregister -id {id}")).await.assert_output(1, "", &text);
    }
    run_cli(&agent, "services deregister -id front-1").await;

    let directory = Directory::new();
    let text = r#"{"services": [{"id": "gone", "name": "web"}, {"name": "db"}]}"#;
    let file = directory.write("web.json", text);
    run_cli(&agent, "services register -name db").await;
    let finished = run_cli(&agent, &format!("services deregister {}", file.display())).await;
    // The unknown ID `gone` does not prevent the next service in the file from being deregistered.
    let text = "This agent has no service with ID \"gone\". Only the agent that registered a \
                service can remove it: see -http-addr.\n";
    finished.assert_output(1, "Deregistered service: db\n", text);
    let remaining: serde_json::Value = agent.http.get("/v1/agent/services").await.unwrap();
    assert_eq!(remaining, json!({}));
    agent.stop().await;
}

#[tokio::test]
async fn deregister_fails_on_a_404_that_is_not_from_an_agent() {
    let script = ScriptedServer::start(vec![status("404 Not Found", "no such page")]).await;
    let address = format!("-http-addr={}", script.address);
    let finished = herald(&["services", "deregister", "-id=w1", &address]).await;
    let error = "Error deregistering service \"w1\": Unexpected response code: 404 (no such \
                   page)\n";
    finished.assert_output(1, "", error);
}

#[tokio::test]
async fn invalid_service_arguments_are_rejected_before_any_request() {
    for (arguments, text) in [
        (
            &["register"][..],
            "Service registration requires at least one argument or the -name flag.\n",
        ),
        (
            &["deregister"],
            "Service deregistration requires at least one argument or the -id flag.\n",
        ),
        (
            &["register", "-name=web", "web.json"],
            "Specify services with either flags or files, not both.\n",
        ),
        (&["register", "-name=web", "-meta=x"], "-meta: expected key=value\n"),
        (
            &["register", "-name=web", "-tagged-address=lan=10.0.0.1:x"],
            "-tagged-address \"10.0.0.1:x\" has no port from 0 to 65535: invalid digit found in \
             string\n",
        ),
        (
            &["register", "/nowhere/web.json"],
            "config: cannot read /nowhere/web.json: no such file or directory\n",
        ),
    ] {
        let finished = herald(&[&["services"], arguments].concat()).await;
        finished.assert_output(1, "", text);
    }
}

#[tokio::test]
async fn control_characters_are_escaped() {
    let agent = TestAgent::start().await;
    agent
        .register_in_catalog(json!({"Node": "n\u{1b}2", "Address": "10.0.0.7",
            "ID": "11111111-2222-3333-4444-555555555555", "NodeMeta": {"rack": "7\u{7}"},
            "Service": {"Service": "web\u{1b}[2J", "Tags": ["a\nb", "\u{0}"]}}))
        .await;

    let services = "consul\nweb\\u{1b}[2J\n";
    let tags = "consul\nweb\\u{1b}[2J  \\u{0},a\\nb\n";
    let nodes = "Node      ID        Address   DC\nn\\u{1b}2  11111111  10.0.0.7  dc1\n";
    for (arguments, expected) in [
        ("catalog services", services),
        ("catalog services -tags", tags),
        ("catalog nodes -node-meta rack=7\u{7}", nodes),
    ] {
        run_cli(&agent, arguments).await.assert_output(0, expected, "");
    }

    let detailed = run_cli(&agent, "catalog nodes -detailed").await.out;
    assert!(detailed.contains("rack=7\\u{7}\n"), "{detailed}");
    let explained = run_cli(&agent, "explain web\u{1b}[2J.service.consul SRV").await;
    assert_eq!(explained.code, 0, "{}", explained.err);
    assert!(explained.out.contains("n\\u{1b}2"), "{}", explained.out);

    let reason = "-reason=down\u{1b}]0;title\u{7}\nReason:";
    let address = format!("-http-addr={}", agent.http_address());
    let finished = herald(&["maint", "-enable", reason, &address]).await;
    finished.assert_output(0, "Node maintenance is now enabled\n", "");
    let printed = "Node:\n  Name:   n1\n  Reason: down\\u{1b}]0;title\\u{7}\\nReason:\n\n";
    run_cli(&agent, "maint").await.assert_output(0, printed, "");

    let registered = herald(&["services", "register", &address, "-name=x\u{1b}c"]).await;
    registered.assert_output(0, "Registered service: x\\u{1b}c\n", "");

    for text in [&explained.out, &detailed] {
        assert!(
            text.chars().all(|character| "\n\t".contains(character) || !character.is_control())
        );
    }
    agent.stop().await;
}

#[tokio::test]
async fn control_characters_in_members_stats_and_errors_are_escaped() {
    let member = r#"[{"Name": "n\u001b1", "Addr": "10.0.0.1", "Port": 8301, "Status": 1,
        "ProtocolCur": 2, "Tags": {"role": "node", "dc": "d\u0007", "build": "1\n2"}}]"#;
    let stats = r#"{"Stats": {"a\u001b": {"k\n": "v\u0007"}}}"#;
    let responses = vec![
        status("200 OK", member),
        status("200 OK", stats),
        status("500 Internal Server Error", "no\u{1b}[31m"),
    ];
    let script = ScriptedServer::start(responses).await;
    let address = format!("-http-addr={}", script.address);

    let table = "Node      Address        Status  Type    Build  Protocol  DC      Segment\n\
                 n\\u{1b}1  10.0.0.1:8301  alive   client  1\\n2   2         d\\u{7}  <default>\n";
    herald(&["members", &address]).await.assert_output(0, table, "");

    let printed = "a\\u{1b}:\n\tk\\n = v\\u{7}\n";
    herald(&["info", &address]).await.assert_output(0, printed, "");

    let error = "Error getting checks: Unexpected response code: 500 (no\\u{1b}[31m)\n";
    herald(&["maint", &address]).await.assert_output(1, "", error);
}

#[tokio::test]
async fn services_are_registered_from_a_json_file() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let path = directory.write(
        "web.json",
        r#"{"services": [{"name": "web", "port": 80, "enable_tag_override": true,
            "check": {"id": "alive", "ttl": "1h", "status": "passing"}}], "service": {"name": "db"}}"#,
    );
    let file = path.to_str().unwrap();

    let finished = run_cli(&agent, &format!("services register {file}")).await;
    let mut lines: Vec<&str> = finished.out.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["Registered service: db", "Registered service: web"], "{}", finished.err);
    let checks: serde_json::Value = agent.http.get("/v1/agent/checks").await.unwrap();
    assert_eq!(checks["alive"]["Status"], "passing");

    let finished = run_cli(&agent, &format!("services deregister {file}")).await;
    assert_eq!((finished.code, finished.out.lines().count()), (0, 2));
    agent.stop().await;
}

#[tokio::test]
async fn services_are_registered_from_an_hcl_file() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let path = directory.write(
        "web.hcl",
        r#"
        # Two services, written as in an agent's configuration.
        service "web" {
          id   = "w1"
          port = 80
          tags = ["v1"]
          meta { Rack_No = "7" }
          enable_tag_override = true
          check {
            id = "alive"
            ttl = "1h"
            status = "passing"
          }
        }
        services = [{ name = "db", weights { passing = 3 warning = 1 } }]
        "#,
    );
    let file = path.to_str().unwrap();

    let registered = run_cli(&agent, &format!("services register {file}")).await;
    let lines = "Registered service: web\nRegistered service: db\n";
    registered.assert_output(0, lines, "");
    let service: serde_json::Value = agent.http.get("/v1/agent/service/w1").await.unwrap();
    assert_eq!(service["Service"], "web");
    assert_eq!(service["Port"], 80);
    assert_eq!(service["Tags"], json!(["v1"]));
    assert_eq!(service["Meta"], json!({"Rack_No": "7"}));
    assert_eq!(service["EnableTagOverride"], true);
    let service: serde_json::Value = agent.http.get("/v1/agent/service/db").await.unwrap();
    assert_eq!(service["Weights"], json!({"Passing": 3, "Warning": 1}));
    let checks: serde_json::Value = agent.http.get("/v1/agent/checks").await.unwrap();
    assert_eq!(checks["alive"]["Status"], "passing");

    let removed = run_cli(&agent, &format!("services deregister {file}")).await;
    removed.assert_output(0, "Deregistered service: w1\nDeregistered service: db\n", "");
    let remaining: serde_json::Value = agent.http.get("/v1/agent/services").await.unwrap();
    assert_eq!(remaining, json!({}));
    agent.stop().await;
}

#[tokio::test]
async fn service_file_errors_are_reported_with_line_numbers_before_any_request() {
    let directory = Directory::new();
    for (name, text, expected_error) in [
        (
            "port.hcl",
            "service {\n name = \"web\"\n prot = 80\n}",
            "port.hcl:3: invalid config key service.prot, did you mean port?\n",
        ),
        (
            "range.json",
            "{\"services\": [{\"name\": \"web\",\n\"port\": 70000}]}",
            "range.json:2: services.item 1.port: expected a whole number from 0 to 65535, found \
             70000\n",
        ),
        (
            "name.hcl",
            "services = [{ port = 80 }]",
            "name.hcl:1: services.item 1: Missing service name\n",
        ),
        (
            "other.hcl",
            "service { name = \"web\" }\nserver = true",
            "other.hcl:2: invalid config key server, expected service or services\n",
        ),
        ("end.hcl", "service {", "end.hcl:1: service: expected a key, found end of input\n"),
    ] {
        let file = directory.write(name, text);
        let finished = herald(&["services", "register", file.to_str().unwrap()]).await;
        let prefix = format!("{}/", directory.0.display());
        assert_eq!(finished.err.replace(&prefix, ""), expected_error);
        assert_eq!(finished.code, 1);
    }

    let path = directory.write("nameless.hcl", "service { port = 80 }");
    let file = path.to_str().unwrap();
    let finished = herald(&["services", "deregister", file]).await;
    let expected_error = format!("{file}: a service has neither id nor name\n");
    finished.assert_output(1, "", &expected_error);
}

#[tokio::test]
async fn the_catalog_is_listed() {
    let agent = TestAgent::start().await;
    agent
        .register_in_catalog(json!({"Node": "other", "Address": "10.0.0.7",
            "ID": "11111111-2222-3333-4444-555555555555", "NodeMeta": {"rack": "7", "row": "2"},
            "TaggedAddresses": {"lan": "10.0.0.7", "wan": "1.2.3.4"},
            "Service": {"Service": "db"}}))
        .await;

    let node: serde_json::Value = agent.http.get("/v1/catalog/node/n1").await.unwrap();
    let node_id = node["Node"]["ID"].as_str().unwrap();
    // Without `-detailed`, the table shows the first 8 characters of a node ID.
    let nodes = format!(
        "Node   ID        Address    DC\n\
         n1     {}  127.0.0.1  dc1\n\
         other  11111111  10.0.0.7   dc1\n",
        &node_id[..8]
    );
    let other = "Node   ID        Address   DC\nother  11111111  10.0.0.7  dc1\n";
    // The headings are padded to the widths of a UUID (36) and of the tagged addresses (25).
    let detailed = format!(
        "Node   {:36}  Address   DC   {:25}  Meta\n\
         other  11111111-2222-3333-4444-555555555555  10.0.0.7  dc1  lan=10.0.0.7, wan=1.2.3.4  \
         rack=7, row=2\n",
        "ID", "TaggedAddresses"
    );

    for (arguments, table) in [
        ("catalog datacenters", "dc1\n"),
        ("catalog nodes", &nodes),
        ("catalog nodes -near _agent -stale", &nodes),
        ("catalog nodes -datacenter=dc1", &nodes),
        ("catalog nodes -node-meta rack=7", other),
        ("catalog nodes -service db", other),
        ("catalog nodes -filter Meta.rack==\"7\"", other),
        ("catalog services -node other -filter Port==0", "db\n"),
        ("catalog nodes -service db -detailed", &detailed),
        ("catalog nodes -node-meta row=2 -detailed", &detailed),
    ] {
        run_cli(&agent, arguments).await.assert_output(0, table, "");
    }

    let text = "No nodes match the given query - try expanding your search.\n";
    let finished = run_cli(&agent, "catalog nodes -service none").await;
    finished.assert_output(0, "", text);

    for (arguments, text) in [
        ("catalog nodes -node-meta rack", "-node-meta \"rack\" is not of the form key=value\n"),
        (
            "catalog nodes -datacenter elsewhere",
            "Error listing nodes: Unexpected response code: 400 (No path to datacenter)\n",
        ),
    ] {
        run_cli(&agent, arguments).await.assert_output(1, "", text);
    }
    agent.stop().await;
}

#[tokio::test]
async fn filters_are_forwarded_verbatim() {
    for (kind, empty_result) in [("nodes", "[]"), ("services", "{}")] {
        // After an empty result, the command asks whether ACLs are the reason.
        let disabled = status("401 Unauthorized", "ACL support disabled");
        let mut script =
            ScriptedServer::start(vec![status("200 OK", empty_result), disabled]).await;
        let address = format!("-http-addr={}", script.address);
        let filter = "-filter=Meta.rack == \"7\" and a";
        let finished = herald(&["catalog", kind, &address, filter]).await;
        let text = format!("No {kind} match the given query - try expanding your search.\n");
        finished.assert_output(0, "", &text);
        let request = script.request().await;
        let expected = format!(
            "GET /v1/catalog/{kind}?filter=Meta.rack%20%3D%3D%20%227%22%20and%20a HTTP/1.1"
        );
        assert_eq!(request.lines().next(), Some(expected.as_str()));
    }
}

#[tokio::test]
async fn info_prints_stats_in_groups() {
    let agent = TestAgent::start().await;
    let agent_json: serde_json::Value = agent.http.get("/v1/agent/self").await.unwrap();
    let finished = run_cli(&agent, "info").await;
    assert_eq!((finished.code, finished.err.as_str()), (0, ""));

    let mut expected_keys = Vec::new();
    for (group, stats) in agent_json["Stats"].as_object().unwrap() {
        expected_keys.push(format!("{group}:"));
        for key in stats.as_object().unwrap().keys() {
            expected_keys.push(format!("\t{key} = "));
        }
    }
    // Compare only the keys, since values may change between the two requests.
    let printed_keys = finished.out.lines().map(|line| match line.split_once("= ") {
        Some((key, _)) => format!("{key}= "),
        None => line.to_owned(),
    });
    assert!(printed_keys.eq(expected_keys), "{}", finished.out);
    for line in ["\nconsul:\n\tacl = disabled\n", "\tserver = true\n"] {
        assert!(finished.out.contains(line), "{}", finished.out);
    }
    agent.stop().await;
}
