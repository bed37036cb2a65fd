#!/usr/bin/env bash
# A server of rustls 0.23.49 picks P-384 although both sides list X25519 first.
#
# `CryptoProvider::kx_groups` is documented as an order of preference. The client follows it, and sends a key share for
# X25519. The server applies a fixed ranking instead, and asks for another share. So moving the faster curve to the front
# adds a round trip and saves nothing. Only removing P-384 has an effect.
#
# Output seen, with the same list on both sides:
#   [secp384r1, X25519]: secp384r1, Full
#   [X25519, secp384r1]: secp384r1, FullWithHelloRetryRequest
#   [X25519]: X25519, Full
#
# Where it matters: a server that thousands of agents connect to at once. With ring, P-384 takes most of a handshake's time.
#
# Needs cargo, a C compiler and openssl. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=server \
    -addext subjectAltName=DNS:server -addext basicConstraints=CA:FALSE 2>/dev/null

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "probe"
edition = "2021"

[dependencies]
rustls = { version = "=0.23.49", default-features = false, features = ["ring", "std"] }

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
#![allow(deprecated)]

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use rustls::crypto::ring::{default_provider, kx_group::*};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{pem::PemObject, CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for kx_groups in [vec![SECP384R1, X25519], vec![X25519, SECP384R1], vec![X25519]] {
        let provider = Arc::new(CryptoProvider { kx_groups, ..default_provider() });
        let certificate = CertificateDer::from_pem_file("cert.pem")?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone())?;
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], PrivateKeyDer::from_pem_file("key.pem")?)?;

        let mut client = ClientConnection::new(client.into(), "server".try_into()?)?;
        let mut server = ServerConnection::new(server.into())?;
        let (mut near, mut far) = UnixStream::pair()?;
        std::thread::scope(|scope| {
            scope.spawn(|| server.complete_io(&mut far).unwrap());
            client.complete_io(&mut near).unwrap();
        });

        let group = server.negotiated_key_exchange_group().unwrap();
        println!("{:?}: {group:?}, {:?}", provider.kx_groups, server.handshake_kind().unwrap());
    }
    Ok(())
}
RUST
echo "rustls 0.23.49"
cargo run --quiet | tee output
diff - output <<'TEXT'
[secp384r1, X25519]: secp384r1, Full
[X25519, secp384r1]: secp384r1, FullWithHelloRetryRequest
[X25519]: X25519, Full
TEXT
