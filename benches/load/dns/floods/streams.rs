//! Floods three TCP ports of an agent: DNS, HTTP and the agent RPC. Each client sends requests as
//! fast as the agent responds.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use herald_runtime::clock::monotonic;
use herald_runtime::task::Tasks;

use super::{Flood, Tally, WEB_INSTANCES};
use crate::agent::Agent;
use crate::daemon::output;
use crate::dns::QUESTION;
use crate::dns::generator::{NOERROR, encode_query, rcode};
use crate::http::Connection;
use crate::rpc::client::Session;

/// The queries that a pipelining client writes before it reads.
const PIPELINE: usize = 64;
/// Number of instances that the registrations update in rotation, so that the catalog stays small.
const INSTANCES: usize = 1_000;

/// Each kind of client, with the flood that it belongs to, its row title in the result table, and
/// the number of such clients.
const CLIENTS: [(Kind, Flood, &str, usize); 6] = [
    (Kind::Pipeline, Flood::Tcp, "DNS over TCP: pipelined queries", 8),
    (Kind::Churn, Flood::Tcp, "DNS over TCP: new connections", 16),
    (Kind::HttpRead, Flood::Http, "HTTP: reads", 32),
    (Kind::HttpWrite, Flood::Http, "HTTP: registrations", 16),
    (Kind::RpcRead, Flood::Rpc, "agent RPC: reads", 32),
    (Kind::RpcWrite, Flood::Rpc, "agent RPC: registrations", 16),
];

#[derive(Clone, Copy)]
enum Kind {
    /// Sends batches of DNS queries over one TCP connection.
    Pipeline,
    /// Opens a new TCP connection for every DNS query.
    Churn,
    HttpRead,
    HttpWrite,
    RpcRead,
    RpcWrite,
}

/// The scheduling priority of the thread that runs the clients.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Priority {
    Normal,
    /// The policy `SCHED_IDLE` (sched(7)): any other thread preempts it at once.
    Idle,
}

/// The clients of one kind.
struct Clients {
    kind: Kind,
    dns: SocketAddr,
    http: SocketAddr,
    session: Session,
    tally: RefCell<Tally>,
    /// Number of registrations that these clients have started.
    registrations: Cell<usize>,
}

/// Runs the clients of `floods` on one new thread until `stop`.
pub(super) fn spawn(
    agent: &Agent,
    floods: &[Flood],
    priority: Priority,
    stop: CancellationToken,
) -> JoinHandle<Result<Vec<Tally>>> {
    let dns = agent.dns();
    let http = agent.http();
    let rpc = agent.rpc();
    let floods = floods.to_vec();
    std::thread::spawn(move || {
        if priority == Priority::Idle {
            // The 0 is the static priority, which must be 0 for this policy.
            output(&["chrt", "--idle", "--pid", "0", &nix::unistd::gettid().to_string()])?;
        }
        crate::block_on(async {
            let tasks = Tasks::new();
            let mut running = Vec::new();
            for (kind, flood, name, count) in CLIENTS {
                if !floods.contains(&flood) {
                    continue;
                }
                let clients = Clients {
                    kind,
                    dns,
                    http,
                    session: Session::new(rpc, &tasks),
                    tally: RefCell::new(Tally::new(name)),
                    registrations: Cell::new(0),
                };
                running.push(clients.run(count, &stop));
            }
            Ok(join_all(running).await)
        })
    })
}

impl Clients {
    /// Runs `count` clients until `stop` is cancelled.
    async fn run(self, count: usize, stop: &CancellationToken) -> Tally {
        let start = monotonic();
        let clients = join_all((0..count).map(|_| self.run_client()));
        stop.run_until_cancelled(clients).await;
        Tally { elapsed: start.elapsed(), ..self.tally.take() }
    }

    async fn run_client(&self) {
        loop {
            if let Err(error) = self.use_connection().await {
                self.tally.borrow_mut().fail(1, || format!("{error:#}"));
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Sends requests over one connection until it fails. A [`Kind::Churn`] client returns after
    /// one request.
    async fn use_connection(&self) -> Result<()> {
        let record_successes = |requests: usize| self.tally.borrow_mut().succeeded += requests;
        match self.kind {
            Kind::Churn => query(&mut connect(self.dns).await?, 1).await.map(record_successes),
            Kind::Pipeline => {
                let mut stream = connect(self.dns).await?;
                loop {
                    record_successes(query(&mut stream, PIPELINE).await?);
                }
            }
            Kind::HttpRead => {
                let mut connection = Connection::open(self.http).await?;
                loop {
                    connection.get("/v1/health/service/web").await?;
                    record_successes(1);
                }
            }
            Kind::HttpWrite => {
                let mut connection = Connection::open(self.http).await?;
                loop {
                    let (number, port) = self.next_instance();
                    let body =
                        json!({"ID": format!("http-{number}"), "Name": "http", "Port": port});
                    connection.put("/v1/agent/service/register", body.to_string()).await?;
                    record_successes(1);
                }
            }
            Kind::RpcRead => loop {
                // With index 0, the read does not block.
                self.session.health("web", 0, WEB_INSTANCES).await?;
                record_successes(1);
            },
            Kind::RpcWrite => loop {
                let (number, port) = self.next_instance();
                self.session.register(&format!("rpc:{number}"), port).await?;
                record_successes(1);
            },
        }
    }

    /// Returns the number of the next instance to register and a new port for it, so that every
    /// registration changes the catalog.
    fn next_instance(&self) -> (usize, u16) {
        let count = self.registrations.get();
        self.registrations.set(count + 1);
        let rotation = count / INSTANCES;
        // Keep the port valid: never 0, and below 65,536.
        let port = 1 + (rotation % 60_000) as u16;
        (count % INSTANCES, port)
    }
}

async fn connect(dns: SocketAddr) -> Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect(dns).await?;
    stream.set_nodelay(true)?;
    // Close with a TCP reset. A normal close leaves sockets in TIME_WAIT, which would exhaust the
    // machine's ports within seconds.
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    Ok(BufReader::new(stream))
}

/// Writes `count` queries at once, reads their responses, and returns `count`.
async fn query(stream: &mut BufReader<TcpStream>, count: usize) -> Result<usize> {
    let query = encode_query(QUESTION)?;
    // Over TCP, each message is preceded by its length in two bytes.
    let framed = [&(query.len() as u16).to_be_bytes(), query.as_slice()].concat();
    stream.write_all(&framed.repeat(count)).await?;

    let mut response = Vec::new();
    for _ in 0..count {
        response.resize(stream.read_u16().await?.into(), 0);
        stream.read_exact(&mut response).await?;
        let rcode = rcode(&response);
        ensure!(rcode == Some(NOERROR), "a response with RCODE {rcode:?}");
    }
    Ok(count)
}
