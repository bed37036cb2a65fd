//! A server's side of the agents' streams.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use herald_api::methods::members::MemberRecord;
use herald_api::{Api, MethodError, Permissions, Resource};
use herald_gossip::membership::EVENT_PREFIX;
use herald_gossip::pool::Pool;
use herald_gossip::tags::Role;
use herald_raft::Raft;
use herald_rpc::{
    Call, CallResult, MAX_AGENT_MESSAGE_BYTES, MessageReader, MessageStream, MessageWriter,
    ServiceError,
};
use herald_runtime::clock;
use herald_runtime::metrics::{GaugeGuard, Metrics, metrics};
use herald_runtime::task::Tasks;
use herald_store::Reader;
use herald_store::catalog::WatchKey;
use herald_types::{Consistency, MemberStatus, NodeId, NodeName, RequestContext};
use herald_wire::{Blob, decode, encode};

use crate::protocol::{
    Event, Heartbeat, Hello, Notice, RosterReport, RosterRequest, SILENCE_TIMEOUT, Status,
    agent_key,
};
use crate::roster::{Loss, Roster};

/// Interval at which the status is computed, while there are agents.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// If no leader has read the roster for this long, the agents look for another server. An election
/// takes less.
const UNMONITORED_AFTER: Duration = Duration::from_secs(5);

metrics! {
    /// Metrics of the agents without gossip.
    struct PresenceMetrics {
        streams: Gauge = "agents_without_gossip", "Agents without gossip that are connected to this server";
    }
}

/// What the streams need from the rest of a server.
pub struct Dependencies {
    /// Resolves tokens.
    pub api: Api,
    /// The replicated state.
    pub reader: Reader,
    /// The server's Raft handle.
    pub raft: Raft,
    /// The source of the list of servers, and of events.
    pub lan: Pool,
    /// Called when an agent connects whose node this server lacks, although it was registered.
    pub on_unknown_agent: Box<dyn Fn() + Send + Sync>,
}

/// Serves the streams of agents without gossip, and the leader's reads of the roster.
#[derive(derive_more::Debug)]
#[debug("Server")]
pub struct Server {
    pub(crate) host: Dependencies,
    roster: Roster,
    /// When a leader last read the roster.
    monitored_at: Mutex<Option<Instant>>,
    /// The part of the status that all agents share. Each stream holds a receiver.
    status: watch::Sender<Status>,
    metrics: PresenceMetrics,
}

/// The agent at the other end of a stream.
struct Agent {
    node: NodeName,
    id: NodeId,
    is_returning: bool,
    context: RequestContext,
}

impl Server {
    /// Starts to serve. [`start_detector`](crate::start_detector) adds the leader's duty.
    pub fn start(host: Dependencies, metrics: &Metrics, tasks: &Tasks) -> Arc<Self> {
        let server = Arc::new(Self {
            host,
            roster: Roster::new(),
            monitored_at: Mutex::new(None),
            status: watch::Sender::default(),
            metrics: PresenceMetrics::new(metrics),
        });
        let running = Arc::clone(&server);
        tasks.spawn_named("presence", async move {
            loop {
                running.roster.wait_until_used().await;
                sleep(STATUS_INTERVAL).await;
                running.roster.forget_old_losses();
                running.update_status();
            }
        });
        server
    }

    /// Announces that this server is about to close its connections, for which no agent is to blame.
    pub fn stop(&self) {
        self.roster.stop();
    }

    /// Answers the call with which an agent opens its stream.
    ///
    /// # Errors
    /// The request is invalid, or its token may not write the agent's node. Nothing was changed.
    pub async fn accept(&self, call: Call<'_>) -> CallResult {
        let agent = self.identify(call)?;
        // This precedes the authorization, because a new cluster has no tokens yet.
        if agent.is_returning && !self.is_registered(&agent) {
            (self.host.on_unknown_agent)();
        }
        self.authorize(&agent).await?;
        Ok(encode(&()).into())
    }

    /// Serves the stream of an accepted call, until it ends.
    pub async fn serve(&self, call: Call<'_>, stream: MessageStream<'_>) {
        let Ok(agent) = self.identify(call) else {
            return;
        };
        let MessageStream { mut reader, mut writer } = stream;
        // The agent sends first: until then it may still be reading the response to its call.
        let Ok(Ok(_)) = timeout(SILENCE_TIMEOUT, reader.receive()).await else {
            return;
        };

        let _open = GaugeGuard::new(&self.metrics.streams);
        let mut entry = self.roster.enter(agent_key(agent.node.as_str(), agent.id));
        tokio::select! {
            // Send nothing to an agent whose token has just been deleted.
            biased;
            () = self.wait_until_unauthorized(&agent) => entry.loss = None,
            () = receive_heartbeats(&mut reader, &mut entry.loss) => {}
            Err(_) = self.send_notices(&agent, &mut writer) => {}
        }
    }

    /// Answers a call of [`ROSTER`](crate::ROSTER).
    ///
    /// # Errors
    /// The request cannot be decoded.
    pub async fn serve_roster(&self, call: Call<'_>) -> CallResult {
        let request: RosterRequest = decode(call.body).map_err(bad_request)?;
        Ok(encode(&self.report(request.version).await).into())
    }

    pub(crate) async fn report(&self, known_version: u64) -> RosterReport {
        // On the minority side of a partition, the caller may be a deposed leader.
        if self.host.api.freshness().has_leader() {
            *self.monitored_at.lock() = Some(clock::now());
        }
        self.roster.report(known_version).await
    }

    fn identify(&self, call: Call<'_>) -> Result<Agent, ServiceError> {
        // The request stays in memory for as long as the stream, outside any quota.
        if call.body.len() > MAX_AGENT_MESSAGE_BYTES {
            return Err(bad_request(format!("it has more than {MAX_AGENT_MESSAGE_BYTES} bytes")));
        }
        let hello: Hello = decode(call.body).map_err(bad_request)?;
        let datacenter = self.host.api.datacenter();
        if hello.datacenter != datacenter.as_str() {
            return Err(bad_request(format!("this server is in the datacenter {datacenter}")));
        }
        let context = RequestContext {
            token: (!hello.token.is_empty()).then(|| hello.token.as_str().into()),
            consistency: Consistency::Stale,
            source: Some(call.peer),
            ..RequestContext::default()
        };
        Ok(Agent {
            node: hello.node.parse().map_err(bad_request)?,
            id: hello.id.parse().map_err(bad_request)?,
            is_returning: hello.is_returning,
            context,
        })
    }

    async fn authorize(&self, agent: &Agent) -> Result<Arc<Permissions>, MethodError> {
        let needed = [Resource::Node.write(agent.node.as_str())];
        Box::pin(self.host.api.authorize(&agent.context, &needed)).await
    }

    async fn wait_until_unauthorized(&self, agent: &Agent) {
        while let Ok(permissions) = self.authorize(agent).await {
            self.host.api.permissions_replaced(&agent.context, &permissions).await;
        }
    }

    /// Returns whether a serf event is a user's, and the agent's token may read it.
    async fn may_read_event(&self, agent: &Agent, name: &str) -> bool {
        let Some(name) = name.strip_prefix(EVENT_PREFIX) else {
            return false;
        };
        let permissions = self.authorize(agent).await;
        permissions.is_ok_and(|permissions| permissions.allows(Resource::Event.read(name)))
    }

    fn is_registered(&self, agent: &Agent) -> bool {
        let catalog = self.host.reader.catalog();
        let entry = catalog.node(&agent.node);
        entry.is_some_and(|entry| entry.node.id == Some(agent.id) && entry.node.lacks_gossip())
    }

    fn update_status(&self) {
        let state = self.host.reader.state();
        let members = self.host.lan.members();
        let servers = members.iter().filter(|member| {
            member.status != MemberStatus::Left && Role::from_tags(&member.tags) == Role::Server
        });
        let cluster = self.host.raft.cluster_fingerprint().unwrap_or_default();
        let monitored_at = *self.monitored_at.lock();
        let status = Status {
            servers: servers.map(MemberRecord::from).collect(),
            node_count: state.catalog.node_count().next_power_of_two() as u64,
            is_monitored: monitored_at.is_some_and(|time| time.elapsed() < UNMONITORED_AFTER),
            epoch: cluster.wrapping_add(state.cluster.restored_at().0),
            is_registered: false,
        };
        if *self.status.borrow() != status {
            self.status.send_replace(status);
        }
    }

    /// Sends the status whenever it changes, and user events, until the pool stops.
    async fn send_notices(&self, agent: &Agent, writer: &mut MessageWriter<'_>) -> io::Result<()> {
        // Nothing has kept the status current while there were no agents.
        if self.status.is_closed() {
            self.update_status();
        }
        let mut statuses = self.status.subscribe();
        let mut events = self.host.lan.subscribe_events();
        let mut node = self.host.reader.watch(&WatchKey::NodeServices(agent.node.clone()).into());
        let mut checks = self.host.reader.watch(&WatchKey::NodeChecks(agent.node.clone()).into());
        loop {
            let is_registered = self.is_registered(agent);
            let status = Status { is_registered, ..statuses.borrow_and_update().clone() };
            send(writer, Notice { status: Some(status), event: None }).await?;
            loop {
                let received = tokio::select! {
                    received = events.recv() => received,
                    Ok(()) = statuses.changed() => break,
                    () = checks.changed(), if !is_registered => {
                        // A machine that replaces another gets the name once that one has failed.
                        if self.host.reader.catalog().is_name_taken(&agent.node, Some(agent.id)) {
                            continue;
                        }
                        break;
                    }
                    () = node.changed() => {
                        // A node that is still missing may have been added and removed again.
                        if is_registered && self.is_registered(agent) {
                            continue;
                        }
                        break;
                    }
                };
                match received {
                    Ok(event) if self.may_read_event(agent, &event.name).await => {
                        let payload = Blob(event.payload.into());
                        let event = Event { time: event.time, name: event.name, payload };
                        send(writer, Notice { status: None, event: Some(event) }).await?;
                    }
                    // Events are best effort, as in gossip.
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return Ok(()),
                }
            }
        }
    }
}

/// Receives until the stream ends, and keeps `loss` at what its end means for the agent.
///
/// The end means nothing before the first heartbeat: an agent tries slow servers side by side, and
/// drops all streams but one.
async fn receive_heartbeats(reader: &mut MessageReader<'_>, loss: &mut Option<Loss>) {
    loop {
        let Ok(received) = timeout(SILENCE_TIMEOUT, reader.receive()).await else {
            *loss = loss.and(Some(Loss::Silent));
            return;
        };
        let Ok(Ok(heartbeat)) = received.as_deref().map(decode::<Heartbeat>) else {
            return;
        };
        if heartbeat.is_moving {
            *loss = None;
            return;
        }
        *loss = Some(Loss::Closed);
    }
}

async fn send(writer: &mut MessageWriter<'_>, notice: Notice<'_>) -> io::Result<()> {
    writer.send(&encode(&notice), None).await?;
    writer.flush().await
}

fn bad_request(reason: impl std::fmt::Display) -> ServiceError {
    ServiceError::BadRequest(format!("Invalid request: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a server records for a stream that closes after `heartbeats`.
    async fn loss_after(heartbeats: &[Heartbeat]) -> Option<Loss> {
        let (near, far) = tokio::io::duplex(MAX_AGENT_MESSAGE_BYTES);
        let mut agent = MessageStream::new(Box::new(near), MAX_AGENT_MESSAGE_BYTES);
        let mut server = MessageStream::new(Box::new(far), MAX_AGENT_MESSAGE_BYTES);
        for heartbeat in heartbeats {
            agent.writer.send(&encode(heartbeat), None).await.unwrap();
        }
        agent.writer.flush().await.unwrap();
        drop(agent);

        let mut loss = None;
        receive_heartbeats(&mut server.reader, &mut loss).await;
        loss
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stream_in_use_is_a_loss() {
        assert_eq!(loss_after(&[]).await, None);
        assert_eq!(loss_after(&[Heartbeat::default()]).await, Some(Loss::Closed));
        assert_eq!(loss_after(&[Heartbeat::default(), Heartbeat { is_moving: true }]).await, None);
    }
}
