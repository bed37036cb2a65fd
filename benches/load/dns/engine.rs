//! herald's DNS engine without the rest of an agent, in a child process: `load serve IP MODE`. The
//! engine owns the sockets and worker threads, and passes each query to a handler. In a real agent,
//! that handler is the responder, which answers from the catalog.
//!
//! The child answers DNS on port 8600 with one worker. Once it is ready, it accepts one control
//! connection, on which each command and each reply is one line. The child exits when the control
//! connection closes.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::num::NonZeroUsize;

use anyhow::{Result, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use herald_dns::{
    self as dns, Action, Config, Handle, Handler, ReceivedQuery, Responder, StaticZones,
};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::{Reader, open_server};

use crate::bench::Bench;
use crate::daemon::{Daemon, taskset};
use crate::support;

const DNS_PORT: u16 = 8600;
const CONTROL_PORT: u16 = 8601;
/// The offset of the first byte of flags in a DNS message, after the message ID.
const FLAGS_OFFSET: usize = 2;
/// The response bit (QR) in the byte at [`FLAGS_OFFSET`].
const RESPONSE_BIT: u8 = 0x80;

#[derive(clap::Args)]
pub(crate) struct Options {
    ip: Ipv4Addr,
    /// A `Mode` in JSON
    mode: String,
}

/// What answers the queries.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(crate) enum Mode {
    /// The real responder, with one instance of `web` on the node `n1`.
    Single,
    /// The real responder, with the services `service-0`, `service-1` and so on, each of which has
    /// `instances` instances.
    Filled { services: usize, instances: usize, nodes: usize },
    /// The engine with a handler that only sets the response bit.
    Identity,
    /// No engine: one receive and one send for each datagram.
    Echo,
}

impl Mode {
    /// Returns the `Filled` mode with one node for each instance, up to 10,000 nodes.
    pub(crate) fn filled(services: usize, instances: usize) -> Self {
        Self::Filled { services, instances, nodes: (services * instances).min(10_000) }
    }
}

/// The outcomes of the queries since the previous reading.
#[derive(Deserialize, Serialize)]
pub(crate) struct Outcomes {
    pub(crate) answered: usize,
    /// Queries that the engine discarded because they had waited too long.
    pub(crate) shed: usize,
    /// Queries that the kernel dropped at the engine's socket.
    pub(crate) kernel_dropped: usize,
}

/// The parent's handle to the child.
pub(crate) struct Engine {
    pub(crate) address: SocketAddr,
    pub(crate) daemon: Daemon,
    control: BufReader<TcpStream>,
}

impl Engine {
    /// Starts this program as the engine, on the server's core.
    pub(crate) async fn start(bench: &Bench, mode: Mode) -> Result<Self> {
        let mut command = taskset(bench);
        command.push(std::env::current_exe()?.display().to_string());
        Self::start_with(bench, command, mode).await
    }

    /// Starts the engine with `command`, which ends in the path of some build of this program.
    pub(crate) async fn start_with(
        bench: &Bench,
        mut command: Vec<String>,
        mode: Mode,
    ) -> Result<Self> {
        let ip = bench.new_address();
        command.extend(["serve".to_owned(), ip.to_string(), json!(mode).to_string()]);
        let daemon = Daemon::spawn(bench, command)?;
        let connect = async || Ok(TcpStream::connect((ip, CONTROL_PORT))?);
        let control = daemon.wait_until(connect).await?;
        Ok(Self { address: (ip, DNS_PORT).into(), daemon, control: BufReader::new(control) })
    }

    /// Returns the outcomes of the queries since the previous call.
    pub(crate) fn take_outcomes(&mut self) -> Result<Outcomes> {
        self.request("outcomes")
    }

    fn request<T: DeserializeOwned>(&mut self, command: &str) -> Result<T> {
        let mut line = String::new();
        // Send the line in a single write, because Nagle's algorithm would delay a second one.
        self.control.get_mut().write_all(format!("{command}\n").as_bytes())?;
        self.control.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }
}

/// Runs the child.
pub(crate) fn serve(options: &Options) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    // The engine spawns tasks, so the runtime must stay current while it runs.
    let _entered = runtime.enter();
    let config = Config {
        addresses: vec![options.ip.into()],
        port: DNS_PORT,
        workers: Some(NonZeroUsize::MIN),
        ..Config::default()
    };
    let zones = StaticZones::none();
    let metrics = Metrics::new();
    let tasks = Tasks::new();

    let (mut writer, reader) = open_server();
    let mode = serde_json::from_str(&options.mode)?;
    match mode {
        Mode::Single => support::apply(&mut writer, [support::register_web()]),
        Mode::Filled { services, instances, nodes } => {
            support::fill(&mut writer, nodes, services, instances);
        }
        Mode::Identity => {}
        Mode::Echo => return echo(options.ip),
    }
    let handle = if let Mode::Identity = mode {
        dns::start(&config, zones, || Identity, &metrics, &tasks)?
    } else {
        let sources = sources(reader)?;
        let new_responder = move || Responder::new(sources.clone());
        dns::start(&config, zones, new_responder, &metrics, &tasks)?
    };
    control(options.ip, &handle)
}

fn sources(catalog: Reader) -> Result<dns::Sources> {
    let mut options = dns::Options::new("dc1".parse()?, "n1".parse()?);
    options.enable_additional_node_meta_txt = false;
    Ok(support::dns_sources(catalog, options))
}

/// Accepts the control connection, and executes its commands until it closes.
fn control(ip: Ipv4Addr, handle: &Handle) -> Result<()> {
    let (stream, _) = TcpListener::bind((ip, CONTROL_PORT))?.accept()?;
    let mut previous = handle.totals();
    for command in BufReader::new(&stream).lines() {
        let reply: Value = match command?.as_str() {
            "outcomes" => {
                let totals = handle.totals();
                let outcomes = Outcomes {
                    answered: (totals.answered - previous.answered) as usize,
                    shed: (totals.shed - previous.shed) as usize,
                    kernel_dropped: (totals.kernel_dropped - previous.kernel_dropped) as usize,
                };
                previous = totals;
                json!(outcomes)
            }
            unknown => bail!("unknown command {unknown:?}"),
        };
        (&stream).write_all(format!("{reply}\n").as_bytes())?;
    }
    Ok(())
}

/// A handler that returns each query unchanged, except that it sets the response bit.
struct Identity;

impl Handler for Identity {
    fn handle(&mut self, received: &ReceivedQuery, buffer: &mut [u8]) -> Action {
        match buffer.get_mut(FLAGS_OFFSET) {
            Some(flags) if *flags & RESPONSE_BIT == 0 => {
                *flags |= RESPONSE_BIT;
                Action::Send(received.length)
            }
            _ => Action::Drop,
        }
    }
}

/// Sends each query back with the response bit set, until the process is killed. Control commands
/// are not supported.
fn echo(ip: Ipv4Addr) -> Result<()> {
    let socket = UdpSocket::bind((ip, DNS_PORT))?;
    // The parent takes a successful connection to this port as the sign that the child is ready.
    let _control = TcpListener::bind((ip, CONTROL_PORT))?;
    let mut buffer = vec![0; 65_535];
    loop {
        let (length, source) = socket.recv_from(&mut buffer)?;
        buffer[FLAGS_OFFSET] |= RESPONSE_BIT;
        socket.send_to(&buffer[..length], source)?;
    }
}
