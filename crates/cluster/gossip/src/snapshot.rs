//! Persists the members and the Lamport clocks across restarts.
//!
//! The file has one text record per line in serf's snapshot format, so herald can use the file of a
//! Consul agent that it replaces. The records are `alive: NAME ADDRESS`, `not-alive: NAME`,
//! `clock: N`, `event-clock: N`, `query-clock: N` and `leave`. The WAN pool adds
//! `member: [NAME, MEMBER]` in JSON, with `null` for a removed member. Unknown lines, and a last
//! line that a crash left incomplete, are ignored.
//!
//! Records are appended and reach the disk within half a second. A file that has grown too large is
//! compacted into a new file that replaces it.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use herald_runtime::fs::{self, File};
use herald_runtime::retry::FailureLog;
use herald_runtime::simulation::rare_branch;
use herald_runtime::task::spawn_blocking;

use super::serf::{LamportTime, SavedMember, SavedState, SnapshotRecord};
use super::swim::Name;

/// A file that is smaller than this is never compacted.
const MIN_COMPACT_BYTES: u64 = 128 * 1_024;

/// File size allowed per member. The file is compacted when it is larger than this size times the
/// number of members.
const COMPACT_BYTES_PER_MEMBER: u64 = 256;

/// A `member` line includes the tags, so it is about this many times as long as an `alive` line.
const MEMBER_LINE_WEIGHT: usize = 4;

/// Maximum size of a file that is loaded at startup. herald never writes a larger file.
const MAX_FILE_BYTES: u64 = 256 * 1_024 * 1_024;

/// Minimum interval between writes. A crash can lose the records of this much time.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// Buffers records until [`Snapshot::run_writer`] persists them.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// Records that have not been written yet.
    pending: Mutex<PendingRecords>,
    wakeup: Notify,
}

/// Records to write. Only the latest record of each member and clock is kept, so the size depends
/// on the number of members and not on how often they change.
#[derive(Debug, Default)]
struct PendingRecords {
    /// The address of each member, or `None` if the member is no longer alive.
    addresses: BTreeMap<Name, Option<SocketAddr>>,
    /// The full state of each WAN member, or `None` if the member was removed.
    members: BTreeMap<String, Option<SavedMember>>,
    clock: Option<LamportTime>,
    event_clock: Option<LamportTime>,
    query_clock: Option<LamportTime>,
    /// Whether this node has left the pool.
    leave: bool,
}

/// The open snapshot file and the state it contains.
#[derive(Debug)]
pub(crate) struct SnapshotFile {
    path: PathBuf,
    file: File,
    size_bytes: u64,
    state: SavedState,
    rejoin_after_leave: bool,
    /// Whether the next write must rewrite the whole file. This is set after a failure that may
    /// have left the file incomplete, or left the handle `file` pointing to a replaced file.
    needs_compaction: bool,
}

impl SnapshotFile {
    /// Opens or creates the file at `path` and replays it. A `leave` record clears the state unless
    /// `rejoin_after_leave` is set.
    ///
    /// # Errors
    /// The file cannot be read or written, or is larger than 256 MiB.
    pub(crate) fn open(path: &Path, rejoin_after_leave: bool) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory, fs::SHARED_DIRECTORY)?;
        }
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let mut file = options.open(path)?;
        // The file may be new, and syncing its records would not save its name.
        fs::sync_name(path)?;
        if file.size()? > MAX_FILE_BYTES {
            let text = format!("snapshot is longer than {MAX_FILE_BYTES} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        let mut content = Vec::new();
        (&mut file).take(MAX_FILE_BYTES).read_to_end(&mut content)?;
        // Drop a last line torn by a crash, so that the next record starts on a new line.
        let last_newline = content.iter().rposition(|byte| *byte == b'\n');
        let complete_bytes = last_newline.map_or(0, |position| position + 1);
        content.truncate(complete_bytes);
        let size_bytes = u64::try_from(content.len()).unwrap_or(MAX_FILE_BYTES);
        file.set_len(size_bytes)?;
        file.seek(SeekFrom::End(0))?;

        let mut state = SavedState::default();
        state.replay(&content, rejoin_after_leave);
        Ok(Self {
            path: path.to_owned(),
            file,
            size_bytes,
            state,
            rejoin_after_leave,
            needs_compaction: false,
        })
    }

    /// Returns the persisted state.
    pub(crate) fn saved_state(&self) -> SavedState {
        self.state.clone()
    }

    /// Appends and syncs the pending records, then compacts the file if it has grown too large.
    /// After a failed write, compacts instead of appending.
    fn append(&mut self, pending: &PendingRecords) -> io::Result<()> {
        let lines = pending.lines();
        // Update the state first, so that a later compaction includes these records even if this
        // write fails.
        self.state.replay(lines.as_bytes(), self.rejoin_after_leave);
        if self.needs_compaction {
            return self.compact();
        }

        // Set the flag until the write has succeeded, because a failed write loses these records
        // and can leave a partial line.
        self.needs_compaction = true;
        self.file.write_all(lines.as_bytes())?;
        self.file.sync_data()?;
        self.needs_compaction = false;
        self.size_bytes += u64::try_from(lines.len()).unwrap_or(MAX_FILE_BYTES);

        if self.size_bytes > self.compaction_threshold_bytes()
            || rare_branch("gossip's snapshot is compacted")
        {
            self.compact()?;
        }
        Ok(())
    }

    /// Returns the size above which the file is compacted.
    fn compaction_threshold_bytes(&self) -> u64 {
        let weighted_members =
            self.state.alive.len() + MEMBER_LINE_WEIGHT * self.state.members.len();
        let allowed_bytes = u64::try_from(weighted_members)
            .unwrap_or(u64::MAX)
            .saturating_mul(COMPACT_BYTES_PER_MEMBER);
        allowed_bytes.max(MIN_COMPACT_BYTES)
    }

    /// Rewrites the file from the current state. Writes a temporary file and renames it, so that a
    /// crash leaves one complete version.
    fn compact(&mut self) -> io::Result<()> {
        let mut temp_path = self.path.clone().into_os_string();
        temp_path.push(".compact");
        let lines = self.state.lines();
        let mut file = File::create(&temp_path)?;
        file.write_all(lines.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temp_path, &self.path)?;

        // Set the flag in case the directory sync fails, because `self.file` would then still refer
        // to the replaced file.
        self.needs_compaction = true;
        fs::sync_name(&self.path)?;

        // The old handle refers to the replaced file.
        self.file = file;
        self.needs_compaction = false;
        self.size_bytes = u64::try_from(lines.len()).unwrap_or(MAX_FILE_BYTES);
        Ok(())
    }
}

impl SavedState {
    /// Serializes the whole state as snapshot lines.
    fn lines(&self) -> String {
        let mut records = PendingRecords {
            clock: Some(self.clock),
            event_clock: Some(self.event_clock),
            query_clock: Some(self.query_clock),
            ..PendingRecords::default()
        };
        for (name, address) in &self.alive {
            records.addresses.insert(name.clone(), Some(*address));
        }
        for (name, member) in &self.members {
            records.members.insert(name.clone(), Some(member.clone()));
        }
        records.lines()
    }

    /// Applies the lines of a file in order. A clock whose new value is malformed keeps its time.
    fn replay(&mut self, content: &[u8], rejoin_after_leave: bool) {
        for line in content.split(|byte| *byte == b'\n') {
            let Ok(line) = std::str::from_utf8(line) else {
                continue;
            };
            if line == "leave" {
                // A node that left on purpose must not rejoin its former peers on restart. It keeps
                // the member clock, because its next join must be newer than this leave.
                if !rejoin_after_leave {
                    *self = Self { clock: self.clock, ..Self::default() };
                }
                continue;
            }
            let Some((kind, value)) = line.split_once(": ") else {
                continue;
            };
            match kind {
                "alive" => self.read_alive(value),
                "not-alive" => {
                    self.alive.remove(value);
                }
                "member" => self.read_member(value),
                "clock" => self.clock = value.parse().unwrap_or(self.clock),
                "event-clock" => self.event_clock = value.parse().unwrap_or(self.event_clock),
                "query-clock" => self.query_clock = value.parse().unwrap_or(self.query_clock),
                // Skip other records, such as the `coordinate` lines of older serf versions.
                _ => {}
            }
        }
    }

    /// Applies the `NAME ADDRESS` of an `alive` line, unless it is malformed.
    fn read_alive(&mut self, value: &str) {
        // Split at the last space, because a name may contain spaces.
        if let Some((name, address)) = value.rsplit_once(' ')
            && let Ok(address) = address.parse()
        {
            self.alive.insert(name.into(), address);
        }
    }

    /// Applies the `[NAME, MEMBER]` of a `member` line, unless it is malformed.
    fn read_member(&mut self, value: &str) {
        let Ok((name, saved)) = serde_json::from_str::<(String, Option<SavedMember>)>(value) else {
            return;
        };
        if let Some(member) = saved {
            self.members.insert(name, member);
        } else {
            self.members.remove(&name);
            self.alive.remove(name.as_str());
        }
    }
}

impl PendingRecords {
    /// Serializes the records as snapshot lines.
    fn lines(&self) -> String {
        let mut lines = Vec::new();
        for (name, member) in &self.members {
            if let Ok(json) = serde_json::to_string(&(name, member)) {
                lines.push(format!("member: {json}\n"));
            }
        }
        for (name, address) in &self.addresses {
            match address {
                Some(address) => lines.push(format!("alive: {name} {address}\n")),
                None => lines.push(format!("not-alive: {name}\n")),
            }
        }

        if let Some(time) = self.clock {
            lines.push(format!("clock: {time}\n"));
        }
        if let Some(time) = self.event_clock {
            lines.push(format!("event-clock: {time}\n"));
        }
        if let Some(time) = self.query_clock {
            lines.push(format!("query-clock: {time}\n"));
        }

        // `leave` comes last, because on replay it clears everything before it.
        if self.leave {
            lines.push("leave\n".to_owned());
        }
        lines.concat()
    }
}

impl Snapshot {
    /// Queues the full state of a member, or its removal. Like [`Snapshot::record`], this never
    /// blocks.
    pub(crate) fn save_member(&self, name: &str, member: Option<SavedMember>) {
        self.pending.lock().members.insert(name.to_owned(), member);
        self.wakeup.notify_one();
    }

    /// Queues one record without blocking. It reaches the disk within half a second.
    pub(crate) fn record(&self, record: SnapshotRecord) {
        let mut pending = self.pending.lock();
        match record {
            // A name with a line break could inject arbitrary records.
            SnapshotRecord::Alive(name, _) | SnapshotRecord::NotAlive(name)
                if name.contains(['\n', '\r']) =>
            {
                return;
            }
            SnapshotRecord::Alive(name, address) => {
                pending.addresses.insert(name, Some(address));
            }
            SnapshotRecord::NotAlive(name) => {
                pending.addresses.insert(name, None);
            }
            SnapshotRecord::Clock(time) => pending.clock = Some(time),
            SnapshotRecord::EventClock(time) => pending.event_clock = Some(time),
            SnapshotRecord::QueryClock(time) => pending.query_clock = Some(time),
            SnapshotRecord::Leave => pending.leave = true,
        }
        drop(pending);
        self.wakeup.notify_one();
    }

    /// Writes queued records until `stopping` is cancelled, then flushes once more.
    pub(crate) async fn run_writer(
        self: Arc<Self>,
        mut snapshot_file: SnapshotFile,
        stopping: CancellationToken,
    ) {
        let mut failure_log = FailureLog::default();
        loop {
            let is_last_write = tokio::select! {
                () = stopping.cancelled() => true,
                () = self.wakeup.notified() => false,
            };

            let pending = std::mem::take(&mut *self.pending.lock());
            // The write syncs to disk, so the file moves to a blocking thread and back.
            let write = move || {
                let result = snapshot_file.append(&pending);
                (result, snapshot_file)
            };
            let Ok((result, returned_file)) = spawn_blocking(write).await else {
                return; // The runtime is shutting down.
            };

            let path = returned_file.path.display();
            match result {
                Ok(()) => {
                    failure_log.succeeded(|| tracing::info!("writing the snapshot {path} again"));
                }
                Err(error) => failure_log.failed(|| {
                    tracing::error!("cannot write the snapshot {path}: {error}");
                }),
            }

            if is_last_write {
                return;
            }
            snapshot_file = returned_file;
            // Wait between writes, so that a burst of records shares one sync.
            tokio::select! {
                () = stopping.cancelled() => {}
                () = tokio::time::sleep(WRITE_INTERVAL) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    // The two values of `rejoin_after_leave`.
    const REJOIN: bool = true;
    const NO_REJOIN: bool = false;

    struct TempDir(PathBuf);

    impl TempDir {
        fn new(name: &str) -> Self {
            let name = format!("herald-snapshot-{}-{name}", std::process::id());
            let path = std::env::temp_dir().join(name);
            fs::create_dir_all(&path).unwrap();
            Self(path)
        }

        fn file(&self) -> PathBuf {
            self.0.join("local.snapshot")
        }

        /// Creates the directory with a snapshot file that contains `content`.
        fn with_content(name: &str, content: &str) -> Self {
            let directory = Self::new(name);
            fs::write(directory.file(), content).unwrap();
            directory
        }

        fn saved_state(&self, rejoin_after_leave: bool) -> SavedState {
            let snapshot_file = SnapshotFile::open(&self.file(), rejoin_after_leave);
            snapshot_file.unwrap().saved_state()
        }
    }

    impl Drop for TempDir {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn address(address: &str) -> SocketAddr {
        address.parse().unwrap()
    }

    fn sample_records() -> PendingRecords {
        PendingRecords {
            addresses: [("a".into(), Some(address("10.0.0.1:8301"))), ("b".into(), None)].into(),
            members: BTreeMap::new(),
            clock: Some(5),
            event_clock: Some(6),
            query_clock: Some(7),
            leave: false,
        }
    }

    #[test]
    fn reads_snapshot_written_by_serf() {
        // Besides valid records, the file has unknown lines, malformed values and a torn last line.
        let directory = TempDir::with_content(
            "serf",
            "alive: a 10.0.0.1:7946\nclock: 3\nalive: b c 10.0.0.2:7946\nevent-clock: 4\n\
             alive: d [::1]:7946\nnot-alive: a\ncoordinate: {\"Vec\":[0]}\n# comment\n\
             query-clock: 5\nalive: e nowhere\nclock: x\n\nalive: torn 10.0.0.3:79",
        );
        let saved_state = directory.saved_state(NO_REJOIN);

        let alive = [("b c", "10.0.0.2:7946"), ("d", "[::1]:7946")];
        assert_eq!(
            saved_state,
            SavedState {
                alive: alive.map(|(name, text)| (name.into(), address(text))).into(),
                clock: 3,
                event_clock: 4,
                query_clock: 5,
                ..SavedState::default()
            }
        );
    }

    #[test]
    fn torn_line_does_not_corrupt_the_next() {
        let directory =
            TempDir::with_content("torn", "alive: z 10.0.0.9:1\nalive: torn 10.0.0.3:79");
        let mut snapshot_file = SnapshotFile::open(&directory.file(), NO_REJOIN).unwrap();
        snapshot_file.append(&sample_records()).unwrap();

        let names = Vec::from_iter(directory.saved_state(NO_REJOIN).alive);
        let expected = [("a", "10.0.0.1:8301"), ("z", "10.0.0.9:1")];
        assert_eq!(names, expected.map(|(name, text)| (name.into(), address(text))));
    }

    #[test]
    fn write_after_a_failed_append_restores_the_file() {
        let directory = TempDir::new("failed");
        let mut snapshot_file = SnapshotFile::open(&directory.file(), NO_REJOIN).unwrap();
        // Swap in a read-only handle to make the append fail. Then write a partial line through the
        // original handle, as an interrupted write would.
        let read_only = File::open(directory.file()).unwrap();
        let mut writable = std::mem::replace(&mut snapshot_file.file, read_only);
        snapshot_file.append(&sample_records()).unwrap_err();
        writable.write_all(b"alive: a 10.0").unwrap();
        snapshot_file.file = writable;

        let next = PendingRecords { clock: Some(9), ..PendingRecords::default() };
        snapshot_file.append(&next).unwrap();

        // The file has the member `a` from the failed append, and the clock from the next one.
        let saved_state = directory.saved_state(NO_REJOIN);
        assert_eq!((saved_state.alive.len(), saved_state.clock), (1, 9));
    }

    #[test]
    fn leave_clears_state_unless_rejoin_is_set() {
        let content = "alive: a 10.0.0.1:7946\nclock: 3\nleave\nevent-clock: 4\n";
        let directory = TempDir::with_content("leave", content);
        let cleared = directory.saved_state(NO_REJOIN);
        assert_eq!(cleared.alive, [].into());
        assert_eq!((cleared.clock, cleared.event_clock), (3, 4));

        let retained = directory.saved_state(REJOIN);
        assert_eq!(retained.alive.len(), 1);
        assert_eq!((retained.clock, retained.event_clock), (3, 4));
    }

    #[test]
    fn compaction_preserves_state() {
        let directory = TempDir::new("compact");
        let mut snapshot_file = SnapshotFile::open(&directory.file(), NO_REJOIN).unwrap();
        let mut longest = 0;
        for clock in 0..1_000 {
            // Records of removed members make the file grow without adding to the state.
            let removed = (0..20).map(|number| (format!("x{number:030}").into(), None));
            let mut pending = sample_records();
            pending.addresses.extend(removed);
            pending.clock = Some(clock);
            snapshot_file.append(&pending).unwrap();
            longest = longest.max(fs::metadata(directory.file()).unwrap().len());
        }

        // The margin of 2,000 bytes allows for one batch of records.
        assert!(longest <= MIN_COMPACT_BYTES + 2_000, "{longest}");
        let state = snapshot_file.state.clone();
        assert_eq!(state.clock, 999);
        drop(snapshot_file);
        assert_eq!(SnapshotFile::open(&directory.file(), NO_REJOIN).unwrap().state, state);
    }

    #[tokio::test]
    async fn pending_records_are_flushed_on_shutdown() {
        let directory = TempDir::new("stop");
        let snapshot_file = SnapshotFile::open(&directory.file(), NO_REJOIN).unwrap();
        let snapshot = Arc::new(Snapshot::default());
        snapshot.record(SnapshotRecord::Alive("a".into(), address("10.0.0.1:8301")));
        // This record is dropped, because its name would inject a `leave` line.
        snapshot.record(SnapshotRecord::Alive("evil\nleave".into(), address("10.0.0.2:8301")));
        snapshot.record(SnapshotRecord::Clock(9));

        let stopping = CancellationToken::new();
        stopping.cancel();
        snapshot.run_writer(snapshot_file, stopping).await;

        let saved_state = directory.saved_state(NO_REJOIN);
        assert_eq!(saved_state.alive, [("a".into(), address("10.0.0.1:8301"))].into());
        assert_eq!(saved_state.clock, 9);
    }
}
