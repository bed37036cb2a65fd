//! Measures the cost of three optional DNS features:
//!
//! - counting callers (the clients that query each service), in instructions of the DNS worker;
//! - zone-aware answers, which prefer instances in the client's zone, also in instructions;
//! - logging answers with dnstap, as a query rate that is compared with Knot's dnstap module.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use herald_dns_client::Question;

use super::instructions::{Callgrind, Profiled};
use super::peers::{KNOT, KNOT_CONFIG, start_name_server, start_with_web};
use super::{Cost, Load, QUESTION};
use crate::agent::{Agent, Launch, count_addresses};
use crate::bench::{Bench, Program, full_or_smoke, require};
use crate::daemon::{Daemon, number_after, pin, taskset};
use crate::rounds::interleave;
use crate::table::Table;
use crate::time::seconds;

/// The flag that keeps an agent from counting callers.
const NO_CALLERS: &str = "-hcl=dns_config { callers { enabled = false } }";
/// The flag that puts every client in the zone `z0`. The nodes are spread over `z0`, `z1` and `z2`.
const ZONES: &str = r#"-hcl=dns_config { locality { networks { "127.0.0.0/8" = "eu/z0" } } }"#;

/// The part of Knot's configuration that sends responses to dnstap. `SOCKET` is a placeholder.
const KNOT_DNSTAP_CONFIG: &str = "\
mod-dnstap:
  - id: tap
    sink: unix:SOCKET
    log-queries: off
template:
  - id: default
    global-module: mod-dnstap/tap
";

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

/// Starts an agent under callgrind, with one instance of `web`.
async fn start_profiled(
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

/// Compares herald without the counting of callers with the earlier build, and with herald's
/// default, which counts them.
async fn settings(bench: &Bench, options: &Options) -> Result<()> {
    let mut subjects = vec![start_profiled(bench, &bench.herald, &[]).await?];
    for program in bench.builds() {
        subjects.push(start_profiled(bench, program, &[NO_CALLERS]).await?);
    }

    let columns = bench.builds().into_iter().map(|program| program.name);
    let mut defaults = Table::new("instructions without counting", columns);
    let mut callers = Table::new("instructions", ["counting callers", "not counting"]);
    for question in [QUESTION, "web.service.consul A", "no.service.consul A"] {
        let measure =
            async |subject: &mut Profiled<Agent>, _| count(subject, question, options).await;
        let results = interleave(3, &mut subjects, measure).await?;
        // The subjects are herald counting callers, herald, and the earlier build if there is one.
        defaults.median(question, &results[1..], |instructions| *instructions).target("<= 1.01");
        callers.median(question, &results[..2], |instructions| *instructions).target("<= 1.03");
    }
    defaults.print();
    callers.print();
    Ok(())
}

/// Compares two services that differ only in `dns-locality`, the metadata key that turns zone-aware
/// answers on. Without EDNS, both answers have three records.
async fn zones(bench: &Bench, options: &Options) -> Result<()> {
    let mut subject = start_profiled(bench, &bench.herald, &[ZONES]).await?;
    let mut table = Table::new("instructions for A records", ["zone-aware", "plain"]);
    for size in [10, options.instances / 10, options.instances] {
        let mut names = Vec::new();
        for mode in ["zone", "off"] {
            // The padding gives both names the same length.
            let name = format!("{mode:-<4}-{size}");
            let registration = |number: usize| {
                json!({
                    "Node": format!("node-{number}"),
                    "Address": format!("10.1.{}.{}", number / 250, number % 250),
                    "NodeMeta": {"region": "eu", "zone": format!("z{}", number % 3)},
                    "Service": {"Service": name, "Meta": {"dns-locality": mode}},
                })
            };
            subject.server.register_all(size, registration).await?;
            names.push(name);
        }

        let measure = async |name: &mut String, _| {
            count(&mut subject, &format!("{name}.service.consul A"), options).await
        };
        let results = interleave(3, &mut names, measure).await?;
        let title = format!("{size} instances");
        table.median(title, &results, |instructions| *instructions).target("<= 1.15");
    }
    table.print();
    Ok(())
}

/// Starts a dnstap reader that listens on the path `socket` and discards what it reads.
async fn start_reader(bench: &Bench, socket: &str) -> Result<Daemon> {
    let command =
        ["fstrm_capture", "-t", "protobuf:dnstap.Dnstap", "-u", socket, "-w", "/dev/null"];
    let reader = Daemon::spawn(bench, command.map(str::to_owned).to_vec())?;
    reader.wait_until(async || Ok(std::fs::metadata(socket).map(drop)?)).await?;
    Ok(reader)
}

/// A server that is measured with or without dnstap.
struct Subject<'a> {
    address: SocketAddr,
    daemon: &'a Daemon,
}

/// Measures saturated servers with and without dnstap. The reader shares the load generator's core.
async fn dnstap(bench: &Bench, options: &Options) -> Result<()> {
    require("knotd", "knot knot-module-dnstap")?;
    require("fstrm_capture", "fstrm-bin")?;
    bench.pin_load()?;
    let socket = bench.new_directory()?.join("s").display().to_string();
    let _reader = start_reader(bench, &socket).await?;

    let setting = format!(r#"-hcl=dns_config {{ dnstap {{ socket = "{socket}" }} }}"#);
    let tapped = start_with_web(bench, &bench.herald, launch(bench, &[&setting])).await?;
    let plain = start_with_web(bench, &bench.herald, launch(bench, &[])).await?;

    let start_knot =
        |config: &str| start_name_server(bench, bench.new_address(), taskset(bench), KNOT, config);
    let tapped_config = KNOT_DNSTAP_CONFIG.replace("SOCKET", &socket) + KNOT_CONFIG;
    let tapped_knot = start_knot(&tapped_config)?;
    let plain_knot = start_knot(KNOT_CONFIG)?;
    for knot in [&tapped_knot, &plain_knot] {
        knot.daemon.wait_until(async || count_addresses(knot.address, "web").await).await?;
        // Knot sets the CPU affinity of its own threads.
        pin(knot.daemon.process.id(), bench.server_cpu)?;
    }

    let mut subjects = [
        Subject { address: tapped.dns(), daemon: &tapped.daemon },
        Subject { address: plain.dns(), daemon: &plain.daemon },
        Subject { address: tapped_knot.address, daemon: &tapped_knot.daemon },
        Subject { address: plain_knot.address, daemon: &plain_knot.daemon },
    ];
    let measure = async |subject: &mut Subject<'_>, _| {
        let cpu_time = || subject.daemon.cpu_time();
        Cost::measure(subject.address, Load::Saturating(QUESTION), options.time, cpu_time)
    };
    let results = interleave(options.rounds, &mut subjects, measure).await?;

    let mut table = Table::new("one saturated core", ["with dnstap", "without"]);
    // The first two subjects are herald with and without dnstap, and the last two are Knot.
    for (name, target, results) in
        [("herald", ">= 0.85", &results[..2]), ("Knot", "", &results[2..])]
    {
        table.median(format!("{name}: responses/s"), results, Cost::rate).target(target);
        table.median("… CPU per response, µs", results, Cost::micros);
    }

    let response = tapped.connect().await?.get("/v1/agent/metrics?format=prometheus").await?;
    let metrics = String::from_utf8_lossy(response.body());
    let dropped = match number_after("\nherald_dns_log_dropped_total", &metrics) {
        Some(count) => count.to_string(),
        None => "?".to_owned(),
    };
    table.row("answers that herald's reader did not get", [dropped]);
    table.print();
    Ok(())
}
