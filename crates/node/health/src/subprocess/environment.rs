//! Decides which environment variables a program inherits from the agent, and as which user the
//! program runs.
//!
//! **Invariant**: no program inherits a variable that can hold the agent's tokens or keys.

use std::path::PathBuf;
use std::str::FromStr;

use nix::errno::Errno;
use nix::unistd::User;
use tokio::process::Command;

/// The prefixes of the variables that configure herald.
const OWN_PREFIXES: [&str; 2] = ["CONSUL_", "HERALD_"];
/// Words that mark one of herald's own variables as secret. `LOCAL_CONFIG` holds a whole
/// configuration, with any tokens and the gossip key.
const SECRET_WORDS: [&str; 5] = ["AUTH", "LOCAL_CONFIG", "PASSWORD", "SECRET", "TOKEN"];
/// The variables that systemd meant for the agent alone.
const SYSTEMD_VARS: [&str; 6] = [
    "LISTEN_FDNAMES",
    "LISTEN_FDS",
    "LISTEN_PID",
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
];
/// The variables that a program inherits even under [`Restrictions`]. It also inherits `LC_*`, and
/// those of herald's own variables that are not secret.
const BASIC_VARS: [&str; 8] = ["HOME", "LANG", "LOGNAME", "PATH", "SHELL", "TMPDIR", "TZ", "USER"];

/// Restrictions on a program whose output others can read, such as that of a check.
#[derive(Clone, Debug, Default)]
pub struct Restrictions {
    /// The variables that the program inherits, besides the basic ones.
    pub env_vars: Vec<String>,
    /// The user that the program runs as. `None` means the agent's user.
    pub user: Option<Account>,
}

/// A user of this machine.
#[derive(Clone, Debug)]
pub struct Account {
    name: String,
    user_id: u32,
    group_id: u32,
    home: PathBuf,
}

/// A name does not resolve to a user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccountError {
    /// The user database cannot be read.
    #[error("cannot look up the user {name:?}: {source}")]
    Lookup {
        /// The name of the user.
        name: String,
        /// The system's error.
        source: Errno,
    },
    /// No user has this name.
    #[error("this machine has no user {0:?}")]
    Unknown(String),
}

impl FromStr for Account {
    type Err = AccountError;

    /// Looks up a user by name.
    fn from_str(name: &str) -> Result<Self, AccountError> {
        let user = User::from_name(name)
            .map_err(|source| AccountError::Lookup { name: name.to_owned(), source })?
            .ok_or_else(|| AccountError::Unknown(name.to_owned()))?;
        Ok(Self {
            name: user.name,
            user_id: user.uid.as_raw(),
            group_id: user.gid.as_raw(),
            home: user.dir,
        })
    }
}

/// Sets the environment and the user of `command`.
pub(super) fn apply(command: &mut Command, restrictions: Option<&Restrictions>) {
    command.env_clear();
    for (name, value) in std::env::vars_os() {
        if is_inherited(&name.to_string_lossy(), restrictions) {
            command.env(name, value);
        }
    }

    if let Some(restrictions) = restrictions
        && let Some(user) = &restrictions.user
    {
        // Setting the user ID also drops root's supplementary groups. If the agent may not change
        // its user, the program does not start.
        command.uid(user.user_id).gid(user.group_id);
        command.env("HOME", &user.home);
        command.env("USER", &user.name).env("LOGNAME", &user.name);
    }
}

fn is_inherited(name: &str, restrictions: Option<&Restrictions>) -> bool {
    if OWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return !SECRET_WORDS.iter().any(|word| name.contains(word));
    }
    if SYSTEMD_VARS.contains(&name) {
        return false;
    }
    let Some(restrictions) = restrictions else {
        return true;
    };
    let is_basic = BASIC_VARS.contains(&name) || name.starts_with("LC_");
    is_basic || restrictions.env_vars.iter().any(|listed| listed == name)
}
