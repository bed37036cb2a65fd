//! Runs the rounds of a comparison. The speed of a machine drifts, so no program gets its second
//! round before every other has had its first.

use anyhow::Result;
use futures_util::future::try_join_all;

use crate::stats::Samples;

/// Measures the subjects in turn, `rounds` times. `measure` also gets the round's number, from 0.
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
            // A UDP load blocks the thread; this lets `main` see an interrupt.
            tokio::task::yield_now().await;
        }
    }
    Ok(results)
}

/// Measures all subjects at the same time, `rounds` times: for measurements that mostly wait.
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
    if rounds > 1 {
        eprintln!("round {} of {rounds}", round + 1);
    }
}
