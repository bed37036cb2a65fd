//! Persists registrations and check states, so that a restarted agent resumes where it stopped.
//!
//! This module owns the directory `local` in the data directory. The file `registrations` holds
//! what was registered over HTTP (services, checks and maintenance), and `checks` holds each
//! check's state: its last result. Both are journals of checksummed lines. The file `boot`
//! identifies the boot of the machine in which the results were saved, and `lock` restricts the
//! directory to one agent.
//!
//! A registration is synced to disk before it is acknowledged. A TTL report is written before it is
//! acknowledged but not synced, so a machine crash can lose it. Results of check runs are written
//! within a second. Definitions from configuration files are not persisted, only the results of
//! their checks.

use std::collections::BTreeSet;
use std::fs::TryLockError;
use std::path::Path;
use std::time::Duration;

use herald_health::CheckResult;
use herald_runtime::fs::{self, File};
use herald_store::catalog::NodeEntry;
use herald_types::{CheckId, ServiceId};

use super::definition::{CheckDefinition, ServiceDefinition};

mod boot;
mod content;
mod error;
mod file;
mod json;
mod record;

pub use boot::boot_id;
pub(super) use content::JournalContent;
pub use error::{FileError, OpenError};
use file::{Journal, JournalKind};
pub(super) use record::{Record, SavedHealth};

const REGISTRATIONS: JournalKind = JournalKind { name: "registrations", durable: true };
const CHECKS: JournalKind = JournalKind { name: "checks", durable: false };

/// Reads the registrations in `data_dir` without locking or changing the files, so it is safe while
/// an agent uses them. Returns empty content if they cannot be read.
pub(super) fn peek(data_dir: &Path) -> JournalContent {
    let path = data_dir.join("local").join(REGISTRATIONS.name);
    let mut content = JournalContent::default();
    for record in file::peek(&path, REGISTRATIONS).into_iter().flatten() {
        content.apply(record);
    }
    content
}

/// The IDs that the journals may contain, used to skip removals of entries that were never written.
/// When in doubt, an ID must be included: a surplus ID only costs a needless record, whereas a
/// missing ID loses a removal.
#[derive(Debug, Default)]
struct StoredIds {
    services: BTreeSet<ServiceId>,
    checks: BTreeSet<CheckId>,
    states: BTreeSet<CheckId>,
}

impl StoredIds {
    /// Returns whether `record` would change journals that contain these IDs.
    fn is_changed_by(&self, record: &Record) -> bool {
        match record {
            Record::Service(..) | Record::Check(..) | Record::State(..) => true,
            Record::RemoveService(id) => self.services.contains(id),
            Record::RemoveCheck(id) => self.checks.contains(id),
            Record::RemoveState(id) => self.states.contains(id),
        }
    }

    fn apply(&mut self, record: &Record) {
        match record {
            Record::Service(service, _) => drop(self.services.insert(service.id.clone())),
            Record::Check(id, _) => drop(self.checks.insert(id.clone())),
            Record::State(id, _) => drop(self.states.insert(id.clone())),
            Record::RemoveService(id) => drop(self.services.remove(id)),
            Record::RemoveCheck(id) => drop(self.checks.remove(id)),
            Record::RemoveState(id) => drop(self.states.remove(id)),
        }
    }
}

/// The open journal files. Every call may block on the disk.
#[derive(Debug)]
pub(super) struct JournalFiles {
    registrations: Journal,
    checks: Journal,
    stored_ids: StoredIds,
    /// The directory lock, held until this is dropped.
    _lock: File,
}

impl JournalFiles {
    /// Opens or creates the files in `data_dir` and reads them.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(super) fn open(data_dir: &Path) -> Result<(Self, JournalContent), OpenError> {
        let directory = data_dir.join("local");
        // Only the owner may access the directory, since registrations may hold secrets.
        fs::create_dir_all(&directory, fs::PRIVATE_DIRECTORY)
            .map_err(|source| FileError::new("write", &directory, source))?;

        // Lock before opening the journals, because opening may rewrite them.
        let lock = lock(&directory)?;
        let (registrations, registration_lines) = Journal::open(&directory, REGISTRATIONS)?;
        let (checks, state_lines) = Journal::open(&directory, CHECKS)?;

        let mut content = JournalContent::default();
        let mut stored_ids = StoredIds::default();
        for record in registration_lines.into_iter().chain(state_lines).flatten() {
            stored_ids.apply(&record);
            content.apply(record);
        }

        let mut files = Self { registrations, checks, stored_ids, _lock: lock };
        // A full disk must not keep the agent from starting. After a failure, `boot` is still
        // outdated, so the next start discards the results again.
        if let Err(error) =
            files.discard_results_after_reboot(&directory.join("boot"), &mut content)
        {
            tracing::warn!("the results of checks will not survive the next restart: {error}");
        }
        Ok((files, content))
    }

    /// Discards the results of checks if the machine has rebooted since they were saved. The file
    /// at `path` holds the boot ID of the saved results, and is set to the current boot ID.
    fn discard_results_after_reboot(
        &mut self,
        path: &Path,
        content: &mut JournalContent,
    ) -> Result<(), FileError> {
        let current = boot_id();
        if fs::read_to_string(path).is_ok_and(|saved| saved == current) {
            return Ok(());
        }

        let mut lines = Vec::new();
        for record in boot::discard_results(content) {
            self.stored_ids.apply(&record);
            content.apply(record.clone());
            lines.push(vec![record]);
        }
        // Neither file needs a sync: only another reboot could lose these writes.
        self.checks.append(&lines)?;
        fs::write(path, current).map_err(|source| FileError::new("write", path, source))
    }

    /// Appends registrations, each atomically, and syncs them to disk. `snapshot` must return all
    /// current registrations, and is called if the file needs to be compacted.
    ///
    /// # Errors
    /// Fails if they cannot be written. None of them is then persisted.
    pub(super) fn append_registrations(
        &mut self,
        registrations: Vec<Vec<Record>>,
        snapshot: impl FnOnce() -> Vec<Record>,
    ) -> Result<(), FileError> {
        let journal = &mut self.registrations;
        Self::append_to(journal, &mut self.stored_ids, registrations, snapshot)
    }

    /// Appends check results without syncing, so a power failure may lose them.
    ///
    /// # Errors
    /// Fails if they cannot be written.
    pub(super) fn append_states(
        &mut self,
        states: Vec<Record>,
        snapshot: impl FnOnce() -> Vec<Record>,
    ) -> Result<(), FileError> {
        // Write one record per line, so that a damaged line loses as little as possible.
        let lines = states.into_iter().map(|state| vec![state]).collect();
        Self::append_to(&mut self.checks, &mut self.stored_ids, lines, snapshot)
    }

    /// Replaces the registrations with `snapshot`.
    ///
    /// # Errors
    /// Fails if they cannot be written.
    pub(super) fn rewrite_registrations(&mut self, snapshot: Vec<Record>) -> Result<(), FileError> {
        Self::rewrite(&mut self.registrations, &mut self.stored_ids, snapshot)
    }

    fn rewrite(
        journal: &mut Journal,
        stored_ids: &mut StoredIds,
        snapshot: Vec<Record>,
    ) -> Result<(), FileError> {
        // The snapshot may contain entries that were never appended, because their deferred
        // write is still to come. Note their IDs, or their removal would be skipped.
        for record in &snapshot {
            stored_ids.apply(record);
        }
        journal.rewrite(snapshot)
    }

    fn append_to(
        journal: &mut Journal,
        stored_ids: &mut StoredIds,
        mut lines: Vec<Vec<Record>>,
        snapshot: impl FnOnce() -> Vec<Record>,
    ) -> Result<(), FileError> {
        // Compact before appending: the snapshot does not contain the new registrations yet.
        if journal.needs_rewrite() {
            let rewritten = Self::rewrite(journal, stored_ids, snapshot());
            // After a failed rewrite the old file is still usable, unless a failed write has left
            // it in an unknown state. In that case the append below fails.
            if let Err(error) = rewritten {
                tracing::warn!("cannot compact the journal, will retry: {error}");
            }
        }

        // Skip the removals of entries that the journal does not contain. An entry that an earlier
        // record of this same write adds counts as contained.
        let mut added_ids = StoredIds::default();
        for line in &mut lines {
            line.retain(|record| {
                let is_needed = stored_ids.is_changed_by(record) || added_ids.is_changed_by(record);
                added_ids.apply(record);
                is_needed
            });
        }
        lines.retain(|line| !line.is_empty());
        if lines.is_empty() {
            return Ok(());
        }

        journal.append(&lines)?;
        // Update the IDs only after a successful write, so that a failed removal is written again.
        for record in lines.iter().flatten() {
            stored_ids.apply(record);
        }
        Ok(())
    }
}

/// The opened journals and their contents, before the agent has started. The directory is locked
/// against other agents. Holds `None` without a data directory.
#[derive(Debug)]
pub struct Storage(pub(super) Option<(JournalFiles, JournalContent)>);

impl Storage {
    /// Opens or creates the files in `data_dir`. Without a data directory, nothing is persisted.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(data_dir: Option<&Path>) -> Result<Self, OpenError> {
        let Some(data_dir) = data_dir else {
            return Ok(Self(None));
        };
        let journal = JournalFiles::open(data_dir)?;
        Ok(Self(Some(journal)))
    }

    /// Copies check results from `entry`, which is this agent's node in the catalog. A check that
    /// has a saved result keeps that result. A TTL check whose result is copied gets a full TTL
    /// from now.
    pub fn adopt_results(&mut self, entry: &NodeEntry) {
        let Some((_, content)) = &mut self.0 else {
            return;
        };
        for check in entry.checks().map(|stored| &stored.check) {
            let report = CheckResult { status: check.status, output: check.output.clone() };
            let health = SavedHealth {
                report,
                // A time in the far future. The restore shortens it to one TTL from now.
                until: Some(Duration::from_secs(u32::MAX.into())),
            };
            content.states.entry(check.id.clone()).or_insert(health);
        }
    }
}

/// The services and checks that were registered at another agent, which this one replaces.
#[derive(Debug)]
pub struct Registrations {
    /// The services. Their checks are listed separately.
    pub services: Vec<ServiceDefinition>,
    /// The checks of the services and of the node.
    pub checks: Vec<(CheckId, CheckDefinition)>,
    /// The last results of TTL checks.
    pub results: Vec<TtlResult>,
}

/// The last result of a TTL check at another agent.
#[derive(Debug)]
pub struct TtlResult {
    /// The check.
    pub id: CheckId,
    /// What was last reported.
    pub report: CheckResult,
    /// When the report expires, as time since the Unix epoch.
    pub until: Duration,
}

impl Registrations {
    /// Adds the registrations to the journals in `data_dir`, from which an agent restores them when
    /// it starts.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn save(self, data_dir: &Path) -> Result<(), OpenError> {
        let (mut files, _) = JournalFiles::open(data_dir)?;
        let lines: Vec<_> = self.records().map(|record| vec![record]).collect();
        files.registrations.append(&lines)?;

        let mut state_lines = Vec::new();
        for TtlResult { id, report, until } in self.results {
            let health = SavedHealth { report, until: Some(until) };
            state_lines.push(vec![Record::State(id, health)]);
        }
        files.checks.append(&state_lines)?;
        Ok(())
    }

    /// Returns the journal's records for the services and checks.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let services = self.services.iter().map(|definition| {
            Record::Service(definition.service.clone().into(), definition.token.clone())
        });
        let checks =
            self.checks.iter().map(|(id, check)| Record::Check(id.clone(), check.clone().into()));
        services.chain(checks)
    }
}

fn lock(directory: &Path) -> Result<File, OpenError> {
    let path = directory.join("lock");
    let file = File::create(&path).map_err(|source| FileError::new("write", &path, source))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenError::InUse { path: directory.to_owned() }),
        Err(TryLockError::Error(source)) => Err(FileError::new("open", &path, source).into()),
    }
}

#[cfg(test)]
mod tests;
