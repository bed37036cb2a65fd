//! Health checks: each runner against a real target, and an agent that runs its checks.

mod agent;
mod bounds;
mod docker;
mod http;
mod http2;
mod network;
mod program;

use std::io;
use std::time::Duration;

use herald_health::{
    AliasResolver, AliasTarget, CheckKind, CheckOrigin, CheckResult, CheckRunner, CheckSettings,
    RunnerConfig,
};
use herald_types::Status;

/// An alias resolver that always fails, for tests that run no alias checks.
struct NoAliases;

impl AliasResolver for NoAliases {
    type Error = io::Error;

    async fn resolve(&self, _: &str, _: &str) -> io::Result<AliasTarget> {
        Err(io::Error::other("aliases are not resolved in this test"))
    }
}

/// Returns check settings with a timeout long enough for a busy machine.
fn settings(configure: impl FnOnce(&mut CheckSettings)) -> CheckSettings {
    let mut settings = CheckSettings {
        interval: Duration::from_secs(10),
        timeout: Duration::from_secs(20),
        ..CheckSettings::default()
    };
    configure(&mut settings);
    settings
}

/// Runs a check once, with at most 4,096 bytes of output.
async fn run(settings: CheckSettings) -> CheckResult {
    run_with(RunnerConfig::default(), settings).await
}

async fn run_with(config: RunnerConfig, settings: CheckSettings) -> CheckResult {
    let kind = CheckKind::from_settings(settings).unwrap();
    CheckRunner::new(config).run(&kind, CheckOrigin::File, 4_096, &NoAliases).await
}

/// Formats a check result as its status, a space and its output.
fn summary(result: &CheckResult) -> String {
    format!("{} {}", result.status, result.output)
}

fn assert_critical(result: &CheckResult, fragment: &str) {
    assert_eq!(result.status, Status::Critical, "{}", summary(result));
    assert!(result.output.contains(fragment), "{}", summary(result));
}
