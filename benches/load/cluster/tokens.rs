//! The cost of ACLs: CPU per request with and without tokens, instructions per DNS query, and the
//! time until a deleted token is refused. With `--before`, also compares the first two with that
//! build.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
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

/// ACL rules that allow reading every service, node, key and agent.
pub(super) const READ_ALL: &str = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }
    key_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }"#;
/// ACL rules that deny some names, though none of those that are queried.
const DENY_SOME: &str =
    r#"service_prefix "x" { policy = "deny" } node_prefix "x" { policy = "deny" }"#;
const TOKENS_PER_POLICY: usize = 10;
/// Connections over which the measured requests are sent.
const CONNECTIONS: usize = 8;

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
    // Consul's client agents accept a deleted token until its TTL expires. A smoke run shortens
    // that wait.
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

    // Consul takes part only in the remaining measurements.
    if let Some(consul) = bench.consul()? {
        programs.push(with_tokens("Consul, tokens", consul));
    }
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
    /// A client agent forwards the requests, so the CPU time of its server is counted too.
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

/// Returns whether `program` came from [`with_acls`], the only source of flags here.
fn has_acls(program: &Program) -> bool {
    !program.flags.is_empty()
}

/// Returns the accessor ID of token `number`. It differs from the secret in the fourth group.
fn accessor_id(number: usize) -> String {
    format!("{number:08x}-0000-4000-8001-000000000000")
}

/// Returns the secret of token `number`.
pub(super) fn secret_id(number: usize) -> String {
    format!("{number:08x}-0000-4000-8000-000000000000")
}

/// Creates the policy `p{number}`, and its tokens, which are numbered from
/// `number * TOKENS_PER_POLICY`. Besides `rules`, the policy allows writing the keys and the
/// service that are named after it.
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

    let first_token = number * TOKENS_PER_POLICY;
    for token in first_token..first_token + TOKENS_PER_POLICY {
        let body = json!({
            "AccessorID": accessor_id(token),
            "SecretID": secret_id(token),
            "Policies": [{"Name": name}],
        });
        connection.put("/v1/acl/token", body.to_string()).await?;
    }
    Ok(())
}

/// Starts a single server. Writes the key `a`, and registers `web` on each of `nodes` nodes.
async fn start(bench: &Bench, program: &Program, launch: Launch, nodes: usize) -> Result<Agent> {
    let agent = Agent::start_single(bench, program, launch).await?;
    for node in 1..=nodes {
        agent.register(registration("web", node)).await?;
    }
    agent.connect().await?.put("/v1/kv/a", "value".to_owned()).await?;
    Ok(agent)
}

/// Starts a deployment for [`requests`]: a server, and a client agent if `entry` calls for one. The
/// last agent in the result is the one that gets the requests. If `program` has ACLs, also creates
/// `policies` policies with their tokens.
async fn start_with_policies(
    bench: &Bench,
    program: &Program,
    entry: Entry,
    policies: usize,
) -> Result<Vec<Agent>> {
    let launch = Launch::new("s1", &["-dev", "-log-level=warn"]).pinned(bench);
    let nodes = 10;
    let mut agents = vec![start(bench, program, launch, nodes).await?];
    if has_acls(program) {
        let create = async |connection: &mut Connection, number| {
            create_tokens(connection, number, READ_ALL).await
        };
        drive(connect(&agents, 16).await?, |number| number < policies, create).await?;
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

/// Measures the CPU per request at `entry`. The first of `programs` is herald with ACLs, and the
/// second is herald without them.
async fn requests(
    bench: &Bench,
    programs: &[Program],
    entry: Entry,
    options: &Options,
) -> Result<()> {
    bench.pin_load()?;
    // Each subject is the deployments of one program, which take turns from round to round.
    let mut subjects = Vec::new();
    for program in programs {
        let count = if program.is_consul { 1 } else { options.processes };
        let mut deployments = Vec::new();
        for _ in 0..count {
            deployments.push(start_with_policies(bench, program, entry, options.policies).await?);
        }
        subjects.push(deployments);
    }

    let title = match entry {
        Entry::Server => "CPU per request, µs",
        Entry::ClientAgent => "CPU per request through a client agent, µs",
    };
    let mut table = Table::new(title, programs.iter().map(|program| program.name));
    let all_tokens = TOKENS_PER_POLICY * options.policies;
    // Each case is a path, and the number of tokens that are used in turn.
    let cases =
        [("health/service/web", 1), ("health/service/web", all_tokens), ("kv/a", all_tokens)];
    for (path, tokens) in cases {
        // This counter selects the token, and continues across rounds. If it restarted, every
        // round would use the same few tokens, which would stay in the CPU's cache.
        let next = Cell::new(0);
        let get = async |connection: &mut Connection, _| {
            let number = next.get() % tokens;
            next.set(next.get() + 1);
            let path = format!("/v1/{path}?token={}", secret_id(number));
            // A token without permissions would get an empty list.
            ensure!(connection.get(&path).await?.body().len() > 10, "{path} is empty");
            Ok(())
        };
        let measure = async |deployments: &mut Vec<Vec<Agent>>, round: usize| {
            let agents = &deployments[round % deployments.len()];
            // An agent compiles a token's rules when the token is first used. So use each token
            // once before a deployment's first measurement.
            let is_first_turn = round < deployments.len();
            let needs_warm_up = |number| is_first_turn && number < tokens;
            drive(connect(agents.last(), CONNECTIONS).await?, needs_warm_up, &get).await?;

            let connections = connect(agents.last(), CONNECTIONS).await?;
            Throughput::measure(agents, drive(connections, during(options.time), &get)).await
        };
        let results = interleave(options.rounds, &mut subjects, measure).await?;

        let title = format!("{path}, {tokens} tokens in turn");
        let row = table.median(title, &results, Throughput::server_micros);
        // The targets apply only to requests that go directly to a server.
        if entry == Entry::ClientAgent {
            continue;
        }
        if tokens == 1 {
            row.target("<= 1.05");
        }
        let title = "… more than in the same round without tokens (95 %)";
        table.row(title, [describe_extra_cpu(&results[0], &results[1])]).target("<= 2 µs");
    }
    table.print();
    Ok(())
}

/// Compares the CPU per request round by round. Returns the median difference and its confidence
/// interval, in microseconds.
fn describe_extra_cpu(
    with_tokens: &Samples<Throughput>,
    without_tokens: &Samples<Throughput>,
) -> String {
    let rounds = with_tokens.0.iter().zip(&without_tokens.0);
    let differences = rounds.map(|(with, without)| with.server_micros() - without.server_micros());
    let extra: Samples<f64> = Samples(differences.collect());
    let median = extra.median(|micros| *micros);
    let interval = extra.confidence_interval();
    format!("{median:.2} ({:.2} to {:.2})", interval.start(), interval.end())
}

/// Counts the instructions per DNS query, first with a DNS token that may read everything, and then
/// with one that also has deny rules.
async fn instructions(bench: &Bench, programs: &[Program]) -> Result<()> {
    let question: Question = QUESTION.parse()?;
    let mut subjects = Vec::new();
    for program in programs {
        let callgrind = Callgrind::new(bench)?;
        // On one core, a single worker answers all queries.
        let mut launch = Launch::new("s1", &["-dev", "-log-level=warn"]).pinned(bench);
        launch.wrapper.extend(callgrind.command_prefix());
        let nodes = 1;
        let server = start(bench, program, launch, nodes).await?;
        subjects.push(Profiled { server, callgrind });
    }

    let title = format!("instructions for {QUESTION}");
    let mut table = Table::new(title, programs.iter().map(|program| program.name));
    let cases = [("the DNS token reads everything", ""), ("it has deny rules", DENY_SOME)];
    for (policy, (title, rules)) in cases.into_iter().enumerate() {
        for (program, subject) in programs.iter().zip(&subjects) {
            if !has_acls(program) {
                continue;
            }
            let mut connection = subject.server.connect().await?;
            create_tokens(&mut connection, policy, &format!("{READ_ALL} {rules}")).await?;
            let token = json!({"Token": secret_id(policy * TOKENS_PER_POLICY)});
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

/// Measures the time from sending the deletion of a token until three servers and a client agent
/// refuse that token.
async fn revocation(bench: &Bench, programs: &[Program]) -> Result<()> {
    let mut cells = Vec::new();
    let programs: Vec<_> = programs.iter().filter(|program| has_acls(program)).collect();
    for program in &programs {
        let mut cluster = Cluster::start(bench, program, 3).await?;
        cluster.join_clients(bench, program, 1).await?;
        let mut connection = cluster.leader().await?.connect().await?;
        create_tokens(&mut connection, 0, READ_ALL).await?;

        // With Consul, each deletion takes until the token's TTL expires, so delete only one.
        let tokens = if program.is_consul { 1 } else { TOKENS_PER_POLICY };
        let mut longest = Duration::ZERO;
        for token in 0..tokens {
            longest = longest.max(revoke(&cluster, program, &mut connection, token).await?);
        }
        cells.push(format!("{longest:.1?}"));
    }

    let mut table = Table::new("a deleted token", programs.iter().map(|program| program.name));
    table.row("longest time until every agent refuses it", cells).target("<= 100 ms");
    table.print();
    Ok(())
}

/// Deletes token number `token` over `connection`. Returns the time until every agent refuses it.
async fn revoke(
    cluster: &Cluster,
    program: &Program,
    connection: &mut Connection,
    token: usize,
) -> Result<Duration> {
    let agents: Vec<_> = cluster.servers.iter().chain(&cluster.clients).collect();
    let query = format!("token={}", secret_id(token));

    // herald must also refuse the blocking queries that are already waiting.
    let mut blocking_queries = Vec::new();
    if !program.is_consul {
        for agent in &agents {
            // The catalog does not reach this index, so the query blocks.
            let path = "/v1/catalog/nodes?index=100000&stale&";
            blocking_queries.push(expect_refused(agent, path, &query));
        }
    }

    let delete = async {
        // Make sure that every agent accepts the token first, or a refusal would prove nothing.
        for agent in &agents {
            let is_accepted = async || agent.get(&format!("/v1/agent/self?{query}")).await;
            agent.daemon.wait_until(is_accepted).await?;
        }
        let start = monotonic();
        connection.delete(&format!("/v1/acl/token/{}", accessor_id(token))).await?;
        for agent in &agents {
            let is_refused = async || expect_refused(agent, "/v1/agent/self?", &query).await;
            retry(CONVERGENCE, Duration::from_millis(1), is_refused).await?;
        }
        anyhow::Ok(start)
    };
    let (_, start) = tokio::try_join!(try_join_all(blocking_queries), delete)?;
    Ok(start.elapsed())
}

/// Succeeds if `agent` responds with 403. `query` is appended to `path`, which ends in `?` or `&`.
async fn expect_refused(agent: &Agent, path: &str, query: &str) -> Result<()> {
    let result = agent.get(&format!("{path}{query}")).await;
    let is_refused = result.is_err_and(|error| format!("{error:#}").contains("403"));
    ensure!(is_refused, "{path} is not refused");
    Ok(())
}
