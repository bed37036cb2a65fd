//! `herald forward-config`: prints the settings that make a resolver ask herald.
//!
//! - `agent` learns address and domains from a running agent.
//! - `reverse` turns networks into reverse zones.
//! - `snippets` writes the settings in each resolver's language.
//!
//! `tests/shipping/resolvers` runs every snippet in its resolver.

mod agent;
mod reverse;
mod snippets;

use std::net::SocketAddr;

use anyhow::{Result, anyhow};
use clap::ValueEnum as _;
use itertools::Itertools;

use self::snippets::{Forwarding, Resolver};
use super::connection::Connection;
use super::{Exit, flags, print};
use crate::document::{parse_domain, parse_name_server};
use crate::types::Network;

/// The port of `-dns-addr` where it names none.
const PORT: u16 = 8600;
/// The domain where neither a flag nor an agent names one.
const DOMAIN: &str = "consul";

/// Prints the settings that make a resolver send herald's names to this agent. The first lines say
/// which file they belong in. The resolver is one of systemd-resolved, dnsmasq, unbound, bind,
/// coredns, knot-resolver, pdns-recursor and resolv.conf.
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
    /// Resolver to write for.
    resolver: Option<Resolver>,
}

pub(super) fn run(arguments: &[String]) -> Result<(), Exit> {
    let options: Options = flags::parse("forward-config", arguments)?;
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
        let (servers, usual_domains) = if self.dns_addr.is_empty() {
            let (server, domains) = agent::ask(&self.connection)?;
            (vec![server], domains)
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
}

fn parse_server(text: &str) -> Result<SocketAddr, &'static str> {
    parse_name_server(text, PORT)
}
