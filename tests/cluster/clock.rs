//! Servers whose wall clock jumps.

use std::path::Path;

use serde_json::{Value, json};

use herald_runtime::clock;

use crate::support::cluster::{Server, TestCluster, wait_until};
use crate::support::load::Load;

/// The library that fakes a program's wall clock.
const LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

const SECONDS_PER_HOUR: i64 = 3_600;

/// Starts an agent whose wall clock follows [`set_clock_offset`].
pub(crate) fn start_with_fake_clock(server: &mut Server) {
    assert!(Path::new(LIBRARY).exists(), "apt-get install faketime");
    set_clock_offset(server, "+0");
    let offset_file = server.directory.0.join("clock").display().to_string();
    // Read the offset from the file on every call, and fake neither the monotonic clock nor file
    // times.
    let variables = [
        ("LD_PRELOAD", LIBRARY),
        ("FAKETIME_TIMESTAMP_FILE", &offset_file),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("DONT_FAKE_MONOTONIC", "1"),
        ("NO_FAKE_STAT", "1"),
    ];
    server.env = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    server.start();
}

/// Sets the offset of a server's wall clock to `seconds`, such as `+86400`. This takes effect even
/// while the server is running.
pub(crate) fn set_clock_offset(server: &Server, seconds: &str) {
    // Replace the file atomically, because the library reads it whenever the server reads the time.
    let written = server.directory.write("clock.new", seconds);
    std::fs::rename(written, server.directory.0.join("clock")).unwrap();
}

/// Returns the offset of a server's clock, in hours.
async fn clock_offset_hours(server: &Server) -> i64 {
    let host = server.get("/v1/agent/host").await.unwrap();
    let epoch_nanos = host["CollectionTime"].as_u64().expect("the host info has a time");
    let server_seconds = std::time::Duration::from_nanos(epoch_nanos).as_secs();
    let real_seconds = clock::since_epoch().as_secs();
    let offset_seconds = server_seconds.cast_signed() - real_seconds.cast_signed();
    // Round to the nearest hour.
    (offset_seconds + SECONDS_PER_HOUR / 2).div_euclid(SECONDS_PER_HOUR)
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn wall_clock_jumps_have_no_effect() {
    let mut cluster = TestCluster::empty();
    for number in 1..=3 {
        let name = format!("s{number}");
        let mut server = cluster.prepare(&name, number, &["-bootstrap-expect=3"]);
        start_with_fake_clock(&mut server);
        cluster.servers.push(server);
    }
    let leader = cluster.wait_for_leader().await;

    // Set each TTL check to passing once, without renewing it. Its TTL is one hour, but a clock
    // jump of a day must not expire it.
    for server in &cluster.servers {
        let name = format!("ttl-{}", server.name);
        let body = json!({"Name": name, "Port": 80, "Check": {"TTL": "1h"}});
        server.put("/v1/agent/service/register", &body).await.unwrap();
        let pass = format!("/v1/agent/check/pass/service:{name}");
        server.put(&pass, &Value::Null).await.unwrap();
        cluster.wait_for_addresses(&name, &[server.ip]).await;
    }

    // `Load` writes and reads in the background, and checks in `finish` that nothing was lost.
    // `wait_for_progress` waits until the servers at the given positions in `cluster.servers` have
    // acknowledged more writes.
    let load = Load::start(&cluster).await;
    let term = cluster.servers[leader].metric("herald_raft_term").await;
    for index in [leader, (leader + 1) % 3] {
        let server = &cluster.servers[index];
        for (jump, hours) in [("+86400", 24), ("-86400", -24), ("+0", 0)] {
            set_clock_offset(server, jump);
            wait_until(async || clock_offset_hours(server).await == hours).await;
            load.wait_for_progress(&[0, 1, 2]).await;
            for server in &cluster.servers {
                cluster.wait_for_addresses(&format!("ttl-{}", server.name), &[server.ip]).await;
            }
        }
    }

    // Each election raises the Raft term. A slow machine may cause an election or two, but the six
    // jumps must not cause one each.
    let new_term = cluster.servers[leader].metric("herald_raft_term").await;
    assert!(new_term <= term.map(|term| term + 2), "{new_term:?} after {term:?}");
    load.finish(&cluster).await;
}
