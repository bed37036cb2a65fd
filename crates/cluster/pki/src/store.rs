//! The directory in which an agent keeps what the cluster has issued. All I/O here is blocking.
//!
//! | file | on | content |
//! |---|---|---|
//! | `ca.pem` | all agents of a closed cluster | the CA's certificate |
//! | `agent.pem` | all agents that have joined | the agent's certificate chain and key |
//! | `https.pem` | agents with `auto_encrypt` | the certificate chain and key for HTTPS |
//! | `https-ca.pem` | agents with `auto_encrypt` | the roots that HTTPS clients need |
//! | `ca-key.pem` | servers | the CA's key |
//! | `generation` | servers | the number of rotations |
//! | `client.secret`, `server.secret` | servers | the join secrets, for operators to copy; never read |
//!
//! **Invariant**: each file is replaced atomically.

use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use rcgen::{ExtendedKeyUsagePurpose, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use herald_runtime::fs::{self, File};
use herald_runtime::keyring::{Key, Keyring};

use crate::authority::{Authority, agent_params, ca_params, certificate_pem, key_pem, read_pem};
use crate::error::{PkiError, read_text};
use crate::secret::{JoinSecret, Role, RootKey};

/// The user ID of root.
const ROOT_UID: u32 = 0;
/// The generation of a new cluster's join secrets, before any rotation.
const FIRST_GENERATION: u32 = 0;

/// A directory of issued files. It is created when the first file is written.
#[derive(Clone, Debug)]
pub struct Store {
    directory: PathBuf,
    keyring_file: PathBuf,
}

impl Store {
    /// Creates a store for `directory`, without touching the disk. `keyring_file` is where the LAN
    /// gossip pool saves its keys; that file need not exist.
    pub fn new(directory: PathBuf, keyring_file: PathBuf) -> Self {
        Self { directory, keyring_file }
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

    /// Returns the path of the HTTPS certificate and its key. The agent gets that certificate
    /// through `auto_encrypt`.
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
        self.write(&self.https_file(), &format!("{chain}{}", key_pem(key)?))
    }

    /// Returns the path of a join secret.
    pub fn secret_file(&self, role: Role) -> PathBuf {
        self.directory.join(format!("{role}.secret"))
    }

    fn generation_file(&self) -> PathBuf {
        self.directory.join("generation")
    }

    /// Returns whether the agent has joined in this role, so that it needs no secret any more.
    pub fn has_joined(&self, role: Role) -> bool {
        match role {
            Role::Server => fs::is_present(self.ca_file()) && fs::is_present(self.ca_key_file()),
            Role::Client => fs::is_present(self.identity_file()),
        }
    }

    /// Creates the CA of a new cluster.
    ///
    /// # Errors
    /// [`PkiError`].
    pub fn create_authority(&self) -> Result<(), PkiError> {
        let key = crate::generate_key()?;
        let certificate = ca_params(None, None).self_signed(&key)?;
        self.save_authority(&key_pem(&key)?, FIRST_GENERATION)?;
        // This file marks the cluster as created, so it comes last.
        self.write(&self.ca_file(), &certificate.pem())
    }

    /// Creates a new cluster with an existing CA, whose certificate and key are in two PEM files.
    ///
    /// # Errors
    /// [`PkiError`]. If the files are not a CA with its key, nothing is written.
    pub fn adopt_authority(
        &self,
        certificate_file: &Path,
        key_file: &Path,
    ) -> Result<(), PkiError> {
        // Validate both files before anything is written.
        Authority::read(certificate_file, key_file)?;

        self.save_authority(&read_text(key_file)?, FIRST_GENERATION)?;
        let certificate: CertificateDer<'_> = read_pem("certificate", certificate_file)?;
        self.write(&self.ca_file(), &certificate_pem(&certificate))
    }

    /// Saves the CA's key and the generation of join secrets. The key alone is not enough to check
    /// a secret: only the generation shows that a secret has been rotated.
    pub(crate) fn save_authority(&self, key: &str, generation: u32) -> Result<(), PkiError> {
        self.write(&self.generation_file(), &format!("{generation}\n"))?;
        self.write(&self.ca_key_file(), key)
    }

    /// Saves the CA's certificate from `secret`, so that the agent trusts that cluster.
    ///
    /// # Errors
    /// [`PkiError::Content`] if the agent already belongs to another cluster.
    pub fn trust(&self, secret: &JoinSecret) -> Result<(), PkiError> {
        let path = self.ca_file();
        if !fs::is_present(&path) {
            return self.write(&path, &certificate_pem(&secret.authority));
        }
        if self.ca_certificate()? == secret.authority {
            return Ok(());
        }
        let reason = "belongs to another cluster than the join secret: to move this agent to that \
                      cluster, start it with an empty data directory";
        Err(PkiError::content(&path, reason))
    }

    /// Creates a key for this server, and signs a certificate that names it `server_name`.
    ///
    /// # Errors
    /// [`PkiError`].
    pub fn issue_own_certificate(&self, node: &str, server_name: &str) -> Result<(), PkiError> {
        let mut params = agent_params(node, server_name, None)?;
        params.insert_extended_key_usage(ExtendedKeyUsagePurpose::ServerAuth);
        let key = crate::generate_key()?;
        let certificate = self.authority()?.sign(&params, &key)?;
        self.save_identity(&certificate.pem(), &key)
    }

    /// Saves certificate and key in one file, so that no reader sees only one of them renewed.
    pub(crate) fn save_identity(&self, chain: &str, key: &KeyPair) -> Result<(), PkiError> {
        self.write(&self.identity_file(), &format!("{chain}{}", key_pem(key)?))
    }

    pub(crate) fn authority(&self) -> Result<Authority, PkiError> {
        Authority::read(&self.ca_file(), &self.ca_key_file())
    }

    /// Reads the CA's certificate.
    ///
    /// # Errors
    /// [`PkiError`], also if the agent is in no closed cluster.
    pub fn ca_certificate(&self) -> Result<CertificateDer<'static>, PkiError> {
        read_pem("certificate", &self.ca_file())
    }

    /// Derives the cluster's keys from the CA's key.
    ///
    /// # Errors
    /// [`PkiError`].
    pub fn root_key(&self) -> Result<RootKey, PkiError> {
        let key: PrivateKeyDer<'_> = read_pem("key", &self.ca_key_file())?;
        Ok(RootKey::derive(key.secret_der()))
    }

    /// Returns the primary gossip key, if the agent has saved a valid keyring.
    pub fn saved_gossip_key(&self) -> Option<Key> {
        let keyring = Keyring::load(&self.keyring_file).ok()?;
        Some(keyring.primary().clone())
    }

    /// Returns the oldest generation of join secrets that is still valid.
    ///
    /// # Errors
    /// The file is missing or invalid. No secret may be accepted then.
    pub fn generation(&self) -> Result<u32, PkiError> {
        let path = self.generation_file();
        let text = read_text(&path)?;
        text.trim().parse().map_err(|_| PkiError::content(&path, "does not contain a number"))
    }

    /// Invalidates the join secrets that are older than `generation`, and writes the current ones.
    /// The saved generation never decreases.
    ///
    /// # Errors
    /// [`PkiError`].
    pub fn advance_to(&self, generation: u32) -> Result<(), PkiError> {
        if generation > self.generation()? {
            self.write(&self.generation_file(), &format!("{generation}\n"))?;
        }
        self.write_secrets()
    }

    /// Writes the current join secrets. They get the gossip key in use, which `herald keyring` may
    /// have changed.
    ///
    /// # Errors
    /// [`PkiError`].
    pub fn write_secrets(&self) -> Result<(), PkiError> {
        let root = self.root_key()?;
        let generation = self.generation()?;
        for role in [Role::Client, Role::Server] {
            let secret = JoinSecret {
                proof: root.proof(role, generation),
                gossip_key: self.saved_gossip_key().unwrap_or_else(|| root.gossip_key()),
                authority: self.ca_certificate()?,
            };
            self.write(&self.secret_file(role), &(secret.reveal() + "\n"))?;
        }
        Ok(())
    }

    /// Replaces the file at `path` atomically. A failure leaves no temporary file.
    fn write(&self, path: &Path, content: &str) -> Result<(), PkiError> {
        // The name is random, because the agent and `herald join-secret` may write concurrently.
        let temporary = path.with_extension(format!("{:08x}", rand::random::<u32>()));
        if let Err(source) = self.write_and_rename(&temporary, path, content) {
            drop(fs::remove_file(&temporary));
            return Err(PkiError::Write { path: path.to_owned(), source });
        }
        Ok(())
    }

    /// Writes `content` to the new file `temporary`, which only its owner can read, and renames
    /// that to `path`.
    fn write_and_rename(&self, temporary: &Path, path: &Path, content: &str) -> io::Result<()> {
        fs::create_dir_all(&self.directory, fs::PRIVATE_DIRECTORY)?;
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(temporary)?;

        // Give the file to the owner of the directory, so that the agent's user can still read it
        // after root has run `herald join-secret`.
        if let Some(file) = file.as_std() {
            let owner = self.directory.metadata()?.uid();
            if file.metadata()?.uid() == ROOT_UID && owner != ROOT_UID {
                fchown(file, Some(owner), None)?;
            }
        }

        file.write_all(content.as_bytes())?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        fs::sync_name(path)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::fixtures::{Agent, assert_error, assert_signed_by, certificates, parse};

    fn secret(server: &Agent, role: Role) -> JoinSecret {
        server.read(&format!("{role}.secret")).trim_end().parse().unwrap()
    }

    fn client_secret_of_a_new_cluster() -> JoinSecret {
        let server = Agent::first_server();
        server.store.write_secrets().unwrap();
        secret(&server, Role::Client)
    }

    #[test]
    fn only_the_owner_can_read_the_files() {
        let server = Agent::first_server();
        let store = &server.store;
        store.write_secrets().unwrap();

        assert_eq!(store.directory.metadata().unwrap().mode() & 0o777, 0o700);
        let mut names = Vec::new();
        for entry in store.directory.read_dir().unwrap().map(Result::unwrap) {
            assert_eq!(entry.metadata().unwrap().mode() & 0o777, 0o600);
            names.push(entry.file_name());
        }
        names.sort();
        assert_eq!(names, ["ca-key.pem", "ca.pem", "client.secret", "generation", "server.secret"]);
    }

    #[test]
    #[ignore = "needs root"]
    fn files_that_root_writes_belong_to_the_owner_of_the_directory() {
        let server = Agent::first_server();
        let store = &server.store;
        let agent_uid = 12_345;
        std::os::unix::fs::chown(&store.directory, Some(agent_uid), None).unwrap();

        store.advance_to(1).unwrap();

        for name in ["generation", "client.secret", "server.secret"] {
            let owner = store.directory.join(name).metadata().unwrap().uid();
            assert_eq!(owner, agent_uid, "{name}");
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
    fn server_has_joined_with_the_ca_and_its_key_and_a_client_with_a_certificate() {
        let joined =
            |store: &Store| [Role::Server, Role::Client].map(|role| store.has_joined(role));
        let agent = Agent::empty();
        let store = &agent.store;
        assert_eq!(joined(store), [false, false]);

        store.create_authority().unwrap();
        assert_eq!(joined(store), [true, false]);

        store.issue_own_certificate("n1", "server.dc1.consul").unwrap();
        fs::remove_file(store.ca_key_file()).unwrap();
        assert_eq!(joined(store), [false, true]);
    }

    #[test]
    fn own_certificate_is_signed_by_the_ca_for_both_ends_of_a_connection() {
        let server = Agent::first_server();
        server.store.issue_own_certificate("n1", "server.dc1.consul").unwrap();

        let chain = certificates(&server.read("agent.pem"));
        assert_signed_by(&chain[0], &server.store.ca_certificate().unwrap());
        let certificate = parse(&chain[0]);
        let usage = certificate.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.server_auth && usage.client_auth);
    }

    #[test]
    fn ca_is_adopted_only_with_its_own_key() {
        let origin = Agent::first_server();
        let other = Agent::first_server();
        let agent = Agent::empty();
        let ca_file = origin.store.ca_file();
        let result = agent.store.adopt_authority(&ca_file, &other.store.ca_key_file());
        assert_error(result, "does not belong to the certificate");
        assert!(!agent.store.directory.exists());

        agent.store.adopt_authority(&ca_file, &origin.store.ca_key_file()).unwrap();
        assert_eq!(agent.store.ca_certificate().unwrap(), origin.store.ca_certificate().unwrap());
        assert_eq!(agent.read("ca-key.pem"), origin.read("ca-key.pem"));
        assert_eq!(agent.store.generation().unwrap(), 0);
    }

    #[test]
    fn agent_trusts_the_secrets_of_one_cluster_only() {
        let own = client_secret_of_a_new_cluster();
        let foreign = client_secret_of_a_new_cluster();
        let agent = Agent::empty();

        agent.store.trust(&own).unwrap();
        // The same secret is accepted again.
        agent.store.trust(&own).unwrap();

        assert_error(agent.store.trust(&foreign), "belongs to another cluster");
        assert_eq!(agent.store.ca_certificate().unwrap(), own.authority);
    }

    #[test]
    fn generation_only_advances_and_the_secrets_follow_it() {
        let server = Agent::first_server();
        let root = server.store.root_key().unwrap();
        for (announced, expected) in [(0, 0), (2, 2), (1, 2)] {
            server.store.advance_to(announced).unwrap();
            assert_eq!(server.store.generation().unwrap(), expected);
            for role in [Role::Client, Role::Server] {
                assert_eq!(secret(&server, role).proof, root.proof(role, expected));
            }
        }
    }

    #[test]
    fn missing_or_invalid_generation_is_an_error() {
        assert_error(Agent::empty().store.generation(), "cannot read");
        let server = Agent::first_server();
        fs::write(server.store.generation_file(), "-1").unwrap();
        assert_error(server.store.generation(), "generation does not contain a number");
    }

    #[test]
    fn secrets_carry_the_saved_primary_gossip_key_or_else_the_derived_one() {
        let server = Agent::first_server();
        server.write("keyring", "invalid");
        server.store.write_secrets().unwrap();
        let derived = server.store.root_key().unwrap().gossip_key();
        assert_eq!(secret(&server, Role::Client).gossip_key, derived);

        // The first key of a keyring is the primary one.
        let keys: [[u8; 32]; 2] = rand::random();
        let encoded = keys.map(|key| data_encoding::BASE64.encode(&key));
        server.write("keyring", &serde_json::to_string(&encoded).unwrap());
        server.store.write_secrets().unwrap();
        assert_eq!(secret(&server, Role::Client).gossip_key.as_bytes(), &keys[0][..]);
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
