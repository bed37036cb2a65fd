//! The findings of `herald doctor`, each with a real cause, and the archive of `herald debug`.
//! Backups and disk space are tested with their features, and the resolver in
//! `tests/e2e/test_operator.py`.

use std::io::Read as _;

use serde_json::json;

use super::*;
use crate::acl::{ROOT, acl_flag};
use crate::cli::{command, finish, program};
use crate::cluster::clock::{set_clock_offset, start_with_fake_clock};
use crate::support::cluster::{SLOW_SUSPICION, TestCluster};
use crate::support::network::{Network, Partition};

/// Waits until `agent` reports a finding of the doctor's check `check` with this status, and with a
/// text that contains `text`.
async fn wait_for_finding(agent: &Server, check: &str, status: &str, text: &str) {
    wait_until(async || {
        let findings = agent.get("/v1/agent/diagnosis").await.unwrap_or(json!([]));
        for finding in findings.as_array().unwrap() {
            // Exactly the findings that report a problem have a fix.
            assert_eq!(finding["Status"] == "ok", finding["Fix"].is_null(), "{finding}");
            if finding["Check"] == check
                && finding["Status"] == status
                && finding["Text"].as_str().unwrap().contains(text)
            {
                return true;
            }
        }
        false
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn closed_ports_are_found_for_each_transport() {
    let network = Network::new("doctor", 2);
    let cluster = network.cluster_with(1, &[SLOW_SUSPICION]).await;
    let client = network.start(2, &[SLOW_SUSPICION.to_owned()]);

    for (check, protocol, port) in [
        ("gossip over UDP", "udp", "8301"),
        ("gossip over TCP", "tcp", "8301"),
        ("server port", "tcp", "8300"),
    ] {
        wait_for_finding(&client, check, "ok", "1 of 1").await;

        // The machine at position 0 runs the server.
        network.partition(0, Partition::Port(protocol, port));
        let address = format!("{}:{port}", cluster.servers[0].ip);
        wait_for_finding(&client, check, "failure", &address).await;
        network.heal(0);
    }
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn skewed_clock_and_expiring_certificate_are_found() {
    let mut cluster = TestCluster::empty();
    let tls = r#"-hcl=ports { https = 8501 } tls { https { cert_file = "dc1-server-consul-0.pem" key_file = "dc1-server-consul-0-key.pem" } }"#;
    let mut server = cluster.prepare("s1", 1, &["-bootstrap", tls]);
    for arguments in
        [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-server", "-days=20"]]
    {
        let mut create = command(program(), arguments);
        create.current_dir(&server.directory.0);
        assert_eq!(finish(create).await.code, 0);
    }
    start_with_fake_clock(&mut server);
    cluster.servers.push(server);
    let server = &cluster.servers[0];
    let client = cluster.client("c1", 9);

    wait_for_finding(&client, "clock", "ok", "within a second").await;
    set_clock_offset(server, "-60");
    wait_for_finding(&client, "clock", "warning", "s1 is 60 s behind this host").await;

    for (offset, status, text) in [
        // The certificate is valid for 20 days, of which 19 whole days are left.
        ("+0", "ok", "19 more days"),
        ("+10d", "warning", "within 10 days"),
        ("+21d", "failure", "has expired"),
    ] {
        set_clock_offset(server, offset);
        wait_for_finding(server, "certificate for https", status, text).await;
    }
}

#[tokio::test]
#[ignore = "needs strace"]
async fn slow_disk_and_few_descriptors_are_found() {
    let mut server = TestCluster::empty().prepare("s1", 1, &["-bootstrap"]);
    // Allow only 1,024 file descriptors, and delay each sync by 40 ms. With `-D`, strace is not the
    // server's parent, so the process that the test starts is the server itself.
    let wrapper = "prlimit --nofile=1024 strace -D -f --seccomp-bpf -o /dev/null -e trace=fdatasync -e inject=fdatasync:delay_exit=40ms";
    server.wrapper = wrapper.split(' ').map(str::to_owned).collect();
    server.start();
    wait_for_finding(&server, "fsync", "warning", "a sync takes ").await;
    wait_for_finding(&server, "file descriptors", "warning", " of 1024 ").await;
}

#[tokio::test]
async fn number_and_health_of_voters_are_judged() {
    let mut cluster = TestCluster::start(3).await;
    wait_for_finding(&cluster.servers[0], "voters", "ok", "3 voters, of which 1 may fail").await;
    wait_for_finding(&cluster.servers[0], "backup", "warning", "no server saves snapshots").await;

    cluster.servers[2].kill();
    wait_for_finding(
        &cluster.servers[0],
        "voters",
        "warning",
        "s3: it has failed; 0 more may fail",
    )
    .await;

    wait_until(async || cli(&cluster.servers[0], "force-leave s3").await.code == 0).await;
    wait_for_output(
        &cluster.servers[0],
        "doctor",
        "Fix: add a server, so that their number is odd",
    )
    .await;

    cluster.servers[1].kill();
    wait_for_finding(&cluster.servers[0], "voters", "failure", "no leader").await;
}

#[tokio::test]
async fn default_setup_falls_short_of_the_production_checklist() {
    let open = TestCluster::start(1).await;
    let server = &open.servers[0];
    wait_for_finding(server, "cluster", "warning", "it is open").await;
    wait_for_finding(server, "ACLs", "warning", "without a token").await;
    wait_for_finding(server, "systemd", "info", "does not supervise").await;

    let address = SocketAddr::from((server.client, 8500));
    let path = "/v1/agent/metrics?format=prometheus";
    request(address, "GET", path, &[], "").await;
    wait_for_finding(server, "monitoring", "info", "has not scraped").await;
    request(address, "GET", path, &[("X-Prometheus-Scrape-Timeout-Seconds", "10")], "").await;
    wait_for_finding(server, "monitoring", "ok", "scrapes this agent").await;
}

#[tokio::test]
async fn closed_cluster_with_acls_meets_those_items_of_the_production_checklist() {
    let closed = crate::tls::closed::create(&["-bootstrap", &acl_flag("")]).await;
    for text in ["it is closed", "they deny by default"] {
        wait_for_output(&closed.servers[0], &format!("doctor -token={ROOT}"), text).await;
    }
}

#[tokio::test]
async fn debug_archive_has_no_secrets() {
    const GOSSIP_KEY: &str = "c2l4dGVlbiBieXRlIGtleQ==";
    let cluster =
        TestCluster::start_with(1, &[&acl_flag(""), &format!("-encrypt={GOSSIP_KEY}")]).await;
    let server = &cluster.servers[0];
    let write = async || cli(server, &format!("kv put -token={ROOT} a hunter2")).await.code == 0;
    wait_until(write).await;

    let output = file(server, "report");
    let line = format!("debug -token={ROOT} -duration=1s -interval=1s -output={output}");
    // Use the token and the secret value while `debug` captures logs and metrics.
    let traffic = async {
        for _ in 0..20 {
            call(server, &format!("PUT /v1/kv/a?token={ROOT}"), "hunter2").await;
            cli(server, &format!("acl token read -self -token={ROOT}")).await;
        }
    };
    let (saved, ()) = tokio::join!(succeeds(server, &line), traffic);
    assert_eq!(saved, format!("Saved debug archive: {output}.tar.gz\n"));
    fails(server, &line, "exists already").await;

    let mut bytes = Vec::new();
    let archive = std::fs::File::open(format!("{output}.tar.gz")).unwrap();
    flate2::read::GzDecoder::new(archive).read_to_end(&mut bytes).unwrap();
    let content = String::from_utf8_lossy(&bytes);
    for expected in [
        "/herald.log",
        "1000ms/metrics.txt",
        "herald_kv_entries 1",
        "DebugConfig",
        "gossip over UDP",
    ] {
        assert!(content.contains(expected), "{expected}");
    }
    for secret in [ROOT, GOSSIP_KEY, "hunter2"] {
        assert!(!content.contains(secret), "{secret}");
    }
}
