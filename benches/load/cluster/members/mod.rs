//! Joins one server and one client agent to a large pool of scripted gossip members. Measures the
//! join, the steady state, a restart of the server, and many failures and leaves at once.

mod pool;
mod state;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{interval, sleep, timeout};

use herald_gossip::swim::SwimState;
use herald_runtime::clock::monotonic;

use self::pool::{ScriptedPool, exchange_size};
use self::state::member_name;
use super::{MEMBER_ALIVE, client_name};
use crate::agent::{Agent, Launch};
use crate::bench::{Bench, full_or_smoke};
use crate::stats::percent_of_core;
use crate::table::Table;
use crate::time::{retry, scaled};

const RUN_TIMEOUT: Duration = Duration::from_secs(120);
const STEP_TIMEOUT: Duration = Duration::from_secs(45);
/// Each poll reads megabytes of JSON, so faster polling would slow the agents down.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CHURN_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Scripted members; a tenth of them fail, and another tenth leave
    #[arg(long, default_value_t = full_or_smoke(10_000, 20))]
    #[arg(value_parser = clap::value_parser!(u16).range(10..=65_000))]
    members: u16,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let pool = ScriptedPool::start(options.members)?;
    let launch = Launch::new("s1", &["-server", "-bootstrap"]);
    let server = Agent::start_single(bench, &bench.herald, launch).await?;
    let client = Agent::spawn(bench, &bench.herald, Launch::new(&client_name(0), &[]))?;
    client.daemon.wait_until(async || client.get("/v1/agent/members").await).await?;

    let members = usize::from(options.members);
    let table = Table::new(format!("{members} scripted members"), ["server", "client agent"]);
    let mut scenario = Scenario { pool, members, server, client, table };
    let result = timeout(scaled(RUN_TIMEOUT), Box::pin(scenario.measure())).await;
    // After a failure, the rows show how far the run got.
    scenario.table.print();
    result.context("the run has timed out").flatten().with_context(|| {
        let [server, client] = scenario.agents().map(|agent| agent.daemon.log_tail());
        format!("--- server\n{server}\n--- client agent\n{client}")
    })
}

struct Scenario {
    pool: ScriptedPool,
    /// The number of scripted members, whatever their state.
    members: usize,
    server: Agent,
    client: Agent,
    table: Table,
}

impl Scenario {
    async fn measure(&mut self) -> Result<()> {
        let before = self.join().await?;
        self.measure_usage().await?;
        self.restart_server().await?;
        let after = self.fail_and_leave().await?;

        // The index reveals even a failure that began and ended between two polls.
        let survivors = (2 * self.group_size()..self.members).map(member_name);
        for node in survivors.chain([self.client.name.clone()]) {
            ensure!(after.get(&node) == before.get(&node), "the health of {node} has changed");
        }
        let counts = self.pool.accusation_counts();
        self.table.row("refuted suspicions, from either agent", [counts.suspect]).target("0");
        ensure!(counts.dead == 0, "{} live members were declared dead", counts.dead);
        Ok(())
    }

    async fn join(&mut self) -> Result<Checks> {
        let total = self.members + 2;
        let start = monotonic();
        let server_time = join_through(&self.server, self.pool.address(), total - 1).await?;
        // A new cluster holds this read for 15 s, because scripted members never register.
        self.wait_for_checks(total - 1, 0).await?;
        let catalog_time = elapsed(start);
        let client_time = join_through(&self.client, gossip_address(&self.server), total).await?;
        self.table.row("time from the join until all are listed", [server_time, client_time]);
        self.table.row("… until all are passing in the catalog", [catalog_time]);

        let mut sizes = Vec::new();
        for agent in self.agents() {
            wait_for_alive(agent, total).await?;
            let size = exchange_size(gossip_address(agent)).await?;
            ensure!(size.nodes == total, "{} sends {} of {total} nodes", agent.name, size.nodes);
            sizes.push(format!("{} KiB ({} KiB)", size.wire_bytes >> 10, size.plain_bytes >> 10));
        }
        self.table.row("state exchange, one way (uncompressed)", sizes);
        self.wait_for_checks(total, 0).await
    }

    async fn measure_usage(&mut self) -> Result<()> {
        let idle = async {
            // Even in a smoke run, the server needs 500 ms to persist its members for the restart.
            sleep(Duration::from_millis(full_or_smoke(15_000, 700))).await;
            Ok(())
        };
        let cells = self.usage_during(idle).await?;
        self.table.row("idle: CPU as a share of a core, RSS", cells);

        let churn = async {
            let mut ticks = interval(CHURN_INTERVAL);
            for number in (0..self.members).cycle().take(full_or_smoke(100, 3)) {
                self.pool.change_tags(number, &self.agents().map(gossip_address)).await?;
                ticks.tick().await;
            }
            Ok(())
        };
        let cells = self.usage_during(churn).await?;
        self.table.row("… while 10 members per second change their tags", cells);
        Ok(())
    }

    async fn usage_during(&self, load: impl Future<Output = Result<()>>) -> Result<Vec<String>> {
        let start = monotonic();
        let cpu_times = self.agents().map(|agent| agent.daemon.cpu_time());
        load.await?;
        let mut cells = Vec::new();
        for (agent, before) in self.agents().into_iter().zip(cpu_times) {
            let cpu = agent.daemon.cpu_time()?.saturating_sub(before?);
            let percent = percent_of_core(cpu, start.elapsed());
            cells.push(format!("{percent:.2} %, {} MiB", agent.daemon.resident_bytes()? >> 20));
        }
        Ok(cells)
    }

    /// Kills and restarts the server, which must rejoin through the members that it has persisted.
    async fn restart_server(&mut self) -> Result<()> {
        let start = monotonic();
        self.server.daemon.process.restart()?;
        wait_for_alive(&self.server, self.members + 2).await?;
        self.wait_for_checks(self.members + 2, 0).await?;
        self.table.row("time from a restart until all are listed and passing", [elapsed(start)]);
        Ok(())
    }

    async fn fail_and_leave(&mut self) -> Result<Checks> {
        let group = self.group_size();
        let addresses = self.agents().map(gossip_address);

        let start = monotonic();
        self.pool.stop_members(0..group, SwimState::Dead, &addresses).await?;
        self.wait_for_checks(self.members + 2 - group, group).await?;
        self.table.row(format!("time until {group} failed members are critical"), [elapsed(start)]);

        let start = monotonic();
        let alive = self.members + 2 - 2 * group;
        self.pool.stop_members(group..2 * group, SwimState::Left, &addresses).await?;
        let checks = self.wait_for_checks(alive, group).await?;
        self.table.row(format!("time until {group} that left are removed"), [elapsed(start)]);

        for agent in self.agents() {
            wait_for_alive(agent, alive).await?;
        }
        Ok(checks)
    }

    /// Waits until the catalog has exactly these numbers of checks, all of which are `serfHealth`.
    async fn wait_for_checks(&self, passing: usize, critical: usize) -> Result<Checks> {
        let has_converged = async || {
            let checks: Vec<Check> = read_list(&self.server, "/v1/health/state/any").await?;
            for (status, expected) in [("passing", passing), ("critical", critical)] {
                let actual = checks.iter().filter(|check| check.status == status).count();
                ensure!(actual == expected, "{actual} checks are {status}, not {expected}");
            }
            Ok(checks)
        };
        let checks = retry(STEP_TIMEOUT, POLL_INTERVAL, has_converged).await?;
        Ok(checks.into_iter().map(|check| (check.node, check.modify_index)).collect())
    }

    /// Returns how many members fail, which is also how many leave.
    fn group_size(&self) -> usize {
        self.members / 10
    }

    fn agents(&self) -> [&Agent; 2] {
        [&self.server, &self.client]
    }
}

/// The index at which each node's `serfHealth` check last changed.
type Checks = BTreeMap<String, u64>;

/// Only the fields that are needed, so that polling stays cheap.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    node: String,
    status: String,
    modify_index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedMember {
    status: u64,
}

/// Joins `agent` to `peer`, and returns the time until it lists `expected` members.
async fn join_through(agent: &Agent, peer: SocketAddr, expected: usize) -> Result<String> {
    let start = monotonic();
    agent.connect().await?.put(&format!("/v1/agent/join/{peer}"), String::new()).await?;
    wait_for_alive(agent, expected).await?;
    Ok(elapsed(start))
}

async fn wait_for_alive(agent: &Agent, expected: usize) -> Result<()> {
    let has_converged = async || {
        let members: Vec<ListedMember> = read_list(agent, "/v1/agent/members").await?;
        let alive = members.iter().filter(|member| member.status == MEMBER_ALIVE).count();
        ensure!(alive == expected, "{} lists {alive} live members, not {expected}", agent.name);
        Ok(())
    };
    retry(STEP_TIMEOUT, POLL_INTERVAL, has_converged).await
}

async fn read_list<T: DeserializeOwned>(agent: &Agent, path: &str) -> Result<Vec<T>> {
    let response = agent.connect().await?.get(path).await?;
    Ok(serde_json::from_slice(response.body())?)
}

fn gossip_address(agent: &Agent) -> SocketAddr {
    SocketAddr::from((agent.ip, 8301))
}

fn elapsed(start: Instant) -> String {
    format!("{:.2?}", start.elapsed())
}
