//! The tokens that an agent uses for its own work. They come from the configuration, and can be set
//! over HTTP.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

use parking_lot::Mutex;
use strum::{EnumCount as _, VariantArray as _};
use tokio::sync::watch;

use herald_base::private_file;
use herald_types::TokenSecret;

use crate::config::Config;

/// A token for each [`TokenKind`].
type Tokens = [Option<TokenSecret>; TokenKind::COUNT];

/// What an agent uses a token for. It displays as its name in `acl.tokens`, and also parses from
/// the earlier names.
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
    /// The configured tokens and the persisted ones. The lock orders changes.
    sources: Mutex<(Tokens, Tokens)>,
    /// `None` without `acl.enable_token_persistence`.
    file: Option<PathBuf>,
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
        let tokens = Self {
            in_use: watch::Sender::new(persisted.clone()),
            sources: Mutex::new((Tokens::default(), persisted)),
            file,
        };
        tokens.reload(config);
        Ok(tokens)
    }

    /// Verifies that an agent can load the file of persisted tokens at `path`. This blocks.
    ///
    /// # Errors
    /// It cannot be read, or is not a JSON object of strings.
    pub fn check_file(path: &std::path::Path) -> io::Result<()> {
        read(path).map(drop)
    }

    /// Returns the token for `kind`, which for most kinds falls back to the default token.
    pub fn get(&self, kind: TokenKind) -> Option<TokenSecret> {
        let in_use = self.in_use.borrow();
        let falls_back = !matches!(kind, TokenKind::Recovery | TokenKind::Replication);
        let fallback = in_use[TokenKind::Default as usize].as_ref().filter(|_| falls_back);
        in_use[kind as usize].as_ref().or(fallback).cloned()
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
            let mut persisted = sources.1.clone();
            persisted[kind as usize].clone_from(&token);
            let pairs = TokenKind::VARIANTS.iter().zip(&persisted);
            let pairs =
                pairs.filter_map(|(kind, token)| Some((kind.to_string(), token.as_deref()?)));
            let text = pairs.collect::<serde_json::Value>().to_string();
            let written = private_file::replace(path, text.as_bytes());
            written.map_err(|source| TokenFileError { path: path.clone(), source })?;
            sources.1 = persisted;
        }
        self.in_use.send_modify(|in_use| in_use[kind as usize] = token);
        Ok(())
    }

    /// Applies the tokens that have changed in the configuration. A token that was set over HTTP
    /// therefore survives an unrelated reload.
    pub fn reload(&self, config: &Config) {
        let (configured, persisted) = &mut *self.sources.lock();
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
            if std::mem::replace(&mut configured[slot], token.clone()) == *token {
                continue;
            }
            if persisted[slot].is_none() {
                self.in_use.send_modify(|in_use| in_use[slot].clone_from(token));
            } else if token.is_some() && persisted[slot] != *token {
                tracing::warn!(
                    "acl.tokens.{kind} has no effect, because a persisted token overrides it"
                );
            }
        }
    }
}

/// Reads a token file, which may be missing. It has the format of Consul's `acl-tokens.json`.
fn read(path: &std::path::Path) -> io::Result<Tokens> {
    let by_name: BTreeMap<String, String> = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
        // The parser's own message could quote a secret.
        text => serde_json::from_slice(&text?)
            .map_err(|_| io::Error::other("it is not a JSON object of strings"))?,
    };
    let mut tokens = Tokens::default();
    for (name, token) in by_name.into_iter().filter(|(_, token)| !token.is_empty()) {
        if let Ok(kind) = name.parse::<TokenKind>() {
            tokens[kind as usize] = Some(token.into());
        }
    }
    Ok(tokens)
}
