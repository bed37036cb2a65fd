//! Stores the log in a redb file: writes transactions, and verifies the file on open.
//!
//! Transactions are atomic, so a torn tail cannot occur. Anything that does not read back as
//! written is therefore reported as corruption, and nothing is silently dropped.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase, ReadableTable, Table, TableDefinition,
};

use crate::types::{Entry, LogId};

use super::claim::{Claim, FILE};
use super::committed::{CommitFile, confirmed};
use super::condition::is_exhausted;
use super::error::{OpenError, classify, damaged, guarded, io_error, named, refused};
use super::facts::{Fact, Facts};
use super::record::{FORMAT, decode, decode_entry, encode, encode_entry, seal, unseal};
use super::view::{ENTRIES, View};
use super::window::Window;

const FACTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
const FORMAT_KEY: &str = "format";

/// Size of redb's page cache. Entries that followers still need are in [`Window`], and old ones are
/// rarely read.
const CACHE_OCTETS_MAX: usize = 16 << 20;

/// One change to the file. Changes must be applied in order.
#[derive(Debug)]
pub(super) enum Change {
    /// Appends entries.
    Append(Vec<Entry>),
    /// Removes the entries from this index onwards.
    Truncate(u64),
    /// Updates a metadata value.
    Fact(Fact),
}

/// The open log file. After [`Disk::close`], every operation fails.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) path: PathBuf,
    open: RwLock<Option<Open>>,
    /// Holds the commit index until a transaction records it. A power failure may lose it.
    pub(super) committed: CommitFile,
}

/// The database and the directory lock. Field order matters: the database must be dropped first.
#[derive(Debug)]
struct Open {
    /// `None` between attempts to reopen it.
    database: Option<Database>,
    _lock: File,
}

impl Disk {
    /// Opens or creates `log.redb` in the locked directory and reads all of it, verifying every
    /// checksum and that the indexes are contiguous.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(super) fn open(claim: Claim, recent_max: usize) -> Result<(Self, Window), OpenError> {
        let Claim { directory, lock } = claim;
        let directory = directory.as_path();
        let path = directory.join(FILE);
        let committed = CommitFile::open(directory);
        let (committed, told) = committed.map_err(|source| refused(&path, source))?;
        let read = || {
            let database = open_file(directory, &path)?;
            let window = scan(&database, &path, recent_max, told)?;
            Ok((database, window))
        };
        // redb may panic on a file that another program has modified.
        let opened = catch_unwind(AssertUnwindSafe(read));
        let (database, window) = opened.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(damaged(&path, text.unwrap_or("it cannot be read")))
        })?;
        let open = RwLock::new(Some(Open {
            database: Some(database),
            _lock: lock,
        }));
        let disk = Self {
            path,
            open,
            committed,
        };
        Ok((disk, window))
    }

    /// Applies `changes` in order and removes a limited number of the entries before `keep_from`,
    /// in one transaction that is durable on return. Returns whether more entries remain to be
    /// removed.
    ///
    /// # Errors
    /// The disk is full or failed. Whether the changes are durable is unknown until the file is
    /// reopened, and no write succeeds before then.
    pub(super) fn write(
        &self,
        changes: &[Change],
        keep_from: u64,
        remove_max: usize,
    ) -> io::Result<bool> {
        self.with(|database| guarded(|| write(database, changes, keep_from, remove_max)))
    }

    /// Returns a read snapshot of the file.
    ///
    /// # Errors
    /// The file is closed or has failed.
    pub(super) fn view(&self) -> io::Result<View> {
        let transaction = self.with(|database| database.begin_read().map_err(io_error))?;
        let path = self.path.clone();
        Ok(View { transaction, path })
    }

    /// Runs `work` on the database, unless it is closed.
    fn with<T>(&self, work: impl FnOnce(&Database) -> io::Result<T>) -> io::Result<T> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let database = open.as_ref().and_then(|open| open.database.as_ref());
        work(database.ok_or_else(closed)?).map_err(|error| named(&self.path, &error))
    }

    /// Reopens the file after a failed write. Everything that was durable is still there, and the
    /// failed write is there either completely or not at all.
    ///
    /// # Errors
    /// The file cannot be opened, or not yet. The kind is
    /// [`ResourceBusy`](io::ErrorKind::ResourceBusy) while a [`View`] of it exists, and that of a
    /// full disk while there is no space for recovery.
    pub(super) fn reopen(&self) -> io::Result<()> {
        let failed = self.exchange(None)?;
        // Repair outside the lock, so that readers of older entries do not wait.
        let reopened = guarded(|| {
            drop(failed);
            // After a failed sync, the page cache may hold data that is not on the disk.
            let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            posix_fadvise(File::open(&self.path)?, 0, 0, advice).map_err(io::Error::from)?;
            Ok(settings().open(&self.path))
        });
        match reopened? {
            Ok(database) => self.exchange(Some(database)).map(drop),
            Err(redb::DatabaseError::DatabaseAlreadyOpen) => {
                Err(named(&self.path, &io::ErrorKind::ResourceBusy.into()))
            }
            Err(error) => match io_error(error) {
                // Adding the path would lose the OS error code, which tells the caller to retry.
                error if is_exhausted(&error) => Err(error),
                error => Err(named(&self.path, &error)),
            },
        }
    }

    fn exchange(&self, database: Option<Database>) -> io::Result<Option<Database>> {
        let open = &mut *self.open.write().unwrap_or_else(PoisonError::into_inner);
        let open = open.as_mut().ok_or_else(closed)?;
        Ok(std::mem::replace(&mut open.database, database))
    }

    /// Closes the file and releases its lock, so that it can be reopened.
    pub(super) fn close(&self) {
        let open = &mut *self.open.write().unwrap_or_else(PoisonError::into_inner);
        *open = None;
    }
}

fn closed() -> io::Error {
    io::Error::other("the log is closed")
}

fn settings() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_OCTETS_MAX);
    builder
}

/// Opens the database and verifies all its pages. A new one is created under a temporary name and
/// renamed once complete.
fn open_file(directory: &Path, path: &Path) -> Result<Database, OpenError> {
    let io = |source| refused(path, source);
    let mut builder = settings();
    if path.try_exists().map_err(io)? {
        builder.set_check_integrity_on_open(true);
        return builder.open(path).map_err(|error| classify(path, error));
    }
    let unfinished = directory.join("log.redb.new");
    match fs::remove_file(&unfinished) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
        _ => {}
    }
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(&unfinished).map_err(io)?;
    let database = builder.create(&unfinished);
    let database = database.map_err(|error| classify(path, error))?;
    found(&database).map_err(io_error).map_err(io)?;
    fs::rename(&unfinished, path).map_err(io)?;
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    synced.map_err(io)?;
    Ok(database)
}

/// Creates the tables and records the format of a new file.
fn found(database: &Database) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(ENTRIES)?;
    let format = seal(FORMAT_KEY.as_bytes(), encode(&FORMAT));
    transaction
        .open_table(FACTS)?
        .insert(FORMAT_KEY, &*format)?;
    Ok(transaction.commit()?)
}

/// Reads and verifies the whole log.
fn scan(
    database: &Database,
    path: &Path,
    recent_max: usize,
    committed: Option<LogId>,
) -> Result<Window, OpenError> {
    let transaction = database
        .begin_read()
        .map_err(|error| classify(path, error))?;
    let facts = scan_facts(&transaction, path)?;
    let mut window = Window::new(facts, Some(recent_max));
    let entries = transaction.open_table(ENTRIES);
    let entries = entries.map_err(|error| classify(path, error))?;
    let rows = entries.range(window.first..);
    let mut found = None;
    for row in rows.map_err(|error| classify(path, error))? {
        let (index, value) = row.map_err(|error| classify(path, error))?;
        let index = index.value();
        let entry = decode_entry(index, value.value())
            .map_err(|error| damaged(path, &format!("entry {index}: {error}")))?;
        if committed.is_some_and(|committed| committed.index == index) {
            found = Some(entry.log_id);
        }
        let appended = window.append(entry);
        appended.map_err(|error| damaged(path, &format!("entry {index}: {error}")))?;
        // Everything read from disk is durable, so the window may evict it to stay within its
        // limit.
        window.set_durable(u64::MAX);
    }
    let confirmed = committed.and_then(|committed| confirmed(committed, found, window.last));
    window.facts.committed = window.facts.committed.max(confirmed);
    Ok(window)
}

fn scan_facts(transaction: &ReadTransaction, path: &Path) -> Result<Facts, OpenError> {
    let table = transaction.open_table(FACTS);
    let table = table.map_err(|error| classify(path, error))?;
    let mut facts = Facts::default();
    let mut format = None;
    let rows = table.iter().map_err(|error| classify(path, error))?;
    for row in rows {
        let (name, value) = row.map_err(|error| classify(path, error))?;
        let name = name.value();
        let bad = |error| damaged(path, &format!("{name}: {error}"));
        let body = unseal(name.as_bytes(), value.value()).map_err(bad)?;
        if name == FORMAT_KEY {
            format = Some(decode(body).map_err(bad)?);
        } else {
            facts.read(name, body).map_err(bad)?;
        }
    }
    let path = path.to_owned();
    match format {
        Some(FORMAT) => Ok(facts),
        Some(found) if found > FORMAT => Err(OpenError::Newer { path, found }),
        Some(found) => Err(damaged(&path, &format!("its format is {found}"))),
        None => Err(damaged(&path, "it has no format version")),
    }
}

fn write(
    database: &Database,
    changes: &[Change],
    keep_from: u64,
    remove_max: usize,
) -> Result<bool, redb::Error> {
    // Immediate durability is the default: one fsync, at the commit.
    let transaction = database.begin_write()?;
    let more = {
        let mut entries = transaction.open_table(ENTRIES)?;
        for change in changes {
            match change {
                Change::Append(appended) => {
                    for entry in appended {
                        let value = encode_entry(entry).map_err(io::Error::other)?;
                        entries.insert(entry.log_id.index, value.as_slice())?;
                    }
                }
                Change::Truncate(from) => {
                    entries.retain_in(*from.., |_, _| false)?;
                }
                Change::Fact(_) => {}
            }
        }
        remove(&mut entries, keep_from, remove_max)?
    };
    let mut facts = changes.iter().filter_map(|change| match change {
        Change::Fact(fact) => Some(fact),
        Change::Append(_) | Change::Truncate(_) => None,
    });
    // Most transactions contain only entries, and each opened table adds to the cost of the commit.
    if let Some(first) = facts.next() {
        let mut table = transaction.open_table(FACTS)?;
        for fact in std::iter::once(first).chain(facts) {
            let (name, body) = fact.encode();
            let value = seal(name.as_bytes(), body);
            table.insert(name, value.as_slice())?;
        }
    }
    transaction.commit()?;
    Ok(more)
}

/// Removes a limited number of the entries before `keep_from`, so that a large purge does not delay
/// queued writes. Returns whether more remain.
fn remove(
    entries: &mut Table<'_, u64, &[u8]>,
    keep_from: u64,
    remove_max: usize,
) -> Result<bool, redb::Error> {
    let first = entries.first()?;
    let first = first.map(|(index, _)| index.value());
    if first.is_none_or(|first| first >= keep_from) {
        return Ok(false);
    }
    let beyond = entries.range(..keep_from)?;
    let beyond = beyond.map(|row| row.map(|(index, _)| index.value()));
    let boundary = { beyond }.nth(remove_max).transpose()?;
    entries.retain_in(..boundary.unwrap_or(keep_from), |_, _| false)?;
    Ok(boundary.is_some())
}
