//! Drives the connection of a yamux session (a mux): one future reads, writes and runs the timers.
//!
//! **Invariant**: a blocked write does not block reading. The exception is a peer that keeps
//! triggering control frames, such as pongs, without reading them: reading then pauses.
//! **Invariant**: an idle mux holds no buffer.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::ReadBuf;

use super::frame::{Flags, Header, Kind, MUX_ID, Violation};
use super::receive::FrameParser;
use super::shared::Shared;
use super::state::{MuxState, Output};
use super::timers::{TimerEvent, Timers};
use super::{CloseReason, Settings, Stream};
use crate::IoStream;

/// Size of the read buffer. It is on the stack, so that waiting muxes hold no memory.
const READ_BUFFER_BYTES: usize = 16_384;
/// Maximum rounds of reading and writing before yielding to other tasks.
const MAX_ROUNDS: usize = 32;
/// The go-away code for a protocol error.
const GO_AWAY_PROTOCOL: u32 = 1;

/// Owns a mux's connection. Dropping it closes the mux.
pub(super) struct Driver<C> {
    connection: C,
    shared: Arc<Shared>,
    parser: FrameParser,
    /// The encoded frames that are being written.
    out: Vec<u8>,
    /// The number of bytes of `out` that have already been written.
    written: usize,
    /// The connection may still be buffering bytes.
    unflushed: bool,
    /// Reading is paused because too many control frames are queued.
    read_paused: bool,
    timers: Timers,
    peer_timeout: Duration,
    /// Streams that the peer opened during the last read.
    opened: Vec<u32>,
}

impl<C: IoStream> Driver<C> {
    /// Creates a driver for `connection` and the streams in `shared`.
    pub(super) fn new(connection: C, settings: Settings, shared: Arc<Shared>) -> Self {
        Self {
            connection,
            shared,
            parser: FrameParser::new(),
            out: Vec::new(),
            written: 0,
            unflushed: false,
            read_paused: false,
            peer_timeout: settings.peer_timeout,
            timers: Timers::new(settings),
            opened: Vec::new(),
        }
    }

    /// Runs the mux until it closes, passing streams that the peer opens to `accept`.
    pub(super) async fn run(&mut self, mut accept: impl FnMut(Stream) + Send) -> CloseReason {
        let stop_reason = poll_fn(|cx| self.poll(cx, &mut accept)).await;
        // Fail the streams now, without waiting for the shutdown below.
        self.shared.with(MuxState::close);
        match stop_reason {
            StopReason::Done => {
                // With TLS, this sends `close_notify` to show that nothing was truncated.
                let shutdown = poll_fn(|cx| Pin::new(&mut self.connection).poll_shutdown(cx));
                // The mux is closed whether or not the shutdown reaches the peer.
                let _ = tokio::time::timeout(self.peer_timeout, shutdown).await;
                CloseReason::Closed
            }
            StopReason::Closed(CloseReason::Protocol(reason)) => {
                // Poll only once, because a peer that violates the protocol is not worth waiting
                // for.
                poll_fn(|cx| {
                    self.send_go_away(cx);
                    Poll::Ready(())
                })
                .await;
                CloseReason::Protocol(reason)
            }
            StopReason::Closed(close_reason) => close_reason,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, accept: &mut impl FnMut(Stream)) -> Poll<StopReason> {
        for _ in 0..MAX_ROUNDS {
            let progressed = match self.poll_round(cx, accept) {
                Ok(progressed) => progressed,
                Err(stop_reason) => return Poll::Ready(stop_reason),
            };
            if !progressed {
                return self.poll_timers(cx);
            }
        }
        // Yield to other tasks, but ask to be polled again.
        cx.waker().wake_by_ref();
        self.poll_timers(cx)
    }

    /// Writes and reads once. Returns whether either made progress. `Err` means that the driver
    /// must stop, which need not be a failure.
    fn poll_round(
        &mut self,
        cx: &mut Context<'_>,
        accept: &mut impl FnMut(Stream),
    ) -> Result<bool, StopReason> {
        let has_written = self.poll_write(cx)?;
        let has_read = self.poll_read(cx, accept)?;
        Ok(has_written || has_read)
    }

    fn poll_timers(&mut self, cx: &mut Context<'_>) -> Poll<StopReason> {
        let shared = &self.shared;
        loop {
            let awaiting_pong = || shared.with(|state| state.is_awaiting_pong());
            match ready!(self.timers.poll(cx, awaiting_pong)) {
                // Queuing the ping wakes this task if it had nothing to write.
                TimerEvent::Ping => shared.with(MuxState::ping),
                TimerEvent::Timeout => {
                    return Poll::Ready(CloseReason::Silent(self.peer_timeout).into());
                }
            }
        }
    }

    /// Writes pending frames. Returns whether any progress was made.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Result<bool, StopReason> {
        // New frames are collected only once the last batch is written, which bounds the buffer.
        if self.out.is_empty() {
            let out = &mut self.out;
            let output = self.shared.with(|state| {
                let output = state.write_frames(out, cx.waker());
                self.read_paused = state.should_pause_reading();
                output
            });
            if output == Output::Idle || output == Output::Done {
                // Free the buffer while idle.
                self.out = Vec::new();
            }
            // Do not stop while the connection still buffers the last frames.
            if output == Output::Done && !self.unflushed {
                return Err(StopReason::Done);
            }
        }

        let mut progressed = self.poll_write_buffered(cx)?;

        // TLS buffers its records, so they may not be sent without a flush.
        if self.out.is_empty() && self.unflushed {
            match Pin::new(&mut self.connection).poll_flush(cx) {
                Poll::Ready(flushed) => {
                    flushed.map_err(CloseReason::Io)?;
                    self.unflushed = false;
                    self.timers.on_write_progress();
                    progressed = true;
                }
                Poll::Pending => self.timers.on_write_blocked(),
            }
        }
        Ok(progressed)
    }

    /// Writes buffered frames until done or blocked. Returns whether any bytes were written.
    fn poll_write_buffered(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        let mut progressed = false;
        while let Some(unwritten) = self.out.get(self.written..)
            && !unwritten.is_empty()
        {
            match Pin::new(&mut self.connection).poll_write(cx, unwritten) {
                // A connection that accepts nothing would make this loop spin.
                Poll::Ready(Ok(0)) => {
                    return Err(io::Error::from(io::ErrorKind::WriteZero).into());
                }
                Poll::Ready(Ok(byte_count)) => {
                    self.written = self.written.saturating_add(byte_count);
                    self.unflushed = true;
                    self.timers.on_write_progress();
                    progressed = true;
                }
                Poll::Ready(Err(error)) => return Err(error.into()),
                Poll::Pending => {
                    // This starts the write timeout, which closes the mux if the peer never reads.
                    self.timers.on_write_blocked();
                    return Ok(progressed);
                }
            }
        }
        self.out.clear();
        self.written = 0;
        Ok(progressed)
    }

    /// Reads once. Returns whether any bytes arrived.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        accept: &mut impl FnMut(Stream),
    ) -> Result<bool, CloseReason> {
        if self.read_paused {
            // Reading resumes once the queued control frames have been written. The connection
            // wakes this task when it accepts more bytes.
            return Ok(false);
        }

        let mut scratch = [const { MaybeUninit::uninit() }; READ_BUFFER_BYTES];
        let mut bytes = ReadBuf::uninit(&mut scratch);
        match Pin::new(&mut self.connection).poll_read(cx, &mut bytes) {
            Poll::Pending => return Ok(false),
            Poll::Ready(read) => read?,
        }
        if bytes.filled().is_empty() {
            return Err(CloseReason::Closed);
        }

        self.timers.on_data();
        let parsed = self.shared.with(|state| {
            // The next round writes whatever these frames trigger, so no wake-up is needed.
            state.clear_driver_waker();
            state.on_data();
            let parsed = self.parser.feed(bytes.filled(), state, &mut self.opened);
            self.read_paused = state.should_pause_reading();
            parsed
        });

        // Call `accept` outside the lock, since it may use or drop the stream.
        for id in std::mem::take(&mut self.opened) {
            accept(Stream::new(Arc::clone(&self.shared), id));
        }
        // Report a protocol violation only after the loop. Each stream that was opened before the
        // violation needs its `Stream`, because only dropping that releases the stream's state.
        parsed.map_err(|Violation(reason)| CloseReason::Protocol(reason))?;
        Ok(true)
    }

    /// Sends a go-away for a protocol error, if that is possible without blocking.
    fn send_go_away(&mut self, cx: &mut Context<'_>) {
        Header::new(Kind::GoAway, Flags::NONE, MUX_ID, GO_AWAY_PROTOCOL).write(&mut self.out);
        // Best effort: the connection is closed either way.
        if self.poll_write_buffered(cx).is_ok() {
            let _ = Pin::new(&mut self.connection).poll_flush(cx);
        }
    }
}

#[cfg(test)]
impl<C> Driver<C> {
    /// Returns the memory that the buffers use, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.out.capacity() + self.opened.capacity()
    }
}

impl<C> Drop for Driver<C> {
    fn drop(&mut self) {
        self.shared.with(MuxState::close);
    }
}

/// Why a driver stops.
#[derive(derive_more::From)]
enum StopReason {
    /// All `Opener`s (the handles that open streams) and all streams have been dropped.
    Done,
    /// The peer or a failure closed the mux.
    #[from]
    Closed(CloseReason),
}
