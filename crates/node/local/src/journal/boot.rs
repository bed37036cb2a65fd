//! Discards the results of checks after a reboot, which has also stopped the checked services.

use herald_health::{CheckKind, CheckResult};
use herald_runtime::fs;
use herald_types::Status;

use super::{JournalContent, Record, SavedHealth};

/// The output of a check until it has a result in this boot.
const REBOOTED: &str = "The machine has restarted, and the check has had no result since";

/// Returns the ID that Linux has given this boot of the machine. It is empty on other systems.
pub fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

/// Returns the records that discard all results in `content`.
pub(super) fn discard_results(content: &JournalContent) -> Vec<Record> {
    let mut records = Vec::new();
    // A result without a definition in the journal belongs to a check from the configuration files.
    // Remove the result, so that the check starts with the status that its file gives it.
    for id in content.states.keys() {
        if !content.checks.contains_key(id) {
            records.push(Record::RemoveState(id.clone()));
        }
    }
    // A check that was registered over HTTP becomes critical. It must not fall back to its initial
    // status, which also dates from before the reboot.
    for (id, check) in &content.checks {
        if check.kind == CheckKind::Maintenance {
            continue;
        }
        let report = CheckResult { status: Status::Critical, output: REBOOTED.into() };
        let health = SavedHealth { report, until: None };
        records.push(Record::State(id.clone(), health));
    }
    records
}
