//! A parallel map over all cores, meant for startup, when nothing else is running.
//!
//! Results keep the order of the input, so they do not depend on the number of cores.

use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, Builder};

/// The number of entries that a thread claims at a time. It is small, so that all threads finish at
/// about the same time.
const CHUNK_LEN: usize = 64;

/// Applies `function` to all `entries` and returns the results in order.
pub(super) fn map<T: Sync, R: Send>(entries: &[T], function: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next_start = AtomicUsize::new(0);
    let work = || {
        let mut mapped_chunks = Vec::new();
        loop {
            // Claim chunks on demand, because entries differ widely in cost.
            let start = next_start.fetch_add(CHUNK_LEN, Ordering::Relaxed);
            let end = start.saturating_add(CHUNK_LEN).min(entries.len());
            let Some(chunk) = entries.get(start..end).filter(|chunk| !chunk.is_empty()) else {
                return mapped_chunks;
            };
            mapped_chunks.push((start, chunk.iter().map(&function).collect::<Vec<R>>()));
        }
    };

    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = cores.min(entries.len().div_ceil(CHUNK_LEN));
    // The calling thread is one of the threads.
    let helper_count = threads.saturating_sub(1);
    let mut chunks = thread::scope(|scope| {
        let spawn_helper = || Builder::new().spawn_scoped(scope, work);
        // If a thread cannot be spawned, the others do its share.
        let helpers: Vec<_> = (0..helper_count).map_while(|_| spawn_helper().ok()).collect();
        let mut chunks = work();
        for helper in helpers {
            let helper_chunks = helper.join().unwrap_or_else(|panic| resume_unwind(panic));
            chunks.extend(helper_chunks);
        }
        chunks
    });

    // Chunks finish in any order, so restore the order of the input.
    chunks.sort_unstable_by_key(|(start, _)| *start);
    chunks.into_iter().flat_map(|(_, results)| results).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_keep_input_order() {
        for length in [0, 1, CHUNK_LEN, 10 * CHUNK_LEN + 7] {
            let entries: Vec<_> = (0..length).collect();
            let doubled: Vec<_> = entries.iter().map(|entry| entry * 2).collect();
            assert_eq!(map(&entries, |entry| entry * 2), doubled);
        }
    }
}
