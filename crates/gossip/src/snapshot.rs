//! Persists the members and the Lamport clocks across restarts.
//!
//! The file has one text record per line in serf's snapshot format, so the file of a replaced agent
//! remains usable: `alive: NAME ADDRESS`, `not-alive: NAME`, `clock: N`, `event-clock: N`,
//! `query-clock: N`, `leave`. The WAN pool adds `member: [NAME, MEMBER]` in JSON, with `null` for a
//! removed member. Unknown lines and a line torn by a crash are ignored. Records are appended and
//! reach the disk within half a second. A file that has grown too large is compacted into a new
//! file that replaces it.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::serf::{LamportTime, Memory, SavedMember, SavedState};
use super::swim::Name;

/// A file is never compacted below this size.
const COMPACT_OCTETS_MIN: u64 = 128 * 1_024;

/// Bytes allowed per member before the file is compacted.
const COMPACT_OCTETS_EACH: u64 = 256;

/// Maximum file size at startup. This program never writes a larger file.
const READ_OCTETS_MAX: u64 = 256 * 1_024 * 1_024;

/// Interval between writes, and so the most that a crash can lose.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// Buffers records until [`Snapshot::write`] persists them.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// Records that have not been written yet.
    pending: Mutex<PendingRecords>,
    woken: Notify,
}

/// The latest record per member and clock, so the size is bounded by the members regardless of
/// churn.
#[derive(Debug, Default)]
struct PendingRecords {
    members: HashMap<Name, Option<SocketAddr>>,
    saved: HashMap<String, Option<SavedMember>>,
    clocks: Clocks,
    leave: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Clocks {
    member: Option<LamportTime>,
    event: Option<LamportTime>,
    query: Option<LamportTime>,
}

/// The open snapshot file and the state it contains.
#[derive(Debug)]
pub(crate) struct Store {
    path: PathBuf,
    file: File,
    octets: u64,
    known: SavedState,
    rejoin_after_leave: bool,
}

impl Store {
    /// Opens or creates the file at `path` and replays it. A `leave` record clears the state unless
    /// `rejoin_after_leave` is set.
    ///
    /// # Errors
    /// It cannot be read or written, or is longer than 256 MiB.
    pub(crate) fn open(path: &Path, rejoin_after_leave: bool) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let mut options = OpenOptions::new();
        let mut file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        if file.metadata()?.len() > READ_OCTETS_MAX {
            let text = format!("snapshot is longer than {READ_OCTETS_MAX} octets");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let mut content = Vec::new();
        (&file).take(READ_OCTETS_MAX).read_to_end(&mut content)?;
        // Drop a last line torn by a crash, so that the next record starts on a new line.
        let whole = content.iter().rposition(|octet| *octet == b'\n');
        content.truncate(whole.map_or(0, |end| end + 1));
        let octets = u64::try_from(content.len()).unwrap_or(READ_OCTETS_MAX);
        file.set_len(octets)?;
        file.seek(SeekFrom::End(0))?;
        let mut known = SavedState::default();
        known.replay(&content, rejoin_after_leave);
        Ok(Self {
            path: path.to_owned(),
            file,
            octets,
            known,
            rejoin_after_leave,
        })
    }

    /// Returns the persisted state.
    pub(crate) fn remembered(&self) -> SavedState {
        self.known.clone()
    }

    /// Appends and syncs the pending records, then compacts the file if it has grown too large.
    fn append(&mut self, pending: &PendingRecords) -> io::Result<()> {
        let lines = pending.lines();
        self.known.replay(lines.as_bytes(), self.rejoin_after_leave);
        self.file.write_all(lines.as_bytes())?;
        self.file.sync_data()?;
        self.octets += u64::try_from(lines.len()).unwrap_or(READ_OCTETS_MAX);
        // A line with tags is about four times as long.
        let members = self.known.alive.len() + 4 * self.known.members.len();
        let members = u64::try_from(members).unwrap_or(u64::MAX);
        if self.octets > COMPACT_OCTETS_MIN.max(members.saturating_mul(COMPACT_OCTETS_EACH)) {
            self.compact()?;
        }
        Ok(())
    }

    /// Rewrites the file from the current state. Writes a temporary file and renames it, so that a
    /// crash leaves one complete version.
    fn compact(&mut self) -> io::Result<()> {
        let mut beside = self.path.clone().into_os_string();
        beside.push(".compact");
        let beside = PathBuf::from(beside);
        let lines = self.known.lines();
        let mut file = File::create(&beside)?;
        file.write_all(lines.as_bytes())?;
        file.sync_all()?;
        fs::rename(&beside, &self.path)?;
        if let Some(directory) = self.path.parent() {
            File::open(directory)?.sync_all()?;
        }
        self.file = file;
        self.octets = u64::try_from(lines.len()).unwrap_or(READ_OCTETS_MAX);
        Ok(())
    }
}

impl SavedState {
    /// Serializes the whole state as snapshot lines.
    fn lines(&self) -> String {
        let members = self.alive.iter().map(|(name, at)| (name, Some(*at)));
        let clocks = [self.clock, self.event_clock, self.query_clock];
        let saved = self.members.iter().map(|(name, it)| (name, Some(it)));
        saved_lines(saved) + &lines(members, clocks.map(Some))
    }

    /// Applies the lines of a file.
    fn replay(&mut self, content: &[u8], rejoin_after_leave: bool) {
        for line in content.split(|octet| *octet == b'\n') {
            let Ok(line) = std::str::from_utf8(line) else {
                continue;
            };
            if line == "leave" {
                if !rejoin_after_leave {
                    *self = Self::default();
                }
                continue;
            }
            let Some((what, value)) = line.split_once(": ") else {
                continue;
            };
            match what {
                "alive" => self.read_alive(value),
                "not-alive" => drop(self.alive.remove(value)),
                "member" => match serde_json::from_str::<(String, Option<SavedMember>)>(value) {
                    Ok((name, Some(member))) => drop(self.members.insert(name, member)),
                    Ok((name, None)) => {
                        self.members.remove(&name);
                        self.alive.remove(name.as_str());
                    }
                    Err(_) => {}
                },
                "clock" => self.clock = value.parse().unwrap_or(self.clock),
                "event-clock" => self.event_clock = value.parse().unwrap_or(self.event_clock),
                "query-clock" => self.query_clock = value.parse().unwrap_or(self.query_clock),
                _ => {}
            }
        }
    }

    fn read_alive(&mut self, value: &str) {
        // Split at the last space, because a name may contain spaces.
        let Some((name, address)) = value.rsplit_once(' ') else {
            return;
        };
        if let Ok(address) = address.parse() {
            self.alive.insert(name.into(), address);
        }
    }
}

impl PendingRecords {
    fn lines(&self) -> String {
        let members = self.members.iter().map(|(name, at)| (name, *at));
        let clocks = [self.clocks.member, self.clocks.event, self.clocks.query];
        let saved = self.saved.iter().map(|(name, it)| (name, it.as_ref()));
        saved_lines(saved) + &lines(members, clocks) + if self.leave { "leave\n" } else { "" }
    }
}

/// Formats a line for each member and for each clock that is set.
fn lines<'a>(
    members: impl Iterator<Item = (&'a Name, Option<SocketAddr>)>,
    times: [Option<LamportTime>; 3],
) -> String {
    let members = members.map(|(name, address)| match address {
        Some(address) => format!("alive: {name} {address}\n"),
        None => format!("not-alive: {name}\n"),
    });
    let clocks = std::iter::zip(["clock", "event-clock", "query-clock"], times);
    let clocks = clocks.filter_map(|(clock, time)| Some(format!("{clock}: {}\n", time?)));
    members.chain(clocks).collect()
}

fn saved_lines<'a>(members: impl Iterator<Item = (&'a String, Option<&'a SavedMember>)>) -> String {
    let records = members.filter_map(|member| serde_json::to_string(&member).ok());
    records
        .map(|record| ["member: ", &record, "\n"].concat())
        .collect()
}

impl Snapshot {
    /// Queues the full state of a member, or its removal. Like [`Snapshot::remember`], this never
    /// blocks.
    pub(crate) fn save(&self, name: &str, member: Option<SavedMember>) {
        self.lock().saved.insert(name.to_owned(), member);
        self.woken.notify_one();
    }

    /// Queues one record without blocking. It reaches the disk within half a second.
    pub(crate) fn remember(&self, memory: Memory) {
        let mut pending = self.lock();
        match memory {
            // A name with a line break could inject arbitrary records.
            Memory::Alive(name, _) | Memory::NotAlive(name) if name.contains(['\n', '\r']) => {
                return;
            }
            Memory::Alive(name, address) => drop(pending.members.insert(name, Some(address))),
            Memory::NotAlive(name) => drop(pending.members.insert(name, None)),
            Memory::Clock(time) => pending.clocks.member = Some(time),
            Memory::EventClock(time) => pending.clocks.event = Some(time),
            Memory::QueryClock(time) => pending.clocks.query = Some(time),
            Memory::Leave => pending.leave = true,
        }
        drop(pending);
        self.woken.notify_one();
    }

    /// Writes queued records until `stopping` is cancelled, then flushes once more.
    pub(crate) async fn write(self: Arc<Self>, mut store: Store, stopping: CancellationToken) {
        let mut failing = false;
        loop {
            let stop = tokio::select! {
                () = stopping.cancelled() => true,
                () = self.woken.notified() => false,
            };
            let pending = std::mem::take(&mut *self.lock());
            let write = move || (store.append(&pending), store);
            let Ok((written, open)) = tokio::task::spawn_blocking(write).await else {
                return; // The runtime is shutting down.
            };
            match written {
                Ok(()) => failing = false,
                // Log only the first of consecutive failures, as on a full disk.
                Err(error) if !failing => {
                    failing = true;
                    let path = open.path.display();
                    tracing::error!("cannot write the snapshot {path}: {error}");
                }
                Err(_) => {}
            }
            if stop {
                return;
            }
            store = open;
            // Wait between writes, so that a burst of records shares one sync.
            tokio::select! {
                () = stopping.cancelled() => {}
                () = tokio::time::sleep(WRITE_INTERVAL) => {}
            }
        }
    }

    /// Locks the pending records, ignoring poisoning.
    fn lock(&self) -> MutexGuard<'_, PendingRecords> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let name = format!("herald-snapshot-{}-{name}", std::process::id());
            let path = std::env::temp_dir().join(name);
            fs::create_dir_all(&path).unwrap();
            Self(path)
        }
        fn file(&self) -> PathBuf {
            self.0.join("local.snapshot")
        }
        fn with(name: &str, content: &str) -> Self {
            let directory = Self::new(name);
            fs::write(directory.file(), content).unwrap();
            directory
        }
        fn remembered(&self, rejoin_after_leave: bool) -> SavedState {
            let store = Store::open(&self.file(), rejoin_after_leave);
            store.unwrap().remembered()
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn at(address: &str) -> SocketAddr {
        address.parse().unwrap()
    }

    fn all() -> PendingRecords {
        PendingRecords {
            members: [("a".into(), Some(at("10.0.0.1:8301"))), ("b".into(), None)].into(),
            saved: HashMap::new(),
            clocks: Clocks {
                member: Some(5),
                event: Some(6),
                query: Some(7),
            },
            leave: false,
        }
    }

    #[test]
    fn what_serf_agents_write_is_read() {
        let directory = Directory::with(
            "serf",
            "alive: a 10.0.0.1:7946\nclock: 3\nalive: b c 10.0.0.2:7946\nevent-clock: 4\n\
             alive: d [::1]:7946\nnot-alive: a\ncoordinate: {\"Vec\":[0]}\n# comment\n\
             query-clock: 5\nalive: e nowhere\nclock: x\n\nalive: torn 10.0.0.3:79",
        );
        let remembered = directory.remembered(false);
        let alive = [("b c", "10.0.0.2:7946"), ("d", "[::1]:7946")];
        assert_eq!(
            remembered,
            SavedState {
                alive: alive
                    .map(|(name, address)| (name.into(), at(address)))
                    .into(),
                clock: 3,
                event_clock: 4,
                query_clock: 5,
                ..SavedState::default()
            }
        );
    }

    #[test]
    fn a_torn_line_does_not_spoil_the_next_one() {
        let directory = Directory::with("torn", "alive: z 10.0.0.9:1\nalive: torn 10.0.0.3:79");
        let mut store = Store::open(&directory.file(), false).unwrap();
        store.append(&all()).unwrap();
        let names = Vec::from_iter(directory.remembered(false).alive);
        let expected = [("a", "10.0.0.1:8301"), ("z", "10.0.0.9:1")];
        assert_eq!(
            names,
            expected.map(|(name, address)| (name.into(), at(address)))
        );
    }

    #[test]
    fn a_leave_clears_unless_it_is_to_be_rejoined() {
        let content = "alive: a 10.0.0.1:7946\nclock: 3\nleave\nevent-clock: 4\n";
        let directory = Directory::with("leave", content);
        let cleared = directory.remembered(false);
        assert_eq!(cleared.alive, [].into());
        assert_eq!((cleared.clock, cleared.event_clock), (0, 4));
        let kept = directory.remembered(true);
        assert_eq!(kept.alive.len(), 1);
        assert_eq!((kept.clock, kept.event_clock), (3, 4));
    }

    #[test]
    fn a_long_file_is_written_anew_and_says_the_same() {
        let directory = Directory::new("compact");
        let mut store = Store::open(&directory.file(), false).unwrap();
        let mut longest = 0;
        for clock in 0..1_000 {
            let many = |of| (0..20).map(move |n| (format!("{of}{n:030}").into(), None));
            let mut pending = all();
            pending.members.extend(many('x'));
            pending.clocks.member = Some(clock);
            store.append(&pending).unwrap();
            longest = longest.max(fs::metadata(directory.file()).unwrap().len());
        }
        assert!(longest <= COMPACT_OCTETS_MIN + 2_000, "{longest}");
        let known = store.known.clone();
        assert_eq!(known.clock, 999);
        drop(store);
        assert_eq!(Store::open(&directory.file(), false).unwrap().known, known);
    }

    #[tokio::test]
    async fn what_was_told_before_the_end_is_in_the_file() {
        let directory = Directory::new("stop");
        let store = Store::open(&directory.file(), false).unwrap();
        let snapshot = Arc::new(Snapshot::default());
        snapshot.remember(Memory::Alive("a".into(), at("10.0.0.1:8301")));
        snapshot.remember(Memory::Alive("evil\nleave".into(), at("10.0.0.2:8301")));
        snapshot.remember(Memory::Clock(9));
        let stopping = CancellationToken::new();
        stopping.cancel();
        snapshot.write(store, stopping).await;
        let remembered = directory.remembered(false);
        assert_eq!(remembered.alive, [("a".into(), at("10.0.0.1:8301"))].into());
        assert_eq!(remembered.clock, 9);
    }
}
