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

pub(super) const SERVER_FLAGS: [&str; 3] =
    ["-bootstrap", "-node-id=11111111-0000-4000-8000-000000000001", "-hcl=acl { enabled = true }"];

async fn call(agent: &Server, method: &str, path: &str, body: &str) -> Reply {
    let address = SocketAddr::from((agent.client, 8500));
    request(address, method, &format!("/v1/{path}"), &[("X-Consul-Token", TOKEN)], body).await
}

async fn get(agent: &Server, path: &str) -> Value {
    call(agent, "GET", path, "").await.json()
}

/// Starts a server on Consul's directory, and returns it with the files that it found there.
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

/// Asserts that the HTTP API shows the rows of the file `name`.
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
        // One token has expired since, and each release has its own rules for management.
        let rows = expected[table].as_array().unwrap().iter();
        for row in
            rows.filter(|it| it["ExpirationTime"].is_null() && it["Name"] != "global-management")
        {
            let found = get(server, &format!("acl/{kind}/{}", row[id].as_str().unwrap())).await;
            assert_eq!(comparable(&json!([found])), comparable(&json!([row])));
        }
    }
}

/// Removes the fields that are null, zero or empty, which Consul's releases write in different ways.
fn without_defaults(value: &Value) -> Value {
    let is_default =
        |it: &Value| ["null", "0", "false", "\"\"", "[]", "{}"].contains(&&*it.to_string());
    match value {
        Value::Array(items) => items.iter().map(without_defaults).collect(),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, it)| (name.clone(), without_defaults(it)));
            fields.filter(|(_, it)| !is_default(it)).collect()
        }
        other => other.clone(),
    }
}

/// Returns the rows in a fixed order, and without what the HTTP API shows in another form than Consul stores.
fn comparable(rows: &Value) -> Vec<String> {
    let rows = without_defaults(rows);
    // The new server has registered itself, at another address.
    let others = rows.as_array().unwrap().iter().filter(|it| it["Node"] != "otter").cloned();
    let convert = |mut row: Value| {
        row["ExpiresIn"] = Value::Null;
        if row["SecretID"].is_string() {
            row["Type"] = Value::Null;
        }
        for name in ["Interval", "Timeout", "DeregisterCriticalServiceAfter"] {
            if let Some(value) = row.pointer_mut(&format!("/Definition/{name}"))
                && let Some(nanoseconds) = value.as_u64()
            {
                *value =
                    herald_types::duration::format(std::time::Duration::from_nanos(nanoseconds))
                        .into();
            }
        }
        without_defaults(&row).to_string()
    };
    others.map(convert).sorted().collect()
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

    // The lock is still held, and an index that was read from Consul is still current.
    let session = call(&server, "PUT", "session/create", r#"{"NodeChecks": []}"#).await.json();
    let acquire = format!("kv/lock/two?acquire={}", session["ID"].as_str().unwrap());
    assert_eq!(call(&server, "PUT", &acquire, "").await.json(), false);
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
    let archive = server.directory.0.join("consul.snap");
    fs::write(&archive, consul_file("archive.snap")).unwrap();
    let (archive, address) = (archive.to_str().unwrap(), format!("{}:8500", server.client));

    let verified = herald(&["snapshot", "verify", archive]).await;
    assert!(
        verified.code == 0 && verified.out.contains("Left out: config entries (2)"),
        "{verified:?}"
    );
    let variables = [("CONSUL_HTTP_ADDR", &*address), ("CONSUL_HTTP_TOKEN", TOKEN)];
    let restored = herald_with(&variables, &["snapshot", "restore", archive]).await;
    assert!(
        restored.code == 0 && format!("{restored:?}").contains("config entries (2)"),
        "{restored:?}"
    );
    assert_rows(&server, "archive.json").await;
}

#[tokio::test]
async fn client_agent_on_consuls_directory_has_its_registrations() {
    let (directory, ip) = (Directory::new(), loopback(1));
    let data = directory.0.join("data");
    unpack("agent", &data);
    // The recorded result of the TTL check has expired since.
    let state = files(&data.join("checks/state")).into_keys().exactly_one().unwrap();
    let result =
        json!({"CheckID": "shop-ttl", "Output": "hello", "Status": "passing", "Expires": u32::MAX});
    fs::write(state, result.to_string()).unwrap();
    fs::write(data.join("services/empty"), "").unwrap();
    let arguments =
        format!("agent -node=heron -bind={ip} -client={ip} -data-dir={}", data.display());
    let agent = Server::spawn(
        "heron",
        ip,
        directory,
        &arguments.split(' ').map(str::to_owned).collect_vec(),
    );
    wait_until(async || agent.get("/v1/agent/self").await.is_ok()).await;

    let service = &get(&agent, "agent/services").await["shop-1"];
    let fields = json!([service["Service"], service["Port"], service["Tags"], service["Meta"]]);
    assert_eq!(fields, json!(["shop", 8080, ["v1"], {"version": "1.2"}]));
    let checks = get(&agent, "agent/checks").await;
    let fields = |id: &str| {
        json!([
            checks[id]["Name"],
            checks[id]["ServiceID"],
            checks[id]["Type"],
            checks[id]["Status"]
        ])
    };
    assert_eq!(fields("shop-ttl"), json!(["Service 'shop' check", "shop-1", "ttl", "passing"]));
    assert_eq!(fields("shop-http"), json!(["http", "shop-1", "http", "critical"]));
    let id = fs::read_to_string(data.join("node-id")).unwrap();
    assert_eq!(get(&agent, "agent/self").await["Config"]["NodeID"], id);
    wait_until(async || agent.log().contains("services/empty: it is empty")).await;
}

#[tokio::test]
async fn agent_starts_without_an_unusable_node_id_or_token_file() {
    let (directory, ip) = (Directory::new(), loopback(1));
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
    for (number, status) in [(2, "passing"), (3, "critical")] {
        let name = format!("c{number}");
        let ip = loopback(number);
        let id = format!("11111111-0000-4000-8000-00000000000{number}");
        // Consul has sent the result of the TCP check to the catalog, and saved that of the TTL check.
        let registration = json!({"Node": name, "ID": id, "Address": ip,
            "Check": {"CheckID": "tcp", "Name": "tcp", "Status": "passing"}});
        let register = server.put("/v1/catalog/register", &registration);
        register.await.unwrap();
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
                let file = fs::File::open(path).unwrap();
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
        }
        // The TCP check fails if it runs, which only a critical one does this early.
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
    let refusal = call(&server, "PUT", "acl/bootstrap", "").await.text();
    let index: String = refusal.chars().filter(char::is_ascii_digit).collect();
    std::fs::write(data.join("acl-bootstrap-reset"), index).unwrap();
    let bootstrap = call(&server, "PUT", "acl/bootstrap", "").await;
    assert_eq!(bootstrap.status, 200, "{refusal}");

    server.kill();
    let id = SERVER_FLAGS[1].trim_start_matches("-node-id=");
    let peers = serde_json::json!([{"id": id, "address": format!("{}:8300", server.ip)}]);
    std::fs::write(data.join("raft/peers.json"), peers.to_string()).unwrap();
    server.start();

    wait_until(async || !server.leader().await.is_empty()).await;
    assert!(server.log().contains("after successful recovery"));
    assert_eq!(call(&server, "GET", "kv/app/name", "").await.status, 200);
    assert_unchanged();
}
