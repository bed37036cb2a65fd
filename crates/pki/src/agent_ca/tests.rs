use std::net::IpAddr;

use rcgen::{CertificateParams, SanType};
use x509_parser::extensions::GeneralName;

use super::*;

const REALM: Realm<'static> =
    Realm { trust_domain: "trust.consul", datacenter: "dc1", dns_domain: "consul." };

#[test]
fn certificate_has_the_requested_names_but_none_of_a_server() {
    let reserved = [
        "server.dc1.consul",
        "SERVER.dc2.Consul.",
        "s1.server.dc1.consul",
        "*.dc1.consul",
        "server.dc1.consul\0.example",
    ];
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
    let mut extensions = certificate.extensions().iter();
    let authority_key_id = extensions.find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => {
            Some(colon_hex(id.key_identifier.as_ref()?.0))
        }
        _ => None,
    });
    assert_eq!(authority_key_id.as_deref(), Some(signer.key_id()));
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
    let params = ca_params(None, Some(Duration::from_secs(86_400)));
    let expiring = params.self_signed(&key).unwrap().pem();
    assert!(Signer::load(&expiring, &[], &key_pem(&key).unwrap()).is_none());
}

#[test]
fn chain_has_no_intermediate_that_expires_before_the_certificate() {
    let root = NewRoot::create().unwrap();
    let key = generate_key().unwrap();
    let params = ca_params(None, Some(Duration::from_secs(86_400)));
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
