//! The table of RPC methods. Each group of methods, such as `Catalog.*`, has a module. The
//! `unsupported` module returns the errors for methods that herald does not implement.
//!
//! Source: the recorded calls in `tests/vectors/rpc`.

pub mod acl;
pub mod agent_ca;
pub mod catalog;
pub mod changes;
pub mod coordinate;
mod empty;
pub mod failover;
#[cfg(any(test, feature = "test-support"))]
#[doc(hidden)]
pub mod fixture;
pub mod health;
pub mod internal;
pub mod kv;
pub mod members;
pub mod operator;
pub mod problems;
pub mod query;
mod redact;
pub mod register;
mod restart;
mod select;
pub mod session;
mod snapshot;
pub mod status;
pub mod txn;
mod unsupported;

use herald_gossip::pool::Pool;
use herald_rpc::{Archive, BoxFuture, Call, CallResult, Service, Upload};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_types::NodeName;

use self::operator::OnLeader;
pub use self::redact::{can_read_instance, can_read_node, can_read_service, read_whole_catalog};
pub use self::select::health_scopes;
use super::Api;
use super::rpc::{MethodEntry, RpcService, decode, lookup, read, write};
use super::wire::{HEARTBEAT, Header, KEYRING_OPERATION};

/// The methods of this crate. Add new ones here. Other crates add theirs to `RpcService::extensions`.
const METHODS: &[MethodEntry] = &[
    register::REGISTER,
    write::<register::Deregister>(),
    write::<register::Remove>(),
    write::<restart::Begin>(),
    write::<restart::End>(),
    write::<members::List>(),
    write::<members::ForceLeave>(),
    lookup::<catalog::ListDatacenters>(),
    read::<catalog::ListNodes>(),
    read::<catalog::ListServices>(),
    read::<catalog::ServiceList>(),
    read::<catalog::ServiceNodes>(),
    read::<catalog::NodeServices>(),
    read::<catalog::NodeServiceList>(),
    read::<catalog::GatewayServices>(),
    read::<health::ServiceNodes>(),
    read::<health::NodeChecks>(),
    read::<health::ServiceChecks>(),
    read::<health::ChecksInState>(),
    read::<changes::Changes>(),
    write::<coordinate::Update>(),
    read::<coordinate::ListNodes>(),
    read::<coordinate::GetNode>(),
    lookup::<coordinate::ListDatacenters>(),
    write::<kv::Apply>(),
    read::<kv::Get>(),
    read::<kv::List>(),
    read::<kv::ListKeys>(),
    write::<session::Apply>(),
    write::<session::Renew>(),
    write::<session::TimeLeft>(),
    read::<session::Get>(),
    read::<session::List>(),
    read::<session::NodeSessions>(),
    write::<txn::Apply>(),
    write::<txn::ReadOnly>(),
    read::<failover::List>(),
    write::<internal::EventFire>(),
    read::<internal::NodeInfo>(),
    read::<internal::NodeDump>(),
    read::<internal::ServiceDump>(),
    write::<query::Apply>(),
    read::<query::List>(),
    read::<query::Get>(),
    read::<query::Explain>(),
    (query::EXECUTE, |service, call| Box::pin(query::serve_execute(service, call))),
    (query::EXECUTE_REMOTE, |service, call| Box::pin(query::serve_execute_remote(service, call))),
    write::<OnLeader<operator::GetAutopilot>>(),
    write::<OnLeader<operator::SetAutopilot>>(),
    write::<OnLeader<operator::GetHealth>>(),
    write::<OnLeader<operator::RemovePeerById>>(),
    write::<OnLeader<operator::RemovePeerByAddress>>(),
    write::<OnLeader<operator::TransferLeader>>(),
    write::<OnLeader<operator::GetUpgrade>>(),
    write::<OnLeader<operator::FinalizeUpgrade>>(),
    lookup::<operator::GetUsage>(),
    lookup::<operator::GetReport>(),
    write::<problems::Report>(),
    write::<problems::List>(),
    lookup::<problems::Time>(),
    lookup::<status::Configuration>(),
    lookup::<status::Ping>(),
    lookup::<status::Leader>(),
    lookup::<status::Peers>(),
    lookup::<status::Voters>(),
    lookup::<status::Stats>(),
    // These two methods neither return nor change replicated state, so they do not use `read`,
    // `write` or `lookup`. A heartbeat needs no token, and a keyring operation authorizes its
    // caller itself.
    (HEARTBEAT, |service, call| Box::pin(status::heartbeat(service, call))),
    (KEYRING_OPERATION, |service, call| Box::pin(internal::keyring_operation(service, call))),
];

/// Starts the background tasks for coordinates, sessions, ACLs, autopilot and problems. `node` is
/// this agent's node name, and `lan` its pool, unless it runs without gossip.
pub fn start(api: &Api, node: &NodeName, lan: Option<&Pool>, metrics: &Metrics, tasks: &Tasks) {
    coordinate::start(api, node, lan, metrics, tasks);
    session::start(api, metrics, tasks);
    operator::start(api, metrics, tasks);
    problems::start(api, metrics, tasks);
    api.start_acl_tasks(metrics, tasks);
}

impl Service for RpcService {
    fn call<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, CallResult> {
        let acl_methods = if self.api.access().config.enabled { acl::METHODS } else { &[] };
        let ca_methods = if self.auto_encrypt.is_some() { agent_ca::METHODS } else { &[] };
        let mut entries =
            METHODS.iter().chain(acl_methods).chain(ca_methods).chain(self.extensions);
        match entries.find(|(name, _)| *name == call.method) {
            Some((_, serve)) => serve(self, call),
            // Not in the table: either a read of something that herald never has, or an unsupported
            // method.
            None => Box::pin(async move {
                let response = empty::handle(self, call).await;
                response.unwrap_or_else(|| Err(unsupported::error_for(call.method, METHODS)))
            }),
        }
    }

    fn is_blocking(&self, call: Call<'_>) -> bool {
        call.method == HEARTBEAT
            || decode::<Header<'_>>(call).is_ok_and(|header| header.min_query_index > 0)
    }

    fn snapshot<'a>(
        &'a self,
        call: Call<'a>,
        upload: Upload<'a>,
    ) -> BoxFuture<'a, (Vec<u8>, Archive)> {
        Box::pin(snapshot::serve(self, call, upload))
    }
}

/// The decoders of the agent RPC, for `fuzz/`.
#[cfg(fuzzing)]
pub mod fuzz {
    use super::{acl, catalog, coordinate, health, internal, kv, query, register, session, txn};
    use crate::wire::{Decode as _, Encode as _, decode, encode, response_field};
    use crate::{Read, Write};
    use herald_acl::object::{AuthMethod, Token};
    use herald_msgpack::Writer;

    /// Each function decodes one kind of message and encodes it again. Returns `None` if the
    /// message is rejected.
    pub const CODECS: &[fn(&[u8]) -> Option<Vec<u8>>] = &[
        write_request::<register::Register>,
        write_request::<register::Deregister>,
        write_request::<coordinate::Update>,
        write_request::<kv::Apply>,
        write_request::<session::Apply>,
        write_request::<txn::Apply>,
        write_request::<query::Apply>,
        write_request::<internal::EventFire>,
        write_request::<acl::Set<Token>>,
        write_request::<acl::Set<AuthMethod>>,
        write_request::<acl::Login>,
        read_request::<health::ServiceNodes>,
        read_request::<kv::ListKeys>,
        response::<catalog::ServiceNodes>,
        response::<health::ServiceNodes>,
        response::<kv::List>,
        response::<session::List>,
        response::<query::List>,
    ];

    fn write_request<M: Write>(bytes: &[u8]) -> Option<Vec<u8>> {
        Some(M::new(decode(bytes).ok()?).ok()?.encode_request())
    }

    fn read_request<M: Read>(bytes: &[u8]) -> Option<Vec<u8>> {
        let request = decode(bytes).ok()?;
        M::new(&request).ok().map(|_| encode(&request))
    }

    fn response<M: Read>(bytes: &[u8]) -> Option<Vec<u8>> {
        let rows = Vec::<M::Row<'_>>::read(&mut response_field(bytes, M::FIELD).ok()?).ok()?;
        // A client agent passes the rows on as JSON.
        drop(serde_json::to_vec(&rows));
        let mut out = Vec::new();
        let mut writer = Writer::old_dialect(&mut out);
        writer.map(1);
        rows.write(writer.key(M::FIELD));
        Some(out)
    }
}

#[cfg(test)]
mod tests;
