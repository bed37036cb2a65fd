//! `herald forward-config`: prints the settings that make a resolver forward queries to herald, or
//! that make a secondary name server transfer herald's zone.
//!
//! - `agent` queries a running agent for its address and domains.
//! - `reverse` turns networks into reverse zones.
//! - `snippets` renders the settings for each resolver, and `secondary` for each name server.
//!
//! The end-to-end tests `resolvers` and `secondaries` load every generated snippet into the real
//! resolver or name server.

mod agent;
mod reverse;
mod secondary;
mod snippets;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::ValueEnum as _;
use itertools::Itertools;

use herald_document::{NameServerError, parse_domain, parse_name_server, parse_tsig_secret};
use herald_types::Network;

use self::agent::Protocol;
use self::secondary::{Key, Primaries, Secondary};
use self::snippets::{Forwarding, Resolver, Tls};
use super::connection::ConnectionFlags;
use super::print;

/// The default port for `-dns-addr`.
const DEFAULT_DNS_PORT: u16 = 8600;
/// The default port for `-dns-addr` with `-tls`.
const DEFAULT_DNS_TLS_PORT: u16 = 8853;
/// The domain to use if neither a flag nor an agent supplies one.
const DEFAULT_DOMAIN: &str = "consul";

/// Prints settings that make a resolver forward queries for herald's domains to this agent. The
/// first lines of the output say which file the settings belong in. The resolver is one of
/// systemd-resolved, dnsmasq, unbound, bind, coredns, knot-resolver, pdns-recursor and resolv.conf.
/// With -secondary, the command prints settings for a secondary name server, which copies herald's
/// records by zone transfer.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// DNS address of an agent: IP or IP:port, default port 8600, or 8853 with -tls; may be
    /// repeated. With this flag the command does not query an agent.
    #[arg(long, value_name = "address", value_parser = validate_server)]
    dns_addr: Vec<String>,
    /// Domain to forward; may be repeated. Default: `domain` and `alt_domain` of the agent, or
    /// `consul` if -dns-addr is given.
    #[arg(long, value_name = "name", value_parser = parse_domain)]
    domain: Vec<String>,
    /// Network whose reverse lookups go to herald, such as 10.1.0.0/16; may be repeated. Default:
    /// none.
    #[arg(long, value_name = "network", value_parser = reverse::parse_network)]
    reverse: Vec<Network>,
    /// Forward with DNS over TLS, which systemd-resolved, unbound and knot-resolver support. The
    /// agent needs `ports.dns_tls`.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    tls: bool,
    /// Name that the resolver expects in the agent's certificate, for -tls. Default: the name that
    /// `herald tls cert create` gives this agent, such as `server.dc1.consul`.
    #[arg(long, value_name = "name", value_parser = parse_domain)]
    tls_name: Option<String>,
    /// Absolute path at which the resolver finds the CA's certificate, for -tls. Default: the
    /// resolver trusts the system's CAs.
    #[arg(long, value_name = "path", value_parser = parse_ca_path)]
    tls_ca: Option<String>,
    /// Secondary name server to print settings for, instead of a resolver: bind, knot, nsd or
    /// powerdns. The secondary transfers the zone from the -dns-addr addresses. Without -dns-addr,
    /// it transfers the zone from the herald servers, which are assumed to use the same DNS port as
    /// this agent.
    #[arg(long, value_name = "name")]
    secondary: Option<Secondary>,
    /// Name of the TSIG key, for -secondary. Default: `dns_config.transfer.key_name` of the agent.
    #[arg(long, value_name = "name", value_parser = parse_domain)]
    key_name: Option<String>,
    /// File with the base64 secret of the TSIG key, for -secondary. The secret cannot be read from
    /// an agent.
    #[arg(long, value_name = "path")]
    key_file: Option<PathBuf>,
    /// Sign the zone with DNSSEC, for -secondary knot.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    dnssec: bool,
    /// Pass each client's network on to herald, which a resolver for several zones must do for zone-aware
    /// answers. For unbound and dnsmasq.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    client_subnet: bool,
    /// Resolver to print settings for.
    resolver: Option<Resolver>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    if options.dnssec && !matches!(options.secondary, Some(Secondary::Knot)) {
        bail!("-dnssec needs -secondary knot");
    }
    if options.client_subnet
        && !matches!(options.resolver, Some(Resolver::Unbound | Resolver::Dnsmasq))
    {
        bail!("-client-subnet works with unbound and dnsmasq");
    }

    if let Some(secondary) = options.secondary {
        print(&secondary.snippet(&options.primaries()?));
        return Ok(());
    }
    let Some(resolver) = options.resolver else {
        bail!("forward-config needs a resolver: {}", resolver_names());
    };
    print(&resolver.snippet(&options.forwarding()?)?);
    Ok(())
}

/// Lists the resolvers as the user types them.
fn resolver_names() -> String {
    Resolver::value_variants()
        .iter()
        .filter_map(Resolver::to_possible_value)
        .map(|choice| choice.get_name().to_owned())
        .join(", ")
}

impl Options {
    /// Collects the forwarding settings from the flags, and from the agent unless `-dns-addr` is
    /// given.
    fn forwarding(&self) -> Result<Forwarding> {
        if self.key_name.is_some() || self.key_file.is_some() {
            bail!("-key-name and -key-file need -secondary");
        }
        if !self.tls && (self.tls_name.is_some() || self.tls_ca.is_some()) {
            bail!("-tls-name and -tls-ca need -tls");
        }

        let mut servers = self.servers();
        let mut default_domains = vec![DEFAULT_DOMAIN.to_owned()];
        let mut default_tls_name = None;
        if self.dns_addr.is_empty() {
            let agent = agent::fetch(&self.connection)?;
            let protocol = if self.tls { Protocol::Tls } else { Protocol::Plain };
            servers = vec![agent.reachable_address(&self.connection, protocol)?];
            default_domains = agent.domains()?;
            default_tls_name = Some(agent.certificate_name()?);
        }

        let domains = if self.domain.is_empty() { default_domains } else { self.domain.clone() };
        let reverse_zones = self.reverse.iter().copied().flat_map(reverse::zones);
        Ok(Forwarding {
            servers: servers.into_iter().unique().collect(),
            domains: domains.into_iter().unique().collect(),
            reverse_zones: reverse_zones.unique().collect(),
            tls: self.tls_settings(default_tls_name)?,
            has_client_subnet: self.client_subnet,
        })
    }

    /// Returns the settings for `-tls`, or `None` without that flag. `-tls-name` overrides
    /// `default_name`.
    fn tls_settings(&self, default_name: Option<String>) -> Result<Option<Tls>> {
        if !self.tls {
            return Ok(None);
        }
        let name = self
            .tls_name
            .clone()
            .or(default_name)
            .context("-tls with -dns-addr needs -tls-name, such as server.dc1.consul")?;
        Ok(Some(Tls { name, ca_file: self.tls_ca.clone() }))
    }

    /// Returns the addresses of `-dns-addr`, whose default port depends on `-tls`.
    fn servers(&self) -> Vec<SocketAddr> {
        let port = if self.tls { DEFAULT_DNS_TLS_PORT } else { DEFAULT_DNS_PORT };
        // `validate_server` has already rejected the addresses that do not parse.
        self.dns_addr.iter().filter_map(|address| parse_name_server(address, port).ok()).collect()
    }

    /// Collects the zone and its primaries (the servers that a secondary transfers it from). They
    /// come from the flags, and from the agent unless `-dns-addr` is given.
    fn primaries(&self) -> Result<Primaries> {
        if self.resolver.is_some() || !self.reverse.is_empty() || self.domain.len() > 1 {
            bail!("-secondary accepts at most one -domain, and no resolver or -reverse");
        }
        if self.tls || self.tls_name.is_some() || self.tls_ca.is_some() {
            bail!("-secondary does not support -tls");
        }

        let mut servers = self.servers();
        let mut agent_domains = Vec::new();
        let mut agent_key_name = None;
        if self.dns_addr.is_empty() {
            let agent = agent::fetch(&self.connection)?;
            servers = agent.servers(&self.connection)?;
            agent_domains = agent.domains()?;
            agent_key_name = agent.key_name()?;
        }

        let key_name = self.key_name.clone().or(agent_key_name);
        let key = match (key_name, &self.key_file) {
            (None, None) => None,
            (None, Some(_)) => bail!("-key-file needs -key-name"),
            (Some(name), None) => bail!("the key {name} needs -key-file, a file with its secret"),
            (Some(name), Some(path)) => Some(Key { name, secret: read_tsig_secret(path)? }),
        };
        // The zone is `-domain` if given, or else the agent's main domain. `alt_domain` is never
        // used.
        let zone = self.domain.first().or(agent_domains.first()).cloned();
        Ok(Primaries {
            servers: servers.into_iter().unique().collect(),
            zone: zone.unwrap_or_else(|| DEFAULT_DOMAIN.to_owned()),
            key,
            is_signed: self.dnssec,
        })
    }
}

/// Reads the base64 secret of a TSIG key.
fn read_tsig_secret(path: &Path) -> Result<String> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("Cannot read {}", path.display()))?;
    let secret = text.trim();
    // Validate the secret now, rather than print settings that the name server rejects.
    parse_tsig_secret(secret).map_err(|reason| anyhow!("{}: {reason}", path.display()))?;
    Ok(secret.to_owned())
}

/// Checks a value of `-dns-addr`, and returns it unparsed. `Options::servers` parses it later,
/// because the default port depends on `-tls`, which a value parser cannot see.
fn validate_server(text: &str) -> Result<String, NameServerError> {
    parse_name_server(text, DEFAULT_DNS_PORT)?;
    Ok(text.to_owned())
}

/// Accepts a path that every resolver's syntax can quote without escapes.
fn parse_ca_path(text: &str) -> Result<String, &'static str> {
    let needs_escape = |ch: char| ch.is_control() || ['"', '\'', '\\'].contains(&ch);
    if !text.starts_with('/') || text.contains(needs_escape) {
        return Err("expected an absolute path without quotes or backslashes");
    }
    Ok(text.to_owned())
}
