//! Why a message or a packet is rejected.

/// A message could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MessageError(pub &'static str);

/// Why a packet or stream, or the rest of one, was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum DropReason {
    /// The label does not match this pool's.
    #[error("label does not match")]
    Label,
    /// No key decrypts it.
    #[error("no installed key decrypts it")]
    Key,
    /// The checksum is wrong.
    #[error("invalid checksum")]
    Checksum,
    /// It is malformed or exceeds a limit.
    #[error("{0}")]
    Malformed(&'static str),
}

impl From<MessageError> for DropReason {
    fn from(MessageError(reason): MessageError) -> Self {
        Self::Malformed(reason)
    }
}
