//! The changes that a log stores, and the metadata that it keeps alongside its entries.

use herald_store::stored::{Decoder, Encoder, Stored, StoredError};

use crate::RecoveryProof;
use crate::codec::{decode_log_id, decode_vote, encode_log_id, encode_vote};
use crate::types::{Entry, LogId, ServerId, Vote};

/// One change to the stored log. Changes must be applied in order.
#[derive(Debug)]
pub(super) enum LogChange {
    /// Appends entries.
    Append(Vec<Entry>),
    /// Removes the entries from this index onwards.
    Truncate(u64),
    /// Updates a metadata value.
    Metadata(MetadataUpdate),
}

/// The values that the log stores alongside its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogMetadata {
    /// The leader or candidate that this server has voted for.
    pub(super) vote: Option<Vote>,
    /// The last entry known to be committed.
    pub(super) committed: Option<LogId>,
    /// The last entry that was removed from the start of the log.
    pub(super) purged: Option<LogId>,
    /// The id of this server's cluster.
    pub(super) cluster: Option<u128>,
    /// The server that owns this log.
    pub(super) owner: Option<ServerId>,
    /// Whether the log has every entry that this server has ever acknowledged. A new log does not
    /// count as complete, because it may replace one that was lost.
    pub(super) is_complete: bool,
    /// The proofs of the latest recoveries that have led to this cluster, oldest first.
    pub(super) recovery_proofs: Vec<RecoveryProof>,
    /// Whether a recovery has replaced this cluster, without this server.
    pub(super) is_left_out: bool,
}

/// A new value for one field of [`LogMetadata`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MetadataUpdate {
    Vote(Vote),
    Committed(LogId),
    Purged(LogId),
    Cluster(u128),
    Owner(ServerId),
    Complete(bool),
    RecoveryProofs(Vec<RecoveryProof>),
    LeftOut(bool),
}

impl LogChange {
    /// Returns whether this change stores a vote.
    pub(super) fn is_vote(&self) -> bool {
        matches!(self, Self::Metadata(MetadataUpdate::Vote(_)))
    }

    /// Returns whether this change stores the commit index.
    pub(super) fn is_commit(&self) -> bool {
        matches!(self, Self::Metadata(MetadataUpdate::Committed(_)))
    }

    /// Returns whether this change removes entries from the start of the log.
    pub(super) fn is_purge(&self) -> bool {
        matches!(self, Self::Metadata(MetadataUpdate::Purged(_)))
    }
}

impl LogMetadata {
    /// Replaces one value.
    pub(super) fn set(&mut self, update: MetadataUpdate) {
        match update {
            MetadataUpdate::Vote(vote) => self.vote = Some(vote),
            MetadataUpdate::Committed(id) => self.committed = Some(id),
            MetadataUpdate::Purged(id) => self.purged = Some(id),
            MetadataUpdate::Cluster(cluster) => self.cluster = Some(cluster),
            MetadataUpdate::Owner(owner) => self.owner = Some(owner),
            MetadataUpdate::Complete(is_complete) => self.is_complete = is_complete,
            MetadataUpdate::RecoveryProofs(proofs) => self.recovery_proofs = proofs,
            MetadataUpdate::LeftOut(is_left_out) => self.is_left_out = is_left_out,
        }
    }

    /// Returns the changes that give an empty log these values.
    pub(super) fn changes(&self) -> Vec<LogChange> {
        let updates = [
            self.vote.map(MetadataUpdate::Vote),
            self.committed.map(MetadataUpdate::Committed),
            self.purged.map(MetadataUpdate::Purged),
            self.cluster.map(MetadataUpdate::Cluster),
            self.owner.map(MetadataUpdate::Owner),
            Some(MetadataUpdate::Complete(self.is_complete)),
            Some(MetadataUpdate::RecoveryProofs(self.recovery_proofs.clone())),
            Some(MetadataUpdate::LeftOut(self.is_left_out)),
        ];
        updates.into_iter().flatten().map(LogChange::Metadata).collect()
    }
}

/// An update is stored as the number of its variant, followed by its value.
impl Stored for MetadataUpdate {
    fn encode(&self, out: &mut Encoder) {
        match self {
            Self::Vote(vote) => {
                0_u16.encode(out);
                encode_vote(vote, out);
            }
            Self::Committed(id) => {
                1_u16.encode(out);
                encode_log_id(id, out);
            }
            Self::Purged(id) => {
                2_u16.encode(out);
                encode_log_id(id, out);
            }
            Self::Cluster(cluster) => {
                3_u16.encode(out);
                cluster.encode(out);
            }
            Self::Owner(owner) => {
                4_u16.encode(out);
                owner.encode(out);
            }
            Self::Complete(is_complete) => {
                5_u16.encode(out);
                is_complete.encode(out);
            }
            Self::RecoveryProofs(proofs) => {
                6_u16.encode(out);
                proofs.encode(out);
            }
            Self::LeftOut(is_left_out) => {
                7_u16.encode(out);
                is_left_out.encode(out);
            }
        }
    }

    fn decode(from: &mut Decoder<'_>) -> Result<Self, StoredError> {
        match from.required::<u16>()? {
            0 => decode_vote(from).map(Self::Vote),
            1 => decode_log_id(from).map(Self::Committed),
            2 => decode_log_id(from).map(Self::Purged),
            3 => from.required().map(Self::Cluster),
            4 => from.required().map(Self::Owner),
            5 => from.required().map(Self::Complete),
            6 => from.required().map(Self::RecoveryProofs),
            7 => from.required().map(Self::LeftOut),
            _ => Err(from.malformed("the kind of a metadata value is unknown")),
        }
    }
}
