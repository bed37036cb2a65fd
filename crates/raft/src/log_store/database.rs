//! Stores the log in a redb file, as releases before the segments did. A log stays in this form
//! for as long as its server may go back to such a release.
//!
//! Transactions are atomic, so a crash cannot leave a partly written entry at the end of the log.
//! Anything that does not read back as written is therefore reported as corruption, and nothing is
//! silently dropped.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use parking_lot::RwLock;
use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase, ReadableTable, Table, TableDefinition,
};

use crate::types::LogId;

use super::dir_lock::LOG_FILE;
use super::error::{
    OpenError, catch_panic, classify, corrupt_error, io_error, open_io_error, with_path,
};
use super::metadata::{LogChange, LogMetadata};
use super::record::{
    FORMAT, add_checksum, decode, decode_entry, encode, encode_entry, verify_checksum,
};
use super::status::is_resource_exhausted;
use super::view::{DatabaseView, ENTRIES};
use super::window::Window;

/// The table of metadata values. Its name is part of the on-disk format.
const METADATA: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
const FORMAT_KEY: &str = "format";

/// Size of redb's page cache. It can be small, because the recent entries that followers still need
/// are cached in [`Window`], the in-memory state of the log, and old ones are rarely read.
const MAX_CACHE_BYTES: usize = 16 << 20;

/// A file below this size is not worth shrinking.
const MIN_SHRINK_BYTES: u64 = 8 << 20;

/// The open log file.
#[derive(Debug)]
pub(super) struct LogDatabase {
    path: PathBuf,
    /// `None` between attempts to reopen it.
    database: RwLock<Option<Database>>,
}

impl LogDatabase {
    /// Opens or creates `log.redb` in `directory` and reads all of it, verifying every checksum and
    /// that the indexes are contiguous. `visit` receives the ID of each entry.
    ///
    /// # Errors
    /// [`OpenError`].
    pub(super) fn open(
        directory: &Path,
        max_recent_bytes: usize,
        visit: &mut dyn FnMut(LogId),
    ) -> Result<(Self, Window), OpenError> {
        let path = directory.join(LOG_FILE);
        let read = || {
            let database = open_file(directory, &path)?;
            let window = scan(&database, &path, max_recent_bytes, visit)?;
            Ok((database, window))
        };
        // redb may panic on a file that another program has modified.
        let opened = catch_unwind(AssertUnwindSafe(read));
        let (database, window) = opened.unwrap_or_else(|panic| {
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
            Err(corrupt_error(&path, message.unwrap_or("it cannot be read")))
        })?;
        Ok((
            Self {
                path,
                database: RwLock::new(Some(database)),
            },
            window,
        ))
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
        let mut database = self.database.write();
        let database = database.as_mut().ok_or_else(closed_error)?;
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
    pub(super) fn view(&self) -> io::Result<DatabaseView> {
        let transaction = self.with_database(|database| database.begin_read().map_err(io_error))?;
        let path = self.path.clone();
        Ok(DatabaseView { transaction, path })
    }

    /// Runs `work` on the database, unless it is closed.
    fn with_database<T>(&self, work: impl FnOnce(&Database) -> io::Result<T>) -> io::Result<T> {
        let database = self.database.read();
        work(database.as_ref().ok_or_else(closed_error)?)
            .map_err(|error| with_path(&self.path, &error))
    }

    /// Reopens the file after a failed write. Everything that was durable is still there, and the
    /// failed write is there either completely or not at all.
    ///
    /// # Errors
    /// The file cannot be opened. Two kinds of error are temporary:
    /// [`ResourceBusy`](io::ErrorKind::ResourceBusy) while a [`DatabaseView`] of the file exists, and a
    /// full disk while there is no space to repair the file.
    pub(super) fn reopen(&self) -> io::Result<()> {
        let failed_database = self.database.write().take();
        // Reopening repairs the file. Do that outside the lock, so that readers of older entries do
        // not wait.
        let reopened = catch_panic(|| {
            drop(failed_database);
            // After a failed sync, the page cache may hold data that is not on the disk.
            #[cfg(target_os = "linux")]
            nix::fcntl::posix_fadvise(
                File::open(&self.path)?,
                0,
                0,
                nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED,
            )
            .map_err(io::Error::from)?;
            Ok(database_builder().open(&self.path))
        });
        match reopened? {
            Ok(database) => {
                *self.database.write() = Some(database);
                Ok(())
            }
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
}

pub(super) fn closed_error() -> io::Error {
    io::Error::other("the log is closed")
}

fn database_builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(MAX_CACHE_BYTES);
    builder
}

/// Opens the database and verifies all its pages. Creates it if there is none.
fn open_file(directory: &Path, path: &Path) -> Result<Database, OpenError> {
    let open_error = |source| open_io_error(path, source);
    let mut builder = database_builder();
    if path.try_exists().map_err(open_error)? {
        builder.set_check_integrity_on_open(true);
        return builder.open(path).map_err(|error| classify(path, error));
    }
    let created = Replacement::new(directory, FORMAT).and_then(Replacement::install);
    created.map_err(open_error)
}

/// An empty database under a temporary name, so that a crash during its creation does not leave a
/// log that would look corrupt.
pub(super) struct Replacement {
    database: Database,
    path: PathBuf,
    directory: File,
}

impl Replacement {
    /// Creates a database with the given format in `directory`.
    pub(super) fn new(directory: &Path, format: u16) -> io::Result<Self> {
        let path = directory.join("log.redb.new");
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(&path)?;
        let database = database_builder().create(&path).map_err(io_error)?;
        initialize(&database, format).map_err(io_error)?;
        Ok(Self {
            database,
            path,
            directory: File::open(directory)?,
        })
    }

    /// Makes this database `log.redb`, atomically and durably.
    pub(super) fn install(self) -> io::Result<Database> {
        fs::rename(&self.path, self.path.with_file_name(LOG_FILE))?;
        self.directory.sync_all()?;
        Ok(self.database)
    }
}

/// Creates the tables and records the format of a new file.
fn initialize(database: &Database, format: u16) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(ENTRIES)?;
    let format = add_checksum(FORMAT_KEY.as_bytes(), encode(&format));
    transaction
        .open_table(METADATA)?
        .insert(FORMAT_KEY, &*format)?;
    Ok(transaction.commit()?)
}

/// Reads and verifies the whole log, and returns its in-memory state.
fn scan(
    database: &Database,
    path: &Path,
    max_recent_bytes: usize,
    visit: &mut dyn FnMut(LogId),
) -> Result<Window, OpenError> {
    let transaction = database.begin_read();
    let transaction = transaction.map_err(|error| classify(path, error))?;
    let metadata = scan_metadata(&transaction, path)?;
    let mut window = Window::new(metadata, Some(max_recent_bytes));
    let entries = transaction.open_table(ENTRIES);
    let entries = entries.map_err(|error| classify(path, error))?;
    // Purged entries may still be in the file, since they are removed gradually.
    let rows = entries.range(window.first..);
    for row in rows.map_err(|error| classify(path, error))? {
        let (index, value) = row.map_err(|error| classify(path, error))?;
        let index = index.value();
        let entry = decode_entry(index, value.value())
            .map_err(|error| corrupt_error(path, &format!("entry {index}: {error}")))?;
        visit(entry.log_id);
        let appended = window.append(entry);
        appended.map_err(|error| corrupt_error(path, &format!("entry {index}: {error}")))?;
        // Everything read from disk is durable, so the window may evict it from memory to stay
        // within `max_recent_bytes`.
        window.set_durable(u64::MAX);
    }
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

/// Does the work of `LogDatabase::write`. Returns whether purged entries remain to be removed.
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
