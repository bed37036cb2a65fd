//! The settings of zone transfer.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use herald_document::{Field, domain, keys, name_servers, parse_tsig_secret};
use herald_types::Network;

keys! {
    /// The secondary name servers that receive a copy of the zone. Transfer is disabled if there
    /// are none.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct TransferOptions {
        /// Secondary name servers, which may transfer the zone and receive a NOTIFY on each change:
        /// IP addresses, each with an optional port (53 if omitted). Use the same list on all
        /// herald servers. Default: none.
        notify: Vec<SocketAddr> => key_with("dns_config.transfer.notify", name_servers).reloads(),
        /// Networks that may transfer the zone, in addition to the secondary name servers in
        /// `dns_config.transfer.notify`. Name servers that are allowed only by this setting receive
        /// no NOTIFY. Default: none.
        allow: Vec<Network> => key("dns_config.transfer.allow").reloads(),
        /// Minimum time between two NOTIFY messages from this server to one secondary.
        notify_interval: Duration = Duration::from_secs(1)
            => duration_within("dns_config.transfer.notify_interval", Duration::ZERO..=Duration::from_secs(60))
                .reloads(),
        /// Maximum number of records per name and type in a transfer. BIND rejects a zone that has
        /// more than 100 records of one name and type, unless its `max-records-per-type` is raised.
        max_records_per_type: u16 = 100 => integer("dns_config.transfer.max_records_per_type", 1..=1_000).reloads(),
        /// Name of the TSIG key (hmac-sha256) that transfers must be signed with. The key also
        /// signs each NOTIFY. Default: none, and access is decided by address alone.
        key_name: Option<String>
            => key_with("dns_config.transfer.key_name", |field| Some(domain(field.non_empty()?)))
                .reloads().shown("DNSTransferKeyName"),
        /// Base64-encoded secret of the TSIG key named by `dns_config.transfer.key_name`. It must
        /// have at least 16 bytes; `herald keygen` generates one. Default: none.
        key_secret: Option<Secret>
            => key_with("dns_config.transfer.key_secret", |field| {
                Some(Secret::read(field.non_empty()?))
            })
            .reloads(),
    }
}

impl TransferOptions {
    /// Returns whether any name server may transfer the zone.
    pub fn is_enabled(&self) -> bool {
        !self.notify.is_empty() || !self.allow.is_empty()
    }

    /// Returns whether `client` is an address that may transfer the zone.
    pub(crate) fn allows(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        let is_client = |secondary: &SocketAddr| secondary.ip().to_canonical() == client;
        self.notify.iter().any(is_client)
            || self.allow.iter().any(|network| network.contains(client))
    }
}

/// The secret of a TSIG key. It never appears in messages or logs.
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
#[debug("Secret")]
pub struct Secret(pub(crate) Vec<u8>);

impl Secret {
    fn read(field: &mut Field<'_>) -> Option<Self> {
        let bytes = field.parse("a secret in base64 as a string", parse_tsig_secret);
        bytes.map(Self)
    }
}
