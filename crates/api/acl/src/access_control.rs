//! One agent's part of access control, and the cache of compiled tokens on a server.
//!
//! To compile a token is to merge the rules of its policies, roles and identities into
//! [`Permissions`].

use std::collections::HashMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::chain;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;

use herald_document::Problem;
use herald_runtime::metrics::Metrics;
use herald_runtime::simulation::rare_branch;
use herald_runtime::task::Tasks;
use herald_store::acl::{Acl, Kind};
use herald_types::{Datacenter, Index, NodeName, TokenSecret};

use crate::agent_tokens::{AgentTokens, TokenFileError, TokenKind};
use crate::audit::AuditLog;
use crate::config::{Config, DefaultPolicy};
use crate::dry_run::DryRun;
use crate::object::{ANONYMOUS_SECRET, Digest, Object as _, Policy, Role, Token};
use crate::permission::AccessDenied;
use crate::permissions::{Permissions, SourcedRule};
use crate::rule::RuleParser;
use crate::unknown_tokens::UnknownTokens;

/// The cache is emptied when its weight exceeds this. A token weighs its number of rules plus
/// [`TOKEN_WEIGHT`].
const MAX_CACHE_WEIGHT: usize = 500_000;
/// The weight of a cached token without rules, which accounts for the fixed size of its entry.
const TOKEN_WEIGHT: usize = 10;

/// The settings and state of access control in one agent. The default is disabled.
#[derive(derive_more::Debug, smart_default::SmartDefault)]
pub struct AccessControl {
    /// The settings at startup. The current tokens are in `tokens`.
    pub config: Config,
    /// Parses the rules of policies.
    pub rule_parser: RuleParser,
    /// The agent's own tokens.
    pub tokens: AgentTokens,
    /// The tokens that another server did not know when this agent sent them.
    pub unknown_tokens: UnknownTokens,
    /// What `default_policy = "deny"` would have refused.
    pub dry_run: DryRun,
    /// The audit log, if it is enabled.
    pub audit: Option<AuditLog>,
    /// An operator allows another bootstrap by writing the reset index to any of these files.
    pub bootstrap_reset_files: Vec<PathBuf>,
    /// Signals that the DNS token or its permissions have changed. Whatever was fetched with that
    /// token is then invalid.
    pub dns_changes: watch::Sender<()>,
    /// Whether this server of a closed cluster has yet to store its own tokens. Refusals wait for that.
    pub is_storing_tokens: watch::Sender<bool>,
    /// Counts the refused calls.
    pub denials: Counter,
    /// The permissions of any caller while access is not controlled.
    #[default(Arc::new(Permissions::unrestricted()))]
    pub unrestricted: Arc<Permissions>,
    datacenter: String,
    node: String,
    #[debug(skip)]
    cache: RwLock<Cache>,
}

/// Access control cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The persisted tokens cannot be read.
    #[error(transparent)]
    Tokens(#[from] TokenFileError),
    /// The audit log cannot be created.
    #[error("audit.sink: cannot write {}: {}", .0.path.display(), .0.source)]
    Audit(herald_runtime::log::FileError),
}

#[derive(Default)]
struct Cache {
    by_digest: HashMap<Digest, Cached>,
    /// The total weight of the tokens that were added since the cache was last emptied. Replacing
    /// an entry does not subtract the old entry's weight.
    weight: usize,
}

struct Cached {
    permissions: Arc<Permissions>,
    /// The value that [`Acl::last_change`] had at the latest check of this entry. While that value
    /// stays the same, the entry needs no further check.
    checked_at: Index,
    versions: Versions,
}

/// The indexes of the objects from which a token was compiled. The compiled permissions are current
/// while these indexes are unchanged.
#[derive(PartialEq, Eq)]
struct Versions {
    /// The last change of the token.
    token: Index,
    /// The last change of any policy or role.
    rules: Index,
}

impl AccessControl {
    /// Loads the agent's tokens and opens the audit log, with blocking I/O. `data_dir` is `None` if
    /// the agent persists nothing. `operator_dirs` are where an operator may put a file.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(
        config: Config,
        rule_parser: RuleParser,
        (datacenter, node): (&Datacenter, &NodeName),
        data_dir: Option<&Path>,
        operator_dirs: &[PathBuf],
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Result<Arc<Self>, StartError> {
        let token_file = match data_dir {
            Some(dir) if config.enable_token_persistence => Some(dir.join("acl-tokens.json")),
            _ => None,
        };
        let audit = match &config.audit_file {
            Some(file) if config.audit_enabled => {
                AuditLog::start(file.clone(), metrics, tasks).map(Some)
            }
            _ => Ok(None),
        };

        let help = "Calls that this agent refused because of their token";
        Ok(Arc::new(Self {
            tokens: AgentTokens::load(&config, token_file)?,
            audit: audit.map_err(StartError::Audit)?,
            bootstrap_reset_files: operator_dirs
                .iter()
                .map(|dir| dir.join("acl-bootstrap-reset"))
                .collect(),
            denials: metrics.register("acl_denials", help, Counter::default()),
            datacenter: datacenter.to_string(),
            node: node.to_string(),
            config,
            rule_parser,
            ..Self::default()
        }))
    }

    /// Returns whether this agent records what `default_policy = "deny"` would refuse.
    pub fn is_dry_run(&self) -> bool {
        self.config.enabled && self.config.default_policy == DefaultPolicy::Allow
    }

    /// Returns the primary datacenter. Returns `None` if ACLs are disabled, or if this agent is in
    /// the primary datacenter.
    pub fn remote_primary(&self) -> Option<&Datacenter> {
        match &self.config.primary_datacenter {
            Some(primary) if self.config.enabled && primary.as_str() != self.datacenter => {
                Some(primary)
            }
            _ => None,
        }
    }

    /// Returns the permissions of the recovery token, or `None` if `token` is not the recovery
    /// token.
    pub fn resolve_recovery(&self, token: Option<&TokenSecret>) -> Option<Permissions> {
        let recovery = self.tokens.get(TokenKind::Recovery)?;
        // Digests are compared, so that the time taken reveals nothing about the secret.
        if Digest::of(token?) != Digest::of(&recovery) {
            return None;
        }

        // Quote the node name for the rules. A JSON string displays with quotes and escapes, which
        // HCL reads too.
        let node = serde_json::Value::from(&*self.node);
        let text =
            format!("agent {node} {{ policy = \"write\" }} node {node} {{ policy = \"read\" }}");
        let rules = self.sourced_rules("the recovery token".to_owned(), &text).unwrap_or_default();
        Some(Permissions::new(&format!("agent-recovery:{}", self.node), rules))
    }

    /// Returns the permissions of `token` from a server's state. `None` is the anonymous token.
    ///
    /// # Errors
    /// The token does not exist or has expired, or one of its policies is unusable.
    pub fn resolve(
        &self,
        acl: &Acl,
        token: Option<&TokenSecret>,
    ) -> Result<Arc<Permissions>, AccessDenied> {
        let secret: &str = token.map_or(ANONYMOUS_SECRET, |secret| secret);
        let digest = Digest::of(secret);
        let permissions = match self.find_current(acl, &digest) {
            Some(permissions) => permissions,
            None => self.refresh(acl, digest, secret)?,
        };
        if permissions.has_expired() {
            return Err(AccessDenied::UnknownToken);
        }
        Ok(permissions)
    }

    /// Returns whether `token` is a local token of the datacenter whose objects are `acl`.
    pub fn is_local_token(&self, acl: &Acl, token: Option<&TokenSecret>) -> bool {
        self.config.enabled
            && self.resolve(acl, token).is_ok_and(|permissions| permissions.is_local)
    }

    /// Merges the rules of `token`, whose linked objects are `roles` and `policies`.
    ///
    /// # Errors
    /// A policy cannot be parsed. Skipping it could drop a `deny` rule.
    pub fn compile(
        &self,
        token: &Token,
        roles: &[Role],
        policies: &[Policy],
    ) -> Result<Permissions, AccessDenied> {
        let effective =
            token.effective_policies(roles, policies, &self.datacenter).map_err(unresolvable)?;
        let mut granted = Vec::new();
        for policy in effective {
            let text = policy.rules.as_deref().unwrap_or_default();
            // A policy without an ID was rendered from a template, which its description names.
            let source = if policy.id.is_empty() {
                policy.description
            } else {
                format!("policy {:?}", policy.name)
            };
            granted.extend(self.sourced_rules(source, text).map_err(unresolvable)?);
        }

        let mut permissions = Permissions::new(&token.accessor, granted);
        permissions.fingerprint.clone_from(&token.hash.0);
        let role_links = roles.iter().map(|role| (&role.id, &role.hash));
        let policy_links = policies.iter().map(|policy| (&policy.id, &policy.hash));
        for (id, hash) in chain(role_links, policy_links) {
            permissions.links.push(id.clone());
            permissions.fingerprint.extend_from_slice(&hash.0);
        }

        // The default time gives the timestamp zero, which means that the token never expires.
        permissions.expires = token.expires.unwrap_or_default().timestamp();
        permissions.is_local = token.is_local;
        permissions.checks_key_lists = self.config.enable_key_list_policy;
        permissions.allows_by_default = self.config.default_policy == DefaultPolicy::Allow;
        if permissions.allows_by_default {
            permissions.recorder = Some(self.dry_run.recorder(Some(token.secret.as_str().into())));
        }
        Ok(permissions)
    }

    /// Compiles a token from a server's state.
    ///
    /// # Errors
    /// As [`AccessControl::compile`].
    pub fn compile_stored(&self, acl: &Acl, token: &Token) -> Result<Permissions, AccessDenied> {
        let roles: Vec<_> =
            token.roles.iter().filter_map(|link| Role::find(acl, &link.id)).collect();
        let policy_ids = token.policy_ids(&roles);
        let policies: Vec<_> = policy_ids.iter().filter_map(|id| Policy::find(acl, id)).collect();
        self.compile(token, &roles, &policies)
    }

    /// Parses the rules in `text`, and labels each with `source`.
    fn sourced_rules(
        &self,
        source: String,
        text: &str,
    ) -> Result<Vec<SourcedRule>, UnparsableRules> {
        let parsed = match self.rule_parser.parse(text) {
            Ok(parsed) => parsed,
            Err(problem) => return Err(UnparsableRules { label: source, problem }),
        };
        let source: Arc<str> = source.into();
        Ok(parsed.rules.into_iter().map(|rule| (rule, Arc::clone(&source))).collect())
    }

    /// Returns the cached permissions of a token, unless some object has changed since they were
    /// last checked.
    fn find_current(&self, acl: &Acl, digest: &Digest) -> Option<Arc<Permissions>> {
        let cache = self.cache.read();
        let cached = cache.by_digest.get(digest)?;
        if cached.checked_at != acl.last_change() {
            return None;
        }
        Some(Arc::clone(&cached.permissions))
    }

    /// Looks up a token that is not cached, or was last checked before some object changed.
    /// Compiles the token unless its cached permissions are still current.
    fn refresh(
        &self,
        acl: &Acl,
        digest: Digest,
        secret: &str,
    ) -> Result<Arc<Permissions>, AccessDenied> {
        // In the store, a token's name is the digest of its secret.
        let row = acl.find_by_name(Kind::Token, &digest.to_string());
        if row.is_none() && secret != ANONYMOUS_SECRET {
            // A secondary datacenter gets its tokens by replication, so it needs no bootstrap.
            if acl.bootstrap_index().is_none() && self.remote_primary().is_none() {
                return Err(AccessDenied::NotBootstrapped);
            }
            return Err(AccessDenied::UnknownToken);
        }

        let versions = Versions {
            token: row.map_or(Index::ZERO, |row| row.modify_index),
            rules: acl.last_rules_change(),
        };
        let checked_at = acl.last_change();
        if let Some(cached) = self.cache.write().by_digest.get_mut(&digest)
            && cached.versions == versions
        {
            cached.checked_at = checked_at;
            return Ok(Arc::clone(&cached.permissions));
        }

        let token = match row {
            Some(row) => Token::from_row(acl, row),
            // The anonymous token exists, without rules, even before a server has stored it.
            None => Token::anonymous(),
        };
        let mut permissions = self.compile_stored(acl, &token)?;
        // The token is in this server's own state, so the server sees every change to it.
        permissions.is_watched = true;

        let mut cache = self.cache.write();
        cache.weight += TOKEN_WEIGHT + permissions.rule_count();
        // Emptying the cache also drops the entries of deleted tokens, which nothing looks up.
        if cache.weight > MAX_CACHE_WEIGHT || rare_branch("the token cache is full") {
            *cache = Cache::default();
        }
        let permissions = Arc::new(permissions);
        let entry = Cached { permissions: Arc::clone(&permissions), checked_at, versions };
        cache.by_digest.insert(digest, entry);
        Ok(permissions)
    }
}

/// The rules of a stored policy cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("{label}: {problem}")]
struct UnparsableRules {
    /// Where the rules come from, such as `policy "web"`.
    label: String,
    problem: Problem,
}

fn unresolvable(reason: impl Display) -> AccessDenied {
    AccessDenied::Refused(format!("the token cannot be resolved: {reason}"))
}

#[cfg(test)]
mod tests {
    use herald_runtime::log::FileConfig;
    use herald_store::acl::Operation;
    use herald_types::Timestamp;

    use super::*;
    use crate::fixtures::{Directory, Objects, RULE_PARSER, assert_error, links, policy, role};
    use crate::object::{ContentHash, ServiceIdentity};
    use crate::permission::{Access, Resource};

    #[test]
    fn legacy_token_is_refused_rather_than_losing_its_rules() {
        let mut token = Token::new("");
        assert!(AccessControl::default().compile(&token, &[], &[]).is_ok());
        token.legacy_rules = r#"key "" { policy = "deny" }"#.to_owned();
        let refusal = AccessControl::default().compile(&token, &[], &[]).unwrap_err();
        assert!(refusal.to_string().contains("legacy Rules"), "{refusal}");
    }

    const WRITE_WEB: &str = r#"service "web" { policy = "write" }"#;

    fn denying() -> Config {
        Config { enabled: true, default_policy: DefaultPolicy::Deny, ..Config::default() }
    }

    /// Starts the access control of the node `n1` in `dc1`.
    fn start_in(config: Config, directory: &Path) -> Result<Arc<AccessControl>, StartError> {
        let datacenter: Datacenter = "dc1".parse().unwrap();
        let node: NodeName = "n1".parse().unwrap();
        let operator_dirs = [directory.to_owned()];
        let metrics = Metrics::new();
        AccessControl::start(
            config,
            RULE_PARSER,
            (&datacenter, &node),
            Some(directory),
            &operator_dirs,
            &metrics,
            &Tasks::new(),
        )
    }

    fn start(config: Config) -> Arc<AccessControl> {
        start_in(config, Path::new("unused")).unwrap()
    }

    /// Stores `token`, and returns its secret.
    fn put_token(objects: &mut Objects, token: Token) -> TokenSecret {
        let secret = token.secret.as_str().into();
        objects.put(token);
        secret
    }

    #[test]
    fn tokens_are_persisted_only_if_that_is_enabled() {
        let directory = Directory::create();
        for is_enabled in [false, true] {
            let config = Config { enable_token_persistence: is_enabled, ..denying() };
            let control = start_in(config, &directory.0).unwrap();
            control.tokens.set(TokenKind::Dns, Some("d".into())).unwrap();
            assert_eq!(directory.0.join("acl-tokens.json").exists(), is_enabled);
            assert_eq!(control.bootstrap_reset_files, [directory.0.join("acl-bootstrap-reset")]);
        }
    }

    #[tokio::test]
    async fn enabled_audit_log_must_be_writable() {
        let directory = Directory::create();
        let config = |audit_enabled, name: &str| {
            let file = FileConfig { path: directory.0.join(name), ..FileConfig::default() };
            Config { audit_enabled, audit_file: Some(file), ..denying() }
        };
        assert!(start(config(false, "audit.json")).audit.is_none());
        assert!(start(config(true, "audit.json")).audit.is_some());
        let result = start_in(config(true, "missing/audit.json"), &directory.0);
        assert_error(result, "audit.sink: cannot write");
    }

    #[test]
    fn denials_are_exported_as_a_metric() {
        let datacenter: Datacenter = "dc1".parse().unwrap();
        let node: NodeName = "n1".parse().unwrap();
        let metrics = Metrics::new();
        let tasks = Tasks::new();
        let control = AccessControl::start(
            denying(),
            RULE_PARSER,
            (&datacenter, &node),
            None,
            &[],
            &metrics,
            &tasks,
        )
        .unwrap();

        control.denials.inc();

        let text = metrics.to_openmetrics();
        assert!(text.lines().any(|line| line == "herald_acl_denials_total 1"), "{text}");
    }

    #[test]
    fn dry_run_takes_enabled_acls_that_allow_by_default() {
        assert!(start(Config { enabled: true, ..Config::default() }).is_dry_run());
        assert!(!start(Config::default()).is_dry_run());
        assert!(!start(denying()).is_dry_run());
    }

    #[test]
    fn primary_is_remote_only_in_another_datacenter_with_acls() {
        for (enabled, primary, expected) in
            [(true, "dc2", Some("dc2")), (true, "dc1", None), (false, "dc2", None)]
        {
            let primary_datacenter = Some(primary.parse().unwrap());
            let control = start(Config { enabled, primary_datacenter, ..denying() });
            assert_eq!(control.remote_primary().map(Datacenter::as_str), expected);
        }
    }

    #[test]
    fn recovery_token_reaches_its_own_agent_alone() {
        let control = start(Config { recovery_token: Some("r".into()), ..denying() });
        assert!(control.resolve_recovery(None).is_none());
        assert!(control.resolve_recovery(Some(&"other".into())).is_none());
        let recovery = control.resolve_recovery(Some(&"r".into())).unwrap();
        assert!(recovery.allows(Resource::Agent.write("n1")));
        assert!(recovery.allows(Resource::Node.read("n1")));
        assert!(!recovery.allows(Resource::Node.write("n1")));
        assert!(!recovery.allows(Resource::Agent.read("n2")));
    }

    #[test]
    fn unknown_token_points_to_the_bootstrap_while_that_is_possible() {
        let mut objects = Objects::empty();
        let refusal =
            |config, acl: &Acl| start(config).resolve(acl, Some(&"x".into())).unwrap_err();
        assert_eq!(refusal(denying(), &objects.acl), AccessDenied::NotBootstrapped);
        let secondary = Config { primary_datacenter: Some("dc2".parse().unwrap()), ..denying() };
        assert_eq!(refusal(secondary, &objects.acl), AccessDenied::UnknownToken);
        objects.apply(Operation::Bootstrap(None));
        assert_eq!(refusal(denying(), &objects.acl), AccessDenied::UnknownToken);
    }

    #[test]
    fn anonymous_token_exists_before_it_is_stored() {
        for secret in [None, Some(TokenSecret::from("anonymous"))] {
            let permissions = start(denying()).resolve(&Acl::default(), secret.as_ref()).unwrap();
            assert!(permissions.is_anonymous());
            assert!(permissions.is_watched);
            assert!(!permissions.allows(Resource::Service.read("web")));
        }
    }

    #[test]
    fn expired_token_counts_as_unknown() {
        let mut objects = Objects::empty();
        let token = Token { expires: Some(Timestamp(1_000).into()), ..Token::new("") };
        let secret = put_token(&mut objects, token);
        let refusal = start(denying()).resolve(&objects.acl, Some(&secret)).unwrap_err();
        assert_eq!(refusal, AccessDenied::UnknownToken);
    }

    #[test]
    fn token_is_local_only_if_it_says_so_and_acls_are_enabled() {
        let mut objects = Objects::empty();
        let local = put_token(&mut objects, Token { is_local: true, ..Token::new("") });
        let global = put_token(&mut objects, Token::new(""));
        assert!(start(denying()).is_local_token(&objects.acl, Some(&local)));
        assert!(!start(denying()).is_local_token(&objects.acl, Some(&global)));
        assert!(!start(Config::default()).is_local_token(&objects.acl, Some(&local)));
    }

    #[test]
    fn cached_token_outlives_other_tokens_but_follows_its_policies_and_deletion() {
        let control = start(denying());
        let mut objects = Objects::empty();
        objects.put(policy("p", WRITE_WEB));
        objects.put(role("r", &["p-id"]));
        let token = Token { roles: links(&["r-id"]), ..Token::new("") };
        let secret = put_token(&mut objects, token.clone());
        let resolve = |objects: &Objects| control.resolve(&objects.acl, Some(&secret));
        let first = resolve(&objects).unwrap();
        assert!(first.allows(Resource::Service.write("web")));

        objects.put(Token::new("another"));
        assert!(Arc::ptr_eq(&first, &resolve(&objects).unwrap()));

        objects.put(policy("p", ""));
        assert!(!resolve(&objects).unwrap().allows(Resource::Service.write("web")));

        objects.apply(Operation::Delete(Kind::Token, token.accessor.into()));
        assert_error(resolve(&objects), "ACL not found");
    }

    #[test]
    fn cache_is_emptied_beyond_its_limit() {
        let control = start(denying());
        let mut objects = Objects::empty();
        objects.put(policy("p", WRITE_WEB));
        let secret =
            put_token(&mut objects, Token { policies: links(&["p-id"]), ..Token::new("") });
        // Leave exactly enough space for this token, which has one rule.
        control.cache.write().weight = MAX_CACHE_WEIGHT - TOKEN_WEIGHT - 1;

        control.resolve(&objects.acl, Some(&secret)).unwrap();
        assert_eq!(control.cache.read().weight, MAX_CACHE_WEIGHT);

        // The anonymous token does not fit. The cache is emptied, and then holds only that token.
        control.resolve(&objects.acl, None).unwrap();
        assert_eq!(control.cache.read().by_digest.len(), 1);
    }

    #[test]
    fn compiled_token_knows_its_links_and_the_source_of_each_rule() {
        let identity = ServiceIdentity { name: "db".to_owned(), datacenters: Vec::new() };
        let token =
            Token { services: vec![identity], hash: ContentHash(vec![1]), ..Token::new("") };
        let roles = [Role { hash: ContentHash(vec![2]), ..role("r", &[]) }];
        let policies = [Policy { hash: ContentHash(vec![3]), ..policy("p", WRITE_WEB) }];

        let permissions = start(denying()).compile(&token, &roles, &policies).unwrap();

        assert_eq!(permissions.links, ["r-id", "p-id"]);
        // These are the hashes of the token, the role and the policy.
        assert_eq!(permissions.fingerprint, [1, 2, 3]);
        for (name, expected) in [("web", r#"policy "p""#), ("db", "template builtin/service db")] {
            let (_, source) = permissions.deciding_rule(Resource::Service.write(name)).unwrap();
            assert_eq!(&**source, expected);
        }
    }

    #[test]
    fn compiled_token_follows_the_settings() {
        let token = Token::new("");
        let allowing = start(Config { enabled: true, ..Config::default() });
        assert!(allowing.compile(&token, &[], &[]).unwrap().allows(Resource::Key.write("a")));
        let (recorded_for, _) = allowing.dry_run.take().remove(0);
        assert_eq!(recorded_for.as_deref(), Some(token.secret.as_str()));

        let strict = start(Config { enable_key_list_policy: true, ..denying() });
        let listing = Resource::Key.access(Access::List, "a");
        assert!(!strict.compile(&token, &[], &[]).unwrap().allows(listing));
    }

    #[test]
    fn token_with_an_unparsable_policy_is_refused() {
        let result = start(denying()).compile(&Token::new(""), &[], &[policy("p", "key {")]);
        assert_error(result, r#"the token cannot be resolved: policy "p": rules:1"#);
    }
}
