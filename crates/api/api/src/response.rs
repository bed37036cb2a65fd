//! The response to a read: rows that are redacted on their way to an encoder.

use std::any::Any;
use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::Arc;

use derive_more::Deref;
use futures_util::TryFutureExt as _;

use super::encode_limiter::{EncodeLimiter, TYPICAL_ROW_BYTES};
use super::error::MethodError;
use super::method::{AnyRead, Read, Row as _};
use super::server::ReadMeta;
use super::wire::{Decode as _, DecodeError, check_length, response_field};
use crate::encoding::{Cacheable, Encoding, Identity, ResponseCache, RowSource, Rows};

/// An iterator that produces the rows of a response lazily.
pub struct RowIter<'a, M: Read>(Box<dyn Iterator<Item = M::Row<'a>> + 'a>);

impl<'a, M: Read> Iterator for RowIter<'a, M> {
    type Item = M::Row<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next()
    }
}

/// The response to a read of any method, with its rows not yet encoded.
pub struct AnyResponse {
    /// The metadata of the read, such as its Raft index.
    pub meta: ReadMeta,
    pub(super) method: Box<dyn AnyRead>,
    pub(super) rows: Rows,
    /// Whether to replace addresses with WAN addresses. Set only by the agent that received the
    /// client's request.
    pub translate_addresses: bool,
}

/// The response to a read of the method `M`.
#[derive(Deref)]
pub struct ReadResponse<M>(#[deref] AnyResponse, PhantomData<M>);

/// Encodes the rows of a response.
pub type Encoder<T> = Box<dyn FnOnce(&AnyResponse) -> Result<T, DecodeError> + Send>;

/// Returns an encoder that passes the rows to `encode`. It panics if the response is not one of `M`.
pub fn encoder<M: Read, T>(
    encode: impl FnOnce(RowIter<'_, M>) -> T + Send + 'static,
) -> Encoder<T> {
    Box::new(|response| response.encode_rows(encode))
}

impl<M: Read> ReadResponse<M> {
    /// Wraps a response of `M`. Encoding panics if `response` belongs to another method.
    pub fn new(response: AnyResponse) -> Self {
        Self(response, PhantomData)
    }

    /// Returns the response without its type.
    pub fn into_any(self) -> AnyResponse {
        self.0
    }

    /// Passes the rows to `encode`. A large response first waits for a permit from the limiter.
    ///
    /// # Errors
    /// Fails if no permit becomes available in time, or if a server's rows cannot be decoded.
    pub fn encode<T: Send + 'static, E>(
        self,
        limiter: &EncodeLimiter,
        encode: E,
    ) -> impl Future<Output = Result<T, MethodError>> + use<'_, M, T, E>
    where
        E: FnOnce(RowIter<'_, M>) -> T + Send + 'static,
    {
        self.0.encoding(encoder(encode)).run(limiter).err_into()
    }

    /// Passes the rows to `encode` on the current thread, without waiting for a permit.
    pub(super) fn encode_now<T>(
        &self,
        encode: impl FnOnce(RowIter<'_, M>) -> T,
    ) -> Result<T, DecodeError> {
        self.encode_rows(encode)
    }
}

impl AnyResponse {
    /// Like [`ReadResponse::encode`], but shares the result with equal reads through `cache`. `form`
    /// must identify the request and the encoder. Also returns the metadata to report, whose index
    /// may be newer than that of this response.
    ///
    /// # Errors
    /// As [`ReadResponse::encode`].
    pub fn encode_shared<'a, T: Cacheable>(
        mut self,
        cache: &'a ResponseCache<T>,
        form: &[u8],
        limiter: &'a EncodeLimiter,
        encoder: Encoder<T>,
    ) -> impl Future<Output = Result<(Arc<T>, ReadMeta), MethodError>> + use<'a, T> {
        let identity = self.take_identity(form);
        let meta = self.meta;
        cache.get_or_encode(identity, meta, self.encoding(encoder), limiter).err_into()
    }

    /// Returns the identity under which the response is cached, or `None` if it cannot be shared.
    fn take_identity(&mut self, form: &[u8]) -> Option<Identity> {
        let origin = self.rows.origin.take()?;
        let resources = self.method.shared_resources()?;
        let needed = self.method.permissions();
        Identity::new(form, origin, &self.rows, self.method.field(), resources, &needed)
    }

    fn encoding<T: 'static>(self, encoder: Encoder<T>) -> Encoding<T> {
        let (estimated_rows, forwarded_bytes) = match &self.rows.source {
            RowSource::State(state) => (self.method.row_estimate(state), 0),
            RowSource::Forwarded(bytes) => (bytes.len() / TYPICAL_ROW_BYTES, bytes.len()),
        };
        Encoding { estimated_rows, forwarded_bytes, encode: Box::new(move || encoder(&self)) }
    }

    fn encode_rows<M: Read, T>(
        &self,
        encoder: impl FnOnce(RowIter<'_, M>) -> T,
    ) -> Result<T, DecodeError> {
        let erased: &dyn Any = &*self.method;
        let method: &M = erased.downcast_ref().expect("the response is one of `M`");
        let bytes = match &self.rows.source {
            RowSource::State(state) => {
                let rows = method.rows(state, &self.rows.datacenter, &self.rows.viewer);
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
            // A single row, or nil.
            usize::from(!reader.nil())
        };

        // A malformed row ends the iteration, and the truncated output is discarded.
        let failure = Cell::new(None);
        let decoded = (0..count).map(move |_| M::Row::read(&mut reader));
        let rows = decoded.map_while(|result| match result {
            Ok(row) => Some(row),
            Err(error) => {
                failure.set(Some(error));
                None
            }
        });
        let output = encoder(self.redact(rows.filter(|row| method.retain_forwarded(row))));
        if let Some(error) = failure.take() {
            return Err(error);
        }
        Ok(output)
    }

    fn redact<'a, M: Read>(
        &'a self,
        rows: impl Iterator<Item = M::Row<'a>> + 'a,
    ) -> RowIter<'a, M> {
        let visible = rows.filter_map(|mut row| {
            if self.translate_addresses {
                row.translate();
            }
            let is_visible = row.redact(&self.rows.viewer);
            is_visible.then_some(row)
        });
        RowIter(Box::new(visible))
    }
}
