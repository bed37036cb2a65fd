//! Log messages about this node's services and checks.

use herald_health::CheckResult;
use herald_types::excerpt::ellipsize;
use herald_types::{CheckId, Service, Status, is_dns_label};

/// Maximum bytes of a check's output in a log line.
const MAX_LOGGED_OUTPUT_BYTES: usize = 512;

/// Logs that `service` was registered, over HTTP or by a file. `replaced` is the service that it
/// replaces, if any.
pub(super) fn service_registered(replaced: Option<&Service>, service: &Service) {
    if replaced.is_none() {
        tracing::info!(service = %service.id, name = service.name.as_str(), "service registered");
    }
    warn_of_invalid_name(replaced, service);
}

/// Like [`service_registered`], for a service that the files define at startup. Those are the same
/// at every start, so only [`state_loaded`] reports them at the default level.
pub(super) fn service_loaded(replaced: Option<&Service>, service: &Service) {
    tracing::debug!(service = %service.id, name = service.name.as_str(), "service loaded");
    warn_of_invalid_name(replaced, service);
}

/// Logs how many services and checks the agent starts with, from its files and its journal.
pub(super) fn state_loaded(services: usize, checks: usize) {
    if services > 0 || checks > 0 {
        tracing::info!(services, checks, "loaded this node's services and checks");
    }
}

/// Logs that a check changed status, or that its first result is critical.
pub(super) fn status_changed(id: &CheckId, report: &CheckResult) {
    let output = ellipsize(report.output.trim(), MAX_LOGGED_OUTPUT_BYTES);
    match report.status {
        Status::Critical => tracing::warn!(check = %id, output = &*output, "check is now critical"),
        Status::Warning => tracing::info!(check = %id, output = &*output, "check is now warning"),
        Status::Passing => tracing::info!(check = %id, "check is now passing"),
    }
}

fn warn_of_invalid_name(replaced: Option<&Service>, service: &Service) {
    let name = service.name.as_str();
    // Warn once per name, not on every repeated registration.
    let has_same_name = replaced.is_some_and(|replaced| replaced.name == service.name);
    if has_same_name || is_dns_label(name) {
        return;
    }
    // DNS also finds the service if its underscores are written as hyphens.
    let dns_name = name.replace('_', "-");
    if is_dns_label(&dns_name) {
        tracing::warn!(
            service = name,
            "the service name is not a valid host name: most software cannot look it up over DNS; use {dns_name} instead"
        );
    } else {
        tracing::warn!(
            service = name,
            "the service name is not a valid host name: most software cannot look it up over DNS"
        );
    }
}
