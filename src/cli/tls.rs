//! `herald tls`: creates a certificate authority (CA) and certificates for agents. Flags, file names
//! and certificate names are those of `consul tls`, and either program can use the other's CA.
//!
//! **Invariant**: no existing file is ever overwritten, and only the owner of a key file can read
//! it.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use itertools::Itertools as _;
use rcgen::{
    Certificate, CertificateParams, ExtendedKeyUsagePurpose, GeneralSubtree, KeyPair,
    NameConstraints, SanType,
};
use rustls::pki_types::DnsName;

use herald_document::parse_domain;
use herald_pki::{Authority, PkiError, ca_params, common_params, key_pem};

use super::{Command, commands, print};

pub(super) const COMMANDS: [Command; 2] = commands! {
    "ca" => [CA, "Creates a certificate authority."]: "Creates a certificate authority",
    "cert" => [CERT, "Creates certificates."]: "Creates certificates",
};

const CA: [Command; 1] = commands! {
    "create" => create_ca(CaOptions): "Creates a certificate authority",
};

const CERT: [Command; 1] = commands! {
    "create" => create_certificate(CertificateOptions): "Creates a certificate and its key",
};

/// Maximum value of `-days`: about 100 years.
const MAX_DAYS: u64 = 36_500;
const SECONDS_PER_DAY: u64 = 86_400;
/// Permissions of a certificate file, which everybody may read.
const CERTIFICATE_MODE: u32 = 0o644;
/// Permissions of a key file, which only its owner may read.
const KEY_MODE: u32 = 0o600;

/// Creates a certificate authority in the current directory. Every agent needs a copy of the
/// certificate, `consul-agent-ca.pem`. Keep the key, `consul-agent-ca-key.pem`, away from the agents:
/// its holder can create a server's certificate.
#[derive(Debug, clap::Parser)]
struct CaOptions {
    /// Number of days for which the CA is valid.
    #[arg(long, value_name = "number", default_value = "1825", value_parser = parse_days)]
    days: Duration,
    /// The cluster's domain, which also starts the file names.
    #[arg(long, value_name = "name", default_value = "consul", value_parser = parse_domain)]
    domain: String,
    /// Let the CA sign only for the domain and for localhost.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    name_constraint: bool,
    /// Another domain that the CA may sign for, with -name-constraint; may be repeated.
    #[arg(long, value_name = "name", value_parser = parse_domain)]
    additional_name_constraint: Vec<String>,
    /// The CA's common name. Default: `herald agent CA` and a random number.
    #[arg(long, value_name = "name")]
    common_name: Option<String>,
}

/// Creates a certificate and its key in the current directory, signed by the CA. The files are
/// named after the datacenter, the role and the domain, with the first free number, as in
/// `dc1-server-consul-0.pem`.
#[derive(Debug, clap::Parser)]
struct CertificateOptions {
    /// Create a certificate for a server. Only such a certificate lets an agent join Raft.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    server: bool,
    /// Create a certificate for a client agent.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    client: bool,
    /// Create a certificate for the command line and other users of the HTTP API.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    cli: bool,
    /// File with the CA's certificate. Default: the domain followed by `-agent-ca.pem`.
    #[arg(long, value_name = "path")]
    ca: Option<String>,
    /// File with the CA's key. Default: the domain followed by `-agent-ca-key.pem`.
    #[arg(long, value_name = "path")]
    key: Option<String>,
    /// Number of days for which the certificate is valid.
    #[arg(long, value_name = "number", default_value = "365", value_parser = parse_days)]
    days: Duration,
    /// The agent's datacenter.
    #[arg(long, value_name = "name", default_value = "dc1", value_parser = parse_domain)]
    dc: String,
    /// The cluster's domain.
    #[arg(long, value_name = "name", default_value = "consul", value_parser = parse_domain)]
    domain: String,
    /// Node name of the server, which adds the name NODE.server.DC.DOMAIN.
    #[arg(long, value_name = "name", value_parser = parse_domain)]
    node: Option<String>,
    /// Another host name for the certificate, beside localhost; may be repeated.
    #[arg(long, value_name = "name", value_parser = parse_host_name)]
    additional_dnsname: Vec<String>,
    /// Another IP address for the certificate, beside 127.0.0.1; may be repeated.
    #[arg(long, value_name = "address")]
    additional_ipaddress: Vec<IpAddr>,
}

fn create_ca(options: &CaOptions) -> Result<()> {
    ensure!(
        options.name_constraint || options.additional_name_constraint.is_empty(),
        "-additional-name-constraint needs -name-constraint"
    );

    let mut params = ca_params(options.common_name.clone(), Some(options.days));
    if options.name_constraint {
        let mut domains = vec![options.domain.clone(), "localhost".to_owned()];
        domains.extend_from_slice(&options.additional_name_constraint);
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: domains.into_iter().map(GeneralSubtree::DnsName).collect(),
            excluded_subtrees: Vec::new(),
        });
    }

    let key = herald_pki::generate_key()?;
    let files = Files::new(&ca_stem(&options.domain));
    files.save(&params.self_signed(&key)?, &key)
}

fn create_certificate(options: &CertificateOptions) -> Result<()> {
    let role = match (options.server, options.client, options.cli) {
        (true, false, false) => "server",
        (false, true, false) => "client",
        (false, false, true) => "cli",
        _ => bail!("Please provide either -server, -client, or -cli"),
    };
    let datacenter = &options.dc;
    let domain = &options.domain;
    let mut params = options.params(&format!("{role}.{datacenter}.{domain}"))?;
    params.use_authority_key_identifier_extension = true;

    let defaults = Files::new(&ca_stem(domain));
    let ca_file = options.ca.as_ref().unwrap_or(&defaults.certificate);
    let ca_key_file = options.key.as_ref().unwrap_or(&defaults.key);
    let authority = match Authority::read(ca_file.as_ref(), ca_key_file.as_ref()) {
        Ok(authority) => authority,
        Err(error @ PkiError::Read { .. }) => {
            bail!("{error} (`herald tls ca create` creates a CA)")
        }
        Err(error) => return Err(error.into()),
    };

    let key = herald_pki::generate_key()?;
    let certificate = authority.sign(&params, &key)?;
    print(&format!("==> Using {ca_file} and {ca_key_file}\n"));
    if authority.expiry() < params.not_after.unix_timestamp() {
        eprintln!("The CA expires before this certificate, which stops working at that time too.");
    }

    // Take the first number that no file uses yet.
    let files = (0..u16::MAX)
        .map(|number| Files::new(&format!("{datacenter}-{role}-{domain}-{number}")))
        .find(|candidate| !candidate.any_exists())
        .context("No file name is free")?;
    files.save(&certificate, &key)
}

impl CertificateOptions {
    /// Returns the parameters of a certificate whose main name is `name`, such as
    /// `server.dc1.consul`.
    fn params(&self, name: &str) -> Result<CertificateParams> {
        ensure!(self.server || self.node.is_none(), "-node requires -server");
        let mut params = common_params(name, Some(self.days));

        let mut host_names = vec![name.to_owned(), "localhost".to_owned()];
        if let Some(node) = &self.node {
            host_names.push(format!("{node}.{name}"));
        }
        host_names.extend_from_slice(&self.additional_dnsname);
        for host_name in host_names.into_iter().unique() {
            params.subject_alt_names.push(SanType::DnsName(host_name.try_into()?));
        }

        let mut addresses = Vec::new();
        if !self.cli {
            addresses.push(IpAddr::from(Ipv4Addr::LOCALHOST));
        }
        addresses.extend_from_slice(&self.additional_ipaddress);
        params.subject_alt_names.extend(addresses.into_iter().unique().map(SanType::IpAddress));

        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        // Every agent needs `ServerAuth`: even a client agent is a TLS server, for HTTPS and DNS.
        if !self.cli {
            params.insert_extended_key_usage(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Ok(params)
    }
}

/// Returns the stem with which the names of the CA's certificate file and key file start.
fn ca_stem(domain: &str) -> String {
    format!("{domain}-agent-ca")
}

/// The file names of a certificate and its key.
struct Files {
    certificate: String,
    key: String,
}

impl Files {
    fn new(stem: &str) -> Self {
        Self { certificate: format!("{stem}.pem"), key: format!("{stem}-key.pem") }
    }

    fn any_exists(&self) -> bool {
        Path::new(&self.certificate).exists() || Path::new(&self.key).exists()
    }

    /// Writes both files, or neither.
    fn save(&self, certificate: &Certificate, key: &KeyPair) -> Result<()> {
        let key_text = key_pem(key)?;
        create_file(&self.certificate, &certificate.pem(), CERTIFICATE_MODE)?;
        if let Err(error) = create_file(&self.key, &key_text, KEY_MODE) {
            drop(fs::remove_file(&self.certificate));
            return Err(error);
        }
        print(&format!("==> Saved {}\n==> Saved {}\n", self.certificate, self.key));
        Ok(())
    }
}

/// Creates a file with the permissions `mode`. Leaves no partial file behind.
fn create_file(path: &str, content: &str, mode: u32) -> Result<()> {
    let opened = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    if opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::AlreadyExists) {
        bail!("{path} already exists.");
    }
    let mut file = opened.with_context(|| format!("Cannot create {path}"))?;

    let written = file.write_all(content.as_bytes()).and_then(|()| file.sync_all());
    if written.is_err() {
        drop(fs::remove_file(path));
    }
    written.with_context(|| format!("Cannot write {path}"))
}

fn parse_days(text: &str) -> Result<Duration> {
    match text.parse::<u64>() {
        Ok(days @ 1..=MAX_DAYS) => Ok(Duration::from_secs(days * SECONDS_PER_DAY)),
        _ => bail!("expected a whole number from 1 to {MAX_DAYS}"),
    }
}

/// Parses a host name, which may start with a wildcard label.
fn parse_host_name(text: &str) -> Result<String> {
    ensure!(text.parse::<IpAddr>().is_err(), "use -additional-ipaddress for an IP address");
    let without_wildcard = text.strip_prefix("*.").unwrap_or(text);
    ensure!(DnsName::try_from(without_wildcard).is_ok(), "expected a host name");
    // A name in a certificate has no final dot (RFC 5280 §4.2.1.6).
    Ok(text.trim_end_matches('.').to_ascii_lowercase())
}
