//! Runs the rounds of a comparison. The speed of a machine drifts over time, so every program
//! finishes one round before any program starts the next.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;

use crate::stats::Samples;

/// How often and for how long each subject is measured.
#[derive(Clone, Copy)]
pub(crate) struct Rounds {
    pub(crate) count: usize,
    pub(crate) time: Duration,
}

/// Measures the subjects (the programs or clusters being compared) one after another, and repeats
/// that `rounds` times. `measure` receives the subject and the round number, starting at 0. Returns
/// the samples of each subject.
pub(crate) async fn interleave<S, T>(
    rounds: usize,
    subjects: &mut [S],
    mut measure: impl AsyncFnMut(&mut S, usize) -> Result<T>,
) -> Result<Vec<Samples<T>>> {
    let mut results: Vec<_> = subjects.iter().map(|_| Samples(Vec::new())).collect();
    for round in 0..rounds {
        report_progress(round, rounds);
        for (subject, samples) in subjects.iter_mut().zip(&mut results) {
            samples.0.push(measure(subject, round).await?);
            // Generating UDP load blocks the thread. Yield, so that `main` can handle Ctrl-C.
            tokio::task::yield_now().await;
        }
    }
    Ok(results)
}

/// Measures all subjects concurrently, and repeats that `rounds` times. Suits measurements that
/// spend most of their time waiting.
pub(crate) async fn side_by_side<S, T>(
    rounds: usize,
    subjects: &mut [S],
    measure: impl AsyncFn(&mut S, usize) -> Result<T>,
) -> Result<Vec<Samples<T>>> {
    let mut results: Vec<_> = subjects.iter().map(|_| Samples(Vec::new())).collect();
    for round in 0..rounds {
        report_progress(round, rounds);
        let running = subjects.iter_mut().map(|subject| measure(subject, round));
        for (samples, sample) in results.iter_mut().zip(try_join_all(running).await?) {
            samples.0.push(sample);
        }
    }
    Ok(results)
}

fn report_progress(round: usize, rounds: usize) {
    if rounds > 1 && std::io::stderr().is_terminal() {
        eprintln!("round {} of {rounds}", round + 1);
    }
}
