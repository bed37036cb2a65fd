//! Serves methods over the agent RPC: decodes a call, passes it to the API, and encodes the
//! response.

use herald_base::msgpack::Writer;
use herald_gossip::membership::Membership;
use herald_rpc::{BoxFuture, Call, CallResult, ServiceError};
use herald_types::{RequestContext, TokenSecret};

use super::call::Api;
use super::encode_limiter::{EncodeLimiter, TYPICAL_ROW_BYTES};
use super::error::{MethodError, UNREACHABLE_PREFIX};
use super::method::{Lookup, Read, Write};
use super::response::RowIter;
use super::server::ReadMeta;
use super::wire::{self, Decode, Encode, Fields as _, Header, QueryMeta, QueryOptions, encode};

/// An entry of the method table: the method's name and its handler.
pub(super) type MethodEntry = (
    &'static str,
    for<'a> fn(&'a RpcService, Call<'a>) -> BoxFuture<'a, CallResult>,
);

/// The agent RPC service of one server.
#[derive(Clone, Debug)]
pub struct RpcService {
    pub(super) api: Api,
    pub(super) membership: Membership,
    pub(super) limiter: EncodeLimiter,
}

impl RpcService {
    /// Creates a service for `api`. Event and keyring methods use the pools in `membership`.
    pub fn new(api: Api, membership: Membership) -> Self {
        Self {
            api,
            membership,
            limiter: EncodeLimiter::default(),
        }
    }

    /// Decodes the context of a call, which must name a known datacenter. Call this before
    /// validating the request: agents take a validation error to mean that the requested service or
    /// node does not exist, so an unknown datacenter must be reported first.
    pub(super) fn context(&self, call: Call<'_>) -> Result<RequestContext, ServiceError> {
        let context = self.context_from_header(decode(call)?, call)?;
        if context.datacenter.is_none() {
            return Err(MethodError::NoPathToDatacenter.into());
        }
        // Only the error matters here: it rejects an unknown datacenter.
        self.api.route(&context)?;
        Ok(context)
    }

    /// Builds the context from a header. Refuses to forward a call that came from another
    /// datacenter, since the call could otherwise loop forever.
    fn context_from_header(
        &self,
        header: Header<'_>,
        call: Call<'_>,
    ) -> Result<RequestContext, ServiceError> {
        let crossed_wan = header.shared.crossed_wan;
        let context = header.into_context(call.peer);
        if crossed_wan && self.api.is_remote(&context) {
            let local_datacenter = self.api.datacenter();
            return Err(ServiceError::Method(format!(
                "{UNREACHABLE_PREFIX}the server at that address belongs to {local_datacenter}"
            )));
        }
        Ok(context)
    }
}

/// Returns the table entry for a read.
pub(super) const fn read<M: Read>() -> MethodEntry {
    (M::METHOD, |service, call| {
        Box::pin(async move {
            // The future that `read` returns does not borrow the request, so the request is freed
            // at the end of this block, before a blocking query starts to wait.
            let context;
            let response = {
                let request = decode(call)?;
                context = service.context(call)?;
                service.api.read::<M>(&context, &request)
            };
            let response = response.await?;
            let (meta, viewer) = (response.meta, response.viewer.clone());
            let encoder = move |rows: RowIter<'_, M>| encode_response(meta, rows);
            let mut bytes = response.encode(&service.limiter, encoder).await?;
            // With a filter, the flag would reveal whether a hidden row matches it.
            let is_unfiltered =
                || decode::<QueryOptions<'_>>(call).is_ok_and(|it| it.filter.is_empty());
            if meta.is_filtered || (viewer.has_hidden() && is_unfiltered()) {
                // This is known only now, so the entry goes last. The first byte has the map's size.
                bytes[0] += 1;
                Writer::old_dialect(&mut bytes)
                    .key("ResultsFilteredByACLs")
                    .boolean(true);
            }
            Ok(bytes)
        })
    })
}

/// Returns the table entry for a write.
pub(super) const fn write<M: Write>() -> MethodEntry {
    (M::METHOD, |service, call| {
        Box::pin(async move {
            let (context, method) = {
                let request = decode(call)?;
                (service.context(call)?, M::new(request)?)
            };
            Ok(encode(&service.api.write(&context, method).await?))
        })
    })
}

/// Returns the table entry for a lookup, a method that any server answers by itself.
pub(super) const fn lookup<M: Lookup>() -> MethodEntry {
    (M::METHOD, |service, call| {
        Box::pin(async move {
            // A lookup such as `Status.Ping` may be sent without a header.
            let context = service.context_from_header(decode(call).unwrap_or_default(), call)?;
            Ok(encode(&service.api.lookup::<M>(&context).await?))
        })
    })
}

/// Returns the token of a call whose request may have no header.
pub(super) fn token(call: Call<'_>) -> Option<TokenSecret> {
    let header = decode::<Header<'_>>(call).ok()?;
    header.into_context(call.peer).token
}

/// Decodes the request of a call. A failure closes the call's stream.
pub(super) fn decode<'a, T: Decode<'a>>(call: Call<'a>) -> Result<T, ServiceError> {
    wire::decode(call.body).map_err(|error| ServiceError::BadRequest(error.to_string()))
}

/// Encodes a response as one map with sorted keys: the fields of `meta`, with the rows at their
/// sorted position.
fn encode_response<M: Read>(meta: ReadMeta, rows: RowIter<'_, M>) -> Vec<u8> {
    let (meta, mut fields) = (QueryMeta::from(meta), Vec::new());
    // Preallocating a few rows saves a small response nine reallocations.
    let mut out = Vec::with_capacity(4 * TYPICAL_ROW_BYTES);
    meta.collect_fields(&mut fields);
    let (fields_before_rows, fields_after_rows) =
        fields.split_at(fields.partition_point(|(key, _)| *key < M::FIELD));
    // `old_dialect` is the older msgpack format that Consul's agent RPC uses.
    let mut writer = Writer::old_dialect(&mut out);
    // The map has one entry per metadata field, and one more for the rows.
    writer.map(fields.len() + 1);
    wire::record::write_pairs(fields_before_rows, &mut writer);
    writer.string(M::FIELD);

    let (rows_start, mut row_count) = (out.len(), 0);
    for row in rows {
        row.write(&mut Writer::old_dialect(&mut out));
        row_count += 1;
    }
    // A list's length precedes it but is only known now. Go encodes an empty result as nil.
    let mut length_prefix = Vec::new();
    if row_count == 0 {
        Writer::old_dialect(&mut length_prefix).nil();
    } else if M::LIST {
        Writer::old_dialect(&mut length_prefix).array(row_count);
    }
    out.splice(rows_start..rows_start, length_prefix);
    wire::record::write_pairs(fields_after_rows, &mut Writer::old_dialect(&mut out));
    out
}
