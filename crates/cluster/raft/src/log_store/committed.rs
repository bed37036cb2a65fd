//! Stores the commit index in a file next to the log.
//!
//! The log's segments record the commit index only a few times a second, whereas this commit file
//! is written immediately. The commit file is never synced, but it survives a crash of the process.
//! The restarted server then applies everything that it had acknowledged, and its applied index
//! never decreases. After a power failure the commit file may be outdated or torn, so it is only a
//! hint that is verified against the log.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use herald_runtime::fs::{self, File};
use herald_store::stored::{Decoder, Encoder};

use crate::codec::{add_checksum, decode_log_id, encode_log_id, verify_checksum};
use crate::types::LogId;

/// The name of the file. The checksum covers this name as well as the content.
const FILE_NAME: &str = "committed";
/// The size of the content without its checksum. The content is padded with zeros to this size, so
/// that each write completely replaces the previous one.
const BODY_BYTES: usize = 60;
/// The size of the file: the content and its 4-byte checksum.
const FILE_BYTES: usize = BODY_BYTES + 4;

/// The open commit index file.
#[derive(Debug)]
pub(super) struct CommitFile(File);

impl CommitFile {
    /// Returns whether `directory` has the file.
    pub(super) fn exists_in(directory: &Path) -> io::Result<bool> {
        fs::exists(directory.join(FILE_NAME))
    }

    /// Opens or creates the file in `directory`. Also returns the id of the last committed entry,
    /// or `None` if the file is new or corrupt.
    ///
    /// # Errors
    /// The file cannot be opened or read.
    pub(super) fn open(directory: &Path) -> io::Result<(Self, Option<LogId>)> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.mode(0o600).open(directory.join(FILE_NAME))?;

        let mut buffer = [0; FILE_BYTES];
        let length = file.read_at(&mut buffer, 0)?;
        let content = buffer.get(..length).unwrap_or_default();
        // The file is never synced, so a torn write is expected. It counts as no stored commit
        // index.
        let body = verify_checksum(FILE_NAME.as_bytes(), content).ok();
        let committed = body.and_then(|body| decode_log_id(&mut Decoder::new(body, 0)).ok());
        Ok((Self(file), committed))
    }

    /// Records that the log is committed up to `committed`. A failure is not fatal, since the
    /// segments record the same index shortly afterwards.
    pub(super) fn write(&self, committed: &LogId) {
        let mut out = Encoder::with_capacity(FILE_BYTES);
        encode_log_id(committed, &mut out);
        let mut body = out.into_bytes();
        body.resize(BODY_BYTES, 0);
        let content = add_checksum(FILE_NAME.as_bytes(), body);
        if let Err(error) = self.0.write_all_at(&content, 0) {
            tracing::debug!("cannot write the commit index: {error}");
        }
    }
}

/// Returns the last entry that can safely be treated as committed, given `stored` from the commit
/// file. `last` is the log's last entry, and `found` is the log's entry at the index of `stored`,
/// if any.
///
/// The stored index may be beyond the end of the log, if the last entries were committed but not
/// yet durable on this server. In that case the whole log is committed if the same leader wrote the
/// stored entry and the last entry, since a leader's entries are contiguous.
pub(super) fn verify_commit(
    stored: LogId,
    found: Option<LogId>,
    last: Option<LogId>,
) -> Option<LogId> {
    let last = last?;
    if stored.index <= last.index {
        return found.filter(|found| *found == stored);
    }
    (stored.leader_id == last.leader_id).then_some(last)
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;
    use crate::log_store::tests::TempDir;
    use crate::types::ServerId;
    use crate::types::Types;

    fn create_directory() -> TempDir {
        let directory = TempDir::new();
        std::fs::create_dir_all(&directory.0).unwrap();
        directory
    }

    /// Returns the id of the log entry with this term and index.
    fn at(term: u64, index: u64) -> LogId {
        log_id::<Types>(term, ServerId(1), index)
    }

    #[test]
    fn returns_the_last_written_commit_index() {
        let directory = create_directory();
        let (committed, stored) = CommitFile::open(&directory.0).unwrap();
        assert_eq!(stored, None);
        committed.write(&at(1, 7));
        committed.write(&at(2, 9));
        drop(committed);
        assert_eq!(CommitFile::open(&directory.0).unwrap().1, Some(at(2, 9)));
    }

    #[test]
    fn corrupt_file_is_ignored() {
        let directory = create_directory();
        let (committed, _) = CommitFile::open(&directory.0).unwrap();
        committed.write(&at(1, 7));
        let path = directory.0.join(FILE_NAME);
        let whole = std::fs::read(&path).unwrap();

        // Truncate the file at each offset, then flip a bit at that offset instead.
        for cut in 0..whole.len() {
            std::fs::write(&path, &whole[..cut]).unwrap();
            assert_eq!(CommitFile::open(&directory.0).unwrap().1, None);
            let mut flipped = whole.clone();
            flipped[cut] ^= 1;
            std::fs::write(&path, flipped).unwrap();
            assert_eq!(CommitFile::open(&directory.0).unwrap().1, None);
        }
    }

    #[test]
    fn commit_index_must_be_confirmed_by_the_log() {
        // The log has the stored entry.
        let stored = at(2, 7);
        let last = Some(at(2, 9));
        assert_eq!(verify_commit(stored, Some(at(2, 7)), last), Some(stored));
        // The log has a different entry at that index, which was about to be overwritten.
        assert_eq!(verify_commit(stored, Some(at(1, 7)), last), None);
        assert_eq!(verify_commit(stored, None, last), None);
        // The stored index is beyond the end of the log. The whole log counts as committed only if
        // the same leader wrote its last entry.
        assert_eq!(verify_commit(at(2, 12), None, last), last);
        assert_eq!(verify_commit(at(3, 12), None, last), None);
        assert_eq!(verify_commit(stored, None, None), None);
    }
}
