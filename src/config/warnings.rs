//! Warnings about valid configurations that an operator should know about.
//!
//! Each warning is about something that is wrong or dangerous as configured. An ordinary agent gets
//! none.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use herald_base::document::{Node, Problem, Value};
use herald_local::FileDefinitions;
use herald_types::is_dns_label;

use super::{Config, Identity};

/// Returns all warnings about `config`, which was read from `tree`, starting with `load_warnings`.
pub(super) fn warnings(found: &[Problem], tree: &Node, config: &Config) -> Vec<String> {
    let mut warnings: Vec<String> = found.iter().map(Problem::to_string).collect();
    warnings.extend(about_urls(&config.definitions));
    warnings.extend(about_count(config.identity.expect));
    warnings.extend(about_name(&config.identity));
    warnings.extend(about_programs(config));
    warnings.extend(about_remote_exec(config));
    warnings.extend(about_strangers(config));
    warnings.extend(about_certificates(config));
    warnings.extend(about_gossip_key(tree));
    let key = config.tls.key_file.as_deref();
    warnings.extend(key.and_then(|path| about_file(path, "the key of this agent's certificate")));
    warnings
}

/// Warns about HTTP checks with an unusable URL.
fn about_urls(definitions: &FileDefinitions) -> Vec<String> {
    let services = definitions.services.iter();
    let of_services = services.flat_map(|placed| {
        let checks = placed.definition.checks.iter();
        checks.map(|check| (&placed.place, check))
    });
    let checks = definitions.checks.iter();
    let alone = checks.map(|placed| (&placed.place, &placed.definition));
    let mistakes = of_services.chain(alone).filter_map(|(place, check)| {
        let mistake = check.validate_url().err()?;
        Some(format!("{place}: {mistake}. It stays critical."))
    });
    mistakes.collect()
}

/// Warns about an even server count, which tolerates no more failures than one server fewer.
fn about_count(expect: u32) -> Option<String> {
    let less = expect.checked_sub(1)?;
    let more = expect.saturating_add(1);
    match expect {
        2 => Some(
            "bootstrap_expect is 2: a cluster of two servers survives no failure of either. Use 3."
                .to_owned(),
        ),
        _ if expect.is_multiple_of(2) => Some(format!(
            "bootstrap_expect is {expect}: an even number of servers survives no more failures \
             than {less} do. Use {more}."
        )),
        _ => None,
    }
}

/// Warns about a server whose node name is not a valid DNS label, which `dns` omits from NS
/// answers. Client agents are never name servers.
fn about_name(identity: &Identity) -> Option<String> {
    let named = !identity.server || is_dns_label(identity.node.as_str());
    (!named).then(|| {
        format!(
            "The node name {:?} is no host name of letters, digits and '-' alone: NS answers leave \
             this server out. Without another server the domain has no name server and cannot be \
             delegated; -node gives another name.",
            identity.node
        )
    })
}

/// Warns if other machines can register script checks.
fn about_programs(config: &Config) -> Option<String> {
    let open = |address: &&SocketAddr| !address.ip().is_loopback();
    let address = config.http.listen.iter().find(open)?;
    config.local.limits.enable_script_checks.then(|| {
        format!(
            "enable_script_checks is on and HTTP listens on {address}: every machine that reaches \
             it can run programs here. With enable_local_script_checks only checks of this agent's \
             files may."
        )
    })
}

/// Warns if remote exec is enabled, which lets any client of the cluster run commands here.
fn about_remote_exec(config: &Config) -> Option<String> {
    (!config.disable_remote_exec).then(|| {
        "disable_remote_exec is false: everybody who reaches the HTTP port of any agent of this \
         cluster can run programs here."
            .to_owned()
    })
}

/// Warns if any machine on the network can join the cluster.
fn about_strangers(config: &Config) -> Option<String> {
    let lan = &config.gossip.lan;
    let reached = !(lan.bind.ip().is_loopback() || lan.advertise.ip().is_loopback());
    let has_keys = || lan.keyring_file.as_deref().is_some_and(Path::exists);
    let guarded = config.tls.verify_incoming || config.gossip.encrypt.is_some() || has_keys();
    (config.identity.server && reached && !guarded).then(|| {
        format!(
            "This server has neither a gossip key nor verify_incoming: every machine that reaches \
             {} can join the cluster and change it. `herald keygen` makes a key, -encrypt @file \
             gives it to each agent.",
            lan.advertise.ip()
        )
    })
}

/// Warns if certificates are verified without the server host name.
fn about_certificates(config: &Config) -> Option<String> {
    let tls = &config.tls;
    (tls.verify_incoming && !tls.verify_server_hostname).then(|| {
        "verify_incoming is on without verify_server_hostname: an agent with any certificate of \
         the authority can pose as a server."
            .to_owned()
    })
}

/// Warns if every user of the machine can read the gossip key.
fn about_gossip_key(tree: &Node) -> Option<String> {
    let what = "the gossip key";
    let node = tree.find("encrypt")?;
    let Value::Text(text) = &node.value else {
        return None;
    };
    let source = node.place.source()?;
    match text.strip_prefix('@') {
        _ if text.is_empty() => None,
        Some(path) => about_file(Path::new(path), what),
        None if source.starts_with("flag ") => Some(
            "The gossip key is on the command line, where every user of this machine can read \
             it: write it to a file and give -encrypt @file."
                .to_owned(),
        ),
        None => about_file(Path::new(source), what),
    }
}

fn about_file(path: &Path, what: &str) -> Option<String> {
    is_open_to_all(path).then(|| {
        let path = path.display();
        format!("{path} holds {what}, and every user of this machine can read it: chmod o= {path}")
    })
}

/// Returns whether other users can read the file and traverse all its parent directories.
fn is_open_to_all(path: &Path) -> bool {
    let allows = |path: &Path, bit: u32| {
        fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & bit != 0)
    };
    let Ok(path) = path.canonicalize() else {
        return false;
    };
    let mut directories = path.ancestors().skip(1);
    allows(&path, 0o004) && directories.all(|directory| allows(directory, 0o001))
}
