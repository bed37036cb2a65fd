//! Reads or writes a message on a stream, a TCP connection that carries one message in each
//! direction. Senders do not half-close, so the end of a message is determined from its content.
//!
//! The caller enforces the timeout. [`Assembler`] bounds the memory of one stream, and this module
//! bounds the total across a pool's streams.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwapOption;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use herald_runtime::net::TcpStream;

use super::dial::go_error_text;
use crate::keyring::Keyring;
use crate::wire::{Assembler, DropReason, PacketCodec, StreamMessage, WireSettings, seal_stream};

/// Size of the read buffer.
const READ_BUFFER_BYTES: usize = 8 * 1_024;

/// Maximum bytes buffered across all streams of a pool, counting both received and decoded data.
/// This lets a few members send the largest possible message at once, but keeps many untrusted
/// peers together from exhausting the machine's memory.
const MAX_BUFFERED_BYTES: usize = 128 * 1_024 * 1_024;

/// Why no message could be read from a stream.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The peer closed the stream, or the network failed.
    #[error("{}", go_error_text(.0))]
    Io(#[from] io::Error),
    /// The data is not a valid message. The peer is notified.
    #[error(transparent)]
    Dropped(#[from] DropReason),
    /// The pool's streams have exceeded their memory budget. The peer is notified.
    #[error("streams hold more than {MAX_BUFFERED_BYTES} bytes")]
    MemoryLimit,
}

/// Reads and writes the streams of a pool. Clones share the keyring and the memory budget.
#[derive(Clone, Debug)]
pub(crate) struct StreamCodec {
    settings: WireSettings,
    keyring: Arc<ArcSwapOption<Keyring>>,
    buffered_bytes: Arc<AtomicUsize>,
}

impl StreamCodec {
    /// Creates a codec that uses whichever keyring is current, if any.
    pub(crate) fn new(settings: WireSettings, keyring: Arc<ArcSwapOption<Keyring>>) -> Self {
        Self { settings, keyring, buffered_bytes: Arc::default() }
    }

    /// Returns a codec for packets that has the same settings and keys.
    pub(crate) fn packet_codec(&self) -> PacketCodec {
        PacketCodec::new(self.settings.clone(), Arc::clone(&self.keyring))
    }

    /// Reads one message and returns its plaintext content.
    ///
    /// # Errors
    /// The stream ended early, was invalid, or exceeded the memory budget.
    pub(crate) async fn read(&self, stream: &mut TcpStream) -> Result<StreamContent, StreamError> {
        let keyring = self.keyring.load_full();
        let mut assembler = Assembler::new(self.settings.clone(), keyring.as_ref());
        let mut share = BudgetShare { bytes: 0, pool_total: Arc::clone(&self.buffered_bytes) };
        let mut buffer = vec![0; READ_BUFFER_BYTES];

        loop {
            let read_bytes = stream.read(&mut buffer).await?;
            // The assembler detects the end of a message, so an EOF always comes too early.
            if read_bytes == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            share.add(read_bytes)?;
            let chunk = buffer.get(..read_bytes).unwrap_or_default();
            if let Some(content) = assembler.push(chunk)? {
                // Charge the decoded size too: a few compressed bytes can expand to many.
                share.add(content.len())?;
                let bytes = content.to_vec();
                return Ok(StreamContent { bytes, share });
            }
        }
    }

    /// Writes one message with the plaintext `content`.
    ///
    /// # Errors
    /// The peer closed the stream, or the network failed.
    pub(crate) async fn write(&self, stream: &mut TcpStream, content: &[u8]) -> io::Result<()> {
        let keyring = self.keyring.load_full();
        let sealed = seal_stream(content, &self.settings, keyring.as_ref());
        stream.write_all(&sealed).await?;
        stream.flush().await
    }

    /// Sends the peer an error saying that its message could not be read, and shuts down the
    /// stream.
    pub(crate) async fn send_error(&self, stream: &mut TcpStream, error: &str) -> io::Result<()> {
        let content = StreamMessage::Error(error).to_bytes();
        self.write(stream, &content).await?;
        stream.shutdown().await
    }
}

/// The plaintext of a message. It counts against the memory budget until it is dropped.
#[derive(Debug, derive_more::Deref)]
pub(crate) struct StreamContent {
    #[deref(forward)]
    bytes: Vec<u8>,
    #[expect(dead_code, reason = "releases its share of the budget on drop")]
    share: BudgetShare,
}

/// One stream's share of the memory budget, released on drop.
#[derive(Debug)]
struct BudgetShare {
    /// The bytes charged to this stream.
    bytes: usize,
    /// The bytes charged to all streams of the pool.
    pool_total: Arc<AtomicUsize>,
}

impl BudgetShare {
    /// Charges `bytes` to this stream and to the pool. Fails if the pool is then over its budget.
    fn add(&mut self, bytes: usize) -> Result<(), StreamError> {
        let previous_total = self.pool_total.fetch_add(bytes, Ordering::Relaxed);
        // Record the bytes even if they exceed the limit, so that `drop` subtracts them again.
        self.bytes += bytes;
        if previous_total.saturating_add(bytes) > MAX_BUFFERED_BYTES {
            return Err(StreamError::MemoryLimit);
        }
        Ok(())
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.pool_total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
