//! RPC framing: a header followed by a body, both self-delimiting msgpack values.
//!
//! The format was derived from recorded traffic between Consul agents and servers. Headers are maps
//! with sorted keys.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};

use herald_msgpack::{ReadError, Reader, Scanner, Writer, read_map};
use herald_runtime::conn_limit::quota::{Quota, QuotaPool, Reservation};

/// Bytes read at a time.
const CHUNK_BYTES: usize = 4_096;

/// Maximum wait for memory from the `MemoryBudget` that streams share. The timeout breaks the
/// deadlock in which several streams each hold part of the budget and wait for more.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a header, which holds a method name and a sequence number.
pub(super) const MAX_HEADER_BYTES: usize = 1_024;

/// Bytes to allocate for an encoded header, in addition to the length of its strings.
pub(super) const HEADER_OVERHEAD_BYTES: usize = 64;

/// Header of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RequestHeader {
    pub(super) method: String,
    pub(super) sequence: u64,
    /// Whether this is a blocking query that the agent makes for its own work, rather than for a
    /// client of its API. Consul neither sends nor reads this field.
    pub(super) is_own_query: bool,
}

/// Header of a response. An empty `error` means success.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ResponseHeader {
    pub(super) error: String,
    pub(super) method: String,
    pub(super) sequence: u64,
}

/// Why nothing more can be read from a stream.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    /// The connection or stream failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The input is not valid msgpack, or exceeds the size limit.
    #[error("codec.decoder: {0}")]
    Value(#[from] ReadError),
    /// The memory budget for requests is exhausted. Safe to retry.
    #[error("rpc: no memory for another large request within {MEMORY_TIMEOUT:?}, try again")]
    Memory,
}

/// Reads consecutive msgpack values from a stream, buffering any bytes that follow them.
///
/// **Invariant**: the buffer holds at most the current value plus one read, and is freed between
/// requests so that idle streams cost nothing. Anything beyond the first read is charged to a
/// budget that all streams share.
#[derive(Debug)]
pub(super) struct ValueReader<S> {
    stream: S,
    buffer: Vec<u8>,
    /// Progress in finding the end of the current value.
    scanner: Option<Scanner>,
    budget: MemoryBudget,
    /// The part of `budget` that this reader holds. `None` if it holds none.
    reservation: Option<Reservation>,
}

/// A memory budget for partly read values, shared by many streams, in units of [`CHUNK_BYTES`].
#[derive(Clone, Debug)]
pub(super) struct MemoryBudget(pub(super) Quota);

impl MemoryBudget {
    /// Creates a budget of the given number of bytes.
    pub(super) fn new(bytes: usize) -> Self {
        Self(Quota::new(bytes / CHUNK_BYTES))
    }

    /// Creates a budget with both a total and a per-address limit, in bytes.
    pub(super) fn per_peer(bytes: usize, per_peer_bytes: usize) -> QuotaPool {
        QuotaPool::new(bytes / CHUNK_BYTES, per_peer_bytes / CHUNK_BYTES)
    }
}

impl<S: AsyncRead + Unpin> ValueReader<S> {
    /// Creates a reader for `stream`.
    pub(super) fn new(stream: S, budget: MemoryBudget) -> Self {
        Self { stream, buffer: Vec::new(), scanner: None, budget, reservation: None }
    }

    /// Reads the next value, up to the given size limit. Returns `None` if the stream ends between
    /// values. Cancel-safe: calling it again with the same limit resumes the read.
    ///
    /// # Errors
    /// [`FrameError`]. The stream is unusable afterwards.
    pub(super) async fn next_value(
        &mut self,
        max_bytes: usize,
    ) -> Result<Option<Vec<u8>>, FrameError> {
        loop {
            // Scan for the end of one value. The scanner lives in `self`, so that a cancelled read
            // resumes without rescanning.
            let scanner = self.scanner.get_or_insert_with(|| Scanner::new(1, max_bytes));
            if let Some(value_len) = scanner.advance(&self.buffer)? {
                self.scanner = None;
                // Bytes past the end of the value belong to the next one.
                let rest = self.buffer.split_off(value_len.min(self.buffer.len()));
                return Ok(Some(std::mem::replace(&mut self.buffer, rest)));
            }

            let has_read = self.fill().await?;
            if !has_read {
                // EOF is clean only between values.
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }

    /// Waits for the first byte of the next value. Returns `false` at the end of the stream.
    /// Cancel-safe.
    ///
    /// # Errors
    /// The stream failed.
    pub(super) async fn wait_for_data(&mut self) -> io::Result<bool> {
        if !self.buffer.is_empty() {
            return Ok(true);
        }
        // Free the buffer and its reservation while the stream is idle.
        self.buffer = Vec::new();
        self.reservation = None;
        Ok(self.read().await? > 0)
    }

    /// Waits for the end of the stream by reading ahead. Once `CHUNK_BYTES` bytes are buffered, the
    /// future stops reading and never resolves. Cancel-safe.
    ///
    /// # Errors
    /// The stream failed.
    pub(super) async fn wait_for_eof(&mut self) -> io::Result<()> {
        while self.buffer.len() < CHUNK_BYTES {
            if self.read().await? == 0 {
                return Ok(());
            }
        }
        std::future::pending().await
    }

    /// Hands the reservation for the values read so far to the caller, who releases the memory by
    /// dropping it. Returns `None` if the values were too small to need a reservation.
    pub(super) fn take_reservation(&mut self) -> Option<Reservation> {
        self.reservation.take()
    }

    /// Returns the underlying stream, for writing.
    pub(super) fn stream(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Returns the bytes that were read ahead, and the stream.
    pub(super) fn into_parts(self) -> (Vec<u8>, S) {
        (self.buffer, self.stream)
    }

    /// Reserves memory and reads once. Returns whether any bytes arrived.
    async fn fill(&mut self) -> Result<bool, FrameError> {
        let reserved_chunks = self.reservation.as_ref().map_or(0, Reservation::units);
        // The `+ 1` is the first chunk, which is not charged to the budget, so that small requests
        // do not wait for large ones.
        if self.buffer.len() >= (reserved_chunks + 1) * CHUNK_BYTES {
            let chunk = tokio::time::timeout(MEMORY_TIMEOUT, self.budget.0.reserve_one())
                .await
                .map_err(|_| FrameError::Memory)?;
            match &mut self.reservation {
                Some(reservation) => reservation.merge(chunk),
                None => self.reservation = Some(chunk),
            }
        }
        Ok(self.read().await? > 0)
    }

    /// Reads once and returns the number of bytes read.
    async fn read(&mut self) -> io::Result<usize> {
        poll_fn(|cx| self.poll_read(cx)).await
    }

    /// Reads into a stack buffer first, so that a waiting stream holds no heap memory.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut scratch = [const { MaybeUninit::uninit() }; CHUNK_BYTES];
        let mut bytes = ReadBuf::uninit(&mut scratch);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut bytes))?;
        self.buffer.extend_from_slice(bytes.filled());
        Poll::Ready(Ok(bytes.filled().len()))
    }
}

impl RequestHeader {
    /// Decodes a request header.
    ///
    /// # Errors
    /// The value is not a header.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut reader = Reader::new(bytes);
        // For each key, `read_map!` declares the variable after `=>` and assigns the expression to
        // it. The variable of a missing key keeps its default value.
        read_map!(reader {
            b"OwnQuery" => is_own_query = reader.boolean()?,
            b"Seq" => sequence = reader.unsigned()?,
            b"ServiceMethod" => method = read_string_lossy(&mut reader)?,
        });
        Ok(Self { method, sequence, is_own_query })
    }

    /// Appends the encoded header to `out`.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        // `old_dialect` writes the old msgpack spec, which Consul uses.
        let mut writer = Writer::old_dialect(out);
        let field_count = if self.is_own_query { 3 } else { 2 };
        writer.map(field_count);
        if self.is_own_query {
            writer.key("OwnQuery").boolean(true);
        }
        writer.key("Seq").unsigned(self.sequence);
        writer.key("ServiceMethod").string(&self.method);
    }
}

impl ResponseHeader {
    /// Decodes a response header.
    ///
    /// # Errors
    /// The value is not a header.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut reader = Reader::new(bytes);
        read_map!(reader {
            b"Error" => error = read_string_lossy(&mut reader)?,
            b"Seq" => sequence = reader.unsigned()?,
            b"ServiceMethod" => method = read_string_lossy(&mut reader)?,
        });
        Ok(Self { error, method, sequence })
    }

    /// Appends the encoded header to `out`.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let mut writer = Writer::old_dialect(out);
        writer.map(3);
        writer.key("Error").string(&self.error);
        writer.key("Seq").unsigned(self.sequence);
        writer.key("ServiceMethod").string(&self.method);
    }
}

fn read_string_lossy(reader: &mut Reader<'_>) -> Result<String, ReadError> {
    Ok(String::from_utf8_lossy(reader.bytes()?).into_owned())
}

#[cfg(test)]
mod tests;
