//! A closed cluster: creating it, joining it, and rotating its join secrets. A closed cluster
//! admits a new agent only if the agent has a join secret.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::*;
use crate::interop::agents::consul;
use crate::support::cluster::NO_GOSSIP;
use crate::support::loopback;

/// Starts the first server of a closed cluster, and waits until it has printed how to join it.
pub(super) async fn create(flags: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::empty();
    let server = cluster.add(1, &[&["-secure"], flags].concat());
    wait_for_log(server, "agent running").await;
    cluster
}

/// Returns the current join secret that `server` has for `role`, which is `client` or `server`.
pub(super) fn secret(server: &Server, role: &str) -> String {
    fs::read_to_string(data_file(server, &format!("secure/{role}.secret"))).unwrap()
}

/// Copies a secret to a file in `directory`, and returns the flag that reads it.
pub(super) fn secret_flag(directory: &Directory, secret: &str) -> String {
    let path = directory.write(&format!("{}.secret", rand::random::<u32>()), secret);
    format!("-secret=@{}", path.display())
}

/// Runs `herald join-secret` on the data directory of `server`.
async fn join_secret(server: &Server, flags: &[&str]) -> Finished {
    let data_dir = format!("-data-dir={}", data_file(server, "").display());
    herald(&[&["join-secret", &data_dir], flags].concat()).await
}

/// Returns the gossip key of the closed cluster that `server` belongs to.
pub(super) async fn gossip_key(server: &Server) -> String {
    join_secret(server, &["-gossip-key"]).await.out.trim().to_owned()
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
fn assert_private_files(directory: &Path, count: usize) {
    let mut modes = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let permissions = entry.unwrap().metadata().unwrap().permissions();
        modes.push(permissions.mode() & 0o777);
    }
    assert_eq!(modes, vec![0o600; count]);
}

#[tokio::test]
async fn printed_command_joins_the_cluster_and_no_secret_is_shown() {
    let cluster = create(&["-bootstrap", "-log-level=trace"]).await;
    let server = &cluster.servers[0];

    // Run the first command that the server has printed, which starts a client agent.
    let server_log = server.log();
    let printed =
        server_log.lines().find_map(|line| line.trim().strip_prefix("herald agent -join")).unwrap();
    let ip = loopback(CLIENT_HOST);
    let line = format!("agent -join{printed} -node c -bind {ip} -client {ip} -log-level trace");
    let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
    let client = Server::spawn("c", ip, Directory::new(), &arguments);
    wait_for_write(&client).await;
    cluster.wait_for_addresses("consul", &[server.ip]).await;
    // A call over TLS has a span too, whose fields the search for secrets below must cover.
    wait_for_log(server, &format!("served a call: ok=true rpc=KVS.Apply peer={ip}")).await;

    let mut secrets = vec![gossip_key(server).await];
    for role in ["client", "server"] {
        // A join secret is `herald1.ROLE.GENERATION.MAC.GOSSIP_KEY.CA_CERTIFICATE`. Only the MAC
        // and the gossip key are confidential.
        secrets.extend(secret(server, role).split('.').skip(3).take(2).map(str::to_owned));
    }
    for agent in [server, &client] {
        assert_eq!(security(agent).await, json!({"cluster": "closed"}));
        assert_eq!(run_at(agent, "members").await.err, "");
        let agent_self = agent.get("/v1/agent/self").await.unwrap();
        assert_eq!(agent_self["Stats"]["serf_lan"]["encrypted"], "true");

        let shown = format!("{agent_self}{}{}", agent.log(), join_secret(server, &[]).await.out);
        assert!(!secrets.iter().any(|secret| shown.contains(secret)));
        assert!(!shown.contains("PRIVATE KEY"));

        let log = agent.log();
        assert!(!log.contains("rejected"), "{log}");
        assert!(!log.contains("is open"), "{log}");
    }

    // Every agent has `ca.pem` and `agent.pem`. A server also has `ca-key.pem`, `generation` and
    // the two join secrets. `DIR` is the placeholder for the data directory in the printed command.
    assert_private_files(&data_file(server, "secure"), 6);
    assert_private_files(&client.directory.0.join("DIR/secure"), 2);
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
    assert_private_files(&data_file(&client, "secure"), 2);
}

#[tokio::test]
async fn open_cluster_says_so_and_stays_closed_once_secured() {
    let pki = Pki::empty();
    let flag = pki.config_flag("s", &json!({}));
    let mut cluster = TestCluster::start_with(1, &[&flag]).await;
    let client = cluster.client("c", CLIENT_HOST);
    wait_for_write(&client).await;

    let advice = "`herald agent -server -secure`";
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
    assert!(join_secret(&cluster.servers[0], &[]).await.err.contains("in a closed cluster"));
    drop(client);

    let server = &mut cluster.servers[0];
    // Restart twice: first with `secure`, and then without it, which must not reopen the cluster.
    for settings in [json!({"secure": true}), json!({})] {
        pki.config_flag("s", &settings);
        server.terminate().await;
        server.start();
        wait_until(async || server.get("/v1/kv/k").await.is_ok()).await;
        assert_eq!(security(server).await["cluster"], "closed");
        assert!(call(server, None, "Status.Ping").await.is_err());
    }
    // The instructions for joining are printed only by the start that closed the cluster.
    assert_eq!(server.log().matches("To add an agent").count(), 1);
}

#[tokio::test]
async fn rotation_reaches_every_server_and_keeps_the_members() {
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

    // Change the gossip key first, because the new secrets must carry the current gossip key.
    let old_key = gossip_key(&cluster.servers[0]).await;
    let new_key = herald(&["keygen"]).await.out;
    let address = format!("-http-addr={}:8500", cluster.servers[0].ip);
    for (action, key) in [("-install", &new_key), ("-use", &new_key), ("-remove", &old_key)] {
        wait_until(async || herald(&["keyring", &address, action, key.trim()]).await.code == 0)
            .await;
    }

    // s3 is down during the rotation of the secrets, and must learn of it afterwards.
    cluster.servers[2].terminate().await;
    assert_eq!(join_secret(&cluster.servers[1], &["-rotate"]).await.code, 0);
    cluster.servers[2].start();

    let new_secret = secret(&cluster.servers[1], "client");
    for server in &cluster.servers {
        wait_for_log(server, "the join secrets are at generation 1").await;
        assert_eq!(secret(server, "client"), new_secret);
    }

    // The old secrets admit no new agent, even with the current gossip key.
    let encrypt = format!("-encrypt={}", new_key.trim());
    let mut late_client = cluster.client_with("late", 10, &[&old_client, &encrypt]);
    assert_refused(&mut late_client, "has been rotated").await;
    drop(late_client);
    let mut late_server = cluster.prepare("s4", 4, &[&old_server, &encrypt]);
    late_server.start();
    assert_refused(&mut late_server, "has been rotated").await;

    let new_client = cluster.client_with("new", 11, &[&secret_flag(&copies, &new_secret)]);
    wait_for_write(&new_client).await;
    drop(new_client);

    // An agent that joined before the rotation remains a member across a restart, even if the file
    // of its secret is gone.
    fs::remove_file(old_client.trim_start_matches("-secret=@")).unwrap();
    member.terminate().await;
    member.start();
    wait_for_write(&member).await;
    wait_for_write(&cluster.servers[2]).await;
}

#[tokio::test]
async fn agent_with_an_outdated_secret_is_told_so_and_joins_with_the_new_one() {
    let cluster = create(&["-bootstrap"]).await;
    let directory = Directory::new();
    let server = &cluster.servers[0];
    let file = directory.write("secret", &secret(server, "client"));

    // Changing the gossip key makes the copied secret outdated, because a secret contains that key.
    let old_key = gossip_key(server).await;
    let new_key = herald(&["keygen"]).await.out;
    let address = format!("-http-addr={}:8500", server.ip);
    for (action, key) in [("install", &new_key), ("use", &new_key), ("remove", &old_key)] {
        let flag = format!("-{action}={}", key.trim());
        let finished = herald(&["keyring", &address, &flag]).await;
        assert_eq!(finished.code, 0, "{finished:?}");
    }

    let mut client =
        cluster.client_with("c", CLIENT_HOST, &[&format!("-secret=@{}", file.display())]);
    wait_for_log(&client, "pass -secret with a current join secret").await;
    client.kill();

    // `herald join-secret` puts the new gossip key into the server's secret files.
    join_secret(server, &[]).await;
    directory.write("secret", &secret(server, "client"));
    client.start();
    wait_for_write(&client).await;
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

    assert_eq!(join_secret(first, &["-rotate"]).await.code, 0);
    wait_until(async || secret(&dc2.servers[1], "server") == secret(first, "server")).await;
}

#[tokio::test]
async fn agent_of_one_cluster_rejects_the_secret_of_another() {
    let mut cluster = TestCluster::empty();
    let pki = Pki::empty();
    let flag = pki.config_flag("s", &json!({"secure": true}));
    let mut own = cluster.prepare("own", 2, &[&flag]);
    own.start();
    wait_for_log(&own, "agent running").await;

    // `own` has created a closed cluster of its own. Now give it the secret of a second cluster.
    cluster = create(&[]).await;
    let before = secret(&own, "server");
    pki.config_flag("s", &json!({"join_secret": secret(&cluster.servers[0], "server").trim()}));

    own.terminate().await;
    own.start();

    own.wait_for_exit().await;
    assert!(own.log().contains("belongs to another cluster"));
    assert_eq!(secret(&own, "server"), before);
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
