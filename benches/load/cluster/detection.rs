//! How soon gossip declares a killed agent failed, in pools of three herald agents and of three
//! serf agents. The times are read from the survivors' logs.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use itertools::Itertools;

use herald_runtime::clock::monotonic;

use crate::agent::{Agent, Launch};
use crate::bench::{Bench, Program, require};
use crate::daemon::Daemon;
use crate::rounds::side_by_side;
use crate::table::Table;
use crate::time::retry;

/// The index of `a3` in [`Pool::agents`].
const VICTIM: usize = 2;
/// The indexes of `a1` and `a2` in [`Pool::agents`].
const SURVIVORS: [usize; 2] = [0, 1];

/// A gossip pool of the agents `a1`, `a2` and `a3`. The measurement kills `a3`.
struct Pool {
    name: &'static str,
    agents: Vec<Daemon>,
    /// What a survivor logs when `a3` joins.
    joined: &'static str,
    /// What a survivor logs when `a3` has failed.
    failed: &'static str,
}

pub(super) async fn run(bench: &Bench, kills: usize) -> Result<()> {
    let mut pools = Vec::new();
    for program in bench.builds() {
        pools.push(Pool::herald(bench, program)?);
    }
    // A smoke run requires serf. Any other run goes on without it.
    let package = "serf";
    match require("serf", package) {
        Ok(()) => pools.push(Pool::serf(bench)?),
        Err(error) if bench.smoke => return Err(error),
        Err(error) => eprintln!("warning: {error}"),
    }

    for pool in &pools {
        // Wait until both survivors have logged the join of `a3` at least once.
        pool.wait_for(pool.joined, [0, 0]).await?;
    }
    let results = side_by_side(kills, &mut pools, async |pool, _| pool.kill_victim().await).await?;

    let title = format!("{kills} kills among three agents: median (range)");
    let mut table = Table::new(title, pools.iter().map(|pool| pool.name));
    let titles = ["time until one survivor logs the failure", "time until both log it"];
    for (index, title) in titles.into_iter().enumerate() {
        let cells = results.iter().map(|samples| samples.median_and_range(|times| times[index]));
        table.row(title, cells);
    }
    table.print();
    Ok(())
}

impl Pool {
    /// Starts a server and two client agents, with a log level that shows joins and failures.
    fn herald(bench: &Bench, program: &Program) -> Result<Self> {
        let launch = Launch::new("a1", &["-log-level=info", "-server", "-bootstrap"]);
        let first = Agent::spawn(bench, program, launch)?;
        let flags = ["-log-level=info", &format!("-retry-join={}", first.ip)];
        let mut agents = vec![first.daemon];
        for name in ["a2", "a3"] {
            agents.push(Agent::spawn(bench, program, Launch::new(name, &flags))?.daemon);
        }
        Ok(Self {
            name: program.name,
            agents,
            joined: "member joined: a3 ",
            failed: "member failed: a3 ",
        })
    }

    fn serf(bench: &Bench) -> Result<Self> {
        let ips = [(); 3].map(|()| bench.new_address());
        let mut agents = Vec::new();
        for (number, ip) in (1..).zip(ips) {
            let mut command =
                format!("serf agent -node=a{number} -bind={ip}:8301 -rpc-addr={ip}:7373");
            if number > 1 {
                command = format!("{command} -retry-join={}:8301 -retry-interval=1s", ips[0]);
            }
            agents.push(Daemon::spawn(bench, command.split(' ').map_into().collect())?);
        }
        Ok(Self {
            name: "serf",
            agents,
            joined: "EventMemberJoin: a3",
            failed: "EventMemberFailed: a3",
        })
    }

    /// Kills `a3` and restarts it. Returns how long each of the two survivors took to log the
    /// failure, shortest first.
    async fn kill_victim(&mut self) -> Result<Vec<Duration>> {
        // Wait until gossip has spread the previous join. The random part keeps the kills from
        // being synchronized with gossip's periodic probes.
        tokio::time::sleep(Duration::from_secs_f64(2.0 + rand::random::<f64>())).await;

        let failures = self.count(self.failed);
        self.agents[VICTIM].process.kill()?;
        let times = self.wait_for(self.failed, failures).await?;

        let joins = self.count(self.joined);
        self.agents[VICTIM].process.restart()?;
        self.wait_for(self.joined, joins).await?;
        Ok(times)
    }

    /// Counts `message` in the log of each survivor.
    fn count(&self, message: &str) -> [usize; 2] {
        SURVIVORS.map(|index| self.agents[index].process.log().matches(message).count())
    }

    /// Waits until each survivor has logged `message` more often than its count in `before`.
    /// Returns how long each survivor took, shortest first.
    async fn wait_for(&self, message: &str, before: [usize; 2]) -> Result<Vec<Duration>> {
        let start = monotonic();
        // `before` has two entries, so `zip` leaves out the victim, which is the last agent.
        let waits = self.agents.iter().zip(before).map(|(agent, before)| {
            retry(Duration::from_secs(90), Duration::from_millis(10), async move || {
                let count = agent.process.log().matches(message).count();
                ensure!(count > before, "{} has not logged {message:?}", self.name);
                Ok(start.elapsed())
            })
        });
        Ok(try_join_all(waits).await?.into_iter().sorted().collect())
    }
}
