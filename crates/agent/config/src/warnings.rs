//! Warnings about valid configurations that an operator should know about.
//!
//! Each warning is about something that is wrong or dangerous as configured. An ordinary agent gets
//! none.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use itertools::Itertools as _;

use herald_discover::Source;
use herald_document::{Node, Problem, Value};
use herald_local::FileDefinitions;
use herald_tls::{Protocol, Severity};
use herald_types::is_dns_label;

use super::{Config, Identity, interfaces, unsupported};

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
    warnings.extend(exposed_secret(tree, "encrypt", "gossip key", "encrypt"));
    warnings.extend(exposed_secret(tree, "join_secret", "join secret", "secret"));
    warnings.extend(acl_warnings(tree, config));
    let protocols = config.certificates.iter().map(|(protocol, _)| *protocol);
    let keys = protocols.filter_map(|protocol| config.tls.select(protocol).key_file);
    let keys = keys.unique();
    warnings.extend(keys.filter_map(|path| exposed_file(&path, "this agent's TLS private key")));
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
    if https_port.is_some_and(|port| port.as_u64().is_some()) && config.http.tls.is_none() {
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
    let services = definitions.services.iter();
    let service_checks = services.flat_map(|entry| {
        let checks = entry.definition.checks.iter();
        checks.map(|check| (&entry.location, check))
    });
    let checks = definitions.checks.iter();
    let standalone = checks.map(|entry| (&entry.location, &entry.definition));
    let warnings = service_checks.chain(standalone).filter_map(|(place, check)| {
        let error = check.validate_url().err()?;
        Some(format!("{place}: {error}. The check will stay critical."))
    });
    warnings.collect()
}

/// Warns about an even number of servers, which tolerates no more failures than the odd number
/// below it.
fn even_server_count(expect: u32) -> Option<String> {
    // 0 means that `bootstrap_expect` is not set.
    let fewer = expect.checked_sub(1)?;
    let more = expect.saturating_add(1);
    match expect {
        2 => Some(
            "bootstrap_expect is 2: a cluster of two servers cannot tolerate any failure. Use 3."
                .to_owned(),
        ),
        _ if expect.is_multiple_of(2) => Some(format!(
            "bootstrap_expect is {expect}: an even number of servers tolerates no more failures \
             than {fewer} do. Use {more}."
        )),
        _ => None,
    }
}

/// Warns about a server whose node name is not a valid DNS label, because NS answers omit such a
/// server. Client agents are never name servers.
fn invalid_server_name(identity: &Identity) -> Option<String> {
    let is_valid = !identity.server || is_dns_label(identity.node.as_str());
    (!is_valid).then(|| {
        format!(
            "The node name {:?} is not a valid DNS label (letters, digits and '-'): NS answers omit \
             this server. Without another server, the domain has no name server and cannot be \
             delegated; choose another name with -node.",
            identity.node
        )
    })
}

/// Warns about each advertised address on which gossip or RPC does not listen.
fn unreachable_addresses(config: &Config) -> Vec<String> {
    let lan = &config.gossip.lan;
    let mut warnings: Vec<String> = Vec::new();
    warnings.extend(unreachable_address(lan.bind.ip(), lan.advertise.ip()));
    if let Some(rpc) = &config.rpc {
        warnings.extend(unreachable_address(rpc.bind.ip(), lan.advertise.ip()));
    }
    // A single datacenter needs no WAN pool, so an address that it merely inherits is no fault.
    if let Some(wan) = &config.gossip.wan
        && wan.advertise.ip() != lan.advertise.ip()
    {
        warnings.extend(unreachable_address(wan.bind.ip(), wan.advertise.ip()));
    }
    warnings.into_iter().unique().collect()
}

/// Warns if what is sent to `advertised` cannot arrive at `bind`. Another machine's address gets no
/// warning if NAT can forward it, as to a container; gossip then notices if that does not work.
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
    let is_exposed = |address: &&SocketAddr| !address.ip().is_loopback();
    // Only holders of a certificate can use HTTPS if the agent verifies its clients.
    let is_verified = config.tls.select(Protocol::Https).verify_incoming;
    let https = config.http.listen_tls.iter().filter(|_| !is_verified);
    let mut listeners = config.http.listen.iter().chain(https);
    let address = listeners.find(is_exposed)?;
    config.local.limits.enable_script_checks.then(|| {
        format!(
            "enable_script_checks is on and HTTP listens on {address}: any machine that can reach \
             it can run programs here. Use enable_local_script_checks to allow scripts only from \
             this agent's configuration files."
        )
    })
}

/// Warns if remote exec is enabled, which lets any client of the cluster run commands here.
fn remote_exec_enabled(config: &Config) -> Option<String> {
    (!config.disable_remote_exec).then(|| {
        "disable_remote_exec is false: anyone who can reach the HTTP port of any agent in this \
         cluster can run programs here."
            .to_owned()
    })
}

/// Warns if any machine on the network can join the cluster.
fn unprotected_cluster(config: &Config) -> Option<String> {
    let lan = &config.gossip.lan;
    let is_reachable = !(lan.bind.ip().is_loopback() || lan.advertise.ip().is_loopback());
    // A saved keyring encrypts gossip even without the `encrypt` setting.
    let has_keys = || lan.keyring_file.as_deref().is_some_and(Path::exists);
    let is_protected =
        config.tls.rpc().verify_incoming || config.gossip.encrypt.is_some() || has_keys();
    (config.identity.server && is_reachable && !is_protected).then(|| {
        format!(
            "This server has neither a gossip key nor verify_incoming: any machine that can reach \
             {} can join the cluster and change it. To close the cluster, start its first server \
             with -secure, and the other agents with the line that it prints. Consul has no \
             -secure: while its agents run, or the way back to it must stay open, set encrypt.",
            lan.advertise.ip()
        )
    })
}

/// Warns if certificates are verified, but `verify_server_hostname` is off.
fn unverified_server_hostname(config: &Config) -> Option<String> {
    let tls = config.tls.rpc();
    (tls.verify_incoming && !tls.verify_server_hostname).then(|| {
        "verify_incoming is on without verify_server_hostname: an agent with any certificate from \
         the CA can impersonate a server."
            .to_owned()
    })
}

/// Warns about each of the agent's own certificates that peers would reject, where that does not
/// keep the agent from starting.
fn flawed_certificates(config: &Config) -> impl Iterator<Item = String> {
    let flaws = config.certificates.iter().filter_map(|(_, tls)| tls.flaw());
    flaws
        .filter(|flaw| flaw.severity > Severity::ForeignIssuer)
        .map(|flaw| format!("TLS: {flaw}"))
        .unique()
}

/// Warns if every user of the machine can read the secret in the setting `key`. `name` says what
/// that secret is, and `flag` is the setting's flag.
fn exposed_secret(tree: &Node, key: &str, name: &str, flag: &str) -> Option<String> {
    let what = &format!("the {name}");
    let node = tree.find(key)?;
    let Value::Text(text) = &node.value else {
        return None;
    };
    // Where the value came from: the path of a configuration file, or a text such as
    // `flag -encrypt`.
    let source = node.location.source()?;
    match text.strip_prefix('@') {
        _ if text.is_empty() => None,
        Some(path) => exposed_file(Path::new(path), what),
        None if source.starts_with("flag ") => Some(format!(
            "The {name} is on the command line, where every user of this machine can read it: \
             write it to a file and use -{flag} @file."
        )),
        // The key is written inline, so the configuration file itself must be protected.
        None => exposed_file(Path::new(source), what),
    }
}

/// Warns about old names of ACL settings, a `deny` that has no effect, and exposed tokens.
fn acl_warnings(tree: &Node, config: &Config) -> Vec<String> {
    let renamed = herald_acl::LEGACY_KEYS.iter().filter_map(|(old, new)| {
        let location = tree.find(old)?.location.clone();
        // Before 1.11, Consul rejects the current names of two tokens, and the same files must
        // still work for the way back. Every release accepts their earlier names in `acl.tokens`.
        let portable = herald_acl::LEGACY_KEYS
            .iter()
            .find(|(earlier, current)| current == new && earlier.starts_with("acl.tokens."));
        let advised = portable.map_or(*new, |(earlier, _)| *earlier);
        if advised == *old {
            return None;
        }
        Some(
            Problem::at(location, format!("is deprecated: use {advised}"))
                .with_parent(old)
                .to_string(),
        )
    });
    let is_open =
        !config.acl.enabled && config.acl.default_policy == herald_acl::DefaultPolicy::Deny;
    let open =
        is_open.then(|| "acl.default_policy has no effect without acl.enabled = true".to_owned());
    let legacy_tokens =
        tree.entries().iter().filter(|it| it.key.starts_with("acl_") && it.key.ends_with("_token"));
    let tokens = tree.find("acl.tokens").into_iter().flat_map(Node::entries).chain(legacy_tokens);
    let sources =
        tokens.filter(|it| it.node.to_json() != "").filter_map(|it| it.node.location.source());
    let exposed = sources.unique().filter_map(|source| {
        if source.starts_with("flag ") {
            return Some("An ACL token is on the command line, where every user of this machine can read it: move it to a configuration file.".to_owned());
        }
        exposed_file(Path::new(source), "an ACL token")
    });
    renamed.chain(open).chain(exposed).collect()
}

fn exposed_file(path: &Path, what: &str) -> Option<String> {
    is_world_readable(path).then(|| {
        let path = path.display();
        format!("{path} holds {what}, and every user of this machine can read it: chmod o= {path}")
    })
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
    // 0o004 lets other users read a file, and 0o001 lets them traverse a directory.
    allows(&path, 0o004) && directories.all(|directory| allows(directory, 0o001))
}
