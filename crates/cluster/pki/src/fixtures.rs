//! Fixtures and assertions that the tests of several modules share.

use std::fmt::Display;
use std::fs;
use std::path::PathBuf;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::certificate::X509Certificate;

use crate::cluster_ca::{Holder, Role, Subject};
use crate::store::Store;

/// Asserts that `result` is an error whose text contains `expected`.
#[track_caller]
pub(crate) fn assert_error<T>(result: Result<T, impl Display>, expected: &str) {
    let Err(error) = result else {
        panic!("expected the error {expected:?}");
    };
    assert!(error.to_string().contains(expected), "expected {expected:?}, got: {error}");
}

/// Returns the certificates in a PEM text.
pub(crate) fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap).collect()
}

pub(crate) fn subject(node: &str, role: Role) -> Subject {
    let holder = Holder { node: node.to_owned(), datacenter: "dc1".to_owned(), joined: 7 };
    Subject { holder, role, domain: "consul.".to_owned(), addresses: Vec::new() }
}

pub(crate) fn parse(der: &[u8]) -> X509Certificate<'_> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).unwrap();
    certificate
}

/// Asserts that the key of the certificate `issuer` has signed `certificate`.
#[track_caller]
pub(crate) fn assert_signed_by(certificate: &[u8], issuer: &[u8]) {
    parse(certificate).verify_signature(Some(parse(issuer).public_key())).unwrap();
}

/// An agent's temporary data directory. The test kit has one too, but using it would make these
/// tests build the crates that depend on this one.
pub(crate) struct Agent {
    directory: PathBuf,
    pub(crate) store: Store,
}

impl Agent {
    pub(crate) fn empty() -> Self {
        let name = format!("herald-test-{:016x}", rand::random::<u64>());
        let directory = std::env::temp_dir().join(name);
        fs::create_dir(&directory).unwrap();
        let store = Store::new(directory.join("pki"));
        Self { directory, store }
    }

    /// Writes the file `name` beside the store, and returns its path.
    pub(crate) fn write(&self, name: &str, content: &str) -> PathBuf {
        let path = self.directory.join(name);
        fs::write(&path, content).unwrap();
        path
    }

    /// Reads the file `name` of the store.
    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.join("pki").join(name)).unwrap()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.directory));
    }
}
