//! Serves methods on the agent RPC: decodes a call, takes it the one way in, and encodes the answer.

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

/// A method in the list: its name, and the function that serves it.
pub(super) type Method = (
    &'static str,
    for<'a> fn(&'a Methods, Call<'a>) -> BoxFuture<'a, CallResult>,
);

/// The methods of one server, as a service of the agent RPC.
#[derive(Clone, Debug)]
pub struct Methods {
    pub(super) api: Api,
    pub(super) membership: Membership,
    pub(super) turns: Turns,
}

impl Methods {
    /// Serves `api`, and the events and keys of these pools.
    pub fn new(api: Api, membership: Membership) -> Self {
        Self {
            api,
            membership,
            turns: Turns::default(),
        }
    }

    /// Reads the context of a call, which must name its datacenter. That error comes before
    /// those of validation, since agents take it for a name that does not exist.
    pub(super) fn context(&self, call: Call<'_>) -> Result<RequestContext, Fault> {
        let context = self.context_of(decode(call)?, call)?;
        if context.datacenter.is_none() {
            return Err(MethodError::NoPathToDatacenter.into());
        }
        self.api.route(&context)?;
        Ok(context)
    }

    /// Refuses to pass on a call that has come from another datacenter: it might go round for ever.
    fn context_of(&self, header: Header<'_>, call: Call<'_>) -> Result<RequestContext, Fault> {
        let has_crossed = header.shared.has_crossed;
        let context = header.into_context(call.peer);
        if has_crossed && self.api.is_foreign(&context) {
            let own = self.api.datacenter();
            return Err(Fault::Answer(format!(
                "{UNREACHED}the server at its address is of {own}"
            )));
        }
        Ok(context)
    }
}

/// Lists a read.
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

/// Lists a write.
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

/// Lists a lookup.
pub(super) const fn lookup<M: Lookup>() -> Method {
    (M::METHOD, |methods, call| {
        Box::pin(async move {
            let context = methods.context_of(decode(call).unwrap_or_default(), call)?;
            Ok(encode(&methods.api.look_up::<M>(&context).await?))
        })
    })
}

/// Gives the token of a call whose request need not have a header.
pub(super) fn token(call: Call<'_>) -> Option<Arc<str>> {
    decode::<Header<'_>>(call)
        .ok()?
        .into_context(call.peer)
        .token
}

/// Decodes the request of a call. After a failure its stream ends.
pub(super) fn decode<'a, T: Decode<'a>>(call: Call<'a>) -> Result<T, Fault> {
    wire::decode(call.body).map_err(|error| Fault::Call(error.to_string()))
}

/// Writes one map with sorted keys: the fields of `meta`, and the rows among them.
fn encode_answer<M: Read>(meta: ReadMeta, rows: RowIter<'_, M>) -> Vec<u8> {
    let (meta, mut fields) = (QueryMeta::from(meta), Vec::new());
    // Room for a few rows saves a small answer nine reallocations.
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
    // The length of a list stands before it, but is known only now. Go writes no rows as nil.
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
