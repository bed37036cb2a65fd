//! The proof that a recovery has replaced a cluster with a new one. A server that still belongs to
//! the old cluster stands down (stops Raft) when it sees the proof.
//!
//! The proof is an HMAC-SHA-256 (RFC 2104), cut to 128 bits and keyed with the id of the old
//! cluster. Only a server of that cluster can create or check it. It does not reveal the id, so it
//! can be announced in gossip. A replay does no harm: every recovery creates a new id, so a cluster
//! that has been replaced stays replaced.

use std::num::ParseIntError;
use std::str::FromStr;

use ring::hmac;
use serde::{Deserialize, Serialize};

use herald_store::stored::{Decoder, Encoder, Stored, StoredError};

/// The number of recoveries whose proofs a cluster keeps. They must fit in a gossip tag.
pub(crate) const MAX_PROOFS: usize = 3;

/// Separates these proofs from everything else that is signed with a cluster id.
const CONTEXT: &[u8] = b"herald recovery 1";

/// Shows that a certain cluster has been replaced. Its text form is 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{_0:032x}")]
pub struct RecoveryProof(u128);

impl RecoveryProof {
    /// Returns the proof that the cluster with this id has been replaced.
    pub(crate) fn replacing(cluster: u128) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &cluster.to_be_bytes());
        let tag = hmac::sign(&key, CONTEXT);
        let first_half = tag.as_ref().first_chunk().expect("the tag has 32 bytes");
        Self(u128::from_be_bytes(*first_half))
    }

    /// Returns `earlier` with this proof appended. If that exceeds [`MAX_PROOFS`], the second
    /// oldest proof is dropped. The oldest is kept, because many proofs usually come from one
    /// recovery that took several attempts, and only the oldest names the original cluster.
    pub(crate) fn append_to(self, mut earlier: Vec<Self>) -> Vec<Self> {
        // The proof is already in the list if an interrupted recovery is being repeated.
        earlier.retain(|proof| *proof != self);
        earlier.push(self);
        if earlier.len() > MAX_PROOFS {
            earlier.remove(1);
        }
        earlier
    }
}

impl FromStr for RecoveryProof {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        u128::from_str_radix(text, 16).map(Self)
    }
}

impl Stored for RecoveryProof {
    fn encode(&self, out: &mut Encoder) {
        self.0.encode(out);
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        from.required().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_depends_on_the_cluster_and_survives_as_text() {
        let proof = RecoveryProof::replacing(7);
        assert_ne!(proof, RecoveryProof::replacing(8));
        assert_eq!(proof.to_string().parse(), Ok(proof));
    }

    #[test]
    fn first_and_latest_proofs_are_kept() {
        let mut proofs = Vec::new();
        // The fourth proof pushes out the second. Repeating the fourth changes nothing.
        for cluster in [1, 2, 3, 4, 4] {
            proofs = RecoveryProof::replacing(cluster).append_to(proofs);
        }
        assert_eq!(proofs, [1, 3, 4].map(RecoveryProof::replacing));
    }
}
