//! The stream of a subscription, which carries messages in both directions instead of calls.
//!
//! Each message is one msgpack string with a 32-bit length. This crate does not look inside.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncWriteExt as _, ReadHalf, WriteHalf};

use herald_runtime::conn_limit::quota::{Quota, SharedBytes};

use super::IoStream;
use super::codec::{FrameError, MemoryBudget, ValueReader};
use super::response_memory::response_units;

/// Maximum size of a message from an agent, in bytes. It needs no reservation of memory.
pub const MAX_AGENT_MESSAGE_BYTES: usize = 4_000;
/// The first byte of each message.
const STRING_32: u8 = 0xdb;
/// The size of that byte and the length.
const HEADER_BYTES: usize = 5;
/// Smaller messages are collected until they have this many bytes together.
const BUFFER_BYTES: usize = 4_096;

/// Both directions of a subscription's stream. They can be used concurrently.
pub struct MessageStream<'a> {
    /// Receives the peer's messages.
    pub reader: MessageReader<'a>,
    /// Sends messages to the peer.
    pub writer: MessageWriter<'a>,
}

/// The receiving half of a [`MessageStream`].
pub struct MessageReader<'a> {
    values: ValueReader<ReadHalf<Box<dyn IoStream + 'a>>>,
    max_bytes: usize,
}

/// The sending half of a [`MessageStream`].
pub struct MessageWriter<'a> {
    stream: WriteHalf<Box<dyn IoStream + 'a>>,
    buffer: Vec<u8>,
    /// On a server, limits the memory of the large messages that are being sent.
    pub(super) quota: Option<Quota>,
}

impl<'a> MessageStream<'a> {
    /// Wraps `stream`, on which the peer may send messages of up to `max_bytes`.
    pub fn new(stream: Box<dyn IoStream + 'a>, max_bytes: usize) -> Self {
        let (read_half, write_half) = tokio::io::split(stream);
        let values = ValueReader::new(read_half, MemoryBudget::new(max_bytes));
        Self {
            reader: MessageReader { values, max_bytes },
            writer: MessageWriter { stream: write_half, buffer: Vec::new(), quota: None },
        }
    }
}

impl MessageReader<'_> {
    /// Waits for the next message. Cancel-safe.
    ///
    /// # Errors
    /// The stream has ended or failed, or the message is malformed or too large. The stream is
    /// unusable afterwards.
    pub async fn receive(&mut self) -> io::Result<Bytes> {
        let value = match self.values.next_value(self.max_bytes).await {
            Ok(Some(value)) => value,
            Ok(None) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(FrameError::Io(error)) => return Err(error),
            Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        };
        if value.first() != Some(&STRING_32) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the value is not a message"));
        }
        Ok(Bytes::from(value).slice(HEADER_BYTES..))
    }
}

impl MessageWriter<'_> {
    /// Sends one message, which consists of `own` and then `shared`. A small message may stay in a
    /// buffer until [`MessageWriter::flush`]. Not cancel-safe.
    ///
    /// # Errors
    /// The stream has failed, or too many large messages are waiting for their peers. The stream is
    /// unusable afterwards.
    pub async fn send(&mut self, own: &[u8], shared: Option<&SharedBytes>) -> io::Result<()> {
        let shared_len = shared.map_or(0, |shared| shared.bytes.len());
        let length = u32::try_from(own.len() + shared_len).map_err(io::Error::other)?;
        self.buffer.push(STRING_32);
        self.buffer.extend_from_slice(&length.to_be_bytes());
        self.buffer.extend_from_slice(own);

        if let Some(shared) = shared {
            if shared_len > BUFFER_BYTES {
                return self.send_large(shared).await;
            }
            self.buffer.extend_from_slice(&shared.bytes);
        }
        if self.buffer.len() >= BUFFER_BYTES {
            self.write_buffer().await?;
        }
        Ok(())
    }

    /// Sends the buffered messages. Not cancel-safe.
    ///
    /// # Errors
    /// The stream has failed.
    pub async fn flush(&mut self) -> io::Result<()> {
        self.write_buffer().await?;
        self.stream.flush().await
    }

    /// Writes the rest of a message without copying it.
    async fn send_large(&mut self, shared: &SharedBytes) -> io::Result<()> {
        let units = response_units(shared.bytes.len());
        let exhausted = || io::Error::other("too many large responses are waiting to be sent");
        let _reservation = match &self.quota {
            Some(quota) => Some(shared.try_reserve(quota, units).ok_or_else(exhausted)?),
            None => None,
        };
        self.write_buffer().await?;
        self.stream.write_all(&shared.bytes).await
    }

    async fn write_buffer(&mut self) -> io::Result<()> {
        // An idle stream keeps no buffer.
        let buffer = std::mem::take(&mut self.buffer);
        self.stream.write_all(&buffer).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pipe(max_bytes: usize) -> (MessageWriter<'static>, MessageReader<'static>) {
        let (near, far) = tokio::io::duplex(1 << 20);
        let writer = MessageStream::new(Box::new(near), max_bytes).writer;
        (writer, MessageStream::new(Box::new(far), max_bytes).reader)
    }

    #[tokio::test]
    async fn small_and_large_messages_keep_their_order_and_boundaries() {
        let (mut writer, mut reader) = pipe(1 << 20);
        let large = SharedBytes::new(vec![b'x'; 50_000]);

        writer.send(b"a", Some(&SharedBytes::new("b"))).await.unwrap();
        writer.send(b"x", Some(&large)).await.unwrap();
        writer.send(b"", None).await.unwrap();
        writer.flush().await.unwrap();

        assert_eq!(reader.receive().await.unwrap(), "ab");
        assert_eq!(reader.receive().await.unwrap(), vec![b'x'; 50_001]);
        assert_eq!(reader.receive().await.unwrap(), "");
    }

    #[tokio::test]
    async fn message_above_the_limit_is_rejected() {
        let (mut writer, mut reader) = pipe(100);

        writer.send(&[0; 101], None).await.unwrap();
        writer.flush().await.unwrap();

        assert_eq!(reader.receive().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn large_message_needs_quota() {
        let (mut writer, _reader) = pipe(100);
        writer.quota = Some(Quota::new(1));

        let sent = writer.send(b"", Some(&SharedBytes::new(vec![0; 50_000]))).await;

        assert!(sent.unwrap_err().to_string().contains("too many large responses"));
    }
}
