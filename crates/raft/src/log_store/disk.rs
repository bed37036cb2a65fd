//! Stores the log in a redb file: writes transactions, and verifies the file on open.
//!
//! Transactions are atomic, so a crash cannot leave a partly written entry at the end of the log.
//! Anything that does not read back as written is therefore reported as corruption, and nothing is
//! silently dropped.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use parking_lot::RwLock;
use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase, ReadableTable, Table, TableDefinition,
};

use crate::types::{Entry, LogId};

use super::committed::{CommitFile, verify_commit};
use super::dir_lock::{DirLock, LOG_FILE};
use super::error::{
    OpenError, catch_panic, classify, corrupt_error, io_error, open_io_error, with_path,
};
use super::metadata::{LogMetadata, MetadataUpdate};
use super::record::{
    FORMAT, add_checksum, decode, decode_entry, encode, encode_entry, verify_checksum,
};
use super::status::is_resource_exhausted;
use super::view::{DiskView, ENTRIES};
use super::window::Window;

/// The table of metadata values. Its name is part of the on-disk format.
const METADATA: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
const FORMAT_KEY: &str = "format";

/// Size of redb's page cache. It can be small, because the recent entries that followers still need
/// are cached in [`Window`], the in-memory state of the log, and old ones are rarely read.
const MAX_CACHE_BYTES: usize = 16 << 20;

/// A file below this size is not worth shrinking.
const MIN_SHRINK_BYTES: u64 = 8 << 20;

/// One change to the file. Changes must be applied in order.
#[derive(Debug)]
pub(super) enum LogChange {
    /// Appends entries.
    Append(Vec<Entry>),
    /// Removes the entries from this index onwards.
    Truncate(u64),
    /// Updates a metadata value.
    Metadata(MetadataUpdate),
}

/// The open log file. After [`Disk::close`], every operation fails.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) path: PathBuf,
    open: RwLock<Option<OpenDatabase>>,
    /// A separate file that holds the commit index until a transaction records it in the log file.
    /// A power failure may lose its content.
    pub(super) commit_file: CommitFile,
}

/// The database and the directory lock. Field order matters: the database must be dropped first.
#[derive(Debug)]
struct OpenDatabase {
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
    pub(super) fn open(
        dir_lock: DirLock,
        max_recent_bytes: usize,
    ) -> Result<(Self, Window), OpenError> {
        let DirLock { directory, lock } = dir_lock;
        let directory = directory.as_path();
        let path = directory.join(LOG_FILE);
        let commit_file = CommitFile::open(directory);
        let (commit_file, stored_commit) =
            commit_file.map_err(|source| open_io_error(&path, source))?;
        let read = || {
            let database = open_file(directory, &path)?;
            let window = scan(&database, &path, max_recent_bytes, stored_commit)?;
            Ok((database, window))
        };
        // redb may panic on a file that another program has modified.
        let opened = catch_unwind(AssertUnwindSafe(read));
        let (database, window) = opened.unwrap_or_else(|panic| {
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(corrupt_error(&path, message.unwrap_or("it cannot be read")))
        })?;
        let open = RwLock::new(Some(OpenDatabase {
            database: Some(database),
            _lock: lock,
        }));
        let disk = Self {
            path,
            open,
            commit_file,
        };
        Ok((disk, window))
    }

    /// Applies `changes` in order and removes up to `max_removals` purged entries (those before
    /// index `keep_from`), in one transaction that is durable on return. Returns whether more
    /// purged entries remain to be removed.
    ///
    /// # Errors
    /// The disk is full or failed. Whether the changes are durable is unknown until the file is
    /// reopened, and no write succeeds before then.
    pub(super) fn write(
        &self,
        changes: &[LogChange],
        keep_from: u64,
        max_removals: usize,
    ) -> io::Result<bool> {
        self.with_database(|database| {
            catch_panic(|| write_transaction(database, changes, keep_from, max_removals))
        })
    }

    /// Returns the space of removed entries to the file system, unless the file is small anyway.
    /// This moves the remaining entries, and readers of the file wait meanwhile.
    ///
    /// # Errors
    /// The disk is full or failed. No write succeeds until the file is reopened.
    pub(super) fn shrink(&self) -> io::Result<()> {
        if fs::metadata(&self.path).is_ok_and(|it| it.len() < MIN_SHRINK_BYTES) {
            return Ok(());
        }
        let open = &mut *self.open.write();
        let database = open.as_mut().and_then(|open| open.database.as_mut());
        let database = database.ok_or_else(closed_error)?;
        catch_panic(|| match database.compact() {
            // A follower is reading old entries. The next purge leads to another attempt.
            Ok(_) | Err(redb::CompactionError::TransactionInProgress) => Ok(()),
            Err(error) => Err(error.into()),
        })
    }

    /// Returns a consistent, read-only view of the file.
    ///
    /// # Errors
    /// The file is closed or has failed.
    pub(super) fn view(&self) -> io::Result<DiskView> {
        let transaction = self.with_database(|database| database.begin_read().map_err(io_error))?;
        let path = self.path.clone();
        Ok(DiskView { transaction, path })
    }

    /// Runs `work` on the database, unless it is closed.
    fn with_database<T>(&self, work: impl FnOnce(&Database) -> io::Result<T>) -> io::Result<T> {
        let open = self.open.read();
        let database = open.as_ref().and_then(|open| open.database.as_ref());
        work(database.ok_or_else(closed_error)?).map_err(|error| with_path(&self.path, &error))
    }

    /// Reopens the file after a failed write. Everything that was durable is still there, and the
    /// failed write is there either completely or not at all.
    ///
    /// # Errors
    /// The file cannot be opened. Two kinds of error are temporary:
    /// [`ResourceBusy`](io::ErrorKind::ResourceBusy) while a [`DiskView`] of the file exists, and a
    /// full disk while there is no space to repair the file.
    pub(super) fn reopen(&self) -> io::Result<()> {
        let failed_database = self.replace_database(None)?;
        // Reopening repairs the file. Do that outside the lock, so that readers of older entries do
        // not wait.
        let reopened = catch_panic(|| {
            drop(failed_database);
            // After a failed sync, the page cache may hold data that is not on the disk.
            let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            posix_fadvise(File::open(&self.path)?, 0, 0, advice).map_err(io::Error::from)?;
            Ok(database_builder().open(&self.path))
        });
        match reopened? {
            Ok(database) => self.replace_database(Some(database)).map(drop),
            Err(redb::DatabaseError::DatabaseAlreadyOpen) => {
                Err(with_path(&self.path, &io::ErrorKind::ResourceBusy.into()))
            }
            Err(error) => match io_error(error) {
                // Adding the path would lose the OS error code, which the caller uses to decide
                // whether to retry.
                error if is_resource_exhausted(&error) => Err(error),
                error => Err(with_path(&self.path, &error)),
            },
        }
    }

    /// Swaps the open database for `database`, and returns the previous one. Fails if the log is
    /// closed.
    fn replace_database(&self, database: Option<Database>) -> io::Result<Option<Database>> {
        let open = &mut *self.open.write();
        let open = open.as_mut().ok_or_else(closed_error)?;
        Ok(std::mem::replace(&mut open.database, database))
    }

    /// Closes the file and releases its lock, so that [`Disk::open`] can open it again.
    pub(super) fn close(&self) {
        *self.open.write() = None;
    }
}

fn closed_error() -> io::Error {
    io::Error::other("the log is closed")
}

fn database_builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(MAX_CACHE_BYTES);
    builder
}

/// Opens the database and verifies all its pages. A new one is created under a temporary name and
/// renamed once complete.
fn open_file(directory: &Path, path: &Path) -> Result<Database, OpenError> {
    let open_error = |source| open_io_error(path, source);
    let mut builder = database_builder();
    if path.try_exists().map_err(open_error)? {
        builder.set_check_integrity_on_open(true);
        return builder.open(path).map_err(|error| classify(path, error));
    }
    // A crash during creation must not leave a file that would look corrupt.
    let temporary_path = directory.join("log.redb.new");
    match fs::remove_file(&temporary_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(open_error(error)),
        _ => {}
    }
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(&temporary_path).map_err(open_error)?;
    let database = builder.create(&temporary_path);
    let database = database.map_err(|error| classify(path, error))?;
    initialize(&database)
        .map_err(io_error)
        .map_err(open_error)?;
    fs::rename(&temporary_path, path).map_err(open_error)?;
    // The rename is durable only once the directory is synced.
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    synced.map_err(open_error)?;
    Ok(database)
}

/// Creates the tables and records the format of a new file.
fn initialize(database: &Database) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(ENTRIES)?;
    let format = add_checksum(FORMAT_KEY.as_bytes(), encode(&FORMAT));
    transaction
        .open_table(METADATA)?
        .insert(FORMAT_KEY, &*format)?;
    Ok(transaction.commit()?)
}

/// Reads and verifies the whole log, and returns its in-memory state. `committed` is the commit
/// index from the commit file, if any.
fn scan(
    database: &Database,
    path: &Path,
    max_recent_bytes: usize,
    committed: Option<LogId>,
) -> Result<Window, OpenError> {
    let transaction = database.begin_read();
    let transaction = transaction.map_err(|error| classify(path, error))?;
    let metadata = scan_metadata(&transaction, path)?;
    let mut window = Window::new(metadata, Some(max_recent_bytes));
    let entries = transaction.open_table(ENTRIES);
    let entries = entries.map_err(|error| classify(path, error))?;
    // Purged entries may still be in the file, since they are removed gradually.
    let rows = entries.range(window.first..);
    // The id of the entry at the index of `committed`, once the scan reaches it.
    let mut id_at_commit_index = None;
    for row in rows.map_err(|error| classify(path, error))? {
        let (index, value) = row.map_err(|error| classify(path, error))?;
        let index = index.value();
        let entry = decode_entry(index, value.value())
            .map_err(|error| corrupt_error(path, &format!("entry {index}: {error}")))?;
        if committed.is_some_and(|committed| committed.index == index) {
            id_at_commit_index = Some(entry.log_id);
        }
        let appended = window.append(entry);
        appended.map_err(|error| corrupt_error(path, &format!("entry {index}: {error}")))?;
        // Everything read from disk is durable, so the window may evict it from memory to stay
        // within `max_recent_bytes`.
        window.set_durable(u64::MAX);
    }
    // The commit file is only a hint, so use it only as far as the log confirms it.
    let confirmed =
        committed.and_then(|committed| verify_commit(committed, id_at_commit_index, window.last));
    window.metadata.committed = window.metadata.committed.max(confirmed);
    Ok(window)
}

fn scan_metadata(transaction: &ReadTransaction, path: &Path) -> Result<LogMetadata, OpenError> {
    let table = transaction.open_table(METADATA);
    let table = table.map_err(|error| classify(path, error))?;
    let mut metadata = LogMetadata::default();
    let mut format = None;
    let rows = table.iter().map_err(|error| classify(path, error))?;
    for row in rows {
        let (name, value) = row.map_err(|error| classify(path, error))?;
        let name = name.value();
        let corrupt_value = |error| corrupt_error(path, &format!("{name}: {error}"));
        let body = verify_checksum(name.as_bytes(), value.value()).map_err(corrupt_value)?;
        if name == FORMAT_KEY {
            format = Some(decode(body).map_err(corrupt_value)?);
        } else {
            metadata.read(name, body).map_err(corrupt_value)?;
        }
    }
    let path = path.to_owned();
    match format {
        Some(FORMAT) => Ok(metadata),
        // A newer format means a downgrade, not corruption, and has a different remedy.
        Some(found) if found > FORMAT => Err(OpenError::NewerFormat { path, found }),
        Some(found) => Err(corrupt_error(&path, &format!("its format is {found}"))),
        None => Err(corrupt_error(&path, "it has no format version")),
    }
}

/// Does the work of `Disk::write`. Returns whether purged entries remain to be removed.
fn write_transaction(
    database: &Database,
    changes: &[LogChange],
    keep_from: u64,
    max_removals: usize,
) -> Result<bool, redb::Error> {
    // Immediate durability is the default: one fsync, at the commit.
    let transaction = database.begin_write()?;
    // The table borrows the transaction, so it must be dropped before the commit.
    let purged_remain = {
        let mut entries = transaction.open_table(ENTRIES)?;
        for change in changes {
            match change {
                LogChange::Append(appended) => {
                    for entry in appended {
                        let value = encode_entry(entry).map_err(io::Error::other)?;
                        entries.insert(entry.log_id.index, value.as_slice())?;
                    }
                }
                LogChange::Truncate(from) => entries.retain_in(*from.., |_, _| false)?,
                LogChange::Metadata(_) => {}
            }
        }
        remove_purged(&mut entries, keep_from, max_removals)?
    };
    let mut updates = changes.iter().filter_map(|change| match change {
        LogChange::Metadata(update) => Some(update),
        LogChange::Append(_) | LogChange::Truncate(_) => None,
    });
    // Most transactions contain only entries, and each opened table adds to the cost of the commit.
    if let Some(first) = updates.next() {
        let mut table = transaction.open_table(METADATA)?;
        for update in std::iter::once(first).chain(updates) {
            let (name, body) = update.encode();
            let value = add_checksum(name.as_bytes(), body);
            table.insert(name, value.as_slice())?;
        }
    }
    transaction.commit()?;
    Ok(purged_remain)
}

/// Removes a limited number of the entries before `keep_from`, so that a large purge does not delay
/// queued writes. Returns whether more remain.
fn remove_purged(
    entries: &mut Table<'_, u64, &[u8]>,
    keep_from: u64,
    max_removals: usize,
) -> Result<bool, redb::Error> {
    let first = entries.first()?;
    let first = first.map(|(index, _)| index.value());
    if first.is_none_or(|first| first >= keep_from) {
        return Ok(false);
    }
    let purged = entries.range(..keep_from)?;
    let purged = purged.map(|row| row.map(|(index, _)| index.value()));
    // The index of the first purged entry that stays for now, if there are more than
    // `max_removals`.
    let first_remaining = { purged }.nth(max_removals).transpose()?;
    entries.retain_in(..first_remaining.unwrap_or(keep_from), |_, _| false)?;
    Ok(first_remaining.is_some())
}
