//! How soon a change shows at one agent that watches very many names. Earlier builds cannot hold
//! that many, so they are not measured.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use herald_runtime::clock::monotonic;

use super::{has_address, instance, watch};
use crate::agent::wait_until_idle;
use crate::bench::{Bench, full_or_smoke};
use crate::cluster::Cluster;
use crate::table::Table;
use crate::time::{CONVERGENCE, retry};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) async fn run(bench: &Bench) -> Result<()> {
    let count = full_or_smoke(20_000, 10);
    let name = |number: usize| format!("many-{number}");
    let mut cluster = Cluster::start(bench, &bench.herald, 1).await?;
    cluster.join_clients(bench, &bench.herald, 1).await?;
    let server = cluster.leader().await?;
    let agent = &cluster.clients[0];

    server.register_all(count, |number| instance(&name(number), number)).await?;
    for number in 0..count {
        watch(&cluster.clients, &name(number)).await?;
    }
    wait_until_idle(&cluster.servers).await?;

    // One change follows the other for over a minute, so that some meet the agent's periodic work.
    let mut delays = Vec::new();
    for number in (0..count).step_by(5) {
        let mut body = instance(&name(number), number);
        body["Check"]["Status"] = json!("critical");
        server.register(body.to_string()).await?;
        let committed = monotonic();
        let has_left = async || {
            ensure!(!has_address(agent, &name(number)).await?, "the instance is still answered");
            Ok(())
        };
        retry(CONVERGENCE, POLL_INTERVAL, has_left).await?;
        delays.push(committed.elapsed());
    }

    delays.sort_unstable();
    let mut table = Table::new(format!("one agent with {count} names"), [bench.herald.name]);
    let title = format!("until a change shows, median of {}", delays.len());
    table.row(title, [format!("{:.1?}", delays[delays.len() / 2])]);
    table.row("… longest", [format!("{:.1?}", delays[delays.len() - 1])]).target("<= 100 ms");
    table.row("the agent's memory, MB", [agent.daemon.private_bytes()? / 1_000_000]);
    table.print();
    Ok(())
}
