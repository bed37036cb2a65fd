//! The startup banner, in the layout that operators know from Consul.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use itertools::Itertools as _;

use herald_config::{CertificateSource, Config};
use herald_gossip::membership::Membership;
use herald_gossip::pool::Pool;

use super::{Agent, VERSION, join_instructions};

/// The first line, printed before anything starts.
pub const GREETING: &str = "==> Starting herald agent...";

/// Formats the identity and addresses of a running agent, followed by an empty line. For the server
/// that has just created a closed cluster, adds how to join it.
pub fn banner(config: &Config, agent: &Agent) -> String {
    let (identity, tls) = (&config.identity, config.tls.rpc());
    // As in Consul, -1 stands for a disabled port.
    let port = |address: Option<&SocketAddr>| address.map_or(-1, |it| i32::from(it.port()));
    let http = port(agent.http_addresses().first());
    let dns = port(agent.dns_addresses().first());
    let client = identity.client_addresses.iter().join(" ");
    let https = port(agent.https_addresses().first());
    // Consul's banner has no such field, so it appears only if the listener is enabled.
    let dns_tls = agent.dns_tls_addresses().first();
    let dns_tls = dns_tls.map_or(String::new(), |it| format!(", DNS-TLS: {}", it.port()));
    let client =
        format!("[{client}] (HTTP: {http}, HTTPS: {https}, gRPC: -1, DNS: {dns}{dns_tls})");

    let segment = if identity.server { "<all>" } else { "" };
    let datacenter = format!("'{}' (Segment: '{segment}')", identity.datacenter);
    let server = format!("{} (Bootstrap: {})", identity.server, identity.bootstrap);

    let Membership { lan, wan } = agent.membership();
    // A client agent is not in the WAN pool, but shows the port it would use, as Consul does.
    let wan = wan.as_ref().map(Pool::address).or(identity.serf_wan);
    let (ip, lan_port) = (identity.serf_lan.ip(), lan.address().port());
    let cluster = format!("{ip} (LAN: {lan_port}, WAN: {})", port(wan.as_ref()));
    let encrypt = format!(
        "Gossip: {}, TLS-Outgoing: {}, TLS-Incoming: {}, Auto-Encrypt-TLS: {}",
        lan.is_encrypted(),
        tls.verifies_servers(),
        tls.verify_incoming,
        config.tls.requests_certificate || config.tls.signs_certificates
    );

    let lines = [
        ("Version", format!("'{VERSION}'")),
        ("Node ID", format!("'{}'", identity.node_id)),
        ("Node name", format!("'{}'", identity.node)),
        ("Datacenter", datacenter),
        ("Server", server),
        ("Client Addr", client),
        ("Cluster Addr", cluster),
        ("Encrypt", encrypt),
    ];
    let console = console_url(config, agent).map(|url| ("Console", url));
    let lines = lines.into_iter().chain(console);
    let mut lines = lines.map(|(label, text)| format!("{label:>18}: {text}"));
    let mut text = lines.join("\n") + "\n\n";
    if let CertificateSource::ClosedCluster(store) = &config.security.source
        && agent.has_created_cluster
    {
        // `-join` assumes the default port.
        let host = match lan.address() {
            address if address.is_ipv4() && address.port() == 8301 => address.ip().to_string(),
            address => address.to_string(),
        };
        text = format!("{text}==> {}", join_instructions(store, &host));
    }
    text
}

/// Returns the URL of the web console, if the agent serves it.
fn console_url(config: &Config, agent: &Agent) -> Option<String> {
    let http = agent.http_addresses().first().map(|it| ("http", *it));
    let https = agent.https_addresses().first().map(|it| ("https", *it));
    let (scheme, mut address) = http.or(https).filter(|_| config.http.ui)?;
    // Browsers reject a wildcard address.
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    Some(format!("{scheme}://{address}{}", config.http.console.path))
}
