//! `herald demo -cluster`.

use std::net::SocketAddr;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;

use herald_testkit::Directory;

use super::{PROCESS_TIMEOUT, command, program, signal};
use crate::support::eventually;
use crate::support::http::get;

#[tokio::test]
async fn demo_cluster_shows_who_calls_a_service_that_is_down_and_leaves_no_files() {
    let directory = Directory::new();
    let mut demo = command(program(), &["demo", "-cluster"]);
    let mut child = demo.env("TMPDIR", &directory.0).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let address: SocketAddr = loop {
        let line = timeout(PROCESS_TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
        if let Some(url) = line.strip_prefix("Console: http://") {
            break url.trim_end_matches("/ui/").parse().unwrap();
        }
    };

    assert_eq!(get(address, "/ui/").await.status, 200);
    let overview = get(address, "/v1/internal/ui/overview").await.json();
    assert_eq!(overview["Headline"], "payments is down");
    assert_eq!(overview["Voters"]["All"], 3);
    eventually(async || {
        let graph = get(address, "/v1/dns/callers?graph&service=payments").await.json();
        graph["Agents"] == 4 && graph["Edges"][0]["From"] == "orders"
    })
    .await;

    signal(child.id().unwrap(), "INT");
    assert!(timeout(PROCESS_TIMEOUT, child.wait()).await.unwrap().unwrap().success());
    assert_eq!(std::fs::read_dir(&directory.0).unwrap().count(), 0);
}
