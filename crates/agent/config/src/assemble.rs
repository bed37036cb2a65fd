//! Distributes the merged settings to the components, and validates constraints between settings.

use std::net::{IpAddr, SocketAddr};

use herald_dns as dns;
use herald_document::keys::{Keys as _, Setter, Source};
use herald_document::{self as document, Dialect, Node, Problem};

use super::error::ConfigError;
use super::identity::{HostSettings, Identity};
use super::restart_keys::RestartKeys;
use super::warnings::warnings;
use super::{
    Config, Flags, advertise, certificates, closed_cluster, interfaces, recursors, unsupported,
};

/// The validated values of all settings. Each `Setter` is a function that overwrites the defaults
/// in a struct with the configured values. The setters are applied in this order, because the
/// defaults of each struct depend on the structs before it.
pub(super) struct Values {
    host: Setter<HostSettings>,
    identity: Setter<Identity>,
    components: Setter<Config>,
    /// The names of the settings that a reload can change.
    reloadable: Vec<&'static str>,
    /// Warnings about values that are ignored or adjusted.
    warnings: Vec<Problem>,
}

/// Reads all settings in `tree`, or returns every error in it.
pub(super) fn read(tree: &Node) -> Result<Values, Vec<Problem>> {
    let decoded = document::read(tree.clone(), Dialect::File, |fields| {
        unsupported::consume(fields);
        // The `load` module renames these settings to their legacy names before it merges
        // files. Read them here only to check their types, and so that they do not count as
        // unknown.
        fields.section("ui_config").get::<bool>("enabled");
        fields.section("ui_config").get::<String>("content_path");
        fields.section("ui_config").get::<String>("dir");
        let mut source = Source { fields, is_wan: false, reloadable: Vec::new() };
        Values {
            host: HostSettings::read(&mut source),
            identity: Identity::read(&mut source),
            components: Config::read(&mut source),
            warnings: source.fields.take_warnings(),
            reloadable: source.reloadable,
        }
    })?;
    Ok(decoded.value)
}

/// Builds the configuration from `tree`. `load_warnings` are the warnings from loading its files.
pub(super) fn assemble(
    tree: &Node,
    load_warnings: &[Problem],
    flags: &Flags,
) -> Result<Config, ConfigError> {
    let values = read(tree).map_err(ConfigError::Values)?;

    // Build in dependency order: the host settings supply the identity's defaults, and both supply
    // the components' defaults.
    let mut host = HostSettings::default();
    (values.host)(&mut host);
    let mut identity = host.identity(flags.development)?;
    (values.identity)(&mut identity);
    identity.validate(&host, tree)?;
    let mut config = Config::new(&host, &identity);
    (values.components)(&mut config);

    let join = &config.gossip.lan.join;
    if !identity.has_gossip && join.start.is_empty() && join.retry.is_empty() {
        return Err(tree
            .problem("gossip", "false needs the address of a server in retry_join")
            .into());
    }

    config.acl.enabled |= has_legacy_acl_switch(tree);
    config.leader.has_acls = config.acl.enabled;
    if config.acl.enabled {
        // DNS reveals nothing until the running agent has resolved its token.
        config.dns_options.access = dns::Access::Unavailable;
    }

    config.dns_options.local_networks = Config::local_networks();
    config.dns_options.routing.own =
        herald_types::Locality::from_meta(&identity.node_entry().meta).map(Into::into);
    validate_domains(&config.dns_options)?;
    config.dns_options.recursors.addresses =
        recursors::resolve(&config.dns_options.recursors.entries)
            .map_err(|error| tree.problem("recursors", &error.to_string()))?;
    validate_recursors(&config, tree)?;
    // Build the DNS settings only to validate them, so that a conflict is a configuration error.
    dns::Settings::new(config.dns_options.clone())?;

    // Choose the source of the certificates before loading them. `certificates::load` closes an
    // HTTPS port that has no certificate, and must know if the cluster will issue one.
    closed_cluster::resolve(&mut config, tree)?;
    certificates::load(&mut config, tree)?;
    let local: Vec<IpAddr> = interfaces::all().iter().map(|interface| interface.address).collect();
    set_source_addresses(&mut config, host.bind, &local);

    config.flags = flags.clone();
    config.restart_keys = RestartKeys::from_tree(tree, &values.reloadable);
    let earlier_warnings = [load_warnings, values.warnings.as_slice()].concat();
    config.warnings = warnings(&earlier_warnings, tree, &config);
    Ok(config)
}

/// Chooses the source addresses of connections, so that servers see the same address for this agent
/// as in gossip. `local` lists this machine's addresses. The TLS settings of `rpc_pool` must be
/// final, because `wan_rpc_pool` becomes a copy of it.
pub(super) fn set_source_addresses(config: &mut Config, bind: IpAddr, local: &[IpAddr]) {
    let lan_source = advertise::source(bind, config.identity.server_address.ip(), local);
    config.rpc_pool.source = lan_source;
    // With IPv4, Raft lets the system choose the source address by route.
    config.raft.source = lan_source.filter(IpAddr::is_ipv6);
    // Other datacenters know the WAN address, and may have no route to the LAN address.
    config.wan_rpc_pool = herald_rpc::PoolConfig {
        source: advertise::source(bind, config.identity.wan_address, local),
        ..config.rpc_pool.clone()
    };
}

/// Returns whether `acl_datacenter` enables ACLs, as it does in Consul. `acl.enabled` overrides it.
fn has_legacy_acl_switch(tree: &Node) -> bool {
    let datacenter = tree.find("acl_datacenter");
    datacenter.is_some_and(|name| name.to_json() != "") && tree.find("acl.enabled").is_none()
}

/// Rejects a recursor that is this agent itself, because every external query would loop.
fn validate_recursors(config: &Config, tree: &Node) -> Result<(), ConfigError> {
    let listeners = config.dns_addresses();
    let advertised = config.identity.server_address.ip();
    for &recursor in &config.dns_options.recursors.addresses {
        if reaches_listener(recursor, &listeners, advertised) {
            let message = format!("{recursor} is this agent itself");
            return Err(tree.problem("recursors", &message).into());
        }
    }
    Ok(())
}

/// Returns whether a query sent to `target` arrives at one of the `listeners` of an agent that
/// advertises `advertised`.
fn reaches_listener(target: SocketAddr, listeners: &[SocketAddr], advertised: IpAddr) -> bool {
    if listeners.contains(&target) {
        return true;
    }
    let is_local = target.ip().is_loopback() || target.ip() == advertised;
    if !is_local {
        return false;
    }

    // A wildcard listener also receives queries sent to any local address of its own family. It
    // receives those of the other family too, unless that family has a listener of its own.
    let is_same_family = |listener: &SocketAddr| listener.is_ipv4() == target.is_ipv4();
    let family_has_listener = listeners.iter().any(is_same_family);
    listeners.iter().any(|listener| {
        listener.ip().is_unspecified()
            && listener.port() == target.port()
            && (is_same_family(listener) || !family_has_listener)
    })
}

/// Rejects domains that would shadow reverse lookups or each other.
fn validate_domains(options: &dns::Options) -> Result<(), ConfigError> {
    // Configured domains have no trailing dot, but the default domain has one.
    let domain = options.domain.trim_end_matches('.');
    let alternative = options.alt_domain.as_deref();
    let mut problems = Vec::new();
    for (key, domain) in [("domain", Some(domain)), ("alt_domain", alternative)] {
        if let Some(domain) = domain
            && domain.rsplit('.').next() == Some("arpa")
        {
            let message = format!(
                "domain {domain:?} is in the arpa zone, which is reserved for reverse lookups"
            );
            problems.push(Problem::for_key(key, message));
        }
    }
    if alternative == Some(domain) {
        let message = format!("domain {domain:?} is the same as the domain setting");
        problems.push(Problem::for_key("alt_domain", message));
    }
    if problems.is_empty() { Ok(()) } else { Err(ConfigError::Values(problems)) }
}
