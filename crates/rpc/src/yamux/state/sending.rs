//! Collects the output of a mux: control frames, then stream frames in round-robin order.

use std::task::Waker;

use super::{Control, Output, SHRINK_MIN, State, VecDeque};

/// Bytes collected for one write.
const OUTPUT_OCTETS: usize = 65_536;

impl State {
    /// Queues a ping, unless the previous one is still unanswered.
    pub(in crate::yamux) fn ask(&mut self) {
        if self.asked.is_none() && !self.ended {
            self.asked = Some(self.token);
            self.control.push_back(Control::Ask(self.token));
            self.token = self.token.wrapping_add(1);
            self.wakes.wake(&mut self.driver);
        }
    }

    /// Records that data arrived, which proves the peer alive as well as a pong would.
    pub(in crate::yamux) fn hear(&mut self) {
        self.asked = None;
    }

    /// Returns whether a ping is unanswered.
    pub(in crate::yamux) fn owes_answer(&self) -> bool {
        self.asked.is_some()
    }

    /// Clears the driver's waker, since the driver is running.
    pub(in crate::yamux) fn driver_awake(&mut self) {
        self.driver = None;
    }

    /// Appends pending frames to `out`, up to about [`OUTPUT_OCTETS`]. If there are none, registers
    /// `driver` to be woken when there are.
    pub(in crate::yamux) fn fill(&mut self, out: &mut Vec<u8>, driver: &Waker) -> Output {
        self.driver = None;
        for control in self.control.drain(..) {
            control.write(out);
        }
        while out.len() < OUTPUT_OCTETS
            && let Some(stream) = self.ready.pop_front()
        {
            self.fill_stream(stream, out);
        }
        if self.ready.is_empty() && self.ready.capacity() > SHRINK_MIN {
            self.ready = VecDeque::new();
        }
        if self.control.capacity() > SHRINK_MIN {
            self.control = VecDeque::new();
        }
        if !out.is_empty() {
            return Output::Some;
        }
        if !self.openers && self.held == 0 {
            return Output::Done;
        }
        self.driver = Some(driver.clone());
        Output::Nothing
    }

    fn fill_stream(&mut self, stream: u32, out: &mut Vec<u8>) {
        let Some(entry) = self.streams.get_mut(&stream) else {
            return;
        };
        entry.queued = false;
        if entry.fill(stream, out, &mut self.wakes) {
            self.remove(stream);
        } else if entry.has_output() {
            entry.queued = true;
            self.ready.push_back(stream);
        }
    }
}
