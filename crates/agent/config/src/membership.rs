//! Settings of the LAN and WAN gossip pools.
//!
//! In a setting name such as `retry_join|retry_join_wan`, the first name is for the LAN pool and
//! the second for the WAN pool. `shown` and `shown_as` give a setting's field name in
//! `/v1/agent/self`; there, `*` stands for `LAN` or `WAN`.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use herald_document::Field;
use herald_document::keys;
use herald_document::keys::Keys;
use herald_gossip::keyring::{Key as GossipKey, KeyError};
use herald_gossip::pool::JoinTarget;
use herald_gossip::{serf, swim};
use herald_types::Network;

use super::addresses::targets;
use super::error::describe_io_error;
use super::identity::{HostSettings, Identity};

// In `keys!`, each field is `name: Type = default => how it is read`. `nested()` means that the
// field's type declares settings of its own, and `derived()` means that the field is computed from
// other settings. The `fn new` after a struct declares a constructor, whose arguments the defaults
// may use.
keys! {
    /// Settings of an agent's gossip pools.
    #[derive(Clone, Debug)]
    pub struct Gossip {
        /// The LAN pool of the local datacenter.
        lan: Pool = Pool::lan(host, identity) => pool("LAN"),
        /// The WAN pool of the servers of all datacenters. `None` on a client agent, or if disabled
        /// (`ports.serf_wan` is -1).
        wan: Option<Pool> = Pool::wan(host, identity) => pool("WAN"),
        /// Gossip encryption key as printed by `herald keygen`, or `@path` to read it from a file.
        /// An existing keyring in `data_dir` takes precedence. Default: no encryption.
        encrypt: Option<GossipKey>
            => key_with("encrypt", |field| Some(gossip_key(field)))
                .shown_as("EncryptKey", |key| present_key(key.as_ref())),
        /// Drops incoming gossip that the agent cannot decrypt.
        verify_incoming: bool = true
            => key("encrypt_verify_incoming").shown("EncryptVerifyIncoming"),
        /// Encrypts outgoing gossip, if the agent has a key.
        verify_outgoing: bool = true
            => key("encrypt_verify_outgoing").shown("EncryptVerifyOutgoing"),
        /// Rejoins previously known members at startup, even if this agent left the cluster.
        rejoin_after_leave: bool => key("rejoin_after_leave").shown("RejoinAfterLeave"),
    }
    pub(super) fn new(host: &HostSettings, identity: &Identity);
}

keys! {
    /// Settings of one gossip pool.
    #[derive(Clone, Debug)]
    pub struct Pool {
        /// The listen address. Port 0 picks a free port.
        bind: SocketAddr = SocketAddr::new(bind.unwrap_or(host.bind), advertise.port())
            => derived().shown_as("SerfBindAddr*", as_tcp_url),
        /// The advertised address. Port 0 means the port that was bound.
        advertise: SocketAddr = advertise => derived().shown_as("SerfAdvertiseAddr*", as_tcp_url),
        /// SWIM timing.
        swim: swim::SwimConfig => nested(),
        /// Serf timing.
        serf: serf::SerfConfig => nested(),
        /// Networks whose agents may be members of the gossip pool. Default: all.
        allowed: Vec<Network>
            => key::<Vec<_>>("serf_lan_allowed_cidrs|serf_wan_allowed_cidrs")
                .shown_as("SerfAllowedCIDRs*", |networks| networks.iter().map(as_string).collect()),
        /// The keyring file. `None` without `data_dir` or with `disable_keyring_file`.
        keyring_file: Option<PathBuf> = keyring_file(host, stem),
        /// The file that persists the member list across restarts. `None` without `data_dir`.
        snapshot: Option<PathBuf> = file(host, stem, "snapshot"),
        /// The agents to join.
        join: Join => nested(),
    }
    fn new(host: &HostSettings, bind: Option<IpAddr>, advertise: SocketAddr, stem: &str);
}

keys! {
    /// The agents to join in one pool.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Join {
        /// Agents to join at startup. Startup fails if none of them responds.
        start: Vec<JoinTarget>
            => key_with("start_join|start_join_wan", targets)
                .shown_as("StartJoinAddrs*", |entries| without_arguments(entries)),
        /// Agents to join in the background. The agent retries until one responds. An entry
        /// `exec=PROGRAM ARGUMENT…` runs that program at most once per `retry_interval`, without a shell, and
        /// joins the addresses that it prints. An entry `provider=…` asks [a cloud](migrating.md#cloud-auto-join).
        retry: Vec<JoinTarget>
            => key_with("retry_join|retry_join_wan", targets)
                .shown_as("RetryJoin*", |entries| without_arguments(entries)),
        /// Time between join attempts, at least 100 ms.
        interval: Duration = Duration::from_secs(30)
            => duration_clamped("retry_interval|retry_interval_wan", Duration::from_millis(100)..=Duration::MAX)
                .shown_as("RetryJoinInterval*", as_go_duration),
        /// Number of failed join attempts after which the agent exits; 0 means unlimited.
        max_attempts: u32
            => integer("retry_max|retry_max_wan", 0..=u32::MAX.into())
                .shown("RetryJoinMaxAttempts*"),
    }
}

/// Shows in `/v1/agent/self` whether there is a gossip key, without revealing the key.
fn present_key(key: Option<&GossipKey>) -> keys::Json {
    let text = if key.is_some() { "hidden" } else { "" };
    text.into()
}

/// Shows join targets in `/v1/agent/self`. Omits the arguments of programs and providers, which may
/// be a cloud's credentials.
fn without_arguments(targets: &[JoinTarget]) -> keys::Json {
    let present = |target: &JoinTarget| match herald_discover::Source::parse(target) {
        Ok(Some(source)) => source.to_string(),
        _ => target.clone(),
    };
    targets.iter().map(present).collect()
}

impl Pool {
    fn lan(host: &HostSettings, identity: &Identity) -> Self {
        Self::new(host, host.lan_bind, identity.serf_lan, "local")
    }

    fn wan(host: &HostSettings, identity: &Identity) -> Option<Self> {
        if !identity.server {
            return None;
        }
        let advertise = identity.serf_wan?;
        Some(Self {
            swim: swim::SwimConfig::wan(),
            ..Self::new(host, host.wan_bind, advertise, "remote")
        })
    }
}

/// Declares the settings of the pool `name`, which is `LAN` or `WAN`. In `/v1/agent/self`, `name`
/// replaces the `*` in each field name.
fn pool<T: Keys>(name: &'static str) -> keys::Key<T> {
    let mut key = keys::nested::<T>();
    key.reader = Box::new(move |source| {
        // For the WAN pool, use the second name in declarations such as
        // `retry_join|retry_join_wan`.
        source.is_wan = name == "WAN";
        T::read(source)
    });
    key.show = Box::new(move |pool, shown| {
        let mut fields = serde_json::Value::Null;
        pool.show(&mut fields);
        for (key, value) in fields.as_object().into_iter().flatten() {
            shown[key.replace('*', name)] = value.clone();
        }
    });
    key
}

/// Returns the path of a pool's file, in the same location as Consul. `stem` is `local` for the LAN
/// pool and `remote` for the WAN pool, and `kind` is the file's extension.
fn file(host: &HostSettings, stem: &str, kind: &str) -> Option<PathBuf> {
    Some(pool_file(&host.own_directory()?, stem, kind))
}

/// Returns the path of a pool's keyring file, unless the keys are to stay in memory.
fn keyring_file(host: &HostSettings, stem: &str) -> Option<PathBuf> {
    if host.disable_keyring_file {
        return None;
    }
    file(host, stem, "keyring")
}

/// Returns the path of a pool's file within `data_dir`. `stem` and `kind` are as for `file`.
pub(super) fn pool_file(data_dir: &Path, stem: &str, kind: &str) -> PathBuf {
    data_dir.join(format!("serf/{stem}.{kind}"))
}

fn gossip_key(field: &mut Field<'_>) -> Option<GossipKey> {
    let expected = "a base64-encoded key as a string";
    field.non_empty()?.parse(expected, read_key)
}

/// The setting yields no gossip key.
#[derive(Debug, thiserror::Error)]
enum GossipKeyError {
    #[error(transparent)]
    File(#[from] KeyFileError),
    #[error(transparent)]
    Invalid(#[from] KeyError),
}

/// Parses a gossip key, or reads it from a file for `@path`.
fn read_key(text: &str) -> Result<GossipKey, GossipKeyError> {
    Ok(resolve_key_argument(text)?.parse::<GossipKey>()?)
}

/// The file that `@path` names yields no key.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The file cannot be read.
    #[error("cannot read the key in {path}: {}", describe_io_error(.error))]
    Read {
        /// The path as given.
        path: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// The file has nothing but whitespace.
    #[error("cannot read the key in {path}: the file is empty")]
    Empty {
        /// The path as given.
        path: String,
    },
}

/// Returns `text`, or for `@path` the content of that file.
///
/// # Errors
/// The file cannot be read, or is empty.
pub fn resolve_key_argument(text: &str) -> Result<String, KeyFileError> {
    let Some(path) = text.strip_prefix('@') else {
        return Ok(text.to_owned());
    };
    match read_key_file(path) {
        Ok(key) if key.is_empty() => Err(KeyFileError::Empty { path: path.to_owned() }),
        Ok(key) => Ok(key),
        Err(error) => Err(KeyFileError::Read { path: path.to_owned(), error }),
    }
}

/// Maximum number of bytes read from a key file.
const MAX_KEY_FILE_BYTES: u64 = 4_096;

/// Reads a key file and trims surrounding whitespace.
fn read_key_file(path: &str) -> io::Result<String> {
    let mut text = String::new();
    let mut file = File::open(path)?.take(MAX_KEY_FILE_BYTES);
    file.read_to_string(&mut text)?;
    Ok(text.trim().to_owned())
}
