//! The directory in which an agent keeps what the cluster has issued. All I/O here is blocking.
//!
//! | file | on | content |
//! |---|---|---|
//! | `agent.pem` | all agents | the certificate chain and key for RPC |
//! | `https.pem` | all agents | the certificate chain and key for HTTPS |
//! | `https-ca.pem` | agents with `auto_encrypt` | the roots that HTTPS clients need |
//! | `ca.pem` | agents of a closed cluster | the certificates of the trusted CAs, the current one first |
//! | `ca-key.pem` | its servers | the current CA's key |
//!
//! The trust crate adds files of its own.
//!
//! **Invariant**: each file is replaced atomically.

use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown, lchown};
use std::path::{Path, PathBuf};

use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;

use herald_runtime::fs::{self, File};

use crate::authority::{key_pem, read_pem};
use crate::error::PkiError;

/// The user ID of root.
const ROOT_UID: u32 = 0;

/// A directory of issued files. It is created when the first file is written.
#[derive(Clone, Debug)]
pub struct Store {
    directory: PathBuf,
}

impl Store {
    /// Creates a store for `directory`, without touching the disk.
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Returns the path of the directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the path of the CA's certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.directory.join("ca.pem")
    }

    /// Returns the path of the CA's key, which only servers have.
    pub fn ca_key_file(&self) -> PathBuf {
        self.directory.join("ca-key.pem")
    }

    /// Returns the path of the agent's certificate and key.
    pub fn identity_file(&self) -> PathBuf {
        self.directory.join("agent.pem")
    }

    /// Returns the path of the HTTPS certificate and its key.
    pub fn https_file(&self) -> PathBuf {
        self.directory.join("https.pem")
    }

    /// Saves the certificate for HTTPS, and saves the roots that HTTPS clients need to verify it in
    /// `https-ca.pem`.
    ///
    /// # Errors
    /// [`PkiError`].
    pub fn save_https(&self, chain: &str, key: &KeyPair, roots: &str) -> Result<(), PkiError> {
        self.write(&self.directory.join("https-ca.pem"), roots)?;
        self.write(&self.https_file(), format!("{chain}{}", key_pem(key)?))
    }

    /// Saves certificate and key in one file, so that no reader sees only one of them renewed.
    pub(crate) fn save_identity(&self, chain: &str, key: &KeyPair) -> Result<(), PkiError> {
        self.write(&self.identity_file(), format!("{chain}{}", key_pem(key)?))
    }

    /// Reads the CA's certificate.
    ///
    /// # Errors
    /// [`PkiError`], also if the agent is in no closed cluster.
    pub fn ca_certificate(&self) -> Result<CertificateDer<'static>, PkiError> {
        read_pem("certificate", &self.ca_file())
    }

    /// Replaces the file at `path` atomically, unless it has that content already.
    ///
    /// # Errors
    /// [`PkiError::Write`]. No temporary file is left.
    pub fn write(&self, path: &Path, content: impl AsRef<[u8]>) -> Result<(), PkiError> {
        let content = content.as_ref();
        if fs::read(path).is_ok_and(|old| old == content) {
            return Ok(());
        }
        // The name is random, because two processes may write concurrently.
        let temporary = path.with_extension(format!("{:08x}", rand::random::<u32>()));
        if let Err(source) = self.write_and_rename(&temporary, path, content) {
            drop(fs::remove_file(&temporary));
            return Err(PkiError::Write { path: path.to_owned(), source });
        }
        Ok(())
    }

    /// Writes `content` to the new file `temporary`, which only its owner can read, and renames
    /// that to `path`.
    fn write_and_rename(&self, temporary: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.directory, fs::PRIVATE_DIRECTORY)?;
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(temporary)?;

        // The agent's user must be able to read what root has written with `herald init`.
        if let Some(file) = file.as_std()
            && file.metadata()?.uid() == ROOT_UID
            && let owner = self.directory.join("..").metadata()?
            && owner.uid() != ROOT_UID
        {
            lchown(&self.directory, Some(owner.uid()), Some(owner.gid()))?;
            fchown(file, Some(owner.uid()), Some(owner.gid()))?;
        }

        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        fs::sync_name(path)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::fixtures::{Agent, assert_error};

    #[test]
    fn only_the_owner_can_read_the_files() {
        let agent = Agent::empty();
        let store = &agent.store;

        store.write(&store.ca_key_file(), "key").unwrap();

        assert_eq!(store.directory.metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(store.ca_key_file().metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    #[ignore = "needs root"]
    fn files_that_root_writes_belong_to_the_owner_of_the_directory() {
        let agent = Agent::empty();
        let store = &agent.store;
        let agent_uid = 12_345;
        lchown(store.directory.parent().unwrap(), Some(agent_uid), None).unwrap();

        store.write(&store.ca_file(), "text").unwrap();

        for path in [&store.directory, &store.ca_file()] {
            assert_eq!(path.metadata().unwrap().uid(), agent_uid);
        }
    }

    #[test]
    fn failed_write_leaves_no_temporary_file() {
        let agent = Agent::empty();
        let store = &agent.store;
        // A directory at the file's path makes the rename fail. It must remain the only entry.
        fs::create_dir_all(store.ca_file()).unwrap();
        assert_error(store.write(&store.ca_file(), "text"), "cannot write");
        assert_eq!(store.directory.read_dir().unwrap().count(), 1);
    }

    #[test]
    fn https_certificate_is_saved_with_its_key_and_beside_its_roots() {
        let agent = Agent::empty();
        let key = crate::generate_key().unwrap();
        agent.store.save_https("chain\n", &key, "roots\n").unwrap();
        assert_eq!(agent.read("https.pem"), format!("chain\n{}", key_pem(&key).unwrap()));
        assert_eq!(agent.read("https-ca.pem"), "roots\n");
    }
}
