//! Access control: what a token may do, and the objects that determine it.
//!
//! This crate decides; the api crate enforces, in `Api::authorize`.
//!
//! - `permission` names what a call needs. `rule` parses policies, and `permissions` merges the
//!   rules of one token and evaluates them.
//! - `object` has tokens, policies, roles, auth methods and binding rules, as Consul encodes them,
//!   and validates changes to them. `template` has the built-in rules, and `response` the other
//!   responses of the HTTP API.
//! - `login` exchanges a JWT for a token.
//! - [`AccessControl`] is one agent's part: its settings (`config`), its own tokens
//!   (`agent_tokens`), compiled tokens, the `dry_run` and the `audit` log.
//!
//! # Invariants
//!
//! - A token that cannot be resolved has no permissions.
//! - `default_policy` never grants the `acl` resource.
//! - Secrets are looked up by their digest, so the time of a lookup reveals nothing about them. No
//!   error or log line contains one.

mod access_control;
mod agent_tokens;
mod audit;
mod config;
mod dry_run;
#[cfg(test)]
mod fixtures;
pub mod login;
pub mod object;
mod permission;
mod permissions;
pub mod response;
pub mod rule;
pub mod template;
mod unknown_tokens;

pub use self::access_control::{AccessControl, StartError};
pub use self::agent_tokens::{AgentTokens, MachineTokens, TokenFileError, TokenKind};
pub use self::audit::{AuditEvent, AuditLog};
pub use self::config::{Config, DefaultPolicy, DownPolicy, LEGACY_KEYS};
pub use self::dry_run::{DRY_RUN_REPORT_INTERVAL, DryRun, MAX_RULES_PER_REPORT, suggest_rules};
pub use self::permission::{Access, AccessDenied, NameSource, Permission, Resource};
pub use self::permissions::{Permissions, Viewer};
pub use self::unknown_tokens::UnknownTokens;
