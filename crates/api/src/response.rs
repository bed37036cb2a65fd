//! The response to a read: rows that are redacted on their way to an encoder.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;

use herald_acl::Viewer;
use herald_store::State;
use herald_types::Datacenter;

use super::encode_limiter::{EncodeLimiter, TYPICAL_ROW_BYTES};
use super::error::MethodError;
use super::method::{Read, Row as _};
use super::server::ReadMeta;
use super::wire::{Decode as _, DecodeError, check_length, response_field};

/// An iterator that produces the rows of a response lazily.
pub struct RowIter<'a, M: Read>(Box<dyn Iterator<Item = M::Row<'a>> + 'a>);

impl<'a, M: Read> Iterator for RowIter<'a, M> {
    type Item = M::Row<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next()
    }
}

/// The response to a read, with its rows not yet encoded.
pub struct ReadResponse<M> {
    /// The metadata of the read, such as its Raft index.
    pub meta: ReadMeta,
    pub(super) method: M,
    pub(super) source: RowSource,
    pub(super) datacenter: Datacenter,
    /// Filters the rows. Once they are encoded, a clone tells whether it hid any.
    pub viewer: Viewer,
    /// Whether to replace addresses with WAN addresses. Set only by the agent that received the
    /// client's request.
    pub translate_addresses: bool,
}

/// Where the rows of a response come from.
pub(super) enum RowSource {
    State(Arc<State>),
    /// A server's response, in msgpack.
    Forwarded(Bytes),
}

impl<M: Read> ReadResponse<M> {
    /// Passes the rows to `encoder`. A large response first waits for a permit from the limiter.
    ///
    /// # Errors
    /// Fails if no permit becomes available in time, or if a server's rows cannot be decoded.
    pub async fn encode<T: Send + 'static>(
        self,
        limiter: &EncodeLimiter,
        encoder: impl FnOnce(RowIter<'_, M>) -> T + Send + 'static,
    ) -> Result<T, MethodError> {
        // A forwarded response occupies memory while it waits, so its bytes are reserved until it
        // is encoded.
        let (estimated_rows, _reservation) = match &self.source {
            RowSource::State(state) => (self.method.estimated_rows(state), None),
            RowSource::Forwarded(bytes) => (
                bytes.len() / TYPICAL_ROW_BYTES,
                Some(limiter.reserve(bytes.len())?),
            ),
        };
        let encoding = limiter.run_sized(estimated_rows, move || self.encode_now(encoder));
        Ok(encoding.await??)
    }

    /// Passes the rows to `encoder` on the current thread, without waiting for a permit.
    pub(super) fn encode_now<T>(
        &self,
        encoder: impl FnOnce(RowIter<'_, M>) -> T,
    ) -> Result<T, DecodeError> {
        let bytes = match &self.source {
            RowSource::State(state) => {
                let rows = self.method.rows(state, &self.datacenter);
                return Ok(encoder(self.redact(rows)));
            }
            RowSource::Forwarded(bytes) => bytes,
        };
        let mut reader = response_field(bytes, M::FIELD)?;
        let count = if M::LIST {
            // The length comes from the network, so check it against the maximum length of a list
            // before iterating.
            check_length::<M::Row<'_>>(reader.array()?, &mut reader)?
        } else {
            usize::from(!reader.nil())
        };
        // A malformed row ends the iteration, and the truncated output is discarded.
        let failure = Cell::new(None);
        let rows = (0..count).map(move |_| M::Row::read(&mut reader));
        let rows = rows.map_while(|row| row.map_err(|error| failure.set(Some(error))).ok());
        let output = encoder(self.redact(rows.filter(|row| self.method.retain_forwarded(row))));
        failure.take().map_or(Ok(output), Err)
    }

    fn redact<'a>(&'a self, rows: impl Iterator<Item = M::Row<'a>> + 'a) -> RowIter<'a, M> {
        let visible = rows.filter_map(|mut row| {
            if self.translate_addresses {
                row.translate();
            }
            row.redact(&self.viewer).then_some(row)
        });
        RowIter(Box::new(visible))
    }
}
