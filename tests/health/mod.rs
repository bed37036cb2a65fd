//! Health checks: each runner against a real target, and an agent that runs its checks.

mod agent;
mod bounds;
mod docker;
mod http;
mod http2;
mod network;
mod program;

use std::time::Duration;

use herald_health::{
    AliasResolver, AliasTarget, CheckKind, CheckResult, CheckRunner, CheckSettings, RunnerConfig,
};
use herald_types::Status;

/// A stub for checks that are not aliases.
struct NoProbe;

impl AliasResolver for NoProbe {
    async fn resolve(&self, _: &str, _: &str) -> Result<AliasTarget, String> {
        Err("aliases are not resolved in this test".to_owned())
    }
}

/// Returns check settings with a timeout long enough for a busy machine.
fn settings(fill: impl FnOnce(&mut CheckSettings)) -> CheckSettings {
    let mut settings = CheckSettings {
        interval: Duration::from_secs(10),
        timeout: Duration::from_secs(20),
        ..CheckSettings::default()
    };
    fill(&mut settings);
    settings
}

/// Runs a check once, with at most 4,096 bytes of output.
async fn run(settings: CheckSettings) -> CheckResult {
    run_with(RunnerConfig::default(), settings).await
}

async fn run_with(config: RunnerConfig, settings: CheckSettings) -> CheckResult {
    let mechanism = CheckKind::from_settings(settings).unwrap();
    CheckRunner::new(config)
        .run(&mechanism, 4_096, &NoProbe)
        .await
}

/// Formats a report as `status output`.
fn summary(report: &CheckResult) -> String {
    format!("{} {}", report.status, report.output)
}

fn assert_critical(report: &CheckResult, part: &str) {
    assert_eq!(report.status, Status::Critical, "{}", summary(report));
    assert!(report.output.contains(part), "{}", summary(report));
}
