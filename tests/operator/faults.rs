//! Faults that a server must report to its operators, or recover from by itself.

use std::fs;
use std::time::Duration;

use nix::sys::ptrace;
use nix::unistd::Pid;
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixDatagram};
use tokio::time::timeout;

use herald_http_client::HttpClient;

use super::*;
use crate::support::cluster::TestCluster;

/// The Extended DNS Error for a stale answer (RFC 8914 §4.4).
const STALE_ANSWER: u16 = 3;

/// Configures a server that bootstraps alone. strace applies `injection`, such as a delay or a
/// signal, to each sync of the server's log.
fn with_sync_fault(injection: &str) -> Server {
    let mut server = TestCluster::empty().prepare("s1", 1, &["-bootstrap"]);
    // With `-D`, strace is not the server's parent, so the process that the test starts is the
    // server itself.
    let wrapper =
        format!("strace -D -f -o /dev/null -e trace=fdatasync -e inject=fdatasync:{injection}");
    server.wrapper = wrapper.split(' ').map(str::to_owned).collect();
    server
}

/// Returns whether the cluster's data has the newest format that this release supports.
async fn has_latest_format(client: &HttpClient) -> bool {
    let upgrade = client.get::<Value>("/v1/operator/upgrade").await;
    upgrade.is_ok_and(|upgrade| upgrade["Format"] == upgrade["LatestFormat"])
}

#[tokio::test]
#[ignore = "needs strace"]
async fn server_that_is_killed_at_any_step_of_its_bootstrap_gets_the_latest_format() {
    // Kill the server at its first sync, then at its second and so on, until a bootstrap finishes.
    for step in 1.. {
        let mut server = with_sync_fault(&format!("signal=KILL:when={step}"));
        // Use a separate HTTP client, because the methods of `Server` panic if the process has
        // exited.
        let client = server.http();
        server.start();
        let mut was_killed = false;
        wait_until(async || {
            was_killed = server.has_exited();
            was_killed || has_latest_format(&client).await
        })
        .await;
        if !was_killed {
            assert!(step > 4, "the bootstrap has only {step} steps");
            return;
        }

        // Restart the server without strace.
        server.wrapper.clear();
        server.start();

        wait_until(async || has_latest_format(&client).await).await;
    }
}

#[tokio::test]
#[ignore = "needs strace"]
async fn status_and_doctor_name_a_leader_whose_disk_is_slow() {
    let mut server = with_sync_fault("delay_exit=150ms");
    server.start();
    let expected = "s1, the leader: its disk is slow";

    let status = wait_for_output(&server, "status", expected).await;

    // The exit code 2 means that something is degraded.
    assert_eq!(status.code, 2, "{status:?}");
    wait_for_output(&server, "doctor", expected).await;
}

/// Returns a server's entry in `peers.json`.
fn peers_entry(server: &Server) -> Value {
    json!({"id": node_id(server), "address": format!("{}:8300", server.ip)})
}

#[tokio::test]
async fn servers_that_a_recovery_has_left_out_stand_down() {
    let mut cluster = TestCluster::start(5).await;
    let client = cluster.client("c1", 9);
    wait_until(async || cli(&client, "kv put cluster old").await.code == 0).await;
    cluster.wait_for_same_catalog().await;

    cluster.servers.iter_mut().for_each(Server::kill);
    // Recover two of the five servers. The other three would be a quorum of the old cluster.
    let mut left_out = cluster.servers.split_off(2);
    let peers: Value = cluster.servers.iter().map(peers_entry).collect();
    for server in &mut cluster.servers {
        fs::write(file(server, "data/raft/peers.json"), peers.to_string()).unwrap();
        server.start();
    }
    wait_until(async || cli(&client, "kv put cluster new").await.code == 0).await;

    left_out.iter_mut().for_each(Server::start);

    for server in &left_out {
        wait_until(async || server.log().contains("To undo the recovery")).await;
        let own_data = call(server, "GET /v1/kv/cluster?raw&stale", "").await;
        assert_eq!(own_data.text(), "old");
    }
    let status = wait_for_output(&client, "status", "Left out:").await;
    assert_eq!(status.code, 2, "{status:?}");
    let recovered: Vec<_> = cluster.servers.iter().map(|server| server.ip).collect();
    cluster.wait_for_addresses("consul", &recovered).await;
    // The client agent must never read from a server that was left out. Repeat, so that it cannot
    // pass by chance.
    for mode in ["consistent", "stale"].repeat(10) {
        let read = call(&client, &format!("GET /v1/kv/cluster?raw&{mode}"), "").await;
        assert_eq!(read.text(), "new");
    }

    // Raft stays stopped on the left-out servers after a restart, even if no server of the
    // recovered cluster is running.
    drop(client);
    drop(cluster);
    left_out.iter_mut().for_each(Server::kill);
    left_out.iter_mut().for_each(Server::start);
    for server in &left_out {
        wait_until(async || server.metric("herald_raft_stopped").await == Some(1)).await;
    }
}

#[tokio::test]
async fn recovery_completes_after_the_chosen_server_has_finished_and_restarted() {
    let mut cluster = TestCluster::start(3).await;
    wait_until(async || cli(&cluster.servers[0], "kv put cluster old").await.code == 0).await;
    cluster.wait_for_same_catalog().await;
    cluster.servers.iter_mut().for_each(Server::kill);
    let [chosen, late, _] = &mut cluster.servers[..] else {
        panic!("there are three servers");
    };
    // Listing only itself lets one server finish before the other has seen its position.
    let alone = json!([peers_entry(chosen)]);
    fs::write(file(chosen, "data/raft/peers.json"), alone.to_string()).unwrap();
    chosen.start();
    wait_until(async || cli(chosen, "kv put cluster new").await.code == 0).await;
    chosen.kill();
    chosen.start();

    let both = json!([peers_entry(chosen), peers_entry(late)]);
    fs::write(file(late, "data/raft/peers.json"), both.to_string()).unwrap();
    late.start();

    wait_until(async || cli(late, "kv get cluster").await.code == 0).await;
    assert_eq!(call(late, "GET /v1/kv/cluster?raw", "").await.text(), "new");
}

#[tokio::test]
async fn download_of_a_snapshot_fails_if_its_server_is_killed() {
    let mut cluster = TestCluster::start(1).await;
    let client = cluster.client("c1", 9);
    // The archive must be larger than the socket buffers on its way.
    for number in 0..48 {
        let value = Alphanumeric.sample_string(&mut rand::rng(), 500_000);
        let written = call(&cluster.servers[0], &format!("PUT /v1/kv/{number}"), &value).await;
        assert_eq!(written.status, 200);
    }
    wait_until(async || client.get("/v1/kv/?keys").await.is_ok()).await;

    // The field `client` is the address on which an agent serves HTTP.
    let mut connection = TcpStream::connect((client.client, 8500)).await.unwrap();
    let host = client.client;
    let request = format!("GET /v1/snapshot HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    connection.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");

    cluster.servers[0].kill();

    let mut rest = Vec::new();
    // Ignore an error here, because a reset of the connection also tells the reader that the
    // download has failed. Only the final empty chunk would claim success.
    drop(connection.read_to_end(&mut rest).await);
    assert!(!rest.ends_with(b"\r\n0\r\n\r\n"), "the body has its last chunk");
}

/// Returns the ID of the server's thread with this name.
fn thread_of(server: &Server, name: &str) -> Pid {
    let process = procfs::process::Process::new(server.process_id().cast_signed()).unwrap();
    let mut threads = process.tasks().unwrap().flatten();
    let thread = threads.find(|thread| thread.stat().is_ok_and(|stat| stat.comm == name));
    Pid::from_raw(thread.unwrap().tid)
}

#[tokio::test]
#[ignore = "needs permission to trace a child process"]
async fn stuck_server_says_so_and_stops_feeding_the_watchdog() {
    let mut server = TestCluster::empty().prepare("s1", 1, &["-bootstrap"]);
    let path = file(&server, "notify");
    // The test stands in for systemd, and asks the server to feed a watchdog of one second.
    let systemd = UnixDatagram::bind(&path).unwrap();
    server.env.push(("NOTIFY_SOCKET".to_owned(), path));
    server.env.push(("WATCHDOG_USEC".to_owned(), "1000000".to_owned()));
    server.start();
    let is_fed_within = async |limit| {
        let feed = async {
            let mut message = [0; 64];
            while !message.starts_with(b"WATCHDOG=1") {
                systemd.recv(&mut message).await.unwrap();
            }
        };
        timeout(limit, feed).await.is_ok()
    };
    assert!(is_fed_within(Duration::from_secs(60)).await);
    server.register("web", WEB).await.unwrap();

    // Stop only the Raft thread. The server's other threads keep running.
    let raft_thread = thread_of(&server, "herald-raft");
    ptrace::seize(raft_thread, ptrace::Options::empty()).unwrap();
    ptrace::interrupt(raft_thread).unwrap();

    wait_until(async || !is_fed_within(Duration::from_secs(1)).await).await;
    wait_until(async || server.log().contains("the Raft thread makes no progress")).await;
    assert_eq!(server.addresses("web").await, [WEB.to_string()]);
    wait_until(async || server.extended_errors("web").await == [STALE_ANSWER]).await;
    wait_for_output(&server, "status", "s1: it is stuck").await;

    ptrace::detach(raft_thread, None).unwrap();
    assert!(is_fed_within(Duration::from_secs(60)).await);
    wait_until(async || server.register("db", WEB).await.is_ok()).await;
}

#[tokio::test]
async fn raft_stats_have_the_current_term() {
    let mut cluster = TestCluster::start(1).await;
    // The restarted server is elected in a new term.
    cluster.servers[0].kill();
    cluster.servers[0].start();
    cluster.wait_for_leader().await;
    let server = &cluster.servers[0];
    let term = server.metric("herald_raft_term").await.unwrap();
    assert!(term > 1);

    // This is the byte for Consul's RPC, and then a header and an empty request in MessagePack.
    let request = b"\0\x82\xadServiceMethod\xb0Status.RaftStats\xa3Seq\x01\x80";
    let mut connection = TcpStream::connect((server.ip, 8300)).await.unwrap();
    connection.write_all(request).await.unwrap();
    // Read up to the key `LastTerm`. Its value is small, so it is the next byte.
    let mut response = Vec::new();
    while !response.ends_with(b"LastTerm") {
        response.push(connection.read_u8().await.unwrap());
    }

    assert_eq!(u64::from(connection.read_u8().await.unwrap()), term);
}
