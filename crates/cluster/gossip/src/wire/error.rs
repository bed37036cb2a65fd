//! Why a message or a packet is rejected.

/// A message, or the framing around it, could not be decoded. The peer of a stream receives the
/// text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum MessageError {
    /// The input ends inside a MessagePack value.
    #[error("message ends inside a value")]
    Truncated,
    /// A field has the wrong MessagePack type.
    #[error("value has the wrong type")]
    WrongType,
    /// A number does not fit its field.
    #[error("number out of range")]
    NumberRange,
    /// A string is not UTF-8.
    #[error("text is not UTF-8")]
    NotUtf8,
    /// A value exceeds its size limit.
    #[error("value is longer than the limit")]
    ValueTooLong,
    /// Arrays and maps are nested too deeply.
    #[error("values are nested too deeply")]
    TooDeep,
    /// There is no type byte.
    #[error("message without a type")]
    MissingType,
    /// The type is unknown, or only for streams.
    #[error("message type is not supported on packets")]
    UnsupportedOnPackets,
    /// The type is unknown, or only for packets.
    #[error("message type is not supported on streams")]
    UnsupportedOnStreams,
    /// A required node name is empty.
    #[error("node name is empty")]
    EmptyName,
    /// A node name exceeds its limit.
    #[error("node name is longer than 255 bytes")]
    NameTooLong,
    /// An address is neither IPv4 nor IPv6.
    #[error("address must have 4 or 16 bytes")]
    AddressLength,
    /// A node's metadata exceeds its limit.
    #[error("meta is longer than 512 bytes")]
    MetaTooLong,
    /// An alive message has no protocol versions.
    #[error("alive message without versions")]
    MissingVersions,
    /// There are not exactly six protocol versions.
    #[error("versions must have 6 bytes")]
    VersionsLength,
    /// A bound of the protocol versions is zero, or the minimum exceeds the maximum.
    #[error("bad protocol versions")]
    VersionRange,
    /// A user message has no content.
    #[error("user message is empty")]
    EmptyUserMessage,
    /// A stream announces a user message that exceeds the limit.
    #[error("length of the user message exceeds the limit")]
    UserMessageTooLong,
    /// A push/pull announces more nodes than the limit.
    #[error("number of nodes exceeds the limit")]
    TooManyNodes,
    /// A push/pull announces a user state that exceeds the limit.
    #[error("length of the user state exceeds the limit")]
    UserStateTooLong,
    /// A push/pull lists a node with an unknown state.
    #[error("state of a node is unknown")]
    UnknownState,
    /// A packet ends inside its checksum.
    #[error("checksum is truncated")]
    TruncatedChecksum,
    /// A compound message contains another.
    #[error("nested compound")]
    NestedCompound,
    /// A compound message ends inside its table of lengths.
    #[error("lengths of a compound are truncated")]
    TruncatedLengths,
    /// A compound message ends inside one of its parts.
    #[error("parts of a compound are truncated")]
    TruncatedParts,
    /// A compressed message contains another.
    #[error("nested compression")]
    NestedCompression,
    /// The compression algorithm is not LZW.
    #[error("unknown compression algorithm")]
    UnknownCompression,
    /// The compressed data is not valid LZW.
    #[error("invalid compressed data")]
    InvalidCompression,
    /// The compressed data has no end code.
    #[error("compressed data is truncated")]
    TruncatedCompression,
    /// The decompressed data exceeds the limit.
    #[error("compressed data inflates beyond the limit")]
    InflatesTooMuch,
    /// The padding of a decrypted message is invalid.
    #[error("bad padding")]
    BadPadding,
    /// A stream is not encrypted, but this agent requires that.
    #[error("encryption is configured but remote state is not encrypted")]
    NotEncrypted,
    /// A stream is encrypted, but this agent has no keys.
    #[error("remote state is encrypted and encryption is not configured")]
    NoKeys,
    /// An encrypted stream announces a length that exceeds the limit.
    #[error("remote node state is larger than the limit of 20 MiB")]
    StreamTooLarge,
    /// A stream ends before its message does.
    #[error("stream ends inside the message")]
    TruncatedStream,
}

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
    #[error(transparent)]
    Malformed(#[from] MessageError),
}
