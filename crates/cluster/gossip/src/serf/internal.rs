//! The internal queries of a gossip pool, whose names begin with `_serf_`. They ping members,
//! resolve name conflicts and manage the keyring.

use herald_msgpack::{Writer, read_map};

use super::members::MemberRecord;
use super::message::{MessageError, body_reader};
use super::{KeyOperation, KeyResponse, Query, meta};

/// Requests only an acknowledgement.
pub(super) const PING: &str = "_serf_ping";
/// Requests the address of the node that holds a name that two nodes claim.
pub(super) const CONFLICT: &str = "_serf_conflict";
const INSTALL: &str = "_serf_install-key";
const USE: &str = "_serf_use-key";
const REMOVE: &str = "_serf_remove-key";
const LIST: &str = "_serf_list-keys";

/// The first byte of a payload gives its type. These are the types that internal queries use.
const CONFLICT_RESPONSE: u8 = 6;
const KEY_REQUEST: u8 = 7;
const KEY_RESPONSE: u8 = 8;

/// The response to a keyring query is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("response to a key query is malformed: {0}")]
pub struct KeyResponseError(MessageError);

impl<E: Into<MessageError>> From<E> for KeyResponseError {
    fn from(cause: E) -> Self {
        Self(cause.into())
    }
}

impl Query {
    /// Builds the query that runs a keyring operation on every member, with no acknowledgements and
    /// the default timeout. Each response is also relayed through `relay_factor` other members.
    /// Decode the responses with [`KeyResponse::decode`].
    pub fn for_key_operation(operation: &KeyOperation, relay_factor: u8) -> Self {
        let (name, key): (_, &[u8]) = match operation {
            KeyOperation::Install(key) => (INSTALL, key),
            KeyOperation::Use(key) => (USE, key),
            KeyOperation::Remove(key) => (REMOVE, key),
            KeyOperation::List => (LIST, &[]),
        };

        let mut payload = vec![KEY_REQUEST];
        let mut writer = Writer::old_dialect(&mut payload);
        writer.map(1);
        writer.key("Key").bytes(key);

        Self {
            name: name.to_owned(),
            payload,
            nodes: Vec::new(),
            acknowledge: false,
            relay_factor,
            timeout: None,
        }
    }
}

/// Decodes the operation of a keyring query. Returns `None` if `name` is not that of a keyring
/// query.
///
/// # Errors
/// The query is a keyring query, but its payload is not a key request.
pub(super) fn key_operation(
    name: &str,
    payload: &[u8],
) -> Result<Option<KeyOperation>, MessageError> {
    if !matches!(name, INSTALL | USE | REMOVE | LIST) {
        return Ok(None);
    }
    let mut reader = body_reader(payload, KEY_REQUEST)?;
    read_map!(reader { b"Key" => key = reader.bytes()?.to_vec(), });
    Ok(Some(match name {
        INSTALL => KeyOperation::Install(key),
        USE => KeyOperation::Use(key),
        REMOVE => KeyOperation::Remove(key),
        // The check above leaves only `LIST`.
        _ => KeyOperation::List,
    }))
}

/// Encodes the response to a conflict query: the member, or nil if it is unknown.
pub(super) fn conflict_response(record: Option<&MemberRecord>) -> Vec<u8> {
    let mut payload = vec![CONFLICT_RESPONSE];
    let mut writer = Writer::old_dialect(&mut payload);
    let Some(record) = record else {
        writer.nil();
        return payload;
    };

    // The protocol is memberlist, and the delegate is serf.
    let [protocol_min, protocol_max, protocol_current, delegate @ ..] = record.versions.0;
    let [delegate_min, delegate_max, delegate_current] = delegate;
    // These are the fields of serf's `Member`, sorted by name as in its encoding.
    writer.map(11);
    writer.key("Addr").ip(record.address.ip());
    writer.key("DelegateCur").unsigned(delegate_current);
    writer.key("DelegateMax").unsigned(delegate_max);
    writer.key("DelegateMin").unsigned(delegate_min);
    writer.key("Name").string(&record.name);
    writer.key("Port").unsigned(record.address.port());
    writer.key("ProtocolCur").unsigned(protocol_current);
    writer.key("ProtocolMax").unsigned(protocol_max);
    writer.key("ProtocolMin").unsigned(protocol_min);
    writer.key("Status").unsigned(record.status as u8);
    meta::write(&record.tags, writer.key("Tags"));
    payload
}

impl KeyResponse {
    /// Decodes a response to a query built by [`Query::for_key_operation`].
    ///
    /// # Errors
    /// The payload is malformed.
    pub fn decode(payload: &[u8]) -> Result<Self, KeyResponseError> {
        let mut reader = body_reader(payload, KEY_RESPONSE)?;
        read_map!(reader {
            b"Result" => success = reader.boolean()?,
            b"Message" => message = reader.string()?.to_owned(),
            b"PrimaryKey" => primary = reader.string()?.to_owned(),
            b"Keys" => keys = reader.list(|reader| reader.string().map(str::to_owned))?,
        });
        Ok(Self { success, message, keys, primary })
    }

    /// Encodes the response payload.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut payload = vec![KEY_RESPONSE];
        let mut writer = Writer::old_dialect(&mut payload);
        writer.map(4);
        writer.key("Keys").array_or_nil(self.keys.len());
        for key in &self.keys {
            writer.string(key);
        }
        writer.key("Message").string(&self.message);
        writer.key("PrimaryKey").string(&self.primary);
        writer.key("Result").boolean(self.success);
        payload
    }

    /// Encodes the response with as many keys as fit the byte limit. A truncated response says so
    /// in its message.
    pub(super) fn encode_within(mut self, max_bytes: usize) -> Vec<u8> {
        let total = self.keys.len();
        let mut payload = self.encode();
        // The `message` field counts towards the size too, so encode again after each removal.
        while payload.len() > max_bytes && !self.keys.is_empty() {
            self.keys.pop();
            let shown = self.keys.len();
            self.message =
                format!("truncated key list response, showing first {shown} of {total} keys");
            payload = self.encode();
        }
        payload
    }
}
