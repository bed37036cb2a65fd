//! The settings that restrict the cipher suites and key exchanges of a port.
//!
//! **Invariant**: a port never uses an algorithm that its settings leave out, except for the cipher
//! suites of TLS 1.3, which Consul does not let an operator choose either.

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, NamedGroup};

use herald_document::{Field, FromField};

use super::provider::crypto_provider;

/// The allowed cipher suites of TLS 1.2. If the list is empty, only TLS 1.3 works.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CipherSuites(pub(super) Vec<CipherSuite>);

/// The allowed key exchanges, preferred first. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Curves(pub(super) Vec<NamedGroup>);

impl CipherSuites {
    /// Removes the suites of TLS 1.2 that are not allowed from `provider`.
    pub(super) fn restrict(&self, provider: &mut CryptoProvider) {
        let suites = &mut provider.cipher_suites;
        suites.retain(|suite| suite.tls13().is_some() || self.0.contains(&suite.suite()));
    }
}

impl Curves {
    /// Removes the key exchanges that are not allowed from `provider`, and orders the rest by
    /// preference. Only a client follows that order.
    pub(super) fn restrict(&self, provider: &mut CryptoProvider) {
        let rank = |name: NamedGroup| self.0.iter().position(|curve| *curve == name);
        provider.kx_groups.retain(|group| rank(group.name()).is_some());
        provider.kx_groups.sort_by_key(|group| rank(group.name()));
    }
}

impl FromField for CipherSuites {
    fn from_field(field: &mut Field<'_>) -> Option<Self> {
        let suites = read_names(field, find_suite)?;
        if suites.is_empty() {
            field.warn("leaves no cipher suite for TLS 1.2, so peers need TLS 1.3");
        }
        Some(Self(suites))
    }
}

impl FromField for Curves {
    fn from_field(field: &mut Field<'_>) -> Option<Self> {
        let curves = read_names(field, find_curve)?;
        if curves.is_empty() {
            return field
                .reject("needs at least one of X25519MLKEM768, X25519, P-256, P-384 and P-521");
        }
        Some(Self(curves))
    }
}

/// Reads names that are separated by commas, and warns about those that `find` does not know.
/// Returns `None` if the text has no names, so that the setting counts as unset. Returns an empty
/// list if all its names are unknown.
fn read_names<T>(field: &mut Field<'_>, find: fn(&str) -> Option<T>) -> Option<Vec<T>> {
    let text: String = field.get()?;
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for name in text.split(',').map(str::trim) {
        if let Some(algorithm) = find(name) {
            found.push(algorithm);
        } else if !name.is_empty() {
            missing.push(name);
        }
    }

    if found.is_empty() && missing.is_empty() {
        return None;
    }
    if !missing.is_empty() {
        field.warn(format!("herald does not have {}", missing.join(", ")));
    }
    Some(found)
}

/// Finds a cipher suite of TLS 1.2 by its IANA name.
fn find_suite(name: &str) -> Option<CipherSuite> {
    // Go also names the `CHACHA20_POLY1305` suites without their hash.
    let with_hash = name.strip_suffix("_POLY1305").map(|stem| format!("{stem}_POLY1305_SHA256"));
    let name = with_hash.as_deref().unwrap_or(name);
    let provider = crypto_provider();
    for suite in &provider.cipher_suites {
        if suite.tls13().is_none() && suite.suite().as_str() == Some(name) {
            return Some(suite.suite());
        }
    }
    None
}

fn find_curve(name: &str) -> Option<NamedGroup> {
    match name {
        "X25519MLKEM768" => Some(NamedGroup::X25519MLKEM768),
        "X25519" => Some(NamedGroup::X25519),
        "P-256" | "P256" => Some(NamedGroup::secp256r1),
        "P-384" | "P384" => Some(NamedGroup::secp384r1),
        "P-521" | "P521" => Some(NamedGroup::secp521r1),
        _ => None,
    }
}
