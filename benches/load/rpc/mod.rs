//! Measures the CPU and memory that the agent RPC (port 8300) uses on a `-dev` server pinned to one
//! core. A session here is one multiplexed RPC connection, not a Consul session.

pub(crate) mod client;

use std::slice;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tokio::task::JoinSet;
use tokio::time::sleep;

use herald_runtime::clock::monotonic;
use herald_runtime::task::Tasks;

use self::client::Session;
use crate::agent::{Agent, Launch};
use crate::bench::{Bench, full_or_smoke};
use crate::rounds::{interleave, side_by_side};
use crate::stats::{Latencies, micros_each};
use crate::table::Table;
use crate::throughput::{Throughput, drive, during};
use crate::time::{retry, seconds};

/// Number of services that the blocking queries watch. The queries are divided evenly among them.
const SERVICES: usize = 100;
const QUERIES_PER_SESSION: usize = 200;
/// Number of instances of the service that [`calls`] reads.
const WEB_INSTANCES: u16 = 3;
/// Time allowed for queries to start blocking, and for any spurious wake-ups of other services'
/// queries to arrive.
const GRACE: Duration = Duration::from_millis(500);
const WAKE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Rounds of calls
    #[arg(long, default_value_t = full_or_smoke(5, 1))]
    rounds: usize,
    /// Seconds of each round of calls
    #[arg(long = "seconds", value_parser = seconds, default_value = full_or_smoke("3", "0.2"))]
    time: Duration,
    /// Idle sessions
    #[arg(long, default_value_t = full_or_smoke(1_000, 20))]
    sessions: usize,
    /// Seconds for which the CPU of idle sessions is counted
    #[arg(long = "idle-seconds", value_parser = seconds, default_value = full_or_smoke("60", "1"))]
    idle_time: Duration,
    /// Blocking queries; rounded up to a multiple of 100
    #[arg(long, default_value_t = full_or_smoke(10_000, 200))]
    queries: usize,
    /// Changes, each of which wakes a hundredth of the blocking queries
    #[arg(long, default_value_t = full_or_smoke(50, 2))]
    changes: usize,
}

pub(crate) async fn run(bench: &Bench, options: &Options) -> Result<()> {
    let programs = bench.programs()?;
    bench.pin_load()?;
    let mut servers = Vec::new();
    for program in &programs {
        let launch = Launch::new("bench", &["-dev"]).pinned(bench);
        servers.push(Agent::start_single(bench, program, launch).await?);
    }

    let mut table = Table::new("agent RPC", programs.iter().map(|program| program.name));
    // Measure memory first, before the servers have freed any memory that they could reuse.
    idle_sessions(options, &mut servers, &mut table).await?;
    blocking_queries(options, &servers, &mut table).await?;
    calls(options, &mut servers, &mut table).await?;
    table.print();
    Ok(())
}

/// What one idle session costs the server.
struct SessionCost {
    kibibytes: f64,
    cpu_micros_per_second: f64,
}

async fn idle_sessions(options: &Options, servers: &mut [Agent], table: &mut Table) -> Result<()> {
    let count = options.sessions;
    let tasks = Tasks::new();
    let measure = async |server: &mut Agent, _| {
        let empty_bytes = server.daemon.resident_bytes()?;
        let new_session = |_| Session::new(server.rpc(), &tasks);
        let sessions: Vec<_> = (0..count).map(new_session).collect();
        for session in &sessions {
            // The first call opens the connection. It does not block (index 0), and expects no
            // instances.
            session.health("web", 0, 0).await?;
        }

        // Give the server time to free the memory that it needed only for the handshakes.
        sleep(full_or_smoke(Duration::from_secs(2), GRACE)).await;
        let cpu_before = server.daemon.cpu_time()?;
        let start = monotonic();
        sleep(options.idle_time).await;
        let cpu = server.daemon.cpu_time()?.saturating_sub(cpu_before);
        let cpu_micros_per_second = micros_each(cpu, count) / start.elapsed().as_secs_f64();
        let bytes = server.daemon.resident_bytes()?.saturating_sub(empty_bytes);

        // The measurement is valid only if the sessions still work.
        for session in &sessions {
            session.health("web", 0, 0).await?;
        }
        Ok(SessionCost { kibibytes: bytes as f64 / 1_024.0 / count as f64, cpu_micros_per_second })
    };
    let rounds = 1;
    let results = side_by_side(rounds, servers, measure).await?;

    let title = format!("{count} idle sessions: memory per session, KiB");
    table.median(title, &results, |cost| cost.kibibytes);
    table.median("… CPU per session, µs/s", &results, |cost| cost.cpu_micros_per_second);
    tasks.stop(Duration::from_secs(1)).await;
    Ok(())
}

/// The blocking queries at one server.
struct Watchers<'a> {
    server: &'a Agent,
    /// The session over which the watched services are registered and changed.
    writer: Session,
    /// The responses that `take_responses` has not returned yet.
    responses: Arc<Mutex<Vec<Response>>>,
    /// The tasks, each of which repeats one blocking query. A task ends only if its query fails.
    queries: JoinSet<Result<()>>,
}

/// The response to a blocking query.
struct Response {
    /// The number of the service that the query watches.
    service: usize,
    arrived_at: Instant,
}

/// The wake-ups caused by one change.
struct Wakeups {
    latencies: Latencies,
    /// Number of queries woken although their service did not change.
    other_services: usize,
    cpu: Duration,
}

async fn blocking_queries(options: &Options, servers: &[Agent], table: &mut Table) -> Result<()> {
    let count = options.queries.next_multiple_of(SERVICES);
    let tasks = Tasks::new();
    let new_watchers = |server| Watchers {
        server,
        writer: Session::new(server.rpc(), &tasks),
        responses: Arc::default(),
        queries: JoinSet::new(),
    };
    let mut subjects: Vec<_> = servers.iter().map(new_watchers).collect();
    let queries_per_service = count / SERVICES;

    let start = async |watchers: &mut Watchers<'_>, _| watchers.start(count, &tasks).await;
    let memory = interleave(1, &mut subjects, start).await?;
    let change = async |watchers: &mut Watchers<'_>, round| {
        watchers.change(round, queries_per_service).await
    };
    let results = interleave(options.changes, &mut subjects, change).await?;

    let title = format!("{count} blocking queries: memory per query, KiB");
    table.median(title, &memory, |bytes| *bytes as f64 / 1_024.0 / count as f64);
    let title = format!(
        "time from a change to the responses of its service's {queries_per_service} queries"
    );
    table.latencies(title, &results, |wakeups| &wakeups.latencies);
    table.sum("… queries of other services woken", &results, |wakeups| wakeups.other_services);
    table.median("… CPU per change, ms", &results, |wakeups| wakeups.cpu.as_secs_f64() * 1e3);

    drop(subjects);
    tasks.stop(Duration::from_secs(1)).await;
    Ok(())
}

impl Watchers<'_> {
    /// Starts `count` blocking queries, and returns the growth of the server's resident memory, in
    /// bytes.
    async fn start(&mut self, count: usize, tasks: &Tasks) -> Result<u64> {
        for service in 0..SERVICES {
            // Register one instance of each service, on port 1,000.
            self.writer.register(&format!("watched-{service}"), 1_000).await?;
        }

        let empty_bytes = self.server.daemon.resident_bytes()?;
        for first in (0..count).step_by(QUERIES_PER_SESSION) {
            let session = Session::new(self.server.rpc(), tasks);
            for number in first..count.min(first + QUERIES_PER_SESSION) {
                let session = session.clone();
                let responses = Arc::clone(&self.responses);
                self.queries.spawn(async move {
                    let service = number % SERVICES;
                    let instances = 1;
                    let mut index = 0;
                    loop {
                        let name = format!("watched-{service}");
                        index = session.health(&name, index, instances).await?;
                        let mut responses = responses.lock().expect("the lock is never poisoned");
                        responses.push(Response { service, arrived_at: monotonic() });
                    }
                });
            }
        }
        // The first query of each task returns at once.
        self.take_responses(count).await?;
        Ok(self.server.daemon.resident_bytes()?.saturating_sub(empty_bytes))
    }

    /// Changes one service, and checks that exactly `expected` queries for that service are woken.
    async fn change(&mut self, round: usize, expected: usize) -> Result<Wakeups> {
        let service = round % SERVICES;
        // A new port in each round makes the registration a real change.
        let port = 2_000 + u16::try_from(round)?;
        let cpu_before = self.server.daemon.cpu_time()?;
        let sent_at = monotonic();
        self.writer.register(&format!("watched-{service}"), port).await?;
        let responses = self.take_responses(expected).await?;

        let mut latencies = Latencies::default();
        for response in responses.iter().filter(|response| response.service == service) {
            latencies.push(response.arrived_at.duration_since(sent_at));
        }
        let woken = latencies.len();
        ensure!(woken == expected, "a change woke {woken} queries, not {expected}");
        Ok(Wakeups {
            latencies,
            other_services: responses.len() - woken,
            cpu: self.server.daemon.cpu_time()?.saturating_sub(cpu_before),
        })
    }

    /// Waits for `count` responses, and then a little longer for any extra ones. Returns all
    /// responses since the previous call.
    async fn take_responses(&mut self, count: usize) -> Result<Vec<Response>> {
        let responses = || self.responses.lock().expect("the lock is never poisoned");
        let arrived = async {
            let has_enough = async || {
                let received = responses().len();
                ensure!(received >= count, "only {received} of {count} responses");
                Ok(())
            };
            retry(WAKE_TIMEOUT, Duration::from_millis(5), has_enough).await?;
            sleep(GRACE).await;
            Ok(std::mem::take(&mut *responses()))
        };
        tokio::select! {
            result = arrived => result,
            Some(ended) = self.queries.join_next() => bail!("a blocking query failed: {ended:?}"),
        }
    }
}

#[derive(Clone, Copy)]
enum Call {
    Read,
    Write,
}

/// Measures two methods over one session: reading a service with three instances, and registering
/// new services.
async fn calls(options: &Options, servers: &mut [Agent], table: &mut Table) -> Result<()> {
    let tasks = Tasks::new();
    for (method, kind) in [("Health.ServiceNodes", Call::Read), ("Catalog.Register", Call::Write)] {
        let call = async |session: &mut Session, number| match kind {
            // With index 0, the read does not block.
            Call::Read => session.health("web", 0, usize::from(WEB_INSTANCES)).await.map(drop),
            Call::Write => session.register(&format!("new-{number}"), 80).await,
        };
        for streams in [1, 64] {
            let measure = async |server: &mut Agent, _| {
                let session = Session::new(server.rpc(), &tasks);
                // Every round starts from the same catalog.
                session.deregister_all().await?;
                for instance in 1..=WEB_INSTANCES {
                    session.register(&format!("web:{instance}"), 8_000 + instance).await?;
                }
                // The clones share one connection, on which each call in flight has a stream.
                let load = drive(vec![session; streams], during(options.time), &call);
                Throughput::measure(slice::from_ref(server), load).await
            };
            let results = interleave(options.rounds, servers, measure).await?;
            let title = format!("`{method}`, {streams} at a time: calls/s");
            table.median(title, &results, Throughput::rate);
            table.latencies("… latency", &results, |load| &load.latencies);
            table.median("… CPU per call, µs", &results, Throughput::server_micros);
        }
    }
    Ok(())
}
