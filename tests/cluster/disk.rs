//! Servers whose disk is full, failing or corrupt.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::json;

use crate::cli::herald;
use crate::support::cluster::{Server, TestCluster, within};
use crate::support::load::Load;
use crate::support::network::run;

use super::load::newest_snapshot;

/// A small tmpfs mounted at a server's data directory.
struct Disk(PathBuf);

impl Disk {
    /// Mounts a tmpfs for a server that has not started yet.
    fn under(server: &Server) -> Self {
        let path = server.directory.0.join("data");
        fs::create_dir(&path).unwrap();
        let mounted = run(&[
            "mount",
            "-t",
            "tmpfs",
            "-o",
            "size=24m",
            "herald",
            text(&path),
        ]);
        mounted.expect("a tmpfs can be mounted");
        Self(path)
    }

    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }

    /// Uses up all free space.
    fn fill(&self) {
        let mut ballast = File::create(self.ballast()).unwrap();
        for length in [1 << 20, 1 << 12, 1] {
            while ballast.write_all(&vec![0; length]).is_ok() {}
        }
    }

    fn make_room(&self) {
        fs::remove_file(self.ballast()).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, since the server may still be running.
        drop(run(&["umount", "--lazy", text(&self.0)]));
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("test directories are valid UTF-8")
}

/// Registers a large service, so that the logs grow.
async fn register_much(server: &Server, name: &str) {
    let pairs = (0..60).map(|number| (format!("key{number}"), json!("x".repeat(500))));
    let meta: serde_json::Map<_, _> = pairs.collect();
    let body = json!({"Node": name, "Address": "10.0.0.1",
        "Service": {"Service": name, "Meta": meta}});
    // Some of these writes fail on a leader change or a full disk.
    drop(server.put("/v1/catalog/register", &body).await);
}

/// Returns whether the server has logged that its disk is full.
fn is_full(server: &Server) -> bool {
    let log = server.log();
    log.contains("stores no more writes until disk space is freed")
        && log.contains("No space left on device")
}

/// Which server runs out of disk space, and what happens to it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Full {
    Leader,
    Follower,
    /// A follower that is killed while its disk is full.
    Killed,
}

/// Runs three servers on small disks, and fills the disk of one.
async fn a_disk_fills_up(who: Full) {
    let mut cluster = TestCluster::empty();
    let mut disks = Vec::new();
    for number in 1..=3 {
        let name = format!("s{number}");
        let mut server = cluster.prepare(&name, number, &["-bootstrap-expect=3"]);
        disks.push(Disk::under(&server));
        server.start();
        cluster.servers.push(server);
    }
    let leader = cluster.elects().await;
    let load = Load::begin(&cluster).await;
    load.goes_on_at(&[0, 1, 2]).await;
    let full = match who {
        Full::Leader => leader,
        Full::Follower | Full::Killed => (leader + 1) % 3,
    };
    let others: Vec<_> = (0..3).filter(|place| *place != full).collect();
    disks[full].fill();
    let mut number = 0;
    within(async || {
        number += 1;
        register_much(&cluster.servers[others[0]], &format!("much{number}")).await;
        is_full(&cluster.servers[full])
    })
    .await;
    // Another server leads, and those with free space keep storing writes. The full one answers
    // from memory.
    load.goes_on_at(&others).await;
    let address = format!("{}:8300", cluster.servers[full].ip);
    within(async || {
        let leader = cluster.servers[others[0]].leader().await;
        !leader.is_empty() && leader != address
    })
    .await;
    // The full server reports the problem immediately, and marks its answers as stale.
    let server = &cluster.servers[full];
    within(async || server.extended_errors("steady").await == [3]).await;
    let refused = server.register("refused", [10, 0, 0, 1].into()).await;
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("no room for writes on the disk"), "{text}");
    let server = &mut cluster.servers[full];
    if who == Full::Killed {
        server.kill();
    }
    disks[full].make_room();
    if who == Full::Killed {
        server.start();
    }
    cluster.elects().await;
    load.goes_on_at(&[0, 1, 2]).await;
    cluster.all_have_voters(&["s1", "s2", "s3"]).await;
    load.finish(&cluster).await;
    if who != Full::Killed {
        // The server checks for free space once a second.
        within(async || {
            cluster.servers[full]
                .log()
                .contains("disk space is available again")
        })
        .await;
    }
    // Unmount the disks before their directories are removed.
    drop(disks);
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn a_follower_with_a_full_disk_answers_from_memory_and_comes_back() {
    a_disk_fills_up(Full::Follower).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn a_follower_that_is_killed_while_its_disk_is_full_comes_back() {
    a_disk_fills_up(Full::Killed).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn a_leader_with_a_full_disk_leaves_the_lead_to_others_and_comes_back() {
    a_disk_fills_up(Full::Leader).await;
}

/// A command prefix that limits files to 4 MiB. As with a failing disk, freeing space does not
/// help.
const WITH_SHORT_FILES: [&str; 3] = [
    "sh",
    "-c",
    r#"trap "" XFSZ; ulimit -f 8192; exec "$0" "$@""#,
];

#[tokio::test]
async fn a_server_whose_disk_fails_says_so_and_answers_from_memory() {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        let name = format!("s{number}");
        let mut server = cluster.prepare(&name, number, &["-bootstrap-expect=3"]);
        if number == 3 {
            server.behind = WITH_SHORT_FILES.map(str::to_owned).into();
        }
        server.start();
        cluster.servers.push(server);
    }
    cluster.elects().await;
    let load = Load::begin(&cluster).await;
    load.goes_on_at(&[0, 1, 2]).await;
    let mut number = 0;
    within(async || {
        number += 1;
        register_much(&cluster.servers[0], &format!("much{number}")).await;
        cluster.servers[2].log().contains("Raft has stopped: ")
    })
    .await;
    load.goes_on_at(&[0, 1]).await;
    // The server answers from memory, and marks its answers as stale.
    let server = &mut cluster.servers[2];
    assert!(server.log().contains("the log accepts no more writes: "));
    within(async || server.extended_errors("steady").await == [3]).await;
    assert_eq!(server.figure("herald_raft_stopped").await, Some(1));
    let refused = server.register("refused", [10, 0, 0, 1].into()).await;
    refused.unwrap_err();
    let ask = async |command, ip| herald(&[command, &format!("-http-addr={ip}:8500")]).await;
    let (stopped, other) = (server.client, cluster.servers[0].client);
    for agent in [stopped, other] {
        within(async || {
            let status = ask("status", agent).await;
            status.code == 3 && status.out.starts_with("Raft has stopped on s3: ")
        })
        .await;
    }
    // `info` is the container's health check.
    assert_eq!(
        (
            ask("info", stopped).await.code,
            ask("info", other).await.code
        ),
        (1, 0)
    );
    let server = &mut cluster.servers[2];
    server.kill();
    server.behind.clear();
    server.start();
    cluster.elects().await;
    load.goes_on_at(&[0, 1, 2]).await;
    cluster.all_have_voters(&["s1", "s2", "s3"]).await;
    within(async || ask("status", other).await.out.contains("3 of 3 alive")).await;
    load.finish(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn a_server_on_its_own_refuses_writes_while_its_disk_is_full() {
    let mut cluster = TestCluster::empty();
    let mut server = cluster.prepare("s1", 1, &["-bootstrap"]);
    let disk = Disk::under(&server);
    server.start();
    cluster.servers.push(server);
    cluster.elects().await;
    let server = &cluster.servers[0];
    let place = [10, 9, 9, 9].into();
    within(async || server.register("before", place).await.is_ok()).await;
    disk.fill();
    within(async || {
        register_much(server, "much").await;
        is_full(server)
    })
    .await;
    let refused = server.register("refused", place).await.unwrap_err();
    let text = refused.to_string();
    assert!(text.contains("no room for writes on the disk"), "{text}");
    assert_eq!(server.addresses("before").await, [place.to_string()]);
    disk.make_room();
    within(async || server.register("after", place).await.is_ok()).await;
    // Acknowledged writes survive a restart, with their indexes. The digest cannot show that, since
    // each election changes it.
    let entries = async |server: &Server| {
        let before = server.get("/v1/catalog/node/node-before").await.ok()?;
        Some([
            before,
            server.get("/v1/catalog/node/node-after").await.ok()?,
        ])
    };
    let acknowledged = entries(server).await.unwrap();
    assert!(acknowledged.iter().all(|entry| entry["Node"].is_object()));
    let server = &mut cluster.servers[0];
    server.kill();
    server.start();
    within(async || entries(server).await.is_some()).await;
    assert_eq!(entries(server).await, Some(acknowledged));
    drop(disk);
}

/// Restarts a server whose disk was tampered with. It either recovers by itself, or fails to start
/// and recovers after the repair that it names. Returns whether it recovered by itself.
async fn comes_back(cluster: &mut TestCluster, place: usize) -> bool {
    let server = &mut cluster.servers[place];
    // `Server::leader` panics if the server has exited, which it may do at any moment here.
    let (before, http) = (server.log().len(), server.http());
    server.start();
    let mut refused = false;
    within(async || {
        refused = server.has_ended();
        let leader = http.get::<String>("/v1/status/leader");
        refused || leader.await.is_ok_and(|address| !address.is_empty())
    })
    .await;
    if refused {
        let said = server.log().split_off(before);
        let raft = server.directory.0.join("data/raft");
        let repair = format!("move {}", raft.display());
        let named = said
            .replace("move the directory ", "move ")
            .contains(&repair);
        assert!(named && said.contains("start again"), "{said}");
        fs::rename(&raft, server.directory.0.join(format!("moved-{before}"))).unwrap();
        server.start();
    }
    cluster.elects().await;
    !refused
}

/// Flips a bit in each occurrence of `text` in a file.
fn flip(path: &Path, text: &str) {
    let mut octets = fs::read(path).unwrap();
    let windows = octets.windows(text.len()).enumerate();
    let places = windows.filter(|(_, octets)| *octets == text.as_bytes());
    let places: Vec<_> = places.map(|(place, _)| place).collect();
    assert!(!places.is_empty(), "{text} is not in {}", path.display());
    for place in places {
        octets[place] ^= 4;
    }
    fs::write(path, octets).unwrap();
}

/// Removes this many bytes from the end of a file.
fn cut(path: &Path, octets: u64) {
    let file = File::options().write(true).open(path).unwrap();
    let length = file.metadata().unwrap().len();
    file.set_len(length - octets).unwrap();
}

async fn three_that_make_snapshots(threshold: u32) -> TestCluster {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        let threshold = format!("-hcl=raft_snapshot_threshold = {threshold}");
        let flags = [
            "-bootstrap-expect=3",
            &threshold,
            "-hcl=raft_trailing_logs = 10",
        ];
        cluster.add(number, &flags);
    }
    cluster.elects().await;
    cluster
}

#[tokio::test]
async fn a_log_with_a_flipped_bit_or_without_its_end_is_refused_or_recovered() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::begin(&cluster).await;
    for damage in ["flipped", "cut"] {
        load.goes_on_at(&[0, 1, 2]).await;
        let leader = cluster.elects().await;
        let place = (leader + 1) % 3;
        cluster.servers[place].kill();
        let log = cluster.servers[place]
            .directory
            .0
            .join("data/raft/log.redb");
        match damage {
            "flipped" => flip(&log, "node-steady"),
            _ => cut(&log, 4_096 + 100),
        }
        let itself = comes_back(&mut cluster, place).await;
        assert!(damage != "flipped" || !itself, "a flipped bit is noticed");
    }
    load.goes_on_at(&[0, 1, 2]).await;
    cluster.all_have_voters(&["s1", "s2", "s3"]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn a_half_written_snapshot_is_passed_over_or_refused() {
    let mut cluster = three_that_make_snapshots(50).await;
    let load = Load::begin(&cluster).await;
    let leader = cluster.elects().await;
    let place = (leader + 1) % 3;
    within(async || newest_snapshot(&cluster.servers[place]).is_some()).await;
    cluster.servers[place].kill();
    let directory = cluster.servers[place]
        .directory
        .0
        .join("data/raft/snapshots");
    let unfinished = directory.join("7.partial");
    fs::write(&unfinished, "hrldsnap and no more").unwrap();
    assert!(
        comes_back(&mut cluster, place).await,
        "a partial snapshot is ignored"
    );
    assert!(!unfinished.exists());
    load.goes_on_at(&[0, 1, 2]).await;
    cluster.servers[place].kill();
    let newest = newest_snapshot(&cluster.servers[place]).unwrap();
    let mut files = fs::read_dir(&directory)
        .unwrap()
        .map(|file| file.unwrap().path());
    let is_newest = |path: &PathBuf| text(path).ends_with(&format!("-{newest}.snapshot"));
    cut(&files.find(is_newest).unwrap(), 100);
    comes_back(&mut cluster, place).await;
    load.goes_on_at(&[0, 1, 2]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn a_snapshot_that_finds_no_free_descriptor_is_retried() {
    let cluster = three_that_make_snapshots(50).await;
    let leader = cluster.elects().await;
    let (leader, follower) = (&cluster.servers[leader], &cluster.servers[(leader + 1) % 3]);
    let write_until = async |holds: &dyn Fn() -> bool| {
        within(async || {
            for _ in 0..10 {
                drop(leader.put("/v1/kv/k", &json!(rand::random::<u64>())).await);
            }
            holds()
        })
        .await;
    };
    // By then the leader has opened all its connections, and those keep working.
    write_until(&|| newest_snapshot(follower).is_some()).await;
    let (process, usual) = (follower.process_id(), getrlimit(Resource::Nofile));
    let limit = |current| {
        let (process, maximum) = (Pid::from_raw(process.cast_signed()), usual.maximum);
        prlimit(process, Resource::Nofile, Rlimit { current, maximum }).unwrap();
    };
    limit(Some(0));
    let failures = ["a snapshot has failed", "Raft has stopped"];
    write_until(&|| failures.iter().any(|it| follower.log().contains(it))).await;
    limit(usual.maximum);
    assert!(!follower.log().contains("Raft has stopped"));
    let before = newest_snapshot(follower);
    write_until(&|| newest_snapshot(follower) > before).await;
    assert!(follower.figure("herald_raft_snapshot_failures_total").await > Some(0));

    // Losing all snapshots does not stop the server either.
    let directory = follower.directory.0.join("data/raft/snapshots");
    fs::rename(&directory, directory.with_extension("lost")).unwrap();
    write_until(&|| newest_snapshot(follower).is_some()).await;
    cluster.same_catalogs().await;
}
