//! The cost of ACLs: CPU per request with and without tokens, instructions per DNS query, and the
//! time until a deleted token is refused. With `--before`, also compares the first two with that build.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use itertools::chain;
use serde_json::json;

use herald_dns_client::Question;
use herald_runtime::clock::monotonic;

use super::Cluster;
use crate::agent::{Agent, Launch, connect, registration, wait_until_idle};
use crate::bench::{Bench, Program, full_or_smoke};
use crate::dns::QUESTION;
use crate::dns::instructions::{Callgrind, Profiled};
use crate::http::Connection;
use crate::rounds::interleave;
use crate::stats::Samples;
use crate::table::Table;
use crate::throughput::{Throughput, drive, during};
use crate::time::{CONVERGENCE, retry, seconds};

pub(super) const READ_ALL: &str = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }
    key_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }"#;
const DENY_SOME: &str =
    r#"service_prefix "x" { policy = "deny" } node_prefix "x" { policy = "deny" }"#;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds. They are many and short, because the speed of a machine drifts by more than the cost
    /// that is measured
    #[arg(long, default_value_t = full_or_smoke(201, 1))]
    rounds: usize,
    /// Seconds for each program in a round
    #[arg(long = "seconds", value_parser = seconds, default_value = "0.1")]
    time: Duration,
    /// herald processes that take turns on each side. Two processes of one program differ by a
    /// microsecond or so for as long as they run, which more rounds would not average out
    #[arg(long, default_value_t = full_or_smoke(7, 1))]
    processes: usize,
    /// Policies; there are ten times as many tokens
    #[arg(long, default_value_t = full_or_smoke(1_000, 3))]
    policies: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    // A smoke run does not wait for Consul's client agents to forget a token.
    let ttl = full_or_smoke("30s", "1s");
    let with_tokens = |name, program| with_acls(name, program, ttl);
    let mut programs = vec![
        with_tokens("tokens", &bench.herald),
        Program { name: "no tokens", ..bench.herald.clone() },
    ];
    if let Some(before) = &bench.before {
        programs.push(with_tokens("before, tokens", before));
    }
    instructions(bench, &programs).await?;
    programs.extend(bench.consul()?.map(|it| with_tokens("Consul, tokens", it)));
    revocation(bench, &programs).await?;
    for entry in [Entry::Server, Entry::ClientAgent] {
        requests(bench, &programs, entry, options).await?;
    }
    Ok(())
}

/// The agent that gets the requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    Server,
    /// It forwards them, and the CPU time of its server counts too.
    ClientAgent,
}

/// Returns `program` with ACLs enabled. Client agents cache a token for `ttl`.
pub(super) fn with_acls(name: &'static str, program: &Program, ttl: &str) -> Program {
    // Requests without a token, such as those that set the agents up, use the management token.
    let acl = format!(
        r#"-hcl=acl {{ enabled = true default_policy = "deny" token_ttl = "{ttl}"
            tokens {{ master = "root" default = "root" }} }}"#
    );
    Program { name, flags: vec![acl], ..program.clone() }
}

/// Returns the accessor ID of token `number`.
fn accessor_id(number: usize) -> String {
    format!("{number:08x}-0000-4000-8001-000000000000")
}

/// Returns the secret of token `number`.
pub(super) fn secret_id(number: usize) -> String {
    format!("{number:08x}-0000-4000-8000-000000000000")
}

/// Creates the policy `p{number}`, and ten tokens for it from `10 * number` on.
pub(super) async fn create_tokens(
    connection: &mut Connection,
    number: usize,
    rules: &str,
) -> Result<()> {
    let name = format!("p{number}");
    let rules = format!(
        r#"{rules} key_prefix "{name}/" {{ policy = "write" }} service "{name}" {{ policy = "write" }}"#
    );
    connection.put("/v1/acl/policy", json!({"Name": name, "Rules": rules}).to_string()).await?;
    for token in 10 * number..10 * number + 10 {
        let body = json!({"AccessorID": accessor_id(token), "SecretID": secret_id(token), "Policies": [{"Name": name}]});
        connection.put("/v1/acl/token", body.to_string()).await?;
    }
    Ok(())
}

/// Starts a single server that has a key, and `web` on each of `nodes` nodes.
async fn start(bench: &Bench, program: &Program, launch: Launch, nodes: usize) -> Result<Agent> {
    let agent = Agent::start_single(bench, program, launch).await?;
    for node in 1..=nodes {
        agent.register(registration("web", node)).await?;
    }
    agent.connect().await?.put("/v1/kv/a", "value".to_owned()).await?;
    Ok(agent)
}

/// Starts the agents for [`requests`], of which the last is the `entry`. If they have ACLs, they get
/// `policies` policies with their tokens.
async fn start_with_policies(
    bench: &Bench,
    program: &Program,
    entry: Entry,
    policies: usize,
) -> Result<Vec<Agent>> {
    let launch = Launch::new("s1", &["-dev", "-log-level=warn"]).pinned(bench);
    let mut agents = vec![start(bench, program, launch, 10).await?];
    if !program.flags.is_empty() {
        let create = async |it: &mut Connection, number| create_tokens(it, number, READ_ALL).await;
        drive(connect(&agents, 16).await?, |it| it < policies, create).await?;
    }
    if entry == Entry::ClientAgent {
        let join = format!("-retry-join={}", agents[0].ip);
        let launch = Launch::new("c1", &[&join, "-log-level=warn"]).pinned(bench);
        let client = Agent::spawn(bench, program, launch)?;
        let can_read = async || client.get("/v1/kv/a").await;
        client.daemon.wait_until(can_read).await?;
        agents.push(client);
    }
    wait_until_idle(&agents).await?;
    Ok(agents)
}

async fn requests(
    bench: &Bench,
    programs: &[Program],
    entry: Entry,
    options: &Options,
) -> Result<()> {
    bench.pin_load()?;
    let mut agents = Vec::new();
    for program in programs {
        let count = if program.is_consul { 1 } else { options.processes };
        let mut processes = Vec::new();
        for _ in 0..count {
            processes.push(start_with_policies(bench, program, entry, options.policies).await?);
        }
        agents.push(processes);
    }
    let title = match entry {
        Entry::Server => "CPU per request, µs",
        Entry::ClientAgent => "CPU per request through a client agent, µs",
    };
    let mut table = Table::new(title, programs.iter().map(|it| it.name));
    let all = 10 * options.policies;
    for (path, tokens) in [("health/service/web", 1), ("health/service/web", all), ("kv/a", all)] {
        // The count goes on across rounds, or the same few tokens would stay in the CPU's cache.
        let next = Cell::new(0);
        let get = async |connection: &mut Connection, _| {
            let number = next.replace(next.get() + 1) % tokens;
            let path = format!("/v1/{path}?token={}", secret_id(number));
            // A token without permissions would get an empty list.
            ensure!(connection.get(&path).await?.body().len() > 10, "{path} is empty");
            Ok(())
        };
        let measure = async |processes: &mut Vec<Vec<Agent>>, round: usize| {
            let count = processes.len();
            let agents = &processes[round % count];
            // The first use of a token compiles it.
            drive(
                connect(agents.last(), 8).await?,
                |number| round < count && number < tokens,
                &get,
            )
            .await?;
            let load = drive(connect(agents.last(), 8).await?, during(options.time), &get);
            Throughput::measure(agents, load).await
        };
        let results = interleave(options.rounds, &mut agents, measure).await?;
        let title = format!("{path}, {tokens} tokens in turn");
        let row = table.median(title, &results, Throughput::server_micros);
        // The targets are for a server.
        if entry == Entry::ClientAgent {
            continue;
        }
        row.target(if tokens == 1 { "<= 1.05" } else { "" });
        let pairs = results[0].0.iter().zip(&results[1].0);
        let extra = pairs.map(|(with, without)| with.server_micros() - without.server_micros());
        let extra = Samples(extra.collect());
        let median = extra.median(|micros| *micros);
        let interval = extra.confidence_interval();
        let cell = format!("{median:.2} ({:.2} to {:.2})", interval.start(), interval.end());
        let cells = chain([cell], programs[1..].iter().map(|_| String::new()));
        let row = table.row("… more than in the same round without tokens (95 %)", cells);
        row.target("<= 2 µs");
    }
    table.print();
    Ok(())
}

async fn instructions(bench: &Bench, programs: &[Program]) -> Result<()> {
    let question: Question = QUESTION.parse()?;
    let mut subjects = Vec::new();
    for program in programs {
        let callgrind = Callgrind::new(bench)?;
        // On one core, a single worker answers all queries.
        let mut launch = Launch::new("s1", &["-dev", "-log-level=warn"]).pinned(bench);
        launch.wrapper.extend(callgrind.command_prefix());
        let server = start(bench, program, launch, 1).await?;
        subjects.push(Profiled { server, callgrind });
    }
    let mut table =
        Table::new(format!("instructions for {QUESTION}"), programs.iter().map(|it| it.name));
    let cases = [("the DNS token reads everything", ""), ("it has deny rules", DENY_SOME)];
    for (number, (title, rules)) in cases.into_iter().enumerate() {
        for (program, subject) in programs.iter().zip(&subjects) {
            if program.flags.is_empty() {
                continue;
            }
            let mut connection = subject.server.connect().await?;
            create_tokens(&mut connection, number, &format!("{READ_ALL} {rules}")).await?;
            let token = json!({"Token": secret_id(10 * number)});
            connection.put("/v1/agent/token/dns", token.to_string()).await?;
        }
        let count = async |subject: &mut Profiled<Agent>, _| {
            let Profiled { server, callgrind } = subject;
            server.expect_addresses("web", 1).await?;
            callgrind.count(&server.daemon, server.dns(), &question, full_or_smoke(1_000, 10)).await
        };
        let results = interleave(1, &mut subjects, count).await?;
        table.median(title, &results, |cost| cost.instructions).target("<= 1.02");
    }
    table.print();
    Ok(())
}

/// Measures from the sending of a deletion until three servers and a client agent refuse the token.
async fn revocation(bench: &Bench, programs: &[Program]) -> Result<()> {
    let mut cells = Vec::new();
    let programs: Vec<_> = programs.iter().filter(|it| !it.flags.is_empty()).collect();
    for program in &programs {
        let mut cluster = Cluster::start(bench, program, 3).await?;
        cluster.join_clients(bench, program, 1).await?;
        let mut connection = cluster.leader().await?.connect().await?;
        create_tokens(&mut connection, 0, READ_ALL).await?;
        let mut longest = Duration::ZERO;
        for token in 0..if program.is_consul { 1 } else { 10 } {
            let agents = || cluster.servers.iter().chain(&cluster.clients);
            let query = format!("token={}", secret_id(token));
            let is_refused = async |agent: &Agent, path: &str| {
                let result = agent.get(&format!("{path}{query}")).await;
                ensure!(
                    result.is_err_and(|it| format!("{it:#}").contains("403")),
                    "{path} is not refused"
                );
                Ok(())
            };
            let blocking = agents().filter(|_| !program.is_consul);
            let blocking = try_join_all(
                blocking.map(|it| is_refused(it, "/v1/catalog/nodes?index=100000&stale&")),
            );
            let delete = async {
                for agent in agents() {
                    agent
                        .daemon
                        .wait_until(async || agent.get(&format!("/v1/agent/self?{query}")).await)
                        .await?;
                }
                let start = monotonic();
                connection.delete(&format!("/v1/acl/token/{}", accessor_id(token))).await?;
                for agent in agents() {
                    let attempt = async || is_refused(agent, "/v1/agent/self?").await;
                    retry(CONVERGENCE, Duration::from_millis(1), attempt).await?;
                }
                anyhow::Ok(start)
            };
            let (_, start) = tokio::try_join!(blocking, delete)?;
            longest = longest.max(start.elapsed());
        }
        cells.push(format!("{longest:.1?}"));
    }
    let mut table = Table::new("a deleted token", programs.iter().map(|it| it.name));
    table.row("longest time until every agent refuses it", cells).target("<= 100 ms");
    table.print();
    Ok(())
}
