//! A process that runs a share of the agents on one thread, changes their checks, and reads their
//! answers.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use anyhow::Result;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{StreamExt, TryStreamExt};
use rand::seq::SliceRandom;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{interval, interval_at, sleep};

use herald_config::Config;
use herald_runtime::clock;

use super::client::{Client, SYNC_TIMEOUT, load_template};
use super::protocol::{
    Assignment, INSTANCES, Phase, Report, Request, SHARED_INSTANCES, SHARED_SERVICE, WORKERS,
    receive, send,
};

/// A change that has not shown after this long is recorded with this latency.
pub(super) const MAX_LATENCY: Duration = Duration::from_secs(5);
/// How many agents of a worker register at once, and how many fetch their names at once. With
/// more, the worker would be too slow for the subscriptions, and names would be fetched twice.
const MAX_STARTING: usize = 16;
const MAX_FETCHING: usize = 1;
/// The interval between the changes of one agent, which gives 100 a second with 10,000 agents.
const ORDINARY_INTERVAL: Duration = Duration::from_secs(100);
/// The interval between the changes of the service that all watch.
const SHARED_INTERVAL: Duration = Duration::from_secs(1);
/// At how many agents the latency of a change is sampled, and how often they are polled.
const ORDINARY_SAMPLE: usize = 3;
const SHARED_SAMPLE: usize = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The worker's settings, as JSON
    assignment: String,
}

struct Worker {
    assignment: Assignment,
    template: Config,
    phase: watch::Sender<Phase>,
    /// The agents in the order of their addresses, once all have started.
    clients: OnceCell<Vec<Client>>,
    report: RefCell<Report>,
}

/// A change of one instance's check.
struct Change<'a> {
    owner: &'a Client,
    service: &'a str,
    is_passing: bool,
}

/// Runs until the process is killed.
pub(crate) async fn run(options: &Options) -> Result<()> {
    // If memory runs out, the kernel should kill a worker before anything else.
    drop(std::fs::write("/proc/self/oom_score_adj", "1000"));
    let assignment: Assignment = serde_json::from_str(&options.assignment)?;
    let worker = Worker {
        template: load_template(&assignment)?,
        assignment,
        phase: watch::Sender::new(Phase::Idle),
        clients: OnceCell::new(),
        report: RefCell::default(),
    };
    tokio::try_join!(worker.serve(), Box::pin(worker.run_phases()))?;
    Ok(())
}

impl Worker {
    async fn serve(&self) -> Result<()> {
        let listener = TcpListener::bind(self.assignment.listen).await?;
        loop {
            let (mut stream, _) = listener.accept().await?;
            // The measurement may have given up on this exchange.
            if let Ok(request) = receive::<Request>(&mut stream).await {
                self.phase.send_replace(request.phase);
                drop(send(&mut stream, &self.take_report(request.markers)).await);
            }
        }
    }

    fn take_report(&self, markers: usize) -> Report {
        let clients = self.clients.get().into_iter().flatten();
        let current = clients.filter(|client| client.is_current(markers)).count();
        let mut totals = self.report.borrow_mut();
        let report = Report { current, ..Report::clone(&totals) };
        totals.ordinary_latencies.clear();
        totals.shared_latencies.clear();
        report
    }

    async fn wait_for(&self, phase: Phase) {
        // The wait cannot fail, because `self` has the sender.
        drop(self.phase.subscribe().wait_for(|current| *current >= phase).await);
    }

    async fn run_phases(&self) -> Result<()> {
        self.wait_for(Phase::Register).await;
        let numbers = (self.assignment.index..self.assignment.size).step_by(WORKERS);
        let starts = stream::iter(numbers).map(|number| self.start_client(number));
        let mut started: Vec<Client> = starts.buffer_unordered(MAX_STARTING).try_collect().await?;
        started.sort_by_key(|client| client.ip);
        let clients = self.clients.get_or_init(|| started);

        self.wait_for(Phase::Fetch).await;
        stream::iter(clients).for_each_concurrent(MAX_FETCHING, Client::fetch_names).await;
        self.generate_load(clients).await
    }

    async fn start_client(&self, number: usize) -> Result<Client> {
        let client = Box::pin(Client::start(&self.template, &self.assignment, number)).await?;
        self.report.borrow_mut().started += 1;
        Ok(client)
    }

    async fn generate_load(&self, clients: &[Client]) -> Result<()> {
        let mut watchers: HashMap<&str, Vec<&Client>> = HashMap::new();
        for client in clients.iter().filter(|client| client.has_fetched.get()) {
            for name in &client.names {
                watchers.entry(name.as_str()).or_default().push(client);
            }
        }
        self.wait_for(Phase::Measure).await;

        // The workers take turns.
        let ticks = |period: Duration| {
            let offset = period * self.assignment.index as u32;
            interval_at(clock::now() + offset, period * WORKERS as u32)
        };
        let mut ordinary_ticks = ticks(ORDINARY_INTERVAL / self.assignment.size as u32);
        let mut shared_ticks = ticks(SHARED_INTERVAL);
        let mut lookup_ticks = interval(Duration::from_secs(1));
        let mut ordinary_count = 0;
        let mut shared_count = 0;
        let mut lookup_round = 0;
        let mut in_flight = FuturesUnordered::new();
        loop {
            let change = tokio::select! {
                _ = ordinary_ticks.tick() => {
                    ordinary_count += 1;
                    Change::ordinary(clients, ordinary_count - 1)
                }
                _ = shared_ticks.tick() => {
                    shared_count += 1;
                    Change::shared(clients, shared_count - 1)
                }
                _ = lookup_ticks.tick() => {
                    lookup_round += 1;
                    self.look_up(clients, lookup_round);
                    continue;
                }
                Some(()) = in_flight.next() => continue,
            };
            let mut sample = Vec::new();
            if *self.phase.borrow() == Phase::Measure
                && let Some(candidates) = watchers.get_mut(change.service)
            {
                let count =
                    if change.service == SHARED_SERVICE { SHARED_SAMPLE } else { ORDINARY_SAMPLE };
                candidates.shuffle(&mut rand::rng());
                sample.extend(candidates.iter().take(count).copied());
            }
            in_flight.push(async move {
                tokio::join!(self.observe(&change, sample), self.apply(&change));
            });
        }
    }

    /// Looks up one name at each agent. A view that lacks instances counts as a failure.
    fn look_up(&self, clients: &[Client], round: usize) {
        let mut report = self.report.borrow_mut();
        for client in clients {
            let view = client.look_up(client.names[round % client.names.len()].as_str());
            report.lookups += 1;
            if view.is_none_or(|view| view.all.registered() < INSTANCES) {
                report.failed_lookups += 1;
            }
        }
    }

    async fn apply(&self, change: &Change<'_>) {
        let start = clock::monotonic();
        if let Err(error) = change.owner.set_passing(change.service, change.is_passing).await {
            eprintln!("cannot change {}: {error:#}", change.service);
        } else if start.elapsed() < SYNC_TIMEOUT {
            self.report.borrow_mut().changes += 1;
        }
    }

    /// Records how long each of `pending` takes to answer with `change`.
    async fn observe(&self, change: &Change<'_>, mut pending: Vec<&Client>) {
        let start = clock::monotonic();
        while !pending.is_empty() {
            sleep(POLL_INTERVAL).await;
            let latency = start.elapsed().min(MAX_LATENCY);
            let before = pending.len();
            pending.retain(|client| latency < MAX_LATENCY && !change.shows_at(client));
            let finished = std::iter::repeat_n(latency, before - pending.len());
            if change.service == SHARED_SERVICE {
                self.report.borrow_mut().shared_latencies.extend(finished);
            } else {
                self.report.borrow_mut().ordinary_latencies.extend(finished);
            }
        }
    }
}

impl<'a> Change<'a> {
    /// Returns change `number` of a sequence that fails all instances, and then restores them.
    fn ordinary(clients: &'a [Client], number: usize) -> Self {
        let owner = &clients[number % clients.len()];
        let round = number / clients.len();
        let service = owner.services[round % INSTANCES].as_str();
        Self { owner, service, is_passing: round / INSTANCES % 2 == 1 }
    }

    /// Like [`Change::ordinary`], for the service that all watch.
    fn shared(clients: &'a [Client], number: usize) -> Self {
        let owners = SHARED_INSTANCES / WORKERS;
        let is_passing = number / owners % 2 == 1;
        Self { owner: &clients[number % owners], service: SHARED_SERVICE, is_passing }
    }

    fn shows_at(&self, client: &Client) -> bool {
        client.look_up(self.service).is_some_and(|view| {
            view.all.has(|instance| instance.has_address(self.owner.ip)) == self.is_passing
        })
    }
}
