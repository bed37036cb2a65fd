//! Serves methods over the agent RPC: decodes a call, passes it to the API, and encodes the
//! response.

use std::sync::Arc;

use herald_base::msgpack::Writer;
use herald_gossip::membership::Membership;
use herald_rpc::{BoxFuture, Call, CallResult, Fault};
use herald_types::RequestContext;

use super::answer::RowIter;
use super::call::Api;
use super::error::{MethodError, UNREACHED};
use super::method::{Lookup, Read, Write};
use super::server::ReadMeta;
use super::turns::{ROW_OCTETS, Turns};
use super::wire::{self, Decode, Encode, Fields as _, Header, QueryMeta, encode};

/// An entry of the method table: the method's name and its handler.
pub(super) type Method = (
    &'static str,
    for<'a> fn(&'a Methods, Call<'a>) -> BoxFuture<'a, CallResult>,
);

/// The agent RPC service of one server.
#[derive(Clone, Debug)]
pub struct Methods {
    pub(super) api: Api,
    pub(super) membership: Membership,
    pub(super) turns: Turns,
}

impl Methods {
    /// Creates a service for `api`. Event and keyring methods use the pools in `membership`.
    pub fn new(api: Api, membership: Membership) -> Self {
        Self {
            api,
            membership,
            turns: Turns::default(),
        }
    }

    /// Decodes the context of a call, which must name a known datacenter. That error takes
    /// precedence over validation errors, which agents treat as a name that does not exist.
    pub(super) fn context(&self, call: Call<'_>) -> Result<RequestContext, Fault> {
        let context = self.context_of(decode(call)?, call)?;
        if context.datacenter.is_none() {
            return Err(MethodError::NoPathToDatacenter.into());
        }
        self.api.route(&context)?;
        Ok(context)
    }

    /// Builds the context from a header. Refuses to forward a call that came from another
    /// datacenter, since it could loop forever.
    fn context_of(&self, header: Header<'_>, call: Call<'_>) -> Result<RequestContext, Fault> {
        let has_crossed = header.shared.has_crossed;
        let context = header.into_context(call.peer);
        if has_crossed && self.api.is_foreign(&context) {
            let own = self.api.datacenter();
            return Err(Fault::Answer(format!(
                "{UNREACHED}the server at that address belongs to {own}"
            )));
        }
        Ok(context)
    }
}

/// Returns the table entry for a read.
pub(super) const fn read<M: Read>() -> Method {
    (M::METHOD, |methods, call| {
        Box::pin(async move {
            let context;
            let answer = {
                let request = decode(call)?;
                context = methods.context(call)?;
                methods.api.read::<M>(&context, &request)
            };
            let answer = answer.await?;
            let meta = answer.meta;
            Ok(answer
                .encode(&methods.turns, move |rows| encode_answer(meta, rows))
                .await?)
        })
    })
}

/// Returns the table entry for a write.
pub(super) const fn write<M: Write>() -> Method {
    (M::METHOD, |methods, call| {
        Box::pin(async move {
            let (context, method) = {
                let request = decode(call)?;
                (methods.context(call)?, M::new(request)?)
            };
            Ok(encode(&methods.api.write(&context, method).await?))
        })
    })
}

/// Returns the table entry for a lookup.
pub(super) const fn lookup<M: Lookup>() -> Method {
    (M::METHOD, |methods, call| {
        Box::pin(async move {
            let context = methods.context_of(decode(call).unwrap_or_default(), call)?;
            Ok(encode(&methods.api.look_up::<M>(&context).await?))
        })
    })
}

/// Returns the token of a call whose request may have no header.
pub(super) fn token(call: Call<'_>) -> Option<Arc<str>> {
    decode::<Header<'_>>(call)
        .ok()?
        .into_context(call.peer)
        .token
}

/// Decodes the request of a call. A failure closes the call's stream.
pub(super) fn decode<'a, T: Decode<'a>>(call: Call<'a>) -> Result<T, Fault> {
    wire::decode(call.body).map_err(|error| Fault::Call(error.to_string()))
}

/// Encodes a response as one map with sorted keys: the fields of `meta`, with the rows at their
/// sorted position.
fn encode_answer<M: Read>(meta: ReadMeta, rows: RowIter<'_, M>) -> Vec<u8> {
    let (meta, mut fields) = (QueryMeta::from(meta), Vec::new());
    // Preallocating a few rows saves a small response nine reallocations.
    let mut out = Vec::with_capacity(4 * ROW_OCTETS);
    meta.give(&mut fields);
    let (before, after) = fields.split_at(fields.partition_point(|(key, _)| *key < M::FIELD));
    let mut writer = Writer::old(&mut out);
    writer.map(fields.len() + 1);
    wire::record::write_pairs(before, &mut writer);
    writer.text(M::FIELD);

    let (start, mut count) = (out.len(), 0);
    for row in rows {
        row.write(&mut Writer::old(&mut out));
        count += 1;
    }
    // A list's length precedes it but is only known now. Go encodes an empty result as nil.
    let mut head = Vec::new();
    if count == 0 {
        Writer::old(&mut head).nil();
    } else if M::LIST {
        Writer::old(&mut head).array(count);
    }
    out.splice(start..start, head);
    wire::record::write_pairs(after, &mut Writer::old(&mut out));
    out
}
