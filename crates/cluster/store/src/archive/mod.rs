//! Backup archives: a gzipped tar file with `meta.json`, `state.bin` and `SHA256SUMS`, as Consul's
//! tools expect it. `state.bin` is a snapshot in the format of [`snapshot`].
//!
//! Everything here blocks. [`spawn`] runs such work beside the threads that serve queries.
//!
//! # Invariants
//!
//! - Writing an archive never holds the encoded state in memory, although tar needs the state's
//!   size before its bytes.
//! - [`read`] checks the framing and the checksums before it returns anything, and bounds the memory
//!   that an archive can expand to.

use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Write};

use data_encoding::HEXLOWER;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use ring::digest::{Context, Digest, SHA256, digest};
use serde::{Deserialize, Serialize};

use herald_runtime::clock;
use herald_runtime::simulation;

use crate::snapshot::{self, SnapshotError};
use crate::{LATEST_KIND, State};

const META: &str = "meta.json";
const STATE: &str = "state.bin";
const SUMS: &str = "SHA256SUMS";
/// Maximum size of the files other than the state.
const MAX_SMALL_FILE_BYTES: u64 = 1 << 20;
/// The unit in which tar stores files.
const TAR_BLOCK_BYTES: u64 = 512;
const BUFFER_BYTES: usize = 64 << 10;
/// The permissions of the files in an archive: only their owner may read and write them.
const FILE_MODE: u32 = 0o600;
/// The `nice` value of the thread that [`spawn`] starts. A higher value means a lower priority.
#[cfg(target_os = "linux")]
const THREAD_NICENESS: i32 = 10;
/// The size of the largest state that can be restored.
pub const MAX_STATE_BYTES: u64 = 4 << 30;

/// Checks that an archive which is passed on in pieces is complete, without storing it.
#[derive(Debug)]
pub struct CompletenessCheck(flate2::write::GzDecoder<io::Sink>);

impl Default for CompletenessCheck {
    fn default() -> Self {
        Self(flate2::write::GzDecoder::new(io::sink()))
    }
}

impl CompletenessCheck {
    /// Takes the next piece.
    ///
    /// # Errors
    /// The bytes are not those of a gzip stream.
    pub fn update(&mut self, piece: &[u8]) -> io::Result<()> {
        self.0.write_all(piece)
    }

    /// Ends the check.
    ///
    /// # Errors
    /// The length and the checksum that end a gzip stream (RFC 1952 §2.3) are missing or wrong.
    pub fn finish(self) -> io::Result<()> {
        self.0.finish().map(drop)
    }
}

/// The content of `meta.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Meta {
    /// `TERM-INDEX-TIME`, with the time in Unix milliseconds.
    #[serde(rename = "ID")]
    pub id: String,
    /// The size of the state, in bytes.
    pub size: u64,
    /// The index of the last change.
    pub index: u64,
    /// The Raft term in which the archive was saved.
    pub term: u64,
    /// The version of this file's layout; always 1.
    pub version: u64,
    /// The release of herald that saved the archive. Empty in an archive of Consul.
    pub release: String,
    /// The data format of the cluster.
    pub format: u16,
}

/// An archive whose checksums are correct.
#[derive(Debug)]
pub struct Contents {
    /// What the archive says about itself.
    pub meta: Meta,
    /// The encoded state.
    pub state: Vec<u8>,
}

/// An archive is unusable. The messages start as Consul's do.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The input is not gzip.
    #[error("failed to decompress snapshot: {0}")]
    NotGzip(&'static str),
    /// The input ends early or is damaged, or cannot be read.
    #[error("failed to read snapshot file: {}", describe(.0))]
    Read(#[from] io::Error),
    /// A file is missing, or differs from its checksum. The fields are the problem and the name of
    /// the file.
    #[error("failed to read snapshot file: failed checking integrity of snapshot: {0} for {1:?}")]
    Integrity(&'static str, &'static str),
    /// The archive has another file, or one file twice.
    #[error("failed to read snapshot file: unexpected file {0:?} in snapshot")]
    UnexpectedFile(String),
    /// A file is too large. The fields are its name, its size and the limit, in bytes.
    #[error("failed to read snapshot file: {0:?} has {1} bytes, but the limit is {2}")]
    TooLarge(&'static str, u64, u64),
    /// The state is not herald's.
    #[error("this snapshot was not saved by herald")]
    Foreign,
    /// A later release saved the archive. The fields are the archive's format and that release.
    #[error(
        "this snapshot has format {0} and needs herald {1} or later; this release reads formats up to {LATEST_KIND}"
    )]
    Newer(u16, String),
    /// A record of the state is invalid.
    #[error(transparent)]
    State(#[from] SnapshotError),
}

fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => "unexpected EOF".to_owned(),
        _ => error.to_string(),
    }
}

/// Writes an archive of `state`, which was read in the Raft term `term`.
///
/// # Errors
/// Any error of `out`.
pub fn write(state: &State, term: u64, out: impl Write) -> io::Result<Meta> {
    let state = state.for_backup();
    // The size and the checksum come from a first pass. Encoding twice is cheaper than holding the
    // result, and equal states encode to equal bytes.
    let mut measure = Measure { size: 0, checksum: Context::new(&SHA256) };
    snapshot::write(&state, &mut measure)?;
    let Measure { size, checksum } = measure;

    let index = state.latest_index().0;
    let meta = Meta {
        id: format!("{term}-{index}-{}", clock::timestamp().0),
        size,
        index,
        term,
        version: 1,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        format: state.cluster.format_kind(),
    };
    let meta_json = serde_json::to_vec(&meta)?;
    let meta_line = checksum_line(META, &digest(&SHA256, &meta_json));
    let state_line = checksum_line(STATE, &checksum.finish());
    let sums = format!("{meta_line}\n{state_line}\n");

    let mut builder = Builder::new(out);
    builder.add(META, &meta_json)?;
    builder.add_with(STATE, size, |mut out| snapshot::write(&state, &mut out))?;
    builder.add(SUMS, sums.as_bytes())?;
    builder.finish()?;
    Ok(meta)
}

/// Returns the line of `SHA256SUMS` for a file, without the line break.
fn checksum_line(name: &str, checksum: &Digest) -> String {
    format!("{}  {name}", HEXLOWER.encode(checksum.as_ref()))
}

/// Reads an archive to its end, and verifies its checksums.
///
/// # Errors
/// [`ArchiveError`], also if the state has more than `max_state_bytes`.
pub fn read(input: impl Read, max_state_bytes: u64) -> Result<Contents, ArchiveError> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
    match input.fill_buf()? {
        [] => return Err(ArchiveError::NotGzip("EOF")),
        // This is gzip's magic number (RFC 1952 §2.3.1). The first read may return only one byte.
        [0x1f] | [0x1f, 0x8b, ..] => {}
        _ => return Err(ArchiveError::NotGzip("gzip: invalid header")),
    }

    // Limit the whole stream, because the `tar` crate reads file names into memory however long
    // they are. The margin covers the two small files, the headers and the padding.
    let max_bytes = max_state_bytes.saturating_add(4 * MAX_SMALL_FILE_BYTES);
    let mut tar = tar::Archive::new(GzDecoder::new(input).take(max_bytes));
    let files = read_files(&mut tar, max_state_bytes)?;

    // Read on to the end, so that the decoder verifies gzip's own checksum, which follows tar's
    // padding.
    let mut rest = tar.into_inner();
    io::copy(&mut rest, &mut io::sink())?;
    let mut after_gzip = rest.into_inner().into_inner();
    if !after_gzip.fill_buf()?.is_empty() {
        return Err(io::Error::other("there are bytes after the end of the archive").into());
    }

    let meta_json = files.meta.ok_or(ArchiveError::Integrity("file missing", META))?;
    let state = files.state.ok_or(ArchiveError::Integrity("file missing", STATE))?;
    let sums = files.sums.ok_or(ArchiveError::Integrity("file missing", SUMS))?;
    verify_checksum(META, &meta_json, &sums)?;
    verify_checksum(STATE, &state, &sums)?;

    let meta = serde_json::from_slice(&meta_json).map_err(io::Error::other)?;
    Ok(Contents { meta, state })
}

/// The content of each file of an archive, or `None` if the file is missing.
#[derive(Default)]
struct Files {
    meta: Option<Vec<u8>>,
    state: Option<Vec<u8>>,
    sums: Option<Vec<u8>>,
}

/// Reads the files of an archive into memory. Rejects unknown, repeated and oversized files.
fn read_files(
    tar: &mut tar::Archive<impl Read>,
    max_state_bytes: u64,
) -> Result<Files, ArchiveError> {
    let mut files = Files::default();
    for entry in tar.entries()?.raw(true) {
        let mut entry = entry?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let (name, content) = match path.as_str() {
            META => (META, &mut files.meta),
            STATE => (STATE, &mut files.state),
            SUMS => (SUMS, &mut files.sums),
            _ => return Err(ArchiveError::UnexpectedFile(path)),
        };
        if content.is_some() {
            return Err(ArchiveError::UnexpectedFile(path));
        }

        let limit = if name == STATE { max_state_bytes } else { MAX_SMALL_FILE_BYTES };
        if entry.size() > limit {
            return Err(ArchiveError::TooLarge(name, entry.size(), limit));
        }
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;
        *content = Some(bytes);
    }
    Ok(files)
}

/// Checks that `sums`, the content of `SHA256SUMS`, has the checksum of `content` under `name`.
fn verify_checksum(name: &'static str, content: &[u8], sums: &[u8]) -> Result<(), ArchiveError> {
    let expected = checksum_line(name, &digest(&SHA256, content));
    if String::from_utf8_lossy(sums).lines().any(|line| line == expected) {
        return Ok(());
    }
    Err(ArchiveError::Integrity("hash check failed", name))
}

/// Checks that an archive is complete and matches gzip's checksum, without holding it in memory.
///
/// # Errors
/// The archive is incomplete or damaged, or cannot be read.
pub fn verify_compression(input: impl Read) -> io::Result<()> {
    let mut decoder = GzDecoder::new(BufReader::with_capacity(BUFFER_BYTES, input));
    io::copy(&mut decoder, &mut io::sink()).map(drop)
}

impl Contents {
    /// Decodes and checks every record.
    ///
    /// # Errors
    /// The state is not herald's, is from a later release, or is inconsistent.
    pub fn decode(&self) -> Result<State, ArchiveError> {
        if self.meta.format > LATEST_KIND {
            return Err(ArchiveError::Newer(self.meta.format, self.meta.release.clone()));
        }
        snapshot::read(&mut &*self.state).map_err(|error| match error {
            SnapshotError::NotASnapshot => ArchiveError::Foreign,
            error => error.into(),
        })
    }
}

/// Writes a gzipped tar file, whose files only their owner may read.
pub struct Builder<W: Write>(tar::Builder<GzEncoder<BufWriter<W>>>);

impl<W: Write> Builder<W> {
    /// Starts an archive in `out`, which need not be buffered.
    pub fn new(out: W) -> Self {
        let out = BufWriter::with_capacity(BUFFER_BYTES, out);
        Self(tar::Builder::new(GzEncoder::new(out, Compression::fast())))
    }

    /// Adds a file.
    ///
    /// # Errors
    /// Any error of the output.
    pub fn add(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        self.add_with(name, content.len() as u64, |out| out.write_all(content))
    }

    /// Adds a file of `size` bytes, which `fill` writes. The header and the padding are written
    /// here, because the `tar` crate can only copy content from a reader.
    fn add_with(
        &mut self,
        name: &str,
        size: u64,
        fill: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut header = tar::Header::new_ustar();
        header.set_path(name)?;
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(size);
        header.set_mode(FILE_MODE);
        header.set_mtime(clock::since_epoch().as_secs());
        header.set_cksum();

        let out = self.0.get_mut();
        out.write_all(header.as_bytes())?;
        fill(out)?;
        let padding = size.next_multiple_of(TAR_BLOCK_BYTES) - size;
        io::copy(&mut io::repeat(0).take(padding), out).map(drop)
    }

    /// Ends the archive and flushes the output.
    ///
    /// # Errors
    /// Any error of the output.
    pub fn finish(self) -> io::Result<()> {
        let compressor = self.0.into_inner()?;
        let mut out = compressor.finish()?;
        out.flush()
    }
}

/// Counts and hashes what is written to it.
struct Measure {
    /// The number of bytes.
    size: u64,
    checksum: Context,
}

impl Write for Measure {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.size += bytes.len() as u64;
        self.checksum.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts `work` on a new thread with a low priority, so that it delays neither DNS nor Raft. The
/// work goes on if the returned future is dropped. On a simulated machine, the work is done before
/// this returns, so it must not wait for a task there.
///
/// # Errors
/// The thread cannot be created. The future fails if `work` panics.
pub fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<impl Future<Output = io::Result<T>>> {
    let (sender, result) = tokio::sync::oneshot::channel();
    // A pooled thread would keep the low priority for later work, because only root can raise a
    // priority again.
    let thread =
        std::thread::Builder::new().name("herald-archive".to_owned()).spawn(move || {
            // On Linux, `nice` affects only this thread. Elsewhere it would affect the whole process.
            #[cfg(target_os = "linux")]
            let _ = rustix::process::nice(THREAD_NICENESS);
            drop(sender.send(work()));
        })?;
    // In a simulation, nothing may run beside the machine's one thread.
    if simulation::is_active() {
        drop(thread.join());
    }
    Ok(async { result.await.map_err(io::Error::other) })
}

#[cfg(test)]
mod tests;
