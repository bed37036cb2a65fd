//! The fields that all requests share: the agent RPC form of a [`RequestContext`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use herald_msgpack::{Reader, Writer};
use herald_types::{Consistency, Datacenter, Index, RequestContext};

use super::{DecodeError, Encode, Text, encode, record};

/// The shortest wait for which a read is sent as a blocking query.
const MIN_BLOCKING_WAIT: Duration = Duration::from_millis(1);

// In `record!`, each field starts with its name on the wire. `[rpc_omit_zero]` leaves a field out
// of the msgpack (agent RPC) encoding if it is zero or empty, and `flatten` embeds the fields of
// another record, as a Go struct does.
record! {
    /// The context of a read; `MaxQueryTime` is in nanoseconds.
    Header<'a> {
        "AllowStale" allow_stale: bool,
        "MaxQueryTime" max_query_time: i64,
        "MinQueryIndex" min_query_index: u64,
        "PeerName" peer: Text<'a> [rpc_omit_zero],
        "RequireConsistent" require_consistent: bool,
        flatten { shared: WriteHeader<'a> }
    }

    /// The context of a write.
    WriteHeader<'a> {
        "Datacenter" datacenter: Text<'a>,
        "Token" token: Text<'a>,
        // A herald server sets this when it calls another datacenter.
        "CrossedWAN" crossed_wan: bool [rpc_omit_zero],
    }
}

impl<'a> WriteHeader<'a> {
    /// Creates the header of a call to `datacenter`.
    pub fn new(context: &'a RequestContext, datacenter: &'a Datacenter) -> Self {
        Self {
            datacenter: datacenter.as_str().into(),
            token: context.token.as_deref().unwrap_or_default().into(),
            crossed_wan: false,
        }
    }
}

impl<'a> Header<'a> {
    /// Creates the header of a read in `datacenter` that may block for `wait`.
    pub fn new(context: &'a RequestContext, datacenter: &'a Datacenter, wait: Duration) -> Self {
        // A server interprets a wait of zero as its default of several minutes. So if the wait is
        // zero or nearly so, send no `MinQueryIndex`, which keeps the query from blocking.
        let index = if wait >= MIN_BLOCKING_WAIT { context.index } else { None };
        let max_query_time = match index {
            Some(_) => i64::try_from(wait.as_nanos()).unwrap_or(i64::MAX),
            None => 0,
        };
        Self {
            allow_stale: context.consistency == Consistency::Stale,
            max_query_time,
            min_query_index: index.unwrap_or_default().0,
            peer: context.peer.as_deref().unwrap_or_default().into(),
            require_consistent: context.consistency == Consistency::Consistent,
            shared: WriteHeader::new(context, datacenter),
        }
    }

    /// Converts the header to the context of a call from `source`. An invalid datacenter name
    /// becomes `None`.
    pub fn into_context(self, source: IpAddr) -> RequestContext {
        let non_empty = |text: Text<'_>| (!text.is_empty()).then(|| Arc::<str>::from(text));
        let consistency = if self.require_consistent {
            Consistency::Consistent
        } else if self.allow_stale {
            Consistency::Stale
        } else {
            Consistency::Default
        };
        RequestContext {
            token: non_empty(self.shared.token).map(Into::into),
            crossed_wan: self.shared.crossed_wan,
            datacenter: self.shared.datacenter.parse().ok(),
            peer: non_empty(self.peer),
            consistency,
            index: Some(Index(self.min_query_index)),
            wait: u64::try_from(self.max_query_time).ok().map(Duration::from_nanos),
            // Unmap IPv4-mapped addresses, so that a client has one identity on a dual-stack
            // listener.
            source: Some(source.to_canonical()),
            ..RequestContext::default()
        }
    }
}

/// Sets the fields of `header` in an encoded request, leaving the other fields unchanged.
///
/// # Errors
/// [`DecodeError`] if the request is not a map.
pub fn with_header(request: &[u8], header: &impl Encode) -> Result<Vec<u8>, DecodeError> {
    let header = encode(header);
    let mut fields = BTreeMap::new();
    // The header is read last, so its fields win. The map also sorts the keys, as Go does.
    for mut reader in [request, &header].map(Reader::new) {
        for _ in 0..reader.map()? {
            let key = reader.bytes()?;
            let value = reader.raw()?;
            fields.insert(key, value);
        }
    }

    let mut out = Vec::with_capacity(request.len() + header.len());
    let mut writer = Writer::old_dialect(&mut out);
    writer.map(fields.len());
    for (key, value) in fields {
        writer.bytes(key);
        writer.raw(value);
    }
    Ok(out)
}
