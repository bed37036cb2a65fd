//! Servers whose disk is full, failing or corrupt.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::json;

use crate::cli::herald;
use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::load::Load;
use crate::support::network::run;

use super::load::newest_snapshot;

/// Extended DNS error "Stale Answer" (RFC 8914 §4.4).
const STALE: u16 = 3;

/// A small tmpfs mounted at a server's data directory.
struct Disk(PathBuf);

impl Disk {
    /// Mounts a tmpfs for a server that has not started yet.
    fn mount_for(server: &Server) -> Self {
        let path = server.directory.0.join("data");
        fs::create_dir(&path).unwrap();
        let mounted =
            run(&["mount", "-t", "tmpfs", "-o", "size=24m", "herald", path_as_str(&path)]);
        mounted.expect("a tmpfs can be mounted");
        Self(path)
    }

    /// Returns the path of the file that `fill` writes to use up the free space.
    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }

    /// Uses up all free space.
    fn fill(&self) {
        let mut ballast = File::create(self.ballast()).unwrap();
        // Write ever smaller blocks, until not even one byte fits.
        for length in [1 << 20, 1 << 12, 1] {
            while ballast.write_all(&vec![0; length]).is_ok() {}
        }
    }

    fn remove_ballast(&self) {
        fs::remove_file(self.ballast()).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, since the server may still be running.
        drop(run(&["umount", "--lazy", path_as_str(&self.0)]));
    }
}

fn path_as_str(path: &Path) -> &str {
    path.to_str().expect("test directories are valid UTF-8")
}

/// Registers a service with about 30 KB of metadata, so that the Raft logs grow.
async fn register_large(server: &Server, name: &str) {
    let pairs = (0..60).map(|number| (format!("key{number}"), json!("x".repeat(500))));
    let meta: serde_json::Map<_, _> = pairs.collect();
    let body = json!({"Node": name, "Address": "10.0.0.1",
        "Service": {"Service": name, "Meta": meta}});
    // Ignore the result, because the write fails if the leader changes or the disk is full.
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
enum Victim {
    Leader,
    Follower,
    /// A follower that is killed while its disk is full.
    KilledFollower,
}

/// Runs three servers on small disks, fills the disk of `victim`, and checks that the cluster
/// recovers once the space is freed.
async fn run_full_disk_scenario(victim: Victim) {
    let mut cluster = TestCluster::empty();
    let mut disks = Vec::new();
    for number in 1..=3 {
        let name = format!("s{number}");
        let mut server = cluster.prepare(&name, number, &["-bootstrap-expect=3"]);
        disks.push(Disk::mount_for(&server));
        server.start();
        cluster.servers.push(server);
    }
    let leader = cluster.wait_for_leader().await;
    // `Load` registers the service `steady`, writes and reads in the background, and checks in
    // `finish` that nothing was lost. `wait_for_progress` waits until the servers at the given
    // positions in `cluster.servers` have acknowledged more writes.
    let load = Load::start(&cluster).await;
    load.wait_for_progress(&[0, 1, 2]).await;

    let full_index = match victim {
        Victim::Leader => leader,
        Victim::Follower | Victim::KilledFollower => (leader + 1) % 3,
    };
    let others: Vec<_> = (0..3).filter(|target| *target != full_index).collect();
    disks[full_index].fill();
    let mut number = 0;
    wait_until(async || {
        number += 1;
        register_large(&cluster.servers[others[0]], &format!("much{number}")).await;
        is_full(&cluster.servers[full_index])
    })
    .await;

    // The two servers with free space keep accepting writes, and one of them is the leader.
    load.wait_for_progress(&others).await;
    let full_address = format!("{}:8300", cluster.servers[full_index].ip);
    wait_until(async || {
        let leader = cluster.servers[others[0]].leader().await;
        !leader.is_empty() && leader != full_address
    })
    .await;

    // The server with the full disk answers DNS from memory, marks its answers as stale, and
    // rejects writes.
    let server = &cluster.servers[full_index];
    wait_until(async || server.extended_errors("steady").await == [STALE]).await;
    let rejected = server.register("refused", [10, 0, 0, 1].into()).await;
    let text = rejected.unwrap_err().to_string();
    assert!(text.contains("the disk of this server is full"), "{text}");

    let server = &mut cluster.servers[full_index];
    if victim == Victim::KilledFollower {
        server.kill();
    }
    disks[full_index].remove_ballast();
    if victim == Victim::KilledFollower {
        server.start();
    }

    cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    load.finish(&cluster).await;
    if victim != Victim::KilledFollower {
        // The server checks for free space once a second.
        wait_until(async || {
            cluster.servers[full_index].log().contains("disk space is available again")
        })
        .await;
    }
    // Unmount the disks before their directories are removed.
    drop(disks);
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn follower_with_a_full_disk_answers_from_memory_and_recovers() {
    run_full_disk_scenario(Victim::Follower).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn follower_killed_while_its_disk_is_full_recovers() {
    run_full_disk_scenario(Victim::KilledFollower).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn leader_with_a_full_disk_steps_down_and_recovers() {
    run_full_disk_scenario(Victim::Leader).await;
}

/// A command prefix that limits the size of files to 4 MiB (8,192 blocks of 512 bytes). This
/// simulates a failing disk: writes fail, and freeing space does not help. The prefix ignores
/// SIGXFSZ, which would otherwise kill the server at the limit.
const FILE_SIZE_LIMIT_WRAPPER: [&str; 3] =
    ["sh", "-c", r#"trap "" XFSZ; ulimit -f 8192; exec "$0" "$@""#];

#[tokio::test]
async fn server_with_a_failing_disk_reports_it_and_answers_from_memory() {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        let name = format!("s{number}");
        let mut server = cluster.prepare(&name, number, &["-bootstrap-expect=3"]);
        if number == 3 {
            server.wrapper = FILE_SIZE_LIMIT_WRAPPER.map(str::to_owned).into();
        }
        server.start();
        cluster.servers.push(server);
    }
    cluster.wait_for_leader().await;
    let load = Load::start(&cluster).await;
    load.wait_for_progress(&[0, 1, 2]).await;

    let mut number = 0;
    wait_until(async || {
        number += 1;
        register_large(&cluster.servers[0], &format!("much{number}")).await;
        cluster.servers[2].log().contains("Raft has stopped: ")
    })
    .await;
    load.wait_for_progress(&[0, 1]).await;

    // The third server answers from memory, and marks its answers as stale.
    // `steady` is a service that `Load` registers.
    let server = &mut cluster.servers[2];
    assert!(server.log().contains("the log accepts no more writes: "));
    wait_until(async || server.extended_errors("steady").await == [STALE]).await;
    assert_eq!(server.metric("herald_raft_stopped").await, Some(1));
    let rejected = server.register("refused", [10, 0, 0, 1].into()).await;
    rejected.unwrap_err();

    let run_command =
        async |command, ip| herald(&[command, &format!("-http-addr={ip}:8500")]).await;
    let stopped = server.client;
    let healthy = cluster.servers[0].client;
    for agent in [stopped, healthy] {
        wait_until(async || {
            let status = run_command("status", agent).await;
            // The exit code 3 reports an outage.
            status.code == 3 && status.out.starts_with("Raft has stopped on s3: ")
        })
        .await;
    }
    // `herald info` is the health check of the container image, so it must fail only on the server
    // whose Raft has stopped.
    assert_eq!(run_command("info", stopped).await.code, 1);
    assert_eq!(run_command("info", healthy).await.code, 0);

    // Restart the server without the file size limit.
    let server = &mut cluster.servers[2];
    server.kill();
    server.wrapper.clear();
    server.start();
    cluster.wait_for_leader().await;
    load.wait_for_progress(&[0, 1, 2]).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    wait_until(async || run_command("status", healthy).await.out.contains("3 of 3 alive")).await;
    load.finish(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn single_server_rejects_writes_while_its_disk_is_full() {
    let mut cluster = TestCluster::empty();
    let mut server = cluster.prepare("s1", 1, &["-bootstrap"]);
    let disk = Disk::mount_for(&server);
    server.start();
    cluster.servers.push(server);
    cluster.wait_for_leader().await;
    let server = &cluster.servers[0];
    let service_ip = [10, 9, 9, 9].into();
    wait_until(async || server.register("before", service_ip).await.is_ok()).await;

    disk.fill();
    wait_until(async || {
        register_large(server, "much").await;
        is_full(server)
    })
    .await;
    let rejected = server.register("refused", service_ip).await.unwrap_err();
    let text = rejected.to_string();
    assert!(text.contains("the disk of this server is full"), "{text}");
    assert_eq!(server.addresses("before").await, [service_ip.to_string()]);
    let summary = server.get("/v1/operator/summary").await.unwrap();
    assert_eq!(summary["Servers"][0]["DiskLow"], true);

    disk.remove_ballast();
    wait_until(async || server.register("after", service_ip).await.is_ok()).await;

    // Acknowledged writes survive a restart, with their Raft indexes. `register` has put each
    // service on a node named `node-{service}`. Compare these nodes rather than the digest of the
    // whole catalog, which changes with each election.
    let entries = async |server: &Server| {
        let before = server.get("/v1/catalog/node/node-before").await.ok()?;
        let after = server.get("/v1/catalog/node/node-after").await.ok()?;
        Some([before, after])
    };
    let acknowledged = entries(server).await.unwrap();
    assert!(acknowledged.iter().all(|entry| entry["Node"].is_object()));
    let server = &mut cluster.servers[0];
    server.kill();
    server.start();
    wait_until(async || entries(server).await.is_some()).await;
    assert_eq!(entries(server).await, Some(acknowledged));
    drop(disk);
}

/// Restarts `cluster.servers[target]`, whose data was damaged. Returns true if the server recovers
/// by itself.
///
/// If the server refuses to start, this asserts that the error advises moving the Raft directory
/// aside. It then moves the directory, starts the server again, and returns false.
async fn restart_and_repair(cluster: &mut TestCluster, target: usize) -> bool {
    let server = &mut cluster.servers[target];
    let log_length = server.log().len();
    // Use the HTTP client directly: the server may exit at any moment, and `Server::leader` would
    // then panic.
    let http = server.http();
    server.start();
    let mut exited = false;
    wait_until(async || {
        exited = server.has_exited();
        if exited {
            return true;
        }
        let leader = http.get::<String>("/v1/status/leader").await;
        leader.is_ok_and(|address| !address.is_empty())
    })
    .await;

    if exited {
        let output = server.log().split_off(log_length);
        let raft = server.directory.0.join("data/raft");
        let repair = format!("move {}", raft.display());
        // The errors word this advice in two ways.
        let advises_repair = output.replace("move the directory ", "move ").contains(&repair);
        assert!(advises_repair && output.contains("start again"), "{output}");
        // The log's length makes the name unique if the same server is repaired twice.
        fs::rename(&raft, server.directory.0.join(format!("moved-{log_length}"))).unwrap();
        server.start();
    }
    cluster.wait_for_leader().await;
    !exited
}

/// Flips a bit in each occurrence of `text` in a file.
fn flip(path: &Path, text: &str) {
    let mut bytes = fs::read(path).unwrap();
    let positions: Vec<_> = bytes
        .windows(text.len())
        .enumerate()
        .filter(|(_, window)| *window == text.as_bytes())
        .map(|(position, _)| position)
        .collect();
    assert!(!positions.is_empty(), "{text} is not in {}", path.display());
    for position in positions {
        bytes[position] ^= 4;
    }
    fs::write(path, bytes).unwrap();
}

/// Removes `removed_bytes` from the end of a file.
fn truncate(path: &Path, removed_bytes: u64) {
    let file = File::options().write(true).open(path).unwrap();
    let length = file.metadata().unwrap().len();
    file.set_len(length - removed_bytes).unwrap();
}

/// Starts three servers that take a snapshot every `threshold` Raft entries.
async fn cluster_with_snapshot_threshold(threshold: u32) -> TestCluster {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        let threshold = format!("-hcl=raft_snapshot_threshold = {threshold}");
        let flags = ["-bootstrap-expect=3", &threshold, "-hcl=raft_trailing_logs = 10"];
        cluster.add(number, &flags);
    }
    cluster.wait_for_leader().await;
    cluster
}

#[tokio::test]
async fn corrupt_or_truncated_log_is_rejected_or_recovered() {
    let mut cluster = TestCluster::start(3).await;
    let load = Load::start(&cluster).await;
    for damage in ["flipped", "cut"] {
        load.wait_for_progress(&[0, 1, 2]).await;
        let leader = cluster.wait_for_leader().await;
        let target = (leader + 1) % 3;
        let log = cluster.servers[target].directory.0.join("data/raft/segments/0000000001.log");
        wait_until(async || log.exists()).await;

        cluster.servers[target].kill();
        match damage {
            // `node-steady` is the name of the first node that `Load` registered, so it is in the
            // Raft log.
            "flipped" => flip(&log, "node-steady"),
            // The first batch of entries starts at offset 8,192. Keeping 8,200 bytes leaves the
            // segment's header and only the first bytes of that batch.
            _ => truncate(&log, fs::metadata(&log).unwrap().len() - 8_200),
        }

        let recovered = restart_and_repair(&mut cluster, target).await;
        assert!(!recovered, "the log was {damage}, which must be detected");
    }
    load.wait_for_progress(&[0, 1, 2]).await;
    cluster.wait_for_voters(&["s1", "s2", "s3"]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn half_written_snapshot_is_skipped_or_rejected() {
    let mut cluster = cluster_with_snapshot_threshold(50).await;
    let load = Load::start(&cluster).await;
    let leader = cluster.wait_for_leader().await;
    let target = (leader + 1) % 3;
    wait_until(async || newest_snapshot(&cluster.servers[target]).is_some()).await;
    cluster.servers[target].kill();
    let directory = cluster.servers[target].directory.0.join("data/raft/snapshots");

    // Simulate a crash in the middle of writing a snapshot. `hrldsnap` is the magic bytes with
    // which a snapshot file starts.
    let unfinished = directory.join("7.partial");
    fs::write(&unfinished, "hrldsnap and no more").unwrap();
    assert!(restart_and_repair(&mut cluster, target).await, "a partial snapshot is ignored");
    assert!(!unfinished.exists());
    load.wait_for_progress(&[0, 1, 2]).await;

    // Now truncate a finished snapshot. The server may either recover or refuse to start.
    cluster.servers[target].kill();
    let newest = newest_snapshot(&cluster.servers[target]).unwrap();
    let mut files = fs::read_dir(&directory).unwrap().map(|file| file.unwrap().path());
    let is_newest = |path: &PathBuf| path_as_str(path).ends_with(&format!("-{newest}.snapshot"));
    truncate(&files.find(is_newest).unwrap(), 100);
    restart_and_repair(&mut cluster, target).await;
    load.wait_for_progress(&[0, 1, 2]).await;
    load.finish(&cluster).await;
}

#[tokio::test]
async fn snapshot_is_retried_after_running_out_of_file_descriptors() {
    let cluster = cluster_with_snapshot_threshold(50).await;
    let leader_index = cluster.wait_for_leader().await;
    let leader = &cluster.servers[leader_index];
    let follower = &cluster.servers[(leader_index + 1) % 3];
    // This closure keeps writing to the leader until `condition` holds. Every 50 writes trigger a
    // snapshot.
    let write_until = async |condition: &dyn Fn() -> bool| {
        wait_until(async || {
            for _ in 0..10 {
                drop(leader.put("/v1/kv/k", &json!(rand::random::<u64>())).await);
            }
            condition()
        })
        .await;
    };
    // Once the follower has a snapshot, the leader has opened all its connections to it. Those
    // connections keep working when the follower can open no more files.
    write_until(&|| newest_snapshot(follower).is_some()).await;

    let process = Pid::from_raw(follower.process_id().cast_signed());
    let maximum = getrlimit(Resource::Nofile).maximum;
    let set_file_limit = |current| {
        prlimit(process, Resource::Nofile, Rlimit { current, maximum }).unwrap();
    };
    // With a limit of 0, the follower's next snapshot fails. Wait for either reaction, and then
    // assert that Raft has not stopped.
    set_file_limit(Some(0));
    let failures = ["a snapshot has failed", "Raft has stopped"];
    write_until(&|| failures.iter().any(|message| follower.log().contains(message))).await;
    set_file_limit(maximum);
    assert!(!follower.log().contains("Raft has stopped"));

    let old_snapshot = newest_snapshot(follower);
    write_until(&|| newest_snapshot(follower) > old_snapshot).await;
    assert!(follower.metric("herald_raft_snapshot_failures_total").await > Some(0));

    // Losing all snapshots does not stop the server either.
    let directory = follower.directory.0.join("data/raft/snapshots");
    fs::rename(&directory, directory.with_extension("lost")).unwrap();
    write_until(&|| newest_snapshot(follower).is_some()).await;
    cluster.wait_for_same_catalog().await;
}
