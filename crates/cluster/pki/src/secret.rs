//! Join secrets, and everything that is derived from the key of a closed cluster's CA.
//!
//! A join secret is one line: `herald1.ROLE.GENERATION.MAC.GOSSIP_KEY.CA_CERTIFICATE`. The
//! generation is the number of rotations before the secret was made. `MAC` is an HMAC of the role
//! and the generation. The last three fields are in URL-safe base64.

use std::str::FromStr;

use data_encoding::BASE64URL_NOPAD;
use ring::{hkdf, hmac};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use herald_runtime::keyring::Key;

/// The first field, which names the format.
const PREFIX: &str = "herald1";
/// The purpose that is signed in the announcement of a rotation ([`RootKey::announce`]). A proof
/// signs its role instead, so neither can pass for the other.
const ANNOUNCEMENT: &str = "rotation";
/// The size of each derived key, in bytes.
const DERIVED_KEY_BYTES: usize = 32;

/// The role in which a join secret admits an agent.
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

/// The part of a join secret that a new agent sends to a server.
#[derive(Clone, derive_more::Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// The role that the proof is for.
    pub role: Role,
    /// The number of rotations before the secret was made.
    pub generation: u32,
    /// The HMAC of the role and the generation, in URL-safe base64.
    #[debug(skip)]
    mac: String,
}

/// What a new agent needs to join a closed cluster. `Debug` omits the secret parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinSecret {
    /// Shows a server that the agent may join.
    pub proof: Proof,
    /// The primary gossip key at the time the secret was written.
    pub gossip_key: Key,
    /// The certificate of the cluster's CA, with which the agent verifies servers.
    pub authority: CertificateDer<'static>,
}

/// A text is not a join secret. The error does not quote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a complete join secret: pass @FILE, with a copy of a file that `herald join-secret` names on a server"
)]
pub struct SecretError;

impl JoinSecret {
    /// Returns the secret as one line of text.
    pub fn reveal(&self) -> String {
        let Proof { role, generation, mac } = &self.proof;
        let key = BASE64URL_NOPAD.encode(self.gossip_key.as_bytes());
        let authority = BASE64URL_NOPAD.encode(&self.authority);
        format!("{PREFIX}.{role}.{generation}.{mac}.{key}.{authority}")
    }
}

impl FromStr for JoinSecret {
    type Err = SecretError;

    fn from_str(text: &str) -> Result<Self, SecretError> {
        let fields: Vec<_> = text.split('.').collect();
        let [PREFIX, role, generation, mac, key, authority] = fields[..] else {
            return Err(SecretError);
        };

        let authority = CertificateDer::from(decode(authority).ok_or(SecretError)?);
        // Adding the certificate to an empty store checks that it can be parsed. The certificate is
        // the last field, so this also detects a secret that was cut short.
        RootCertStore::empty().add(authority.clone()).map_err(|_| SecretError)?;

        let proof = Proof {
            role: role.parse().map_err(|_| SecretError)?,
            generation: generation.parse().map_err(|_| SecretError)?,
            mac: mac.to_owned(),
        };
        let key_bytes = decode(key).ok_or(SecretError)?;
        let gossip_key = Key::new(&key_bytes).map_err(|_| SecretError)?;
        Ok(Self { proof, gossip_key, authority })
    }
}

/// The keys that every server derives from the CA's private key, with HKDF (RFC 5869).
#[derive(Debug)]
pub struct RootKey {
    /// Signs proofs and announcements.
    mac_key: hmac::Key,
    gossip_key: Key,
}

impl RootKey {
    pub(crate) fn derive(ca_key: &[u8]) -> Self {
        let root = hkdf::Salt::new(hkdf::HKDF_SHA256, PREFIX.as_bytes()).extract(ca_key);
        Self {
            mac_key: hmac::Key::new(hmac::HMAC_SHA256, &expand_key(&root, b"join")),
            gossip_key: Key::new(&expand_key(&root, b"gossip")).expect("32 bytes are a valid key"),
        }
    }

    /// Returns the gossip key with which the cluster was created. `herald keyring` may have
    /// replaced it since.
    pub fn gossip_key(&self) -> Key {
        self.gossip_key.clone()
    }

    pub(crate) fn proof(&self, role: Role, generation: u32) -> Proof {
        let mac = self.sign(&role.to_string(), generation);
        Proof { role, generation, mac }
    }

    /// Returns whether this cluster made `proof`, in whichever generation.
    pub(crate) fn is_genuine(&self, proof: &Proof) -> bool {
        self.verify(&proof.role.to_string(), proof.generation, &proof.mac)
    }

    /// Returns a public text that tells other servers about a rotation. It is signed because it
    /// travels in gossip, which client agents can write too.
    pub fn announce(&self, generation: u32) -> String {
        format!("{generation}.{}", self.sign(ANNOUNCEMENT, generation))
    }

    /// Returns the generation in a text from [`RootKey::announce`], or `None` for any other text.
    pub fn read_announcement(&self, text: &str) -> Option<u32> {
        let (generation, mac) = text.split_once('.')?;
        let generation = generation.parse().ok()?;
        self.verify(ANNOUNCEMENT, generation, mac).then_some(generation)
    }

    fn sign(&self, purpose: &str, generation: u32) -> String {
        let mac = hmac::sign(&self.mac_key, format!("{purpose}.{generation}").as_bytes());
        BASE64URL_NOPAD.encode(mac.as_ref())
    }

    fn verify(&self, purpose: &str, generation: u32, mac: &str) -> bool {
        let Some(tag) = decode(mac) else {
            return false;
        };
        let message = format!("{purpose}.{generation}");
        // `hmac::verify` compares in constant time.
        hmac::verify(&self.mac_key, message.as_bytes(), &tag).is_ok()
    }
}

/// Derives the key for `purpose` from `root`.
fn expand_key(root: &hkdf::Prk, purpose: &[u8]) -> [u8; DERIVED_KEY_BYTES] {
    let mut key = [0; DERIVED_KEY_BYTES];
    root.expand(&[purpose], hkdf::HKDF_SHA256)
        .and_then(|material| material.fill(&mut key))
        .expect("32 bytes are the length of SHA-256");
    key
}

fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64URL_NOPAD.decode(text.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_holds_only_for_its_cluster_role_and_generation() {
        let root = RootKey::derive(b"one");
        let proof = root.proof(Role::Client, 1);
        assert!(root.is_genuine(&proof));
        assert!(!RootKey::derive(b"other").is_genuine(&proof));
        for (role, generation) in [(Role::Server, 1), (Role::Client, 2)] {
            let mac = proof.mac.clone();
            assert!(!root.is_genuine(&Proof { role, generation, mac }));
        }
    }

    #[test]
    fn announcements_and_proofs_do_not_pass_for_each_other() {
        let root = RootKey::derive(b"one");
        let announcement = root.announce(3);
        assert_eq!(root.read_announcement(&announcement), Some(3));

        let mac = announcement.strip_prefix("3.").unwrap().to_owned();
        assert_eq!(root.read_announcement(&format!("4.{mac}")), None);

        let proof = root.proof(Role::Client, 3);
        assert_eq!(root.read_announcement(&format!("3.{}", proof.mac)), None);
        assert!(!root.is_genuine(&Proof { mac, ..proof }));
    }

    #[test]
    fn secret_parses_only_when_complete_and_debug_hides_it() {
        let root = RootKey::derive(b"one");
        let key = crate::generate_key().unwrap();
        let secret = JoinSecret {
            proof: root.proof(Role::Server, 7),
            gossip_key: root.gossip_key(),
            authority: crate::ca_params(None, None).self_signed(&key).unwrap().into(),
        };

        let text = secret.reveal();
        assert_eq!(text.parse(), Ok(secret.clone()));
        for length in 0..text.len() {
            assert_eq!(text[..length].parse::<JoinSecret>(), Err(SecretError));
        }
        assert!(!format!("{secret:?}").contains(&secret.proof.mac));
    }

    #[test]
    fn gossip_key_depends_on_the_ca_key_alone() {
        let gossip_key = |ca_key: &[u8]| RootKey::derive(ca_key).gossip_key();
        assert_eq!(gossip_key(b"one"), gossip_key(b"one"));
        assert_ne!(gossip_key(b"one"), gossip_key(b"other"));
    }

    #[test]
    fn malformed_announcement_is_ignored() {
        let root = RootKey::derive(b"one");
        for text in ["", "3", "3.", "3.!", "x.AAAA", &RootKey::derive(b"other").announce(3)] {
            assert_eq!(root.read_announcement(text), None, "{text}");
        }
    }
}
