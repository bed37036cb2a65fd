//! Warnings about valid configurations that an operator should know about.
//!
//! Each warning is about something that is wrong or dangerous as configured. An ordinary agent gets
//! none.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use itertools::Itertools as _;

use herald_discover::Source;
use herald_document::{Node, Problem, Value};
use herald_local::FileDefinitions;
use herald_tls::{Protocol, Severity};
use herald_types::is_dns_label;

use super::{Config, Identity, interfaces, unsupported};

/// The permission bit that lets other users read a file.
const OTHERS_READ: u32 = 0o004;
/// The permission bit that lets other users traverse a directory.
const OTHERS_TRAVERSE: u32 = 0o001;

/// A setting whose value is a secret.
struct SecretSetting {
    key: &'static str,
    /// The flag that sets it, without the dash.
    flag: &'static str,
    /// What a warning calls the secret.
    name: &'static str,
}

const GOSSIP_KEY: SecretSetting =
    SecretSetting { key: "encrypt", flag: "encrypt", name: "gossip key" };
const JOIN_SECRET: SecretSetting =
    SecretSetting { key: "join_secret", flag: "secret", name: "join secret" };

/// Returns all warnings about `config`, which was read from `tree`, starting with `load_warnings`.
pub(super) fn warnings(load_warnings: &[Problem], tree: &Node, config: &Config) -> Vec<String> {
    let mut warnings: Vec<String> = load_warnings.iter().map(Problem::to_string).collect();
    warnings.extend(unsupported::mesh_warning(tree));
    warnings.extend(incomplete_features(tree, config));
    warnings.extend(invalid_check_urls(&config.definitions));
    warnings.extend(even_server_count(config.identity.bootstrap_expect));
    warnings.extend(invalid_server_name(&config.identity));
    warnings.extend(unreachable_addresses(config));
    warnings.extend(flawed_join_sources(config));
    warnings.extend(exposed_script_checks(config));
    warnings.extend(remote_exec_enabled(config));
    warnings.extend(unprotected_cluster(config));
    warnings.extend(unverified_server_hostname(config));
    warnings.extend(exposed_secret(tree, &GOSSIP_KEY));
    warnings.extend(exposed_secret(tree, &JOIN_SECRET));
    warnings.extend(deprecated_acl_settings(tree));
    warnings.extend(ineffective_default_policy(config));
    warnings.extend(exposed_tokens(tree));
    warnings.extend(exposed_private_keys(config));
    warnings.extend(flawed_certificates(config));
    warnings
}

/// Warns about settings that have no effect because another setting is missing.
fn incomplete_features(tree: &Node, config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut warn = |key: &str, lacking: &str| {
        let message = format!("has no effect without {lacking}");
        warnings.push(tree.problem(key, &message).to_string());
    };
    let https_port = tree.find("ports.https").map(Node::to_json);
    // A disabled port is -1, which is not a `u64`.
    let is_https_enabled = https_port.is_some_and(|port| port.as_u64().is_some());
    if is_https_enabled && config.http.tls.is_none() {
        warn("ports.https", "cert_file and key_file, in tls.defaults or tls.https");
    }
    if config.acl.audit_enabled && config.acl.audit_file.is_none() {
        warn("audit.enabled", "audit { sink \"name\" { path = \"…\" } }");
    }
    let checks = &config.local.limits;
    if checks.use_agent_tls && checks.agent_tls.is_none() {
        warn("enable_agent_tls_for_checks", "TLS settings for RPC");
    }
    if !checks.server_name.is_empty() && !checks.use_agent_tls {
        warn("server_name", "enable_agent_tls_for_checks");
    }
    warnings
}

/// Warns about HTTP checks with an unusable URL.
fn invalid_check_urls(definitions: &FileDefinitions) -> Vec<String> {
    let mut checks = Vec::new();
    for service in &definitions.services {
        for check in &service.definition.checks {
            checks.push((&service.location, check));
        }
    }
    for check in &definitions.checks {
        checks.push((&check.location, &check.definition));
    }

    let mut warnings = Vec::new();
    for (location, check) in checks {
        if let Err(error) = check.validate_url() {
            warnings.push(format!("{location}: {error}. The check will stay critical."));
        }
    }
    warnings
}

/// Warns about an even number of servers, which tolerates no more failures than the odd number
/// below it.
fn even_server_count(expect: u32) -> Option<String> {
    // 0 means that `bootstrap_expect` is not set.
    if expect == 0 || !expect.is_multiple_of(2) {
        return None;
    }
    if expect == 2 {
        let text =
            "bootstrap_expect is 2: a cluster of two servers cannot tolerate any failure. Use 3.";
        return Some(text.to_owned());
    }
    let fewer = expect - 1;
    let more = expect.saturating_add(1);
    Some(format!(
        "bootstrap_expect is {expect}: an even number of servers tolerates no more failures than \
         {fewer} do. Use {more}."
    ))
}

/// Warns about a server whose node name is not a valid DNS label, because NS answers omit such a
/// server. Client agents are never name servers.
fn invalid_server_name(identity: &Identity) -> Option<String> {
    if !identity.server || is_dns_label(identity.node.as_str()) {
        return None;
    }
    Some(format!(
        "The node name {:?} is not a valid DNS label (letters, digits and '-'): NS answers omit \
         this server. Without another server, the domain has no name server and cannot be \
         delegated; choose another name with -node.",
        identity.node
    ))
}

/// Warns about each advertised address on which gossip or RPC does not listen.
fn unreachable_addresses(config: &Config) -> Vec<String> {
    let lan = &config.gossip.lan;
    let mut warnings: Vec<String> = Vec::new();
    warnings.extend(unreachable_address(lan.bind.ip(), lan.advertise.ip()));
    if let Some(rpc) = &config.rpc {
        warnings.extend(unreachable_address(rpc.bind.ip(), lan.advertise.ip()));
    }
    // Check the WAN pool only if it advertises an address of its own. By default it inherits the
    // LAN address, and a single datacenter does not need the WAN pool to be reachable.
    if let Some(wan) = &config.gossip.wan
        && wan.advertise.ip() != lan.advertise.ip()
    {
        warnings.extend(unreachable_address(wan.bind.ip(), wan.advertise.ip()));
    }
    warnings.into_iter().unique().collect()
}

/// Warns if traffic to `advertised` cannot arrive at `bind`. If `advertised` is not an address of
/// this machine, NAT may forward it, as to a container. That case gets no warning here, because
/// gossip notices if the forwarding does not work.
fn unreachable_address(bind: IpAddr, advertised: IpAddr) -> Option<String> {
    if bind == advertised || bind.is_unspecified() {
        return None;
    }
    let is_own = advertised.is_loopback()
        || interfaces::all().iter().any(|interface| interface.address == advertised);
    let could_be_nat = !is_own && !bind.is_loopback() && bind.is_ipv4() == advertised.is_ipv4();
    if could_be_nat {
        return None;
    }
    Some(format!(
        "This agent advertises {advertised}, but listens only on {bind}: other agents cannot reach it, \
         unless something forwards their traffic. Set bind_addr to 0.0.0.0, or advertise the address in bind_addr."
    ))
}

/// Warns about entries such as `provider=…` that will fail, or not do what they say.
fn flawed_join_sources(config: &Config) -> Vec<String> {
    let pools = std::iter::once(&config.gossip.lan).chain(&config.gossip.wan);
    let mut warnings = Vec::new();
    for entry in pools.flat_map(|pool| pool.join.start.iter().chain(&pool.join.retry)) {
        if let Ok(Some(source)) = Source::parse(entry) {
            for flaw in source.warnings() {
                warnings.push(format!("Joining through {source}: {flaw}."));
            }
        }
    }
    warnings
}

/// Warns if other machines can register script checks.
fn exposed_script_checks(config: &Config) -> Option<String> {
    if !config.local.limits.enable_script_checks {
        return None;
    }

    let mut listeners = config.http.listen.clone();
    // Only holders of a certificate can use HTTPS if the agent verifies its clients.
    if !config.tls.select(Protocol::Https).verify_incoming {
        listeners.extend(&config.http.listen_tls);
    }
    let address = listeners.iter().find(|address| !address.ip().is_loopback())?;
    Some(format!(
        "enable_script_checks is on and HTTP listens on {address}: any machine that can reach it \
         can run programs here. Use enable_local_script_checks to allow scripts only from this \
         agent's configuration files."
    ))
}

/// Warns if remote exec is enabled, which lets any client of the cluster run commands here.
fn remote_exec_enabled(config: &Config) -> Option<String> {
    if config.disable_remote_exec {
        return None;
    }
    let text = "disable_remote_exec is false: anyone who can reach the HTTP port of any agent in \
                this cluster can run programs here.";
    Some(text.to_owned())
}

/// Warns if any machine on the network can join the cluster.
fn unprotected_cluster(config: &Config) -> Option<String> {
    let lan = &config.gossip.lan;
    let is_local_only = lan.bind.ip().is_loopback() || lan.advertise.ip().is_loopback();
    if !config.identity.server || is_local_only {
        return None;
    }

    // A saved keyring encrypts gossip even without the `encrypt` setting.
    let has_keyring = lan.keyring_file.as_deref().is_some_and(Path::exists);
    if config.tls.rpc().verify_incoming || config.gossip.encrypt.is_some() || has_keyring {
        return None;
    }
    Some(format!(
        "This server has neither a gossip key nor verify_incoming: any machine that can reach \
         {} can join the cluster and change it. To close the cluster, create it with \
         `herald init`. Consul has no join secrets: while its agents run, \
         or the way back to it must stay open, set encrypt.",
        lan.advertise.ip()
    ))
}

/// Warns if certificates are verified, but `verify_server_hostname` is off.
fn unverified_server_hostname(config: &Config) -> Option<String> {
    let tls = config.tls.rpc();
    if !tls.verify_incoming || tls.verify_server_hostname {
        return None;
    }
    let text = "verify_incoming is on without verify_server_hostname: an agent with any \
                certificate from the CA can impersonate a server.";
    Some(text.to_owned())
}

/// Warns about each of the agent's own certificates that peers would reject. A fatal flaw never
/// gets here, because it fails the load.
fn flawed_certificates(config: &Config) -> impl Iterator<Item = String> {
    // Skip the mildest flaw, `ForeignIssuer`: the certificate is from another CA than the
    // configured ones, which peers may well trust.
    let flaws = config.certificates.iter().filter_map(|(_, tls)| tls.flaw());
    flaws
        .filter(|flaw| flaw.severity > Severity::ForeignIssuer)
        .map(|flaw| format!("TLS: {flaw}"))
        .unique()
}

/// Warns if every user of the machine can read the secret in `setting`.
fn exposed_secret(tree: &Node, setting: &SecretSetting) -> Option<String> {
    let SecretSetting { key, flag, name } = *setting;
    let node = tree.find(key)?;
    let Value::Text(text) = &node.value else {
        return None;
    };
    if text.is_empty() {
        return None;
    }

    let what = &format!("the {name}");
    // Where the value came from: the path of a configuration file, or a text such as
    // `flag -encrypt`.
    let source = node.location.source()?;
    match text.strip_prefix('@') {
        Some(path) => exposed_file(Path::new(path), what),
        None if source.starts_with("flag ") => Some(format!(
            "The {name} is on the command line, where every user of this machine can read it: \
             write it to a file and use -{flag} @file."
        )),
        // The key is written inline, so the configuration file itself must be protected.
        None => exposed_file(Path::new(source), what),
    }
}

/// Warns about each ACL setting that is written with an old name.
fn deprecated_acl_settings(tree: &Node) -> Vec<String> {
    let mut warnings = Vec::new();
    for (legacy, current) in herald_acl::LEGACY_KEYS {
        let Some(node) = tree.find(legacy) else {
            continue;
        };
        let portable = portable_acl_name(current);
        // For two tokens, a legacy name is itself the name to recommend, and gets no warning.
        if portable != legacy {
            let problem =
                Problem::at(node.location.clone(), format!("is deprecated: use {portable}"));
            warnings.push(problem.with_parent(legacy).to_string());
        }
    }
    warnings
}

/// Returns the name to recommend for the ACL setting that is now called `current`.
///
/// Before 1.11, Consul rejects the current names of two tokens, and the same files must still work
/// after a rollback to Consul. Every release accepts their legacy names in `acl.tokens`.
fn portable_acl_name(current: &'static str) -> &'static str {
    for (legacy, current_name) in herald_acl::LEGACY_KEYS {
        if current_name == current && legacy.starts_with("acl.tokens.") {
            return legacy;
        }
    }
    current
}

/// Warns about a default policy of `deny` while ACLs are disabled.
fn ineffective_default_policy(config: &Config) -> Option<String> {
    if config.acl.enabled || config.acl.default_policy != herald_acl::DefaultPolicy::Deny {
        return None;
    }
    Some("acl.default_policy has no effect without acl.enabled = true".to_owned())
}

/// Warns about each file or flag that holds an ACL token, if every user of the machine can read it.
fn exposed_tokens(tree: &Node) -> Vec<String> {
    let tokens = tree.find("acl.tokens").map(Node::entries).unwrap_or_default();
    let legacy_tokens = tree
        .entries()
        .iter()
        .filter(|entry| entry.key.starts_with("acl_") && entry.key.ends_with("_token"));
    let sources = tokens
        .iter()
        .chain(legacy_tokens)
        .filter(|token| token.node.to_json() != "")
        .filter_map(|token| token.node.location.source())
        .unique();

    let mut warnings = Vec::new();
    for source in sources {
        if source.starts_with("flag ") {
            let text = "An ACL token is on the command line, where every user of this machine \
                        can read it: move it to a configuration file.";
            warnings.push(text.to_owned());
        } else {
            warnings.extend(exposed_file(Path::new(source), "an ACL token"));
        }
    }
    warnings
}

/// Warns about each TLS private key in use that every user of the machine can read.
fn exposed_private_keys(config: &Config) -> Vec<String> {
    config
        .certificates
        .iter()
        .filter_map(|(protocol, _)| config.tls.select(*protocol).key_file)
        .unique()
        .filter_map(|path| exposed_file(&path, "this agent's TLS private key"))
        .collect()
}

/// Warns if every user of the machine can read the file at `path`, which holds the secret `what`.
fn exposed_file(path: &Path, what: &str) -> Option<String> {
    if !is_world_readable(path) {
        return None;
    }
    let path = path.display();
    Some(format!(
        "{path} holds {what}, and every user of this machine can read it: chmod o= {path}"
    ))
}

/// Returns whether other users can read the file and traverse all its parent directories.
fn is_world_readable(path: &Path) -> bool {
    let allows = |path: &Path, bit: u32| {
        fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & bit != 0)
    };
    // Resolve links and relative paths, so that the real parent directories are checked.
    let Ok(path) = path.canonicalize() else {
        return false;
    };
    let mut directories = path.ancestors().skip(1);
    allows(&path, OTHERS_READ) && directories.all(|directory| allows(directory, OTHERS_TRAVERSE))
}
