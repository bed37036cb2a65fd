//! The `acl` and `audit` settings.

use std::time::Duration;

use herald_document::keys::Key;
use herald_document::{Field, FromField, from_field, keys};
use herald_runtime::log::FileConfig;
use herald_types::{Datacenter, TokenSecret};

/// Earlier names of settings, each with its current name. All are accepted. An earlier name outside
/// `acl.tokens` also causes a warning.
pub const LEGACY_KEYS: [(&str, &str); 12] = [
    ("acl.tokens.agent_master", "acl.tokens.agent_recovery"),
    ("acl.tokens.master", "acl.tokens.initial_management"),
    ("acl_agent_master_token", "acl.tokens.agent_recovery"),
    ("acl_agent_token", "acl.tokens.agent"),
    ("acl_default_policy", "acl.default_policy"),
    ("acl_down_policy", "acl.down_policy"),
    ("acl_enable_key_list_policy", "acl.enable_key_list_policy"),
    ("acl_master_token", "acl.tokens.initial_management"),
    ("acl_replication_token", "acl.tokens.replication"),
    ("acl_token", "acl.tokens.default"),
    ("acl_ttl", "acl.token_ttl"),
    ("acl_datacenter", "primary_datacenter"),
];

/// The settings of an audit sink that have only one valid value, as in Consul.
const FIXED_SINK_SETTINGS: [(&str, &str); 3] =
    [("type", "file"), ("format", "json"), ("delivery_guarantee", "best-effort")];

keys! {
    /// The settings of access control.
    #[derive(Clone, Debug)]
    pub struct Config {
        /// Requires tokens as the rules demand. Enable it on the servers first, then on the client
        /// agents.
        enabled: bool => key("acl.enabled").shown("ACLsEnabled"),
        /// What a token may do where none of its rules applies: `allow` or `deny`. With `allow`, the
        /// agent records what `deny` would refuse, for `herald acl suggest`. Default: `"allow"`.
        default_policy: DefaultPolicy
            => renamed("acl.default_policy").shown_as("ACLResolverSettings.ACLDefaultPolicy", as_string),
        /// What a client agent allows at its own endpoints and in DNS while no server responds, and what
        /// a server allows to global tokens while the primary datacenter does not. `extend-cache` and `async-cache` retain the permissions of the tokens that it knows,
        /// `deny` refuses everything, and `allow` allows everything, except at a server. Default: `"extend-cache"`.
        down_policy: DownPolicy
            => renamed("acl.down_policy").shown_as("ACLResolverSettings.ACLDownPolicy", as_string),
        /// How long a client agent relies on a token without hearing from a server, before
        /// `acl.down_policy` applies. herald servers report changes immediately; from Consul
        /// servers, changed policies are also fetched at this interval. It is also how long a server
        /// relies on its copies of global tokens while replication fails.
        token_ttl: Duration = Duration::from_secs(30) => renamed("acl.token_ttl"),
        /// Saves the tokens that are set with `herald acl set-agent-token` in `data_dir`. They then
        /// take precedence over `acl.tokens`.
        enable_token_persistence: bool => key("acl.enable_token_persistence"),
        /// Requires the `list` permission on a prefix for listing its keys.
        enable_key_list_policy: bool => renamed("acl.enable_key_list_policy"),
        /// The datacenter that owns policies, roles and global tokens. The servers of all other
        /// datacenters replicate them. Default: this datacenter.
        primary_datacenter: Option<Datacenter> => renamed("primary_datacenter"),
        /// Secret of a management token that a server creates at startup if it does not exist. This
        /// replaces `herald acl bootstrap`.
        initial_management: Option<TokenSecret> => renamed("acl.tokens.initial_management"),
        /// Token for requests that have none, and the fallback for the `agent`, `dns` and
        /// `config_file_service_registration` tokens.
        default_token: Option<TokenSecret> => renamed("acl.tokens.default").reloads(),
        /// Token with which the agent maintains its node and removes its services. It needs the
        /// node's identity.
        agent_token: Option<TokenSecret> => renamed("acl.tokens.agent").reloads(),
        /// A secret that grants `agent:write` and `node:read` on this agent alone, even while no
        /// server responds.
        recovery_token: Option<TokenSecret> => renamed("acl.tokens.agent_recovery").reloads(),
        /// Token with which a server replicates from the primary datacenter. It needs `acl:write`.
        replication_token: Option<TokenSecret> => renamed("acl.tokens.replication").reloads(),
        /// Token for the services and checks in configuration files that have no `token`.
        registration_token: Option<TokenSecret>
            => key("acl.tokens.config_file_service_registration").reloads(),
        /// Token whose permissions determine which services and nodes DNS reveals.
        dns_token: Option<TokenSecret> => key("acl.tokens.dns").reloads(),
        /// Writes the audit log, which records who changed what. It needs `audit.sink`.
        audit_enabled: bool => key("audit.enabled"),
        /// The audit log's file, as one block `sink "name" { path = "…" }`. The block also takes
        /// `rotate_bytes`, `rotate_duration` and `rotate_max_files`, which work like the
        /// `log_rotate_*` settings. Default: none.
        audit_file: Option<FileConfig> => key_with("audit.sink", audit_sink),
    }
}

impl Config {
    /// Returns whether a caller needs a token for whatever no rule allows.
    pub fn denies_by_default(&self) -> bool {
        self.enabled && self.default_policy == DefaultPolicy::Deny
    }
}

/// The decision where no rule applies.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    strum::Display,
    strum::EnumString,
    strum::IntoStaticStr,
)]
#[strum(serialize_all = "lowercase")]
pub enum DefaultPolicy {
    /// Everything but the `acl` resource is allowed.
    #[default]
    Allow,
    /// Nothing is allowed.
    Deny,
}

/// What a client agent allows while no server can resolve a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum DownPolicy {
    /// A token that was resolved before retains its permissions, and any other has none.
    #[default]
    #[strum(to_string = "extend-cache", serialize = "async-cache")]
    ExtendCache,
    /// Nothing is allowed.
    Deny,
    /// Everything is allowed.
    Allow,
}

from_field! {
    DefaultPolicy => |field| field.non_empty()?.parse("a string", |text| {
        text.parse().map_err(|_| "expected allow or deny")
    }),
    DownPolicy => |field| field.non_empty()?.parse("a string", |text| {
        text.parse().map_err(|_| "expected extend-cache, async-cache, deny or allow")
    }),
}

/// Declares a key that is also read under its [`LEGACY_KEYS`]. The current name takes precedence.
fn renamed<T: FromField + 'static>(name: &'static str) -> Key<T> {
    Key::new(name, move |source| {
        let legacy_keys = LEGACY_KEYS.iter().filter(|(_, current)| *current == name);
        let legacy_names = legacy_keys.map(|(legacy, _)| *legacy);

        // Take every name from the source, since a key that is left there is reported as unknown.
        // The last name that is set wins, and the current name comes last.
        let mut value = None;
        for candidate in legacy_names.chain([name]) {
            if let Some(mut field) = source.take(candidate)
                && let Some(found) = field.get::<T>()
            {
                value = Some(found);
            }
        }
        value
    })
}

/// Reads `audit.sink`, which has at most one sink. Returns `None` if there is no valid sink. The
/// inner option is the type of the setting, and is always `Some`.
#[expect(clippy::option_option, reason = "the outer option says whether the key is set")]
fn audit_sink(field: &mut Field<'_>) -> Option<Option<FileConfig>> {
    let mut sinks = field.map(|sink| {
        sink.object(|fields| {
            for (key, expected) in FIXED_SINK_SETTINGS {
                let check = |text: &str| {
                    if text == expected { Ok(()) } else { Err(format!("expected {expected}")) }
                };
                fields.get_with(key, |setting| setting.parse("a string", check));
            }
            // `mode` sets the file's permissions. Ignoring it could leave the log readable to more
            // users than intended.
            fields.reject_unsupported(&["mode"]);

            // For each limit, zero selects the default.
            let max_age: Duration = fields.get("rotate_duration");
            let max_files: usize =
                fields.get_with("rotate_max_files", |count| count.integer(0..=1_000_000));
            let path = fields.get("path");
            let max_bytes: u64 = fields.get("rotate_bytes");
            FileConfig {
                path,
                max_bytes: if max_bytes == 0 { None } else { Some(max_bytes) },
                max_age: if max_age.is_zero() { FileConfig::default().max_age } else { max_age },
                max_rotated_files: if max_files == 0 { None } else { Some(max_files) },
            }
        })
    })?;

    let (_, file) = sinks.pop()?;
    if !sinks.is_empty() || file.path.as_os_str().is_empty() {
        return field.reject("expected one sink, with a path");
    }
    Some(Some(file))
}

#[cfg(test)]
mod tests {
    use herald_document::keys::{Keys as _, Source};
    use herald_document::{self as document, Dialect, Problem};
    use herald_hcl as hcl;

    use super::*;
    use crate::fixtures::assert_error;

    fn read(text: &str) -> Result<Config, Problem> {
        let node = hcl::parse("test.hcl", text).unwrap();
        let result = document::read(node, Dialect::File, |fields| {
            Config::read(&mut Source { fields, is_wan: false, reloadable: Vec::new() })
        });
        let apply = result.map_err(|mut problems| problems.remove(0))?.value;
        let mut config = Config::default();
        apply(&mut config);
        Ok(config)
    }

    fn sink(settings: &str) -> String {
        format!("audit {{ sink \"main\" {{\npath = \"audit.json\"\n{settings}\n}} }}")
    }

    #[test]
    fn earlier_name_sets_only_its_own_setting() {
        let config = read(r#"acl_token = "a""#).unwrap();
        assert_eq!(config.default_token.as_deref(), Some("a"));
        assert_eq!(config.agent_token, None);
    }

    #[test]
    fn current_name_takes_precedence() {
        let config = read("acl_ttl = \"1s\"\nacl { token_ttl = \"2s\" }").unwrap();
        assert_eq!(config.token_ttl, Duration::from_secs(2));
    }

    #[test]
    fn policies_take_the_values_of_consul() {
        for (text, expected) in [
            ("", DownPolicy::ExtendCache),
            ("async-cache", DownPolicy::ExtendCache),
            ("deny", DownPolicy::Deny),
            ("allow", DownPolicy::Allow),
        ] {
            let config = read(&format!("acl {{ down_policy = \"{text}\" }}")).unwrap();
            assert_eq!(config.down_policy, expected);
        }
        let config = read(r#"acl { default_policy = "deny" }"#).unwrap();
        assert_eq!(config.default_policy, DefaultPolicy::Deny);
        assert_error(read(r#"acl { default_policy = "x" }"#), "expected allow or deny");
    }

    #[test]
    fn audit_sink_rotates_daily_and_retains_all_files_by_default() {
        let file = read(&sink("")).unwrap().audit_file.unwrap();
        assert_eq!(file.path.to_str(), Some("audit.json"));
        assert_eq!(file.max_age, Duration::from_secs(86_400));
        assert_eq!(file.max_bytes, None);
        assert_eq!(file.max_rotated_files, None);
    }

    #[test]
    fn audit_sink_takes_limits_for_rotation() {
        let settings = "rotate_bytes = 1\nrotate_duration = \"5s\"\nrotate_max_files = 2";
        let file = read(&sink(settings)).unwrap().audit_file.unwrap();
        assert_eq!(file.max_age, Duration::from_secs(5));
        assert_eq!(file.max_bytes, Some(1));
        assert_eq!(file.max_rotated_files, Some(2));
    }

    #[test]
    fn audit_log_has_one_sink_which_is_a_file_of_json() {
        assert!(read(&sink("type = \"file\"\nformat = \"json\"")).is_ok());
        assert!(read("audit { sink {} }").unwrap().audit_file.is_none());
        assert_error(read(&sink(r#"type = "syslog""#)), "expected file");
        assert_error(read(&sink(r#"mode = "0600""#)), "is not supported");
        for sinks in [r#"sink "a" {}"#, r#"sink { a { path = "a" } b { path = "b" } }"#] {
            assert_error(read(&format!("audit {{ {sinks} }}")), "expected one sink, with a path");
        }
    }
}
