//! The cryptography behind TLS.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns the cipher suites, key exchanges and signature algorithms of all TLS connections.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc-rs would be a second library of cryptography"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
