//! The startup banner, in the layout that operators know from Consul.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use itertools::Itertools as _;

use herald_config::Config;
use herald_gossip::pool::Pool;

use super::{Agent, VERSION};

/// The first line, printed before anything starts.
pub const GREETING: &str = "==> Starting herald agent...";

/// Formats the identity and addresses of a running agent, followed by an empty line.
pub fn banner(config: &Config, agent: &Agent) -> String {
    let identity = &config.identity;
    let segment = if identity.server { "<all>" } else { "" };
    let mut fields = vec![
        ("Version", format!("'{VERSION}'")),
        ("Node ID", format!("'{}'", identity.node_id)),
        ("Node name", format!("'{}'", identity.node)),
        ("Datacenter", format!("'{}' (Segment: '{segment}')", identity.datacenter)),
        ("Server", format!("{} (Bootstrap: {})", identity.server, identity.bootstrap)),
        ("Client Addr", client_addresses(config, agent)),
        ("Cluster Addr", cluster_address(config, agent)),
        ("Encrypt", encryption(config, agent)),
    ];
    if let Some(url) = console_url(config, agent) {
        fields.push(("Console", url));
    }
    let lines = fields.iter().map(|(label, text)| format!("{label:>18}: {text}")).join("\n");
    format!("{lines}\n\n")
}

/// Returns the port of `address`. As in Consul, -1 stands for a disabled port.
fn port(address: Option<&SocketAddr>) -> i32 {
    address.map_or(-1, |address| i32::from(address.port()))
}

fn client_addresses(config: &Config, agent: &Agent) -> String {
    let ips = config.identity.client_addresses.iter().join(" ");
    let http = port(agent.http_addresses().first());
    let https = port(agent.https_addresses().first());
    let dns = port(agent.dns_addresses().first());
    // Consul's banner has no field for DNS over TLS, so the field appears only if that listener is
    // enabled.
    let dns_tls = match agent.dns_tls_addresses().first() {
        Some(address) => format!(", DNS-TLS: {}", address.port()),
        None => String::new(),
    };
    format!("[{ips}] (HTTP: {http}, HTTPS: {https}, gRPC: -1, DNS: {dns}{dns_tls})")
}

fn cluster_address(config: &Config, agent: &Agent) -> String {
    let ip = config.identity.serf_lan.ip();
    let Some(lan) = agent.peers.lan() else {
        return format!("{ip} (without gossip)");
    };
    // A client agent is not in the WAN pool, but shows the port it would use, as Consul does.
    let wan_address = agent.peers.wan().map(Pool::address).or(config.identity.serf_wan);
    format!("{ip} (LAN: {}, WAN: {})", lan.address().port(), port(wan_address.as_ref()))
}

fn encryption(config: &Config, agent: &Agent) -> String {
    let tls = config.tls.rpc();
    format!(
        "Gossip: {}, TLS-Outgoing: {}, TLS-Incoming: {}, Auto-Encrypt-TLS: {}",
        agent.peers.lan().is_some_and(Pool::is_encrypted),
        tls.verifies_servers(),
        tls.verify_incoming,
        config.tls.requests_certificate || config.tls.signs_certificates
    )
}

/// Returns the URL of the web console, if the agent serves it.
fn console_url(config: &Config, agent: &Agent) -> Option<String> {
    if !config.http.ui {
        return None;
    }
    let (scheme, mut address) = match agent.http_addresses().first() {
        Some(address) => ("http", *address),
        None => ("https", *agent.https_addresses().first()?),
    };
    // Browsers reject a wildcard address.
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    Some(format!("{scheme}://{address}{}", config.http.console.path))
}
