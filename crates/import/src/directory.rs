//! Takes over a data directory of Consul.
//!
//! herald keeps all its own files in the subdirectory `herald`. That starts out with the agent's
//! registrations, and with copies of the files that both programs use. It is prepared under another
//! name and then renamed, so a takeover happens completely or not at all.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use herald_base::private_file;
use herald_local::Registrations;

use crate::agent;
use crate::converter::Imported;
use crate::error::{ImportError, InFile as _};
use crate::server::{CRC, LOG_FILE, WAL_DIRECTORY, list, lock_log, read_server};

const OWN_DIRECTORY: &str = "herald";
/// The members of the LAN pool. Consul keeps this file open, and appends to it at every start.
const MEMBERS_FILE: &str = "serf/local.snapshot";
/// The files that herald has in the same format.
const COPIED: [&str; 6] = [
    "node-id",
    "acl-tokens.json",
    MEMBERS_FILE,
    "serf/local.keyring",
    "serf/remote.snapshot",
    "serf/remote.keyring",
];
/// Only herald has these. It creates the first before any other file.
const HERALDS: [&str; 3] = ["local", "secure", "raft/segments"];
/// An operator's request for a recovery, which means the same to both programs.
const PEERS_FILE: &str = "raft/peers.json";
/// Holds the checksum that Consul's `MEMBERS_FILE` had at the takeover.
const STAMP_FILE: &str = "taken-over";
/// Exists until the cluster has a state, so that a restart before that reads Consul's again.
const PENDING_FILE: &str = "import-pending";

/// A data directory that Consul has used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directory(PathBuf);

/// Returns where herald keeps its files if `data_dir` is configured: there, unless it is Consul's.
pub fn own_directory(data_dir: &Path) -> PathBuf {
    Directory::detect(data_dir).map_or_else(|| data_dir.to_owned(), |it| it.own())
}

impl Directory {
    /// Returns `None` unless Consul has used `data_dir`, before or after a takeover.
    pub fn detect(data_dir: &Path) -> Option<Self> {
        let has = |name: &str| data_dir.join(name).exists();
        let is_consuls = !HERALDS.into_iter().any(has)
            && [LOG_FILE, WAL_DIRECTORY, MEMBERS_FILE, "services", "checks"]
                .into_iter()
                .any(has);
        (is_consuls || has(&format!("{OWN_DIRECTORY}/local"))).then(|| Self(data_dir.to_owned()))
    }

    /// Returns the directory that is configured as `data_dir`.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns herald's own directory, which may not exist yet.
    pub fn own(&self) -> PathBuf {
        self.0.join(OWN_DIRECTORY)
    }

    /// Returns the directory from which to read the files that both programs use.
    pub fn current(&self) -> PathBuf {
        Some(self.own())
            .filter(|it| it.exists())
            .unwrap_or_else(|| self.0.clone())
    }

    /// Returns whether Consul was the last to run on this directory, and has done so in this boot of
    /// the machine. The results that it has sent to the catalog then still apply.
    pub fn has_current_results(&self) -> bool {
        !self.own().exists() && agent::is_from_this_boot(&self.0.join(MEMBERS_FILE))
    }

    /// Reads what programs have registered at Consul's agent, which may be running.
    ///
    /// # Errors
    /// One of its files is unusable.
    pub fn registrations(&self) -> Result<Registrations, ImportError> {
        agent::read(&self.0)
    }

    /// Creates herald's directory, unless it exists. For a server, returns Consul's state until
    /// [`Directory::finish_import`] has been called.
    ///
    /// # Errors
    /// Consul is running or has run since the takeover, or one of its files is unusable.
    pub fn take_over(&self, is_server: bool) -> Result<Option<Imported>, ImportError> {
        let (own, members) = (self.own(), self.0.join(MEMBERS_FILE));
        let _lock = lock_log(&self.0)?;
        // A client agent takes no lock.
        if let Some(process) = opened_by(&members) {
            return Err(ImportError::new(
                members,
                format!("Consul is running on it, as process {process}: stop Consul first"),
            ));
        }
        let stamp = fs::read(&members)
            .ok()
            .map(|it| format!("{:016x}\n", CRC.checksum(&it)));
        let is_new = !own.try_exists().in_file(&own)?;
        let recorded = fs::read_to_string(own.join(STAMP_FILE)).ok();
        if recorded
            .zip(stamp.as_ref())
            .is_some_and(|(recorded, stamp)| recorded != *stamp)
        {
            let own = own.display();
            let reason = format!(
                "Consul has run since herald took over. To take over Consul's current state, remove {own}; to go \
                 on with herald's, remove {own}/{STAMP_FILE}"
            );
            return Err(ImportError::new(&self.0, reason));
        }
        let peers = self.0.join(PEERS_FILE);
        if is_new && is_server && peers.exists() {
            let reason = "it asks Consul for a recovery, which herald would carry out on its own log: \
                          let Consul recover first, or remove the file";
            return Err(ImportError::new(peers, reason.to_owned()));
        }
        let needs_state = is_server && (is_new || own.join(PENDING_FILE).exists());
        let imported = if needs_state {
            read_server(&self.0)?
        } else {
            None
        };
        if is_new {
            // This may be a server that was started without `-server` by mistake.
            let has_log = [LOG_FILE, WAL_DIRECTORY]
                .iter()
                .any(|it| self.0.join(it).exists());
            self.create(stamp.as_deref(), has_log)?;
        }
        Ok(imported)
    }

    /// Records that the cluster has a state, so that Consul's is not read again.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn finish_import(&self) -> Result<(), ImportError> {
        let path = self.own().join(PENDING_FILE);
        fs::remove_file(&path).in_file(&path)
    }

    fn create(&self, stamp: Option<&str>, is_pending: bool) -> Result<(), ImportError> {
        let registrations = agent::read(&self.0)?;
        let mut files = Vec::new();
        for (name, path) in COPIED.map(|name| (name, self.0.join(name))) {
            if path.try_exists().in_file(&path)? {
                files.push((name, fs::read(&path).in_file(&path)?));
            }
        }
        files.extend(stamp.map(|it| (STAMP_FILE, it.into())));
        files.extend(is_pending.then(|| (PENDING_FILE, Vec::new())));
        let (services, checks) = (registrations.services.len(), registrations.checks.len());

        let new = self.own().with_extension("new");
        let write = || {
            // An interrupted takeover may have left this behind.
            if new.exists() {
                fs::remove_dir_all(&new)?;
            }
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(new.join("serf"))?;
            for (name, content) in files {
                private_file::replace(&new.join(name), &content)?;
            }
            registrations.save(&new).map_err(std::io::Error::other)?;
            fs::rename(&new, self.own())?;
            File::open(&self.0)?.sync_all()
        };
        write().in_file(&new)?;
        tracing::info!(
            "took over {services} services and {checks} checks that were registered at Consul's agent; herald's \
             files are in {}",
            self.own().display()
        );
        Ok(())
    }
}

/// Returns the ID of a process that has `file` open. Only Linux tells, and only about processes of
/// the same user.
fn opened_by(file: &Path) -> Option<u32> {
    let file = file.canonicalize().ok()?;
    list(Path::new("/proc"))
        .ok()?
        .into_iter()
        .find_map(|process| {
            let id = process.file_name()?.to_str()?.parse().ok()?;
            let descriptors = list(&process.join("fd")).ok()?;
            descriptors
                .iter()
                .any(|it| fs::read_link(it).is_ok_and(|it| it == file))
                .then_some(id)
        })
}
