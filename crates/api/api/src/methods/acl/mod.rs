//! `ACL.*` methods: tokens, policies, roles, auth methods and binding rules.
//!
//! The five types share the methods in `read` and `write`; `messages` has the method and field
//! names of each type. `login` creates tokens for callers without one, and `dry_run` records the
//! rules that tokens would need under `default_policy = "deny"`. `duties` and `replication` run in
//! the background. `replicas` decides whether to rely on what was replicated.
//!
//! Policies, roles and global tokens belong to the primary datacenter. A server elsewhere forwards
//! writes of these objects to the primary datacenter. It also forwards a read if it has no copy of
//! the object.

mod dry_run;
mod duties;
mod login;
mod messages;
mod read;
pub(crate) mod replicas;
mod replication;
mod write;

use herald_acl::object::{AuthMethod, BindingRule, Policy, Role, Token};
use herald_rpc::{Call, CallResult};

pub use self::dry_run::{ResetFindings, Suggest, Suggestion};
pub use self::login::{Bootstrap, Login, LoginRequest, Logout};
pub use self::messages::{Methods, ObjectRequest, SetRequest, TokenReply};
pub use self::read::{Get, List, ReadBatch};
pub use self::replication::{GetReplicationStatus, ReplicationStatus};
pub use self::write::{CloneToken, Delete, Set};
use crate::rpc::{self, MethodEntry, RpcService, read, write};
use crate::wire::{encode, record, with_header};

/// The methods that a server has while ACLs are enabled. `ReadBatch<_, false>` is a `BatchRead`
/// method, and `ReadBatch<_, true>` a `Resolve` method.
pub(super) const METHODS: &[MethodEntry] = &[
    (Token::READ, |service, call| Box::pin(serve_token_read(service, call))),
    read::<List<Token>>(),
    read::<ReadBatch<Token, false>>(),
    write::<Set<Token>>(),
    write::<CloneToken>(),
    write::<Delete<Token>>(),
    read::<Get<Policy>>(),
    read::<List<Policy>>(),
    read::<ReadBatch<Policy, false>>(),
    read::<ReadBatch<Policy, true>>(),
    write::<Set<Policy>>(),
    write::<Delete<Policy>>(),
    read::<Get<Role>>(),
    read::<List<Role>>(),
    read::<ReadBatch<Role, false>>(),
    read::<ReadBatch<Role, true>>(),
    write::<Set<Role>>(),
    write::<Delete<Role>>(),
    read::<Get<AuthMethod>>(),
    read::<List<AuthMethod>>(),
    write::<Set<AuthMethod>>(),
    write::<Delete<AuthMethod>>(),
    read::<Get<BindingRule>>(),
    read::<List<BindingRule>>(),
    write::<Set<BindingRule>>(),
    write::<Delete<BindingRule>>(),
    write::<Bootstrap>(),
    write::<Login>(),
    write::<Logout>(),
    write::<GetReplicationStatus>(),
    write::<dry_run::Report>(),
    write::<Suggest>(),
    write::<ResetFindings>(),
];

record! {
    /// The datacenter that has the token of a [`TokenReply`].
    Source {
        "SourceDatacenter" datacenter: String,
    }
}

/// Serves `ACL.TokenRead`, whose reply also names the datacenter that has the token. Agents accept a
/// local token only from their own datacenter.
async fn serve_token_read(service: &RpcService, call: Call<'_>) -> CallResult {
    // Use the handler from the table entry that an ordinary read would have.
    let (_, serve_read) = read::<Get<Token>>();
    let reply = serve_read(service, call).await?;

    let api = &service.api;
    let request: ObjectRequest = rpc::decode(call)?;
    let is_here = api.server()?.reader.peek(|state| Get::<Token>::is_in(&request, &state.acl));
    let datacenter = match api.access().remote_primary() {
        Some(primary) if !is_here => primary.to_string(),
        _ => api.datacenter().to_string(),
    };

    let with_source = with_header(&reply.parts().concat(), &Source { datacenter });
    Ok(with_source.unwrap_or_else(|_| encode(&())).into())
}
