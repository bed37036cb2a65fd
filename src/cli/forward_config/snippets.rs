//! Renders the settings for each resolver. `docs/resolvers.md` explains them in detail.

use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use itertools::Itertools;

/// The only port that `resolv.conf` supports.
const DNS_PORT: u16 = 53;
/// Maximum number of agents in `resolv.conf`. glibc reads three `nameserver` lines, and one must
/// remain for a server that resolves external names.
const MAX_RESOLV_CONF_SERVERS: usize = 2;
/// Maximum number of addresses for Knot Resolver's `policy.FORWARD`.
const MAX_KNOT_SERVERS: usize = 4;
/// Maximum number of addresses for a Corefile's `forward`.
const MAX_COREDNS_SERVERS: usize = 15;

/// A resolver that can forward some names to herald and the rest elsewhere.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Resolver {
    SystemdResolved,
    Dnsmasq,
    Unbound,
    Bind,
    Coredns,
    #[value(name = "knot-resolver")]
    Knot,
    PdnsRecursor,
    #[value(name = "resolv.conf")]
    ResolvConf,
}

/// The zones to forward to herald, and the agents that serve them.
#[derive(Debug)]
pub(super) struct Forwarding {
    pub(super) servers: Vec<SocketAddr>,
    pub(super) domains: Vec<String>,
    pub(super) reverse_zones: Vec<String>,
    /// Set if the resolver is to use DNS over TLS.
    pub(super) tls: Option<Tls>,
    /// Whether the resolver is to send the EDNS client subnet.
    pub(super) has_client_subnet: bool,
}

/// The comment that is printed before a resolver's settings for the EDNS client subnet.
const TRUST_NOTE: &str =
    "# The agents need this machine in dns_config.locality.trusted_resolvers.\n";

/// How a resolver verifies the agents' certificates.
#[derive(Debug)]
pub(super) struct Tls {
    /// The name that each certificate must have.
    pub(super) name: String,
    /// The CA's certificate, or `None` for the system's CAs.
    pub(super) ca_file: Option<String>,
}

impl Resolver {
    /// Renders the settings.
    ///
    /// # Errors
    /// The resolver does not support that many servers, their port, or TLS.
    pub(super) fn snippet(self, forwarding: &Forwarding) -> Result<String> {
        let supports_tls = matches!(self, Self::SystemdResolved | Self::Unbound | Self::Knot);
        if forwarding.tls.is_some() && !supports_tls {
            bail!("-tls works with systemd-resolved, unbound and knot-resolver");
        }
        match self {
            Self::SystemdResolved => Ok(systemd_resolved(forwarding)),
            Self::Dnsmasq => Ok(dnsmasq(forwarding)),
            Self::Unbound => Ok(unbound(forwarding)),
            Self::Bind => Ok(bind(forwarding)),
            Self::Coredns => coredns(forwarding),
            Self::Knot => knot(forwarding),
            Self::PdnsRecursor => Ok(pdns_recursor(forwarding)),
            Self::ResolvConf => resolv_conf(forwarding),
        }
    }
}

impl Forwarding {
    /// Renders each zone with `write`, reverse zones last, and joins the results with `separator`.
    fn each_zone(&self, separator: &str, write: impl Fn(&str) -> String) -> String {
        let zones = self.domains.iter().chain(&self.reverse_zones);
        zones.map(|zone| write(zone)).join(separator)
    }

    /// Renders each server with `write`, and joins the results with `separator`.
    fn each_server(&self, separator: &str, write: impl Fn(&SocketAddr) -> String) -> String {
        self.servers.iter().map(write).join(separator)
    }

    /// Returns the suffix that adds the certificate's name to an address, or an empty string without
    /// TLS. systemd-resolved and Unbound share this syntax.
    fn name_suffix(&self) -> String {
        match &self.tls {
            Some(tls) => format!("#{}", tls.name),
            None => String::new(),
        }
    }

    fn validate_server_count(&self, resolver: &str, max: usize) -> Result<()> {
        let count = self.servers.len();
        ensure!(count <= max, "{resolver} supports at most {max} agents, but {count} were given");
        Ok(())
    }
}

fn systemd_resolved(forwarding: &Forwarding) -> String {
    let name_suffix = forwarding.name_suffix();
    let servers = forwarding.each_server(" ", |server| format!("{server}{name_suffix}"));
    // With `~`, a domain selects the servers for a query, but is not a search domain.
    let zones = forwarding.each_zone(" ", |zone| format!("~{zone}"));
    let tls = forwarding.tls.as_ref().map(systemd_resolved_tls).unwrap_or_default();
    format!(
        "\
# Save as /etc/systemd/resolved.conf.d/herald.conf and restart systemd-resolved.
# Your other name servers must belong to a link (DHCP, networkd, NetworkManager), not to a
# global DNS= line: systemd-resolved treats all global servers as equal.
# If you turn DNSSEC on, list the domains in /etc/dnssec-trust-anchors.d/herald.negative.
[Resolve]
DNS={servers}
Domains={zones}
{tls}"
    )
}

fn systemd_resolved_tls(tls: &Tls) -> String {
    let ca_file = tls.ca_file.as_deref().unwrap_or("your CA's certificate");
    format!(
        "\
# systemd-resolved trusts only the system's CAs: copy {ca_file} to
# /usr/local/share/ca-certificates/herald.crt and run update-ca-certificates.
# This setting is also the default for links: set DNSOverTLS=no on those whose servers lack TLS.
DNSOverTLS=yes
"
    )
}

fn dnsmasq(forwarding: &Forwarding) -> String {
    let servers = forwarding.each_zone("\n", |zone| {
        forwarding
            .each_server("\n", |server| format!("server=/{zone}/{}#{}", server.ip(), server.port()))
    });
    let domains = forwarding.domains.join("/");
    let subnet = if forwarding.has_client_subnet {
        format!(
            "{TRUST_NOTE}# This applies to all names, and turns dnsmasq's cache off.\nadd-subnet=32,128\n"
        )
    } else {
        String::new()
    };
    let fail_over = if forwarding.servers.len() > 1 {
        "# Queries all servers in parallel, so a dead agent adds no delay. Applies to all names.\n\
         all-servers\n"
    } else {
        ""
    };
    format!(
        "\
# Save as /etc/dnsmasq.d/herald.conf and restart dnsmasq.
{servers}
# Lets private addresses pass stop-dns-rebind.
rebind-domain-ok=/{domains}/
{fail_over}{subnet}"
    )
}

fn unbound(forwarding: &Forwarding) -> String {
    let per_zone = |option: &str, suffix: &str| {
        forwarding.each_zone("\n", |zone| format!("    {option}: \"{zone}.\"{suffix}"))
    };
    let insecure = per_zone("domain-insecure", "");
    let private = per_zone("private-domain", "");
    let local = per_zone("local-zone", " transparent");

    let name_suffix = forwarding.name_suffix();
    let servers = forwarding.each_server("\n", |server| {
        format!("    stub-addr: {}@{}{name_suffix}", server.ip(), server.port())
    });
    let trust = match &forwarding.tls {
        Some(Tls { ca_file: Some(path), .. }) => {
            format!("    # Applies to all zones.\n    tls-cert-bundle: \"{path}\"\n")
        }
        Some(Tls { ca_file: None, .. }) => "    tls-system-cert: yes\n".to_owned(),
        None => String::new(),
    };
    let use_tls = if forwarding.tls.is_some() { "\n    stub-tls-upstream: yes" } else { "" };
    let stubs = forwarding
        .each_zone("\n", |zone| format!("stub-zone:\n    name: \"{zone}.\"\n{servers}{use_tls}"));

    let subnet = if forwarding.has_client_subnet {
        let servers = forwarding
            .each_server("\n", |server| format!("    send-client-subnet: {}", server.ip()));
        format!(
            "    {TRUST_NOTE}    module-config: \"subnetcache validator iterator\"\n{servers}\n"
        )
    } else {
        String::new()
    };
    let loopback = if forwarding.servers.iter().any(|server| server.ip().is_loopback()) {
        "    # Lets Unbound query an agent on this machine.\n    do-not-query-localhost: no\n"
    } else {
        ""
    };
    format!(
        "\
# Save as /etc/unbound/unbound.conf.d/herald.conf and restart Unbound.
server:
{loopback}{trust}{subnet}    # herald does not sign its answers.
{insecure}
    # Lets private addresses pass private-address.
{private}
    # Overrides the empty zones that Unbound has for private names.
{local}
{stubs}
"
    )
}

fn bind(forwarding: &Forwarding) -> String {
    let names = forwarding.each_zone(" ", |zone| format!("\"{zone}\";"));
    let servers =
        forwarding.each_server(" ", |server| format!("{} port {};", server.ip(), server.port()));
    let zones = forwarding.each_zone("\n", |zone| {
        format!(
            "zone \"{zone}\" {{\n    type forward;\n    forward only;\n    \
             forwarders {{ {servers} }};\n}};"
        )
    });
    format!(
        "\
# Save as /etc/bind/herald.conf, include that file in named.conf.local and restart BIND.
# herald does not sign its answers, so add this line to the options in named.conf.options:
#   validate-except {{ {names} }};
{zones}
"
    )
}

fn coredns(forwarding: &Forwarding) -> Result<String> {
    forwarding.validate_server_count("CoreDNS", MAX_COREDNS_SERVERS)?;
    let zones = forwarding.each_zone(" ", str::to_owned);
    let servers = forwarding.each_server(" ", SocketAddr::to_string);
    // A single agent needs no `failover`, which older CoreDNS versions reject.
    let fail_over = if forwarding.servers.len() > 1 {
        " {
        policy sequential
        # Tries the next agent if one cannot answer. Old versions of CoreDNS lack this.
        failover SERVFAIL REFUSED
    }"
    } else {
        ""
    };
    Ok(format!(
        "\
# Append to the Corefile and restart CoreDNS. Repeat the bind line of your other blocks, if any.
{zones} {{
    forward . {servers}{fail_over}
    # The last number is the minimum TTL. By default, a removed instance is cached for 5 s.
    cache 30 {{
        success 9984 30 0
        denial 9984 30 0
        servfail 0
    }}
}}
"
    ))
}

fn knot(forwarding: &Forwarding) -> Result<String> {
    forwarding.validate_server_count("Knot Resolver", MAX_KNOT_SERVERS)?;
    let zones = forwarding.each_zone(", ", |zone| format!("'{zone}.'"));
    let servers = forwarding.each_server(", ", |server| {
        let address = format!("'{}@{}'", server.ip(), server.port());
        match &forwarding.tls {
            Some(Tls { name, ca_file: Some(path) }) => {
                format!("{{{address}, hostname='{name}', ca_file='{path}'}}")
            }
            Some(Tls { name, ca_file: None }) => format!("{{{address}, hostname='{name}'}}"),
            None => address,
        }
    });
    let action = if forwarding.tls.is_some() { "TLS_FORWARD" } else { "FORWARD" };
    Ok(format!(
        "\
-- Add to /etc/knot-resolver/kresd.conf, above other policy rules, and restart Knot Resolver 5.
local herald = {{{zones}}}
-- herald does not sign its answers. A later call of set_insecure would replace this list.
for _, name in ipairs(herald) do table.insert(trust_anchors.insecure, name) end
trust_anchors.set_insecure(trust_anchors.insecure)
herald = policy.todnames(herald)
-- The cache would keep answers for 5 s, and may hold the root's proof that the domain is missing.
policy.add(policy.suffix(policy.FLAGS({{'NO_CACHE'}}), herald))
-- FORWARD tries the next agent after a SERVFAIL; STUB does not.
policy.add(policy.suffix(policy.{action}({{{servers}}}), herald))
"
    ))
}

fn pdns_recursor(forwarding: &Forwarding) -> String {
    let servers = forwarding.each_server(";", SocketAddr::to_string);
    let zones = forwarding.each_zone(",", |zone| format!("{zone}={servers}"));
    // A negative trust anchor (NTA) exempts a zone from DNSSEC validation.
    let anchors = forwarding.each_zone(" ", |zone| format!("addNTA('{zone}')"));
    format!(
        "\
# Save as /etc/powerdns/recursor.d/herald.conf and restart PowerDNS Recursor 4.
# herald does not sign its answers, so add this line to /etc/powerdns/recursor.lua:
#   {anchors}
# If you set forward-zones already, write += here.
forward-zones={zones}
# By default, one failure is cached for 60 s.
packetcache-servfail-ttl=0
"
    )
}

fn resolv_conf(forwarding: &Forwarding) -> Result<String> {
    if let Some(server) = forwarding.servers.iter().find(|server| server.port() != DNS_PORT) {
        bail!(
            "resolv.conf cannot specify a port, and {server} is not on port {DNS_PORT}: start the \
             agent with -dns-port={DNS_PORT} (it needs CAP_NET_BIND_SERVICE), or put a resolver \
             in front, as with herald forward-config dnsmasq"
        );
    }
    forwarding.validate_server_count("resolv.conf", MAX_RESOLV_CONF_SERVERS)?;
    let servers = forwarding.each_server("\n", |server| format!("nameserver {}", server.ip()));
    Ok(format!(
        "\
# Put at the top of /etc/resolv.conf, and keep your own nameserver line below.
# herald refuses external names, and glibc then tries the next server; it uses at most three.
# herald answers all reverse names itself. musl queries all servers at once: use a resolver there.
{servers}
"
    ))
}
