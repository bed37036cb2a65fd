//! The tokens that an agent uses for its own work. They come from the configuration, and can be set
//! over HTTP.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;
use strum::{EnumCount as _, VariantArray as _};
use tokio::sync::watch;

use herald_runtime::fs;
use herald_runtime::private_file;
use herald_types::TokenSecret;

use crate::config::Config;

/// A token for each [`TokenKind`], indexed by `kind as usize`.
type Tokens = [Option<TokenSecret>; TokenKind::COUNT];

/// What an agent uses a token for. A kind displays as its name in `acl.tokens`, and also parses
/// from the names that older releases of Consul used.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    strum::Display,
    strum::EnumCount,
    strum::EnumString,
    strum::VariantArray,
)]
pub enum TokenKind {
    /// Requests without a token.
    #[strum(to_string = "default", serialize = "acl_token")]
    Default,
    /// The agent's node, and the removal of its services.
    #[strum(to_string = "agent", serialize = "acl_agent_token")]
    Agent,
    /// Access to this agent without a server.
    #[strum(
        to_string = "agent_recovery",
        serialize = "agent_master",
        serialize = "acl_agent_master_token"
    )]
    Recovery,
    /// Replication from the primary datacenter.
    #[strum(to_string = "replication", serialize = "acl_replication_token")]
    Replication,
    /// Services and checks in configuration files.
    #[strum(to_string = "config_file_service_registration")]
    Registration,
    /// DNS.
    #[strum(to_string = "dns")]
    Dns,
}

/// The file of persisted tokens cannot be read or written. The tokens in use have not changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the token file {}: {source}", path.display())]
pub struct TokenFileError {
    path: PathBuf,
    source: io::Error,
}

/// The tokens of one agent.
#[derive(Debug, Default)]
pub struct AgentTokens {
    in_use: watch::Sender<Tokens>,
    /// This lock also serializes the changes of `in_use`.
    sources: Mutex<Sources>,
    /// `None` without `acl.enable_token_persistence`.
    file: Option<PathBuf>,
    machine: OnceLock<MachineTokens>,
}

/// The tokens that an agent has because it has joined a closed cluster.
#[derive(Debug)]
pub struct MachineTokens {
    /// For its node, and for the services in its files.
    pub agent: TokenSecret,
    /// For DNS.
    pub dns: TokenSecret,
}

/// The tokens that the agent would start with.
#[derive(Debug, Default)]
struct Sources {
    /// The tokens in the configuration, as of the last reload.
    configured: Tokens,
    /// The tokens in the token file, which take precedence.
    persisted: Tokens,
}

impl AgentTokens {
    /// Loads the configured tokens, and those in `file`, which take precedence. This blocks.
    pub(crate) fn load(config: &Config, file: Option<PathBuf>) -> Result<Self, TokenFileError> {
        let persisted = match &file {
            Some(path) => {
                read(path).map_err(|source| TokenFileError { path: path.clone(), source })?
            }
            None => Tokens::default(),
        };
        // Start without configured tokens, so that `reload` sees each of them as a change.
        let tokens = Self {
            in_use: watch::Sender::new(persisted.clone()),
            sources: Mutex::new(Sources { configured: Tokens::default(), persisted }),
            file,
            machine: OnceLock::new(),
        };
        tokens.reload(config);
        Ok(tokens)
    }

    /// Verifies that an agent can load the file of persisted tokens at `path`. This blocks.
    ///
    /// # Errors
    /// It cannot be read, or is not a JSON object of strings.
    pub fn check_file(path: &Path) -> io::Result<()> {
        read(path).map(drop)
    }

    /// Sets the tokens of this machine. Call this once, before any token is used.
    pub fn set_machine_tokens(&self, tokens: MachineTokens) {
        self.machine.get_or_init(|| tokens);
    }

    /// Returns the token for `kind`. Most kinds fall back to the machine's, or else to the default
    /// token.
    pub fn get(&self, kind: TokenKind) -> Option<TokenSecret> {
        let in_use = self.in_use.borrow();
        if let Some(token) = &in_use[kind as usize] {
            return Some(token.clone());
        }
        match (kind, self.machine.get()) {
            (TokenKind::Recovery | TokenKind::Replication, _) => None,
            (TokenKind::Agent | TokenKind::Registration, Some(machine)) => {
                Some(machine.agent.clone())
            }
            (TokenKind::Dns, Some(machine)) => Some(machine.dns.clone()),
            _ => in_use[TokenKind::Default as usize].clone(),
        }
    }

    /// Subscribes to changes of any token.
    pub fn subscribe(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.in_use.subscribe()
    }

    /// Sets or clears a token, and persists it if that is enabled. This blocks.
    ///
    /// # Errors
    /// [`TokenFileError`].
    pub fn set(&self, kind: TokenKind, token: Option<TokenSecret>) -> Result<(), TokenFileError> {
        let mut sources = self.sources.lock();
        if let Some(path) = &self.file {
            // Change a copy, so that a failed write changes nothing.
            let mut persisted = sources.persisted.clone();
            persisted[kind as usize].clone_from(&token);
            write(path, &persisted)
                .map_err(|source| TokenFileError { path: path.clone(), source })?;
            sources.persisted = persisted;
        }
        self.in_use.send_modify(|in_use| in_use[kind as usize] = token);
        Ok(())
    }

    /// Applies the tokens that have changed in the configuration. A token that was set over HTTP
    /// therefore survives an unrelated reload.
    pub fn reload(&self, config: &Config) {
        let mut sources = self.sources.lock();
        for &kind in TokenKind::VARIANTS {
            let token = match kind {
                TokenKind::Default => &config.default_token,
                TokenKind::Agent => &config.agent_token,
                TokenKind::Recovery => &config.recovery_token,
                TokenKind::Replication => &config.replication_token,
                TokenKind::Registration => &config.registration_token,
                TokenKind::Dns => &config.dns_token,
            };
            let slot = kind as usize;
            if sources.configured[slot] == *token {
                continue;
            }
            sources.configured[slot].clone_from(token);

            let persisted = &sources.persisted[slot];
            if persisted.is_none() {
                self.in_use.send_modify(|in_use| in_use[slot].clone_from(token));
            } else if token.is_some() && persisted != token {
                tracing::warn!(
                    "acl.tokens.{kind} has no effect, because a persisted token overrides it"
                );
            }
        }
    }
}

/// Reads a token file, which may be missing. It has the format of Consul's `acl-tokens.json`.
fn read(path: &Path) -> io::Result<Tokens> {
    let content = match fs::read(path) {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Tokens::default()),
        Err(error) => return Err(error),
    };
    // The parser's own message could quote a secret.
    let by_name: BTreeMap<String, String> = serde_json::from_slice(&content)
        .map_err(|_| io::Error::other("it is not a JSON object of strings"))?;

    let mut tokens = Tokens::default();
    for (name, token) in by_name {
        if !token.is_empty()
            && let Ok(kind) = name.parse::<TokenKind>()
        {
            tokens[kind as usize] = Some(token.into());
        }
    }
    Ok(tokens)
}

/// Replaces a token file with one that holds `tokens`.
fn write(path: &Path, tokens: &Tokens) -> io::Result<()> {
    let mut by_name = serde_json::Map::new();
    for &kind in TokenKind::VARIANTS {
        if let Some(token) = tokens[kind as usize].as_deref() {
            by_name.insert(kind.to_string(), serde_json::Value::from(token));
        }
    }
    let text = serde_json::Value::Object(by_name).to_string();
    private_file::replace(path, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::fixtures::{Directory, assert_error};

    fn with_agent_token(token: &str) -> Config {
        Config { agent_token: Some(token.into()), ..Config::default() }
    }

    #[test]
    fn each_kind_has_its_own_setting() {
        let config = Config {
            default_token: Some("default".into()),
            agent_token: Some("agent".into()),
            recovery_token: Some("agent_recovery".into()),
            replication_token: Some("replication".into()),
            registration_token: Some("config_file_service_registration".into()),
            dns_token: Some("dns".into()),
            ..Config::default()
        };
        let tokens = AgentTokens::load(&config, None).unwrap();
        for &kind in TokenKind::VARIANTS {
            assert_eq!(tokens.get(kind).as_deref(), Some(kind.to_string().as_str()));
        }
    }

    #[test]
    fn recovery_and_replication_do_not_fall_back_to_the_default_token() {
        let tokens = AgentTokens::default();
        tokens.set(TokenKind::Default, Some("default".into())).unwrap();
        for kind in [TokenKind::Agent, TokenKind::Registration, TokenKind::Dns] {
            assert_eq!(tokens.get(kind).as_deref(), Some("default"));
        }
        assert_eq!(tokens.get(TokenKind::Recovery), None);
        assert_eq!(tokens.get(TokenKind::Replication), None);
    }

    #[test]
    fn token_set_over_http_lasts_until_its_setting_changes() {
        let tokens = AgentTokens::load(&with_agent_token("old"), None).unwrap();
        tokens.set(TokenKind::Agent, Some("http".into())).unwrap();
        let changes = tokens.subscribe();

        tokens.reload(&with_agent_token("old"));
        assert_eq!(tokens.get(TokenKind::Agent).as_deref(), Some("http"));
        assert!(!changes.has_changed().unwrap());

        tokens.reload(&with_agent_token("new"));
        assert_eq!(tokens.get(TokenKind::Agent).as_deref(), Some("new"));
        assert!(changes.has_changed().unwrap());
    }

    #[test]
    fn persisted_token_overrides_the_setting_until_it_is_cleared() {
        let directory = Directory::create();
        let path = directory.0.join("tokens.json");
        let start = || AgentTokens::load(&with_agent_token("setting"), Some(path.clone())).unwrap();
        let first = start();
        first.set(TokenKind::Agent, Some("a".into())).unwrap();
        first.set(TokenKind::Dns, Some("d".into())).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), r#"{"agent":"a","dns":"d"}"#);

        let second = start();
        assert_eq!(second.get(TokenKind::Agent).as_deref(), Some("a"));
        second.set(TokenKind::Agent, None).unwrap();
        assert_eq!(start().get(TokenKind::Agent).as_deref(), Some("setting"));
    }

    #[test]
    fn file_of_consul_may_have_earlier_names_unknown_ones_and_empty_tokens() {
        let directory = Directory::create();
        let path = directory.0.join("tokens.json");
        fs::write(&path, r#"{"agent_master": "m", "default": "", "other": "o"}"#).unwrap();
        let tokens = AgentTokens::load(&Config::default(), Some(path)).unwrap();
        assert_eq!(tokens.get(TokenKind::Recovery).as_deref(), Some("m"));
        assert_eq!(tokens.get(TokenKind::Default), None);
    }

    #[test]
    fn file_may_be_missing_but_not_unreadable_or_invalid() {
        let directory = Directory::create();
        let path = directory.0.join("tokens.json");
        AgentTokens::check_file(&path).unwrap();
        assert!(AgentTokens::check_file(&directory.0).is_err());
        fs::write(&path, r#""secret""#).unwrap();
        let error = AgentTokens::check_file(&path).unwrap_err();
        assert_eq!(error.to_string(), "it is not a JSON object of strings");
    }

    #[test]
    fn token_that_cannot_be_persisted_is_not_used() {
        let directory = Directory::create();
        let path = directory.0.join("tokens.json");
        let tokens = AgentTokens::load(&with_agent_token("old"), Some(path.clone())).unwrap();
        // A directory in the file's place makes the write fail.
        fs::create_dir(path).unwrap();
        assert_error(tokens.set(TokenKind::Agent, Some("new".into())), "cannot use the token file");
        assert_eq!(tokens.get(TokenKind::Agent).as_deref(), Some("old"));
    }

    #[test]
    fn machine_tokens_serve_only_the_agent_itself_and_yield_to_configured_ones() {
        let tokens = AgentTokens::default();
        tokens.set_machine_tokens(MachineTokens { agent: "agent".into(), dns: "dns".into() });
        assert_eq!(tokens.get(TokenKind::Default), None);

        tokens.set(TokenKind::Default, Some("default".into())).unwrap();
        tokens.set(TokenKind::Agent, Some("configured".into())).unwrap();

        assert_eq!(tokens.get(TokenKind::Agent).as_deref(), Some("configured"));
        assert_eq!(tokens.get(TokenKind::Registration).as_deref(), Some("agent"));
        assert_eq!(tokens.get(TokenKind::Dns).as_deref(), Some("dns"));
    }
}
