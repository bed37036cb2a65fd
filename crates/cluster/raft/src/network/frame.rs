//! Message framing: a four-byte big-endian length followed by that many bytes.
//!
//! **Invariant**: memory is allocated for bytes that have arrived, never for a length that was only
//! announced.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};

use herald_runtime::clock;
use herald_runtime::conn_limit::quota::{Quota, QuotaPool, Reservation};

/// Maximum size of a message on any connection. It must exceed the largest command
/// (`MAX_COMMAND_BYTES`) plus its envelope.
pub(super) const MAX_FRAME_BYTES: usize = (8 << 20) + (64 << 10);
/// Maximum size of a handshake message.
pub(super) const MAX_HELLO_BYTES: usize = 1 << 10;
/// Base timeout for receiving a whole message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The slowest transfer rate that is tolerated. A message gets the time that it takes at this rate,
/// in addition to `MESSAGE_TIMEOUT`.
const MIN_BYTES_PER_SECOND: u64 = 128 << 10;
/// Size of the length prefix.
const PREFIX_BYTES: usize = 4;
/// Minimum free buffer space for each read.
const READ_RESERVE_BYTES: usize = 16 << 10;
/// The unit in which the memory quota for peers outside the cluster is counted. A partly received
/// message is not counted while it is smaller than one unit.
const QUOTA_UNIT: usize = 64 << 10;
/// Maximum bytes of partly received messages from peers outside the cluster.
const MAX_NON_MEMBER_MEMORY: usize = 256 << 20;
/// Like `MAX_NON_MEMBER_MEMORY`, but per address.
const MAX_NON_MEMBER_MEMORY_PER_ADDRESS: usize = 64 << 20;

/// Creates the memory quota for partly received messages from peers outside the cluster.
pub(super) fn non_member_quota() -> QuotaPool {
    QuotaPool::new(
        MAX_NON_MEMBER_MEMORY / QUOTA_UNIT,
        MAX_NON_MEMBER_MEMORY_PER_ADDRESS / QUOTA_UNIT,
    )
}

/// Reads frames, buffering a partial one between calls.
#[derive(Debug)]
pub(super) struct FrameReader<R> {
    inner: R,
    buffer: BytesMut,
    /// Maximum accepted size of a message.
    pub(super) max_bytes: usize,
    /// When the current message started to arrive. It is moved forward by any time during which
    /// reading was paused.
    started: Option<Instant>,
    /// The memory quota for partly received messages; `None` for members of the cluster.
    pub(super) quota: Option<Quota>,
    /// The units of `quota` that the current message holds.
    reservation: Option<Reservation>,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a reader with the given maximum message size.
    pub(super) fn new(inner: R, max_bytes: usize) -> Self {
        Self {
            inner,
            buffer: BytesMut::new(),
            max_bytes,
            started: None,
            quota: None,
            reservation: None,
        }
    }

    /// Extends the deadline for the current message by `paused`, the time for which this side did
    /// not read.
    pub(super) fn extend_deadline(&mut self, paused: Duration) {
        if let Some(started) = &mut self.started {
            *started += paused;
        }
    }

    /// Returns whether part of a message is buffered.
    pub(super) fn has_partial_frame(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Reads the next message. Returns `None` if the connection closes between messages.
    /// Cancel-safe.
    ///
    /// # Errors
    /// `InvalidData`: the message is too large. `TimedOut`: it did not arrive in time.
    /// `QuotaExceeded`: non-members have too many partial messages. Any other kind: the connection
    /// broke.
    pub(super) async fn next_frame(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            if let Some(frame) = self.take_frame()? {
                self.started = None;
                self.reservation = None;
                return Ok(Some(frame));
            }
            self.charge_quota()?;

            // The deadline is `None` between messages, so an idle connection does not time out
            // here.
            let deadline = self.deadline();
            self.buffer.reserve(READ_RESERVE_BYTES);
            let read = self.inner.read_buf(&mut self.buffer);
            let bytes_read = match deadline {
                Some(deadline) => timeout_at(deadline, read).await??,
                None => read.await?,
            };
            if bytes_read == 0 {
                // EOF is clean only between messages.
                if self.has_partial_frame() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                return Ok(None);
            }
        }
    }

    /// Returns the deadline for the current message. It covers the whole message, so trickling
    /// bytes does not extend it.
    fn deadline(&mut self) -> Option<Instant> {
        if !self.has_partial_frame() {
            return None;
        }
        let started = *self.started.get_or_insert_with(clock::now);
        let announced = self.announced_bytes().unwrap_or(0);
        let transfer_time = Duration::from_secs(u64::from(announced) / MIN_BYTES_PER_SECOND);
        Some(started + MESSAGE_TIMEOUT + transfer_time)
    }

    /// Returns the length of the current message, once its prefix has arrived.
    fn announced_bytes(&self) -> Option<u32> {
        let prefix = self.buffer.first_chunk::<PREFIX_BYTES>()?;
        Some(u32::from_be_bytes(*prefix))
    }

    /// Charges the buffered bytes to the quota.
    fn charge_quota(&mut self) -> io::Result<()> {
        let Some(quota) = &self.quota else {
            return Ok(());
        };
        let reserved_units = self.reservation.as_ref().map_or(0, Reservation::units);
        let missing_units = (self.buffer.len() / QUOTA_UNIT).saturating_sub(reserved_units);
        if missing_units == 0 {
            return Ok(());
        }

        // Fail rather than wait, so that non-members cannot block each other while holding memory.
        let Some(extra) = quota.try_reserve(missing_units) else {
            let message = "too many buffered bytes from peers outside the cluster";
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
        };
        match &mut self.reservation {
            Some(reservation) => reservation.merge(extra),
            None => self.reservation = Some(extra),
        }
        Ok(())
    }

    /// Removes a complete message from the buffer, if there is one.
    fn take_frame(&mut self) -> io::Result<Option<Bytes>> {
        let Some(announced) = self.announced_bytes() else {
            return Ok(None);
        };
        let bytes = usize::try_from(announced).unwrap_or(usize::MAX);
        // Reject on the prefix alone, before any of the body is buffered.
        if bytes > self.max_bytes {
            return Err(too_long(bytes, self.max_bytes));
        }
        if self.buffer.len() - PREFIX_BYTES < bytes {
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(PREFIX_BYTES + bytes);
        Ok(Some(frame.split_off(PREFIX_BYTES).freeze()))
    }
}

/// Appends a frame to `out`. `write` is given the buffer, appends the payload, and returns the
/// buffer.
///
/// # Errors
/// `write` failed, or the message is too large. If `write` failed, the frames that were already in
/// `out` are lost too. If the message is too large, they remain.
pub(super) fn append_frame(
    out: &mut Vec<u8>,
    write: impl FnOnce(Vec<u8>) -> io::Result<Vec<u8>>,
) -> io::Result<()> {
    let start = out.len();
    let mut buffer = std::mem::take(out);
    // A placeholder for the length, which is known only after encoding.
    buffer.extend_from_slice(&[0; PREFIX_BYTES]);
    buffer = write(buffer)?;

    let payload_bytes = buffer.len() - start - PREFIX_BYTES;
    let result = match u32::try_from(payload_bytes) {
        Ok(length) if payload_bytes <= MAX_FRAME_BYTES => {
            buffer[start..start + PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
            Ok(())
        }
        _ => {
            buffer.truncate(start);
            Err(too_long(payload_bytes, MAX_FRAME_BYTES))
        }
    };
    *out = buffer;
    result
}

fn too_long(bytes: usize, limit: usize) -> io::Error {
    let text = format!("message has {bytes} bytes, but the limit is {limit}");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, DuplexStream};

    use super::*;

    /// Returns a reader of `bytes` that accepts messages of up to 10 bytes.
    fn reader(bytes: &[u8]) -> FrameReader<&[u8]> {
        FrameReader::new(bytes, 10)
    }

    #[tokio::test]
    async fn frames_are_read_one_at_a_time() {
        let mut out = Vec::new();
        for body in [&b"one"[..], b"", b"three"] {
            let write = |mut out: Vec<u8>| {
                out.extend_from_slice(body);
                Ok(out)
            };
            append_frame(&mut out, write).unwrap();
        }

        let mut reader = reader(&out);
        assert_eq!(reader.next_frame().await.unwrap().unwrap(), "one");
        assert_eq!(reader.next_frame().await.unwrap().unwrap(), "");
        // The third frame has been buffered, but not returned yet.
        assert!(reader.has_partial_frame());
        assert_eq!(reader.next_frame().await.unwrap().unwrap(), "three");
        assert!(!reader.has_partial_frame());
        assert_eq!(reader.next_frame().await.unwrap(), None);
    }

    #[tokio::test]
    async fn huge_announced_length_allocates_nothing() {
        let mut huge = FrameReader::new(&[0xff, 0xff, 0xff, 0xff][..], MAX_FRAME_BYTES);
        let error = huge.next_frame().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);

        // The largest valid length is accepted, but the buffer stays small while no body arrives.
        let announced = u32::try_from(MAX_FRAME_BYTES).unwrap().to_be_bytes();
        let mut at_limit = FrameReader::new(&announced[..], MAX_FRAME_BYTES);
        let error = at_limit.next_frame().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        assert!(at_limit.buffer.capacity() <= 4 * READ_RESERVE_BYTES);
    }

    /// Announces a message of `announced` bytes, then sends `bytes_per_second` of it each second.
    /// Returns how long the read took to fail, and its error.
    async fn read_trickled(announced: u32, bytes_per_second: usize) -> (Duration, io::Error) {
        let (ours, mut theirs) = tokio::io::duplex(1 << 20);
        let mut reader = FrameReader::new(ours, MAX_FRAME_BYTES);
        let trickle = async move {
            theirs.write_all(&announced.to_be_bytes()).await.unwrap();
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                theirs.write_all(&vec![0; bytes_per_second]).await.unwrap();
            }
        };
        let start = clock::now();
        tokio::select! {
            read = reader.next_frame() => (start.elapsed(), read.unwrap_err()),
            () = trickle => unreachable!("the trickle never ends"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn trickling_message_times_out() {
        // A small message gets only `MESSAGE_TIMEOUT`, which is 10 s.
        let (elapsed, error) = read_trickled(1_000, 1).await;
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(elapsed < Duration::from_secs(12), "{elapsed:?}");

        // A large message gets more time: 8 MiB take another 64 s at `MIN_BYTES_PER_SECOND`.
        let (elapsed, error) = read_trickled(8 << 20, 1_000).await;
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!((60..80).contains(&elapsed.as_secs()), "{elapsed:?}");
    }

    /// A connection with a partly received message, which holds its share of a quota until dropped.
    struct PartialMessage {
        _reader: FrameReader<DuplexStream>,
        _sender: DuplexStream,
        /// The error, if the reader rejected the message.
        rejection: Option<io::ErrorKind>,
    }

    /// Starts a 1 MiB message, and sends `units` quota units of it.
    async fn begin_message(quota: Quota, units: usize) -> PartialMessage {
        let (ours, mut theirs) = tokio::io::duplex(1 << 20);
        let mut reader = FrameReader::new(ours, MAX_FRAME_BYTES);
        reader.quota = Some(quota);
        theirs.write_all(&(1_u32 << 20).to_be_bytes()).await.unwrap();
        theirs.write_all(&vec![0; units * QUOTA_UNIT]).await.unwrap();

        // The message is incomplete, so the read ends only if the reader rejects it.
        let pause = tokio::time::sleep(Duration::from_millis(1));
        let rejection = tokio::select! {
            biased;
            read = reader.next_frame() => Some(read.unwrap_err().kind()),
            () = pause => None,
        };
        PartialMessage { _reader: reader, _sender: theirs, rejection }
    }

    #[tokio::test]
    async fn non_members_share_a_memory_quota() {
        // Four quota units in total, and two per address.
        let quotas = QuotaPool::new(4, 2);
        let quota_of = |host: u8| quotas.for_address(std::net::IpAddr::from([127, 0, 0, host]));

        let first = begin_message(quota_of(1), 2).await;
        assert_eq!(first.rejection, None);
        // Host 1 has used up its two units, but host 2 still has its own.
        let exceeded = Some(io::ErrorKind::QuotaExceeded);
        assert_eq!(begin_message(quota_of(1), 1).await.rejection, exceeded);
        assert_eq!(begin_message(quota_of(2), 2).await.rejection, None);

        drop(first);
        assert_eq!(begin_message(quota_of(1), 2).await.rejection, None);
    }

    #[test]
    fn oversized_message_leaves_the_buffer_unchanged() {
        let mut out = b"before".to_vec();
        let write = |mut out: Vec<u8>| {
            out.resize(out.len() + MAX_FRAME_BYTES + 1, 0);
            Ok(out)
        };
        assert!(append_frame(&mut out, write).is_err());
        assert_eq!(out, b"before");
    }
}
