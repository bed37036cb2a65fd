use std::net::IpAddr;

use rcgen::{CertificateParams, SanType};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use herald_types::NodeName;

use super::*;
use crate::fixtures::{Agent, assert_signed_by, certificates};

const REALM: Realm<'static> =
    Realm { trust_domain: "trust.consul", datacenter: "dc1", dns_domain: "consul." };
/// A CA with this lifetime expires before the certificates that it would sign.
const ONE_DAY: Duration = Duration::from_secs(86_400);
const MILLIS_PER_DAY: u64 = 86_400_000;

/// Returns the authority key identifier of `certificate`, written as `0a:1b:…`.
fn authority_key_id(certificate: &X509Certificate<'_>) -> Option<String> {
    for extension in certificate.extensions() {
        if let ParsedExtension::AuthorityKeyIdentifier(id) = extension.parsed_extension()
            && let Some(key_id) = &id.key_identifier
        {
            return Some(colon_hex(key_id.0));
        }
    }
    None
}

#[test]
fn certificate_has_the_requested_names_but_none_of_a_server() {
    let reserved = [
        "server.dc1.consul",
        "SERVER.dc2.Consul.",
        "s1.server.dc1.consul",
        "*.dc1.consul",
        "server.dc1.consul\0.example",
    ];
    // This name is allowed, because it is outside the cluster's domain.
    let mut names = vec!["server.example".to_owned()];
    names.extend(reserved.map(String::from));
    let node: NodeName = "my node".parse().unwrap();
    let address = IpAddr::from([10, 0, 0, 1]);
    let pem = create_request(&node, &names, &[address], &generate_key().unwrap()).unwrap();
    let request = SigningRequest::parse(&pem).unwrap();
    assert_eq!(request.node, node);

    let root = NewRoot::create().unwrap();
    let signer = Signer::load(&root.certificate, &[], &root.key).unwrap();
    let issued = signer.sign(request, REALM).unwrap();

    assert_eq!(issued.omitted_names, reserved);
    let der = CertificateDer::from_pem_slice(issued.chain.as_bytes()).unwrap();
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
    let presented = certificate.subject_alternative_name().unwrap().unwrap();
    let expected = [
        GeneralName::URI("spiffe://trust.consul/agent/client/dc/dc1/id/my%20node"),
        GeneralName::DNSName("server.example"),
        GeneralName::IPAddress(&[10, 0, 0, 1]),
    ];
    assert_eq!(presented.value.general_names, expected);
    assert!(!certificate.is_ca());
    assert_eq!(authority_key_id(&certificate).as_deref(), Some(signer.key_id()));
}

#[test]
fn request_must_name_exactly_one_agent() {
    let agent = "spiffe://trust.consul/agent/client/dc/dc1/id/a";
    let service = "spiffe://trust.consul/ns/default/dc/dc1/svc/web";
    let server = "spiffe://trust.consul/agent/server/dc/dc1";
    for uris in [vec![], vec![service], vec![server], vec![agent, service]] {
        let mut params = CertificateParams::default();
        for &uri in &uris {
            let name = SanType::URI(uri.try_into().unwrap());
            params.subject_alt_names.push(name);
        }
        let request = params.serialize_request(&generate_key().unwrap()).unwrap();

        let error = SigningRequest::parse(&request.pem().unwrap()).err();
        assert_eq!(error, Some(RequestError::Identity), "{uris:?}");
    }
}

#[test]
fn signer_needs_a_lasting_certificate_for_its_key() {
    let root = NewRoot::create().unwrap();
    let other = NewRoot::create().unwrap();
    assert!(Signer::load(&root.certificate, &[], "").is_none());
    assert!(Signer::load(&root.certificate, &[], &other.key).is_none());

    // In a secondary datacenter of Consul, the key is that of an intermediate.
    let intermediates = std::slice::from_ref(&other.certificate);
    let signer = Signer::load(&root.certificate, intermediates, &other.key).unwrap();
    let expected = Summary::of(&other.certificate).unwrap().key_id;
    assert_eq!(signer.key_id(), expected);

    let key = generate_key().unwrap();
    let params = ca_params(None, Some(ONE_DAY));
    let expiring = params.self_signed(&key).unwrap().pem();
    assert!(Signer::load(&expiring, &[], &key_pem(&key).unwrap()).is_none());
}

#[test]
fn chain_has_no_intermediate_that_expires_before_the_certificate() {
    let root = NewRoot::create().unwrap();
    let key = generate_key().unwrap();
    let params = ca_params(None, Some(ONE_DAY));
    let expiring = params.self_signed(&key).unwrap().pem();
    let lasting = NewRoot::create().unwrap().certificate;
    let intermediates = [expiring, lasting];
    let signer = Signer::load(&root.certificate, &intermediates, &root.key).unwrap();
    let pem = create_request(&"a".parse().unwrap(), &[], &[], &key).unwrap();
    let request = SigningRequest::parse(&pem).unwrap();

    let chain = signer.sign(request, REALM).unwrap().chain;

    assert!(!chain.contains(intermediates[0].trim_end()));
    assert!(chain.contains(intermediates[1].trim_end()));
}

#[test]
fn summary_has_the_identifiers_and_the_validity() {
    let mut params = ca_params(None, None);
    params.serial_number = Some(vec![0x0a, 0x1b].into());
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![1, 0xff]);
    params.not_before = rcgen::date_time_ymd(1969, 1, 1);
    params.not_after = rcgen::date_time_ymd(1970, 1, 2);
    let certificate = params.self_signed(&generate_key().unwrap()).unwrap();

    let expected = Summary {
        fingerprint: colon_hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, certificate.der()).as_ref()),
        serial_number: "0a:1b".to_owned(),
        key_id: "01:ff".to_owned(),
        // A time before 1970 becomes 0.
        not_before: Timestamp(0),
        not_after: Timestamp(MILLIS_PER_DAY),
    };
    assert_eq!(Summary::of(&certificate.pem()), Some(expected));
    assert_eq!(Summary::of("text"), None);
}

#[test]
fn root_lasts_ten_years_and_what_it_signs_30_days() {
    let days = |pem: &str| {
        let summary = Summary::of(pem).unwrap();
        (summary.not_after.0 - summary.not_before.0) / MILLIS_PER_DAY
    };
    let root = NewRoot::create().unwrap();
    let signer = Signer::load(&root.certificate, &[], &root.key).unwrap();
    let node = "a-b.c_d".parse().unwrap();
    let pem = create_request(&node, &[], &[], &generate_key().unwrap()).unwrap();

    let issued = signer.sign(SigningRequest::parse(&pem).unwrap(), REALM).unwrap();

    assert_eq!(days(&root.certificate), 3_650);
    assert_eq!(days(&issued.chain), 30);
    assert_eq!(issued.spiffe_id, "spiffe://trust.consul/agent/client/dc/dc1/id/a-b.c_d");
    assert_signed_by(&certificates(&issued.chain)[0], &certificates(&root.certificate)[0]);
}

#[test]
fn signer_needs_a_key_identifier() {
    let key = generate_key().unwrap();
    let mut params = ca_params(None, None);
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(Vec::new());
    let root = params.self_signed(&key).unwrap().pem();
    assert!(Signer::load(&root, &[], &key_pem(&key).unwrap()).is_none());
}

#[test]
fn joined_pem_texts_each_end_with_one_newline() {
    assert_eq!(join_pem(["a", "b\n", "c\n\n"]), "a\nb\nc\n");
}

#[test]
fn configured_roots_are_those_of_the_ca_file() {
    let server = Agent::empty();
    server
        .store
        .write(&server.store.ca_file(), crate::ClusterCa::create().unwrap().certificate)
        .unwrap();
    let ca_file = Some(server.store.ca_file());
    let config = herald_tls::TlsConfig { ca_file, ..Default::default() };
    let roots = configured_roots(&Tls::load(&config, "server.dc1.consul").unwrap());
    assert_eq!(certificates(&roots.concat()), certificates(&server.read("ca.pem")));
}
