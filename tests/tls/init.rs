//! Clusters that `herald init` has set up: closed, with ACLs, and without configured tokens.

use std::fs;

use herald_config::closed_cluster_store;
use herald_http_client::HttpClient;
use herald_trust::Files;

use super::closed::{gossip_key, init, manage, secret, secret_flag};
use super::*;
use crate::cli::herald_with;
use crate::support::cluster::FAST_TIMERS;
use crate::support::loopback;

/// A cluster of one server.
struct Setup {
    server: Server,
    token: String,
}

/// Returns a machine whose files define `services`, before `herald init`.
fn machine(name: &str, host: u8, services: &[&str]) -> Server {
    let ip = loopback(host);
    let directory = Directory::new();
    fs::create_dir(directory.0.join("config")).unwrap();
    let services: Vec<_> = services.iter().map(|name| json!({"name": name, "port": 80})).collect();
    directory
        .write("config/host.json", &json!({"client_addr": ip, "services": services}).to_string());
    directory.write("config/timers.json", FAST_TIMERS);
    Server::new(name, ip, directory, &["agent".to_owned(), "-config-dir=config".to_owned()])
}

async fn start(mut agent: Server, flags: &str) -> Server {
    let finished = init(&agent, flags).await;
    assert_eq!(finished.code, 0, "{finished:?}");
    agent.start();
    agent
}

async fn wait_for_instances(agent: &Server, service: &str, count: usize) {
    wait_until(async || {
        agent.try_addresses(service).await.is_some_and(|found| found.len() == count)
    })
    .await;
}

/// Returns a client of `agent` with the token that a thief finds on the disk of `stolen`.
fn with_stolen_token(agent: &Server, stolen: &Server) -> HttpClient {
    let member = Files(closed_cluster_store(&data_file(stolen, ""))).load().unwrap().unwrap();
    agent.http().with_token(Some(&member.tokens().agent))
}

/// Copies a file of `agent` to where the agent does not replace it.
fn keep_copy(agent: &Server, name: &str) -> PathBuf {
    agent
        .directory
        .write(name, &fs::read_to_string(data_file(agent, &format!("secure/{name}"))).unwrap())
}

impl Setup {
    async fn new() -> Self {
        let server = start(machine("s1", 1, &[]), "-server").await;
        let token = fs::read_to_string(data_file(&server, "secure/management.token")).unwrap();
        Self { server, token: token.trim().to_owned() }
    }

    fn join_flags(&self, secret: &str) -> String {
        format!("-join={} {}", self.server.ip, secret_flag(&self.server.directory, secret))
    }

    /// Starts a client agent with a service of its own name, and waits until its DNS has that.
    async fn add(&self, name: &str, host: u8, flags: &str) -> Server {
        let join = self.join_flags(&secret(&self.server, "client"));
        let client = start(machine(name, host, &[name]), &format!("{join} {flags}")).await;
        wait_for_instances(&client, name, 1).await;
        client
    }

    /// Runs a command with the management token.
    async fn cli(&self, agent: &Server, line: &str) -> Finished {
        let address = format!("{}:8500", agent.ip);
        let variables = [("HERALD_HTTP_ADDR", &*address), ("HERALD_HTTP_TOKEN", &*self.token)];
        herald_with(&variables, &line.split(' ').collect::<Vec<_>>()).await
    }

    async fn wait_for_success(&self, agent: &Server, line: &str) {
        wait_until(async || self.cli(agent, line).await.code == 0).await;
    }
}

#[tokio::test]
async fn init_changes_nothing_the_second_time_and_never_creates_a_second_cluster() {
    let mut server = machine("s1", 1, &[]);
    let first = init(&server, "-server -bootstrap-expect=3").await;
    assert!(first.out.contains(&format!("herald init -join {} -secret @client.secret", server.ip)));
    let files =
        [server.directory.0.join("config/00-init.hcl"), data_file(&server, "secure/member.json")];
    let read = || files.clone().map(|file| fs::read(file).unwrap());
    let before = read();

    let second = init(&server, "-server -bootstrap-expect=3").await;
    assert!(second.code == 0 && second.out.contains("already set up"), "{second:?}");
    assert_eq!(read(), before);

    fs::remove_dir_all(data_file(&server, "")).unwrap();
    assert!(init(&server, "-server -bootstrap-expect=3").await.err.contains("has lost its data"));
    server.start();
    server.wait_for_exit().await;
    assert!(server.log().contains("is in no closed cluster"));
    assert!(!data_file(&server, "").exists());
}

#[tokio::test]
async fn former_single_server_does_not_return_with_its_bootstrap_setting() {
    let server = machine("s1", 1, &[]);
    init(&server, "-server").await;
    let flag = secret_flag(&server.directory, &secret(&server, "server"));
    fs::remove_dir_all(data_file(&server, "")).unwrap();

    let finished = init(&server, &format!("-server -join={} {flag}", loopback(2))).await;

    assert!(finished.err.contains("bootstrap_expect would be 1"), "{finished:?}");
}

#[tokio::test]
async fn wrong_flags_leave_no_file() {
    let agent = machine("s1", 1, &[]);
    for (flags, expected) in [
        ("", "pass both -join and -secret"),
        ("-server -join=a", "pass both -join and -secret"),
        ("-server -no-gossip", "only for client agents"),
        ("-join=a -secret=hunter2", "not a complete join secret"),
        ("-server -restore=missing", "Error opening snapshot file"),
        ("-server -ca-cert=a", "both -ca-cert and -ca-key"),
        ("-server -datacenter=a.b", "datacenter"),
    ] {
        let finished = init(&agent, flags).await;
        assert!(finished.code == 1 && finished.err.contains(expected), "{flags}: {finished:?}");
        assert!(
            !data_file(&agent, "").exists()
                && !agent.directory.0.join("config/00-init.hcl").exists()
        );
    }
}

#[tokio::test]
async fn client_says_that_it_waits_for_the_quorum() {
    let server = start(machine("s1", 1, &[]), "-server -bootstrap-expect=3").await;
    wait_for_log(&server, "agent running").await;
    let setup = Setup { server, token: String::new() };
    let flags = setup.join_flags(&secret(&setup.server, "client")) + " -timeout=1ms";

    let finished = init(&machine("c", 9, &[]), &flags).await;

    assert!(
        finished.code == 1 && finished.err.contains("1 of 3 servers have joined"),
        "{finished:?}"
    );
}

#[tokio::test]
async fn agent_may_do_what_its_secret_allows_on_its_own_node_only() {
    let setup = Setup::new().await;
    let server = &setup.server;
    // A stranger who asks from the first moment never gets the first management token.
    wait_until(async || {
        server
            .put("/v1/acl/bootstrap", &json!({}))
            .await
            .unwrap_err()
            .to_string()
            .contains("no longer allowed")
    })
    .await;
    let other = setup.add("web-2", 10, "").await;
    let join = setup.join_flags(&manage(server, "join-secret create -service web-*").await.out);
    let client = start(machine("App1.example.com", 9, &["web-1", "db"]), &join).await;

    wait_for_instances(&client, "web-1", 1).await;
    wait_until(async || setup.cli(server, "status").await.out.contains("service:write")).await;
    assert!(client.addresses("db").await.is_empty());
    assert_eq!(client.get("/v1/catalog/services").await.unwrap(), json!({}));
    assert!(client.put("/v1/agent/service/register", &json!({"Name": "web-3"})).await.is_err());

    let thief = with_stolen_token(server, &client);
    let service = json!({"ID": "web-2", "Service": "web-2", "Port": 1});
    for (path, body) in [
        (
            "catalog/register",
            json!({"Node": "web-2", "Address": other.ip, "SkipNodeUpdate": true, "Service": service}),
        ),
        ("catalog/deregister", json!({"Node": "web-2", "ServiceID": "web-2"})),
        ("txn", json!([{"Service": {"Verb": "delete", "Node": "web-2", "Service": service}}])),
    ] {
        let error = thief.put(&format!("/v1/{path}"), &body).await.unwrap_err().to_string();
        assert!(error.contains("node:write"), "{path}: {error}");
    }
    assert!(init(&machine("web-2", 11, &[]), &join).await.err.contains("the name web-2 is taken"));

    let rules = r#"node_prefix "" { policy = "read" } service "web-2" { policy = "read" }"#;
    let file = server.directory.write("rules.hcl", rules);
    setup
        .wait_for_success(
            server,
            &format!("acl policy update -name=herald-dns -rules=@{}", file.display()),
        )
        .await;
    for agent in [server, &client] {
        wait_for_instances(agent, "web-1", 0).await;
        wait_for_instances(agent, "web-2", 1).await;
    }
}

#[tokio::test]
async fn machine_that_is_locked_out_stays_out_after_a_restore_and_a_restart() {
    let mut setup = Setup::new().await;
    let stolen = setup.add("stolen", 9, "").await;
    let other = setup.add("other", 10, "").await;
    // Without a node ID, the entry looks like that of an external node, which a restore brings back.
    let silent = machine("silent", 11, &[]);
    assert_eq!(init(&silent, &setup.join_flags(&secret(&setup.server, "client"))).await.code, 0);
    let entry = json!({"Node": "silent", "Address": "192.0.2.1", "Service": {"Service": "stolen"}});
    with_stolen_token(&setup.server, &silent).put("/v1/catalog/register", &entry).await.unwrap();
    let snapshot = other.directory.0.join("saved").display().to_string();
    setup.wait_for_success(&other, &format!("snapshot save {snapshot}")).await;
    let old_key = gossip_key(&setup.server).await;

    let finished = manage(&setup.server, "lock-out stolen").await;

    assert!(finished.code == 0 && finished.out.contains("Revoked the join secret"), "{finished:?}");
    assert!(finished.out.contains("newest first: silent, other (2 in all)"), "{finished:?}");
    assert_eq!(manage(&setup.server, "lock-out silent").await.code, 0);
    assert!(setup.server.log().contains("that machine has been locked out"));
    wait_for_log(&stolen, "this machine has been locked out").await;
    let new_key = gossip_key(&setup.server).await;
    let keys = |agent| fs::read_to_string(data_file(agent, "serf/local.keyring")).unwrap();
    assert!(keys(&other).contains(&new_key) && !keys(&other).contains(&old_key));
    assert!(!keys(&stolen).contains(&new_key));
    wait_until(async || !setup.cli(&other, "catalog nodes").await.out.contains("stolen")).await;

    setup.wait_for_success(&other, &format!("snapshot restore {snapshot}")).await;
    wait_for_instances(&setup.server, "stolen", 0).await;
    setup.server.terminate().await;
    setup.server.start();

    setup.wait_for_success(&other, "kv put a b").await;
    let server = &setup.server;
    let ping = |agent| {
        call(server, Some(caller(Some(data_file(agent, "secure/agent.pem")))), "Status.Ping")
    };
    assert!(ping(&other).await.is_ok() && ping(&stolen).await.is_err());
    assert!(with_stolen_token(server, &stolen).get::<Value>("/v1/acl/token/self").await.is_err());
    wait_for_instances(&other, "stolen", 0).await;
}

#[tokio::test]
async fn agents_secrets_and_programs_that_missed_a_new_ca_keep_working() {
    let setup = Setup::new().await;
    let server = &setup.server;
    let mut absent = [setup.add("a", 9, "").await, setup.add("b", 10, "-no-gossip").await];
    absent.iter_mut().for_each(Server::kill);
    let old_ca = keep_copy(server, "ca.pem");
    let old_certificate = caller(Some(keep_copy(&absent[0], "agent.pem")));
    call(server, Some(old_certificate.clone()), "Status.Ping").await.unwrap();
    let pki = Pki::new().await;

    let line =
        format!("rotate ca -ca-cert={} -ca-key={}", pki.pem(CA).display(), pki.key(CA).display());
    assert_eq!(manage(server, &line).await.code, 0);

    wait_until(async || call(server, Some(old_certificate.clone()), "Status.Ping").await.is_err())
        .await;
    absent[0].add_flag(&format!("-join={}", server.ip));
    absent.iter_mut().for_each(Server::start);
    let late = setup.add("late", 11, "").await;
    for agent in absent.iter().chain([&late, server]) {
        for ca in [&old_ca, &pki.pem(CA)] {
            let https = format!("-http-addr=https://{}:8501 -ca-file={}", agent.ip, ca.display());
            setup.wait_for_success(agent, &format!("kv put {https} a b")).await;
        }
    }
    // One snapshot for each CA.
    wait_until(async || fs::read_dir(data_file(server, "snapshots")).unwrap().count() == 2).await;
}

#[tokio::test]
async fn running_agents_return_to_a_server_that_starts_from_a_snapshot() {
    let mut setup = Setup::new().await;
    let known = setup.add("known", 9, "").await;
    setup.wait_for_success(&known, "kv put saved yes").await;
    let snapshot = known.directory.0.join("saved").display().to_string();
    setup.wait_for_success(&known, &format!("snapshot save {snapshot}")).await;
    let later = [setup.add("a", 10, "").await, setup.add("b", 11, "-no-gossip").await];

    setup.server.kill();
    setup.server = start(machine("s1", 1, &["new"]), &format!("-server -restore={snapshot}")).await;

    for agent in later.iter().chain([&known]) {
        setup.wait_for_success(agent, "kv get saved").await;
        wait_for_instances(agent, "new", 1).await;
        wait_for_instances(&setup.server, &agent.name, 1).await;
    }
    setup.add("next", 12, "").await;
    wait_until(async || !data_file(&setup.server, "secure/restore.snap").exists()).await;
}
