//! The names that are watched with one token, across connections.
//!
//! A channel has no task. It works while its owner waits in [`Channel::next`], so its indexes
//! describe exactly the events that the owner has been given.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use herald_runtime::clock;
use herald_runtime::retry::Backoff;
use herald_store::partial::CatalogKey;
use herald_types::{Index, TokenSecret};

use super::connection::{Link, Port};
use crate::protocol::{
    ChannelId, CloseReason, Commit, Contact, Grant, HEARTBEAT_INTERVAL, MAX_NAME_BYTES, Message,
    Position, Request, Update, WatchId,
};

/// The delays before a channel that the server has closed is opened again.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));

/// What happens on a channel.
#[derive(Debug)]
pub enum Event {
    /// A server has accepted the token. Batches follow, until the next interruption.
    Opened {
        /// The [`fingerprint`](crate::protocol::fingerprint) of the token at that server.
        fingerprint: u128,
        /// Whether the channel continues where it was. If not, every name is sent whole, and
        /// earlier indexes may be of another cluster.
        is_resumed: bool,
    },
    /// Updates, or just a heartbeat.
    Batch(Batch),
    /// No batch arrives until the channel has been opened again, which it tries by itself.
    Interrupted(Interruption),
}

/// The updates that a server has read from one state.
#[derive(Debug)]
pub struct Batch {
    /// The query index of that state.
    pub index: Index,
    /// How current that state was.
    pub contact: Contact,
    /// At most one update for each name.
    pub updates: Vec<(CatalogKey, Update)>,
    /// Whether every name that was watched before the channel was opened has had its update.
    pub has_caught_up: bool,
}

/// Why a channel receives nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// There is no connection to a server.
    Disconnected,
    /// The servers have no subscriptions, so the owner must use blocking queries.
    Unsupported,
    /// The server has closed the channel.
    Closed(CloseReason),
}

/// A token and the names that are watched with it. Its owner must keep calling [`Channel::next`],
/// or it holds up the other channels.
pub struct Channel {
    link: watch::Receiver<Link>,
    token: Box<dyn Fn() -> Option<TokenSecret> + Send + Sync>,
    heartbeat_interval: Duration,
    numbers: HashMap<CatalogKey, u64>,
    watches: BTreeMap<u64, Watch>,
    last_number: u64,
    /// The position of the last batch.
    position: Option<Position>,
    attachment: Option<Attachment>,
    reopen_at: Option<Instant>,
    backoff: Backoff,
}

struct Watch {
    key: CatalogKey,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The owner has the name as of this index, or not at all if that is 0.
    Waiting(Index),
    /// The name is current as of each batch.
    Current,
}

/// The state of a channel from one request to open it until its next interruption.
struct Attachment {
    port: Port,
    outbox: Outbox,
    is_open: bool,
    /// The watches that were there when the channel was opened, and have had no update since.
    behind: BTreeSet<u64>,
    /// The updates of the batch that is arriving.
    updates: Vec<(u64, Update)>,
}

/// What has yet to be sent. It is bounded, because a request cancels its opposite.
#[derive(Default)]
struct Outbox {
    open: Option<Request>,
    heartbeat_interval: Option<Duration>,
    added: BTreeSet<u64>,
    removed: Vec<u64>,
}

impl Channel {
    pub(super) fn new(
        mut link: watch::Receiver<Link>,
        token: Box<dyn Fn() -> Option<TokenSecret> + Send + Sync>,
    ) -> Self {
        link.mark_changed();
        Self {
            link,
            token,
            heartbeat_interval: HEARTBEAT_INTERVAL,
            numbers: HashMap::new(),
            watches: BTreeMap::new(),
            last_number: 0,
            position: None,
            attachment: None,
            reopen_at: None,
            backoff: REOPEN_BACKOFF,
        }
    }

    /// Sets how often a batch arrives if nothing changes: from 2 s, the default, to 10 minutes.
    pub fn set_heartbeat_interval(&mut self, interval: Duration) {
        if interval == self.heartbeat_interval {
            return;
        }
        self.heartbeat_interval = interval;
        if let Some(attachment) = &mut self.attachment {
            attachment.outbox.heartbeat_interval = Some(interval);
        }
    }

    /// Watches a name of at most [`MAX_NAME_BYTES`], unless it is watched already. Its first update
    /// has all of it.
    pub fn watch(&mut self, key: CatalogKey) {
        if self.is_watched(&key) {
            return;
        }
        self.last_number += 1;
        let number = self.last_number;
        self.numbers.insert(key.clone(), number);
        self.watches.insert(number, Watch { key, progress: Progress::Waiting(Index::ZERO) });
        if let Some(attachment) = &mut self.attachment
            && attachment.is_open
        {
            attachment.outbox.added.insert(number);
        }
    }

    /// Stops watching a name. No later batch has an update for it.
    pub fn unwatch(&mut self, key: &CatalogKey) {
        let Some(number) = self.numbers.remove(key) else {
            return;
        };
        self.watches.remove(&number);
        if let Some(attachment) = &mut self.attachment
            && attachment.is_open
        {
            attachment.behind.remove(&number);
            let was_unsent = attachment.outbox.added.remove(&number);
            if !was_unsent {
                attachment.outbox.removed.push(number);
            }
        }
    }

    /// Returns whether a name is watched.
    pub fn is_watched(&self, key: &CatalogKey) -> bool {
        self.numbers.contains_key(key)
    }

    /// Returns whether a name has had an update since the last interruption.
    pub fn is_current(&self, key: &CatalogKey) -> bool {
        self.progress(key) == Some(Progress::Current)
    }

    /// Returns the position of the last batch.
    pub fn position(&self) -> Option<Position> {
        self.position
    }

    /// Returns the index as of which the owner has a name, or 0 if it must be sent whole.
    pub fn index_of(&self, key: &CatalogKey) -> Index {
        match self.progress(key) {
            Some(Progress::Current) => self.index(),
            Some(Progress::Waiting(index)) => index,
            None => Index::ZERO,
        }
    }

    /// Continues where the channel of an earlier process has stopped, with what its
    /// [`Channel::position`] and [`Channel::index_of`] returned. Call this after the names have been
    /// watched, and before the first [`Channel::next`].
    pub fn resume(&mut self, position: Position, indexes: Vec<(CatalogKey, Index)>) {
        self.position = Some(position);
        for (key, index) in indexes {
            if let Some(watch) =
                self.numbers.get(&key).and_then(|number| self.watches.get_mut(number))
            {
                watch.progress = Progress::Waiting(index);
            }
        }
    }

    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> Event {
        loop {
            let reopen_at = self.reopen_at;
            let exchange = async { self.attachment.as_mut()?.exchange(&self.watches).await };
            let reopen = async {
                sleep_until(reopen_at?).await;
                Some(())
            };
            let event = tokio::select! {
                biased;
                Some(message) = exchange => self.handle_message(message),
                Ok(()) = self.link.changed() => self.attach(),
                Some(()) = reopen => self.attach(),
                // The agent is stopping.
                else => std::future::pending().await,
            };
            if let Some(event) = event {
                return event;
            }
        }
    }

    fn progress(&self, key: &CatalogKey) -> Option<Progress> {
        Some(self.watches.get(self.numbers.get(key)?)?.progress)
    }

    fn index(&self) -> Index {
        self.position.map_or(Index::ZERO, |position| position.index)
    }

    /// Leaves the previous connection, and asks the current one to open the channel.
    fn attach(&mut self) -> Option<Event> {
        let was_attached = self.attachment.is_some();
        self.detach();
        let link = self.link.borrow_and_update().clone();
        let token = (self.token)();
        let is_too_long = token.as_ref().is_some_and(|token| token.len() > MAX_NAME_BYTES);
        let port = match link {
            Link::Up(connection) if !is_too_long => connection.add_port(),
            Link::Down => return Some(Event::Interrupted(Interruption::Disconnected)),
            Link::Up(_) | Link::Unsupported => {
                // Blocking queries will replace the owner's data, possibly from another cluster.
                self.position = None;
                self.forget_indexes();
                return Some(Event::Interrupted(Interruption::Unsupported));
            }
        };

        let outbox = Outbox {
            open: Some(Request::Open(port.id, token.as_deref().map(Into::into), self.position)),
            heartbeat_interval: Some(self.heartbeat_interval),
            ..Outbox::default()
        };
        self.attachment = Some(Attachment {
            port,
            outbox,
            is_open: false,
            behind: BTreeSet::new(),
            updates: Vec::new(),
        });
        was_attached.then_some(Event::Interrupted(Interruption::Disconnected))
    }

    fn detach(&mut self) {
        self.attachment = None;
        self.reopen_at = None;
        let index = self.index();
        for watch in self.watches.values_mut() {
            if watch.progress == Progress::Current {
                watch.progress = Progress::Waiting(index);
            }
        }
    }

    fn forget_indexes(&mut self) {
        for watch in self.watches.values_mut() {
            watch.progress = Progress::Waiting(Index::ZERO);
        }
    }

    fn handle_message(&mut self, message: Message) -> Option<Event> {
        match message {
            Message::Update(watch, update) => {
                self.attachment.as_mut()?.updates.push((watch.number, update));
                None
            }
            Message::Commit(commit) => self.commit(commit).map(Event::Batch),
            Message::Opened(_, grant) => self.open(grant),
            Message::Closed(_, reason) => {
                self.detach();
                self.reopen_at = Some(clock::now() + self.backoff.next_delay());
                Some(Event::Interrupted(Interruption::Closed(reason)))
            }
        }
    }

    fn open(&mut self, grant: Grant) -> Option<Event> {
        let attachment = self.attachment.as_mut()?;
        attachment.is_open = true;
        attachment.behind = self.watches.keys().copied().collect();
        attachment.outbox.added = attachment.behind.clone();

        let is_resumed = grant.position.index > Index::ZERO;
        if !is_resumed {
            self.forget_indexes();
        }
        self.position = Some(grant.position);
        self.backoff.reset();
        Some(Event::Opened { fingerprint: grant.fingerprint, is_resumed })
    }

    fn commit(&mut self, commit: Commit) -> Option<Batch> {
        // Until the channel is open, the server may be behind its position.
        let attachment = self.attachment.as_mut().filter(|attachment| attachment.is_open)?;
        self.position.as_mut()?.index = commit.index;

        let mut updates = Vec::new();
        for (number, update) in std::mem::take(&mut attachment.updates) {
            if let Some(watch) = self.watches.get_mut(&number) {
                watch.progress = Progress::Current;
                attachment.behind.remove(&number);
                updates.push((watch.key.clone(), update));
            }
        }
        let has_caught_up = attachment.behind.is_empty();
        Some(Batch { index: commit.index, contact: commit.contact, updates, has_caught_up })
    }
}

impl Attachment {
    /// Sends requests until a message arrives. Returns `None` once the connection has ended.
    async fn exchange(&mut self, watches: &BTreeMap<u64, Watch>) -> Option<Message> {
        loop {
            tokio::select! {
                biased;
                Ok(permit) = self.port.requests.reserve(), if !self.outbox.is_empty() => {
                    if let Some(request) = self.outbox.pop(self.port.id, watches) {
                        permit.send(request);
                    }
                }
                message = self.port.messages.recv() => return message,
            }
        }
    }
}

impl Outbox {
    fn is_empty(&self) -> bool {
        self.open.is_none()
            && self.heartbeat_interval.is_none()
            && self.added.is_empty()
            && self.removed.is_empty()
    }

    fn pop(&mut self, channel: ChannelId, watches: &BTreeMap<u64, Watch>) -> Option<Request> {
        if let Some(open) = self.open.take() {
            return Some(open);
        }
        if let Some(interval) = self.heartbeat_interval.take() {
            return Some(Request::Heartbeat(channel, interval));
        }
        if let Some(number) = self.removed.pop() {
            return Some(Request::Unwatch(WatchId { channel, number }));
        }
        let number = self.added.pop_first()?;
        let Watch { key, progress: Progress::Waiting(since) } = watches.get(&number)? else {
            return None;
        };
        Some(Request::Watch(WatchId { channel, number }, key.clone(), *since))
    }
}
