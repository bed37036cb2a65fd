//! The certificate signing request (CSR) of a client agent.

use std::net::IpAddr;

use herald_tls::node_of_spiffe_id;
use herald_types::NodeName;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use rcgen::{CertificateParams, KeyPair, SanType, SubjectPublicKeyInfo};
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer as _;

use crate::error::PkiError;

/// Maximum size of a request in PEM, in bytes.
const MAX_REQUEST_BYTES: usize = 16_384;

/// The key and the names in a request. Its subject and its other extensions are ignored.
pub struct SigningRequest {
    /// The node in the request's SPIFFE ID.
    pub node: NodeName,
    pub(super) key: SubjectPublicKeyInfo,
    pub(super) dns_names: Vec<String>,
    pub(super) addresses: Vec<IpAddr>,
}

/// A request is invalid. A retry fails in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// It exceeds the size limit.
    #[error("the CSR has {0} bytes, but may have at most {MAX_REQUEST_BYTES}")]
    TooLarge(usize),
    /// It cannot be parsed.
    #[error("the CSR is not a certificate request in PEM format")]
    Malformed,
    /// The request's key is not supported, or the request is not signed by that key.
    #[error("the CSR must be signed by its own key: RSA, Ed25519, or ECDSA on P-256 or P-384")]
    Key,
    /// It does not name exactly one agent.
    #[error("the CSR must have one URI, the SPIFFE ID of an agent: herald has no service mesh")]
    Identity,
}

impl SigningRequest {
    /// Parses a request in PEM, and verifies its signature.
    ///
    /// # Errors
    /// [`RequestError`].
    pub fn parse(pem: &str) -> Result<Self, RequestError> {
        if pem.len() > MAX_REQUEST_BYTES {
            return Err(RequestError::TooLarge(pem.len()));
        }

        let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| RequestError::Malformed)?;
        let (_, request) =
            X509CertificationRequest::from_der(&der).map_err(|_| RequestError::Malformed)?;
        request.verify_signature().map_err(|_| RequestError::Key)?;
        let key_der = request.certification_request_info.subject_pki.raw;
        let key = SubjectPublicKeyInfo::from_der(key_der).map_err(|_| RequestError::Key)?;

        let mut uris = Vec::new();
        let mut dns_names = Vec::new();
        let mut addresses = Vec::new();
        for extension in request.requested_extensions().into_iter().flatten() {
            let ParsedExtension::SubjectAlternativeName(names) = extension else {
                continue;
            };
            for name in &names.general_names {
                match *name {
                    GeneralName::URI(uri) => uris.push(uri),
                    GeneralName::DNSName(name) => dns_names.push(name.to_owned()),
                    GeneralName::IPAddress(bytes) => addresses.push(parse_address(bytes)?),
                    _ => {}
                }
            }
        }

        let [uri] = uris[..] else {
            return Err(RequestError::Identity);
        };
        let node = parse_node(uri).ok_or(RequestError::Identity)?;
        Ok(Self { node, key, dns_names, addresses })
    }

    /// Removes the DNS names that could pass as a server's, and returns them. `domain` is the
    /// cluster's DNS domain, such as `consul.`.
    ///
    /// Consul's agents accept a server whose certificate is from this CA. So only the names in a
    /// client agent's certificate keep that agent from posing as a server.
    pub(super) fn remove_reserved_names(&mut self, domain: &str) -> Vec<String> {
        self.dns_names.extract_if(.., |name| is_reserved(name, domain)).collect()
    }
}

/// Creates the request of the agent `node`, in PEM. The request's SPIFFE ID has placeholders for
/// the trust domain and the datacenter, which the server fills in when it signs.
///
/// # Errors
/// [`PkiError::Create`], if a DNS name is not ASCII.
pub fn create_request(
    node: &NodeName,
    dns_names: &[String],
    addresses: &[IpAddr],
    key: &KeyPair,
) -> Result<String, PkiError> {
    let mut params = CertificateParams::default();
    let id = spiffe_id("unknown", "unknown", node);
    params.subject_alt_names = alternative_names(&id, dns_names, addresses)?;
    Ok(params.serialize_request(key)?.pem()?)
}

pub(super) fn alternative_names(
    spiffe_id: &str,
    dns_names: &[String],
    addresses: &[IpAddr],
) -> Result<Vec<SanType>, rcgen::Error> {
    let mut names = vec![SanType::URI(spiffe_id.try_into()?)];
    for name in dns_names {
        names.push(SanType::DnsName(name.as_str().try_into()?));
    }
    names.extend(addresses.iter().copied().map(SanType::IpAddress));
    Ok(names)
}

fn parse_node(uri: &str) -> Option<NodeName> {
    let escaped = node_of_spiffe_id(uri)?;
    let name = percent_decode_str(escaped).decode_utf8().ok()?;
    name.parse().ok()
}

fn parse_address(bytes: &[u8]) -> Result<IpAddr, RequestError> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Ok(v4.into());
    }
    let v6 = <[u8; 16]>::try_from(bytes).map_err(|_| RequestError::Malformed)?;
    Ok(v6.into())
}

/// Returns whether `name` is a wildcard, is not a valid host name, or ends with `domain` and has
/// the label `server`. The last case covers `server.DATACENTER.DOMAIN` for all datacenters, and the
/// names below those.
fn is_reserved(name: &str, domain: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return true;
    }
    let domain = domain.trim_matches('.').to_ascii_lowercase();
    name.ends_with(&domain) && name.split('.').any(|label| label == "server")
}

/// The characters of a node name that are escaped in a SPIFFE ID: all but letters, digits, `-`, `.`
/// and `_`.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

pub(super) fn spiffe_id(trust_domain: &str, datacenter: &str, node: &NodeName) -> String {
    let node = utf8_percent_encode(node.as_str(), ESCAPED);
    format!("spiffe://{trust_domain}/agent/client/dc/{datacenter}/id/{node}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::assert_error;
    use crate::generate_key;

    fn request_for(addresses: &[IpAddr]) -> String {
        create_request(&"n1".parse().unwrap(), &[], addresses, &generate_key().unwrap()).unwrap()
    }

    #[test]
    fn request_has_at_most_16_kib() {
        let pem = request_for(&[]);
        let padded = |length: usize| format!("{pem}{}", "\n".repeat(length - pem.len()));
        assert!(SigningRequest::parse(&padded(16_384)).is_ok());
        let error = SigningRequest::parse(&padded(16_385)).err();
        assert_eq!(error, Some(RequestError::TooLarge(16_385)));
    }

    #[test]
    fn request_must_be_well_formed_and_signed_by_its_key() {
        let error_of = |der: &[u8]| {
            let body = data_encoding::BASE64.encode(der);
            let label = "CERTIFICATE REQUEST";
            let pem = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
            SigningRequest::parse(&pem).err()
        };
        let valid = request_for(&[]);
        let mut der =
            CertificateSigningRequestDer::from_pem_slice(valid.as_bytes()).unwrap().to_vec();
        assert_eq!(error_of(&der), None);

        // The last byte belongs to the signature.
        *der.last_mut().unwrap() ^= 1;
        assert_eq!(error_of(&der), Some(RequestError::Key));

        assert_eq!(error_of(b"text"), Some(RequestError::Malformed));
        assert_eq!(SigningRequest::parse("text").err(), Some(RequestError::Malformed));
    }

    #[test]
    fn address_is_of_ipv4_or_ipv6() {
        let addresses = ["10.0.0.1", "2001:db8::1"].map(|text| text.parse::<IpAddr>().unwrap());
        assert_eq!(SigningRequest::parse(&request_for(&addresses)).unwrap().addresses, addresses);
        // An address has 4 or 16 bytes.
        assert_eq!(parse_address(&[0; 8]), Err(RequestError::Malformed));
    }

    #[test]
    fn dns_name_must_be_ascii() {
        let key = generate_key().unwrap();
        let result = create_request(&"n1".parse().unwrap(), &["ä".to_owned()], &[], &key);
        assert_error(result, "cannot create a certificate");
    }

    #[test]
    fn name_is_reserved_with_the_label_server_in_the_domain() {
        for name in ["", ".", "a b", "server.dc1.example", "a.Server.dc2.example."] {
            assert!(is_reserved(name, "Example."), "{name}");
        }
        for name in ["localhost", "a-b_c.example", "servers.dc1.example", "server.dc1.consul"] {
            assert!(!is_reserved(name, "Example."), "{name}");
        }
    }
}
