//! Floods DNS over TCP, HTTP and the agent RPC. Each client asks again as soon as it has its answer.
//!
//! The clients share one thread of the class `SCHED_IDLE` (sched(7)), which every other thread of
//! the load displaces at once.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use herald::clock::monotonic;
use herald::task::Tasks;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::agent::{NAME, Ports, SERVICE, block_on};
use super::connection::Connection;
use super::tally::Tally;
use super::{requests, rpc};
use crate::query;

/// Queries that a pipelining client writes before it reads.
const PIPELINE: usize = 64;

/// Instances that the registrations of one flood rewrite in turn, so that the catalog stays small.
const INSTANCES: u64 = 1_000;

/// Each kind of client: its flood, its row in the table, and how many there are.
const CLIENTS: [(&str, &str, Kind, usize); 6] = [
    ("tcp", "DNS over TCP: pipelined queries", Kind::Pipeline, 8),
    ("tcp", "DNS over TCP: new connections", Kind::Churn, 16),
    ("http", "HTTP: reads", Kind::HttpRead, 32),
    ("http", "HTTP: registrations", Kind::HttpWrite, 16),
    ("rpc", "agent RPC: reads", Kind::RpcRead, 32),
    ("rpc", "agent RPC: registrations", Kind::RpcWrite, 16),
];

#[derive(Clone, Copy)]
enum Kind {
    Pipeline,
    Churn,
    HttpRead,
    HttpWrite,
    RpcRead,
    RpcWrite,
}

/// The floods while they run.
pub(super) struct Streams {
    stop: CancellationToken,
    thread: JoinHandle<Result<Vec<Tally>>>,
}

/// What the clients of one kind share.
struct Flood {
    kind: Kind,
    ports: Ports,
    session: rpc::Session,
    tally: RefCell<Tally>,
    /// Numbers the registrations.
    numbers: RefCell<std::ops::RangeFrom<u64>>,
}

/// Tells whether `name` is one of the floods here.
pub(super) fn is_flood(name: &str) -> bool {
    CLIENTS.iter().any(|(flood, ..)| *flood == name)
}

impl Streams {
    /// Starts the clients of `floods`.
    pub(super) fn start(floods: &[&str], ports: Ports, server: &rpc::Server) -> Self {
        let chosen = CLIENTS.into_iter().filter(|(it, ..)| floods.contains(it));
        let chosen: Vec<_> = chosen.collect();
        let stop = CancellationToken::new();
        let (stopping, server) = (stop.clone(), server.clone());
        let run = async move || {
            let tasks = Tasks::new();
            let floods = chosen.into_iter().map(|(_, name, kind, clients)| {
                let flood = Flood {
                    kind,
                    ports,
                    session: server.session(&tasks),
                    tally: RefCell::new(Tally::new(name)),
                    numbers: RefCell::new(0..),
                };
                flood.run(clients, &stopping)
            });
            Ok(join_all(floods).await)
        };
        let thread = std::thread::spawn(|| yield_to_others().and_then(|()| block_on(run())));
        Self { stop, thread }
    }

    /// Stops the clients, and returns what they have reached.
    pub(super) fn finish(self) -> Result<Vec<Tally>> {
        self.stop.cancel();
        self.thread.join().expect("it does not panic")
    }
}

impl Flood {
    async fn run(self, clients: usize, stop: &CancellationToken) -> Tally {
        let start = monotonic();
        let clients = join_all((0..clients).map(|_| self.client()));
        stop.run_until_cancelled(clients).await;
        Tally {
            time: start.elapsed(),
            ..self.tally.take()
        }
    }

    /// Asks for ever, with a new connection after each failure.
    async fn client(&self) {
        loop {
            if let Err(error) = self.connection().await {
                self.tally.borrow_mut().fail(1, || format!("{error:#}"));
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Asks over one connection until that fails; a churning client asks once.
    async fn connection(&self) -> Result<()> {
        let done = |count: usize| self.tally.borrow_mut().done += count as u64;
        match self.kind {
            Kind::Churn => {
                let mut stream = connect(self.ports.dns).await?;
                ask(&mut stream, 1).await.map(done)
            }
            Kind::Pipeline => {
                let mut stream = connect(self.ports.dns).await?;
                loop {
                    done(ask(&mut stream, PIPELINE).await?);
                }
            }
            Kind::HttpRead => {
                let mut http = Connection::open(self.ports.http).await?;
                loop {
                    http.get(&format!("/v1/health/service/{SERVICE}")).await?;
                    done(1);
                }
            }
            Kind::HttpWrite => {
                let mut http = Connection::open(self.ports.http).await?;
                loop {
                    let (instance, port) = self.next_instance();
                    let body =
                        json!({"ID": format!("http-{instance}"), "Name": "http", "Port": port});
                    http.put("/v1/agent/service/register", body.to_string())
                        .await?;
                    done(1);
                }
            }
            Kind::RpcRead => loop {
                let body = requests::health(SERVICE, 0);
                self.session.call("Health.ServiceNodes", &body).await?;
                done(1);
            },
            Kind::RpcWrite => loop {
                let (instance, port) = self.next_instance();
                let body = requests::register(&format!("rpc:{instance}"), port);
                self.session.call("Catalog.Register", &body).await?;
                done(1);
            },
        }
    }

    /// Picks an instance and a port that it does not have, so that each registration is a change.
    fn next_instance(&self) -> (u64, u16) {
        let number = self.numbers.borrow_mut().next().unwrap_or_default();
        (number % INSTANCES, 1 + (number / INSTANCES % 60_000) as u16)
    }
}

/// Moves this thread to `SCHED_IDLE`.
fn yield_to_others() -> Result<()> {
    let link = std::fs::read_link("/proc/thread-self")?;
    let thread = link.file_name().context("the id of this thread")?;
    let mut chrt = Command::new("chrt");
    let status = chrt.args(["--idle", "--pid", "0"]).arg(thread).status();
    ensure!(status.context("chrt")?.success(), "chrt failed");
    Ok(())
}

async fn connect(dns: SocketAddr) -> Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect(dns).await?;
    stream.set_nodelay(true)?;
    // A reset leaves no TIME_WAIT, which would use up the ports of this machine within seconds.
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    Ok(BufReader::new(stream))
}

/// Writes `count` queries at once, reads their answers, and returns `count`.
async fn ask(stream: &mut BufReader<TcpStream>, count: usize) -> Result<usize> {
    let query = query(NAME, "SRV")?;
    let framed = [&u16::try_from(query.len())?.to_be_bytes(), query.as_slice()].concat();
    stream.write_all(&framed.repeat(count)).await?;
    let mut answer = Vec::new();
    for _ in 0..count {
        answer.resize(stream.read_u16().await?.into(), 0);
        stream.read_exact(&mut answer).await?;
        let rcode = crate::rcode(&answer);
        ensure!(rcode == Some(0), "an answer with RCODE {rcode:?}");
    }
    Ok(count)
}
