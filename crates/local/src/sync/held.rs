//! Entries for which the catalog had no room: when they are tried again, while all others go on.

use std::time::Duration;

use tokio::time::Instant;

use herald_api::MethodError;
use herald_base::clock;
use herald_store::catalog::Operation;

use super::pace;
use crate::SyncConfig;
use crate::pending::DirtyEntries;

/// What was refused for want of room.
#[derive(Debug)]
pub(super) struct DeferredEntries {
    entries: DirtyEntries,
    /// Why the first of them was refused.
    first: Option<MethodError>,
    is_told: bool,
    retry_at: Option<Instant>,
    /// The next pause before they are tried again.
    pause: Duration,
}

/// What the log is to say.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum News {
    /// The catalog has no room for so many entries of this node, the first one for this reason.
    Full(usize, MethodError),
    /// It has taken all of them.
    Taken,
}

impl DeferredEntries {
    /// None.
    pub(super) fn new(config: &SyncConfig) -> Self {
        Self {
            entries: DirtyEntries::new(usize::MAX),
            first: None,
            is_told: false,
            retry_at: None,
            pause: config.retry_min,
        }
    }

    /// Holds what `operation` was to register, which was refused because of `full`.
    pub(super) fn hold(&mut self, operation: &Operation, full: MethodError) {
        let Operation::Register(registration) = operation else {
            return;
        };
        self.first.get_or_insert(full);
        let service = registration.service.as_ref();
        self.entries.node |= service.is_none() && registration.checks.is_empty();
        self.entries
            .services
            .extend(service.map(|service| service.id.clone()));
        let checks = registration.checks.iter();
        self.entries
            .checks
            .extend(checks.map(|check| check.id.clone()));
    }

    /// When they are to be tried again.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Hands them over to be tried again.
    pub(super) fn take(&mut self) -> DirtyEntries {
        self.retry_at = None;
        self.entries.take()
    }

    /// Takes note that a round is over.
    pub(super) fn settle(&mut self, config: &SyncConfig) -> Option<News> {
        let count = self.entries.len() + usize::from(self.entries.node);
        if count == 0 {
            let was_told = self.is_told;
            *self = Self::new(config);
            return was_told.then_some(News::Taken);
        }
        if self.retry_at.is_none() {
            self.retry_at = Some(clock::now() + pace::staggered(self.pause));
            self.pause = (self.pause * 2).min(config.retry_max);
        }
        let first = self.first.clone().filter(|_| !self.is_told)?;
        self.is_told = true;
        Some(News::Full(count, first))
    }
}
