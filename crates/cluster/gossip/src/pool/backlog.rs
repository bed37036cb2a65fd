//! Buffers gossip messages while the socket is drained, so that acks never wait behind them.
//!
//! There are two stacks: one for alive messages, which are handled first, and one for all others.
//! Newer messages are handled before older ones, which they often supersede. A full stack drops new
//! messages.

use std::net::SocketAddr;

use crate::wire::Message;

/// Capacity of each stack.
const MAX_DEPTH: usize = 1_024;

/// The buffer of a handled message is reused only if its capacity is at most this many bytes.
const MAX_SPARE_BYTES: usize = 2_048;

/// The stacks of deferred messages.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    alive: Vec<QueuedMessage>,
    others: Vec<QueuedMessage>,
    /// Reusable buffers from processed messages.
    spare: Vec<Vec<u8>>,
}

/// One message, encoded.
#[derive(Debug)]
struct QueuedMessage {
    from: SocketAddr,
    bytes: Vec<u8>,
}

impl Backlog {
    /// Whether `message` can be deferred. Pings and acks cannot, because their round-trip time is
    /// measured.
    pub(super) fn can_defer(message: &Message<'_>) -> bool {
        matches!(
            message,
            Message::Suspect(_) | Message::Alive(_) | Message::Dead(_) | Message::User(_)
        )
    }

    /// Queues `message`. Returns `false` if its stack is full.
    pub(super) fn push(&mut self, from: SocketAddr, message: &Message<'_>) -> bool {
        let stack = match message {
            Message::Alive(_) => &mut self.alive,
            _ => &mut self.others,
        };
        if stack.len() >= MAX_DEPTH {
            return false;
        }

        let mut bytes = self.spare.pop().unwrap_or_default();
        // The message borrows from the receive buffer, which the next packet overwrites.
        message.encode(&mut bytes);
        stack.push(QueuedMessage { from, bytes });
        true
    }

    /// Passes the next message to `handle`. Returns `false` if there is none.
    pub(super) fn pop(&mut self, handle: impl FnOnce(SocketAddr, Message<'_>)) -> bool {
        let next = self.alive.pop().or_else(|| self.others.pop());
        let Some(QueuedMessage { from, mut bytes }) = next else {
            return false;
        };
        // `push` has encoded these bytes from a valid message, so they decode.
        if let Ok(message) = Message::decode(&bytes) {
            handle(from, message);
        }
        if bytes.capacity() <= MAX_SPARE_BYTES {
            bytes.clear();
            self.spare.push(bytes);
        }
        true
    }

    /// Returns the number of queued messages.
    pub(super) fn len(&self) -> usize {
        self.alive.len() + self.others.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Accusation, Alive, Versions};

    fn sender() -> SocketAddr {
        "127.0.0.1:1".parse().unwrap()
    }

    fn alive(incarnation: u32) -> Message<'static> {
        Message::Alive(Alive {
            incarnation,
            node: "n",
            address: sender(),
            meta: b"m",
            versions: Versions::OWN,
        })
    }

    fn suspect(incarnation: u32) -> Message<'static> {
        Message::Suspect(Accusation { incarnation, node: "n", from: "m" })
    }

    /// The type and incarnation of a popped message.
    #[derive(Debug, PartialEq)]
    enum Popped {
        Alive(u32),
        Suspect(u32),
    }

    /// Pops all messages.
    fn drain(backlog: &mut Backlog) -> Vec<Popped> {
        let mut popped = Vec::new();
        loop {
            let had_message = backlog.pop(|_, message| match message {
                Message::Alive(alive) => popped.push(Popped::Alive(alive.incarnation)),
                Message::Suspect(suspect) => popped.push(Popped::Suspect(suspect.incarnation)),
                other => panic!("{other:?}"),
            });
            if !had_message {
                return popped;
            }
        }
    }

    #[test]
    fn pops_alive_messages_first_and_newest_first() {
        let mut backlog = Backlog::default();
        for number in 1..=2 {
            assert!(backlog.push(sender(), &suspect(number)));
            assert!(backlog.push(sender(), &alive(number)));
        }

        let order = [Popped::Alive(2), Popped::Alive(1), Popped::Suspect(2), Popped::Suspect(1)];
        assert_eq!(drain(&mut backlog), order);
        assert_eq!(backlog.len(), 0);
    }

    #[test]
    fn full_stack_drops_without_affecting_the_other() {
        let mut backlog = Backlog::default();
        for _ in 0..MAX_DEPTH {
            assert!(backlog.push(sender(), &suspect(1)));
        }

        assert!(!backlog.push(sender(), &suspect(2)));
        assert!(backlog.push(sender(), &alive(3)));

        let messages = drain(&mut backlog);
        assert_eq!(messages.len(), MAX_DEPTH + 1);
        assert!(!messages.contains(&Popped::Suspect(2)));
    }
}
