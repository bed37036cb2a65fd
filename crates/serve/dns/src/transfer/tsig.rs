//! Verifies signed requests, and signs each message of their responses (TSIG, RFC 8945).

use hickory_proto::op::Message;
use hickory_proto::rr::rdata::tsig::{TSIG, TsigAlgorithm, TsigError, make_tsig_record};
use hickory_proto::rr::{Name, Record, TSigner};
use hickory_proto::serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding};

use herald_runtime::clock;

use crate::config::options::TransferOptions;

/// Permitted clock skew, in seconds (RFC 8945 §10).
const FUDGE: u16 = 300;
/// Size of a TSIG record without the key's name: 26 bytes of fixed fields, 13 for the algorithm
/// name `hmac-sha256`, and 32 for the MAC.
const FIXED_RECORD_BYTES: usize = 71;

/// Builds the configured key, if there is one.
pub(super) fn key(options: &TransferOptions) -> Option<TSigner> {
    let name = Name::from_ascii(options.key_name.as_ref()?).ok()?;
    let secret = options.key_secret.as_ref()?.0.clone();
    TSigner::new(secret, TsigAlgorithm::HmacSha256, name, FUDGE).ok()
}

/// Appends a TSIG record to each message of one response.
pub(super) struct Signer {
    /// `None` if the response reports an error that must not be signed (RFC 8945 §5.3.2).
    key: Option<TSigner>,
    /// The TSIG record of the request, and later that of the response message that was signed last.
    previous: Record<TSIG>,
    /// Whether no message of the response has been signed yet.
    is_first: bool,
}

impl Signer {
    /// Verifies `request`, which was decoded from `bytes`, against the configured `key`. Returns
    /// `None` if the request is not signed. A request that fails verification also gets a signer,
    /// whose [`Signer::error`] is set.
    pub(super) fn for_request(
        request: &Message,
        bytes: &[u8],
        key: Option<TSigner>,
    ) -> Option<Self> {
        let mut previous = request.signature()?.clone();
        let tsig = &mut previous.data;
        let matching_key = key.filter(|key| {
            *key.signer_name() == previous.name && *key.algorithm() == tsig.algorithm
        });
        let is_in_time = now().abs_diff(tsig.time) <= tsig.fudge.into();

        // RFC 8945 §5.2 gives the order of the checks: key, MAC, time.
        let (signing_key, error) = match matching_key {
            None => (None, Some(TsigError::BadKey)),
            // The hickory library subtracts the fudge (the permitted clock skew) from the time,
            // which would underflow here. No real clock is this early.
            Some(_) if tsig.time < tsig.fudge.into() => (None, Some(TsigError::BadSig)),
            // There is no previous MAC (`None`), because this is the first message (`true`).
            Some(key) if key.verify_message_byte(bytes, None, true).is_err() => {
                (None, Some(TsigError::BadSig))
            }
            Some(key) if is_in_time => (Some(key), None),
            Some(key) => (Some(key), Some(TsigError::BadTime)),
        };
        tsig.error = error;
        Some(Self { key: signing_key, previous, is_first: true })
    }

    /// Returns why the request failed verification, if it did.
    pub(super) fn error(&self) -> Option<TsigError> {
        self.previous.data.error
    }

    /// Returns the maximum number of bytes that the TSIG record adds to a message.
    pub(super) fn max_record_len(&self) -> usize {
        self.previous.name.len() + 1 + FIXED_RECORD_BYTES
    }

    /// Encodes the TSIG record to append to `message`.
    pub(super) fn sign(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let name = self.previous.name.clone();
        let previous_tsig = &self.previous.data;
        let mut tsig = previous_tsig.clone().set_mac(Vec::new());
        tsig.time = now();
        tsig.fudge = FUDGE;
        tsig.other = Vec::new();
        if tsig.error == Some(TsigError::BadTime) {
            // RFC 8945 §5.2.3: sign the client's time, and report the server's.
            tsig.time = previous_tsig.time;
            tsig.other = encode_time(now()).to_vec();
        }

        if let Some(key) = &self.key {
            let to_sign = if self.is_first {
                key.encode_response_tbs(&previous_tsig.mac, message, &tsig).ok()?
            } else {
                // RFC 8945 §5.3.1: later messages sign the previous MAC, their own bytes and the
                // timers.
                let length = u16::try_from(previous_tsig.mac.len()).ok()?.to_be_bytes();
                let time = encode_time(tsig.time);
                let fudge = FUDGE.to_be_bytes();
                [&length[..], &previous_tsig.mac, message, &time, &fudge].concat()
            };
            tsig.mac = key.sign(&to_sign).ok()?;
        }

        // The MAC of the next message covers the MAC of this message.
        self.previous = make_tsig_record(name, tsig);
        self.is_first = false;

        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        // The algorithm name in a TSIG record must not be compressed (RFC 8945 §4.2).
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        self.previous.emit(&mut encoder).ok()?;
        Some(bytes)
    }
}

/// Returns the time for a signature, in seconds since 1970.
pub(super) fn now() -> u64 {
    clock::since_epoch().as_secs()
}

/// Encodes a time in the 48 bits of a TSIG record.
fn encode_time(seconds: u64) -> [u8; 6] {
    let [_, _, low @ ..] = seconds.to_be_bytes();
    low
}
