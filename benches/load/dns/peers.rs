//! Compares the server CPU per UDP query of:
//!
//! - herald;
//! - herald's DNS engine with an identity handler, which only sets the response bit;
//! - a plain echo server;
//! - Knot DNS and NSD, with the same records in a static zone;
//! - Consul.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use itertools::Itertools;
use serde_json::json;

use herald_dns_client::{Question, send_query};
use herald_testkit::cpu_time;
use herald_types::Transport;

use super::engine::{Engine, Mode};
use super::generator::NOERROR;
use super::{Cost, Load, QUESTION};
use crate::agent::{Agent, Launch};
use crate::bench::{Bench, Program, full_or_smoke, require};
use crate::daemon::{Daemon, output, pin, taskset};
use crate::rounds::interleave;
use crate::stats::Samples;
use crate::table::Table;
use crate::time::seconds;

/// A zone file with the records that herald serves in [`Mode::Single`]. It also has the record
/// `www`, whose TTL allows caching, for measurements in which a name server acts as the recursor.
const ZONE: &str = "\
$TTL 0
@           SOA ns hostmaster 1 3600 600 86400 0
web.service SRV 1 1 8080 n1.node.dc1
web.service A   10.0.0.1
n1.node.dc1 A   10.0.0.1
www   86400 A   192.0.2.1
";

/// The command that runs Knot. The path of the configuration file is appended.
pub(super) const KNOT: &[&str] = &["knotd", "-c"];
/// The command that runs NSD in the foreground. The path of the configuration file is appended.
pub(super) const NSD: &[&str] = &["nsd", "-d", "-c"];

pub(super) const KNOT_CONFIG: &str = "\
server:
    rundir: DIRECTORY
    listen: ADDRESS@8600
    udp-workers: 1
    tcp-workers: 1
    background-workers: 1
    tcp-reuseport: on
database:
    storage: DIRECTORY
log:
  - target: stderr
    any: warning
zone:
  - domain: consul.
    storage: DIRECTORY
    file: consul.zone
    zonefile-load: whole
    journal-content: none
";

pub(super) const NSD_CONFIG: &str = r#"
server:
    ip-address: ADDRESS@8600
    server-count: 1
    reuseport: yes
    username: ""
    chroot: ""
    zonesdir: "DIRECTORY"
    database: ""
    pidfile: "DIRECTORY/nsd.pid"
    zonelistfile: "DIRECTORY/nsd.list"
    xfrdfile: "DIRECTORY/nsd.xfrd"
    xfrdir: "DIRECTORY"
    send-buffer-size: 4194304
    receive-buffer-size: 4194304
    minimal-responses: no
    round-robin: no
    statistics: 0
    rrl-ratelimit: 0
    rrl-whitelist-ratelimit: 0
    verbosity: 0
remote-control:
    control-enable: no
zone:
    name: consul
    zonefile: consul.zone
"#;

/// Targets for ratios of CPU per response: the numerator's server, the denominator's server, and
/// the target.
const RATIOS: [(&str, &str, &str); 5] = [
    ("identity", "echo", "< 1"),
    ("herald", "identity", "<= 1.10"),
    ("herald", "Knot", "<= 1.0"),
    ("herald", "NSD", "<= 1.0"),
    ("herald", "Consul", "<= 0.14"),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds for each server and load in a round
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("3", "0.2"))]
    time: Duration,
    /// The name and type to query
    #[arg(long, default_value = QUESTION)]
    question: String,
    /// GOMAXPROCS for Consul; on one core, Consul uses the least CPU with 1
    #[arg(long, default_value_t = 1)]
    consul_threads: usize,
}

/// A running name server other than herald or Consul.
pub(super) struct NameServer {
    pub(super) address: SocketAddr,
    pub(super) daemon: Daemon,
}

/// A column of the result table.
struct Server<'a> {
    name: &'static str,
    address: SocketAddr,
    daemon: &'a Daemon,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    for (program, package) in [("knotd", "knot"), ("nsd", "nsd"), ("dnsperf", "dnsperf")] {
        require(program, package)?;
    }
    require("pgrep", "procps")?;
    let consul = bench.consul()?;
    bench.pin_load()?;

    let herald = Engine::start(bench, Mode::Single).await?;
    let identity = Engine::start(bench, Mode::Identity).await?;
    let echo = Engine::start(bench, Mode::Echo).await?;
    let start = |command, config| {
        start_name_server(bench, bench.new_address(), taskset(bench), command, config)
    };
    let knot = start(KNOT, KNOT_CONFIG)?;
    let nsd = start(NSD, NSD_CONFIG)?;
    let consul = match consul {
        Some(program) => Some(start_agent(bench, program, options.consul_threads).await?),
        None => None,
    };

    let mut servers = vec![
        Server { name: "herald", address: herald.address, daemon: &herald.daemon },
        Server { name: "identity", address: identity.address, daemon: &identity.daemon },
        Server { name: "echo", address: echo.address, daemon: &echo.daemon },
        Server { name: "Knot", address: knot.address, daemon: &knot.daemon },
        Server { name: "NSD", address: nsd.address, daemon: &nsd.daemon },
    ];
    if let Some(agent) = &consul {
        servers.push(Server { name: "Consul", address: agent.dns(), daemon: &agent.daemon });
    }
    compare_records(&servers, &options.question.parse()?).await?;
    // Knot sets the CPU affinity of its own threads, so pin it again now that it has started.
    pin(knot.daemon.process.id(), bench.server_cpu)?;

    let questions = bench.new_directory()?.join("questions");
    fs::write(&questions, format!("{}\n", options.question))?;
    let measure = async |server: &mut Server<'_>, _| {
        let processes = process_tree(server.daemon.process.id());
        let cpu = || processes.iter().map(|&id| Ok(cpu_time(id)?)).sum();
        let cost = |load| Cost::measure(server.address, load, options.time, cpu);
        Ok([cost(Load::Saturating(&options.question))?, cost(Load::Dnsperf(&questions))?])
    };
    let results = interleave(options.rounds, &mut servers, measure).await?;

    for version in [["knotd", "--version"], ["nsd", "-v"]] {
        println!("{}", output(&version)?.lines().next().unwrap_or_default());
    }
    print(&servers, &results);
    Ok(())
}

/// Starts a name server at `ip`. The command line is `wrapper`, then `command`, then the path of a
/// file that holds `config`. `ADDRESS` and `DIRECTORY` in `config` are placeholders.
pub(super) fn start_name_server(
    bench: &Bench,
    ip: Ipv4Addr,
    wrapper: Vec<String>,
    command: &[&str],
    config: &str,
) -> Result<NameServer> {
    let directory = bench.new_directory()?;
    let config = config
        .replace("ADDRESS", &ip.to_string())
        .replace("DIRECTORY", &directory.to_string_lossy());
    fs::write(directory.join("config"), config)?;
    fs::write(directory.join("consul.zone"), ZONE)?;

    let mut arguments = wrapper;
    arguments.extend(command.iter().map(ToString::to_string));
    arguments.push(directory.join("config").display().to_string());
    Ok(NameServer { address: (ip, 8600).into(), daemon: Daemon::spawn(bench, arguments)? })
}

/// Starts a `-dev` agent, pinned to the core reserved for servers, and registers one instance of
/// `web`. `threads` sets `GOMAXPROCS`, which only affects Consul.
pub(crate) async fn start_agent(bench: &Bench, program: &Program, threads: usize) -> Result<Agent> {
    let mut launch = Launch::new("agent", &["-dev"]).pinned(bench);
    launch.wrapper.extend(["env".to_owned(), format!("GOMAXPROCS={threads}")]);
    start_with_web(bench, program, launch).await
}

/// Starts a single server, and registers one instance of `web`.
pub(super) async fn start_with_web(
    bench: &Bench,
    program: &Program,
    launch: Launch,
) -> Result<Agent> {
    let agent = Agent::start_single(bench, program, launch).await?;
    let service = json!({"ID": "web", "Service": "web", "Port": 8080});
    let body = json!({"Node": "n1", "Address": "10.0.0.1", "Service": service});
    agent.register(body.to_string()).await?;
    Ok(agent)
}

/// Waits until each server other than `identity` and `echo` answers, and warns if its records
/// differ from herald's.
async fn compare_records(servers: &[Server<'_>], question: &Question) -> Result<()> {
    let mut expected = None;
    for server in servers.iter().filter(|server| !["identity", "echo"].contains(&server.name)) {
        let query = async || {
            let timeout = Duration::from_secs(1);
            let response = send_query(server.address, Transport::Udp, question, timeout).await?;
            let is_success = u16::from(response.code()) == u16::from(NOERROR);
            ensure!(is_success, "{}: {}", server.name, response.code());
            Ok(response)
        };
        let response = server.daemon.wait_until(query).await?;
        println!("{} responds with {} bytes.", server.name, response.bytes);

        let message = response.message;
        let records = [message.answers, message.authorities, message.additionals].map(|section| {
            let lines = section.iter().map(|record| record.to_string().to_lowercase());
            lines.sorted().collect_vec()
        });
        // herald is the first server, so its records become the expected ones.
        let expected = expected.get_or_insert_with(|| records.clone());
        if records != *expected {
            eprintln!("warning: {} has {records:?}, but herald {expected:?}", server.name);
        }
    }
    Ok(())
}

/// Returns the IDs of a process and its descendants. NSD answers queries in a grandchild process.
pub(super) fn process_tree(root: u32) -> Vec<u32> {
    // pgrep fails if there are no children.
    let listing = output(&["pgrep", "-P", &root.to_string()]).unwrap_or_default();
    let children = listing.lines().filter_map(|line| line.parse().ok());
    children.flat_map(process_tree).chain([root]).collect()
}

/// Prints the costs of each server, and then the ratios between servers. Each sample holds the cost
/// under the saturating load, then under dnsperf.
fn print(servers: &[Server<'_>], results: &[Samples<[Cost; 2]>]) {
    let loads = ["saturated", "dnsperf"];
    let mut table = Table::new("one UDP worker", servers.iter().map(|server| server.name));
    for (index, load) in loads.into_iter().enumerate() {
        let mut row = |title: &str, decimals: usize, metric: fn(&Cost) -> f64| {
            let medians =
                results.iter().map(|samples| samples.median(|costs| metric(&costs[index])));
            table.row(title, medians.map(|median| format!("{median:.decimals$}")));
        };
        row(&format!("{load}: responses/s"), 0, Cost::rate);
        row("… CPU per response, µs", 2, Cost::micros);
        row("… % of a core", 0, Cost::percent_of_core);
    }
    table.print();

    // Returns a server's median CPU per response under each of the two loads, or `None` if that
    // server was not measured.
    let micros = |name: &str| {
        let column = servers.iter().position(|server| server.name == name)?;
        let samples = &results[column];
        Some([0, 1].map(|index| samples.median(|costs| costs[index].micros())))
    };
    let mut table = Table::new("CPU per response", loads);
    for (first, second, target) in RATIOS {
        // Consul is optional.
        if let Some(numerator) = micros(first)
            && let Some(denominator) = micros(second)
        {
            let ratios =
                [0, 1].map(|index| format!("{:.2}", numerator[index] / denominator[index]));
            table.row(format!("{first} / {second}"), ratios).target(target);
        }
    }
    table.print();
}
