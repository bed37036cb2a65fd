//! Serves methods over the agent RPC: decodes a call, passes it to the API, and encodes the
//! response.

use std::convert::identity;
use std::sync::Arc;

use herald_gossip::membership::Membership;
use herald_msgpack::Writer;
use herald_rpc::remote_error::UNREACHABLE_PREFIX;
use herald_rpc::{BoxFuture, Call, CallResult, Reply, ServiceError};
use herald_runtime::conn_limit::quota::SharedBytes;
use herald_runtime::metrics::Metrics;
use herald_types::{RequestContext, TokenSecret};

use super::auto_encrypt::AutoEncrypt;
use super::call::Api;
use super::call::read::PreparedRead;
use super::encode_limiter::{EncodeLimiter, TYPICAL_ROW_BYTES};
use super::error::MethodError;
use super::method::{Lookup, Read, Write};
use super::response::{Encoder, RowIter, encoder};
use super::server::ReadMeta;
use super::wire::{self, Decode, Encode, Fields as _, Header, QueryMeta, QueryOptions, encode};
use crate::encoding::ResponseCache;

/// Typical size of the reply to a read without its rows, in bytes.
const TYPICAL_META_BYTES: usize = 128;

/// An entry of the method table: the method's name and its handler.
pub type MethodEntry =
    (&'static str, for<'a> fn(&'a RpcService, Call<'a>) -> BoxFuture<'a, CallResult>);

/// The agent RPC service of one server.
#[derive(Clone, Debug)]
pub struct RpcService {
    pub(super) api: Api,
    pub(super) membership: Membership,
    pub(super) limiter: EncodeLimiter,
    pub(super) responses: Arc<ResponseCache<SharedBytes>>,
    /// The methods that other crates define.
    pub extensions: &'static [MethodEntry],
    /// Set if this server signs certificates for client agents.
    pub auto_encrypt: Option<Arc<AutoEncrypt>>,
}

impl RpcService {
    /// Creates a service for `api`. Event and keyring methods use the pools in `membership`.
    pub fn new(api: Api, membership: Membership, metrics: &Metrics) -> Self {
        Self {
            api,
            extensions: &[],
            auto_encrypt: None,
            membership,
            limiter: EncodeLimiter::default(),
            responses: Arc::new(ResponseCache::new("rpc", metrics)),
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
pub const fn read<M: Read>() -> MethodEntry {
    (M::METHOD, |service, call| {
        // The request is freed here, before a blocking query starts to wait.
        let prepared = decode(call).and_then(|request| {
            let context = service.context(call)?;
            Ok((service.api.prepare::<M>(&context, &request)?, context))
        });
        Box::pin(serve_read(service, call, prepared, encoder(encode_rows::<M>)))
    })
}

/// Executes a read and builds its reply.
async fn serve_read(
    service: &RpcService,
    call: Call<'_>,
    prepared: Result<(PreparedRead<'_>, RequestContext), ServiceError>,
    encoder: Encoder<SharedBytes>,
) -> CallResult {
    let (read, context) = prepared?;
    // `form` is freed at the end of this block, before the read waits for its encoding.
    let (field, shared) = {
        let response = service.api.execute(&context, Ok(read)).await?;
        let field = response.method.field();
        let form = response_form(call, &context)?;
        (field, response.encode_shared(&service.responses, &form, &service.limiter, encoder))
    };
    let (rows, meta) = shared.await?;
    Ok(reply(call, meta, field, &rows))
}

/// Returns the form of a read, which is its key in the response cache: the method and the request.
/// An empty header overwrites the fields that differ among callers, such as the token and the
/// index.
fn response_form(call: Call<'_>, context: &RequestContext) -> Result<Vec<u8>, MethodError> {
    let mut header = Header::default();
    if let Some(datacenter) = &context.datacenter {
        header.shared.datacenter = datacenter.as_str().into();
    }
    Ok([&wire::with_header(call.body, &header)?, call.method.as_bytes()].concat())
}

/// Returns the table entry for a write.
pub const fn write<M: Write>() -> MethodEntry {
    (M::METHOD, |service, call| Box::pin(serve_write::<M>(service, call, identity)))
}

/// Executes a write and builds its reply. `reword` may replace the error with which the write is
/// rejected or fails. It does not see the errors of a call that cannot be decoded or routed.
pub(super) async fn serve_write<M: Write>(
    service: &RpcService,
    call: Call<'_>,
    reword: impl FnOnce(MethodError) -> MethodError,
) -> CallResult {
    // The request is freed at the end of this block, before the write starts to wait.
    let (context, validated) = {
        let request = decode(call)?;
        (service.context(call)?, M::new(request))
    };
    let result = match validated {
        Ok(method) => service.api.write(&context, method).await,
        Err(error) => Err(error),
    };
    let reply = result.map_err(reword)?;
    Ok(encode(&reply).into())
}

/// Returns the table entry for a lookup, a method that any server answers by itself.
pub(super) const fn lookup<M: Lookup>() -> MethodEntry {
    (M::METHOD, |service, call| {
        Box::pin(async move {
            // A lookup such as `Status.Ping` may be sent without a header.
            let context = service.context_from_header(decode(call).unwrap_or_default(), call)?;
            Ok(encode(&service.api.lookup::<M>(&context).await?).into())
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

/// Encodes the rows of a response as one msgpack value.
fn encode_rows<M: Read>(rows: RowIter<'_, M>) -> SharedBytes {
    // Preallocating a few rows saves a small response nine reallocations.
    let mut out = Vec::with_capacity(4 * TYPICAL_ROW_BYTES);
    let mut row_count = 0;
    for row in rows {
        // `old_dialect` is the older msgpack format that Consul's agent RPC uses.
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
    // `concat` allocates exactly the length. The cache would not count any spare capacity.
    SharedBytes::new([length_prefix, out].concat())
}

/// Builds the response to a read as one map with sorted keys: the fields of `meta`, and `rows` under
/// the key `field`.
fn reply(call: Call<'_>, meta: ReadMeta, field: &str, rows: &SharedBytes) -> Reply {
    // Do not report hidden rows if the request has a filter expression. If the flag comes from a
    // Consul server, it could reveal whether a hidden row matches the expression.
    let is_filtered = meta.is_filtered
        && decode::<QueryOptions<'_>>(call).is_ok_and(|options| options.filter.is_empty());
    let meta = QueryMeta { is_filtered, ..meta.into() };

    let mut fields = Vec::new();
    meta.collect_fields(&mut fields);
    let rows_position = fields.partition_point(|(key, _)| *key < field);
    let (before, after) = fields.split_at(rows_position);

    // `own` gets everything but the rows, which are not copied: the reply inserts them at `rows_at`.
    let mut own = Vec::with_capacity(TYPICAL_META_BYTES);
    let mut writer = Writer::old_dialect(&mut own);
    writer.map(fields.len() + 1);
    wire::record::write_pairs(before, &mut writer);
    writer.string(field);
    let rows_at = own.len();
    wire::record::write_pairs(after, &mut Writer::old_dialect(&mut own));
    Reply { own, shared: Some((rows_at, rows.clone())) }
}
