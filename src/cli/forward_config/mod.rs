//! `herald forward-config`: prints the settings that make a resolver ask herald, or a name server copy
//! its zone.
//!
//! - `agent` learns address and domains from a running agent.
//! - `reverse` turns networks into reverse zones.
//! - `snippets` writes the settings in each resolver's language, and `secondary` in each name server's.
//!
//! `tests/shipping/resolvers` runs every snippet in its resolver, and `secondaries` beside it the others.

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
use super::connection::Connection;
use super::{Exit, flags, print};

/// The port of `-dns-addr` where it names none.
const PORT: u16 = 8600;
/// The domain where neither a flag nor an agent names one.
const DOMAIN: &str = "consul";

/// Prints the settings that make a resolver send herald's names to this agent. The first lines say
/// which file they belong in. The resolver is one of systemd-resolved, dnsmasq, unbound, bind,
/// coredns, knot-resolver, pdns-recursor and resolv.conf. With -secondary it prints those of a name
/// server that keeps a copy of the zone.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: Connection,
    /// DNS address of an agent: IP or IP:port, default port 8600. Repeat it for several agents.
    /// With this flag the command asks no agent.
    #[arg(long, value_name = "address", value_parser = parse_server)]
    dns_addr: Vec<SocketAddr>,
    /// Domain to forward; may be repeated. Default: `domain` and `alt_domain` of the agent, or
    /// consul with -dns-addr.
    #[arg(long, value_name = "name", value_parser = parse_domain)]
    domain: Vec<String>,
    /// Network whose reverse names go to herald, such as 10.1.0.0/16; may be repeated. Default:
    /// none.
    #[arg(long, value_name = "network", value_parser = reverse::parse_network)]
    reverse: Vec<Network>,
    /// Name server to write for, in place of a resolver: bind, knot, nsd or powerdns. Its primaries
    /// are -dns-addr, or all servers with the DNS port of this agent.
    #[arg(long, value_name = "name")]
    secondary: Option<Secondary>,
    /// Name of the TSIG key, for -secondary. Default: `dns_config.transfer.key_name` of the agent.
    #[arg(long, value_name = "name", value_parser = parse_domain)]
    key_name: Option<String>,
    /// File with the secret of that key in base64. No agent tells its secret.
    #[arg(long, value_name = "path")]
    key_file: Option<PathBuf>,
    /// Resolver to write for.
    resolver: Option<Resolver>,
}

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let options: Options = flags::parse("forward-config", arguments)?;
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
    /// Gathers what to forward from the flags, and from the agent if no flag names a server.
    fn forwarding(self) -> Result<Forwarding> {
        if self.key_name.is_some() || self.key_file.is_some() {
            bail!("-key-name and -key-file need -secondary");
        }
        let (servers, usual_domains) = if self.dns_addr.is_empty() {
            let agent = agent::ask(&self.connection)?;
            (
                vec![agent.reachable_address(&self.connection)?],
                agent.domains()?,
            )
        } else {
            (self.dns_addr, vec![DOMAIN.to_owned()])
        };
        let domains = if self.domain.is_empty() {
            usual_domains
        } else {
            self.domain
        };
        let reverse_zones = self.reverse.into_iter().flat_map(reverse::zones);
        Ok(Forwarding {
            servers: servers.into_iter().unique().collect(),
            domains: domains.into_iter().unique().collect(),
            reverse_zones: reverse_zones.unique().collect(),
        })
    }

    /// Gathers the zone and its servers from the flags, and from the agent if no flag names a server.
    fn primaries(self) -> Result<Primaries> {
        if self.resolver.is_some() || !self.reverse.is_empty() || self.domain.len() > 1 {
            bail!("-secondary takes one -domain, and neither a resolver nor -reverse");
        }
        let (servers, domains, key_name) = if self.dns_addr.is_empty() {
            let agent = agent::ask(&self.connection)?;
            (
                agent.servers(&self.connection)?,
                agent.domains()?,
                agent.key_name()?,
            )
        } else {
            (self.dns_addr, Vec::new(), None)
        };
        let key = match (self.key_name.or(key_name), self.key_file) {
            (None, None) => None,
            (None, Some(_)) => bail!("-key-file needs -key-name"),
            (Some(name), None) => bail!("the key {name} needs -key-file, a file with its secret"),
            (Some(name), Some(path)) => {
                let text = std::fs::read_to_string(&path);
                let text = text.with_context(|| format!("Cannot read {}", path.display()))?;
                let secret = text.trim().to_owned();
                parse_tsig_secret(&secret).map_err(|why| anyhow!("{}: {why}", path.display()))?;
                Some(Key { name, secret })
            }
        };
        let zone = self.domain.into_iter().chain(domains).next();
        Ok(Primaries {
            servers: servers.into_iter().unique().collect(),
            zone: zone.unwrap_or_else(|| DOMAIN.to_owned()),
            key,
        })
    }
}

fn parse_server(text: &str) -> Result<SocketAddr, &'static str> {
    parse_name_server(text, PORT)
}
