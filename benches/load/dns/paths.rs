//! The DNS part of `speed`: CPU per answer in the situations that `peers` does not measure. These
//! are shared cores, cached answers from a recursor, TCP, and a build with another C library.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use herald_dns_client::send_query;
use herald_testkit::cpu_time;
use herald_types::Transport;

use super::generator::encode_query;
use super::peers::{
    KNOT, KNOT_CONFIG, NSD, NSD_CONFIG, NameServer, process_tree, start_name_server, start_with_web,
};
use super::{Cost, Load, QUESTION};
use crate::agent::Launch;
use crate::bench::{Bench, Program, require};
use crate::daemon::{Daemon, pin, taskset};
use crate::rounds::{Rounds, interleave};
use crate::stats::micros_each;
use crate::table::Table;
use crate::throughput::{drive, during};

/// A question for a name outside the agent's zones, which the agent forwards to its recursor.
const OUTSIDE_QUESTION: &str = "www.example A";
/// Number of concurrent clients in [`connect_each_time`].
const TCP_CLIENTS: usize = 16;

/// `ADDRESS`, `DIRECTORY` and `RECURSOR` are placeholders.
const UNBOUND_CONFIG: &str = r#"
server:
    interface: ADDRESS@8600
    num-threads: 1
    username: ""
    chroot: ""
    directory: "DIRECTORY"
    pidfile: ""
    use-syslog: no
    so-rcvbuf: 4m
    do-not-query-localhost: no
    module-config: "iterator"
forward-zone:
    name: "example."
    forward-addr: RECURSOR@8600
"#;

/// A running DNS server.
pub(super) struct Server {
    pub(super) name: &'static str,
    pub(super) address: SocketAddr,
    pub(super) daemon: Daemon,
}

impl Server {
    /// Starts a `-dev` agent with one instance of `web`.
    pub(super) async fn agent(
        bench: &Bench,
        program: &Program,
        mut launch: Launch,
    ) -> Result<Self> {
        "agent".clone_into(&mut launch.name);
        launch.flags.extend(["-dev", "-log-level=warn"].map(String::from));
        let agent = start_with_web(bench, program, launch).await?;
        Ok(Self { name: program.name, address: agent.dns(), daemon: agent.daemon })
    }

    /// Starts a name server other than herald, on a loopback address. [`start_name_server`]
    /// describes `wrapper`, `command` and `config`.
    fn peer(
        bench: &Bench,
        name: &'static str,
        wrapper: Vec<String>,
        command: &[&str],
        config: &str,
    ) -> Result<Self> {
        let NameServer { address, daemon } =
            start_name_server(bench, bench.new_address(), wrapper, command, config)?;
        Ok(Self { name, address, daemon })
    }

    pub(super) async fn wait_for_answer(&self, question: &str) -> Result<()> {
        let question = question.parse()?;
        let answers = async || {
            let response =
                send_query(self.address, Transport::Udp, &question, Duration::from_secs(1)).await?;
            ensure!(!response.message.answers.is_empty(), "{}: {}", self.name, response.code());
            Ok(())
        };
        self.daemon.wait_until(answers).await
    }

    /// Returns a function that reads the CPU time of the server's processes.
    fn cpu_clock(&self) -> impl Fn() -> Result<Duration> + use<> {
        let processes = process_tree(self.daemon.process.id());
        move || processes.iter().map(|&id| Ok(cpu_time(id)?)).sum()
    }

    /// Puts the server under `load` for `time`. Returns its CPU time per answer, in microseconds.
    fn cpu_per_answer(&self, load: Load<'_>, time: Duration) -> Result<f64> {
        Ok(Cost::measure(self.address, load, time, self.cpu_clock())?.micros())
    }
}

/// Starts an agent of each of `programs`, with the options that `launch` returns.
async fn agents(
    bench: &Bench,
    programs: &[&Program],
    launch: impl Fn() -> Launch,
) -> Result<Vec<Server>> {
    let mut servers = Vec::new();
    for program in programs {
        servers.push(Server::agent(bench, program, launch()).await?);
    }
    Ok(servers)
}

/// Waits until all servers answer `question`. Then prints a table of one row, with the median of
/// `measure` for each server.
pub(super) async fn compare(
    title: &str,
    target: &'static str,
    mut servers: Vec<Server>,
    question: &str,
    rounds: Rounds,
    measure: impl AsyncFn(&Server) -> Result<f64>,
) -> Result<()> {
    for server in &servers {
        server.wait_for_answer(question).await?;
    }
    let measure_round = async |server: &mut Server, _| measure(server).await;
    let results = interleave(rounds.count, &mut servers, measure_round).await?;

    let mut table = Table::new("DNS, µs", servers.iter().map(|server| server.name));
    table.median(title, &results, |micros| *micros).target(target);
    table.print();
    Ok(())
}

/// Measures herald's defaults with nothing pinned, so that server and client share the cores.
pub(crate) async fn on_shared_cores(bench: &Bench, rounds: Rounds) -> Result<()> {
    require("nsd", "nsd")?;
    require("dnsperf", "dnsperf")?;
    let mut servers = agents(bench, &bench.builds(), Launch::default).await?;
    // herald has a worker for each core, so also measure NSD with a process for each core.
    let cores = std::thread::available_parallelism()?;
    let per_core = NSD_CONFIG.replace("server-count: 1", &format!("server-count: {cores}"));
    servers.push(Server::peer(bench, "NSD", Vec::new(), NSD, &per_core)?);
    servers.push(Server::peer(bench, "NSD, one process", Vec::new(), NSD, NSD_CONFIG)?);

    let questions = bench.new_directory()?.join("questions");
    std::fs::write(&questions, format!("{QUESTION}\n"))?;
    let measure =
        async |server: &Server| server.cpu_per_answer(Load::Dnsperf(&questions), rounds.time);
    let title = "CPU per answer over UDP, on cores shared with dnsperf";
    compare(title, "<= 1 times NSD", servers, QUESTION, rounds, measure).await
}

/// Measures with the servers on one core. The caller must have pinned the load to another core.
pub(crate) async fn on_one_core(bench: &Bench, glibc: &Program, rounds: Rounds) -> Result<()> {
    require("knotd", "knot")?;
    require("unbound", "unbound")?;
    let pinned = || Launch::default().pinned(bench);

    // Knot stands in for the recursor, by serving the usual zone file as `example.`.
    let recursor_config = KNOT_CONFIG.replace("domain: consul.", "domain: example.");
    let recursor = Server::peer(bench, "recursor", Vec::new(), KNOT, &recursor_config)?;
    recursor.wait_for_answer(OUTSIDE_QUESTION).await?;
    let forwarding =
        || Launch { flags: vec![format!("-recursor={}", recursor.address)], ..pinned() };
    let mut servers = agents(bench, &bench.builds(), forwarding).await?;
    let config = UNBOUND_CONFIG.replace("RECURSOR", &recursor.address.ip().to_string());
    let unbound =
        Server::peer(bench, "Unbound", taskset(bench), &["unbound", "-d", "-c"], &config)?;
    servers.push(unbound);
    let measure = async |server: &Server| {
        server.cpu_per_answer(Load::Saturating(OUTSIDE_QUESTION), rounds.time)
    };
    let title = "CPU per answer for a cached outside name";
    compare(title, "<= 1 times Unbound", servers, OUTSIDE_QUESTION, rounds, measure).await?;

    let mut servers = agents(bench, &bench.builds(), pinned).await?;
    let knot = Server::peer(bench, "Knot", taskset(bench), KNOT, KNOT_CONFIG)?;
    knot.wait_for_answer(QUESTION).await?;
    // Knot sets the CPU affinity of its own threads, so pin it again now that it has started.
    pin(knot.daemon.process.id(), bench.server_cpu)?;
    servers.push(knot);
    let measure = async |server: &Server| connect_each_time(server, rounds.time).await;
    let title = "CPU per answer over TCP, with a connection for each";
    compare(title, "<= 1 times Knot", servers, QUESTION, rounds, measure).await?;

    let programs: Vec<_> = bench.builds().into_iter().chain([glibc]).collect();
    let servers = agents(bench, &programs, pinned).await?;
    let measure =
        async |server: &Server| server.cpu_per_answer(Load::Saturating(QUESTION), rounds.time);
    let title = "CPU per answer over UDP, saturated";
    compare(title, "<= 1.02 times glibc", servers, QUESTION, rounds, measure).await
}

/// Opens a new TCP connection for each query. Returns the CPU per answer, in microseconds.
async fn connect_each_time(server: &Server, time: Duration) -> Result<f64> {
    let query = encode_query(QUESTION)?;
    // Over TCP, each message is preceded by its length in two bytes.
    let framed = [&(query.len() as u16).to_be_bytes()[..], &query].concat();
    let exchange = async |(): &mut (), _| {
        let mut stream = TcpStream::connect(server.address).await?;
        stream.write_all(&framed).await?;
        let length = stream.read(&mut [0; 512]).await?;
        // A response repeats the question, so one with records is longer than the query.
        ensure!(length > framed.len(), "{} sent {length} bytes", server.name);
        Ok(())
    };

    let cpu_time = server.cpu_clock();
    let before = cpu_time()?;
    // A client keeps no state between queries, so it is just `()`.
    let answers = drive(vec![(); TCP_CLIENTS], during(time), exchange).await?.len();
    Ok(micros_each(cpu_time()?.saturating_sub(before), answers))
}
