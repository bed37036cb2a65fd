//! Interoperability with the real `serf` program: herald nodes and real serf agents in one
//! gossip pool.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::process::Output;
use std::time::Duration;

use serde_json::Value;

use herald_gossip::keyring::{Key, Keyring};
use herald_gossip::serf::KeyOperation;
use herald_testkit::{Directory, Process};
use herald_types::MemberStatus::{Alive, Failed, Left};

use super::{DELIVER_OLD_EVENTS, NO_COALESCE, NO_PRUNE, Node, setup};

const PROGRAM: &str = "serf";

/// How long to wait for a real serf agent. It probes once a second, and suspects a member for three
/// seconds before it declares the member failed.
const SERF_TIMEOUT: Duration = Duration::from_secs(40);

/// A running serf agent, killed on drop.
struct SerfAgent {
    process: Process,
    /// The address on which the agent gossips.
    gossip: SocketAddr,
    /// The address to which `serf` commands connect.
    rpc: SocketAddr,
    directory: Directory,
}

/// Polls `condition` until it returns true, with a timeout that suits a real agent.
async fn wait_for(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let result = tokio::time::timeout(SERF_TIMEOUT, poll).await;
    result.unwrap_or_else(|_| panic!("{description} within {SERF_TIMEOUT:?}"));
}

/// Returns a free port on `ip`, since serf does not accept port 0.
fn free_address(ip: IpAddr) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    listener.local_addr().unwrap()
}

impl SerfAgent {
    /// Starts an agent named `name` on 127.0.21.`host`, with the additional command-line flags
    /// `extra`, and waits until it accepts commands. The agent writes the user events that it
    /// receives to a file.
    async fn start(name: &str, host: u8, extra: &[&str]) -> Self {
        Self::start_at(name, free_address([127, 0, 21, host].into()), extra).await
    }

    async fn start_at(name: &str, gossip: SocketAddr, extra: &[&str]) -> Self {
        let directory = Directory::new();
        let rpc = free_address(gossip.ip());
        let events = directory.0.join("events");
        // The event handler appends one line per user event: its name and its payload. `echo` adds
        // the newline, which the payload lacks.
        let handler = format!("user=echo \"$SERF_USER_EVENT $(cat)\" >> {}", events.display());
        let mut command = herald_testkit::command(PROGRAM);
        command
            .arg("agent")
            .arg(format!("-bind={gossip}"))
            .arg(format!("-rpc-addr={rpc}"))
            .arg(format!("-node={name}"))
            .args(["-profile=local", "-tag", "kind=serf"])
            .arg(format!("-event-handler={handler}"))
            .args(extra);

        let process = Process::start(command, &directory.0.join("log")).unwrap();
        let agent = Self { process, gossip, rpc, directory };
        wait_for("serf responds", async || agent.run("info", &[]).await.status.success()).await;
        agent
    }

    fn address(&self) -> String {
        self.gossip.to_string()
    }

    /// Runs `serf COMMAND`.
    async fn run(&self, command: &str, arguments: &[&str]) -> Output {
        let running = crate::cli::command(PROGRAM.as_ref(), &[command])
            .arg(format!("-rpc-addr={}", self.rpc))
            .args(arguments)
            .output();
        let output = tokio::time::timeout(SERF_TIMEOUT, running).await;
        output.expect("the command exits in time").unwrap()
    }

    /// Runs a command that must succeed, and returns its output.
    async fn run_ok(&self, command: &str, arguments: &[&str]) -> String {
        let output = self.run(command, arguments).await;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "serf {command}: {text}{error}");
        text
    }

    /// Returns the entry for `name` in `serf members`, or `Null` if there is none.
    async fn member(&self, name: &str) -> Value {
        let text = self.run_ok("members", &["-format=json"]).await;
        let listing: Value = serde_json::from_str(&text).unwrap();
        let members = listing["members"].as_array().cloned().unwrap_or_default();
        let found = members.into_iter().find(|member| member["name"] == name);
        found.unwrap_or_default()
    }

    /// Waits until serf shows `name` with `status`.
    async fn wait_for_status(&self, name: &str, status: &str) {
        let description = format!("serf shows {name} as {status}");
        wait_for(&description, async || self.member(name).await["status"] == status).await;
    }

    /// Returns the events that serf has received.
    fn events(&self) -> String {
        let events = self.directory.0.join("events");
        std::fs::read_to_string(events).unwrap_or_default()
    }

    /// Kills the agent without a leave.
    fn kill(mut self) {
        self.process.kill().unwrap();
    }
}

/// Starts the herald node `h` on 127.0.21.`host` and the serf agent `s` on the next address, and
/// joins them.
async fn pair(host: u8) -> (Node, SerfAgent) {
    let node = setup("h", host).start();
    let serf = SerfAgent::start("s", host + 1, &[]).await;
    let joined = node.pool.join(&[serf.address()], DELIVER_OLD_EVENTS).await;
    assert!(joined.failed.is_empty(), "{:?}", joined.failed);
    assert_eq!(joined.reached, 1);
    serf.wait_for_status("h", "alive").await;
    node.wait_for_status("s", Alive).await;
    (node, serf)
}

#[tokio::test]
#[ignore = "needs serf"]
async fn herald_and_serf_exchange_tags_events_and_coordinates() {
    let (node, serf) = pair(150).await;

    let member = serf.member("h").await;
    assert_eq!(member["addr"], node.address().to_string());
    // `setup` gives a node the tag `of`, whose value is the node's name.
    assert_eq!(member["tags"]["of"], "h");
    let members = node.pool.members();
    // Members are sorted by name, so the second one is the serf agent `s`.
    assert_eq!(members[1].tags["kind"], "serf");
    assert_eq!(members[1].port, serf.gossip.port());

    // User events travel in both directions.
    node.pool.fire_event("from-herald", b"1", NO_COALESCE).await.unwrap();
    wait_for("serf receives the event", async || serf.events() == "from-herald 1\n").await;
    let mut events = node.pool.subscribe_events();
    serf.run_ok("event", &["-coalesce=false", "from-serf", "2"]).await;
    let received = tokio::time::timeout(SERF_TIMEOUT, events.recv()).await;
    let event = received.expect("the event arrives in time").unwrap();
    assert_eq!((&*event.name, &*event.payload), ("from-serf", &b"2"[..]));

    // `serf reachability` sends a query that every member must acknowledge.
    let reached = serf.run_ok("reachability", &[]).await;
    assert!(reached.contains("Successfully contacted all live nodes"), "{reached}");

    // Tag changes travel in both directions.
    serf.run_ok("tags", &["-set", "kind=changed"]).await;
    wait_for("herald receives serf's tags", async || {
        node.pool.members()[1].tags["kind"] == "changed"
    })
    .await;
    node.pool.set_tag("of", Some("other")).await.unwrap();
    wait_for("serf receives herald's tags", async || {
        serf.member("h").await["tags"]["of"] == "other"
    })
    .await;

    // Each side learns the other's network coordinate.
    wait_for("serf can estimate the round-trip time", async || {
        serf.run("rtt", &["h", "s"]).await.status.success()
    })
    .await;
    wait_for("herald receives serf's coordinate", async || node.pool.coordinate_of("s").is_some())
        .await;
    serf.kill();
    node.kill().await;
}

#[tokio::test]
#[ignore = "needs serf"]
async fn herald_and_serf_see_each_other_fail_and_restart() {
    let (node, serf) = pair(155).await;
    let previous_address = serf.gossip;
    serf.kill();
    wait_for("serf has failed", async || node.status_of("s") == Failed).await;

    // Restart on the same address: a failed member's name cannot be claimed from a different
    // address.
    let join = format!("-join={}", node.address());
    let serf = SerfAgent::start_at("s", previous_address, &[&join]).await;
    node.wait_for_status("s", Alive).await;
    serf.wait_for_status("h", "alive").await;

    let address = node.address();
    node.kill().await;
    serf.wait_for_status("h", "failed").await;

    let mut restarted = setup("h", 155);
    restarted.set_address(address);
    let restarted = restarted.start();
    let joined = restarted.pool.join(&[serf.address()], DELIVER_OLD_EVENTS).await;
    assert_eq!(joined.reached, 1, "{joined:?}");
    serf.wait_for_status("h", "alive").await;
    restarted.kill().await;
    serf.kill();
}

#[tokio::test]
#[ignore = "needs serf"]
async fn herald_and_serf_see_each_other_leave() {
    let (node, serf) = pair(160).await;
    serf.run_ok("leave", &[]).await;
    wait_for("serf has left", async || node.status_of("s") == Left).await;

    // A member that has left may return at another address.
    let serf = SerfAgent::start("s", 162, &[&format!("-join={}", node.address())]).await;
    node.wait_for_status("s", Alive).await;
    serf.wait_for_status("h", "alive").await;

    node.pool.leave().await.unwrap();
    serf.wait_for_status("h", "left").await;
    serf.kill();
    node.kill().await;
}

#[tokio::test]
#[ignore = "needs serf"]
async fn force_leave_works_from_either_side() {
    let (node, serf) = pair(165).await;

    // herald forces a failed serf agent to leave.
    let second = SerfAgent::start("t", 167, &[&format!("-join={}", serf.address())]).await;
    node.wait_for_status("t", Alive).await;
    second.kill();
    wait_for("the member is marked failed", async || node.status_of("t") == Failed).await;
    serf.wait_for_status("t", "failed").await;
    node.pool.force_leave("t", NO_PRUNE).await.unwrap();
    serf.wait_for_status("t", "left").await;

    // serf forces a failed herald node to leave.
    let third = setup("u", 168).start();
    third.join(&node).await;
    serf.wait_for_status("u", "alive").await;
    third.kill().await;
    serf.wait_for_status("u", "failed").await;
    wait_for("the member is marked failed", async || node.status_of("u") == Failed).await;
    serf.run_ok("force-leave", &["u"]).await;
    wait_for("the member is marked left", async || node.status_of("u") == Left).await;
    node.kill().await;
    serf.kill();
}

/// Returns the keys that serf lists, and how many members have each.
async fn keys(serf: &SerfAgent) -> Vec<(String, String)> {
    let listed = serf.run_ok("keys", &["-list"]).await;
    let mut keys = Vec::new();
    for line in listed.lines().filter(|line| line.ends_with(']')) {
        let (key, count) = line.trim().split_once(' ').unwrap();
        keys.push((key.to_owned(), count.trim().to_owned()));
    }
    keys
}

#[tokio::test]
#[ignore = "needs serf"]
async fn keys_are_rotated_from_either_side() {
    let key = |byte: u8| Key::new(&[byte; 32]).unwrap();
    let node = setup("h", 170).with_keyring(Keyring::new(key(1))).start();
    let encrypt = format!("-encrypt={}", key(1).to_base64());
    let join = format!("-join={}", node.address());
    let serf = SerfAgent::start("s", 171, &[&encrypt, &join]).await;
    node.wait_for_status("s", Alive).await;
    serf.wait_for_status("h", "alive").await;

    // Rotate the key with serf's commands: install the new key, use it, and remove the old one.
    let second = key(2).to_base64();
    serf.run_ok("keys", &["-install", &second]).await;
    serf.run_ok("keys", &["-use", &second]).await;
    serf.run_ok("keys", &["-remove", &key(1).to_base64()]).await;
    // "[2/2]" means that both of the two members have the key.
    assert_eq!(keys(&serf).await, [(second, "[2/2]".to_owned())]);

    // Rotate again, this time from herald.
    for operation in [
        KeyOperation::Install(key(3).as_bytes().to_vec()),
        KeyOperation::Use(key(3).as_bytes().to_vec()),
        KeyOperation::Remove(key(2).as_bytes().to_vec()),
        KeyOperation::List,
    ] {
        // The second argument is the relay factor. With 0, no other member relays a response.
        let report = node.pool.keyring_operation(operation, 0).await.unwrap();
        assert_eq!((report.members, report.responses.len()), (2, 2), "{report:?}");
        assert!(report.responses.iter().all(|(_, response)| response.success), "{report:?}");
    }
    let third = key(3).to_base64();
    assert_eq!(keys(&serf).await, [(third, "[2/2]".to_owned())]);

    // A node with only the first key cannot join.
    let outsider = setup("x", 172).with_keyring(Keyring::new(key(1))).start();
    let joined = outsider.pool.join(&[serf.address()], DELIVER_OLD_EVENTS).await;
    assert_eq!(joined.reached, 0, "{joined:?}");
    for node in [node, outsider] {
        node.kill().await;
    }
    serf.kill();
}
