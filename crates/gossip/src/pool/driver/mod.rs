//! The task that drives a pool: it feeds packets, commands and time to the protocol, and executes
//! the resulting actions.
//!
//! Each iteration first drains the socket, up to a limit. Pings and acks are handled immediately,
//! and everything else goes to the [`Backlog`]. An iteration never blocks: a packet that the kernel
//! does not accept is dropped, as UDP allows.

mod commands;
mod notices;
mod saved;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;

use herald_base::clock;
use herald_base::metrics::Metrics;
use herald_base::task::Tasks;
use herald_types::{Member, MemberStatus};

use super::backlog::Backlog;
use super::config::{Config, Scope, is_allowed};
use super::counts::{Counts, Reason};
use super::gate::Gate;
use super::limit::{OncePerMinute, Tally};
use super::shared::{Command, QueryAnswers, Shared};
use super::{StartError, exchange, join, keys, serve};
use crate::actions::{Actions, Time};
use crate::admission::Admission;
use crate::serf::{Input, Outcome, QueryId, SavedState, Serf, SerfError};
use crate::snapshot::{Snapshot, Store};
use crate::swim::{self, Name, WitnessInput};
use crate::tags::Server;
use crate::transport::{Datagrams, Streams, bind};
use crate::wire::{Codec, DropReason, Message};

/// Size of the largest possible datagram.
const DATAGRAM_OCTETS_MAX: usize = 64 * 1_024;

/// Datagrams read per iteration. The rest stay in the kernel's buffer.
const DATAGRAMS_OF_A_TURN: usize = 64;

/// Backlog messages handled per iteration.
const MESSAGES_OF_A_TURN: usize = 128;

/// Capacity of the command queue. Senders wait when it is full.
const COMMANDS_MAX: usize = 256;

/// Number of user events or reachability results that a subscriber may lag behind.
const EVENTS_MAX: usize = 1_024;

/// Maximum concurrent calls of `join`.
const JOINS_MAX: usize = 8;

/// Maximum concurrent streams opened by the protocol. A busy fast prober uses about 75.
const OUTGOING_MAX: usize = 96;

/// Maximum number of fast probers, however many members claim to be servers.
const WITNESSES_MAX: usize = 9;

/// Maximum number of local queries in flight.
const QUERIES_MAX: usize = 64;

/// Minimum interval between publications of the member list, per member. This is about twenty times
/// the cost of publishing.
const PUBLISH_PAUSE: Duration = Duration::from_micros(40);

/// Interval at which the protocol's statistics are copied to the metrics.
const FIGURES_INTERVAL: Duration = Duration::from_secs(1);

/// A local query that is still collecting responses.
struct OpenQuery {
    asked: QueryAnswers,
    reply: oneshot::Sender<Result<QueryAnswers, SerfError>>,
}

/// The private state of the driver task.
pub(super) struct Driver {
    pub(super) shared: Arc<Shared>,
    datagrams: Datagrams,
    commands: mpsc::Receiver<Command>,
    codec: Codec,
    backlog: Backlog,
    actions: Actions,
    /// The receive buffer.
    received: Vec<u8>,
    /// The send buffer.
    sealed: Vec<u8>,
    /// Queues operations for the task that owns the keyring.
    keys: mpsc::Sender<keys::Operation>,
    queries: HashMap<QueryId, OpenQuery>,
    leaves: Vec<oneshot::Sender<()>>,
    snapshot: Option<Arc<Snapshot>>,
    /// Rate-limits log lines about rejected nodes.
    told: OncePerMinute,
    /// Counts packets that no key decrypts.
    unopened: Tally,
    /// Version of the last published member list.
    published: u64,
    publish_due: Time,
    figures_due: Time,
    /// Whether this node's leave has propagated.
    left: bool,
}

impl Driver {
    /// Binds the sockets, creates the protocol and spawns the supporting tasks.
    ///
    /// # Errors
    /// The sockets cannot be bound, or the tags are too long. Nothing is left running.
    pub(super) fn start(
        config: Config,
        admission: Arc<dyn Admission>,
        store: Option<Store>,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Result<Self, StartError> {
        let address = config.bind;
        let sockets = bind(address).map_err(|source| StartError::Bind { address, source })?;
        let (address, listener) = (sockets.address, sockets.listener);
        warn_of_plain_text(&config);
        let mut remembered = store.as_ref().map(Store::remembered).unwrap_or_default();
        let (streams_max, keyring_file) = (config.streams_max, config.keyring_file.clone());
        let (commands, waiting) = mpsc::channel(COMMANDS_MAX);
        let (keys, operations) = mpsc::channel(keys::WAITING_MAX);
        let keyring = Arc::new(ArcSwapOption::from_pointee(config.keyring.clone()));
        let codec = Codec::new(config.wire.clone(), Arc::clone(&keyring));
        let mut serf = make_protocol(&config, address, &admission, &remembered, codec.overhead())?;
        let snapshot = Arc::new(Snapshot::default());
        if config.scope == Scope::Wan {
            saved::restore(&mut serf, &mut remembered, &snapshot);
        }
        let shared = Arc::new(Shared {
            scope: config.scope,
            rejoins: remembered.alive.keys().any(|it| *it != config.own.name),
            address,
            name: config.own.name,
            admission,
            allowed: config.allowed,
            stream_deadline: config.swim.stream_deadline,
            members: ArcSwap::from_pointee(serf.members().into()),
            changed: watch::Sender::new(0),
            events: broadcast::Sender::new(EVENTS_MAX),
            verdicts: broadcast::Sender::new(EVENTS_MAX),
            streams: Streams::new(config.wire, Arc::clone(&keyring)),
            keyring,
            joins: Semaphore::new(JOINS_MAX),
            outgoing: Arc::new(Semaphore::new(OUTGOING_MAX)),
            counts: Counts::new(config.scope, metrics),
            closing: tasks.stopping().child_token(),
            tasks: tasks.clone(),
            commands,
            started: clock::now(),
            serf: Mutex::new(serf),
        });
        let snapshot = store.map(|store| keep(&shared, snapshot, store));
        shared.spawn(serve::accept(Arc::clone(&shared), listener, streams_max));
        shared.spawn(keys::work(Arc::clone(&shared), keyring_file, operations));
        shared.spawn(join::rejoin(Arc::clone(&shared), remembered));
        Ok(Self {
            shared,
            datagrams: sockets.datagrams,
            commands: waiting,
            codec,
            backlog: Backlog::default(),
            actions: Actions::new(),
            received: vec![0; DATAGRAM_OCTETS_MAX],
            sealed: Vec::new(),
            keys,
            queries: HashMap::new(),
            leaves: Vec::new(),
            snapshot,
            told: OncePerMinute::default(),
            unopened: Tally::default(),
            published: u64::MAX,
            publish_due: Time::ZERO,
            figures_due: Time::ZERO,
            left: false,
        })
    }

    /// Drives the pool until it has left or the agent stops.
    pub(super) async fn run(mut self) {
        let closing = self.shared.closing.clone();
        while !self.left && !closing.is_cancelled() {
            let command = self.wait().await;
            self.turn(command);
            // Let other tasks run even under constant traffic.
            tokio::task::yield_now().await;
        }
        closing.cancel();
        for leave in self.leaves.drain(..) {
            // The caller may have given up.
            let _ = leave.send(());
        }
    }

    /// Waits until there is work to do. Returns the command, if that is what arrived.
    async fn wait(&mut self) -> Option<Command> {
        // A non-empty backlog is work already, so do not sleep.
        if self.backlog.len() > 0 {
            return self.commands.try_recv().ok();
        }
        let deadline = self.deadline();
        tokio::select! {
            () = self.shared.closing.cancelled() => None,
            ready = self.datagrams.ready() => {
                if let Err(error) = ready {
                    tracing::trace!("the UDP socket failed: {error}");
                }
                None
            }
            command = self.commands.recv() => command,
            () = tokio::time::sleep_until(deadline) => None,
        }
    }

    /// Returns when the driver must wake up even if nothing arrives.
    fn deadline(&self) -> Instant {
        let protocol = self.shared.protocol();
        let mut deadline = protocol.deadline();
        if protocol.members_version() != self.published {
            deadline = deadline.min(self.publish_due);
        }
        self.shared.started + deadline
    }

    /// Runs one iteration: handles packets, commands, timers and the backlog, then publishes any
    /// changes.
    fn turn(&mut self, command: Option<Command>) {
        let shared = Arc::clone(&self.shared);
        let protocol = &mut *shared.protocol();
        // Read packets before running timers, so that an ack that has already arrived is not
        // treated as missed.
        self.receive(protocol);
        if let Some(command) = command {
            self.command(protocol, command);
        }
        for _ in 0..COMMANDS_MAX {
            match self.commands.try_recv() {
                Ok(command) => self.command(protocol, command),
                Err(_) => break,
            }
        }
        let now = self.shared.now();
        if protocol.deadline() <= now {
            // A tick cannot fail.
            let _ = self.feed(protocol, Input::Tick);
        }
        for _ in 0..MESSAGES_OF_A_TURN {
            let handled = self.backlog.pop(|from, message| {
                // A rejected message has no effect.
                let _ = protocol.handle(now, packet(from, message), &mut self.actions);
            });
            if !handled {
                break;
            }
        }
        self.carry_out(protocol);
        if protocol.members_version() != self.published && now >= self.publish_due {
            self.publish(protocol);
        }
        if now >= self.figures_due {
            self.figures_due = now + FIGURES_INTERVAL;
            let counts = &shared.counts;
            counts.troubles(protocol.swim().troubles(), protocol.coordinate_resets());
            counts.clocks(protocol.clocks());
            let queues = protocol.queues().into_iter();
            counts.queues(queues.chain([("backlog", self.backlog.len())]));
            counts.health_score(protocol.swim().health_score());
        }
    }

    /// Reads the datagrams that are ready, up to the limit per iteration.
    fn receive(&mut self, protocol: &mut Serf) {
        for _ in 0..DATAGRAMS_OF_A_TURN {
            match self.datagrams.receive(&mut self.received) {
                // Ignore empty datagrams.
                Ok((0, _)) => {}
                Ok((octets, from)) => self.packet(protocol, octets, from),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // Usually the kernel is reporting that an earlier datagram was not delivered.
                Err(_) => self.shared.counts.dropped(Reason::Receive),
            }
        }
    }

    /// Handles the packet at the start of the receive buffer.
    fn packet(&mut self, protocol: &mut Serf, octets: usize, from: SocketAddr) {
        let (shared, counts) = (&self.shared, &self.shared.counts);
        counts.received(octets);
        if !is_allowed(&shared.allowed, from.ip()) {
            counts.dropped(Reason::Network);
            return;
        }
        let now = shared.now();
        let datagram = self.received.get(..octets).unwrap_or_default();
        let opened = self.codec.open(datagram, &mut |message| {
            counts.message(&message);
            if !Backlog::takes(&message) {
                // A rejected message has no effect.
                let _ = protocol.handle(now, packet(from, message), &mut self.actions);
            } else if !self.backlog.push(from, &message) {
                counts.dropped(Reason::Queue);
            }
        });
        if let Err(dropped) = opened {
            counts.dropped(dropped);
            self.tell_of_dropped(dropped, from, now);
        }
        self.carry_out(protocol);
    }

    fn tell_of_dropped(&mut self, dropped: DropReason, from: SocketAddr, now: Time) {
        let pool = self.shared.scope.as_str();
        if dropped != DropReason::Key {
            tracing::trace!(pool, "packet from {from} dropped: {dropped}");
        } else if let Some(count) = self.unopened.add(now) {
            tracing::warn!(
                pool,
                "no installed key decrypts {count} packets, the last one from {from}"
            );
        }
    }

    /// Passes an input to the protocol and executes the resulting actions.
    fn feed(&mut self, protocol: &mut Serf, input: Input<'_>) -> Result<Outcome, SerfError> {
        let outcome = protocol.handle(self.shared.now(), input, &mut self.actions);
        self.carry_out(protocol);
        outcome
    }

    /// Sends the pending packets, opens the requested streams and dispatches the notices. Loops
    /// because a notice can cause further inputs, and so further actions.
    fn carry_out(&mut self, protocol: &mut Serf) {
        loop {
            let (shared, sealed) = (&self.shared, &mut self.sealed);
            for (to, checksum, payload) in self.actions.packets() {
                self.codec.seal(payload, checksum, sealed);
                match self.datagrams.send(sealed, to) {
                    Ok(()) => shared.counts.sent(sealed.len()),
                    Err(error) => {
                        shared.counts.dropped(Reason::Send);
                        tracing::trace!("cannot send to {to}: {error}");
                    }
                }
            }
            for request in self.actions.requests.drain(..) {
                exchange::carry_out(shared, request);
            }
            let notices = std::mem::take(&mut self.actions.notices);
            self.actions.clear();
            if notices.is_empty() {
                return;
            }
            for notice in notices {
                self.notice(protocol, notice);
            }
        }
    }

    /// Publishes the current member list. The cost is linear in the number of members, so larger
    /// pools publish less often.
    fn publish(&mut self, protocol: &mut Serf) {
        let members: Arc<[_]> = protocol.members().into();
        let pause = PUBLISH_PAUSE.saturating_mul(u32::try_from(members.len()).unwrap_or(u32::MAX));
        self.publish_due = self.shared.now() + pause;
        self.published = protocol.members_version();
        if self.shared.scope == Scope::Lan {
            let input = swim::Input::Witness(WitnessInput::Witnesses(witnesses(&members)));
            // This input cannot fail.
            let _ = self.feed(protocol, Input::Swim(input));
        }
        self.shared.counts.members(&members);
        self.shared.members.store(Arc::new(members));
        self.shared.changed.send_modify(|count| *count += 1);
    }
}

/// Wraps one message of a packet as a protocol input.
fn packet(from: SocketAddr, message: Message<'_>) -> Input<'_> {
    Input::Swim(swim::Input::Packet { from, message })
}

/// Returns the fast probers of a LAN pool: its live herald servers.
fn witnesses(members: &[Member]) -> Vec<Name> {
    let servers = members.iter().filter_map(Server::of);
    let living = servers.filter(|it| it.is_herald() && it.status == MemberStatus::Alive);
    living
        .take(WITNESSES_MAX)
        .map(|server| server.name.into())
        .collect()
}

/// Creates the protocol state for a pool that listens on `bound`.
fn make_protocol(
    config: &Config,
    bound: SocketAddr,
    admission: &Arc<dyn Admission>,
    remembered: &SavedState,
    overhead: usize,
) -> Result<Serf, SerfError> {
    let mut own = config.own.clone();
    if own.address.port() == 0 {
        own.address.set_port(bound.port());
    }
    let mut swim = config.swim.clone();
    // The codec adds its headers afterwards, so reserve space for them.
    swim.packet_octets_max = swim.packet_octets_max.saturating_sub(overhead);
    let gate = Gate {
        inner: Arc::clone(admission),
        allowed: config.allowed.clone(),
        own: own.address,
    };
    Serf::new(
        config.serf.clone(),
        swim,
        own,
        Arc::new(gate),
        remembered,
        rand::random(),
        Time::ZERO,
    )
}

/// Warns if keys are configured but encryption is not enforced, in which case they protect nothing.
fn warn_of_plain_text(config: &Config) {
    let pool = config.scope.as_str();
    if config.keyring.is_some() && !config.wire.verify_incoming {
        tracing::warn!(pool, "unencrypted packets are still accepted");
    }
    if config.keyring.is_some() && !config.wire.verify_outgoing {
        tracing::warn!(pool, "packets are sent without encryption");
    }
}

/// Spawns the task that writes the snapshot to `store` until the pool closes.
fn keep(shared: &Shared, snapshot: Arc<Snapshot>, store: Store) -> Arc<Snapshot> {
    let write = snapshot.clone().write(store, shared.closing.clone());
    shared.tasks.spawn_draining(write);
    snapshot
}
