//! A closed cluster: creating it, joining it, and revoking its join secrets. A closed cluster
//! admits a new agent only if the agent has a join secret.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use tokio::time::timeout;

use herald_http_client::Method;

use super::*;
use crate::cli::{command, program};
use crate::interop::agents::consul;
use crate::support::cluster::NO_GOSSIP;
use crate::support::loopback;

/// With two datacenters, the stages of a key replacement take 30 s.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts the first server of a closed cluster, with `flags` instead of the file of `herald init`.
pub(crate) async fn create(flags: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::empty();
    let mut server = cluster.prepare("s1", 1, flags);
    let finished = init(&server, "-server").await;
    assert_eq!(finished.code, 0, "{finished:?}");
    server.start();
    wait_for_log(&server, "agent running").await;
    cluster.servers.push(server);
    cluster
}

/// Returns the first join secret that `server` has for `role`, which is `client` or `server`.
pub(super) fn secret(server: &Server, role: &str) -> String {
    fs::read_to_string(data_file(server, &format!("secure/{role}.secret"))).unwrap()
}

/// Copies a secret to a file in `directory`, and returns the flag that reads it.
pub(super) fn secret_flag(directory: &Directory, secret: &str) -> String {
    let path = directory.write(&format!("{}.secret", rand::random::<u32>()), secret);
    format!("-secret=@{}", path.display())
}

/// Runs `herald init` for the machine of `agent`, with its configuration in the directory `config`.
pub(super) async fn init(agent: &Server, flags: &str) -> Finished {
    let Server { name, ip, .. } = agent;
    let config = agent.directory.0.join("config");
    manage(agent, &format!("init -node={name} -bind={ip} -config-dir={} {flags}", config.display()))
        .await
}

/// Runs a command on the data directory of `agent`.
pub(super) async fn manage(agent: &Server, line: &str) -> Finished {
    let data_dir = format!("-data-dir={}", data_file(agent, "").display());
    let mut arguments: Vec<_> = line.split_whitespace().collect();
    let command_words = if matches!(arguments[0], "join-secret" | "rotate") { 2 } else { 1 };
    arguments.insert(command_words, &data_dir);
    let output = timeout(REPLACEMENT_TIMEOUT, command(program(), &arguments).output()).await;
    output.expect("the command exits in time").unwrap().into()
}

fn with_own_ca(pki: &Pki) -> Value {
    json!({"secure": true, "secure_ca": {"cert_file": pki.pem(CA), "key_file": pki.key(CA)}})
}

/// Returns the gossip key of the closed cluster that `server` belongs to.
pub(super) async fn gossip_key(server: &Server) -> String {
    manage(server, "join-secret gossip-key").await.out.trim().to_owned()
}

/// Waits until `agent` has exited, and asserts that its secret was refused for `reason` and that it
/// has received neither a certificate nor the CA's key.
pub(super) async fn assert_refused(agent: &mut Server, reason: &str) {
    agent.wait_for_exit().await;
    let expected = format!("cannot join the closed cluster: the join secret {reason}");
    assert!(agent.log().contains(&expected), "{}", agent.log());
    assert!(!data_file(agent, "secure/agent.pem").exists());
    assert!(!data_file(agent, "secure/ca-key.pem").exists());
}

/// Returns what `agent` reports about the security of its cluster.
async fn security(agent: &Server) -> Value {
    agent.get("/v1/agent/self").await.unwrap()["Stats"]["security"].take()
}

/// Asserts that `directory` has `count` files, and that only their owner may read or write them.
async fn assert_private_files(directory: &Path, count: usize) {
    // There is one more while a file is replaced.
    wait_until(async || {
        let mut modes = Vec::new();
        for entry in fs::read_dir(directory).unwrap() {
            modes.push(
                entry.unwrap().metadata().map_or(0, |file| file.permissions().mode() & 0o777),
            );
        }
        modes == vec![0o600; count]
    })
    .await;
}

#[tokio::test]
async fn agent_joins_with_a_secret_and_no_secret_is_shown() {
    let cluster = create(&["-bootstrap", "-log-level=trace"]).await;
    let server = &cluster.servers[0];

    let flag = secret_flag(&server.directory, &secret(server, "client"));
    let client = cluster.client_with("c", CLIENT_HOST, &[&flag, "-log-level=trace"]);
    let ip = client.ip;
    wait_for_write(&client).await;
    cluster.wait_for_addresses("consul", &[server.ip]).await;
    // A call over TLS has a span too, whose fields the search for secrets below must cover.
    wait_for_log(server, &format!("served a call: ok=true rpc=KVS.Apply peer={ip}")).await;

    let mut secrets = vec![gossip_key(server).await];
    for role in ["client", "server"] {
        // A join secret is `herald2.ROLE.HOME.CLUSTER.KEY.CA_CERTIFICATE`. Only the key is confidential.
        secrets.extend(secret(server, role).split('.').nth(4).map(str::to_owned));
    }
    for agent in [&client, server] {
        assert_eq!(security(agent).await, json!({"cluster": "closed"}));
        assert_eq!(run_at(agent, "members").await.err, "");
        let agent_self = agent.get("/v1/agent/self").await.unwrap();
        assert_eq!(agent_self["Stats"]["serf_lan"]["encrypted"], "true");

        let member: Value =
            serde_json::from_slice(&fs::read(data_file(agent, "secure/member.json")).unwrap())
                .unwrap();
        secrets.push(member["secret"].as_str().unwrap().to_owned());
        let shown =
            format!("{agent_self}{}{}", agent.log(), manage(server, "join-secret list").await.out);
        assert!(!secrets.iter().any(|secret| shown.contains(secret)));
        assert!(!shown.contains("PRIVATE KEY"));

        let log = agent.log();
        assert!(!log.contains("rejected"), "{log}");
        assert!(!log.contains("is open"), "{log}");
    }

    // Every agent has `member.json` and three PEM files. The first server also has `ca-key.pem`, the
    // management token and the two join secrets.
    assert_private_files(&data_file(server, "secure"), 8).await;
    assert_private_files(&data_file(&client, "secure"), 4).await;
}

#[tokio::test]
async fn agent_without_gossip_enrols_and_saves_no_gossip_key() {
    let cluster = create(&["-bootstrap"]).await;
    let copies = Directory::new();
    let flag = secret_flag(&copies, &secret(&cluster.servers[0], "client"));

    let client = cluster.client_with("c", CLIENT_HOST, &[NO_GOSSIP, &flag]);

    wait_for_log(&cluster.servers[0], "node c is alive").await;
    wait_for_write(&client).await;
    assert_eq!(security(&client).await, json!({"cluster": "closed"}));
    assert!(!data_file(&client, "serf").exists());
    assert_private_files(&data_file(&client, "secure"), 4).await;
}

#[tokio::test]
async fn open_cluster_says_so_and_stays_closed_once_secured() {
    let pki = Pki::new().await;
    let flag = pki.config_flag("s", &json!({}));
    let mut cluster = TestCluster::start_with(1, &[&flag]).await;
    let client = cluster.client("c", CLIENT_HOST);
    wait_for_write(&client).await;

    let advice = "`herald init -server`";
    for agent in [&cluster.servers[0], &client] {
        assert!(agent.log().contains(advice));
        for command in ["members", "status"] {
            // `status` fails for a while if the first writes to the disk were slow.
            wait_until(async || {
                let finished = run_at(agent, command).await;
                finished.code == 0 && finished.err.contains(advice)
            })
            .await;
        }
        let security = security(agent).await;
        assert_eq!(security["cluster"], "open");
        assert!(security["notice"].to_string().contains(advice));
    }
    assert!(
        manage(&cluster.servers[0], "join-secret list").await.err.contains("in a closed cluster")
    );
    drop(client);

    let server = &mut cluster.servers[0];
    // Restart twice: first with `secure`, and then without it, which must not reopen the cluster.
    for settings in [with_own_ca(&pki), json!({})] {
        pki.config_flag("s", &settings);
        server.terminate().await;
        server.start();
        wait_until(async || server.get("/v1/kv/k").await.is_ok()).await;
        assert_eq!(security(server).await["cluster"], "closed");
        assert!(call(server, None, "Status.Ping").await.is_err());
    }
}

#[tokio::test]
async fn server_that_has_only_the_ca_gets_the_current_gossip_key() {
    let pki = Pki::new().await;
    let flag = pki.config_flag("s", &with_own_ca(&pki));
    let mut cluster = TestCluster::start_with(1, &[&flag]).await;
    assert_eq!(manage(&cluster.servers[0], "rotate gossip-key").await.code, 0);

    cluster.add(2, &[&flag]);

    wait_for_write(&cluster.servers[1]).await;
    assert_eq!(gossip_key(&cluster.servers[1]).await, gossip_key(&cluster.servers[0]).await);
}

#[tokio::test]
async fn ca_of_a_start_that_has_failed_does_not_stay() {
    let pki = Pki::new().await;
    let flag = pki.config_flag("s", &with_own_ca(&pki));
    let mut server = TestCluster::empty().prepare("s1", 1, &[&flag]);
    let _port_in_use = std::net::TcpListener::bind((server.ip, 8500)).unwrap();

    server.start();
    server.wait_for_exit().await;

    assert!(data_file(&server, "node-id").exists());
    assert!(
        !data_file(&server, "secure").exists()
            && !data_file(&server, "serf/local.keyring").exists()
    );
}

#[tokio::test]
async fn revocation_reaches_every_server_and_keeps_the_members() {
    let mut cluster = create(&["-bootstrap-expect=3"]).await;
    let copies = Directory::new();
    let old_server = secret_flag(&copies, &secret(&cluster.servers[0], "server"));
    let old_client = secret_flag(&copies, &secret(&cluster.servers[0], "client"));
    for number in [2, 3] {
        cluster.add(number, &["-bootstrap-expect=3", &old_server]);
    }
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    let mut member = cluster.client_with("member", CLIENT_HOST, &[&old_client]);
    wait_for_write(&member).await;

    // s3 is down during the revocation, and must learn of it afterwards.
    cluster.servers[2].terminate().await;
    let server = &cluster.servers[1];
    for row in manage(server, "join-secret list").await.out.lines().skip(1) {
        let id = row.split(' ').next().unwrap();
        assert_eq!(manage(server, &format!("join-secret revoke {id}")).await.code, 0);
    }
    let one_use = secret_flag(&copies, &manage(server, "join-secret create -uses 1").await.out);
    let expired = secret_flag(&copies, &manage(server, "join-secret create -ttl 1ms").await.out);
    cluster.servers[2].start();

    let mut late_server = cluster.prepare("late", 4, &[&old_server]);
    late_server.set_retry_join(&[cluster.servers[2].ip]);
    late_server.start();
    assert_refused(&mut late_server, "is revoked").await;
    wait_for_write(&cluster.client_with("new", 11, &[&one_use])).await;
    for (flag, reason) in
        [(&old_client, "is revoked"), (&one_use, "is used up"), (&expired, "is expired")]
    {
        assert_refused(&mut cluster.client_with("late", 10, &[flag]), reason).await;
    }
    assert!(!run_at(&cluster.servers[0], "members").await.out.contains("late"));

    // An agent that has joined remains a member across a restart, even without the file of its secret.
    fs::remove_file(old_client.trim_start_matches("-secret=@")).unwrap();
    member.terminate().await;
    member.start();
    wait_for_write(&member).await;
    wait_for_write(&cluster.servers[2]).await;
}

#[tokio::test]
async fn without_acls_the_api_neither_changes_keys_nor_gives_out_the_ca() {
    let cluster = create(&["-bootstrap"]).await;
    let server = &cluster.servers[0];
    // This returns once the state has the keys.
    assert_eq!(manage(server, "join-secret list").await.code, 0);
    let digest = regex::Regex::new(r"[\w+/]{32}").unwrap();
    for line in ["join-secret list -format=json", "join-secret list -nodes -format=json"] {
        let listed = manage(server, line).await.out;
        assert!(listed.starts_with('[') && !digest.is_match(&listed), "{listed}");
    }

    let key = herald(&["keygen"]).await.out;
    let installed = server
        .http()
        .send_json(Method::POST, "/v1/operator/keyring", &json!({"Key": key.trim()}))
        .await;
    assert!(installed.is_err());
    assert!(!server.get("/v1/operator/keyring").await.unwrap().to_string().contains(key.trim()));

    let file = server.directory.0.join("saved").display().to_string();
    herald(&["snapshot", "save", &format!("-http-addr={}:8500", server.ip), &file]).await;
    let refused = init(&cluster.prepare("s2", 2, &[]), &format!("-server -restore {file}")).await;
    assert!(refused.err.contains("This snapshot has no CA"), "{refused:?}");
}

#[tokio::test]
async fn second_datacenter_joins_with_the_secret_for_servers() {
    let dc1 = create(&["-bootstrap"]).await;
    let first = &dc1.servers[0];
    let copies = Directory::new();
    let server_secret = secret_flag(&copies, &secret(first, "server"));
    let client_secret = secret_flag(&copies, &secret(first, "client"));

    let join = format!("-retry-join-wan={}", first.ip);
    let mut dc2 = TestCluster::empty();
    // Neither server can bootstrap before it has been admitted, and only one knows dc1.
    dc2.add(21, &["-datacenter=dc2", "-bootstrap-expect=2", &server_secret, &join]);
    dc2.add(22, &["-datacenter=dc2", "-bootstrap-expect=2", &server_secret]);
    let client = dc2.client_with("c", 29, &["-datacenter=dc2", &client_secret]);

    wait_until(async || client.put("/v1/kv/k?dc=dc1", &json!(1)).await.is_ok()).await;
    wait_until(async || first.put("/v1/kv/k?dc=dc2", &json!(2)).await.is_ok()).await;
    assert_eq!(first.get("/v1/kv/k?raw").await.unwrap(), 1);
    assert_eq!(client.get("/v1/kv/k?raw").await.unwrap(), 2);

    let old_key = gossip_key(first).await;
    assert_eq!(manage(&dc2.servers[1], "lock-out c").await.code, 0);
    assert_ne!(gossip_key(first).await, old_key);
    assert_eq!(gossip_key(&dc2.servers[0]).await, gossip_key(first).await);
    assert!(client.get("/v1/kv/k").await.is_err());
    wait_until(async || {
        first.get("/v1/catalog/node/c?dc=dc2").await.is_ok_and(|node| node.is_null())
    })
    .await;
}

#[tokio::test]
async fn agent_of_one_cluster_rejects_the_secret_of_another() {
    let mut cluster = TestCluster::empty();
    let pki = Pki::empty();
    let flag = pki.config_flag("s", &json!({}));
    let mut own = cluster.prepare("own", 2, &[&flag]);
    init(&own, "-server").await;
    own.start();
    wait_for_log(&own, "agent running").await;

    // `own` has created a closed cluster of its own. Now give it the secret of a second cluster.
    cluster = create(&[]).await;
    let before = fs::read(data_file(&own, "secure/ca.pem")).unwrap();
    pki.config_flag("s", &json!({"join_secret": secret(&cluster.servers[0], "server").trim()}));

    own.terminate().await;
    own.start();

    own.wait_for_exit().await;
    assert!(own.log().contains("belongs to another cluster"));
    assert_eq!(fs::read(data_file(&own, "secure/ca.pem")).unwrap(), before);
}

#[tokio::test]
#[ignore = "needs Consul"]
async fn consul_agent_joins_with_the_gossip_key_and_a_certificate() {
    let cluster = create(&["-bootstrap"]).await;
    let server = &cluster.servers[0];
    let pki = Pki::empty();
    let ca = data_file(server, "secure/ca.pem");
    let key = data_file(server, "secure/ca-key.pem");
    pki.create(&format!("cert create -client -ca {} -key {}", ca.display(), key.display())).await;
    fs::copy(ca, pki.pem(CA)).unwrap();

    let ip = loopback(CLIENT_HOST);
    let encrypt = gossip_key(server).await;
    let settings = json!({"node_name": "c", "bind_addr": ip, "client_addr": ip,
        "data_dir": pki.path().join("data"), "retry_join": [server.ip], "encrypt": encrypt,
        "verify_outgoing": true, "verify_server_hostname": true});
    let flag = pki.config_flag("c", &pki.settings(CLIENT, settings));
    let mut command = herald_testkit::command(consul());
    command.args(["agent", &flag]);
    let _process = herald_testkit::Process::start(command, &pki.path().join("log")).unwrap();

    // This `Server` is never started. It only provides an HTTP client for the Consul agent's
    // address.
    wait_for_write(&Server::new("c", ip, Directory::new(), &[])).await;
}
