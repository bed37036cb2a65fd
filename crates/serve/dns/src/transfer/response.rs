//! Writes the messages that answer one request of a secondary (RFC 5936 §2.2).

use hickory_proto::op::{Edns, Message, OpCode, ResponseCode};

use super::records::Record;
use super::tsig::Signer;
use crate::config::settings::Settings;
use crate::wire::question::{CLASS_IN, HEADER_BYTES};

/// Once a message has reached this size, no further record is added. The size is small enough that
/// a compression pointer can refer to any owner name in the message.
const MESSAGE_BYTES: usize = 16_000;
/// The two high bits that make an offset a pointer (RFC 1035 §4.1.4).
const POINTER: u16 = 0xc000;
/// Header offsets of the answer count and the additional count.
const ANSWER_COUNT_OFFSET: usize = 6;
const ADDITIONAL_COUNT_OFFSET: usize = 10;
/// Size of an OPT record without options.
const OPT_RECORD_BYTES: usize = 11;

/// The response to one request. Each of its messages repeats the question, whose name is the zone.
pub(super) struct Response {
    /// A message without records.
    empty: Message,
    signer: Option<Signer>,
}

impl Response {
    pub(super) fn new(request: &Message, settings: &Settings, signer: Option<Signer>) -> Self {
        let mut empty = Message::response(request.id, OpCode::Query);
        empty.metadata.recursion_desired = request.recursion_desired;
        empty.metadata.recursion_available = settings.has_recursors();
        empty.metadata.authoritative = true;
        empty.queries.clone_from(&request.queries);
        if request.edns.is_some() {
            let edns = empty.edns.insert(Edns::new());
            edns.set_max_payload(settings.edns_size);
        }
        Self { empty, signer }
    }

    /// Encodes the only message of a failed request.
    pub(super) fn failure(mut self, code: ResponseCode) -> Option<Vec<u8>> {
        self.empty.metadata.response_code = code;
        self.empty.metadata.authoritative = false;
        self.sign(self.empty.to_vec().ok()?)
    }

    /// Encodes a message with one record, or an empty one with TC if that would exceed `max_bytes`.
    pub(super) fn single(mut self, record: Record, max_bytes: u16) -> Option<Vec<u8>> {
        let message = self.encode_unsigned(&mut std::iter::once(record))?;
        // The signature is appended afterwards, so its size must be counted now.
        let signature_bytes = self.signer.as_ref().map_or(0, Signer::max_record_len);
        if message.len() + signature_bytes <= max_bytes.into() {
            return self.sign(message);
        }
        self.empty.metadata.truncation = true;
        self.sign(self.empty.to_vec().ok()?)
    }

    /// Encodes as many messages as `records` need.
    pub(super) fn stream(
        mut self,
        records: impl Iterator<Item = Record>,
    ) -> impl Iterator<Item = Vec<u8>> {
        let mut records = records.peekable();
        std::iter::from_fn(move || {
            records.peek()?;
            let message = self.encode_unsigned(&mut records)?;
            self.sign(message)
        })
    }

    /// Fills one message from `records`. It does not use the hickory library's encoder, which would
    /// search all earlier names for each name that it compresses.
    fn encode_unsigned(&self, records: &mut impl Iterator<Item = Record>) -> Option<Vec<u8>> {
        let mut message = self.empty.to_vec().ok()?;
        // The OPT record must come after the answers, so take it out until they are written.
        let opt_bytes = if self.empty.edns.is_some() { OPT_RECORD_BYTES } else { 0 };
        let opt = message.split_off(message.len() - opt_bytes);

        let mut count: u16 = 0;
        // The last owner name that was written as labels, and its offset.
        let mut previous = None;
        while message.len() < MESSAGE_BYTES
            && let Some(record) = records.next()
        {
            // A repeated owner name is written as a pointer to its previous occurrence. A new owner
            // name is written as its labels, followed by a pointer to the zone name in the
            // question.
            let offset = match &previous {
                // The apex has an empty owner, so no labels were written that a pointer could refer
                // to.
                Some((owner, offset)) if *owner == record.owner && !record.owner.is_empty() => {
                    *offset
                }
                _ => {
                    previous = Some((record.owner.clone(), message.len()));
                    message.extend_from_slice(&record.owner);
                    // The question's name directly follows the header.
                    HEADER_BYTES
                }
            };
            let pointer = POINTER | u16::try_from(offset).ok()?;
            let fields = [pointer, record.rtype, CLASS_IN].map(u16::to_be_bytes);
            message.extend(fields.as_flattened());
            message.extend(record.ttl.to_be_bytes());
            message.extend(u16::try_from(record.rdata.len()).ok()?.to_be_bytes());
            message.extend_from_slice(&record.rdata);
            count += 1;
        }

        message.extend(opt);
        add_to_count(&mut message, ANSWER_COUNT_OFFSET, count)?;
        Some(message)
    }

    /// Appends the TSIG record, if the request was signed.
    fn sign(&mut self, mut message: Vec<u8>) -> Option<Vec<u8>> {
        if let Some(signer) = &mut self.signer {
            message.extend(signer.sign(&message)?);
            add_to_count(&mut message, ADDITIONAL_COUNT_OFFSET, 1)?;
        }
        Some(message)
    }
}

/// Adds `amount` to the record count that is at `offset` in the header.
fn add_to_count(message: &mut [u8], offset: usize, amount: u16) -> Option<()> {
    let count = message.get_mut(offset..)?.first_chunk_mut()?;
    *count = (u16::from_be_bytes(*count) + amount).to_be_bytes();
    Some(())
}
