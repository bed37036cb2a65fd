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
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::ValueEnum as _;
use itertools::Itertools;

use herald_base::document::{parse_domain, parse_name_server, parse_tsig_secret};
use herald_types::Network;

use self::secondary::{Key, Primaries, Secondary};
use self::snippets::{Forwarding, Resolver};
use super::connection::ConnectionFlags;
use super::print;

/// The default port for `-dns-addr`.
const DEFAULT_DNS_PORT: u16 = 8600;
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
    /// DNS address of an agent: IP or IP:port, default port 8600; may be repeated. With this flag
    /// the command does not query an agent.
    #[arg(long, value_name = "address", value_parser = parse_server)]
    dns_addr: Vec<SocketAddr>,
    /// Domain to forward; may be repeated. Default: `domain` and `alt_domain` of the agent, or
    /// `consul` if -dns-addr is given.
    #[arg(long, value_name = "name", value_parser = parse_domain)]
    domain: Vec<String>,
    /// Network whose reverse lookups go to herald, such as 10.1.0.0/16; may be repeated. Default:
    /// none.
    #[arg(long, value_name = "network", value_parser = reverse::parse_network)]
    reverse: Vec<Network>,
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
    /// Resolver to print settings for.
    resolver: Option<Resolver>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    if let Some(secondary) = options.secondary {
        print(&secondary.snippet(&options.primaries()?));
        return Ok(());
    }
    let resolver = options.resolver.ok_or_else(|| {
        let all = Resolver::value_variants().iter();
        let values = all.filter_map(Resolver::to_possible_value);
        let names = values.map(|it| it.get_name().to_owned()).join(", ");
        anyhow!("forward-config needs a resolver: {names}")
    })?;
    print(&resolver.snippet(&options.forwarding()?)?);
    Ok(())
}

impl Options {
    /// Collects the forwarding settings from the flags, and from the agent unless `-dns-addr` is
    /// given.
    fn forwarding(&self) -> Result<Forwarding> {
        if self.key_name.is_some() || self.key_file.is_some() {
            bail!("-key-name and -key-file need -secondary");
        }
        let (servers, default_domains) = if self.dns_addr.is_empty() {
            let agent = agent::fetch(&self.connection)?;
            let server = agent.reachable_address(&self.connection)?;
            (vec![server], agent.domains()?)
        } else {
            (self.dns_addr.clone(), vec![DEFAULT_DOMAIN.to_owned()])
        };
        let domains = if self.domain.is_empty() {
            default_domains
        } else {
            self.domain.clone()
        };
        let reverse_zones = self.reverse.iter().copied().flat_map(reverse::zones);
        Ok(Forwarding {
            servers: servers.into_iter().unique().collect(),
            domains: domains.into_iter().unique().collect(),
            reverse_zones: reverse_zones.unique().collect(),
        })
    }

    /// Collects the zone and its primaries from the flags, and from the agent unless `-dns-addr` is
    /// given.
    fn primaries(&self) -> Result<Primaries> {
        if self.resolver.is_some() || !self.reverse.is_empty() || self.domain.len() > 1 {
            bail!("-secondary accepts at most one -domain, and no resolver or -reverse");
        }
        let (servers, domains, key_name) = if self.dns_addr.is_empty() {
            let agent = agent::fetch(&self.connection)?;
            let servers = agent.servers(&self.connection)?;
            (servers, agent.domains()?, agent.key_name()?)
        } else {
            (self.dns_addr.clone(), Vec::new(), None)
        };
        let key = match (self.key_name.clone().or(key_name), &self.key_file) {
            (None, None) => None,
            (None, Some(_)) => bail!("-key-file needs -key-name"),
            (Some(name), None) => bail!("the key {name} needs -key-file, a file with its secret"),
            (Some(name), Some(path)) => {
                let text = std::fs::read_to_string(path);
                let text = text.with_context(|| format!("Cannot read {}", path.display()))?;
                let secret = text.trim().to_owned();
                // Validate the secret now, rather than print settings that the name server rejects.
                parse_tsig_secret(&secret)
                    .map_err(|reason| anyhow!("{}: {reason}", path.display()))?;
                Some(Key { name, secret })
            }
        };
        // The zone is `-domain` if given, or else the agent's main domain. `alt_domain` is never
        // used.
        let zone = self.domain.iter().cloned().chain(domains).next();
        Ok(Primaries {
            servers: servers.into_iter().unique().collect(),
            zone: zone.unwrap_or_else(|| DEFAULT_DOMAIN.to_owned()),
            key,
        })
    }
}

fn parse_server(text: &str) -> Result<SocketAddr, &'static str> {
    parse_name_server(text, DEFAULT_DNS_PORT)
}
