//! The one task of a pool: takes packets, commands and time, feeds the protocol, and carries out
//! what it wants done.
//!
//! A turn empties the socket first, as far as one turn may: pings and their answers are dealt with
//! on the spot, everything else waits in the [`Backlog`]. Nothing in a turn waits: what the kernel
//! does not take is lost, as packets may be.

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

/// Octets of the longest datagram there is.
const DATAGRAM_OCTETS_MAX: usize = 64 * 1_024;

/// Datagrams taken in one turn; the kernel keeps the others meanwhile.
const DATAGRAMS_OF_A_TURN: usize = 64;

/// Messages taken from the backlog in one turn.
const MESSAGES_OF_A_TURN: usize = 128;

/// Commands that may wait. Further senders wait.
const COMMANDS_MAX: usize = 256;

/// User events, or verdicts, by which a subscriber may lag.
const EVENTS_MAX: usize = 1_024;

/// Calls of `join` that run at a time.
const JOINS_MAX: usize = 8;

/// Streams that the protocol opens at a time. A busy witness takes about 75.
const OUTGOING_MAX: usize = 96;

/// Witnesses at most, however many members call themselves servers.
const WITNESSES_MAX: usize = 9;

/// Queries of this node that wait for answers at a time.
const QUERIES_MAX: usize = 64;

/// Time between two publications of the members, for each of them: about twenty times what one
/// costs.
const PUBLISH_PAUSE: Duration = Duration::from_micros(40);

/// Time between two looks at the protocol's figures.
const FIGURES_INTERVAL: Duration = Duration::from_secs(1);

/// A query of this node that is not over.
struct OpenQuery {
    asked: QueryAnswers,
    reply: oneshot::Sender<Result<QueryAnswers, SerfError>>,
}

/// The task, and all that only it needs.
pub(super) struct Driver {
    pub(super) shared: Arc<Shared>,
    datagrams: Datagrams,
    commands: mpsc::Receiver<Command>,
    codec: Codec,
    backlog: Backlog,
    actions: Actions,
    /// The datagram that came last.
    received: Vec<u8>,
    /// The datagram that goes next.
    sealed: Vec<u8>,
    /// Operations for the task that owns the keyring.
    keys: mpsc::Sender<keys::Operation>,
    queries: HashMap<QueryId, OpenQuery>,
    leaves: Vec<oneshot::Sender<()>>,
    snapshot: Option<Arc<Snapshot>>,
    /// Refusals and conflicts that were told of.
    told: OncePerMinute,
    /// Packets that no key opens.
    unopened: Tally,
    /// Version of the members that were published, and when others may be.
    published: u64,
    publish_due: Time,
    figures_due: Time,
    /// This node's leave has spread.
    left: bool,
}

impl Driver {
    /// Binds the sockets, makes the protocol and starts the tasks around it.
    ///
    /// # Errors
    /// The sockets cannot be bound, or the tags are too long; nothing is left running then.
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
            // Other tasks have their turn too, however much comes in.
            tokio::task::yield_now().await;
        }
        closing.cancel();
        for leave in self.leaves.drain(..) {
            // The caller may have given up.
            let _ = leave.send(());
        }
    }

    /// Waits until there is something to do; a command, if that is it.
    async fn wait(&mut self) -> Option<Command> {
        if self.backlog.len() > 0 {
            return self.commands.try_recv().ok();
        }
        let deadline = self.deadline();
        tokio::select! {
            () = self.shared.closing.cancelled() => None,
            ready = self.datagrams.ready() => {
                if let Err(error) = ready {
                    tracing::trace!("the socket for packets fails: {error}");
                }
                None
            }
            command = self.commands.recv() => command,
            () = tokio::time::sleep_until(deadline) => None,
        }
    }

    /// When there is something to do though nothing comes in.
    fn deadline(&self) -> Instant {
        let protocol = self.shared.protocol();
        let mut deadline = protocol.deadline();
        if protocol.members_version() != self.published {
            deadline = deadline.min(self.publish_due);
        }
        self.shared.started + deadline
    }

    /// One turn: packets, commands, time, what waits; then what has changed is published.
    fn turn(&mut self, command: Option<Command>) {
        let shared = Arc::clone(&self.shared);
        let protocol = &mut *shared.protocol();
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
            // Time does not fail.
            let _ = self.feed(protocol, Input::Tick);
        }
        for _ in 0..MESSAGES_OF_A_TURN {
            let handled = self.backlog.pop(|from, message| {
                // What a packet says has no effect if it is refused.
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

    /// Takes the datagrams that are there.
    fn receive(&mut self, protocol: &mut Serf) {
        for _ in 0..DATAGRAMS_OF_A_TURN {
            match self.datagrams.receive(&mut self.received) {
                // An empty datagram says nothing.
                Ok((0, _)) => {}
                Ok((octets, from)) => self.packet(protocol, octets, from),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // Mostly the kernel tells of datagrams that did not arrive somewhere.
                Err(_) => self.shared.counts.dropped(Reason::Receive),
            }
        }
    }

    /// Takes the packet in the first `octets` of the buffer.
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
                // What a packet says has no effect if it is refused.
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

    /// Feeds the protocol and carries out what it wants done.
    fn feed(&mut self, protocol: &mut Serf, input: Input<'_>) -> Result<Outcome, SerfError> {
        let outcome = protocol.handle(self.shared.now(), input, &mut self.actions);
        self.carry_out(protocol);
        outcome
    }

    /// Sends the packets, opens the streams and passes on the notices of the last inputs. Notices
    /// may lead to further inputs, and those to further packets.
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

    /// Publishes the members as they are now. Where there are many, others wait longer until they
    /// are published: each time costs as much as there are members.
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

/// Makes the input for one message of a packet.
fn packet(from: SocketAddr, message: Message<'_>) -> Input<'_> {
    Input::Swim(swim::Input::Packet { from, message })
}

/// Names the witnesses of a LAN pool: its living herald servers.
fn witnesses(members: &[Member]) -> Vec<Name> {
    let servers = members.iter().filter_map(Server::of);
    let living = servers.filter(|it| it.is_herald() && it.status == MemberStatus::Alive);
    living
        .take(WITNESSES_MAX)
        .map(|server| server.name.into())
        .collect()
}

/// The protocol of a pool that listens on `bound`.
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

/// Warns if there are keys but encryption is not enforced: they protect nothing then.
fn warn_of_plain_text(config: &Config) {
    let pool = config.scope.as_str();
    if config.keyring.is_some() && !config.wire.verify_incoming {
        tracing::warn!(
            pool,
            "packets that are not encrypted are taken in all the same"
        );
    }
    if config.keyring.is_some() && !config.wire.verify_outgoing {
        tracing::warn!(pool, "packets are sent without encryption");
    }
}

/// Has what the protocol remembers written to `store` until the pool closes.
fn keep(shared: &Shared, snapshot: Arc<Snapshot>, store: Store) -> Arc<Snapshot> {
    let write = snapshot.clone().write(store, shared.closing.clone());
    shared.tasks.spawn_draining(write);
    snapshot
}
