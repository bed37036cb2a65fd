//! Serves the subscription of one agent, in the task of its stream.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use herald_rpc::{BoxFuture, MessageReader, MessageStream, MessageWriter};
use herald_runtime::clock;
use herald_runtime::conn_limit::quota::{Quota, Reservation, SharedBytes};
use herald_store::catalog::WatchKey;
use herald_store::partial::CatalogKey;
use herald_store::stored::StoredError;
use herald_store::{Phase, State};
use herald_types::{Consistency, Index, RequestContext};

use super::admission::{Admission, ChannelEvent, admit};
use super::hub::{Subscriber, shrink_if_sparse};
use super::shared::{Peer, Shared};
use super::updates::{Audience, Encoded, UpdateReader};
use crate::protocol::{
    ChannelId, CloseReason, Commit, Contact, Grant, HEARTBEAT_INTERVAL, IDLE_HEARTBEAT_INTERVAL,
    Message, Position, Request, Update, WatchId, decode, encode, encode_update_head, fingerprint,
    short_hash,
};

/// How long an agent may take to receive a batch, which keeps its state in memory meanwhile.
const BATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a batch may occupy its thread before other tasks run.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// Maximum number of requests that one batch answers.
const MAX_REQUESTS_PER_BATCH: usize = 256;
/// Delay before another attempt at a request that the rate limit has held back, or at a service
/// that may not be registered yet.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of channels of one agent.
const MAX_CHANNELS: usize = 8_192;
/// How many watches a channel counts as in the quota, in proportion to its memory.
const CHANNEL_UNITS: usize = 16;
/// A watch counts once more for each time that its name has this many bytes.
const NAME_BYTES_PER_UNIT: usize = 128;

/// Why a subscription has ended. The agent may try another server.
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("invalid request: {0}")]
    Invalid(#[from] StoredError),
    #[error("it has not received a batch within {BATCH_TIMEOUT:?}")]
    Slow,
    #[error("too many names are watched at this server")]
    Quota,
    #[error("it has seen a newer state, and this server cannot catch up with a leader")]
    Behind,
}

/// The state of one subscription.
pub(super) struct Session<'a> {
    server: &'a Shared,
    peer: Peer<'a>,
    quota: Quota,
    subscriber: Subscriber<'a>,
    channels: BTreeMap<ChannelId, Channel>,
    /// For each channel, its next event. Yields `None` if the channel has been closed.
    events: FuturesUnordered<BoxFuture<'a, Option<(ChannelId, ChannelEvent)>>>,
    /// The watches that have had no update yet, each with the index as of which the agent has it.
    unanswered: BTreeMap<WatchId, Index>,
    /// The messages about channels with which the next batch starts.
    notices: Vec<Message>,
    /// A request that waits for the rate limit. No other is read meanwhile.
    held_request: Option<Request>,
    /// The shortest interval that a channel needs.
    heartbeat_interval: Duration,
    next_heartbeat: Instant,
    /// Whether the last commit has reported a leader.
    had_leader: bool,
}

struct Channel {
    /// `None` until the token has been resolved.
    audience: Option<Audience>,
    /// The watched names, by the number of their watch.
    watches: HashMap<u64, CatalogKey>,
    /// The hash of the [`Encoded::Current`] that each watch was sent last. Most watches have none.
    sent_hashes: HashMap<u64, u128>,
    heartbeat_interval: Duration,
    closed: CancellationToken,
    /// The share of the quota that the channel and its watches take.
    reservation: Reservation,
}

impl<'a> Session<'a> {
    pub(super) fn new(server: &'a Shared, peer: Peer<'a>) -> Self {
        Self {
            server,
            quota: server.quota.for_address(peer.address),
            peer,
            subscriber: server.hub.register(),
            channels: BTreeMap::new(),
            events: FuturesUnordered::new(),
            unanswered: BTreeMap::new(),
            notices: Vec::new(),
            held_request: None,
            heartbeat_interval: IDLE_HEARTBEAT_INTERVAL,
            next_heartbeat: clock::now(),
            had_leader: false,
        }
    }

    pub(super) async fn run(
        &mut self,
        stream: MessageStream<'_>,
    ) -> Result<Infallible, SessionError> {
        let MessageStream { mut reader, mut writer } = stream;
        // The agent sends first: until then it may still be reading the response to its call.
        self.handle_request(decode(&reader.receive().await?)?)?;
        loop {
            self.handle_waiting_requests(&mut reader)?;
            let sent = timeout(BATCH_TIMEOUT, self.send_batch(&mut writer)).await;
            sent.map_err(|_| SessionError::Slow)??;

            let must_retry = self.held_request.is_some() || !self.unanswered.is_empty();
            let deadline =
                if must_retry { clock::now() + RETRY_DELAY } else { self.next_heartbeat };
            tokio::select! {
                Some(event) = self.events.next() => self.handle_event(event)?,
                request = reader.receive(), if self.held_request.is_none() => {
                    self.handle_request(decode(&request?)?)?;
                }
                () = self.subscriber.woken() => {}
                () = sleep_until(deadline) => {}
            }
        }
    }

    /// Handles the requests that have already arrived, so that they share a batch.
    fn handle_waiting_requests(
        &mut self,
        reader: &mut MessageReader<'_>,
    ) -> Result<(), SessionError> {
        if let Some(request) = self.held_request.take() {
            self.handle_request(request)?;
        }
        for _ in 0..MAX_REQUESTS_PER_BATCH {
            if self.held_request.is_some() {
                break;
            }
            let Some(request) = reader.receive().now_or_never() else {
                break;
            };
            self.handle_request(decode(&request?)?)?;
        }
        Ok(())
    }

    fn handle_request(&mut self, request: Request) -> Result<(), SessionError> {
        let is_read = matches!(request, Request::Open(..) | Request::Watch(..));
        if is_read && !(self.peer.may_read)() {
            self.held_request = Some(request);
            return Ok(());
        }
        match request {
            Request::Open(id, token, position) => self.open(id, token, position)?,
            Request::Close(id) => self.close(id),
            Request::Heartbeat(id, interval) => {
                if let Some(channel) = self.channels.get_mut(&id) {
                    channel.heartbeat_interval = interval.max(HEARTBEAT_INTERVAL);
                    self.update_heartbeat_interval();
                }
            }
            Request::Watch(id, key, since) => self.watch(id, key, since)?,
            Request::Unwatch(id) => self.unwatch(id),
        }
        Ok(())
    }

    fn open(
        &mut self,
        id: ChannelId,
        token: Option<Arc<str>>,
        position: Option<Position>,
    ) -> Result<(), SessionError> {
        self.close(id);
        if self.channels.len() >= MAX_CHANNELS {
            return Err(SessionError::Quota);
        }
        let channel = Channel {
            audience: None,
            watches: HashMap::new(),
            sent_hashes: HashMap::new(),
            heartbeat_interval: IDLE_HEARTBEAT_INTERVAL,
            closed: CancellationToken::new(),
            reservation: self.quota.try_reserve(CHANNEL_UNITS).ok_or(SessionError::Quota)?,
        };
        self.channels.insert(id, channel);

        let context = RequestContext {
            token: token.filter(|token| !token.is_empty()).map(Into::into),
            consistency: Consistency::Stale,
            crossed_wan: self.peer.crossed_wan,
            source: Some(self.peer.address),
            ..RequestContext::default()
        };
        // An unknown token takes up to seconds to refuse, which must not delay the other channels.
        self.expect_event(id, admit(self.server, context, position));
        Ok(())
    }

    /// Runs `event` in the background, for as long as its channel is open.
    fn expect_event(
        &mut self,
        id: ChannelId,
        event: impl Future<Output = ChannelEvent> + Send + 'a,
    ) {
        let Some(channel) = self.channels.get(&id) else {
            return;
        };
        let closed = channel.closed.clone();
        self.events.push(Box::pin(async move {
            tokio::select! {
                // The ID of a closed channel may belong to another one by now.
                biased;
                () = closed.cancelled() => None,
                event = event => Some((id, event)),
            }
        }));
    }

    fn handle_event(
        &mut self,
        event: Option<(ChannelId, ChannelEvent)>,
    ) -> Result<(), SessionError> {
        match event {
            None => {}
            Some((id, ChannelEvent::Admitted(admission))) => self.grant(id, *admission),
            Some((id, ChannelEvent::Closed(reason))) => {
                self.close(id);
                self.notices.push(Message::Closed(id, reason));
            }
            Some((_, ChannelEvent::Behind)) => return Err(SessionError::Behind),
        }
        Ok(())
    }

    fn grant(&mut self, id: ChannelId, admission: Admission) {
        let Admission { context, audience, position } = admission;
        let permissions = Arc::clone(&audience.permissions);
        if let Some(channel) = self.channels.get_mut(&id) {
            channel.audience = Some(audience);
        }
        let grant = Grant { position, fingerprint: fingerprint(&permissions) };
        self.notices.push(Message::Opened(id, grant));

        let host = &self.server.host;
        self.expect_event(id, async move {
            host.permissions_changed(&context, &permissions).await;
            ChannelEvent::Closed(CloseReason::PermissionsChanged)
        });
    }

    fn close(&mut self, id: ChannelId) {
        if let Some(channel) = self.channels.remove(&id) {
            self.release_channel(id, channel);
            self.update_heartbeat_interval();
        }
    }

    fn release_channel(&mut self, id: ChannelId, channel: Channel) {
        channel.closed.cancel();
        for (number, key) in channel.watches {
            self.release_watch(WatchId { channel: id, number }, &key);
        }
    }

    fn update_heartbeat_interval(&mut self) {
        let intervals = self.channels.values().map(|channel| channel.heartbeat_interval);
        let interval = intervals.fold(IDLE_HEARTBEAT_INTERVAL, Duration::min);
        if interval < self.heartbeat_interval {
            self.next_heartbeat = clock::now();
        }
        self.heartbeat_interval = interval;
    }

    fn watch(&mut self, id: WatchId, key: CatalogKey, since: Index) -> Result<(), SessionError> {
        self.unwatch(id);
        let channel = self.channels.get_mut(&id.channel);
        let Some(channel) = channel.filter(|channel| channel.audience.is_some()) else {
            return Ok(());
        };
        channel
            .reservation
            .merge(self.quota.try_reserve(quota_units(&key)).ok_or(SessionError::Quota)?);

        self.subscriber.watch(id, key.clone());
        channel.watches.insert(id.number, key);
        self.unanswered.insert(id, since);
        self.server.metrics.watches.inc();
        Ok(())
    }

    fn unwatch(&mut self, id: WatchId) {
        if let Some(channel) = self.channels.get_mut(&id.channel)
            && let Some(key) = channel.watches.remove(&id.number)
        {
            shrink_if_sparse(&mut channel.watches);
            channel.sent_hashes.remove(&id.number);
            shrink_if_sparse(&mut channel.sent_hashes);
            channel.reservation.release(quota_units(&key));
            self.release_watch(id, &key);
        }
    }

    fn release_watch(&mut self, id: WatchId, key: &CatalogKey) {
        self.subscriber.unwatch(id, key);
        self.unanswered.remove(&id);
        self.server.metrics.watches.dec();
    }

    /// Sends what has happened since the last batch, or a heartbeat if one is due.
    async fn send_batch(&mut self, writer: &mut MessageWriter<'_>) -> Result<(), SessionError> {
        // The state must be at least as new as the contact claims, and the permissions at least as
        // new as the state.
        let contact = self.server.host.contact();
        let (state, marked) = self.subscriber.take_changes();
        while let Some(Some(event)) = tokio::task::unconstrained(self.events.next()).now_or_never()
        {
            self.handle_event(event)?;
        }

        let mut has_content = !self.notices.is_empty();
        for notice in std::mem::take(&mut self.notices) {
            writer.send(&encode(&notice), None).await?;
        }

        let mut due = self.unanswered.clone();
        for id in marked.watches {
            due.entry(id).or_insert(marked.since);
        }
        let mut updates = UpdateReader::new(&state, &self.server.updates);
        let mut yield_at = clock::now() + TIME_SLICE;
        for (id, since) in due {
            if self.must_defer(id, &state) {
                continue;
            }
            if let Some(update) = self.next_update(id, since, &mut updates) {
                writer.send(&encode_update_head(id), Some(&update)).await?;
                self.server.metrics.updates.inc();
                has_content = true;
            }
            // One update may take milliseconds, if its service is large or its index old.
            if clock::now() >= yield_at {
                tokio::task::yield_now().await;
                yield_at = clock::now() + TIME_SLICE;
            }
        }

        if has_content
            || contact.has_leader != self.had_leader
            || self.next_heartbeat <= clock::now()
        {
            let commit = self.commit(state.latest_index(), contact);
            writer.send(&encode(&Message::Commit(commit)), None).await?;
            writer.flush().await?;
        }
        Ok(())
    }

    /// Returns whether the first answer to a watch must wait, because the cluster is new and the
    /// service may not be registered yet.
    fn must_defer(&self, id: WatchId, state: &State) -> bool {
        let reader = &self.server.reader;
        if self.unanswered.contains_key(&id)
            && reader.phase() != Phase::Ready
            && let Some(Channel { audience: Some(audience), watches, .. }) =
                self.channels.get(&id.channel)
            && let Some(CatalogKey::Service(name)) = watches.get(&id.number)
        {
            let scope = WatchKey::ServiceHealth(name.clone()).into();
            // A hidden service always waits, or the delay would reveal whether it exists.
            return !audience.observes(name) || reader.may_be_incomplete(state, &[scope]);
        }
        false
    }

    /// Returns what to send for a watch that the agent has as of `since`, if anything.
    fn next_update(
        &mut self,
        id: WatchId,
        since: Index,
        updates: &mut UpdateReader<'_>,
    ) -> Option<SharedBytes> {
        let is_first = self.unanswered.remove(&id).is_some();
        let channel = self.channels.get_mut(&id.channel)?;
        let key = channel.watches.get(&id.number)?;
        match updates.read(key, since, channel.audience.as_ref()?) {
            Encoded::Unchanged => is_first.then(|| SharedBytes::new(encode(&Update::Unchanged))),
            Encoded::Changed(update) => Some(update),
            Encoded::Current(update) => {
                let hash = short_hash(&update.bytes);
                if channel.sent_hashes.insert(id.number, hash) == Some(hash) {
                    return None;
                }
                Some(update)
            }
        }
    }

    /// Returns the commit of a batch, and schedules the next heartbeat.
    fn commit(&mut self, index: Index, contact: Contact) -> Commit {
        let next_within =
            if contact.has_leader { self.heartbeat_interval } else { HEARTBEAT_INTERVAL };
        self.next_heartbeat = clock::now() + next_within;
        self.had_leader = contact.has_leader;
        Commit { index, contact, next_within }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        for (id, channel) in std::mem::take(&mut self.channels) {
            self.release_channel(id, channel);
        }
    }
}

fn quota_units(key: &CatalogKey) -> usize {
    1 + encode(key).len() / NAME_BYTES_PER_UNIT
}
