//! The startup banner, in the layout that operators know from Consul.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use herald_gossip::membership::Membership;
use herald_gossip::pool::Pool;

use super::{Agent, VERSION};
use crate::config::Config;

/// The first line, printed before anything starts.
pub const GREETING: &str = "==> Starting herald agent...";

/// Formats the identity and addresses of a running agent, followed by an empty line.
pub fn banner(config: &Config, agent: &Agent) -> String {
    let (identity, tls) = (&config.identity, &config.tls);
    // As in Consul, -1 stands for a disabled port.
    let port = |addresses: &[std::net::SocketAddr]| {
        let first = addresses.first();
        first.map_or_else(|| "-1".to_owned(), |address| address.port().to_string())
    };
    let (http, dns) = (port(agent.http_addresses()), port(agent.dns_addresses()));
    let client: Vec<String> = identity
        .client_addresses
        .iter()
        .map(IpAddr::to_string)
        .collect();
    let segment = if identity.server { "<all>" } else { "" };
    let Membership { lan, wan } = agent.membership();
    let encrypted = lan.is_encrypted();
    let lan = lan.address().port();
    // A client agent is not in the WAN pool, but shows the port it would use, as Consul does.
    let wan = wan.as_ref().map(Pool::address).or(identity.serf_wan);
    let wan = wan.map_or_else(|| "-1".to_owned(), |address| address.port().to_string());
    let lines = [
        ("Version", format!("'{VERSION}'")),
        ("Node ID", format!("'{}'", identity.node_id)),
        ("Node name", format!("'{}'", identity.node)),
        (
            "Datacenter",
            format!("'{}' (Segment: '{segment}')", identity.datacenter),
        ),
        (
            "Server",
            format!("{} (Bootstrap: {})", identity.server, identity.bootstrap),
        ),
        (
            "Client Addr",
            format!(
                "[{}] (HTTP: {http}, HTTPS: -1, gRPC: -1, DNS: {dns})",
                client.join(" ")
            ),
        ),
        (
            "Cluster Addr",
            format!("{} (LAN: {lan}, WAN: {wan})", identity.serf_lan.ip()),
        ),
        (
            "Encrypt",
            format!(
                "Gossip: {encrypted}, TLS-Outgoing: {}, TLS-Incoming: {}, Auto-Encrypt-TLS: false",
                tls.verifies_servers(),
                tls.verify_incoming
            ),
        ),
    ];
    let console = console_url(config, agent).map(|url| ("Console", url));
    let lines = lines.into_iter().chain(console);
    let lines = lines.map(|(label, text)| format!("{label:>18}: {text}"));
    lines.collect::<Vec<_>>().join("\n") + "\n\n"
}

/// Returns the URL of the console, if the agent serves it.
fn console_url(config: &Config, agent: &Agent) -> Option<String> {
    let mut address = *agent.http_addresses().first().filter(|_| config.http.ui)?;
    // Browsers reject a wildcard address.
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    Some(format!("http://{address}{}", config.http.console.path))
}
