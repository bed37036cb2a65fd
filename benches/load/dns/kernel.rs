//! The part of `speed` that measures DNS answers from the kernel. It needs root, and herald's
//! feature `kernel`.
//!
//! To measure CPU time, each server runs in its own network namespace, behind a link (a veth pair).
//! Each end of the link receives packets in a kernel thread of its own. The kernel's work for a
//! query would otherwise happen inside the sender's system call, where it cannot be counted.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};

use herald_runtime::clock::monotonic;
use herald_testkit::cpu_time;

use super::QUESTION;
use super::generator::encode_query;
use super::paths::{Server, compare};
use super::peers::{KNOT, KNOT_CONFIG, NameServer, start_name_server};
use crate::agent::Launch;
use crate::bench::{Bench, Program, require};
use crate::daemon::{output, pin, taskset};
use crate::rounds::Rounds;
use crate::stats::micros_each;
use crate::time::scaled;

/// Number of clients. Like a resolver, each has one query in flight. More would overflow Knot's
/// socket buffer.
const SOCKETS: usize = 128;
/// Time allowed for the agent to detect that a question is frequent, and to hand its answer to the
/// kernel.
const WARM_UP: Duration = Duration::from_millis(600);

/// Creates link number `$1` between the network namespaces of this shell and of process `$2`. Then
/// runs the remaining arguments as a command.
///
/// For link `N`, the server's end is `sN` with the address `10.9.N.1`, and the client's end is `cN`
/// with the address `10.9.N.2`.
const LINK_SCRIPT: &str = r#"
link=$1 outer=$2
shift 2
ip link set lo up
ip link add s$link type veth peer name c$link netns $outer
configure='mount -t sysfs sysfs /sys; ip address add $1/24 dev $0; ip link set $0 up
    ethtool -K $0 gro on tso off tx-udp-segmentation off; echo 1 >/sys/class/net/$0/threaded'
sh -ec "$configure" s$link 10.9.$link.1
nsenter --target $outer --net unshare --mount sh -ec "$configure" c$link 10.9.$link.2
exec "$@"
"#;

pub(crate) async fn run(bench: &Bench, rounds: Rounds) -> Result<()> {
    require("ethtool", "ethtool")?;
    let with_kernel = |interface: &str| Program {
        name: "kernel",
        flags: vec![format!(r#"-hcl=dns_config {{ kernel_interfaces = ["{interface}"] }}"#)],
        ..bench.herald.clone()
    };
    let sockets = Program { name: "socket", ..bench.herald.clone() };

    let pinned = || Launch::default().pinned(bench);
    let kernel = Server::agent(bench, &with_kernel("lo"), pinned()).await?;
    // The agent logs a message that names this setting if it cannot answer from the kernel.
    let log = kernel.daemon.log_tail();
    if let Some(line) = log.lines().find(|line| line.contains("kernel_interfaces")) {
        println!("\nThe kernel's answers are not measured: {line}");
        return Ok(());
    }

    let servers = vec![kernel, Server::agent(bench, &sockets, pinned()).await?];
    // With a single query in flight, the time per answer is the time of a round trip.
    let in_flight = 1;
    let round_trip = async |server: &Server| {
        exchange(server.address, in_flight, WARM_UP)?;
        let answers = exchange(server.address, in_flight, rounds.time)?;
        Ok(micros_each(rounds.time, answers))
    };
    let title = "round trip of one lookup on loopback";
    compare(title, "<= 0.25 times socket", servers, QUESTION, rounds, round_trip).await?;

    let mut servers = Vec::new();
    // `s1` is the server's end of link 1.
    for (link, program) in [(1, &with_kernel("s1")), (2, &sockets)] {
        let LinkedHost { ip, wrapper } = behind_link(bench, link);
        let launch = Launch { ip: Some(ip), wrapper, ..Launch::default() };
        servers.push(Server::agent(bench, program, launch).await?);
    }
    let LinkedHost { ip, wrapper } = behind_link(bench, 3);
    let NameServer { address, daemon } = start_name_server(bench, ip, wrapper, KNOT, KNOT_CONFIG)?;
    servers.push(Server { name: "Knot", address, daemon });
    let measure = async |server: &Server| cpu_per_answer(bench, server, rounds.time);
    let title = "CPU per answer over veth, with the kernel's receive thread";
    compare(title, "<= 0.45 times Knot", servers, QUESTION, rounds, measure).await
}

/// The network namespace at the far end of a veth link.
struct LinkedHost {
    ip: Ipv4Addr,
    /// The command prefix that creates the namespace and runs a server in it.
    wrapper: Vec<String>,
}

/// Returns what is needed to start a server behind link number `link`.
fn behind_link(bench: &Bench, link: u8) -> LinkedHost {
    let number = link.to_string();
    let outer = std::process::id().to_string();
    // The second "sh" becomes the script's `$0`.
    let shell = ["unshare", "--net", "--mount", "sh", "-ec", LINK_SCRIPT, "sh", &number, &outer];
    let wrapper = shell.map(String::from).into_iter().chain(taskset(bench));
    LinkedHost { ip: Ipv4Addr::new(10, 9, link, 1), wrapper: wrapper.collect() }
}

/// Returns the CPU time of the server and of its link's receive thread per answer, in microseconds.
fn cpu_per_answer(bench: &Bench, server: &Server, time: Duration) -> Result<f64> {
    let address = server.address.ip().to_string();
    let link = address.split('.').nth(2).context("the address has no link number")?;
    // `LINK_SCRIPT` names the server's end of a link `s{link}`, and the client's end `c{link}`.
    let receive_thread = |end| -> Result<u32> {
        let id = output(&["pgrep", "-n", &format!("^napi/{end}{link}-")])?;
        Ok(id.trim().parse()?)
    };
    let counted = [server.daemon.process.id(), receive_thread("s")?];
    pin(receive_thread("c")?, bench.load_cpu)?;
    for process in counted {
        pin(process, bench.server_cpu)?;
    }

    let total = || counted.iter().map(|&id| Ok(cpu_time(id)?)).sum::<Result<Duration>>();
    exchange(server.address, SOCKETS, WARM_UP)?;
    let before = total()?;
    let answers = exchange(server.address, SOCKETS, time)?;
    Ok(micros_each(total()?.saturating_sub(before), answers))
}

/// Keeps one query in flight on each of `count` sockets for `time`. Returns the number of answers.
fn exchange(server: SocketAddr, count: usize, time: Duration) -> Result<usize> {
    let query = encode_query(QUESTION)?;
    let mut sockets = Vec::new();
    for _ in 0..count {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(server)?;
        socket.set_read_timeout(Some(scaled(Duration::from_secs(1))))?;
        socket.send(&query)?;
        sockets.push(socket);
    }

    let start = monotonic();
    let mut answers = 0;
    while start.elapsed() < time {
        for socket in &sockets {
            socket.recv(&mut [0; 512]).context("a query was lost")?;
            socket.send(&query)?;
        }
        answers += count;
    }

    // Wait for the last responses. Otherwise the queries still in flight, together with the queries
    // of the next call, would overflow the link's queue.
    for socket in &sockets {
        socket.recv(&mut [0; 512]).context("a query was lost")?;
    }
    Ok(answers)
}
