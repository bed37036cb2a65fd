//! Queries a running agent for its DNS addresses and domains.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context, Result, anyhow, bail, ensure};
use itertools::Itertools as _;
use serde::Deserialize;

use herald_document::parse_domain;
use herald_http_client::HttpAddress;

use crate::cli::block_on;
use crate::cli::connection::ConnectionFlags;

/// The relevant fields of `/v1/agent/self`.
#[derive(Deserialize)]
pub(super) struct AgentSelf {
    #[serde(rename = "DebugConfig")]
    dns: DnsSettings,
    #[serde(rename = "Member")]
    member: Member,
}

#[derive(Deserialize)]
struct DnsSettings {
    #[serde(rename = "DNSAddrs")]
    urls: Vec<String>,
    #[serde(rename = "DNSTLSAddrs", default)]
    tls_urls: Vec<String>,
    #[serde(rename = "Datacenter")]
    datacenter: String,
    #[serde(rename = "ServerMode")]
    is_server: bool,
    #[serde(rename = "DNSDomain")]
    domain: String,
    #[serde(rename = "DNSAltDomain")]
    alt_domain: Option<String>,
    #[serde(rename = "DNSTransferKeyName")]
    key_name: Option<String>,
}

#[derive(Deserialize)]
struct Member {
    #[serde(rename = "Addr")]
    advertised: IpAddr,
}

/// The protocol that a resolver uses to query the agent.
#[derive(Clone, Copy)]
pub(super) enum Protocol {
    Plain,
    Tls,
}

/// Fetches the agent's description.
pub(super) fn fetch(connection: &ConnectionFlags) -> Result<AgentSelf> {
    block_on(connection.client()?.get("/v1/agent/self"))?
        .context("Error querying agent (with -dns-addr, no agent is needed)")
}

impl AgentSelf {
    /// Returns one address at which this machine can reach the agent with `protocol`.
    pub(super) fn reachable_address(
        &self,
        connection: &ConnectionFlags,
        protocol: Protocol,
    ) -> Result<SocketAddr> {
        let remote = remote_address(&connection.address()?, self.member.advertised);
        let server = self.listener(protocol, remote)?;
        if remote.is_some() && server.ip().is_loopback() {
            eprintln!(
                "The agent serves DNS only on {server}: use these settings on its own machine."
            );
        }
        Ok(server)
    }

    /// Returns the address of each server in the datacenter, with this agent's DNS port. A
    /// secondary name server transfers the zone from these addresses.
    pub(super) fn servers(&self, connection: &ConnectionFlags) -> Result<Vec<SocketAddr>> {
        // Other servers' DNS ports are unknown, so assume that they match this agent's. Choose the
        // listener as for another machine, which reaches this agent at its advertised address.
        let listener = self.listener(Protocol::Plain, Some(self.member.advertised))?;
        let peers: Vec<SocketAddr> = block_on(connection.client()?.get("/v1/status/peers"))?
            .context("Error listing the servers (with -dns-addr, no agent is needed)")?;
        if peers.is_empty() {
            bail!("The agent knows no servers: use -dns-addr");
        }

        // If this agent is a server, the settings name its advertised address as a primary of the
        // zone. Warn if the agent does not serve DNS on that address.
        let advertised = self.member.advertised;
        let is_primary = peers.iter().any(|peer| peer.ip() == advertised);
        if is_primary && listener.ip() != advertised {
            eprintln!(
                "This server serves DNS on {listener}, not on its advertised address: see addresses.dns."
            );
        }
        let with_dns_port = |peer: &SocketAddr| SocketAddr::new(peer.ip(), listener.port());
        Ok(peers.iter().map(with_dns_port).sorted().collect())
    }

    /// Returns the agent's `domain`, followed by its `alt_domain` if that is set.
    pub(super) fn domains(&self) -> Result<Vec<String>> {
        let mut domains = vec![validate_name(&self.dns.domain)?];
        if let Some(alt_domain) = &self.dns.alt_domain
            && !alt_domain.is_empty()
        {
            domains.push(validate_name(alt_domain)?);
        }
        Ok(domains)
    }

    /// Returns the name of the TSIG key for zone transfers, if the agent has one.
    pub(super) fn key_name(&self) -> Result<Option<String>> {
        self.dns.key_name.as_deref().map(validate_name).transpose()
    }

    /// Returns the name that `herald tls cert create` gives the certificate of this agent.
    pub(super) fn certificate_name(&self) -> Result<String> {
        let DnsSettings { datacenter, domain, .. } = &self.dns;
        let role = if self.dns.is_server { "server" } else { "client" };
        validate_name(&format!("{role}.{datacenter}.{domain}"))
    }

    /// Returns the address of one listener for `protocol`. `remote` is as for [`choose_listener`].
    fn listener(&self, protocol: Protocol, remote: Option<IpAddr>) -> Result<SocketAddr> {
        let (urls, protocol_name, setting) = match protocol {
            Protocol::Plain => (&self.dns.urls, "DNS", "ports.dns"),
            Protocol::Tls => (&self.dns.tls_urls, "DNS over TLS", "ports.dns_tls"),
        };
        let mut listeners = Vec::new();
        for url in urls {
            let address = parse_listener_url(url)
                .with_context(|| format!("The agent reports an invalid DNS address: {url:?}"))?;
            listeners.push(address);
        }

        let listener = choose_listener(&listeners, remote).with_context(|| {
            format!("{protocol_name} is disabled on this agent: set {setting}, or select another agent with -dns-addr")
        })?;
        ensure!(
            listener.port() != 0,
            "The agent picks a new DNS port at each start: set {setting}, or use -dns-addr"
        );
        Ok(listener)
    }
}

/// Returns the address in a URL such as `tcp://127.0.0.1:8600`.
fn parse_listener_url(url: &str) -> Option<SocketAddr> {
    let (_scheme, address) = url.split_once("://")?;
    address.parse().ok()
}

/// Validates a name reported by the agent, because it ends up in a configuration file.
fn validate_name(name: &str) -> Result<String> {
    parse_domain(name).map_err(|reason| anyhow!("The agent's {reason}"))
}

/// Returns the IP address at which this machine reaches a remote agent, given the agent's `http`
/// address. Returns `None` if the agent runs on this machine.
fn remote_address(http: &HttpAddress, advertised: IpAddr) -> Option<IpAddr> {
    let (HttpAddress::Plain(target) | HttpAddress::Secure(target)) = http else {
        // A Unix socket is always on this machine.
        return None;
    };
    // A host name is not resolved here; the agent's advertised address stands in for it.
    let ip = target.host.parse().unwrap_or(advertised);
    let is_local = target.host == "localhost" || ip.is_loopback() || ip.is_unspecified();
    if is_local { None } else { Some(ip) }
}

/// Picks one of the agent's DNS listen addresses, and replaces a wildcard with a concrete address.
/// `remote` is the agent's address as seen from this machine, or `None` if the agent runs on this
/// machine. Returns `None` if there is no listener.
fn choose_listener(listeners: &[SocketAddr], remote: Option<IpAddr>) -> Option<SocketAddr> {
    let is_reachable = |listener: &&SocketAddr| remote.is_none() || !listener.ip().is_loopback();
    // Fall back to a loopback listener; the caller warns about that.
    let listener = listeners.iter().find(is_reachable).or(listeners.first())?;

    let ip = match (listener.ip(), remote) {
        (ip, _) if !ip.is_unspecified() => ip,
        (IpAddr::V4(_), None) => Ipv4Addr::LOCALHOST.into(),
        (IpAddr::V6(_), None) => Ipv6Addr::LOCALHOST.into(),
        // The family of the wildcard does not matter: the agent then listens on IPv4 and IPv6.
        (_, Some(ip)) => ip,
    };
    Some(SocketAddr::new(ip, listener.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the DNS address chosen for an agent that has the space-separated `listeners`, is
    /// queried at the HTTP address `http`, and advertises 10.0.0.9.
    fn chosen(listeners: &str, http: &str) -> String {
        let listeners: Vec<_> =
            listeners.split(' ').map(|address| address.parse().unwrap()).collect();
        let remote = remote_address(&http.parse().unwrap(), [10, 0, 0, 9].into());
        choose_listener(&listeners, remote).unwrap().to_string()
    }

    #[test]
    fn wildcard_becomes_reachable_address() {
        for (listeners, http, expected) in [
            ("0.0.0.0:53", "127.0.0.1:8500", "127.0.0.1:53"),
            ("0.0.0.0:53", "unix:///run/herald", "127.0.0.1:53"),
            ("[::]:53", "localhost:8500", "[::1]:53"),
            ("0.0.0.0:53", "10.0.0.1:8500", "10.0.0.1:53"),
            ("0.0.0.0:53", "agent.example:8500", "10.0.0.9:53"),
            ("0.0.0.0:53", "[fd00::1]:8500", "[fd00::1]:53"),
            ("0.0.0.0:53 [::]:53", "[fd00::1]:8500", "[fd00::1]:53"),
            ("127.0.0.1:53 10.0.0.2:53", "10.0.0.1:8500", "10.0.0.2:53"),
            ("127.0.0.1:53", "10.0.0.1:8500", "127.0.0.1:53"),
        ] {
            assert_eq!(chosen(listeners, http), expected, "{http}");
        }
    }
}
