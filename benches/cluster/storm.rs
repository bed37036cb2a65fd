//! Measures how long client agents that are started at once take until all are in DNS on all servers,
//! and every agent knows all others.

use std::time::Duration;

use anyhow::Result;
use herald::clock::monotonic;

use super::disk::Place;
use super::figures::{Table, median_and_longest};
use super::servers::{Cluster, Kind, Server};

/// A round is given up after this time, and counts with it.
const LIMIT: Duration = Duration::from_secs(60);
/// Time between two polls of one agent's members.
const POLL: Duration = Duration::from_millis(200);

pub(crate) async fn measure(
    rounds: usize,
    agents: usize,
    kinds: &[Kind<'_>],
    place: &Place,
) -> Result<()> {
    let mut times = vec![Vec::new(); kinds.len()];
    for round in 1..=rounds {
        for (kind, times) in kinds.iter().zip(&mut times) {
            let cluster = Cluster::start(kind, 1, place).await?;
            let begin = monotonic();
            let clients = start_clients(&cluster, kind, agents, place)?;
            let left = LIMIT.saturating_sub(begin.elapsed());
            if let Ok(known) = tokio::time::timeout(left, until_known(&cluster, &clients)).await {
                known?;
            }
            let time = begin.elapsed().min(LIMIT);
            eprintln!("round {round}, {}: {time:.1?}", kind.title);
            times.push(time);
            Server::kill_all(clients);
        }
    }
    let mut table = Table::of_kinds(&format!("{agents} agents at once, {rounds} rounds"), kinds);
    let cells = times.iter().map(|times| median_and_longest(times));
    table.row_with_bar("in DNS and known to all: median, longest", cells, "<= 25 s");
    let given_up = |times: &Vec<_>| times.iter().filter(|it| **it == LIMIT).count().to_string();
    let title = format!("rounds given up after {} s", LIMIT.as_secs());
    table.row_with_bar(&title, times.iter().map(given_up), "");
    table.print()
}

/// Starts client agents, each with a service of its name.
pub(crate) fn start_clients(
    cluster: &Cluster,
    kind: &Kind<'_>,
    count: usize,
    place: &Place,
) -> Result<Vec<Server>> {
    let start = |number| cluster.client(kind, number, &[Cluster::client_name(number)], place);
    (0..count).map(start).collect()
}

/// Waits until all servers answer the service of each client, and each agent has seen all alive.
pub(crate) async fn until_known(cluster: &Cluster, clients: &[Server]) -> Result<()> {
    for client in clients {
        cluster.all_know(&client.name).await?;
    }
    let all = cluster.servers.len() + clients.len();
    for agent in cluster.servers.iter().chain(clients) {
        while alive_members(agent).await < all {
            tokio::time::sleep(POLL).await;
        }
    }
    Ok(())
}

async fn alive_members(agent: &Server) -> usize {
    let members = agent.get("/v1/agent/members").await.unwrap_or_default();
    let members = members.as_array().into_iter().flatten();
    members.filter(|member| member["Status"] == 1).count()
}
