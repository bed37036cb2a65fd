//! One user event, as sent by `consul event`: its content, its filters and its encoding.

use uuid::Uuid;

use herald_gossip::membership::EVENT_PREFIX;
use herald_gossip::pool::{Pool, PoolError};
use herald_gossip::serf::LamportTime;
use herald_msgpack::{ReadError, Reader, Writer};

use super::filters::{FilterError, Filters};

/// Maximum combined size of the event's name, including the prefix `consul:event:`, and of the
/// encoded event.
pub const MAX_EVENT_BYTES: usize = 512;
/// The format version of the events that this agent sends.
const VERSION: u64 = 1;
/// The length of a hyphenated UUID. Clients derive the blocking-query index of the event list from
/// the characters of an ID, so no other notation is accepted.
const ID_CHARACTERS: usize = 36;
/// An estimate of the encoded size of an event without its payload.
const TYPICAL_OVERHEAD_BYTES: usize = 128;

/// An event. Empty filters match every agent.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Event {
    /// The unique ID.
    pub id: Uuid,
    /// The event name.
    pub name: String,
    /// The user's data.
    pub payload: Vec<u8>,
    /// A regular expression that selects nodes by name.
    pub node_filter: String,
    /// A regular expression that selects the nodes that have a service with a matching name or ID.
    pub service_filter: String,
    /// A regular expression that one of the tags of the matching service must match.
    pub tag_filter: String,
    /// The format version; currently 1.
    pub version: u64,
    /// The Lamport time at which the event was sent; 0 if it has not been sent yet.
    pub time: LamportTime,
}

/// The event is invalid; nothing was sent. The messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    /// It has no name.
    #[error("Missing name")]
    Name,
    /// A tag filter was given without a service filter.
    #[error("Cannot provide tag filter without service filter")]
    Tag,
    /// A filter is not a valid regular expression, or is too large.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// It is too long to be sent.
    #[error("user event exceeds configured limit of {MAX_EVENT_BYTES} bytes before encoding")]
    Length,
}

/// Why a received event is invalid and was ignored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// The payload cannot be decoded.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A filter cannot be compiled.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// The ID is not a hyphenated UUID.
    #[error("id is not a UUID of {ID_CHARACTERS} characters")]
    Id,
}

impl Event {
    /// Creates an event with a random ID.
    ///
    /// # Errors
    /// [`EventError`].
    pub fn new(
        name: &str,
        payload: &[u8],
        node_filter: &str,
        service_filter: &str,
        tag_filter: &str,
    ) -> Result<Self, EventError> {
        let event = Self {
            id: Uuid::new_v4(),
            name: name.to_owned(),
            payload: payload.to_owned(),
            node_filter: node_filter.to_owned(),
            service_filter: service_filter.to_owned(),
            tag_filter: tag_filter.to_owned(),
            version: VERSION,
            time: 0,
        };

        if event.name.is_empty() {
            return Err(EventError::Name);
        }
        if event.service_filter.is_empty() && !event.tag_filter.is_empty() {
            return Err(EventError::Tag);
        }
        // Check the size first, so that an oversized expression is never compiled.
        if EVENT_PREFIX.len() + event.name.len() + event.encode().len() > MAX_EVENT_BYTES {
            return Err(EventError::Length);
        }
        // Compile only to validate: every receiver would otherwise drop the event silently.
        event.filters()?;
        Ok(event)
    }

    /// Sends the event to all agents in the gossip pool, including this one.
    ///
    /// # Errors
    /// The pool rejected the event; nothing was sent.
    pub async fn fire(&self, pool: &Pool) -> Result<(), PoolError> {
        let name = format!("{EVENT_PREFIX}{}", self.name);
        // Receivers must not merge events of the same name.
        let coalesce = false;
        pool.fire_event(&name, &self.encode(), coalesce).await?;
        Ok(())
    }

    /// Decodes the payload of a serf user event with the given Lamport time.
    ///
    /// # Errors
    /// [`ReceiveError`].
    pub(super) fn decode(time: LamportTime, payload: &[u8]) -> Result<Self, ReceiveError> {
        let mut id = "";
        let mut event = Self { time, ..Self::default() };
        let mut reader = Reader::new(payload);
        for _ in 0..reader.map()? {
            match reader.string()? {
                "ID" => id = reader.string()?,
                "n" => reader.string()?.clone_into(&mut event.name),
                "p" => reader.bytes()?.clone_into(&mut event.payload),
                "nf" => reader.string()?.clone_into(&mut event.node_filter),
                "sf" => reader.string()?.clone_into(&mut event.service_filter),
                "tf" => reader.string()?.clone_into(&mut event.tag_filter),
                "v" => event.version = reader.unsigned()?,
                // Skip fields of later versions.
                _ => reader.skip()?,
            }
        }

        // `try_parse` also accepts other notations of a UUID, from which clients would derive a
        // different blocking-query index.
        if id.len() != ID_CHARACTERS {
            return Err(ReceiveError::Id);
        }
        event.id = Uuid::try_parse(id).map_err(|_| ReceiveError::Id)?;
        Ok(event)
    }

    /// Compiles the event's filters.
    ///
    /// # Errors
    /// A filter is not a valid regular expression.
    pub(super) fn filters(&self) -> Result<Filters, FilterError> {
        Filters::new(&self.node_filter, &self.service_filter, &self.tag_filter)
    }

    /// Returns the blocking-query index of an event list that ends with this event. The index is
    /// derived from the event's ID, so it is not monotonic. It is never 0.
    pub fn index(&self) -> u64 {
        let (high, low) = self.id.as_u64_pair();
        (high ^ low).max(1)
    }

    /// Encodes the event as the payload of a serf user event, with sorted keys and without empty
    /// fields.
    pub fn encode(&self) -> Vec<u8> {
        let id = self.id.to_string();
        // The string fields are split into those before and after `p`, the only binary field, so
        // that the keys are written in Consul's order.
        let mut before_payload =
            vec![("ID", id.as_str()), ("n", self.name.as_str()), ("nf", self.node_filter.as_str())];
        let mut after_payload =
            vec![("sf", self.service_filter.as_str()), ("tf", self.tag_filter.as_str())];
        before_payload.retain(|(_, text)| !text.is_empty());
        after_payload.retain(|(_, text)| !text.is_empty());

        // The extra field is `v`, which is always written.
        let mut field_count = before_payload.len() + after_payload.len() + 1;
        if !self.payload.is_empty() {
            field_count += 1;
        }

        let mut out = Vec::with_capacity(TYPICAL_OVERHEAD_BYTES + self.payload.len());
        let mut writer = Writer::new(&mut out);
        writer.map(field_count);
        for (key, text) in before_payload {
            writer.key(key).string(text);
        }
        if !self.payload.is_empty() {
            writer.key("p").bytes(&self.payload);
        }
        for (key, text) in after_payload {
            writer.key(key).string(text);
        }
        writer.key("v").unsigned(self.version);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An event captured from a Consul agent, as msgpack in hex. Its name is `sec` and its payload
    /// is `top`.
    const CAPTURED: &str = "84a24944d92465303336646566322d323731302d333137622d303363652d653532353\
                            732376335626531a16ea3736563a170c403746f70a17601";

    fn captured() -> Vec<u8> {
        data_encoding::HEXLOWER.decode(CAPTURED.as_bytes()).unwrap()
    }

    /// Returns why the event is rejected. `filters` are the node, service and tag filters.
    fn error_message(name: &str, payload: &[u8], filters: [&str; 3]) -> String {
        let [node, service, tag] = filters;
        let error = Event::new(name, payload, node, service, tag).unwrap_err();
        error.to_string()
    }

    #[test]
    fn consul_event_round_trips_byte_for_byte() {
        let lamport_time = 7;
        let event = Event::decode(lamport_time, &captured()).unwrap();
        assert_eq!(event.id.to_string(), "e036def2-2710-317b-03ce-e525727c5be1");
        assert_eq!((event.name.as_str(), event.version), ("sec", 1));
        assert_eq!((event.payload.as_slice(), event.time), (&b"top"[..], lamport_time));
        assert_eq!(event.encode(), captured());
    }

    #[test]
    fn events_round_trip() {
        for (payload, filters) in [
            (&b""[..], ["", "", ""]),
            (b"\xff\0", ["^n", "web", "v1|v2"]),
            (&[7; 300], ["", &"s".repeat(40), ""]),
        ] {
            let [node, service, tag] = filters;
            let mut event = Event::new("deploy", payload, node, service, tag).unwrap();
            event.time = 3;
            assert_eq!(Event::decode(3, &event.encode()).unwrap(), event);
        }
    }

    #[test]
    fn blocking_query_index_matches_what_consul_clients_derive() {
        let mut event = Event::new("a", b"", "", "", "").unwrap();
        event.id = "644bd222-a0fb-f654-dc14-b6e4dfff7339".parse().unwrap();
        assert_eq!(event.index(), 13_285_448_229_463_557_485);
        // The two halves of this ID cancel out, but the index is never 0.
        event.id = "00000000-0000-0001-0000-000000000001".parse().unwrap();
        assert_eq!(event.index(), 1);
    }

    #[test]
    fn invalid_event_is_rejected_with_reason() {
        assert_eq!(error_message("", b"", ["", "", ""]), "Missing name");
        assert_eq!(
            error_message("a", b"", ["", "", "v1"]),
            "Cannot provide tag filter without service filter"
        );
        let too_long = "user event exceeds configured limit of 512 bytes before encoding";
        assert_eq!(error_message("a", &[0; 600], ["", "", ""]), too_long);
        assert_eq!(error_message("a", b"", [&"[".repeat(600), "", ""]), too_long);

        for (filters, which) in
            [(["[", "", ""], "node"), (["", "[", ""], "service"), (["", "a", "["], "tag")]
        {
            let expected = format!("Invalid {which} filter: error parsing regexp: ");
            let text = error_message("a", b"", filters);
            assert!(text.starts_with(&expected), "{text}");
        }

        // A short expression that exceeds the size limit once it is compiled.
        let huge = r"\pL{1000}";
        assert!(error_message("a", b"", [huge, "", ""]).contains("bytes"));
    }

    #[test]
    fn size_limit_is_exact() {
        // From 256 bytes on, msgpack takes two bytes for the length, as for the largest payload.
        let sample = [0_u8; 256];
        let encoded = Event::new("a", &sample, "", "", "").unwrap().encode();
        let overhead = encoded.len() - sample.len();
        let max_payload = MAX_EVENT_BYTES - EVENT_PREFIX.len() - "a".len() - overhead;
        assert!(Event::new("a", &vec![0; max_payload], "", "", "").is_ok());
        let more = Event::new("a", &vec![0; max_payload + 1], "", "", "");
        assert_eq!(more, Err(EventError::Length));
    }

    #[test]
    fn malformed_payload_is_rejected() {
        let whole = captured();
        for end in 0..whole.len() {
            assert!(Event::decode(1, &whole[..end]).is_err(), "{end} bytes");
        }

        for id in ["", "x", "e036def22710317b03cee525727c5be1", "urn:uuid:e036def2"] {
            let mut out = Vec::new();
            let mut writer = Writer::new(&mut out);
            writer.map(1);
            writer.key("ID").string(id);
            assert_eq!(Event::decode(1, &out), Err(ReceiveError::Id), "{id:?}");
        }
    }

    #[test]
    fn unknown_fields_are_skipped() {
        let mut out = Vec::new();
        let mut writer = Writer::old_dialect(&mut out);
        writer.map(3);
        writer.key("zz").array(1);
        writer.nil();
        writer.key("ID").string("e036def2-2710-317b-03ce-e525727c5be1");
        writer.key("n").string("deploy");

        assert_eq!(Event::decode(1, &out).unwrap().name, "deploy");
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(0_u8.., 0..200)) {
            drop(Event::decode(1, &bytes));
        }
    }
}
