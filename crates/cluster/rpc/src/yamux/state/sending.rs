//! Collects the output of a yamux session: control frames, then stream frames in round-robin order.
//! The driver is the task that writes this output to the connection.

use std::task::Waker;

use super::{Control, MIN_SHRINK_CAPACITY, MuxState, Output, VecDeque};

/// Bytes collected for one write.
const WRITE_BATCH_BYTES: usize = 65_536;

impl MuxState {
    /// Queues a ping, unless the previous one is still unanswered.
    pub(in crate::yamux) fn ping(&mut self) {
        if self.pending_ping.is_none() && !self.closed {
            self.pending_ping = Some(self.next_ping_token);
            self.control.push_back(Control::Ping(self.next_ping_token));
            self.next_ping_token = self.next_ping_token.wrapping_add(1);
            self.wakes.wake(&mut self.driver);
        }
    }

    /// Queues a go-away, which asks the peer to open no more streams. If the peer opens a stream
    /// anyway, it is still served.
    pub(in crate::yamux) fn go_away(&mut self) {
        self.control.push_back(Control::GoAway);
        self.wakes.wake(&mut self.driver);
    }

    /// Records that data arrived. Like a pong, any data shows that the peer is alive.
    pub(in crate::yamux) fn on_data(&mut self) {
        self.pending_ping = None;
    }

    /// Returns whether a ping is unanswered.
    pub(in crate::yamux) fn is_awaiting_pong(&self) -> bool {
        self.pending_ping.is_some()
    }

    /// Clears the driver's waker, since the driver is running.
    pub(in crate::yamux) fn clear_driver_waker(&mut self) {
        self.driver = None;
    }

    /// Appends pending frames to `out`, up to about [`WRITE_BATCH_BYTES`]. If there are no frames,
    /// registers `driver` to be woken when the next one is ready.
    pub(in crate::yamux) fn write_frames(&mut self, out: &mut Vec<u8>, driver: &Waker) -> Output {
        // The driver is running, so it needs no wake-up.
        self.driver = None;
        // Control frames go first, so that bulk data cannot delay a pong.
        for control in self.control.drain(..) {
            control.write(out);
        }
        while out.len() < WRITE_BATCH_BYTES
            && let Some(stream) = self.ready.pop_front()
        {
            self.write_stream_frames(stream, out);
        }

        // Release the memory of a past burst.
        if self.ready.is_empty() && self.ready.capacity() > MIN_SHRINK_CAPACITY {
            self.ready = VecDeque::new();
        }
        if self.control.capacity() > MIN_SHRINK_CAPACITY {
            self.control = VecDeque::new();
        }

        if !out.is_empty() {
            return Output::Frames;
        }
        if !self.has_openers && self.handles == 0 {
            return Output::Done;
        }
        self.driver = Some(driver.clone());
        Output::Idle
    }

    fn write_stream_frames(&mut self, stream: u32, out: &mut Vec<u8>) {
        // The queue may still name a stream that has been removed.
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        entry.queued = false;
        let is_removable = entry.write_frames(stream, out, &mut self.wakes);
        if is_removable {
            self.remove(stream);
        } else if entry.has_output() {
            // Move the stream to the back of the queue, so that streams are served round-robin.
            entry.queued = true;
            self.ready.push_back(stream);
        }
    }
}
