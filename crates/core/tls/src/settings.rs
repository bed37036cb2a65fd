//! The agent's TLS settings, for RPC, HTTPS and DNS over TLS.
//!
//! A setting can be written in the section of one protocol (`tls.internal_rpc`, `tls.https` or
//! `tls.dns`), in `tls.defaults`, or at the top level as in older Consul releases. The most
//! specific one wins. For RPC, the top level and the `tls` block must agree if both have a value.
//! Both are often set in files that agents of several releases share.
//!
//! Source: Consul's documentation of these settings.

use std::path::PathBuf;

use herald_document::keys;
use herald_document::keys::{Json, Key};
use herald_document::{Field, Fields, FromField, Node};

use super::algorithms::{CipherSuites, Curves};
use super::config::{Audience, TlsConfig};
use super::version::TlsVersion;

const DEFAULTS: &str = "tls.defaults";

/// A protocol that an agent can protect with TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Protocol {
    /// RPC and Raft on the server port.
    Rpc,
    /// The HTTP API.
    Https,
    /// DNS over TLS (RFC 7858).
    Dns,
}

impl Protocol {
    /// Returns the configuration section of this protocol, such as `tls.https`.
    pub fn section(self) -> &'static str {
        match self {
            Self::Rpc => "tls.internal_rpc",
            Self::Https => "tls.https",
            Self::Dns => "tls.dns",
        }
    }

    /// Returns the spelling of the setting `name` that the configuration `tree` uses for this
    /// protocol, such as `tls.defaults.ca_file` for `ca_file`.
    pub fn setting_as_written(self, tree: &Node, name: &str) -> String {
        let suffix: &str = self.into();
        let spellings = [
            format!("{}.{name}", self.section()),
            format!("{DEFAULTS}.{name}"),
            // A top-level name for one protocol, such as `verify_incoming_https`.
            format!("{name}_{suffix}"),
        ];
        let written = spellings.into_iter().find(|key| tree.find(key).is_some());
        written.unwrap_or_else(|| name.to_owned())
    }
}

/// The values of one setting for each [`Protocol`], in the order of its variants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PerProtocol<T>([T; 3]);

impl<T: Clone> PerProtocol<T> {
    fn get(&self, protocol: Protocol) -> T {
        self.0[protocol as usize].clone()
    }
}

keys! {
    /// The TLS settings of an agent.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct AgentTlsConfig {
        /// PEM file of the agent's certificate and its chain. A server without a certificate
        /// accepts no TLS connections. The agent reads its TLS files again when they change, and on
        /// a reload. Default: none.
        cert_file: PerProtocol<Option<PathBuf>> => setting("cert_file").shown_as("CertFile", path),
        /// PEM file of the private key for `cert_file`. Default: none.
        key_file: PerProtocol<Option<PathBuf>>
            => setting("key_file").shown_as("KeyFile", |_| "hidden".into()),
        /// PEM file of the CAs that peer certificates are verified against. Default: none.
        ca_file: PerProtocol<Option<PathBuf>> => setting("ca_file").shown_as("CAFile", path),
        /// Directory of PEM files of CAs. It is ignored if `ca_file` is set. Default: none.
        ca_path: PerProtocol<Option<PathBuf>> => setting("ca_path").shown_as("CAPath", path),
        /// Oldest TLS version that the agent accepts: `TLSv1_2` or `TLSv1_3`. Default: `TLSv1_2`.
        min_version: PerProtocol<Option<TlsVersion>> => setting("tls_min_version"),
        /// Cipher suites for TLS 1.2, separated by commas. Those that [herald
        /// lacks](tls.md#cipher-suites-and-curves) are left out with a warning. Default: all.
        cipher_suites: PerProtocol<Option<CipherSuites>> => setting("tls_cipher_suites"),
        /// Allowed curves for the key exchange, separated by commas: `X25519MLKEM768`, `X25519`,
        /// `P-256`, `P-384` or `P-521`. Others are left out with a warning. Default: all.
        curves: PerProtocol<Option<Curves>> => setting("tls_ecdh_curves"),
        /// Requires TLS and a client certificate on the server port, and a client certificate for
        /// HTTPS. The names with a suffix apply to only one of the two. DNS over TLS requires a
        /// client certificate only if this is set in `tls.dns`. Default: `false`.
        verify_incoming: PerProtocol<bool>
            => verify_incoming().shown_as("VerifyIncoming", |flags| flags.get(Protocol::Rpc).into()),
        /// Uses TLS for connections to servers, and verifies their certificates.
        verify_outgoing: bool => outgoing_setting("verify_outgoing"),
        /// Requires a server's certificate to be valid for `server.<datacenter>.<domain>`. Implies
        /// `verify_outgoing`.
        verify_server_hostname: bool
            => outgoing_setting("verify_server_hostname").shown("VerifyServerHostname"),
        /// Makes a client agent create a key and ask a server for a certificate for RPC, and for HTTPS
        /// if that has no `cert_file`. Requires `ca_file` or `ca_path`, and implies
        /// `verify_server_hostname`.
        requests_certificate: bool => key("auto_encrypt.tls").shown("AutoEncryptTLS"),
        /// DNS names in the certificate that `auto_encrypt.tls` gets for HTTPS, besides `localhost`.
        /// Servers leave out wildcards and their own names. Default: none.
        dns_san: Vec<String> => key("auto_encrypt.dns_san").shown("AutoEncryptDNSSAN"),
        /// IP addresses in that certificate, besides `127.0.0.1` and `::1`. Default: none.
        ip_san: Vec<String> => key("auto_encrypt.ip_san").shown("AutoEncryptIPSAN"),
        /// Makes a server sign certificates for the client agents of herald and Consul that ask for
        /// one, and accept those that the other servers of its datacenter have signed.
        signs_certificates: bool => key("auto_encrypt.allow_tls").shown("AutoEncryptAllowTLS"),
        /// Whether the cluster issues the files for RPC. See [`AgentTlsConfig::use_issued`].
        is_issued: bool,
        /// Whether it issues those for HTTPS. See [`AgentTlsConfig::use_issued_for_https`].
        is_https_issued: bool,
        /// Whether it also issues the `ca_file` for RPC, as a closed cluster does.
        is_ca_issued: bool,
    }
}

impl AgentTlsConfig {
    /// Returns the settings that apply to `protocol`.
    pub fn select(&self, protocol: Protocol) -> TlsConfig {
        let is_rpc = protocol == Protocol::Rpc;
        TlsConfig {
            cert_file: self.cert_file.get(protocol),
            key_file: self.key_file.get(protocol),
            ca_file: self.ca_file.get(protocol),
            ca_path: self.ca_path.get(protocol),
            min_version: self.min_version.get(protocol).unwrap_or_default(),
            cipher_suites: self.cipher_suites.get(protocol),
            curves: self.curves.get(protocol),
            verify_incoming: self.verify_incoming.get(protocol),
            verify_outgoing: is_rpc && self.verify_outgoing,
            verify_server_hostname: is_rpc && self.verify_server_hostname,
            is_issued: match protocol {
                Protocol::Rpc => self.is_issued,
                Protocol::Https => self.is_https_issued,
                Protocol::Dns => false,
            },
            is_ca_issued: is_rpc && self.is_ca_issued,
            accepts_delegated: is_rpc && self.signs_certificates,
            audience: match protocol {
                Protocol::Rpc => Audience::Agents,
                Protocol::Https | Protocol::Dns => Audience::Programs,
            },
            alpn: match protocol {
                Protocol::Https => &["h2", "http/1.1"],
                Protocol::Dns => &["dot"],
                Protocol::Rpc => &[],
            },
        }
    }

    /// Makes RPC use mutual TLS 1.3 with files that the cluster issues. The one file `identity`
    /// will hold both the certificate and its key. If `ca_file` is given, the cluster issues the CA
    /// too. Otherwise the configured CAs stay in use.
    pub fn use_issued(&mut self, identity: PathBuf, ca_file: Option<PathBuf>) {
        const RPC: usize = Protocol::Rpc as usize;
        self.cert_file.0[RPC] = Some(identity.clone());
        self.key_file.0[RPC] = Some(identity);
        if ca_file.is_some() {
            self.ca_file.0[RPC] = ca_file;
            self.is_ca_issued = true;
        }
        self.min_version.0[RPC] = Some(TlsVersion::Tls13);
        self.verify_incoming.0[RPC] = true;
        self.verify_server_hostname = true;
        self.is_issued = true;
    }

    /// Makes HTTPS use the certificate and key that the cluster will issue into `identity`, unless
    /// a certificate or key is configured for HTTPS.
    pub fn use_issued_for_https(&mut self, identity: PathBuf) {
        const HTTPS: usize = Protocol::Https as usize;
        if self.cert_file.0[HTTPS].is_none() && self.key_file.0[HTTPS].is_none() {
            self.cert_file.0[HTTPS] = Some(identity.clone());
            self.key_file.0[HTTPS] = Some(identity);
            self.is_https_issued = true;
        }
    }

    /// Returns the settings of the server port.
    pub fn rpc(&self) -> TlsConfig {
        self.select(Protocol::Rpc)
    }
}

/// The string names no version of TLS.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is neither TLSv1_2 nor TLSv1_3")]
struct UnknownVersion {
    text: String,
}

impl FromField for TlsVersion {
    fn from_field(field: &mut Field<'_>) -> Option<Self> {
        let expected = "a TLS version as a string";
        let mut is_too_old = false;
        let version = field.non_empty()?.parse(expected, |text| match text {
            "TLSv1_0" | "tls10" | "TLSv1_1" | "tls11" => {
                is_too_old = true;
                Ok(Self::Tls12)
            }
            "TLS_AUTO" | "TLSv1_2" | "tls12" => Ok(Self::Tls12),
            "TLSv1_3" | "tls13" => Ok(Self::Tls13),
            _ => Err(UnknownVersion { text: text.to_owned() }),
        });
        if is_too_old {
            field.warn("herald has no version before TLS 1.2, so peers need at least that");
        }
        version
    }
}

/// Declares a setting that can differ between the protocols.
fn setting<T>(name: &'static str) -> Key<PerProtocol<Option<T>>>
where
    T: FromField + Clone + PartialEq + 'static,
{
    Key::new(name, move |source| {
        let fields = &mut *source.fields;
        let top_level: Option<T> = fields.get(name);
        let RpcSetting { value: rpc, defaults } = read_rpc(fields, name, top_level.clone());
        let https: Option<T> = fields.section(Protocol::Https.section()).get(name);
        let dns: Option<T> = fields.section(Protocol::Dns.section()).get(name);

        let inherited = defaults.or(top_level);
        Some(PerProtocol([rpc, https.or_else(|| inherited.clone()), dns.or(inherited)]))
    })
}

/// Declares a setting for connections to servers, which only RPC opens.
fn outgoing_setting(name: &'static str) -> Key<bool> {
    Key::new(name, move |source| {
        let top_level: Option<bool> = source.fields.get(name);
        read_rpc(source.fields, name, top_level).value
    })
}

/// Declares the setting `verify_incoming`. At the top level, it can also be set for only one
/// protocol, as `verify_incoming_rpc` or `verify_incoming_https`.
fn verify_incoming() -> Key<PerProtocol<bool>> {
    const NAME: &str = "verify_incoming";
    let names = "verify_incoming|verify_incoming_rpc|verify_incoming_https";
    Key::new(names, |source| {
        let fields = &mut *source.fields;
        let top_level: Option<bool> = fields.get(NAME);
        let rpc_only: Option<bool> = fields.get("verify_incoming_rpc");
        let https_only: bool = fields.get("verify_incoming_https");

        // `None < Some(false) < Some(true)`, so `max` is true if either value is.
        let RpcSetting { value: rpc, defaults } = read_rpc(fields, NAME, rpc_only.max(top_level));

        let in_https_section: Option<bool> = fields.section(Protocol::Https.section()).get(NAME);
        let inherited = defaults == Some(true) || top_level == Some(true);
        let https = https_only || in_https_section.unwrap_or(inherited);

        // DNS inherits nothing here, because few resolvers can present a certificate.
        let dns: bool = fields.section(Protocol::Dns.section()).get(NAME);
        Some(PerProtocol([rpc.unwrap_or(false), https, dns]))
    })
}

/// The result of [`read_rpc`].
struct RpcSetting<T> {
    /// The value that applies to RPC.
    value: Option<T>,
    /// The value in `tls.defaults`, which the other protocols can inherit.
    defaults: Option<T>,
}

/// Reads the setting `name` for RPC. Records an error if its value in the `tls` block differs from
/// `top_level`, its value at the top level.
fn read_rpc<T: FromField + Clone + PartialEq>(
    fields: &mut Fields<'_>,
    name: &'static str,
    top_level: Option<T>,
) -> RpcSetting<T> {
    let own = read_in_section(fields, Protocol::Rpc.section(), name, top_level.as_ref());
    // If RPC has its own value, `tls.defaults` does not apply to it and so cannot conflict.
    let must_equal = if own.is_some() { None } else { top_level.as_ref() };
    let defaults = read_in_section(fields, DEFAULTS, name, must_equal);

    let value = own.or_else(|| defaults.clone()).or(top_level);
    RpcSetting { value, defaults }
}

/// Reads the setting `name` in `section`. Records an error if it differs from `must_equal`.
fn read_in_section<T: FromField + PartialEq>(
    fields: &mut Fields<'_>,
    section: &'static str,
    name: &'static str,
    must_equal: Option<&T>,
) -> Option<T> {
    let mut field = fields.section(section).take(name)?;
    let value: T = field.get()?;
    if must_equal.is_some_and(|other| *other != value) {
        field.reject::<()>(format!("conflicts with {name}, which is another spelling of it"));
    }
    Some(value)
}

/// Returns the path that applies to RPC, as JSON for `/v1/agent/self`. An unset path becomes an
/// empty string.
fn path(path: &PerProtocol<Option<PathBuf>>) -> Json {
    let path = path.get(Protocol::Rpc).unwrap_or_default();
    path.to_string_lossy().into()
}
