//! The cost of zone-aware answers and of counting callers, in instructions of the DNS worker, and the
//! query rate with dnstap, compared with Knot's module.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use herald_dns_client::Question;

use super::instructions::{Callgrind, Profiled};
use super::peers::{KNOT, KNOT_CONFIG, start_name_server, start_with_web};
use super::{Cost, Load, QUESTION};
use crate::agent::{Agent, Launch, count_addresses};
use crate::bench::{Bench, Program, full_or_smoke, require};
use crate::daemon::{Daemon, pin, taskset};
use crate::rounds::interleave;
use crate::table::Table;
use crate::time::seconds;

const CALLERS: &str = "-hcl=dns_config { callers { enabled = true } }";
/// Every client is in the first of three zones.
const ZONES: &str = r#"-hcl=dns_config { locality { networks { "127.0.0.0/8" = "eu/z0" } } }"#;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(7, 1))]
    rounds: usize,
    /// Seconds for each server in a round
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("2", "0.2"))]
    time: Duration,
    /// Queries whose instructions are counted
    #[arg(long, default_value_t = full_or_smoke(1_000, 10))]
    queries: usize,
    /// Instances of the largest service
    #[arg(long, default_value_t = full_or_smoke(10_000, 20))]
    instances: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    settings(bench, options).await?;
    zones(bench, options).await?;
    dnstap(bench, options).await
}

/// Returns the options for a `-dev` agent on one core, where a single worker answers all queries.
fn launch(bench: &Bench, flags: &[&str]) -> Launch {
    Launch::new("s1", &[&["-dev", "-log-level=warn"], flags].concat()).pinned(bench)
}

async fn start_counted(
    bench: &Bench,
    program: &Program,
    flags: &[&str],
) -> Result<Profiled<Agent>> {
    let callgrind = Callgrind::new(bench)?;
    let mut launch = launch(bench, flags);
    launch.wrapper.extend(callgrind.command_prefix());
    let server = start_with_web(bench, program, launch).await?;
    Ok(Profiled { server, callgrind })
}

/// Returns the instructions per query for `question`.
async fn count(subject: &mut Profiled<Agent>, question: &str, options: &Options) -> Result<f64> {
    let Profiled { server, callgrind } = subject;
    let question: Question = question.parse()?;
    let cost = callgrind.count(&server.daemon, server.dns(), &question, options.queries).await?;
    Ok(cost.instructions)
}

/// Compares the default settings with the earlier build, and with counting callers.
async fn settings(bench: &Bench, options: &Options) -> Result<()> {
    let mut subjects = vec![start_counted(bench, &bench.herald, &[CALLERS]).await?];
    for program in bench.builds() {
        subjects.push(start_counted(bench, program, &[]).await?);
    }
    let mut defaults =
        Table::new("instructions with nothing set", bench.builds().iter().map(|it| it.name));
    let mut callers = Table::new("instructions", ["counting callers", "not counting"]);
    for question in [QUESTION, "web.service.consul A", "no.service.consul A"] {
        let results =
            interleave(3, &mut subjects, async |it, _| count(it, question, options).await).await?;
        defaults.median(question, &results[1..], |it| *it).target("<= 1.01");
        callers.median(question, &results[..2], |it| *it).target("<= 1.03");
    }
    defaults.print();
    callers.print();
    Ok(())
}

/// Compares two services that differ only in `dns-locality`. Without EDNS, both answers have three records.
async fn zones(bench: &Bench, options: &Options) -> Result<()> {
    let mut subject = start_counted(bench, &bench.herald, &[ZONES]).await?;
    let mut table = Table::new("instructions for A records", ["zone-aware", "plain"]);
    for size in [10, options.instances / 10, options.instances] {
        let mut names = ["zone", "off"].map(|mode| (format!("{mode:-<4}-{size}"), mode));
        for (name, mode) in &names {
            let registration = |number: usize| {
                json!({
                    "Node": format!("node-{number}"),
                    "Address": format!("10.1.{}.{}", number / 250, number % 250),
                    "NodeMeta": {"region": "eu", "zone": format!("z{}", number % 3)},
                    "Service": {"Service": name, "Meta": {"dns-locality": mode}},
                })
            };
            subject.server.register_all(size, registration).await?;
        }
        let measure = async |(name, _): &mut (String, &str), _| {
            count(&mut subject, &format!("{name}.service.consul A"), options).await
        };
        let results = interleave(3, &mut names, measure).await?;
        table.median(format!("{size} instances"), &results, |it| *it).target("<= 1.15");
    }
    table.print();
    Ok(())
}

/// Starts a dnstap reader that discards what it reads, and returns its socket.
async fn start_reader(bench: &Bench) -> Result<(String, Daemon)> {
    let socket = bench.new_directory()?.join("s").display().to_string();
    let reader =
        ["fstrm_capture", "-t", "protobuf:dnstap.Dnstap", "-u", &socket, "-w", "/dev/null"];
    let reader = Daemon::spawn(bench, reader.map(str::to_owned).to_vec())?;
    reader.wait_until(async || Ok(std::fs::metadata(&socket).map(drop)?)).await?;
    Ok((socket, reader))
}

/// Measures saturated servers with and without dnstap. The reader shares the load generator's core.
async fn dnstap(bench: &Bench, options: &Options) -> Result<()> {
    require("knotd", "knot knot-module-dnstap")?;
    require("fstrm_capture", "fstrm-bin")?;
    bench.pin_load()?;
    let (socket, _reader) = start_reader(bench).await?;
    let setting = format!(r#"-hcl=dns_config {{ dnstap {{ socket = "{socket}" }} }}"#);
    let tapped = start_with_web(bench, &bench.herald, launch(bench, &[&setting])).await?;
    let plain = start_with_web(bench, &bench.herald, launch(bench, &[])).await?;
    let module = format!(
        "mod-dnstap:\n  - id: tap\n    sink: unix:{socket}\n    log-queries: off\ntemplate:\n  - id: default\n    global-module: mod-dnstap/tap\n"
    );
    let knot =
        |config: &str| start_name_server(bench, bench.new_address(), taskset(bench), KNOT, config);
    let knots = [knot(&(module + KNOT_CONFIG))?, knot(KNOT_CONFIG)?];
    for (address, daemon) in &knots {
        daemon.wait_until(async || count_addresses(*address, "web").await).await?;
        // Knot sets the CPU affinity of its own threads.
        pin(daemon.process.id(), bench.server_cpu)?;
    }

    let mut servers = [
        (tapped.dns(), &tapped.daemon),
        (plain.dns(), &plain.daemon),
        (knots[0].0, &knots[0].1),
        (knots[1].0, &knots[1].1),
    ];
    let measure = async |(address, daemon): &mut (_, &Daemon), _| {
        Cost::measure(*address, Load::Saturating(QUESTION), options.time, || daemon.cpu_time())
    };
    let results = interleave(options.rounds, &mut servers, measure).await?;
    let mut table = Table::new("one saturated core", ["with dnstap", "without"]);
    for (name, target, results) in
        [("herald", ">= 0.85", &results[..2]), ("Knot", "", &results[2..])]
    {
        table.median(format!("{name}: responses/s"), results, Cost::rate).target(target);
        table.median("… CPU per response, µs", results, Cost::micros);
    }
    let metrics = tapped.connect().await?.get("/v1/agent/metrics?format=prometheus").await?;
    let dropped = crate::daemon::number_after(
        "\nherald_dns_log_dropped_total",
        &String::from_utf8_lossy(metrics.body()),
    );
    table.row(
        "answers that herald's reader did not get",
        [dropped.map_or("?".to_owned(), |it| it.to_string())],
    );
    table.print();
    Ok(())
}
