//! The log in a redb file: what one transaction writes, and what an open finds.
//!
//! A torn tail cannot exist: a transaction is in the file as a whole or not at all. So whatever
//! does not read as it was written is damage, and is told as such; nothing is dropped in silence.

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

/// Memory for pages of the file. What others still need is in [`Window`]; old entries are rare.
const CACHE_OCTETS_MAX: usize = 16 << 20;

/// One change of what the file holds. Order counts.
#[derive(Debug)]
pub(super) enum Change {
    /// Further entries.
    Append(Vec<Entry>),
    /// Entries from this index on go.
    Truncate(u64),
    /// A fact is another.
    Fact(Fact),
}

/// The open file. Once [`Disk::close`]d, everything fails.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) path: PathBuf,
    open: RwLock<Option<Open>>,
    /// Keeps the committed position until a transaction does; a power failure may lose it.
    pub(super) committed: CommitFile,
}

/// The database goes before the lock does.
#[derive(Debug)]
struct Open {
    /// `None` between two attempts to open it again.
    database: Option<Database>,
    _lock: File,
}

impl Disk {
    /// Opens `log.redb` in a directory, or makes it, and reads all of it once: every value is
    /// checked, and every index follows the one before it.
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
        // redb may panic over a file that another program has changed.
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

    /// Writes `changes` in this order, and removes up to `remove_max` of the entries before
    /// `keep_from`, all in one transaction. Once this returns they last. Whether more are to be
    /// removed.
    ///
    /// # Errors
    /// The disk is full, or fails. Whether the changes last is not known until it is opened again;
    /// no further write succeeds before.
    pub(super) fn write(
        &self,
        changes: &[Change],
        keep_from: u64,
        remove_max: usize,
    ) -> io::Result<bool> {
        self.with(|database| guarded(|| write(database, changes, keep_from, remove_max)))
    }

    /// A view of the file as it is now.
    ///
    /// # Errors
    /// It is closed, or has failed.
    pub(super) fn view(&self) -> io::Result<View> {
        let transaction = self.with(|database| database.begin_read().map_err(io_error))?;
        let path = self.path.clone();
        Ok(View { transaction, path })
    }

    /// Runs `work` on the database, unless that is closed.
    fn with<T>(&self, work: impl FnOnce(&Database) -> io::Result<T>) -> io::Result<T> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let database = open.as_ref().and_then(|open| open.database.as_ref());
        work(database.ok_or_else(closed)?).map_err(|error| named(&self.path, &error))
    }

    /// Opens the file again after a write has failed: all that lasted before is there, and what was
    /// to be written is there as a whole or not at all.
    ///
    /// # Errors
    /// It cannot be opened, or not yet: the kind is [`ResourceBusy`](io::ErrorKind::ResourceBusy)
    /// while a [`View`] of it is left, and that of a full disk while there is no room to recover.
    pub(super) fn reopen(&self) -> io::Result<()> {
        let failed = self.exchange(None)?;
        // Repair outside the lock, so that readers of older entries do not wait.
        let reopened = guarded(|| {
            drop(failed);
            // After a failed sync the page cache may have what the disk has not.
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
                // The path would replace the error number, by which the caller knows to retry.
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

    /// Closes the file, so that it can be opened again.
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

/// Opens the database, which checks all its pages; a new one gets its name once it is whole.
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

/// Writes the tables and the format of a new file.
fn found(database: &Database) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(ENTRIES)?;
    let format = seal(FORMAT_KEY.as_bytes(), encode(&FORMAT));
    transaction
        .open_table(FACTS)?
        .insert(FORMAT_KEY, &*format)?;
    Ok(transaction.commit()?)
}

/// Reads and checks all that is there.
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
        None => Err(damaged(&path, "it does not say its format")),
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
    // Most transactions have entries only, and each table that is opened has its part in a commit.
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

/// Removes entries before `keep_from`, in portions: a great purge must not hold up what waits.
/// Whether there are more.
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
