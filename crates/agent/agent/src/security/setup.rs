//! Gets a machine into a closed cluster before its agent runs. A machine that is refused has
//! therefore never been a member, and leaves no node behind.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom as _;

use herald_config::{CertificateSource, Config, Join};
use herald_gossip::transport::resolve;
use herald_pki::{ClusterCa, PkiError, Role};
use herald_runtime::keyring::Keyring;
use herald_runtime::retry::{Backoff, Retry};
use herald_runtime::task::spawn_blocking;
use herald_runtime::{clock, fs};
use herald_tls::TlsError;
use herald_trust::{
    DEFAULT_TTL, Failure, Files, Founding, JoinSecret, Keys, Member, MemberError, ServerAddress,
};

use crate::join::discover;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
const JOIN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// A machine cannot create or join a closed cluster, or use its files.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A file cannot be read or written.
    #[error(transparent)]
    Files(#[from] PkiError),
    /// The files cannot be used for TLS.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The servers have refused the machine, or none has answered in time.
    #[error("cannot join the closed cluster: {0}")]
    Join(#[from] Failure),
    /// The machine has joined with other settings.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The machine has joined another cluster than that of its join secret.
    #[error(
        "this machine belongs to another cluster than the join secret: to move it to that cluster, \
         empty its data directory"
    )]
    OtherCluster,
    /// There is no address to join.
    #[error("a join secret needs the address of a server: pass -join, or set retry_join")]
    NoServers,
    /// The agent is stopping.
    #[error(transparent)]
    Stopping(#[from] tokio::task::JoinError),
}

/// Makes this machine a server of the cluster with `keys`, which may be new or from a snapshot. Also
/// writes a join secret for each role, and `management_token`. Does blocking I/O.
///
/// # Errors
/// [`SetupError`]. A retry is safe.
pub fn found(
    config: &Config,
    files: &Files,
    keys: Keys,
    management_token: Option<String>,
) -> Result<Member, SetupError> {
    let mut member = Member::found(config.application(), keys)?;
    let mut secrets = Vec::new();
    for role in [Role::Server, Role::Client] {
        let secret = member.new_join_secret(role);
        files.0.write(&files.secret_file(role), secret.reveal() + "\n")?;
        secrets.push(secret.terms(DEFAULT_TTL));
    }
    if let Some(token) = &management_token {
        files.0.write(&files.token_file(), format!("{token}\n"))?;
    }
    member.founding = Some(Founding { secrets, management_token });
    files.save(&member)?;
    Ok(member)
}

/// Joins at the servers that `config` names, and tries for `patience`. `report` gets each new reason
/// why that has not succeeded yet.
///
/// # Errors
/// [`SetupError`]. A retry is safe.
pub async fn join(
    config: &Config,
    files: &Files,
    join_secret: &JoinSecret,
    patience: Duration,
    report: impl Fn(&str),
) -> Result<Member, SetupError> {
    let mut pools = std::iter::once(&config.gossip.lan).chain(&config.gossip.wan);
    if pools.all(|pool| pool.join.start.is_empty() && pool.join.retry.is_empty()) {
        return Err(SetupError::NoServers);
    }
    let secret = with_files(files, Files::pending_secret).await??;
    let application = config.application();
    let started = clock::now();
    let mut retry = Retry::new(JOIN_BACKOFF);
    loop {
        let servers = configured_servers(config, &join_secret.home).await;
        match Member::join(&application, join_secret, &secret, &servers).await {
            Ok(member) => {
                return Ok(with_files(files, |files| files.save(&member).map(|()| member)).await??);
            }
            Err(Failure::Unavailable(reason)) if started.elapsed() < patience => {
                retry.failed_with(&reason, || report(&reason)).await;
            }
            Err(failure) => return Err(failure.into()),
        }
    }
}

/// Returns whether the agent has to join before it starts, which may take any time.
pub fn is_pending(config: &Config) -> bool {
    config.security.join_secret().is_some()
        && files(config).is_some_and(|files| !files.has_member())
}

/// Checks that a machine that has joined can run with `config` and `secret`.
///
/// # Errors
/// [`SetupError::OtherCluster`] or [`SetupError::Member`].
pub fn require_match(
    member: &Member,
    config: &Config,
    secret: Option<&JoinSecret>,
) -> Result<(), SetupError> {
    if secret.is_some_and(|secret| secret.cluster != member.grant.keys.cluster) {
        return Err(SetupError::OtherCluster);
    }
    Ok(member.require_match(&config.application())?)
}

/// Joins with the setting `join_secret`, for as long as `retry_max` allows.
pub(crate) async fn join_as_configured(config: &Config) -> Result<(), SetupError> {
    if let Some(files) = files(config)
        && let Some(secret) = config.security.join_secret()
    {
        let patience = match config.gossip.lan.join {
            Join { max_attempts: 0, .. } => Duration::MAX,
            Join { max_attempts, interval, .. } => interval.saturating_mul(max_attempts),
        };
        let report = |reason: &str| tracing::warn!("cannot join the closed cluster yet: {reason}");
        join(config, &files, secret, patience, report).await?;
        tracing::info!("joined the closed cluster");
    }
    Ok(())
}

/// Puts the machine's membership into `config`, and its certificates and tokens to use. Does blocking
/// I/O, and needs the lock on the data directory.
pub(crate) fn load(config: &mut Config) -> Result<(), SetupError> {
    let Some(files) = files(config) else {
        return Ok(());
    };
    let member = match files.load()? {
        Some(member) => member,
        None if config.identity.server => adopt_ca(config, &files)?,
        // A client agent of herald 0.2.0 has a certificate and a keyring file.
        None => return Ok(()),
    };
    require_match(&member, config, config.security.join_secret())?;
    // A full disk must not keep an agent from starting with the files of its last run. The
    // `Installer` tries again, and reports the error.
    if let Err(error) = files.save(&member)
        && !fs::is_present(files.0.identity_file())
    {
        return Err(error.into());
    }
    for (_, tls) in &config.certificates {
        tls.read_again()?.apply();
    }

    let access = &config.api.access;
    // The tokens exist only in the home datacenter, and in those that replicate its ACLs.
    if primary_datacenter(config) == member.grant.keys.home {
        access.tokens.set_machine_tokens(member.tokens());
    }
    access.is_storing_tokens.send_replace(member.is_home_server());
    config.gossip.encrypt = member.grant.keys.keyring().map(|keyring| keyring.primary().clone());
    config.security.member = Some(Arc::new(member));
    Ok(())
}

pub(crate) fn files(config: &Config) -> Option<Files> {
    match &config.security.source {
        CertificateSource::ClosedCluster(store) => Some(Files(store.clone())),
        _ => None,
    }
}

/// Resolves the addresses to join. Those for the WAN pool are taken to be in the `home` datacenter.
pub(super) async fn configured_servers(config: &Config, home: &str) -> Vec<ServerAddress> {
    let own = config.identity.server_address;
    let lan = (&config.gossip.lan, config.identity.datacenter.as_str());
    let mut servers = Vec::new();
    for (pool, datacenter) in
        std::iter::once(lan).chain(config.gossip.wan.iter().map(|wan| (wan, home)))
    {
        for target in discover(&[&pool.join.start[..], &pool.join.retry].concat()).await {
            for address in server_ports(config, &target).await {
                servers.push(ServerAddress { datacenter: datacenter.to_owned(), address });
            }
        }
    }
    if config.identity.server {
        servers.retain(|server| server.address != own);
    }
    servers.shuffle(&mut rand::rng());
    servers
}

async fn server_ports(config: &Config, target: &str) -> Vec<SocketAddr> {
    let port = config.identity.server_address.port();
    // Strip the optional `NODE/` prefix.
    let host = target.rsplit('/').next().unwrap_or(target);
    let mut addresses = resolve(host, port, RESOLVE_TIMEOUT).await.unwrap_or_default();
    // With gossip, a port in the target is that of a pool.
    if config.identity.has_gossip {
        for address in &mut addresses {
            address.set_port(port);
        }
    }
    addresses
}

/// Makes this a server of the cluster whose CA is in `secure_ca`, or in the files of herald 0.2.0.
fn adopt_ca(config: &Config, files: &Files) -> Result<Member, SetupError> {
    let ca = match (&config.security.ca_file, &config.security.ca_key_file) {
        (Some(certificate), Some(key)) => ClusterCa::read(certificate, key)?,
        _ => ClusterCa::read(&files.0.ca_file(), &files.0.ca_key_file())?,
    };
    let saved = config.gossip.lan.keyring_file.as_ref().and_then(|file| Keyring::load(file).ok());
    let gossip_key = saved.as_ref().map(Keyring::primary).or(config.gossip.encrypt.as_ref());
    Ok(Member::found(config.application(), Keys::new(ca, primary_datacenter(config), gossip_key))?)
}

fn primary_datacenter(config: &Config) -> &str {
    config.acl.primary_datacenter.as_ref().unwrap_or(&config.identity.datacenter).as_str()
}

async fn with_files<T: Send + 'static>(
    files: &Files,
    work: impl FnOnce(&Files) -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    let files = files.clone();
    spawn_blocking(move || work(&files)).await
}
