//! Renders the settings that make a name server a secondary for herald's zone.
//! `docs/secondaries.md` explains them in detail.

use std::net::SocketAddr;

use itertools::Itertools as _;

/// A name server that can act as a secondary for the zone.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Secondary {
    Bind,
    Knot,
    Nsd,
    Powerdns,
}

/// The zone, and the servers that it is transferred from.
#[derive(Debug)]
pub(super) struct Primaries {
    pub(super) servers: Vec<SocketAddr>,
    pub(super) zone: String,
    pub(super) key: Option<Key>,
    /// Whether the secondary is to sign the zone.
    pub(super) is_signed: bool,
}

/// A TSIG key for HMAC-SHA256.
#[derive(Debug)]
pub(super) struct Key {
    pub(super) name: String,
    /// In base64.
    pub(super) secret: String,
}

impl Secondary {
    /// Renders the settings.
    pub(super) fn snippet(self, primaries: &Primaries) -> String {
        let settings = match self {
            Self::Bind => bind(primaries),
            Self::Knot => knot(primaries),
            Self::Nsd => nsd(primaries),
            Self::Powerdns => powerdns(primaries),
        };
        format!(
            "{settings}# Each herald server needs this machine in dns_config.transfer.notify.\n"
        )
    }
}

impl Primaries {
    /// Renders each server with `write`, and joins the results with `separator`.
    fn each_server(&self, separator: &str, write: impl Fn(&SocketAddr) -> String) -> String {
        self.servers.iter().map(write).join(separator)
    }

    /// Calls `write` with the key's name and secret, or returns an empty string if there is no key.
    fn with_key(&self, write: impl Fn(&str, &str) -> String) -> String {
        match &self.key {
            Some(key) => write(&key.name, &key.secret),
            None => String::new(),
        }
    }
}

fn bind(primaries: &Primaries) -> String {
    let zone = &primaries.zone;
    let key = primaries.with_key(|name, secret| {
        format!("key \"{name}\" {{ algorithm hmac-sha256; secret \"{secret}\"; }};\n")
    });
    let key_clause = primaries.with_key(|name, _| format!(" key \"{name}\""));
    let servers = primaries.each_server("\n", |server| {
        format!("        {} port {}{key_clause};", server.ip(), server.port())
    });
    let addresses = primaries.servers.iter().map(SocketAddr::ip).unique();
    let tcp_only_servers =
        addresses.map(|ip| format!("server {ip} {{ tcp-only yes; }};")).join("\n");
    format!(
        "\
# Save as /etc/bind/herald.conf, include that file in named.conf.local and restart BIND.
# Add this line to the options in named.conf.options, or changes arrive up to 0.5 s later:
#   serial-query-rate 1000;
# Linux reports a closed UDP port only once a second, and BIND waits 5 s for each missing report.
{tcp_only_servers}
{key}zone \"{zone}\" {{
    type secondary;
    file \"{zone}.zone\";
    # BIND tries these in order, and waits 30 s for a machine that is down. Put a server on this
    # machine first, if there is one.
    primaries {{
{servers}
    }};
    try-tcp-refresh no;
    # Honours the zone's timers. The default minimum is 300 s.
    min-refresh-time 1;
    min-retry-time 1;
    max-records-per-type 0;
    # Service names and tags are not always valid host names.
    check-names ignore;
    allow-transfer {{ none; }};
}};
"
    )
}

fn knot(primaries: &Primaries) -> String {
    let zone = &primaries.zone;
    let key = primaries.with_key(|name, secret| {
        format!("key:\n  - id: {name}\n    algorithm: hmac-sha256\n    secret: {secret}\n")
    });
    let key_line = primaries.with_key(|name, _| format!("\n    key: {name}"));

    let mut ids = Vec::new();
    let mut remote_entries = Vec::new();
    for (position, server) in primaries.servers.iter().enumerate() {
        let id = format!("herald-{}", position + 1);
        let address = format!("{}@{}", server.ip(), server.port());
        remote_entries.push(format!("  - id: {id}\n    address: {address}{key_line}"));
        ids.push(id);
    }
    let remotes = remote_entries.join("\n");
    let remote_ids = ids.join(", ");

    let signing = if primaries.is_signed {
        format!(
            "    # Knot creates and rolls the keys. `keymgr {zone} dnskey` prints the resolvers' trust anchor.\n    dnssec-signing: on\n"
        )
    } else {
        String::new()
    };
    format!(
        "\
# Save as /etc/knot/herald.conf, include that file in knot.conf and restart Knot.
server:
    # Without rotation, every client uses the first address.
    answer-rotation: on
    automatic-acl: on
{key}remote:
{remotes}
zone:
  - domain: {zone}
    master: [{remote_ids}]
    # Stores the zone only in the journal: writing a file on each change costs eight times the CPU.
    zonefile-sync: -1
    zonefile-load: none
    journal-content: all
{signing}"
    )
}

fn nsd(primaries: &Primaries) -> String {
    let zone = &primaries.zone;
    let key = primaries.with_key(|name, secret| {
        format!("key:\n    name: {name}\n    algorithm: hmac-sha256\n    secret: \"{secret}\"\n")
    });
    let key_name = primaries.key.as_ref().map_or("NOKEY", |key| &key.name);
    let servers = primaries.each_server("\n", |server| {
        let ip = server.ip();
        let port = server.port();
        format!("    request-xfr: {ip}@{port} {key_name}\n    allow-notify: {ip} {key_name}")
    });
    format!(
        "\
# Save as /etc/nsd/nsd.conf.d/herald.conf and restart NSD.
server:
    xfrd-reload-timeout: 0
    # NSD ignores each NOTIFY while it waits for a machine that is down. The default is 120 s.
    tcp-timeout: 3
    # Without a current zone file, a restart while herald is down loses the zone.
    zonefiles-write: 1
    # Without rotation, every client uses the first address.
    round-robin: yes
    # The rate limit drops answers above 200 per second. Keep it if this server is public.
    rrl-ratelimit: 0
{key}zone:
    name: {zone}
    zonefile: /var/lib/nsd/{zone}.zone
{servers}
"
    )
}

fn powerdns(primaries: &Primaries) -> String {
    let zone = &primaries.zone;
    let servers = primaries.each_server(" ", SocketAddr::to_string);
    let key = primaries.with_key(|name, secret| {
        format!(
            "#   pdnsutil import-tsig-key {name} hmac-sha256 {secret}\n\
             #   pdnsutil activate-tsig-key {zone} {name} secondary\n"
        )
    });
    format!(
        "\
# Save as /etc/powerdns/pdns.d/herald.conf, run these commands and restart PowerDNS:
#   pdnsutil create-secondary-zone {zone} {servers}
{key}# Leave the zone's metadata IXFR off: with it PowerDNS loses records.
secondary=yes
xfr-cycle-interval=1
"
    )
}
