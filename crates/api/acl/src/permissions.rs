//! The merged rules of one token.
//!
//! For a name, an exact rule beats every prefix, and a longer prefix beats a shorter one, whatever
//! they say. Among rules for the same name or prefix, `deny` wins, and otherwise the highest level.
//! Without a rule, `acl.default_policy` decides.

use std::sync::{Arc, OnceLock};

use strum::{EnumCount as _, VariantArray as _};

use herald_runtime::clock;
use herald_types::{NameRules, Timestamp, Visibility};

use crate::dry_run::Recorder;
use crate::object::{ANONYMOUS_ID, Digest};
use crate::permission::{Access, AccessDenied, NameSource, Permission, Resource};
use crate::rule::Rule;

/// A rule with a description of where it comes from, such as `policy "web"`.
pub(crate) type SourcedRule = (Rule, Arc<str>);

/// What one token may do.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Permissions {
    /// The token's accessor ID; `None` if access is not controlled, which allows everything.
    pub accessor: Option<Arc<str>>,
    /// When the token expires; zero for never.
    pub expires: Timestamp,
    /// Whether the token is valid in this datacenter only.
    pub is_local: bool,
    /// Whether this agent is notified of changes to the token. If not, it must poll.
    pub is_watched: bool,
    /// The IDs of the token's roles and policies, including those of its roles.
    pub links: Vec<String>,
    /// The concatenated hashes of the token and its links. A change to any of those objects changes
    /// the fingerprint.
    pub fingerprint: Vec<u8>,
    /// Whether `acl.default_policy` is `allow`.
    pub(crate) allows_by_default: bool,
    /// Whether listing keys needs a rule (`acl.enable_key_list_policy`).
    pub(crate) checks_key_lists: bool,
    /// During a dry run, collects the permissions that only the default policy grants.
    pub(crate) recorder: Option<Recorder>,
    /// The merged rules. Like the other arrays here, it is indexed by `Resource as usize`.
    rules: [NameRules<SourcedRule>; Resource::COUNT],
    /// Whether rules make all names of a type readable. If so, filtering a large response needs no
    /// lookup for each row.
    reads_all: [bool; Resource::COUNT],
    read_digest: OnceLock<Digest>,
    /// The rules with their names folded to lower case; see `fold_reads`. Built at the first use.
    folded_reads: [OnceLock<NameRules<bool>>; Resource::COUNT],
}

/// The permissions with which one response is filtered.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct Viewer {
    #[deref(forward)]
    permissions: Arc<Permissions>,
}

impl Permissions {
    /// Returns the permissions of any caller while access is not controlled.
    pub fn unrestricted() -> Self {
        Self { reads_all: [true; Resource::COUNT], ..Self::default() }
    }

    /// Merges `rules` into the permissions of the token `accessor`.
    pub(crate) fn new(accessor: &str, rules: impl IntoIterator<Item = SourcedRule>) -> Self {
        let mut merged = Self { accessor: Some(accessor.into()), ..Self::default() };
        for (rule, source) in rules {
            let NameRules { exact, prefixes } = &mut merged.rules[rule.resource as usize];
            let by_name = if rule.is_prefix { prefixes } else { exact };
            // The higher level wins, and `Deny` is the highest in the order of `Access`.
            let earlier = by_name.get(&rule.name);
            if earlier.is_none_or(|(earlier, _)| earlier.access < rule.access) {
                by_name.insert(rule.name.clone(), (rule, source));
            }
        }
        for &resource in Resource::VARIANTS {
            merged.reads_all[resource as usize] = merged.grants(resource.read_all());
        }
        merged
    }

    /// Returns whether the caller sent no token.
    pub fn is_anonymous(&self) -> bool {
        self.accessor.as_deref() == Some(ANONYMOUS_ID)
    }

    /// Returns whether the token has expired.
    pub fn has_expired(&self) -> bool {
        self.expires.known().is_some_and(|expiry| expiry <= clock::timestamp())
    }

    /// Returns whether rules let the token read every name of each of `resources`.
    pub fn reads_all(&self, resources: &[Resource]) -> bool {
        resources.iter().all(|&resource| self.reads_all[resource as usize])
    }

    /// Returns a hash of everything that a [`Viewer`] with these permissions depends on. Tokens with
    /// the same hash get the same responses to a read.
    pub fn read_digest(&self) -> &Digest {
        self.read_digest.get_or_init(|| {
            let readable = self.rules.each_ref().map(readable_names);
            let flags = (self.accessor.is_some(), self.is_anonymous(), self.allows_by_default);
            // A dry run records the reads of each token separately, so no two tokens may share a
            // response then.
            let recorded_for = if self.recorder.is_some() { self.accessor.as_ref() } else { None };
            Digest::of(&format!("{:?}", (readable, flags, recorded_for)))
        })
    }

    /// Returns a number that changes with each report of the dry run, or 0 without a dry run. A
    /// cached response is valid within one period only, so that the token's reads are recorded
    /// again.
    pub fn dry_run_period(&self) -> u64 {
        self.recorder.as_ref().map_or(0, Recorder::report_count)
    }

    /// Returns whether the token has `permission`. During a dry run, this records a permission that
    /// only the default policy grants.
    #[inline]
    pub fn allows(&self, permission: Permission<'_>) -> bool {
        self.is_unlimited_read(permission) || self.decide(permission, self.recorder.as_ref())
    }

    /// Like [`Permissions::allows`], but records nothing. Use it where the result does not decide
    /// whether a call is refused.
    pub fn would_allow(&self, permission: Permission<'_>) -> bool {
        self.is_unlimited_read(permission) || self.decide(permission, None)
    }

    /// Returns whether to mark a response as filtered. `needed` are the permissions with which a
    /// token would see all rows. The response to an anonymous caller is never marked.
    ///
    /// Only the rules decide. If the mark depended on the rows that exist, a caller could guess a
    /// hidden name and learn from the mark whether it exists.
    pub fn marks_filtered(&self, needed: &[Permission<'_>]) -> bool {
        let sees_all_rows = needed.iter().all(|permission| self.would_allow(*permission));
        !sees_all_rows && !self.is_anonymous()
    }

    /// Returns whether the token may learn that a node, service or query with this name exists or
    /// has changed. The store finds such a name in upper or lower case, while rules are
    /// case-sensitive. So all rules whose names differ only in case must allow reading.
    pub fn may_observe(&self, resource: Resource, name: &str) -> bool {
        if self.reads_all(&[resource]) {
            return true;
        }
        let rules = self.folded_reads[resource as usize].get_or_init(|| self.fold_reads(resource));
        let rule = rules.find(&name.to_ascii_lowercase());
        rule.copied().unwrap_or(self.allows_by_default)
    }

    /// Returns whether there is any name of this type that the token may read.
    pub fn reads_any(&self, resource: Resource) -> bool {
        let mut rules = self.rules[resource as usize].below("");
        // Asking for the empty name covers the default policy, which is not among the rules.
        self.would_allow(resource.read(""))
            || rules.any(|(rule, _)| rule.access.grants(Access::Read))
    }

    /// Returns whether a rule grants `permission`, so that it does not depend on the default
    /// policy.
    pub fn grants(&self, permission: Permission<'_>) -> bool {
        let rule = self.deciding_rule(permission);
        rule.is_some_and(|(rule, _)| rule.access.grants(permission.access))
    }

    /// Requires all of `needed`.
    ///
    /// # Errors
    /// [`AccessDenied::Refused`], which names the first missing permission and the accessor ID.
    pub fn require(&self, needed: &[Permission<'_>]) -> Result<(), AccessDenied> {
        let Some(&denied) = needed.iter().find(|&&permission| !self.allows(permission)) else {
            return Ok(());
        };

        let missing = self.describe_missing(denied);
        // The wording is Consul's; scripts and guides depend on it.
        let reason = if self.is_anonymous() {
            format!(
                "anonymous token lacks permission {missing}. The anonymous token is used \
                 implicitly when a request does not specify a token."
            )
        } else {
            let accessor = self.accessor.as_deref().unwrap_or_default();
            format!("token with AccessorID '{accessor}' lacks permission {missing}")
        };
        Err(AccessDenied::Refused(reason))
    }

    /// Returns the rule that decides `permission`, and where it comes from. Returns `None` if the
    /// default policy decides.
    pub fn deciding_rule(&self, permission: Permission<'_>) -> Option<&(Rule, Arc<str>)> {
        let rules = &self.rules[permission.resource as usize];
        if permission.is_tree {
            // A rule within the tree that does not grant the access refuses the whole tree, whether
            // or not a name that it matches exists. Without such a rule, the longest prefix that
            // covers the tree decides.
            let mut within = rules.below(permission.name);
            let weaker = within.find(|(rule, _)| !rule.access.grants(permission.access));
            return weaker.or_else(|| rules.find_prefix(permission.name));
        }

        // The catalog ignores case, so writing `Web` would be a way around a denial of `web`. Keys
        // are exempt, because they are case-sensitive. So is a denial of the empty prefix, which
        // would override every rule that grants a name with upper-case letters.
        let writes_upper_case = permission.access == Access::Write
            && permission.resource != Resource::Key
            && permission.name.bytes().any(|byte| byte.is_ascii_uppercase());
        if writes_upper_case
            && let Some(found @ (rule, _)) = rules.find(&permission.name.to_ascii_lowercase())
            && rule.access == Access::Deny
            && !rule.name.is_empty()
        {
            return Some(found);
        }
        rules.find(permission.name)
    }

    /// Returns the services and nodes that the token may read, or `None` if it may read all.
    pub fn visibility(&self) -> Option<Visibility> {
        // Without an accessor, access is not controlled.
        self.accessor.as_ref()?;

        let services = self.visible_names(Resource::Service);
        let nodes = self.visible_names(Resource::Node);
        if services.allows_all() && nodes.allows_all() {
            return None;
        }
        Some(Visibility { services, nodes })
    }

    /// Returns the number of merged rules.
    pub(crate) fn rule_count(&self) -> usize {
        self.rules.iter().map(|rules| rules.exact.len() + rules.prefixes.len()).sum()
    }

    /// Returns which names of a type the token may read, with the default policy as a rule.
    fn visible_names(&self, resource: Resource) -> NameRules<bool> {
        let mut readable = readable_names(&self.rules[resource as usize]);
        // DNS filters with the result of this function and does not call `allows`, so a dry run
        // cannot record its lookups. Unless the token has a rule that allows reading some name,
        // assume that DNS needs all names.
        if let Some(recorder) = &self.recorder
            && !readable.allows_any()
        {
            recorder.record(resource.read_all());
        }
        // The empty prefix matches every name that no other rule does.
        readable.prefixes.entry(Box::default()).or_insert(self.allows_by_default);
        readable
    }

    /// Describes a missing permission, without revealing an object that the token may not read.
    fn describe_missing(&self, missing: Permission<'_>) -> String {
        let is_quoted = match missing.source {
            NameSource::Request => true,
            NameSource::State => self.may_reveal(missing.resource, missing.name),
            NameSource::Node(node) => {
                let is_visible = self.may_reveal(missing.resource, missing.name)
                    && self.may_reveal(Resource::Node, node);
                // A node's stored name is hidden even if the node is readable. Its spelling may
                // differ from the request's, which would distinguish this refusal from that for a
                // node that does not exist.
                let must_hide = !is_visible || missing.resource == Resource::Node;
                let node_write = Resource::Node.write(node);
                if must_hide && !self.would_allow(node_write) {
                    return node_write.to_string();
                }
                is_visible
            }
        };
        if is_quoted {
            return missing.to_string();
        }
        let Permission { resource, access, .. } = missing;
        format!("'{resource}:{access}' on a name that it may not read")
    }

    /// Returns whether a refusal may quote the stored name `name`.
    fn may_reveal(&self, resource: Resource, name: &str) -> bool {
        self.would_allow(resource.read(name)) && self.may_observe(resource, name)
    }

    /// Merges the rules whose names differ only in case. A name is readable if all of them say so.
    fn fold_reads(&self, resource: Resource) -> NameRules<bool> {
        let mut folded = NameRules::default();
        for (rule, _) in self.rules[resource as usize].below("") {
            let by_name = if rule.is_prefix { &mut folded.prefixes } else { &mut folded.exact };
            let name = rule.name.to_ascii_lowercase().into();
            let is_readable = by_name.entry(name).or_insert(true);
            *is_readable &= rule.access.grants(Access::Read);
        }
        folded
    }

    /// Returns whether `permission` is a read of a type whose names the token may all read.
    #[inline]
    fn is_unlimited_read(&self, permission: Permission<'_>) -> bool {
        permission.access == Access::Read && self.reads_all[permission.resource as usize]
    }

    /// Returns whether the token has `permission`. If only the default policy grants the
    /// permission, records it in `recorder`.
    fn decide(&self, permission: Permission<'_>, recorder: Option<&Recorder>) -> bool {
        let is_unrestricted = self.accessor.is_none();
        let is_unchecked_listing = permission.access == Access::List && !self.checks_key_lists;
        if is_unrestricted || is_unchecked_listing {
            return true;
        }
        if let Some(node) = permission.or_node
            && self.grants(Resource::Node.write(node))
        {
            return true;
        }
        if let Some((rule, _)) = self.deciding_rule(permission) {
            return rule.access.grants(permission.access);
        }

        // The default policy never grants `acl`. Otherwise anyone could create a management token
        // while the default policy is still `allow`.
        let is_allowed = self.allows_by_default && permission.resource != Resource::Acl;
        if is_allowed && let Some(recorder) = recorder {
            recorder.record(permission);
        }
        is_allowed
    }
}

impl Viewer {
    /// Creates a viewer.
    pub fn new(permissions: Arc<Permissions>) -> Self {
        Self { permissions }
    }
}

/// Reduces each of `rules` to whether it allows reading.
fn readable_names(rules: &NameRules<SourcedRule>) -> NameRules<bool> {
    rules.map(|(rule, _)| rule.access.grants(Access::Read))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dry_run::DryRun;
    use crate::fixtures::parse;

    fn permissions(policies: &[&str]) -> Permissions {
        let rules = policies.iter().flat_map(|text| parse(text).unwrap().rules);
        Permissions::new("a1", rules.map(|rule| (rule, Arc::default())))
    }

    #[test]
    fn exact_rule_beats_prefixes_and_longest_prefix_beats_the_rest() {
        let token = permissions(&[
            r#"key_prefix "" { policy = "write" } key_prefix "a/b" { policy = "write" }"#,
            r#"key_prefix "a/" { policy = "deny" } key "a/b/c" { policy = "read" }"#,
        ]);
        let writes = |name| token.allows(Resource::Key.write(name));
        assert_eq!(
            ["x", "A/1", "a/1", "a/b/1", "a/b/c"].map(writes),
            [true, true, false, true, false]
        );
        assert!(token.allows(Resource::Key.read("a/b/c")));
        assert!(!token.allows(Resource::Key.read("a/1")));
    }

    #[test]
    fn deny_wins_for_the_same_name_and_otherwise_the_higher_level() {
        let rule = |level| format!(r#"service "a" {{ policy = "{level}" }}"#);
        for (levels, expected) in [(["read", "write"], true), (["deny", "write"], false)] {
            let [first, second] = levels.map(rule);
            for order in [[&*first, &*second], [&*second, &*first]] {
                assert_eq!(permissions(&order).allows(Resource::Service.write("a")), expected);
            }
        }
    }

    #[test]
    fn tree_needs_every_rule_within_it() {
        let token = permissions(&[
            r#"key_prefix "a/" { policy = "write" } key "a/b/c" { policy = "read" }"#,
        ]);
        let writes_tree = |name| token.allows(Resource::Key.write(name).for_tree());
        assert_eq!(["a", "a/", "a/b/", "a/c/"].map(writes_tree), [false, false, false, true]);
    }

    #[test]
    fn default_policy_never_grants_acl_and_operator_grants_nothing_else() {
        let mut token = permissions(&[r#"operator = "write""#]);
        assert!(!token.allows(Resource::Keyring.read("")));
        token.allows_by_default = true;
        assert!(token.allows(Resource::Keyring.write("")));
        assert!(!token.allows(Resource::Acl.read("")));
    }

    #[test]
    fn refusal_names_the_permission_and_the_accessor() {
        let refusal = permissions(&[]).require(&[Resource::Service.write("web")]);
        assert_eq!(
            refusal.unwrap_err().to_string(),
            r#"Permission denied: token with AccessorID 'a1' lacks permission 'service:write' on "web""#
        );
    }

    #[test]
    fn refusal_quotes_a_stored_name_only_if_it_is_readable() {
        let token =
            permissions(&[r#"service "web" { policy = "read" } node "a" { policy = "read" }"#]);
        let write = |name| Resource::Service.write(name);
        for (needed, expected) in [
            (write("web").stored(), r#"'service:write' on "web""#),
            (write("db").stored(), "'service:write' on a name that it may not read"),
            (write("web").stored_on("a"), r#"'service:write' on "web""#),
            (write("web").stored_on("b"), r#"'node:write' on "b""#),
            (write("db").stored_on("A"), r#"'node:write' on "A""#),
            (Resource::Node.write("a").stored_on("A"), r#"'node:write' on "A""#),
        ] {
            assert_eq!(token.describe_missing(needed), expected);
        }
    }

    #[test]
    fn no_spelling_of_a_denied_name_may_be_observed() {
        let token = permissions(&[
            r#"service_prefix "" { policy = "read" } service "Pay" { policy = "deny" }"#,
            r#"node "Web" { policy = "read" }"#,
        ]);
        let observes = |name| token.may_observe(Resource::Service, name);
        assert_eq!(["Pay", "pay", "PAY", "shop"].map(observes), [false, false, false, true]);
        assert!(token.may_observe(Resource::Node, "web"));
        assert!(!token.may_observe(Resource::Node, "db"));
    }

    const READ_WEB: &str = r#"service "web" { policy = "read" }"#;
    const READ_SERVICES: &str = r#"service_prefix "" { policy = "read" }"#;
    const READ_NODES: &str = r#"node_prefix "" { policy = "read" }"#;
    const DENY_DB: &str = r#"service "db" { policy = "deny" }"#;

    fn in_dry_run(dry_run: &DryRun, policies: &[&str]) -> Permissions {
        let recorder = Some(dry_run.recorder(None));
        Permissions { allows_by_default: true, recorder, ..permissions(policies) }
    }

    fn recorded(dry_run: &DryRun) -> Vec<String> {
        let rules = dry_run.take().into_iter().flat_map(|(_, rules)| rules);
        rules.map(|rule| rule.to_string()).collect()
    }

    #[test]
    fn everything_is_allowed_while_access_is_not_controlled() {
        let caller = Permissions::unrestricted();
        assert!(caller.allows(Resource::Acl.write("")));
        assert!(caller.reads_all(Resource::VARIANTS));
        assert!(!caller.is_anonymous());
        assert_eq!(caller.visibility(), None);
    }

    #[test]
    fn first_of_two_equal_rules_is_named_as_the_source() {
        let rule = parse(READ_WEB).unwrap().rules.remove(0);
        let rules = ["first", "second"].map(|source| (rule.clone(), Arc::from(source)));
        let token = Permissions::new("a1", rules);
        let (_, source) = token.deciding_rule(Resource::Service.read("web")).unwrap();
        assert_eq!(&**source, "first");
        assert!(token.deciding_rule(Resource::Service.read("db")).is_none());
    }

    #[test]
    fn rules_are_counted_after_merging() {
        // The two equal rules merge into one.
        assert_eq!(permissions(&[READ_WEB, READ_WEB, DENY_DB, READ_SERVICES]).rule_count(), 3);
    }

    #[test]
    fn token_expires_at_its_time_and_zero_means_never() {
        let now = clock::timestamp().0;
        for (expires, expected) in [(0, false), (now, true), (now + 3_600_000, false)] {
            let token = Permissions { expires: Timestamp(expires), ..permissions(&[]) };
            assert_eq!(token.has_expired(), expected, "{expires}");
        }
    }

    #[test]
    fn one_denied_name_ends_reading_all() {
        let token = permissions(&[READ_SERVICES, READ_NODES, DENY_DB]);
        assert!(token.reads_all(&[Resource::Node]));
        assert!(!token.reads_all(&[Resource::Node, Resource::Service]));
        assert!(!token.allows(Resource::Service.read("db")));
        assert!(!token.allows(Resource::Node.write("n1")));
    }

    #[test]
    fn reading_any_name_takes_a_rule_or_the_default_policy() {
        assert!(permissions(&[READ_WEB]).reads_any(Resource::Service));
        assert!(!permissions(&[DENY_DB, READ_NODES]).reads_any(Resource::Service));
        assert!(in_dry_run(&DryRun::default(), &[]).reads_any(Resource::Service));
    }

    #[test]
    fn listing_keys_needs_a_rule_only_with_the_key_list_policy() {
        let rules = r#"key_prefix "a" { policy = "list" } key_prefix "b" { policy = "read" }"#;
        for (checks_key_lists, expected) in [(false, [true, true]), (true, [true, false])] {
            let token = Permissions { checks_key_lists, ..permissions(&[rules]) };
            let lists = |name| token.allows(Resource::Key.access(Access::List, name));
            assert_eq!(["a", "b"].map(lists), expected);
        }
    }

    #[test]
    fn node_stands_in_only_if_a_rule_lets_the_token_write_it() {
        let node_rule = r#"node "a" { policy = "write" }"#;
        let token = in_dry_run(&DryRun::default(), &[node_rule, DENY_DB]);
        assert!(token.allows(Resource::Service.write("db").or_node("a")));
        assert!(!token.allows(Resource::Service.write("db").or_node("b")));
    }

    #[test]
    fn upper_case_is_no_way_around_a_denied_write() {
        let token = permissions(&[
            r#"service_prefix "" { policy = "write" } service "db" { policy = "deny" }"#,
            r#"key_prefix "" { policy = "write" } key "db" { policy = "deny" }"#,
            r#"node_prefix "" { policy = "deny" } node "N1" { policy = "write" }"#,
            READ_WEB,
        ]);
        assert!(!token.allows(Resource::Service.write("DB")));
        // Not affected: a read, a lower-case rule other than `deny`, a key, and a denial of the
        // empty prefix.
        assert!(token.allows(Resource::Service.read("DB")));
        assert!(token.allows(Resource::Service.write("Web")));
        assert!(token.allows(Resource::Key.write("DB")));
        assert!(token.allows(Resource::Node.write("N1")));
    }

    #[test]
    fn spellings_with_different_rules_hide_the_name() {
        let token = permissions(&[READ_WEB, r#"service "Web" { policy = "deny" }"#]);
        assert!(!token.may_observe(Resource::Service, "web"));
        assert!(in_dry_run(&DryRun::default(), &[]).may_observe(Resource::Service, "web"));
    }

    #[test]
    fn anonymous_caller_is_not_told_of_filtering() {
        let needed = [Resource::Service.read_all()];
        assert!(permissions(&[READ_WEB]).marks_filtered(&needed));
        assert!(!permissions(&[READ_SERVICES]).marks_filtered(&needed));
        assert!(!Permissions::new(ANONYMOUS_ID, []).marks_filtered(&needed));
    }

    #[test]
    fn refusal_explains_the_anonymous_token() {
        let refusal = Permissions::new(ANONYMOUS_ID, []).require(&[Resource::Acl.read("")]);
        assert_eq!(
            refusal.unwrap_err().to_string(),
            "Permission denied: anonymous token lacks permission 'acl:read'. The anonymous token \
             is used implicitly when a request does not specify a token."
        );
        assert_eq!(permissions(&[READ_WEB]).require(&[Resource::Service.read("web")]), Ok(()));
    }

    #[test]
    fn refusal_hides_a_name_that_is_readable_only_in_another_spelling() {
        let token = permissions(&[READ_WEB, r#"node "a" { policy = "write" }"#]);
        let hidden = "'service:write' on a name that it may not read";
        assert_eq!(token.describe_missing(Resource::Service.write("Web").stored()), hidden);
        assert_eq!(token.describe_missing(Resource::Service.write("db").stored_on("a")), hidden);
    }

    #[test]
    fn tokens_that_read_the_same_share_a_digest() {
        let reader = permissions(&[READ_WEB]);
        let writer = Permissions {
            accessor: Some("a2".into()),
            ..permissions(&[r#"service "web" { policy = "write" }"#])
        };
        assert_eq!(reader.read_digest(), writer.read_digest());
        let others = [
            permissions(&[READ_SERVICES]),
            Permissions { accessor: Some(ANONYMOUS_ID.into()), ..permissions(&[READ_WEB]) },
            Permissions { allows_by_default: true, ..permissions(&[READ_WEB]) },
        ];
        for other in others {
            assert_ne!(reader.read_digest(), other.read_digest());
        }
        assert_ne!(permissions(&[]).read_digest(), Permissions::unrestricted().read_digest());
    }

    #[test]
    fn dry_run_records_only_what_the_default_policy_grants_to_a_call() {
        let dry_run = DryRun::default();
        let token = in_dry_run(&dry_run, &[READ_WEB, DENY_DB]);
        assert!(token.allows(Resource::Service.read("web")));
        assert!(!token.allows(Resource::Service.read("db")));
        assert!(!token.allows(Resource::Acl.read("")));
        assert!(token.would_allow(Resource::Service.read("other")));
        assert!(token.allows(Resource::Event.write("deploy")));
        assert_eq!(token.dry_run_period(), 0);

        assert_eq!(recorded(&dry_run), [r#"event "deploy" { policy = "write" }"#]);
        assert_eq!(token.dry_run_period(), 1);
    }

    #[test]
    fn visibility_is_limited_unless_all_services_and_nodes_are_readable() {
        assert_eq!(permissions(&[READ_SERVICES, READ_NODES]).visibility(), None);
        let visibility = permissions(&[READ_WEB, READ_NODES]).visibility().unwrap();
        assert!(visibility.services.allows("web"));
        assert!(!visibility.services.allows("db"));
        assert!(visibility.nodes.allows_all());
    }

    #[test]
    fn dry_run_assumes_that_dns_needs_every_name_of_a_type_without_rules() {
        let dry_run = DryRun::default();
        assert_eq!(in_dry_run(&dry_run, &[READ_WEB]).visibility(), None);
        assert_eq!(recorded(&dry_run), [READ_NODES]);
    }
}
