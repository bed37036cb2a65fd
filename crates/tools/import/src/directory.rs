//! Takes over a data directory of Consul.
//!
//! herald keeps all its own files in the subdirectory `herald`. The subdirectory starts out with
//! the agent's registrations, and with copies of the files that both programs use. It is prepared
//! under another name and then renamed, so a takeover happens completely or not at all.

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
/// The files that show that Consul has used a directory, unless herald's are there too.
const CONSUL_MARKERS: [&str; 5] = [LOG_FILE, WAL_DIRECTORY, MEMBERS_FILE, "services", "checks"];
/// The files that only herald has. It creates the first before any other file.
const HERALD_MARKERS: [&str; 3] = ["local", "secure", "raft/segments"];
/// An operator's request for a recovery, which means the same to both programs.
const PEERS_FILE: &str = "raft/peers.json";
/// Holds the stamp: the checksum that Consul's `MEMBERS_FILE` had at the takeover. Consul appends
/// to that file at every start, so a different checksum shows that Consul has run since.
const STAMP_FILE: &str = "taken-over";
/// Exists until the herald cluster has a state. A server that restarts while this file exists reads
/// Consul's state again.
const PENDING_FILE: &str = "import-pending";
/// How many times [`Directory::rehearse`] tries to read the files. A running Consul may change them
/// meanwhile, which can make an attempt fail.
const REHEARSAL_ATTEMPTS: usize = 3;

/// Why an intact directory must not be taken over.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("Consul is running on it, as process {process}: stop Consul first")]
    Running { process: u32 },
    #[error(
        "Consul has run since herald took over. To take over Consul's current state, remove {own}; \
         to go on with herald's, remove {own}/{STAMP_FILE}"
    )]
    Diverged { own: PathBuf },
    #[error(
        "it asks Consul for a recovery, which herald would carry out on its own log: let Consul \
         recover first, or remove the file"
    )]
    PendingRecovery,
}

/// Everything that a takeover reads.
pub struct Takeover {
    /// Consul's state. It is `None` for a client agent, for a server without a state, and once the
    /// import has finished.
    pub imported: Option<Imported>,
    /// The agent's own files, or `None` if herald already has its directory.
    pub agent: Option<AgentFiles>,
}

/// A data directory that Consul has used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directory(PathBuf);

/// Returns where herald keeps its files for the configured `data_dir`. That is `data_dir` itself,
/// or its subdirectory `herald` if Consul has used `data_dir`.
pub fn own_directory(data_dir: &Path) -> PathBuf {
    match Directory::detect(data_dir) {
        Some(directory) => directory.own(),
        None => data_dir.to_owned(),
    }
}

impl Directory {
    /// Returns `None` unless Consul has used `data_dir`, before or after a takeover.
    pub fn detect(data_dir: &Path) -> Option<Self> {
        let has = |name: &str| data_dir.join(name).exists();
        let is_consuls =
            !HERALD_MARKERS.into_iter().any(has) && CONSUL_MARKERS.into_iter().any(has);
        let is_taken_over = has(&format!("{OWN_DIRECTORY}/local"));
        if is_consuls || is_taken_over { Some(Self(data_dir.to_owned())) } else { None }
    }

    /// Returns the directory that is configured as `data_dir`.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns herald's own directory, which may not exist yet.
    pub fn own(&self) -> PathBuf {
        self.0.join(OWN_DIRECTORY)
    }

    /// Returns the directory from which to read the file `node-id`. Before the takeover, this is
    /// Consul's directory, unless the ID there is unusable. The file may not exist.
    pub fn node_id_directory(&self) -> PathBuf {
        if self.own().exists() || agent::has_unusable_node_id(&self.0) {
            return self.own();
        }
        self.0.clone()
    }

    /// Returns whether the check results that Consul has sent to the catalog still apply. They do
    /// if Consul was the last to run on this directory, and has done so since the machine booted.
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
        // Only the error of the last attempt, after this loop, is returned.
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
        // A client agent takes no lock, but it keeps this file open.
        if let Some(process) = opened_by(&members) {
            return Err(ImportError::new(members, Obstacle::Running { process }));
        }

        let takeover = self.read(log.as_ref(), is_server)?;
        if let Some(agent) = takeover.agent {
            // Mark the import as pending even without `is_server`. An agent that has a log may be a
            // server that was started without `-server` by mistake.
            let is_import_pending = log.is_some();
            self.create(agent, is_import_pending)?;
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

    /// Returns the content for `STAMP_FILE`, or `None` if Consul's `MEMBERS_FILE` cannot be read.
    fn stamp(&self) -> Option<String> {
        let members = fs::read(self.0.join(MEMBERS_FILE)).ok()?;
        Some(format!("{:016x}\n", CRC.checksum(&members)))
    }

    /// Fails if Consul has run on this directory since the takeover.
    fn require_unchanged_stamp(&self) -> Result<(), ImportError> {
        let own = self.own();
        if let Ok(recorded) = fs::read_to_string(own.join(STAMP_FILE))
            && let Some(current) = self.stamp()
            && recorded != current
        {
            return Err(ImportError::new(&self.0, Obstacle::Diverged { own }));
        }
        Ok(())
    }

    /// Reads what the takeover still needs, and writes nothing.
    fn read(&self, log: Option<&Log>, is_server: bool) -> Result<Takeover, ImportError> {
        let own = self.own();
        let is_new = !own.try_exists().in_file(&own)?;
        self.require_unchanged_stamp()?;

        let peers = self.0.join(PEERS_FILE);
        if is_new && is_server && peers.exists() {
            return Err(ImportError::new(peers, Obstacle::PendingRecovery));
        }

        let needs_state = is_server && (is_new || own.join(PENDING_FILE).exists());
        let imported = match log {
            Some(log) if needs_state => read_state(&self.0, log)?,
            _ => None,
        };
        let agent = if is_new { Some(agent::read(&self.0, is_server)?) } else { None };
        Ok(Takeover { imported, agent })
    }

    /// Creates herald's directory from the agent's files.
    fn create(&self, agent: AgentFiles, is_import_pending: bool) -> Result<(), ImportError> {
        let AgentFiles { registrations, skipped, copies: mut files } = agent;
        if let Some(stamp) = self.stamp() {
            files.push((STAMP_FILE, stamp.into_bytes()));
        }
        if is_import_pending {
            files.push((PENDING_FILE, Vec::new()));
        }
        let services = registrations.services.len();
        let checks = registrations.checks.len();

        let staging = self.own().with_extension("new");
        let write = || {
            // An interrupted takeover may have left this behind.
            if staging.exists() {
                fs::remove_dir_all(&staging)?;
            }
            // This also creates `staging` itself. Some of the copied files go into `serf`.
            DirBuilder::new().recursive(true).mode(0o700).create(staging.join("serf"))?;
            for (name, content) in files {
                private_file::replace(&staging.join(name), &content)?;
            }
            registrations.save(&staging).map_err(std::io::Error::other)?;
            fs::rename(&staging, self.own())?;
            // Syncing the parent makes the rename durable.
            File::open(&self.0)?.sync_all()
        };
        write().in_file(&staging)?;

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

/// Returns the ID of a process that has `file` open. This works only on Linux, and only for
/// processes of the same user.
fn opened_by(file: &Path) -> Option<u32> {
    let wanted = fs::metadata(file).ok()?;
    let name = file.canonicalize().ok()?.file_name()?.to_owned();
    // Identify the file by device and inode, because paths differ between containers. Compare the
    // file name first only to avoid a `stat` of most open files, which would hang on a network
    // mount that is down.
    let is_wanted = |descriptor: &PathBuf| {
        fs::read_link(descriptor).is_ok_and(|target| target.ends_with(&name))
            && fs::metadata(descriptor)
                .is_ok_and(|open| open.dev() == wanted.dev() && open.ino() == wanted.ino())
    };

    for process in list(Path::new("/proc")).ok()? {
        if let Some(id) = process_id(&process)
            && let Ok(descriptors) = list(&process.join("fd"))
            && descriptors.iter().any(is_wanted)
        {
            return Some(id);
        }
    }
    None
}

/// Returns the ID of the process that an entry of `/proc` describes, if it describes one.
fn process_id(entry: &Path) -> Option<u32> {
    entry.file_name()?.to_str()?.parse().ok()
}
