//! Takes over a data directory of Consul.
//!
//! herald keeps all its own files in the subdirectory `herald`. That starts out with the agent's
//! registrations, and with copies of the files that both programs use. It is prepared under another
//! name and then renamed, so a takeover happens completely or not at all.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use herald_runtime::private_file;

use crate::agent::{self, AgentFiles, MEMBERS_FILE};
use crate::converter::Imported;
use crate::error::{ImportError, InFile as _};
use crate::log::{LOG_FILE, Log, WAL_DIRECTORY};
use crate::server::{CRC, list, read_state};

const OWN_DIRECTORY: &str = "herald";
/// Only herald has these. It creates the first before any other file.
const HERALDS: [&str; 3] = ["local", "secure", "raft/segments"];
/// An operator's request for a recovery, which means the same to both programs.
const PEERS_FILE: &str = "raft/peers.json";
/// Holds the checksum that Consul's `MEMBERS_FILE` had at the takeover.
const STAMP_FILE: &str = "taken-over";
/// Exists until the cluster has a state, so that a restart before that reads Consul's again.
const PENDING_FILE: &str = "import-pending";
/// How often a rehearsal reads files that a running Consul may change meanwhile.
const REHEARSAL_ATTEMPTS: usize = 3;

/// Everything that a takeover reads.
pub struct Takeover {
    /// Consul's state, if this is a server that has one and still needs it.
    pub imported: Option<Imported>,
    /// The agent's own files, or `None` if herald already has its directory.
    pub agent: Option<AgentFiles>,
}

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
            && [LOG_FILE, WAL_DIRECTORY, MEMBERS_FILE, "services", "checks"].into_iter().any(has);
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

    /// Returns the directory from which to read the file `node-id`, which may not exist.
    pub fn node_id_directory(&self) -> PathBuf {
        if self.own().exists() || agent::has_unusable_node_id(&self.0) {
            return self.own();
        }
        self.0.clone()
    }

    /// Returns whether Consul was the last to run on this directory, and has done so in this boot of
    /// the machine. The results that it has sent to the catalog then still apply.
    pub fn has_current_results(&self) -> bool {
        !self.own().exists() && agent::is_from_this_boot(&self.0.join(MEMBERS_FILE))
    }

    /// Returns whether Consul is running on this directory, as far as this process can see.
    ///
    /// # Errors
    /// The log cannot be opened.
    pub fn is_in_use(&self) -> Result<bool, ImportError> {
        if let Some(log) = Log::open(&self.0)?
            && !log.try_lock()?
        {
            return Ok(true);
        }
        Ok(opened_by(&self.0.join(MEMBERS_FILE)).is_some())
    }

    /// Reads what [`Directory::take_over`] would, but writes nothing. Consul may be running.
    ///
    /// # Errors
    /// The takeover would fail, even once Consul has stopped.
    pub fn rehearse(&self, is_server: bool) -> Result<Takeover, ImportError> {
        let log = Log::open(&self.0)?;
        for _ in 1..REHEARSAL_ATTEMPTS {
            if let Ok(takeover) = self.read(log.as_ref(), is_server) {
                return Ok(takeover);
            }
        }
        self.read(log.as_ref(), is_server)
    }

    /// Creates herald's directory, unless it exists. For a server, returns Consul's state until
    /// [`Directory::finish_import`] has been called.
    ///
    /// # Errors
    /// Consul is running or has run since the takeover, its state or a keyring is damaged, or a file
    /// cannot be read.
    pub fn take_over(&self, is_server: bool) -> Result<Option<Imported>, ImportError> {
        let log = Log::open(&self.0)?;
        if let Some(log) = &log {
            log.lock()?;
        }
        let members = self.0.join(MEMBERS_FILE);
        // A client agent takes no lock.
        if let Some(process) = opened_by(&members) {
            return Err(ImportError::new(
                members,
                format!("Consul is running on it, as process {process}: stop Consul first"),
            ));
        }
        let takeover = self.read(log.as_ref(), is_server)?;
        if let Some(agent) = takeover.agent {
            // A log without `is_server` may be a server that was started without `-server` by mistake.
            self.create(agent, log.is_some())?;
        }
        Ok(takeover.imported)
    }

    /// Records that the cluster has a state, so that Consul's is not read again.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn finish_import(&self) -> Result<(), ImportError> {
        let path = self.own().join(PENDING_FILE);
        fs::remove_file(&path).in_file(&path)
    }

    /// Returns the content for `STAMP_FILE`.
    fn stamp(&self) -> Option<String> {
        let members = fs::read(self.0.join(MEMBERS_FILE)).ok()?;
        Some(format!("{:016x}\n", CRC.checksum(&members)))
    }

    fn read(&self, log: Option<&Log>, is_server: bool) -> Result<Takeover, ImportError> {
        let own = self.own();
        let is_new = !own.try_exists().in_file(&own)?;
        let recorded = fs::read_to_string(own.join(STAMP_FILE)).ok();
        if recorded.zip(self.stamp()).is_some_and(|(recorded, stamp)| recorded != stamp) {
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
        let imported = match log {
            Some(log) if needs_state => read_state(&self.0, log)?,
            _ => None,
        };
        let agent = if is_new { Some(agent::read(&self.0, is_server)?) } else { None };
        Ok(Takeover { imported, agent })
    }

    fn create(&self, agent: AgentFiles, is_pending: bool) -> Result<(), ImportError> {
        let AgentFiles { registrations, skipped, copies: mut files } = agent;
        files.extend(self.stamp().map(|stamp| (STAMP_FILE, stamp.into_bytes())));
        if is_pending {
            files.push((PENDING_FILE, Vec::new()));
        }
        let (services, checks) = (registrations.services.len(), registrations.checks.len());

        let new = self.own().with_extension("new");
        let write = || {
            // An interrupted takeover may have left this behind.
            if new.exists() {
                fs::remove_dir_all(&new)?;
            }
            DirBuilder::new().recursive(true).mode(0o700).create(new.join("serf"))?;
            for (name, content) in files {
                private_file::replace(&new.join(name), &content)?;
            }
            registrations.save(&new).map_err(std::io::Error::other)?;
            fs::rename(&new, self.own())?;
            File::open(&self.0)?.sync_all()
        };
        write().in_file(&new)?;
        for file in skipped {
            tracing::warn!("left out {}: {}", file.path.display(), file.reason);
        }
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
    let wanted = fs::metadata(file).ok()?;
    let name = file.canonicalize().ok()?.file_name()?.to_owned();
    // In another container, the same path is another file, and this file has another path. The name
    // only spares most open files a `stat`, which would hang on a network mount that is down.
    let is_wanted = |descriptor: &PathBuf| {
        fs::read_link(descriptor).is_ok_and(|target| target.ends_with(&name))
            && fs::metadata(descriptor)
                .is_ok_and(|open| open.dev() == wanted.dev() && open.ino() == wanted.ino())
    };
    let processes = list(Path::new("/proc")).ok()?;
    processes.into_iter().find_map(|process| {
        let id = process.file_name()?.to_str()?.parse().ok()?;
        let descriptors = list(&process.join("fd")).ok()?;
        descriptors.iter().any(is_wanted).then_some(id)
    })
}
