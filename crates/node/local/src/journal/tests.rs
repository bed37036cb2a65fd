use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use herald_health::CheckResult;
use herald_types::Status;

use super::*;
use crate::definition::tests::{service, ttl};

/// A temporary data directory that is removed on drop.
struct DataDir(PathBuf);

impl DataDir {
    fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("herald-kept-{}-{number}", std::process::id());
        Self(std::env::temp_dir().join(name))
    }

    fn open(&self) -> (JournalFiles, JournalContent) {
        JournalFiles::open(&self.0).unwrap()
    }

    fn registrations(&self) -> PathBuf {
        self.0.join("local/registrations")
    }

    /// Returns the IDs of the persisted services.
    fn services(&self) -> Vec<String> {
        let (_files, content) = self.open();
        content.services.keys().map(ToString::to_string).collect()
    }

    fn edit_registrations(&self, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.registrations()).unwrap();
        change(&mut bytes);
        fs::write(self.registrations(), bytes).unwrap();
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}

/// Returns a record that registers instance `id` of the service `web`.
fn web(id: &str) -> Record {
    Record::Service(Arc::new(service("web", id)), None)
}

/// Returns a data directory with the services `a`, `b` and `c`, each on its own journal line.
fn with_three_services() -> DataDir {
    let data_dir = DataDir::new();
    let (mut files, content) = data_dir.open();
    assert!(content.services.is_empty());
    for id in ["a", "b", "c"] {
        // `Vec::new` stands in for the snapshot function, which only a compaction would call.
        files.append_registrations(vec![vec![web(id)]], Vec::new).unwrap();
    }
    data_dir
}

#[test]
fn persisted_records_are_read_back() {
    let data_dir = DataDir::new();
    let (mut files, _) = data_dir.open();
    let check: CheckId = "service:a".parse().unwrap();
    let definition = Record::Check(check.clone(), Arc::new(ttl("", 10)));
    let lines = vec![vec![web("a"), definition], vec![web("b")]];
    files.append_registrations(lines, Vec::new).unwrap();
    let report = CheckResult { status: Status::Warning, output: "so\nso".into() };
    let health = SavedHealth { report, until: None };
    files.append_states(vec![Record::State(check.clone(), health.clone())], Vec::new).unwrap();
    let removal = Record::RemoveService("b".parse().unwrap());
    files.append_registrations(vec![vec![removal]], Vec::new).unwrap();
    drop(files);

    let (_files, content) = data_dir.open();

    assert_eq!(content.services.len(), 1);
    assert_eq!(*content.services[&"a".parse().unwrap()].0, service("web", "a"));
    assert_eq!(content.checks[&check].kind.ttl().unwrap().as_secs(), 10);
    assert_eq!(content.states[&check], health);
}

#[test]
fn truncated_last_line_is_dropped_and_appends_continue() {
    // The number of bytes to cut off. Even the loss of the newline alone discards the line.
    for cut in [1, 2, 20] {
        let data_dir = with_three_services();
        data_dir.edit_registrations(|bytes| bytes.truncate(bytes.len() - cut));
        assert_eq!(data_dir.services(), ["a", "b"]);
        let (mut files, _) = data_dir.open();
        files.append_registrations(vec![vec![web("d")]], Vec::new).unwrap();
        drop(files);
        assert_eq!(data_dir.services(), ["a", "b", "d"]);
        assert!(!data_dir.0.join("local/registrations.damaged").exists());
    }
}

#[test]
fn damaged_line_is_quarantined_and_others_survive() {
    let data_dir = with_three_services();
    // Returns the line of `b`, which follows the header and the line of `a`.
    let line_of_b = |bytes: &[u8]| {
        let lines: Vec<_> = bytes.split(|byte| *byte == b'\n').collect();
        lines[2].to_vec()
    };
    data_dir.edit_registrations(|bytes| {
        let position = bytes.windows(8).position(|part| part == br#""id":"b""#);
        // Flip a bit of the ID `b`, which follows the 6 bytes of `"id":"`.
        bytes[position.unwrap() + 6] ^= 1;
    });
    let damaged = line_of_b(&fs::read(data_dir.registrations()).unwrap());

    assert_eq!(data_dir.services(), ["a", "c"]);
    let quarantined = fs::read(data_dir.0.join("local/registrations.damaged")).unwrap();
    assert_eq!(quarantined, [damaged.as_slice(), b"\n"].concat());
    // The damaged line is quarantined only once, because the journal was rewritten without it.
    assert_eq!(data_dir.services(), ["a", "c"]);
    let again = fs::read(data_dir.0.join("local/registrations.damaged")).unwrap();
    assert_eq!(again, quarantined);
}

#[test]
fn damaged_header_loses_no_records() {
    for first in [b'\0', b'\n'] {
        let data_dir = with_three_services();
        data_dir.edit_registrations(|bytes| bytes[0] = first);
        assert_eq!(data_dir.services(), ["a", "b", "c"]);
    }
    let data_dir = with_three_services();
    // An empty file has no header at all, but can still be opened.
    data_dir.edit_registrations(Vec::clear);
    assert!(data_dir.services().is_empty());
}

#[test]
fn later_version_is_rejected_and_left_unchanged() {
    let data_dir = with_three_services();
    let text = "{\"herald\":\"registrations\",\"version\":2,\"more\":[]}\nwhatever\n";
    data_dir.edit_registrations(|bytes| *bytes = text.into());

    let error = JournalFiles::open(&data_dir.0).unwrap_err().to_string();

    let path = data_dir.registrations();
    let expected = format!("{} has version 2, but this build supports only 1", path.display());
    assert!(error.starts_with(&expected), "{error}");
    assert_eq!(fs::read_to_string(path).unwrap(), text);
}

#[test]
fn data_directory_allows_one_agent_at_a_time() {
    let data_dir = DataDir::new();
    let (files, _) = data_dir.open();
    let error = JournalFiles::open(&data_dir.0).unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error}");

    drop(files);
    data_dir.open();
}

#[test]
fn files_are_readable_only_by_their_owner() {
    let data_dir = with_three_services();
    for name in ["registrations", "checks"] {
        let path = data_dir.0.join("local").join(name);
        let mode = fs::metadata(path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
}

#[test]
fn compaction_keeps_files_small() {
    let data_dir = DataDir::new();
    let (mut files, _) = data_dir.open();
    let check: CheckId = "c".parse().unwrap();
    let state = |number: usize| {
        let output = format!("{number} {}", "x".repeat(4_000)).into();
        let report = CheckResult { status: Status::Passing, output };
        Record::State(check.clone(), SavedHealth { report, until: None })
    };

    // Write about 8 MB in total. The file must stay below 2 MiB.
    for number in 0..2_000 {
        // A compaction precedes the append, so its snapshot has the previous state.
        let all_records = || vec![state(number - 1)];
        files.append_states(vec![state(number)], all_records).unwrap();
    }

    let path = data_dir.0.join("local/checks");
    let bytes = fs::metadata(path).unwrap().len();
    assert!(bytes < 2 << 20, "{bytes} bytes");

    drop(files);
    let (_files, content) = data_dir.open();
    let Record::State(_, last) = state(1_999) else {
        panic!("not a state");
    };
    assert_eq!(content.states[&check], last);
}

#[test]
fn removal_of_unknown_id_writes_nothing() {
    let data_dir = with_three_services();
    let before = fs::read(data_dir.registrations()).unwrap();
    let (mut files, _) = data_dir.open();
    let removal = vec![
        Record::RemoveService("z".parse().unwrap()),
        Record::RemoveCheck("z".parse().unwrap()),
    ];

    files.append_registrations(vec![removal], Vec::new).unwrap();

    assert_eq!(fs::read(data_dir.registrations()).unwrap(), before);
}

#[test]
fn entry_that_one_write_adds_and_removes_stays_removed() {
    let data_dir = DataDir::new();
    let (mut files, _) = data_dir.open();
    let check: CheckId = "service:a".parse().unwrap();
    let registration = vec![web("a"), Record::Check(check.clone(), Arc::new(ttl("", 10)))];
    let removal = vec![Record::RemoveService("a".parse().unwrap()), Record::RemoveCheck(check)];

    files.append_registrations(vec![registration, removal], Vec::new).unwrap();

    drop(files);
    let (_files, content) = data_dir.open();
    assert!(content.services.is_empty());
    assert!(content.checks.is_empty());
}

#[test]
fn entry_that_only_a_rewrite_has_written_can_be_removed() {
    let data_dir = DataDir::new();
    let (mut files, _) = data_dir.open();
    // A failed sync makes the next write begin with a rewrite.
    files.registrations.file = unsyncable_file();
    files.append_registrations(vec![vec![web("a")]], Vec::new).unwrap_err();
    let removal = vec![Record::RemoveService("b".parse().unwrap())];

    // `b` was never appended. It only reaches the file through the snapshot of the rewrite.
    files.append_registrations(vec![removal], || vec![web("b"), web("c")]).unwrap();

    drop(files);
    assert_eq!(data_dir.services(), ["c"]);
}

/// Returns a file that can be written and truncated, but on which `fsync` fails. It is the procfs
/// file that holds this thread's name.
fn unsyncable_file() -> File {
    let file = File::options().append(true).open("/proc/thread-self/comm").unwrap();
    assert!(file.set_len(0).is_ok() && file.sync_data().is_err());
    file
}

#[test]
fn failed_sync_rejects_write_and_forces_rewrite() {
    let data_dir = with_three_services();
    let (mut files, _) = data_dir.open();
    let all_records = || ["a", "b", "c"].map(web).to_vec();
    files.registrations.file = unsyncable_file();
    files.append_registrations(vec![vec![web("d")]], all_records).unwrap_err();
    // Part of the failed write may have reached the file anyway.
    data_dir.edit_registrations(|bytes| bytes.extend_from_slice(b"{\"half"));
    files.append_registrations(vec![vec![web("e")]], all_records).unwrap();
    drop(files);

    assert_eq!(data_dir.services(), ["a", "b", "c", "e"]);
}

#[test]
fn appends_fail_until_rewrite_succeeds() {
    let data_dir = with_three_services();
    let (mut files, _) = data_dir.open();
    let all_records = || ["a", "b", "c"].map(web).to_vec();
    files.registrations.file = unsyncable_file();
    files.append_registrations(vec![vec![web("d")]], all_records).unwrap_err();
    let before = fs::read(data_dir.registrations()).unwrap();
    // Make the rewrite fail by creating a directory at the path of its temporary file.
    let temporary = data_dir.registrations().with_extension("new");
    fs::create_dir(&temporary).unwrap();
    for _ in 0..3 {
        let error = files.append_registrations(vec![vec![web("e")]], all_records).unwrap_err();
        assert!(error.to_string().contains("unknown state"), "{error}");
    }
    assert_eq!(fs::read(data_dir.registrations()).unwrap(), before);

    fs::remove_dir(temporary).unwrap();
    files.append_registrations(vec![vec![web("f")]], all_records).unwrap();
    drop(files);
    assert_eq!(data_dir.services(), ["a", "b", "c", "f"]);
}

#[test]
fn results_survive_a_restart_but_not_a_reboot() {
    let data_dir = DataDir::new();
    let registered: CheckId = "registered".parse().unwrap();
    let from_file: CheckId = "from-file".parse().unwrap();
    let passing = |id: &CheckId| {
        let report = CheckResult { status: Status::Passing, output: "".into() };
        Record::State(id.clone(), SavedHealth { report, until: None })
    };
    let (mut files, _) = data_dir.open();
    let check = Record::Check(registered.clone(), Arc::new(ttl("registered", 10)));
    files.append_registrations(vec![vec![check]], Vec::new).unwrap();
    files.append_states(vec![passing(&registered), passing(&from_file)], Vec::new).unwrap();
    drop(files);
    let statuses = || {
        let (_files, content) = data_dir.open();
        [&registered, &from_file].map(|id| content.states.get(id).map(|saved| saved.report.status))
    };
    assert_eq!(statuses(), [Some(Status::Passing); 2]);

    fs::write(data_dir.0.join("local/boot"), "an earlier boot").unwrap();

    // The check from the journal turns critical, and the one from a file loses its result.
    assert_eq!(statuses(), [Some(Status::Critical), None]);
    // A restart in the new boot does not bring the old results back.
    assert_eq!(statuses(), [Some(Status::Critical), None]);
}
