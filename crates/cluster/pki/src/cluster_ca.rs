//! The CA of a closed cluster, and the certificates that it issues.
//!
//! A CA signs its successor, and that cross certificate follows each certificate that the successor
//! issues. So a peer that knows only an earlier CA still accepts the new certificates, whereas one
//! that knows only the new CA rejects the old ones.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use rcgen::{
    CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, KeyIdMethod,
    SanType, SubjectPublicKeyInfo,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::ParsedExtension;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Name;

use herald_tls::load_key;

use crate::agent_ca::load_authority;
use crate::authority::{
    Authority, agent_params, ca_params, certificate_pem, common_params, generate_key, key_pem,
    read_pem,
};
use crate::error::{PkiError, read_text};

/// How long the certificates of an agent are valid.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 86_400);
/// The number of replacements of the CA that a peer can miss.
const MAX_CROSS_CERTIFICATES: usize = 4;

/// What an agent is in its cluster.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::EnumString,
)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// A server, which may vote and holds the CA's key.
    Server,
    /// A client agent.
    Client,
}

/// A CA with its key, in PEM.
#[derive(Clone, derive_more::Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCa {
    /// The CA's certificate.
    pub certificate: String,
    /// Its private key.
    #[debug(skip)]
    pub key: String,
    /// The certificates that lead to the earlier CAs, newest first.
    cross_certificates: Vec<String>,
}

/// The machine that a certificate for RPC names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Its node name.
    pub node: String,
    /// Its datacenter.
    pub datacenter: String,
    /// When it joined, in milliseconds since the Unix epoch.
    pub joined: u64,
}

/// What the certificates of an agent say. The caller must have verified all of it.
#[derive(Clone, Debug)]
pub struct Subject {
    /// The machine.
    pub holder: Holder,
    /// Its role.
    pub role: Role,
    /// The cluster's DNS domain, such as `consul.`.
    pub domain: String,
    /// Its addresses for HTTPS, beside loopback.
    pub addresses: Vec<IpAddr>,
}

/// The certificate chains of an agent, in PEM.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Certificates {
    /// For the server port.
    pub rpc: String,
    /// For HTTPS. The server port accepts it from neither side.
    pub https: String,
}

impl ClusterCa {
    /// Creates a CA that does not expire.
    ///
    /// # Errors
    /// [`PkiError::Create`].
    pub fn create() -> Result<Self, PkiError> {
        let key = generate_key()?;
        let certificate = certificate_pem(ca_params(None, None).self_signed(&key)?.der());
        Ok(Self { certificate, key: key_pem(&key)?, cross_certificates: Vec::new() })
    }

    /// Reads an existing CA, with blocking I/O.
    ///
    /// # Errors
    /// As [`Authority::read`].
    pub fn read(certificate_file: &Path, key_file: &Path) -> Result<Self, PkiError> {
        Authority::read(certificate_file, key_file)?;
        let certificate = certificate_pem(&read_pem("certificate", certificate_file)?);
        Ok(Self { certificate, key: read_text(key_file)?, cross_certificates: Vec::new() })
    }

    /// Returns the private key in DER, from which other keys can be derived.
    pub fn key_material(&self) -> Option<Vec<u8>> {
        Some(PrivateKeyDer::from_pem_slice(self.key.as_bytes()).ok()?.secret_der().to_vec())
    }

    /// Signs `successor`, and returns it with its cross certificates.
    ///
    /// # Errors
    /// `successor` cannot sign, or [`PkiError::Subject`].
    pub fn hand_over(&self, mut successor: Self) -> Result<Self, PkiError> {
        const MALFORMED: rcgen::Error = rcgen::Error::CouldNotParseCertificate;
        successor.authority()?;
        let der = CertificateDer::from_pem_slice(successor.certificate.as_bytes())
            .map_err(|_| MALFORMED)?;
        let (_, original) = parse_x509_certificate(&der).map_err(|_| MALFORMED)?;

        // Peers find the issuer of a certificate by its subject and its key identifier.
        let mut params = ca_params(None, None);
        params.distinguished_name = copy_name(original.subject()).ok_or(PkiError::Subject)?;
        params.not_after = original.validity().not_after.to_datetime();
        params.use_authority_key_identifier_extension = true;
        for extension in original.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        let key = SubjectPublicKeyInfo::from_der(original.public_key().raw)?;
        let cross = self.authority()?.sign(&params, &key)?;
        let (_, copy) = parse_x509_certificate(cross.der()).map_err(|_| MALFORMED)?;
        if copy.subject().as_raw() != original.subject().as_raw() {
            return Err(PkiError::Subject);
        }

        successor.cross_certificates = vec![cross.pem()];
        successor.cross_certificates.extend_from_slice(&self.cross_certificates);
        successor.cross_certificates.truncate(MAX_CROSS_CERTIFICATES);
        Ok(successor)
    }

    /// Issues an agent's certificates for `public_key`, a `SubjectPublicKeyInfo` in DER.
    ///
    /// # Errors
    /// [`PkiError::Create`].
    pub fn issue(&self, subject: &Subject, public_key: &[u8]) -> Result<Certificates, PkiError> {
        let authority = self.authority()?;
        let key = SubjectPublicKeyInfo::from_der(public_key)?;
        let sign = |mut params: CertificateParams| -> Result<String, PkiError> {
            // rcgen would derive the serial number from the key, which both certificates share.
            params.serial_number = Some(rand::random_range(1..u64::MAX).into());
            Ok(authority.sign(&params, &key)?.pem() + &self.cross_certificates.concat())
        };
        Ok(Certificates {
            rpc: sign(subject.rpc_params()?)?,
            https: sign(subject.https_params()?)?,
        })
    }

    fn authority(&self) -> Result<Authority, rcgen::Error> {
        const UNUSABLE: rcgen::Error = rcgen::Error::CouldNotParseKeyPair;
        let der = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).map_err(|_| UNUSABLE)?;
        let key = load_key(&der).ok_or(UNUSABLE)?;
        load_authority(&self.certificate, &*key).ok_or(UNUSABLE)
    }
}

impl Holder {
    /// Returns the machine that `certificate` names, if any. One that has not joined with a secret,
    /// as with `auto_encrypt`, counts as having joined `local_datacenter` at the epoch.
    pub fn of(certificate: &[u8], local_datacenter: &str) -> Option<Self> {
        let (_, parsed) = parse_x509_certificate(certificate).ok()?;
        let subject = parsed.subject();
        let node = subject.iter_common_name().next()?.as_str().ok()?.strip_prefix("node ")?;
        let (datacenter, joined) = match subject.iter_organizational_unit().next() {
            Some(unit) => unit.as_str().ok()?.split_once(' ')?,
            None => (local_datacenter, "0"),
        };
        let joined = joined.parse().ok()?;
        Some(Self { node: node.to_owned(), datacenter: datacenter.to_owned(), joined })
    }
}

impl Subject {
    fn rpc_params(&self) -> Result<CertificateParams, PkiError> {
        let Holder { node, datacenter, joined } = &self.holder;
        let role_name = format!("{}.{datacenter}.{}", self.role, self.domain);
        let mut params = agent_params(node, &role_name, Some(CERTIFICATE_LIFETIME))?;
        // A clock that is behind must not split the cluster.
        params.not_before = CertificateParams::default().not_before;
        let unit = format!("{datacenter} {joined}");
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
        if self.role == Role::Server {
            params.insert_extended_key_usage(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Ok(params)
    }

    fn https_params(&self) -> Result<CertificateParams, PkiError> {
        let common_name = format!("node {}", self.holder.node);
        let mut params = common_params(&common_name, Some(CERTIFICATE_LIFETIME));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        for name in self.host_names() {
            params.subject_alt_names.push(SanType::DnsName(name.try_into()?));
        }
        let loopback = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        for address in loopback.iter().chain(&self.addresses) {
            params.subject_alt_names.push(SanType::IpAddress(*address));
        }
        Ok(params)
    }

    fn host_names(&self) -> Vec<String> {
        let node = self.holder.node.to_ascii_lowercase();
        let domain = self.domain.trim_matches('.').to_ascii_lowercase();
        let mut names = vec![
            "localhost".to_owned(),
            format!("{node}.node.{}.{domain}", self.holder.datacenter),
        ];
        // With that node name, this would be the name of the servers of a datacenter called `node`.
        if node != "server" {
            names.push(format!("{node}.node.{domain}"));
        }
        // A client agent chooses its own name, which must not pass for that of another host.
        if self.role == Role::Server {
            names.extend([format!("consul.service.{domain}"), node]);
        }
        names.retain(|name| DnsName::try_from(name.as_str()).is_ok());
        names
    }
}

/// Converts a parsed name to one that encodes to the same bytes, if that is possible.
fn copy_name(name: &X509Name<'_>) -> Option<DistinguishedName> {
    let mut copy = DistinguishedName::new();
    for attribute in name.iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter()?.collect();
        let text = attribute.as_str().ok()?;
        let value = match attribute.attr_value().header.tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => DnValue::Utf8String(text.to_owned()),
        };
        copy.push(DnType::from_oid(&oid), value);
    }
    Some(copy)
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData as _;

    use super::*;
    use crate::fixtures::{Agent, assert_error, assert_signed_by, certificates, parse, subject};

    fn issue(ca: &ClusterCa, role: Role) -> Certificates {
        ca.issue(&subject("n1", role), &generate_key().unwrap().subject_public_key_info()).unwrap()
    }

    #[test]
    fn certificate_for_rpc_names_its_holder_and_only_a_server_serves_with_it() {
        let ca = ClusterCa::create().unwrap();
        for role in [Role::Client, Role::Server] {
            let chain = certificates(&issue(&ca, role).rpc);
            assert_signed_by(&chain[0], &certificates(&ca.certificate)[0]);
            assert_eq!(Holder::of(&chain[0], "other"), Some(subject("n1", role).holder));

            let certificate = parse(&chain[0]);
            let usage = certificate.extended_key_usage().unwrap().unwrap().value;
            assert!(usage.client_auth);
            assert_eq!(usage.server_auth, role == Role::Server);
        }
    }

    #[test]
    fn certificate_for_https_admits_no_client() {
        let chain = certificates(&issue(&ClusterCa::create().unwrap(), Role::Server).https);
        assert!(!parse(&chain[0]).extended_key_usage().unwrap().unwrap().value.client_auth);
    }

    #[test]
    fn only_a_server_gets_its_node_name_as_a_host_name() {
        let names = |role| subject("A.lan", role).host_names();
        assert_eq!(
            names(Role::Client),
            ["localhost", "a.lan.node.dc1.consul", "a.lan.node.consul"]
        );
        assert_eq!(names(Role::Server)[3..], ["consul.service.consul", "a.lan"]);
    }

    #[test]
    fn chain_leads_to_the_last_four_cas() {
        let mut cas = vec![ClusterCa::create().unwrap()];
        for _ in 0..5 {
            cas.insert(0, cas[0].hand_over(ClusterCa::create().unwrap()).unwrap());
        }

        let chain = certificates(&issue(&cas[0], Role::Server).rpc);

        assert_eq!(chain.len(), 5);
        for (certificate, issuer) in chain.iter().zip(&cas) {
            assert_signed_by(certificate, &certificates(&issuer.certificate)[0]);
        }
    }

    #[test]
    fn ca_is_read_only_with_its_own_key() {
        let agent = Agent::empty();
        let ca = ClusterCa::create().unwrap();
        let certificate = agent.write("ca.pem", &ca.certificate);
        let other_key = agent.write("other.pem", &ClusterCa::create().unwrap().key);

        assert_error(
            ClusterCa::read(&certificate, &other_key),
            "does not belong to the certificate",
        );
        assert_eq!(ClusterCa::read(&certificate, &agent.write("key.pem", &ca.key)).unwrap(), ca);
    }
}
