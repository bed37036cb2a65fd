//! Agents take over the files in `tests/vectors/consul_state`.

use std::fs;
use std::net::SocketAddr;

use itertools::Itertools as _;
use serde_json::{Value, json};

use herald_testkit::Directory;

use super::{consul_file, files, unpack, vector};
use crate::cli::{herald, herald_with};
use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::http::{Reply, request};
use crate::support::loopback;

/// The management token in Consul's state.
const TOKEN: &str = "aaaaaaaa-0000-4000-8000-00000000000a";

/// The flags of a herald server that replaces `otter`, the Consul server that wrote the files.
pub(super) const SERVER_FLAGS: [&str; 3] =
    ["-bootstrap", "-node-id=11111111-0000-4000-8000-000000000001", "-hcl=acl { enabled = true }"];

async fn call(agent: &Server, method: &str, path: &str, body: &str) -> Reply {
    let address = SocketAddr::from((agent.client, 8500));
    request(address, method, &format!("/v1/{path}"), &[("X-Consul-Token", TOKEN)], body).await
}

async fn get(agent: &Server, path: &str) -> Value {
    call(agent, "GET", path, "").await.json()
}

/// Starts a server on Consul's directory. Returns it with a function that asserts that Consul's
/// files are unchanged.
async fn take_over() -> (Server, impl Fn()) {
    let mut server = TestCluster::empty().prepare("otter", 1, &SERVER_FLAGS);
    let data = server.directory.0.join("data");
    unpack("server", &data);
    let before = files(&data);

    server.start();
    wait_until(async || !server.leader().await.is_empty()).await;
    let assert_unchanged = move || {
        let mut after = files(&data);
        after.retain(|path, _| !path.starts_with(data.join("herald")));
        assert!(after == before, "Consul's files have changed: {:?}", after.keys());
    };
    (server, assert_unchanged)
}

/// Asserts that the HTTP API of `server` shows the rows in the file `name`, which Consul's HTTP API
/// once showed.
pub(super) async fn assert_rows(server: &Server, name: &str) {
    let expected: Value = serde_json::from_str(&vector(&format!("consul_state/{name}"))).unwrap();
    let mut services = Vec::new();
    for node in expected["nodes"].as_array().unwrap() {
        let name = &node["Node"];
        let found = get(server, &format!("catalog/node/{}", name.as_str().unwrap())).await;
        for mut service in found["Services"].as_object().unwrap().values().cloned() {
            service["Node"] = name.clone();
            services.push(service);
        }
    }

    let mut tables = vec![("services", Value::from(services))];
    for (table, path) in [
        ("nodes", "catalog/nodes"),
        ("checks", "health/state/any"),
        ("kv", "kv/?recurse"),
        ("sessions", "session/list"),
        ("queries", "query"),
        ("roles", "acl/roles"),
    ] {
        tables.push((table, get(server, path).await));
    }
    for (table, rows) in tables {
        assert_eq!(comparable(&rows), comparable(&expected[table]), "{table}");
    }

    for (table, kind, id) in [("tokens", "token", "AccessorID"), ("policies", "policy", "ID")] {
        for row in expected[table].as_array().unwrap() {
            // Skip the token that has expired since the recording. Also skip the management policy,
            // whose rules differ between releases.
            if !row["ExpirationTime"].is_null() || row["Name"] == "global-management" {
                continue;
            }
            let found = get(server, &format!("acl/{kind}/{}", row[id].as_str().unwrap())).await;
            assert_eq!(comparable(&json!([found])), comparable(&json!([row])));
        }
    }
}

/// Returns whether `value` is null, false, zero or empty.
fn is_default(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Removes the fields that have default values, which Consul's releases write in different ways.
fn without_defaults(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_defaults).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, field)| (name.clone(), without_defaults(field)))
            .filter(|(_, field)| !is_default(field))
            .collect(),
        other => other.clone(),
    }
}

/// Returns the rows in a fixed order and a comparable form.
fn comparable(rows: &Value) -> Vec<String> {
    let rows = without_defaults(rows);
    // Skip the rows of the server's own node, which herald has registered again at another address.
    let others = rows.as_array().unwrap().iter().filter(|row| row["Node"] != "otter").cloned();
    others.map(comparable_row).sorted().collect()
}

/// Returns a row as text. Fields that the HTTP API shows in another form than Consul stores are
/// removed or converted.
fn comparable_row(mut row: Value) -> String {
    row["ExpiresIn"] = Value::Null;
    // Only tokens have a `SecretID`.
    if row["SecretID"].is_string() {
        row["Type"] = Value::Null;
    }
    for name in ["Interval", "Timeout", "DeregisterCriticalServiceAfter"] {
        if let Some(value) = row.pointer_mut(&format!("/Definition/{name}"))
            && let Some(nanoseconds) = value.as_u64()
        {
            let duration = std::time::Duration::from_nanos(nanoseconds);
            *value = herald_types::duration::format(duration).into();
        }
    }
    without_defaults(&row).to_string()
}

#[tokio::test]
async fn server_on_consuls_directory_has_its_rows_and_leaves_its_files() {
    let (mut server, assert_unchanged) = take_over().await;
    // Not even the first answer may come from the empty state.
    assert_eq!(call(&server, "GET", "kv/app/name?raw&stale", "").await.text(), "herald 2");
    assert_rows(&server, "server_data.json").await;
    let summary =
        "4 nodes, 2 instances, 6 keys, 1 sessions, 1 prepared queries and 3 tokens at index 47";
    assert!(server.log().contains(summary), "{}", server.log());
    assert!(server.log().contains("left out: config entries"), "{}", server.log());

    // The lock is still held by its session from Consul, so a new session cannot acquire it.
    let session = call(&server, "PUT", "session/create", r#"{"NodeChecks": []}"#).await.json();
    let acquire = format!("kv/lock/two?acquire={}", session["ID"].as_str().unwrap());
    assert_eq!(call(&server, "PUT", &acquire, "").await.json(), false);
    // The key still has the index 39 that it had in Consul. A new write gets an index above 47, the
    // last in Consul's log.
    assert_eq!(call(&server, "PUT", "kv/app/name?cas=39", "new").await.json(), true);
    assert!(get(&server, "kv/app/name").await[0]["ModifyIndex"].as_u64().unwrap() > 47);

    server.kill();
    server.start();
    wait_until(async || !server.leader().await.is_empty()).await;
    assert_eq!(call(&server, "GET", "kv/app/name?raw", "").await.text(), "new");
    assert_unchanged();
}

#[tokio::test]
async fn server_refuses_to_start_after_consul_has_run_again() {
    let (mut server, _) = take_over().await;
    server.kill();
    // Consul appends to this file at every start, so herald takes any change as a sign that Consul
    // has run.
    fs::write(server.directory.0.join("data/serf/local.snapshot"), "clock: 9\n").unwrap();
    server.start();
    server.wait_for_exit().await;
    assert!(server.log().contains("Consul has run since herald took over"), "{}", server.log());
}

#[tokio::test]
async fn restore_takes_consuls_archive() {
    let acl = format!(r#"-hcl=acl {{ tokens {{ initial_management = "{TOKEN}" }} }}"#);
    let mut server = TestCluster::empty().prepare("otter", 1, &SERVER_FLAGS);
    server.add_flag(&acl);
    server.start();
    wait_until(async || !server.leader().await.is_empty()).await;
    wait_until(async || call(&server, "GET", "acl/token/self", "").await.status == 200).await;
    let archive_path = server.directory.0.join("consul.snap");
    fs::write(&archive_path, consul_file("archive.snap")).unwrap();
    let archive = archive_path.to_str().unwrap();
    let address = format!("{}:8500", server.client);

    let verified = herald(&["snapshot", "verify", archive]).await;
    assert_eq!(verified.code, 0, "{verified:?}");
    assert!(verified.out.contains("Left out: config entries (2)"), "{verified:?}");

    let variables = [("CONSUL_HTTP_ADDR", &*address), ("CONSUL_HTTP_TOKEN", TOKEN)];
    let restored = herald_with(&variables, &["snapshot", "restore", archive]).await;
    assert_eq!(restored.code, 0, "{restored:?}");
    assert!(format!("{restored:?}").contains("config entries (2)"), "{restored:?}");
    assert_rows(&server, "archive.json").await;
}

#[tokio::test]
async fn client_agent_on_consuls_directory_has_its_registrations() {
    let directory = Directory::new();
    let ip = loopback(1);
    let data = directory.0.join("data");
    unpack("agent", &data);
    // The recorded result of the TTL check has expired, so replace it with one that expires far in
    // the future.
    let state = files(&data.join("checks/state")).into_keys().exactly_one().unwrap();
    let result =
        json!({"CheckID": "shop-ttl", "Output": "hello", "Status": "passing", "Expires": u32::MAX});
    fs::write(state, result.to_string()).unwrap();
    // The agent must skip this file and log why.
    fs::write(data.join("services/empty"), "").unwrap();
    let command_line =
        format!("agent -node=heron -bind={ip} -client={ip} -data-dir={}", data.display());
    let arguments = command_line.split(' ').map(str::to_owned).collect_vec();

    let agent = Server::spawn("heron", ip, directory, &arguments);
    wait_until(async || agent.get("/v1/agent/self").await.is_ok()).await;

    let service = &get(&agent, "agent/services").await["shop-1"];
    assert_eq!(service["Service"], "shop");
    assert_eq!(service["Port"], 8080);
    assert_eq!(service["Tags"], json!(["v1"]));
    assert_eq!(service["Meta"], json!({"version": "1.2"}));

    let checks = get(&agent, "agent/checks").await;
    // The columns are the ID of a check, and its expected name, type and status.
    for (id, name, check_type, status) in [
        ("shop-ttl", "Service 'shop' check", "ttl", "passing"),
        ("shop-http", "http", "http", "critical"),
    ] {
        assert_eq!(checks[id]["Name"], name, "{id}");
        assert_eq!(checks[id]["ServiceID"], "shop-1", "{id}");
        assert_eq!(checks[id]["Type"], check_type, "{id}");
        assert_eq!(checks[id]["Status"], status, "{id}");
    }

    let id = fs::read_to_string(data.join("node-id")).unwrap();
    assert_eq!(get(&agent, "agent/self").await["Config"]["NodeID"], id);
    wait_until(async || agent.log().contains("services/empty: it is empty")).await;
}

#[tokio::test]
async fn agent_starts_without_an_unusable_node_id_or_token_file() {
    let directory = Directory::new();
    let ip = loopback(1);
    let data = directory.0.join("data");
    unpack("agent", &data);
    fs::write(data.join("node-id"), "").unwrap();
    fs::write(data.join("acl-tokens.json"), "").unwrap();
    let config = json!({"node_name": "heron", "bind_addr": ip, "client_addr": ip, "data_dir": data,
        "acl": {"enable_token_persistence": true}});
    let file = directory.write("config.json", &config.to_string());
    let arguments = ["agent".to_owned(), format!("-config-file={}", file.display())];

    let agent = Server::spawn("heron", ip, directory, &arguments);

    wait_until(async || agent.get("/v1/agent/self").await.is_ok()).await;
    let id = fs::read_to_string(data.join("herald/node-id")).unwrap();
    assert_eq!(get(&agent, "agent/self").await["Config"]["NodeID"], id);
    for reason in ["node-id: it is not", "acl-tokens.json: it is not"] {
        wait_until(async || agent.log().contains(reason)).await;
    }
}

#[tokio::test]
async fn swapped_client_agent_keeps_results_unless_the_machine_has_rebooted() {
    let cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    // The machine of `c2` has kept running, and that of `c3` has rebooted. `status` is what both
    // checks must show after the takeover.
    for (number, status) in [(2, "passing"), (3, "critical")] {
        let name = format!("c{number}");
        let ip = loopback(number);
        let id = format!("11111111-0000-4000-8000-00000000000{number}");
        // Consul has sent the result of the TCP check to the catalog, and saved that of the TTL check.
        let registration = json!({"Node": name, "ID": id, "Address": ip,
            "Check": {"CheckID": "tcp", "Name": "tcp", "Status": "passing"}});
        server.put("/v1/catalog/register", &registration).await.unwrap();

        let directory = Directory::new();
        let data = directory.0.join("data");
        let members = format!("alive: s1 {}:8301\n", server.ip);
        let result = json!({"CheckID": "ttl", "Status": "passing", "Expires": u32::MAX});
        for (file, content) in [
            ("node-id", id),
            ("serf/local.snapshot", members),
            ("checks/state/ttl", result.to_string()),
        ] {
            let path = data.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            if status == "critical" {
                // Files that are older than the boot stand for a reboot since Consul wrote them.
                let file = fs::File::open(path).unwrap();
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
        }

        // The TCP check would fail if it ran. With this interval, it runs during the test only if
        // it starts as critical.
        let config = json!({"node_name": name, "bind_addr": ip, "client_addr": ip, "data_dir": data,
            "checks": [{"name": "tcp", "tcp": "127.0.0.1:1", "interval": "100000h"},
                {"name": "ttl", "ttl": "1h"}]});
        let file = directory.write("config.json", &config.to_string());
        let arguments = ["agent".to_owned(), format!("-config-file={}", file.display())];

        let agent = Server::spawn(&name, ip, directory, &arguments);

        wait_until(async || agent.get("/v1/agent/self").await.is_ok()).await;
        let checks = get(&agent, "agent/checks").await;
        assert_eq!(checks["tcp"]["Status"], status);
        assert_eq!(checks["ttl"]["Status"], status);
    }
}

#[tokio::test]
async fn files_for_a_recovery_and_a_bootstrap_work_in_the_configured_directory() {
    let (mut server, assert_unchanged) = take_over().await;
    let data = server.directory.0.join("data");
    // ACLs are already bootstrapped. The refusal has the index that allows another bootstrap when
    // it is written to the reset file. That index is the only number in the refusal.
    let refusal = call(&server, "PUT", "acl/bootstrap", "").await.text();
    let index: String = refusal.chars().filter(char::is_ascii_digit).collect();
    fs::write(data.join("acl-bootstrap-reset"), index).unwrap();
    let bootstrap = call(&server, "PUT", "acl/bootstrap", "").await;
    assert_eq!(bootstrap.status, 200, "{refusal}");

    server.kill();
    // Request a recovery, with `peers.json` where an operator of Consul would put it.
    let id = SERVER_FLAGS[1].trim_start_matches("-node-id=");
    let peers = json!([{"id": id, "address": format!("{}:8300", server.ip)}]);
    fs::write(data.join("raft/peers.json"), peers.to_string()).unwrap();
    server.start();

    wait_until(async || !server.leader().await.is_empty()).await;
    assert!(server.log().contains("after successful recovery"));
    assert_eq!(call(&server, "GET", "kv/app/name", "").await.status, 200);
    assert_unchanged();
}
