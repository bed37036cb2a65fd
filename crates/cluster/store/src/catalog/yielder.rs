//! Keeps the thread that applies Raft commands from occupying a CPU core for long. When a node
//! fails, all of its services change at once, and on a busy machine DNS workers should not have to
//! wait for that to finish.

/// The number of steps, of a few microseconds each, between two yields.
const STEPS_PER_YIELD: usize = 16;

/// Yields the CPU periodically in a loop whose length depends on the input.
#[derive(Debug, Default)]
pub(super) struct Yielder(usize);

impl Yielder {
    /// Counts one step, and periodically yields to other threads.
    pub(super) fn step(&mut self) {
        self.0 += 1;
        if self.0.is_multiple_of(STEPS_PER_YIELD) {
            std::thread::yield_now();
        }
    }
}
