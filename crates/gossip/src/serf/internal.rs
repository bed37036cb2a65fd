//! The pool's internal queries, whose names begin with `_serf_`.

use herald_base::msgpack::{Writer, read_map};

use super::members::Record;
use super::message::{MessageError, body_of};
use super::{KeyAnswer, KeyOperation, Query, meta};

/// Requests only an acknowledgement.
pub(super) const PING: &str = "_serf_ping";
/// Asks for the address of a node whose name is in conflict.
pub(super) const CONFLICT: &str = "_serf_conflict";
const INSTALL: &str = "_serf_install-key";
const USE: &str = "_serf_use-key";
const REMOVE: &str = "_serf_remove-key";
const LIST: &str = "_serf_list-keys";

/// The type bytes of payloads.
const CONFLICT_ANSWER: u8 = 6;
const KEY_REQUEST: u8 = 7;
const KEY_ANSWER: u8 = 8;

/// The response to a keyring query is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("answer to a key query is malformed: {0}")]
pub struct KeyAnswerError(MessageError);

impl<E: Into<MessageError>> From<E> for KeyAnswerError {
    fn from(cause: E) -> Self {
        Self(cause.into())
    }
}

impl Query {
    /// Builds the query that runs a keyring operation on every member, with no acknowledgements and
    /// the default timeout. Decode the responses with [`KeyAnswer::decode`].
    pub fn keys(operation: &KeyOperation, relay_factor: u8) -> Self {
        let (name, key): (_, &[u8]) = match operation {
            KeyOperation::Install(key) => (INSTALL, key),
            KeyOperation::Use(key) => (USE, key),
            KeyOperation::Remove(key) => (REMOVE, key),
            KeyOperation::List => (LIST, &[]),
        };
        let mut payload = vec![KEY_REQUEST];
        let mut writer = Writer::old(&mut payload);
        writer.map(1);
        writer.key("Key").octets(key);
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

/// Decodes the operation of a key query; `None` for another query.
///
/// # Errors
/// It is a keyring query, but the payload is not a key request.
pub(super) fn key_operation(
    name: &str,
    payload: &[u8],
) -> Result<Option<KeyOperation>, MessageError> {
    if !matches!(name, INSTALL | USE | REMOVE | LIST) {
        return Ok(None);
    }
    let mut reader = body_of(payload, KEY_REQUEST)?;
    read_map!(reader { b"Key" => key = reader.octets()?.to_vec(), });
    Ok(Some(match name {
        INSTALL => KeyOperation::Install(key),
        USE => KeyOperation::Use(key),
        REMOVE => KeyOperation::Remove(key),
        _ => KeyOperation::List,
    }))
}

/// Encodes the response to a conflict query: the member, or nil if it is unknown.
pub(super) fn conflict_answer(record: Option<&Record>) -> Vec<u8> {
    let mut payload = vec![CONFLICT_ANSWER];
    let mut writer = Writer::old(&mut payload);
    let Some(record) = record else {
        writer.nil();
        return payload;
    };
    let [least, greatest, spoken, delegate @ ..] = record.versions.0;
    let [delegate_least, delegate_greatest, delegate_spoken] = delegate;
    writer.map(11);
    writer.key("Addr").ip(record.address.ip());
    writer.key("DelegateCur").unsigned(delegate_spoken);
    writer.key("DelegateMax").unsigned(delegate_greatest);
    writer.key("DelegateMin").unsigned(delegate_least);
    writer.key("Name").text(&record.name);
    writer.key("Port").unsigned(record.address.port());
    writer.key("ProtocolCur").unsigned(spoken);
    writer.key("ProtocolMax").unsigned(greatest);
    writer.key("ProtocolMin").unsigned(least);
    writer.key("Status").unsigned(record.status as u8);
    meta::write(&record.tags, writer.key("Tags"));
    payload
}

impl KeyAnswer {
    /// Decodes a response to a query built by [`Query::keys`].
    ///
    /// # Errors
    /// The payload is malformed.
    pub fn decode(payload: &[u8]) -> Result<Self, KeyAnswerError> {
        let mut reader = body_of(payload, KEY_ANSWER)?;
        read_map!(reader {
            b"Result" => done = reader.boolean()?,
            b"Message" => message = reader.text()?.to_owned(),
            b"PrimaryKey" => primary = reader.text()?.to_owned(),
            b"Keys" => keys = reader.list(|reader| reader.text().map(str::to_owned))?,
        });
        Ok(Self {
            done,
            message,
            keys,
            primary,
        })
    }

    /// Encodes the response payload.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut payload = vec![KEY_ANSWER];
        let mut writer = Writer::old(&mut payload);
        writer.map(4);
        writer.key("Keys").array_or_nil(self.keys.len());
        for key in &self.keys {
            writer.text(key);
        }
        writer.key("Message").text(&self.message);
        writer.key("PrimaryKey").text(&self.primary);
        writer.key("Result").boolean(self.done);
        payload
    }

    /// Encodes the response with as many keys as fit the byte limit. A truncated response says so
    /// in its message.
    pub(super) fn encode_within(mut self, octets_max: usize) -> Vec<u8> {
        let keys = self.keys.len();
        let mut payload = self.encode();
        while payload.len() > octets_max && self.keys.pop().is_some() {
            let shown = self.keys.len();
            self.message =
                format!("truncated key list response, showing first {shown} of {keys} keys");
            payload = self.encode();
        }
        payload
    }
}
