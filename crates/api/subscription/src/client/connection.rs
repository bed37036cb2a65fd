//! Passes messages between the channels and one server.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use herald_rpc::{MessageReader, MessageStream, MessageWriter};
use herald_runtime::clock;
use herald_runtime::simulation::rare_branch;
use herald_store::stored::StoredError;

use super::connector::ConnectError;
use crate::protocol::{
    ChannelId, Commit, HEARTBEAT_INTERVAL, IDLE_HEARTBEAT_INTERVAL, MAX_LAST_CONTACT, Message,
    Request, WatchId, decode, encode,
};

/// How late a heartbeat may be before the server counts as failed.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval at which a channel is woken only for a commit.
const MIN_COMMIT_INTERVAL: Duration = Duration::from_millis(500);
/// Capacity of the queue of requests. So many dropped channels can be closed at one commit.
const MAX_QUEUED_REQUESTS: usize = 4_096;
/// Capacity of each channel's queue of messages.
const MAX_QUEUED_MESSAGES: usize = 32;

/// The state of a subscription.
#[derive(Clone)]
pub(super) enum Link {
    Down,
    /// The servers have no subscriptions.
    Unsupported,
    Up(Arc<Connection>),
}

/// Why a connection has ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("invalid message: {0}")]
    Decode(#[from] StoredError),
    #[error("a heartbeat is {HEARTBEAT_TIMEOUT:?} late")]
    Silent,
    #[error("the server has had no leader for longer than an election takes")]
    Leaderless,
    #[error("the server has failed")]
    Evicted,
}

/// The channels that use one connection.
pub(super) struct Connection {
    requests: mpsc::Sender<Request>,
    inboxes: Mutex<Inboxes>,
}

/// One channel's end of a connection. Dropping it closes the channel at the next commit.
pub(super) struct Port {
    pub(super) id: ChannelId,
    pub(super) requests: mpsc::Sender<Request>,
    pub(super) messages: mpsc::Receiver<Message>,
}

#[derive(Default)]
struct Inboxes {
    by_channel: BTreeMap<ChannelId, Inbox>,
    last_id: ChannelId,
}

struct Inbox {
    messages: mpsc::Sender<Message>,
    /// When the channel last got a commit. `None` if it has had another message since.
    committed_at: Option<Instant>,
}

impl Connection {
    /// Returns a connection, and the queue to pass to [`Connection::run`].
    pub(super) fn new() -> (Arc<Self>, mpsc::Receiver<Request>) {
        let (requests, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
        (Arc::new(Self { requests, inboxes: Mutex::default() }), queue)
    }

    pub(super) fn add_port(&self) -> Port {
        let (sender, messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let mut inboxes = self.inboxes.lock();
        inboxes.last_id += 1;
        let id = inboxes.last_id;
        inboxes.by_channel.insert(id, Inbox { messages: sender, committed_at: None });
        Port { id, requests: self.requests.clone(), messages }
    }

    /// Sends and receives until the connection fails. Gives up a server without a leader only if
    /// `has_other_server`.
    pub(super) async fn run(
        &self,
        stream: MessageStream<'_>,
        requests: mpsc::Receiver<Request>,
        has_other_server: impl Fn() -> bool,
    ) -> Result<Infallible, ConnectionError> {
        // Both must run at once, because the server reads no request while it sends a batch.
        tokio::select! {
            Err(error) = send_requests(stream.writer, requests) => Err(error.into()),
            result = self.receive(stream.reader, has_other_server) => result,
        }
    }

    async fn receive(
        &self,
        mut reader: MessageReader<'_>,
        has_other_server: impl Fn() -> bool,
    ) -> Result<Infallible, ConnectionError> {
        let connected_at = clock::now();
        let mut next_within = HEARTBEAT_INTERVAL;
        let mut had_leader = false;
        loop {
            let received = timeout(next_within + HEARTBEAT_TIMEOUT, reader.receive()).await;
            let bytes = received.map_err(|_| ConnectionError::Silent)??;
            let message = decode(&bytes)?;
            let commit = match message {
                Message::Commit(commit) => commit,
                Message::Update(_, _) if rare_branch("a subscription breaks within a batch") => {
                    return Err(ConnectionError::Silent);
                }
                Message::Update(WatchId { channel, .. }, _)
                | Message::Opened(channel, _)
                | Message::Closed(channel, _) => {
                    self.deliver(channel, message).await;
                    continue;
                }
            };

            let has_leader_changed = commit.contact.has_leader != had_leader;
            self.deliver_commit(commit, has_leader_changed).await;
            had_leader = commit.contact.has_leader;
            next_within = commit.next_within.min(IDLE_HEARTBEAT_INTERVAL);

            // If no server has a leader, stay long enough for the watches to be answered.
            if commit.contact.last_contact > MAX_LAST_CONTACT
                && connected_at.elapsed() >= HEARTBEAT_INTERVAL
                && has_other_server()
            {
                return Err(ConnectionError::Leaderless);
            }
        }
    }

    async fn deliver(&self, channel: ChannelId, message: Message) {
        let sender = {
            let mut inboxes = self.inboxes.lock();
            let Some(inbox) = inboxes.by_channel.get_mut(&channel) else {
                return;
            };
            inbox.committed_at = None;
            inbox.messages.clone()
        };
        // This fails if the channel has been dropped.
        drop(sender.send(message).await);
    }

    /// Passes a commit to the channels that need it, and closes those that have been dropped.
    async fn deliver_commit(&self, commit: Commit, is_urgent: bool) {
        let now = clock::now();
        let mut recipients = Vec::new();
        self.inboxes.lock().by_channel.retain(|id, inbox| {
            if inbox.messages.is_closed() {
                // Waiting for a full queue could deadlock, so that is left to the next commit.
                return self.requests.try_send(Request::Close(*id)).is_err();
            }
            if is_urgent || inbox.committed_at.is_none_or(|time| now >= time + MIN_COMMIT_INTERVAL)
            {
                inbox.committed_at = Some(now);
                recipients.push(inbox.messages.clone());
            }
            true
        });
        for recipient in recipients {
            drop(recipient.send(Message::Commit(commit)).await);
        }
    }
}

async fn send_requests(
    mut writer: MessageWriter<'_>,
    mut requests: mpsc::Receiver<Request>,
) -> io::Result<()> {
    while let Some(request) = requests.recv().await {
        writer.send(&encode(&request), None).await?;
        if requests.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}
