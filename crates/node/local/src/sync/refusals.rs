//! Tracks and retries the entries whose latest change the servers refuse for lack of permission.
//!
//! Until a retry succeeds, the catalog is wrong, and callers and operators must be able to find
//! that out.
//!
//! A refusal may end at any time, for example when a snapshot that contains the token is restored.
//! So a full sync is repeated with exponential backoff, and soon after the servers report a restore
//! or a change of ACLs.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;

use herald_api::{Api, MethodError};
use herald_runtime::retry::Backoff;
use herald_store::catalog::{Deregistration, Operation};
use herald_types::{CheckId, ServiceId, TokenSecret};

use super::schedule;
use crate::pending::DirtyEntries;

/// The delays between retries. They are unbounded here because their maximum depends on the size of
/// the cluster; [`RefusalRetry::record`] caps each delay.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::MAX);
/// Maximum number of refused entries that one log line names.
const MAX_LOGGED_ENTRIES: usize = 8;

/// The IDs that refused entries have in the catalog.
#[derive(Debug, Default)]
pub(crate) struct RefusedEntries {
    pub(crate) services: BTreeSet<ServiceId>,
    pub(crate) checks: BTreeSet<CheckId>,
}

impl RefusedEntries {
    /// Adds the service or check that a refused operation concerns. A registration of a service
    /// adds only the service, and one of several checks adds nothing: the caller resends those
    /// checks one by one, and adds each that is refused.
    pub(crate) fn add(&mut self, operation: &Operation) {
        match operation {
            Operation::Register(registration) => {
                if let Some(service) = &registration.service {
                    self.services.insert(service.id.clone());
                } else if let [check] = registration.checks.as_slice() {
                    self.checks.insert(check.id.clone());
                }
            }
            Operation::Deregister(Deregistration::Service(_, id)) => {
                self.services.insert(id.clone());
            }
            Operation::Deregister(Deregistration::Check(_, id)) => {
                self.checks.insert(id.clone());
            }
            _ => {}
        }
    }

    /// Removes the entries in `work`, which has been sent again.
    pub(crate) fn forget(&mut self, work: &DirtyEntries) {
        self.services.retain(|id| !work.services.contains(id));
        self.checks.retain(|id| !work.checks.contains(id));
    }

    pub(crate) fn merge(&mut self, mut other: Self) {
        self.services.append(&mut other.services);
        self.checks.append(&mut other.checks);
    }

    pub(crate) fn len(&self) -> usize {
        self.services.len() + self.checks.len()
    }
}

/// The refusals of one round, for the log and the retry.
#[derive(Debug)]
pub(super) struct RefusalReport {
    /// Descriptions of the entries.
    pub(super) entries: Vec<String>,
    /// The last refusal.
    pub(super) error: MethodError,
    /// The first token that was tried for the last entry.
    pub(super) token: Option<TokenSecret>,
}

/// Decides when to retry refused entries.
pub(super) struct RefusalRetry {
    /// The entries of the last warning.
    logged: Vec<String>,
    backoff: Backoff,
    /// Completes when the next retry is due.
    retry: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl RefusalRetry {
    /// Logs the entries unless the last warning named the same ones, and schedules a retry.
    pub(super) fn record(&mut self, report: RefusalReport, api: &Api, max_backoff: Duration) {
        if report.entries != self.logged {
            log(&report);
            self.logged = report.entries;
        }

        // Frequent changes must not postpone the retry.
        if self.retry.is_some() {
            return;
        }
        let delay = schedule::with_jitter(self.backoff.next_delay().min(max_backoff));
        let api = api.clone();
        let retry = async move {
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = api.access_changed(report.token) => {
                    // All agents learn of the change at the same moment, so spread their retries.
                    tokio::time::sleep(schedule::server_join_delay()).await;
                }
            }
        };
        self.retry = Some(Box::pin(retry));
    }

    /// Records a full sync in which nothing was refused.
    pub(super) fn clear(&mut self) {
        if !self.logged.is_empty() {
            tracing::info!("this agent no longer lacks permission to sync any of its entries");
        }
        *self = Self::default();
    }

    /// Waits until a retry is due, which is never while nothing is refused. Cancel-safe.
    pub(super) async fn retry_due(&mut self) {
        match &mut self.retry {
            Some(retry) => retry.await,
            None => std::future::pending().await,
        }
        self.retry = None;
    }
}

impl Default for RefusalRetry {
    fn default() -> Self {
        Self { logged: Vec::new(), backoff: BACKOFF, retry: None }
    }
}

fn log(report: &RefusalReport) {
    let mut entries: Vec<_> = report.entries.iter().map(String::as_str).collect();
    if entries.len() > MAX_LOGGED_ENTRIES {
        entries.truncate(MAX_LOGGED_ENTRIES);
        entries.push("…");
    }
    tracing::warn!(
        "this agent lacks permission to sync some of its entries to the catalog ({}): {}",
        entries.join(", "),
        report.error
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_stays_refused_until_it_is_sent_again() {
        let mut refused = RefusedEntries::default();
        for id in ["db", "web"] {
            let removal = Deregistration::Service("n1".parse().unwrap(), id.parse().unwrap());
            refused.add(&Operation::Deregister(removal));
        }
        let mut work = DirtyEntries::new(10);
        work.add_service("web".parse().unwrap());
        // A check that happens to have the ID `db` must not clear the refusal of the service `db`.
        work.add_check("db".parse().unwrap());

        refused.forget(&work);

        assert_eq!(refused.services, ["db".parse().unwrap()].into());
    }
}
