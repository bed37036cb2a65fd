//! The agent's TLS settings, for RPC, HTTPS and DNS over TLS.
//!
//! A setting can be written in the section of one protocol (`tls.internal_rpc`, `tls.https` or
//! `tls.dns`), in `tls.defaults`, or at the top level as in older Consul releases. The most specific
//! one wins. For RPC, the top level and the `tls` block must agree if both have a value. That
//! happens in files that are shared by agents of several releases.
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
        let keys = [self.section(), DEFAULTS].map(|section| format!("{section}.{name}"));
        let suffix: &str = self.into();
        let mut keys = keys.into_iter().chain([format!("{name}_{suffix}")]);
        let written = keys.find(|key| tree.find(key).is_some());
        written.unwrap_or_else(|| name.to_owned())
    }
}

/// The values of one setting for each [`Protocol`].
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
        /// Curves for the key exchange, preferred first and separated by commas: `X25519`, `P-256`,
        /// `P-384` or `P-521`. Others are left out with a warning. Default: all.
        curves: PerProtocol<Option<Curves>> => setting("tls_ecdh_curves"),
        /// Requires TLS and a client certificate on the server port, and a client certificate for
        /// HTTPS. The names with a suffix apply to only one of the two. DNS over TLS requires a
        /// client certificate only if this is set in `tls.dns`. Default: `false`.
        verify_incoming: PerProtocol<bool>
            => verify_incoming().shown_as("VerifyIncoming", |it| it.get(Protocol::Rpc).into()),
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

    /// Makes RPC use mutual TLS 1.3 with files that the cluster issues. `identity` will hold the
    /// certificate and its key, and `ca_file`, if given, the CA.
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
        (self.verify_server_hostname, self.is_issued) = (true, true);
    }

    /// Makes HTTPS use the certificate and key that the cluster will issue into `identity`, unless
    /// others are configured.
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
            _ => Err(format!("{text:?} is neither TLSv1_2 nor TLSv1_3")),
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
        let top: Option<T> = fields.get(name);
        let (rpc, defaults) = read_rpc(fields, name, top.clone());
        let [https, dns] = [Protocol::Https, Protocol::Dns].map(|protocol| {
            let own: Option<T> = fields.section(protocol.section()).get(name);
            own.or_else(|| defaults.clone()).or_else(|| top.clone())
        });
        Some(PerProtocol([rpc, https, dns]))
    })
}

/// Declares a setting for connections to servers, which only RPC opens.
fn outgoing_setting(name: &'static str) -> Key<bool> {
    Key::new(name, move |source| {
        let top = source.fields.get(name);
        read_rpc(source.fields, name, top).0
    })
}

/// Declares the setting `verify_incoming`, which has a top-level name for RPC and one for HTTPS.
fn verify_incoming() -> Key<PerProtocol<bool>> {
    const NAME: &str = "verify_incoming";
    let names = "verify_incoming|verify_incoming_rpc|verify_incoming_https";
    Key::new(names, |source| {
        let fields = &mut *source.fields;
        let [top, rpc_only, https_only]: [Option<bool>; 3] =
            [NAME, "verify_incoming_rpc", "verify_incoming_https"].map(|name| fields.get(name));
        // `None < Some(false) < Some(true)`, so `max` is true if either value is.
        let (rpc, defaults) = read_rpc(fields, NAME, rpc_only.max(top));
        let [https, dns]: [Option<bool>; 2] =
            [Protocol::Https, Protocol::Dns].map(|it| fields.section(it.section()).get(NAME));
        let https = https_only.max(https.or(defaults.max(top)));
        // DNS inherits nothing here, because few resolvers can present a certificate.
        Some(PerProtocol([rpc, https, dns].map(|it| it == Some(true))))
    })
}

/// Returns the value of `name` for RPC, and its value in `tls.defaults`. `top` is its value at the
/// top level. Records an error if that differs from the value in the `tls` block.
fn read_rpc<T: FromField + Clone + PartialEq>(
    fields: &mut Fields<'_>,
    name: &'static str,
    top: Option<T>,
) -> (Option<T>, Option<T>) {
    let mut read = |section, is_overridden: bool| {
        let mut field = fields.section(section).take(name)?;
        let value: T = field.get()?;
        if !is_overridden && top.as_ref().is_some_and(|top| *top != value) {
            field.reject::<()>(format!("conflicts with {name}, which is another spelling of it"));
        }
        Some(value)
    };
    let own = read(Protocol::Rpc.section(), false);
    let defaults = read(DEFAULTS, own.is_some());
    (own.or_else(|| defaults.clone()).or(top), defaults)
}

/// Converts the path for RPC to JSON for `/v1/agent/self`. An unset path becomes an empty string.
fn path(path: &PerProtocol<Option<PathBuf>>) -> Json {
    let path = path.get(Protocol::Rpc).unwrap_or_default();
    path.to_string_lossy().into()
}
