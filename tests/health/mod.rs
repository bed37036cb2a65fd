//! Health checks: each runner against a real target, and an agent that runs its checks.

mod agent;
mod bounds;
mod docker;
mod http;
mod http2;
mod network;
mod program;

use std::time::Duration;

use herald_health::{AliasTarget, Mechanism, Probe, Report, Runner, RunnerConfig, Settings};
use herald_types::Status;

/// A stub for checks that are not aliases.
struct NoProbe;

impl Probe for NoProbe {
    async fn look(&self, _: &str, _: &str) -> Result<AliasTarget, String> {
        Err("nothing is followed here".to_owned())
    }
}

/// Returns check settings with a timeout long enough for a busy machine.
fn settings(fill: impl FnOnce(&mut Settings)) -> Settings {
    let mut settings = Settings {
        interval: Duration::from_secs(10),
        timeout: Duration::from_secs(20),
        ..Settings::default()
    };
    fill(&mut settings);
    settings
}

/// Runs a check once, with at most 4,096 bytes of output.
async fn run(settings: Settings) -> Report {
    run_with(RunnerConfig::default(), settings).await
}

async fn run_with(config: RunnerConfig, settings: Settings) -> Report {
    let mechanism = Mechanism::validated(settings).unwrap();
    Runner::new(config).run(&mechanism, 4_096, &NoProbe).await
}

/// Formats a report as `status output`.
fn said(report: &Report) -> String {
    format!("{} {}", report.status, report.output)
}

fn assert_critical(report: &Report, part: &str) {
    assert_eq!(report.status, Status::Critical, "{}", said(report));
    assert!(report.output.contains(part), "{}", said(report));
}
