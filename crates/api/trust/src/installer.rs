//! Puts a machine's grant to use in its running agent.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use herald_api::{ProblemKind, Problems};
use herald_gossip::membership::Membership;
use herald_gossip::tags;
use herald_pki::{Holder, PkiError, Role};
use herald_runtime::keyring::{Keyring, SaveError};
use herald_runtime::retry::FailureLog;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_tls::{Tls, TlsError};

use crate::member::{Files, Member};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const PROBLEM_SOURCE: &str = "membership-files";

/// Where an agent uses its certificates and keys.
#[derive(Clone, Debug)]
pub struct Endpoints {
    /// Its files.
    pub files: Files,
    /// The ports that read those files.
    pub tls: Vec<Tls>,
    /// Its pools, if it uses gossip.
    pub membership: Option<Membership>,
    /// Their keyring files, which matter only if the agent changes to certificates of its own.
    pub keyring_files: Vec<PathBuf>,
}

/// The current [`Member`] of a running agent. Clones share it.
#[derive(Clone, Debug)]
pub struct Installer {
    member: watch::Sender<Arc<Member>>,
    endpoints: Arc<Endpoints>,
}

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error(transparent)]
    Member(#[from] PkiError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Keyring(#[from] SaveError),
}

impl Installer {
    /// Starts to use `member`, whose files the ports have read already.
    pub fn start(member: Member, endpoints: Endpoints, problems: Problems, tasks: &Tasks) -> Self {
        endpoints.use_keys(&member);
        let installer =
            Self { member: watch::Sender::new(Arc::new(member)), endpoints: Arc::new(endpoints) };
        tasks.spawn_named("membership-files", installer.clone().keep_saving(problems));
        if installer.member().grant.identity.role == Role::Server {
            tasks.spawn_named("keys-version", installer.clone().keep_announcing());
        }
        installer
    }

    /// Returns the membership in use.
    pub fn member(&self) -> Arc<Member> {
        Arc::clone(&self.member.borrow())
    }

    /// Uses `new` instead of `old`. Does nothing and returns false if `old` has been replaced already.
    ///
    /// Gossip keys and lock-outs take effect at once, also on a full disk. Certificates do once they
    /// have been saved.
    pub fn replace(&self, old: &Arc<Member>, new: Member) -> bool {
        self.member.send_if_modified(|current| {
            if !Arc::ptr_eq(current, old) {
                return false;
            }
            self.endpoints.use_keys(&new);
            *current = Arc::new(new);
            true
        })
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Member>> {
        self.member.subscribe()
    }

    async fn keep_saving(self, problems: Problems) {
        let mut members = self.subscribe();
        let mut failure_log = FailureLog::default();
        loop {
            let member = Arc::clone(&members.borrow_and_update());
            let endpoints = Arc::clone(&self.endpoints);
            let Ok(saved) = spawn_blocking(move || endpoints.save(&member)).await else {
                return;
            };
            if let Err(error) = saved {
                let text = format!("cannot save its certificates and keys: {error}");
                failure_log.failed(|| tracing::error!("this agent {text}"));
                problems.set(PROBLEM_SOURCE, [ProblemKind::Disk.problem(&text)]);
                drop(timeout(RETRY_DELAY, members.changed()).await);
            } else {
                failure_log
                    .succeeded(|| tracing::info!("saved this agent's certificates and keys"));
                problems.set(PROBLEM_SOURCE, None);
                drop(members.changed().await);
            }
        }
    }

    /// Tells the other agents the version of this server's keys, so that they ask for it.
    async fn keep_announcing(self) {
        let Some(membership) = &self.endpoints.membership else {
            return;
        };
        let mut members = self.subscribe();
        loop {
            let version = members.borrow().grant.keys.version;
            if let Err(error) = membership.set_tag(tags::KEYS_VERSION, &version.to_string()).await {
                tracing::warn!("cannot announce the version of the keys: {error}");
            }
            drop(members.wait_for(|member| member.grant.keys.version != version).await);
        }
    }
}

impl Endpoints {
    fn use_keys(&self, member: &Member) {
        if let Some(keys) = member.grant.server_keys.clone()
            && !keys.lock_outs.is_empty()
        {
            let datacenter = member.grant.identity.datacenter.clone();
            let is_revoked = Arc::new(move |certificate: &[u8]| {
                Holder::of(certificate, &datacenter)
                    .is_some_and(|holder| keys.is_locked_out(&holder))
            });
            for tls in &self.tls {
                tls.set_revocations(is_revoked.clone());
            }
        }
        if let Some(Membership { lan, wan }) = &self.membership
            && let Some(keyring) = member.grant.keys.keyring()
        {
            for pool in std::iter::once(lan).chain(wan) {
                pool.replace_keyring(keyring.clone());
            }
        }
    }

    fn save(&self, member: &Member) -> Result<(), FileError> {
        self.files.save(member)?;
        for tls in &self.tls {
            tls.read_again()?.apply();
        }
        let Some(keyring) = member.grant.keys.keyring() else {
            return Ok(());
        };
        for file in &self.keyring_files {
            if !Keyring::load(file).is_ok_and(|saved| saved == keyring) {
                keyring.save(file)?;
            }
        }
        Ok(())
    }
}
