//! Shrinks the faults of a failing run to those that the failure needs.

use anyhow::Result;

use herald_sim::Report;

use crate::process::Run;

/// Leaves out faults for as long as the same property fails, and prints the shortest run. Returns
/// whether `run` has passed, so that there was nothing to shrink.
pub(crate) fn shrink(mut run: Run) -> Result<bool> {
    let mut report = run.in_new_process(&[])?;
    let property_of = |report: &Report| Some(report.violation.as_ref()?.property);
    let Some(property) = property_of(&report) else {
        println!("seed {}: {report}", run.seed);
        return Ok(true);
    };

    // Leave out halves first, then quarters, and at last single faults.
    let mut chunk = report.faults.len().div_ceil(2);
    while chunk > 0 {
        let mut start = 0;
        while start < report.faults.len() {
            let mut faults = report.faults.clone();
            faults.drain(start..faults.len().min(start + chunk));
            let candidate = Run { seed: run.seed, faults: Some(faults) };
            let outcome = candidate.in_new_process(&[])?;
            if property_of(&outcome) == Some(property) {
                eprintln!("still fails: {candidate}");
                run = candidate;
                report = outcome;
            } else {
                start += chunk;
            }
        }
        chunk /= 2;
    }
    println!("seed {}: {report}\n\nherald-sim {run}", run.seed);
    Ok(false)
}
