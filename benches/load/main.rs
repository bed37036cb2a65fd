//! Measures herald from the outside: starts servers on loopback, puts them under load and prints
//! Markdown tables. `docs/benchmarks.md` has the commands and the recorded results.
//!
//! A result that misses its target is printed, but does not fail the run. A wrong response, a lost
//! write or a timeout does fail it.

#![expect(clippy::print_stdout, reason = "the results are the output")]
#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "counts and rates are small and never negative"
)]

mod agent;
mod bench;
mod checks;
mod cluster;
mod daemon;
mod dns;
mod http;
mod rounds;
mod rpc;
mod stats;
#[path = "../../tests/support/subscription.rs"]
mod subscription;
#[path = "../support/mod.rs"]
mod support;
mod table;
mod throughput;
mod time;

use anyhow::{Result, bail};
use clap::{CommandFactory, Parser, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

use crate::bench::Bench;

// The `serve` subcommand runs herald's DNS engine in this binary, so use the same allocator as
// herald.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures herald under load, and compares it with an earlier build and with Consul.
///
/// All timeouts are multiplied by the variable `HERALD_TIME_SCALE` (default 1).
#[derive(Parser)]
#[command(name = "load", bin_name = "cargo bench --bench load --")]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    options: bench::Options,
    /// Cargo appends this flag.
    #[arg(long, global = true, hide = true)]
    bench: bool,
    /// `cargo bench -- --test` passes this flag to every bench.
    #[arg(long, hide = true)]
    test: bool,
    /// Set by this program when it has entered a new network namespace.
    #[arg(long, global = true, hide = true)]
    in_namespace: bool,
}

#[derive(Subcommand)]
enum Command {
    /// The main results of several measurements from one run, as shown in the README
    Summary(cluster::summary::Options),
    /// CPU per read, write and DNS answer, and the size, compared with Consul, etcd, Knot, NSD and Unbound
    Speed(cluster::speed::Options),
    /// Errors, memory and DNS latency under 10,000 blocking queries on a large service that keeps changing
    Readers(cluster::speed::readers::Options),
    /// Latency and memory of the streaming backend with 10,000 subscriptions
    Subscriptions(cluster::subscriptions::Options),
    /// CPU per DNS query, compared with Knot, NSD, Consul and an echo server
    Peers(dns::peers::Options),
    /// CPU per DNS query in small and large catalogs
    Growth(dns::growth::Options),
    /// Instructions per DNS query; --before names another build of this program
    Instructions(dns::instructions::Options),
    /// Instructions for zone-aware answers and for counting callers, and the query rate with dnstap
    Routing(dns::routing::Options),
    /// DNS at twice the query rate that it can answer, and while the process is paused
    Saturation(dns::saturation::Options),
    /// DNS over UDP while the agent's other ports are flooded
    Floods(dns::floods::Options),
    /// CPU, memory and start delay of many HTTP checks
    Checks(checks::Options),
    /// The agent RPC: idle sessions, blocking queries and calls per second
    Rpc(rpc::Options),
    /// Registrations per second, at three servers and at one agent
    Registrations(cluster::registrations::Options),
    /// Time from the acknowledgement of a registration until it is in DNS
    Visible(cluster::visible::Options),
    /// Write outage and failed lookups when the leader is killed
    Kills(cluster::kills::Options),
    /// Time until a dead agent's instances are removed from answers, and until gossip declares the
    /// agent failed
    Deaths(cluster::deaths::Options),
    /// Traffic, server CPU and memory for idle client agents
    Idle(cluster::idle::Options),
    /// Bytes, CPU and memory for the names that client agents keep current
    Fanout(cluster::fanout::Options),
    /// Server cost, latency and recovery with 10,000 client agents without gossip
    Fleet(cluster::fleet::Options),
    /// Time until many client agents that start at once have joined
    Storm(cluster::storm::Options),
    /// A server and a client agent in a pool of 10,000 scripted gossip members
    Members(cluster::members::Options),
    /// Restart of a server with a large catalog after SIGKILL
    Restart(cluster::restart::Options),
    /// The key/value store: writes, reads, lists, transactions, blocking queries and memory
    Keys(cluster::keys::Options),
    /// ACLs: CPU per request, instructions per DNS query, and time until a deleted token is refused
    Tokens(cluster::tokens::Options),
    /// Print the names of all measurements, one per line
    List,
    /// Run only the DNS engine; measurements start this as a child process
    #[command(hide = true)]
    Serve(dns::engine::Options),
    /// Run many client agents; `fleet` starts this as a child process
    #[command(hide = true)]
    FleetWorker(cluster::fleet::worker::Options),
}

impl Command {
    /// Returns whether the measurement adds packet filter rules or network interfaces.
    fn needs_network_namespace(&self) -> bool {
        match self {
            Self::Deaths(options) => options.filters_packets(),
            // `summary` includes faults from `deaths`, and `speed` creates veth links.
            Self::Summary(_) | Self::Speed(_) => true,
            _ => false,
        }
    }
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    match cli.command {
        None => Ok(Cli::command().print_help()?),
        Some(Command::List) => {
            list_measurements();
            Ok(())
        }
        Some(Command::Serve(options)) => dns::engine::serve(&options),
        Some(Command::FleetWorker(options)) => block_on(cluster::fleet::worker::run(&options)),
        Some(command) => {
            if command.needs_network_namespace() {
                cluster::deaths::enter_network_namespace(cli.in_namespace)?;
            }
            raise_open_file_limit()?;
            let bench = Bench::new(cli.options)?;
            println!("{}", bench.describe_machine()?);
            block_on(measure_until_signal(&bench, command))
        }
    }
}

fn list_measurements() {
    for subcommand in Cli::command().get_subcommands() {
        let name = subcommand.get_name();
        if !matches!(name, "list" | "serve" | "fleet-worker") {
            println!("{name}");
        }
    }
}

/// Raises the limit on open files: each of up to 10,000 blocking queries needs its own connection.
fn raise_open_file_limit() -> Result<()> {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
    Ok(())
}

async fn measure_until_signal(bench: &Bench, command: Command) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    // Dropping the measurement kills its servers and removes their files.
    tokio::select! {
        result = Box::pin(measure(bench, command)) => result,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

async fn measure(bench: &Bench, command: Command) -> Result<()> {
    match command {
        Command::Summary(options) => cluster::summary::run(bench, &options).await,
        Command::Speed(options) => cluster::speed::run(bench, &options).await,
        Command::Readers(options) => cluster::speed::readers::run(bench, &options).await,
        Command::Subscriptions(options) => cluster::subscriptions::run(bench, &options).await,
        Command::Peers(options) => dns::peers::run(bench, &options).await,
        Command::Growth(options) => dns::growth::run(bench, &options).await,
        Command::Instructions(options) => dns::instructions::run(bench, &options).await,
        Command::Routing(options) => dns::routing::run(bench, &options).await,
        Command::Saturation(options) => dns::saturation::run(bench, &options).await,
        Command::Floods(options) => dns::floods::run(bench, &options).await,
        Command::Checks(options) => checks::run(bench, &options).await,
        Command::Rpc(options) => rpc::run(bench, &options).await,
        Command::Registrations(options) => cluster::registrations::run(bench, &options).await,
        Command::Visible(options) => cluster::visible::run(bench, &options).await,
        Command::Kills(options) => cluster::kills::run(bench, &options).await,
        Command::Deaths(options) => cluster::deaths::run(bench, &options).await,
        Command::Idle(options) => cluster::idle::run(bench, &options).await,
        Command::Fanout(options) => cluster::fanout::run(bench, &options).await,
        Command::Fleet(options) => cluster::fleet::run(bench, &options).await,
        Command::Storm(options) => cluster::storm::run(bench, &options).await,
        Command::Members(options) => cluster::members::run(bench, &options).await,
        Command::Restart(options) => cluster::restart::run(bench, &options).await,
        Command::Keys(options) => cluster::keys::run(bench, &options).await,
        Command::Tokens(options) => cluster::tokens::run(bench, &options).await,
        Command::List | Command::Serve(_) | Command::FleetWorker(_) => {
            unreachable!("`main` runs these itself")
        }
    }
}

/// Runs `future` on a single-threaded runtime, so that generating load uses at most one core.
fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build()?.block_on(future)
}
