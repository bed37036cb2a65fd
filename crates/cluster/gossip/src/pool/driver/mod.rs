//! The task that drives a gossip pool: it feeds packets, commands and time to the protocol (the
//! `Serf` state machine), and executes the resulting actions.
//!
//! Each iteration first reads the waiting packets from the socket, up to a limit. Pings and acks
//! are handled immediately, and everything else is queued in the [`Backlog`]. An iteration never
//! blocks: an outgoing packet that the kernel does not accept is dropped, as UDP allows.

mod commands;
mod notices;
mod wan_snapshot;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;

use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::{Tasks, named};
use herald_types::{Member, MemberStatus};

use super::allowlist::NetworkAllowlist;
use super::backlog::Backlog;
use super::config::{GossipPoolConfig, Scope, is_allowed};
use super::log_limit::{OncePerMinute, ThrottledCounter};
use super::metrics::{GossipMetrics, PoolDropReason};
use super::shared::{Command, QueryResponses, Shared};
use super::{StartError, exchange, inbound, join, keys};
use crate::actions::{Actions, OutgoingPacket, Time};
use crate::admission::Admission;
use crate::serf::{Input, Outcome, QueryId, SavedState, Serf, SerfError};
use crate::snapshot::{Snapshot, SnapshotFile};
use crate::swim::{self, FastProbeInput, Name};
use crate::tags::Server;
use crate::transport::{PacketSocket, StreamCodec, bind};
use crate::wire::{DropReason, Message, PacketCodec};

/// Size of the largest possible datagram.
const MAX_DATAGRAM_BYTES: usize = 64 * 1_024;

/// Datagrams read per iteration. The rest stay in the kernel's buffer.
const DATAGRAMS_PER_STEP: usize = 64;

/// Backlog messages handled per iteration.
const MESSAGES_PER_STEP: usize = 128;

/// Capacity of the command queue. Senders wait when it is full.
const MAX_COMMANDS: usize = 256;

/// Number of user events or reachability results that a subscriber may lag behind.
const MAX_EVENTS: usize = 1_024;

/// Maximum concurrent calls of `join`.
const MAX_JOINS: usize = 8;

/// Maximum number of concurrent streams opened by the protocol. The fast prober (see
/// [`MAX_PROBERS`]) alone uses about 75 when it is busy.
const MAX_OUTBOUND_STREAMS: usize = 96;

/// Maximum number of servers that act as fast probers, however many members claim to be servers. A
/// fast prober pings a member after a sign of failure, to find out quickly whether it is reachable.
const MAX_PROBERS: usize = 9;

/// Maximum number of queries that this node has sent and that are still collecting responses.
const MAX_QUERIES: usize = 64;

/// The driver publishes the member list for other tasks to read. The minimum interval between two
/// publications is this time multiplied by the number of members. That interval is about twenty
/// times as long as a publication takes.
const PUBLISH_DELAY_PER_MEMBER: Duration = Duration::from_micros(40);

/// Interval at which the protocol's statistics are copied to the metrics.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// A query that this node has sent and that is still collecting responses.
struct OpenQuery {
    collected: QueryResponses,
    reply: oneshot::Sender<Result<QueryResponses, SerfError>>,
}

/// The private state of the driver task.
pub(super) struct Driver {
    pub(super) shared: Arc<Shared>,
    datagrams: PacketSocket,
    commands: mpsc::Receiver<Command>,
    codec: PacketCodec,
    backlog: Backlog,
    actions: Actions,
    /// Holds the datagram being decoded.
    receive_buffer: Vec<u8>,
    /// Holds the datagram being sent.
    send_buffer: Vec<u8>,
    /// Queues operations for the task that owns the keyring.
    keys: mpsc::Sender<keys::QueuedOperation>,
    queries: HashMap<QueryId, OpenQuery>,
    /// The callers of `Pool::leave`. This is never empty while a leave is in progress.
    leave_waiters: Vec<oneshot::Sender<()>>,
    snapshot: Option<Arc<Snapshot>>,
    /// Rate-limits log lines about rejected nodes.
    log_throttle: OncePerMinute,
    /// Counts packets that no key decrypts.
    undecryptable: ThrottledCounter,
    /// The protocol's `members_version` when the member list was last published.
    published_version: u64,
    /// The earliest time at which the member list may be published again.
    publish_due: Time,
    metrics_due: Time,
    /// Whether this node's leave has propagated.
    left: bool,
}

impl Driver {
    /// Binds the sockets, creates the protocol and spawns the supporting tasks.
    ///
    /// # Errors
    /// The sockets cannot be bound, or the tags are too long. Nothing is left running.
    pub(super) fn start(
        config: GossipPoolConfig,
        admission: Arc<dyn Admission>,
        snapshot_file: Option<SnapshotFile>,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Result<Self, StartError> {
        let sockets = bind(config.bind)
            .map_err(|source| StartError::Bind { address: config.bind, source })?;
        let address = sockets.address;
        warn_if_encryption_not_enforced(&config);

        // Packets and streams share one keyring, so that a key change applies to both immediately.
        let keyring = Arc::new(ArcSwapOption::from_pointee(config.keyring.clone()));
        let codec = PacketCodec::new(config.wire.clone(), Arc::clone(&keyring));
        let mut saved_state =
            snapshot_file.as_ref().map(SnapshotFile::saved_state).unwrap_or_default();
        let mut serf = make_protocol(&config, address, &admission, &saved_state, codec.overhead())?;
        let snapshot = Arc::new(Snapshot::default());
        // Remote datacenters are known only through the WAN pool, so that pool lists its saved
        // members at once, even those that had failed.
        if config.scope == Scope::Wan {
            wan_snapshot::restore(&mut serf, &mut saved_state, &snapshot);
        }

        let (commands, command_receiver) = mpsc::channel(MAX_COMMANDS);
        let shared = Arc::new(Shared {
            scope: config.scope,
            rejoins: saved_state.alive.keys().any(|name| *name != config.own.name),
            address,
            name: config.own.name,
            admission,
            allowed_networks: config.allowed_networks,
            stream_timeout: config.swim.stream_timeout,
            members: ArcSwap::from_pointee(serf.members().into()),
            changed: watch::Sender::new(0),
            events: broadcast::Sender::new(MAX_EVENTS),
            reachability: broadcast::Sender::new(MAX_EVENTS),
            stream_codec: StreamCodec::new(config.wire, Arc::clone(&keyring)),
            keyring,
            join_permits: Semaphore::new(MAX_JOINS),
            outbound_permits: Arc::new(Semaphore::new(MAX_OUTBOUND_STREAMS)),
            metrics: GossipMetrics::new(config.scope, metrics),
            closing: tasks.stopping().child_token(),
            tasks: tasks.clone(),
            commands,
            started: clock::now(),
            serf: Mutex::new(serf),
        });

        let snapshot = spawn_snapshot_writer(&shared, snapshot, snapshot_file);
        let accepting = inbound::accept(Arc::clone(&shared), sockets.listener, config.max_streams);
        shared.spawn(named("gossip-accept", accepting));
        let (keys, operations) = mpsc::channel(keys::MAX_QUEUED_OPERATIONS);
        let key_worker = keys::run_worker(
            Arc::clone(&shared),
            config.keyring_file,
            config.has_managed_keys,
            operations,
        );
        shared.spawn(named("gossip-keys", key_worker));
        shared.spawn(named("gossip-rejoin", join::rejoin(Arc::clone(&shared), saved_state)));

        Ok(Self {
            shared,
            datagrams: sockets.datagrams,
            commands: command_receiver,
            codec,
            backlog: Backlog::default(),
            actions: Actions::new(),
            receive_buffer: vec![0; MAX_DATAGRAM_BYTES],
            send_buffer: Vec::new(),
            keys,
            queries: HashMap::new(),
            leave_waiters: Vec::new(),
            snapshot,
            log_throttle: OncePerMinute::default(),
            undecryptable: ThrottledCounter::default(),
            // No real version has this value, so the first iteration publishes the members.
            published_version: u64::MAX,
            publish_due: Time::ZERO,
            metrics_due: Time::ZERO,
            left: false,
        })
    }

    /// Drives the pool until this node has left it or the agent stops.
    pub(super) async fn run(mut self) {
        let closing = self.shared.closing.clone();
        while !self.left && !closing.is_cancelled() {
            let command = self.wait().await;
            self.step(command);
            // Let other tasks run even under constant traffic.
            tokio::task::yield_now().await;
        }
        // After a leave the agent may keep running, so stop the pool's other tasks explicitly.
        closing.cancel();
        for waiter in self.leave_waiters.drain(..) {
            // The caller may have given up.
            let _ = waiter.send(());
        }
    }

    /// Waits until there is work to do. Returns the command if a command ended the wait.
    async fn wait(&mut self) -> Option<Command> {
        // Do not sleep while the backlog still has messages to handle.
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
        // Wake up for a member change whose publication was delayed.
        if protocol.members_version() != self.published_version {
            deadline = deadline.min(self.publish_due);
        }
        self.shared.started + deadline
    }

    /// Runs one iteration: handles packets, commands, timers and the backlog, then publishes any
    /// changes. `command` is the one that [`Driver::wait`] has already taken from the queue.
    fn step(&mut self, command: Option<Command>) {
        // Lock the protocol through a clone of the `Arc`, so that the guard does not borrow `self`.
        let shared = Arc::clone(&self.shared);
        let protocol = &mut *shared.protocol();

        // Read packets before running timers, so that an ack that has already arrived is not
        // treated as missed.
        self.receive(protocol);
        if let Some(command) = command {
            self.handle_command(protocol, command);
        }
        // Every loop here is bounded, so that no source of work can starve the others.
        for _ in 0..MAX_COMMANDS {
            match self.commands.try_recv() {
                Ok(command) => self.handle_command(protocol, command),
                Err(_) => break,
            }
        }

        let now = self.shared.now();
        if protocol.deadline() <= now {
            // A tick cannot fail.
            let _ = self.feed(protocol, Input::Tick);
        }
        for _ in 0..MESSAGES_PER_STEP {
            let had_message = self.backlog.pop(|from, message| {
                // A rejected message has no effect.
                let _ = protocol.handle(now, packet_input(from, message), &mut self.actions);
            });
            if !had_message {
                break;
            }
        }
        self.execute_actions(protocol);

        if protocol.members_version() != self.published_version && now >= self.publish_due {
            self.publish(protocol);
        }
        if now >= self.metrics_due {
            self.metrics_due = now + METRICS_INTERVAL;
            self.update_metrics(protocol);
        }
    }

    /// Copies the protocol's statistics to the metrics.
    fn update_metrics(&self, protocol: &Serf) {
        let pool_metrics = &self.shared.metrics;
        pool_metrics.sync_totals(protocol.swim().failure_counts(), protocol.coordinate_resets());
        pool_metrics.set_clocks(protocol.clocks());
        pool_metrics.set_queue_lengths(protocol.queue_lengths());
        pool_metrics.set_queue_lengths([("backlog", self.backlog.len())]);
        pool_metrics.set_health_score(protocol.swim().health_score());
    }

    /// Reads the datagrams that are ready, up to the limit per iteration.
    fn receive(&mut self, protocol: &mut Serf) {
        for _ in 0..DATAGRAMS_PER_STEP {
            match self.datagrams.receive(&mut self.receive_buffer) {
                // Ignore empty datagrams.
                Ok((0, _)) => {}
                Ok((bytes, from)) => self.handle_packet(protocol, bytes, from),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // Usually the kernel is reporting that an earlier datagram was not delivered.
                Err(_) => self.shared.metrics.record_dropped(PoolDropReason::Receive),
            }
        }
    }

    /// Handles the packet in the first `bytes` bytes of the receive buffer.
    fn handle_packet(&mut self, protocol: &mut Serf, bytes: usize, from: SocketAddr) {
        let shared = &self.shared;
        let pool_metrics = &shared.metrics;
        pool_metrics.record_received(bytes);
        // Filter by address first, which is cheaper than decrypting.
        if !is_allowed(&shared.allowed_networks, from.ip()) {
            pool_metrics.record_dropped(PoolDropReason::Network);
            return;
        }

        let now = shared.now();
        let datagram = self.receive_buffer.get(..bytes).unwrap_or_default();
        let decoded = self.codec.open(datagram, &mut |message| {
            pool_metrics.record_message(&message);
            if !Backlog::can_defer(&message) {
                // A rejected message has no effect.
                let _ = protocol.handle(now, packet_input(from, message), &mut self.actions);
            } else if !self.backlog.push(from, &message) {
                pool_metrics.record_dropped(PoolDropReason::Queue);
            }
        });
        if let Err(dropped) = decoded {
            pool_metrics.record_dropped(dropped);
            self.log_dropped(dropped, from, now);
        }

        // Send acks now, before reading the next datagram, because the peer measures the round-trip
        // time.
        self.execute_actions(protocol);
    }

    fn log_dropped(&mut self, dropped: DropReason, from: SocketAddr, now: Time) {
        let pool = self.shared.scope.as_str();
        // Only undecryptable packets deserve a warning: they usually mean that members have
        // different keys.
        if dropped != DropReason::Key {
            tracing::trace!(pool, "packet from {from} dropped: {dropped}");
        } else if let Some(count) = self.undecryptable.add(now) {
            tracing::warn!(
                pool,
                "no installed key decrypts {count} packets, the last one from {from}"
            );
        }
    }

    /// Passes an input to the protocol and executes the resulting actions.
    fn feed(&mut self, protocol: &mut Serf, input: Input<'_>) -> Result<Outcome, SerfError> {
        let outcome = protocol.handle(self.shared.now(), input, &mut self.actions);
        self.execute_actions(protocol);
        outcome
    }

    /// Sends the pending packets, opens the requested streams and dispatches the notices. Loops
    /// because a notice can cause further inputs, and so further actions.
    fn execute_actions(&mut self, protocol: &mut Serf) {
        loop {
            let shared = &self.shared;
            let sealed = &mut self.send_buffer;
            for OutgoingPacket { to, checksum, payload } in self.actions.packets() {
                self.codec.seal(payload, checksum, sealed);
                match self.datagrams.send(sealed, to) {
                    Ok(()) => shared.metrics.record_sent(sealed.len()),
                    Err(error) => {
                        shared.metrics.record_dropped(PoolDropReason::Send);
                        tracing::trace!("cannot send to {to}: {error}");
                    }
                }
            }
            for request in self.actions.requests.drain(..) {
                exchange::spawn_request(shared, request);
            }

            // Clear the actions before handling the notices, because that may append new actions.
            let notices = std::mem::take(&mut self.actions.notices);
            self.actions.clear();
            if notices.is_empty() {
                return;
            }
            for notice in notices {
                self.handle_notice(protocol, notice);
            }
        }
    }

    /// Publishes the current member list. The cost is linear in the number of members, so larger
    /// pools publish less often.
    fn publish(&mut self, protocol: &mut Serf) {
        let members: Arc<[_]> = protocol.members().into();
        let member_count = u32::try_from(members.len()).unwrap_or(u32::MAX);
        let delay = PUBLISH_DELAY_PER_MEMBER.saturating_mul(member_count);
        self.publish_due = self.shared.now() + delay;
        self.published_version = protocol.members_version();

        // The fast probers are the live servers, so they change with the member list.
        if self.shared.scope == Scope::Lan {
            let input = swim::Input::FastProbe(FastProbeInput::SetProbers(prober_names(&members)));
            // This input cannot fail.
            let _ = self.feed(protocol, Input::Swim(input));
        }

        self.shared.metrics.set_members(&members);
        // Store the list before notifying, so that a woken watcher sees the new one.
        self.shared.members.store(Arc::new(members));
        self.shared.changed.send_modify(|count| *count += 1);
    }
}

/// Wraps one message of a packet as a protocol input.
fn packet_input(from: SocketAddr, message: Message<'_>) -> Input<'_> {
    Input::Swim(swim::Input::Packet { from, message })
}

/// Returns the fast probers of a LAN pool: its live herald servers.
fn prober_names(members: &[Member]) -> Vec<Name> {
    members
        .iter()
        .filter_map(Server::from_member)
        .filter(|server| server.is_herald() && server.status == MemberStatus::Alive)
        .take(MAX_PROBERS)
        .map(|server| server.name.into())
        .collect()
}

/// Creates the protocol state for a pool that listens on `bound`. `overhead` is the number of bytes
/// that the codec adds to each packet.
fn make_protocol(
    config: &GossipPoolConfig,
    bound: SocketAddr,
    admission: &Arc<dyn Admission>,
    saved_state: &SavedState,
    overhead: usize,
) -> Result<Serf, SerfError> {
    let mut own = config.own.clone();
    if own.address.port() == 0 {
        own.address.set_port(bound.port());
    }
    let mut swim = config.swim.clone();
    // The codec adds its headers afterwards, so reserve space for them.
    swim.max_packet_bytes = swim.max_packet_bytes.saturating_sub(overhead);
    let allowlist = Arc::new(NetworkAllowlist {
        inner: Arc::clone(admission),
        allowed: config.allowed_networks.clone(),
        own: own.address,
    });
    let seed = rand::random();
    Serf::new(config.serf.clone(), swim, own, allowlist, saved_state, seed, Time::ZERO)
}

/// Spawns the task that writes the records of `snapshot` to `file`, and returns `snapshot`. Returns
/// `None` if the pool has no file.
fn spawn_snapshot_writer(
    shared: &Shared,
    snapshot: Arc<Snapshot>,
    file: Option<SnapshotFile>,
) -> Option<Arc<Snapshot>> {
    let file = file?;
    let writer = Arc::clone(&snapshot).run_writer(file, shared.closing.clone());
    // Shutdown waits for a task that was started with `spawn_draining`, so the last records reach
    // the disk.
    shared.tasks.spawn_draining(named("gossip-snapshot", writer));
    Some(snapshot)
}

/// Warns if keys are configured but encryption is not enforced, in which case they protect nothing.
fn warn_if_encryption_not_enforced(config: &GossipPoolConfig) {
    let pool = config.scope.as_str();
    if config.keyring.is_some() && !config.wire.verify_incoming {
        tracing::warn!(pool, "unencrypted packets are still accepted");
    }
    if config.keyring.is_some() && !config.wire.verify_outgoing {
        tracing::warn!(pool, "packets are sent without encryption");
    }
}
