//! Keeps one rejected entry from stopping the sync of a Consul agent.
//!
//! A Consul agent skips an entry that is refused for lack of permission. At any other error it abandons the
//! whole sync, so its failing checks would never reach the catalog. herald rejects entries that Consul's servers
//! accept, so it words those rejections as refusals.
//!
//! Source: observed with Consul 1.8.7.

use herald_acl::AccessDenied;
use herald_gossip::tags;
use herald_rpc::{Call, CallResult};
use herald_types::Member;

use super::Register;
use crate::MethodError;
use crate::method::Write as _;
use crate::rpc::{MethodEntry, RpcService, decode};
use crate::wire::{NodeRequest, encode};

/// The entry of [`Register`] in the method table.
pub(crate) const REGISTER: MethodEntry =
    (Register::METHOD, |service, call| Box::pin(serve(service, call)));

async fn serve(service: &RpcService, call: Call<'_>) -> CallResult {
    let request = decode(call)?;
    let context = service.context(call)?;
    let result = match Register::new(request) {
        Ok(method) => service.api.write(&context, method).await,
        Err(error) => Err(error),
    };
    let Err(error) = result else {
        return Ok(encode(&()).into());
    };
    if is_lasting(&error) && is_for_a_consul_agent(service, call) {
        let refusal = AccessDenied::Refused(error.to_string());
        return Err(MethodError::Denied(refusal).into());
    }
    Err(error.into())
}

/// Returns whether the same entry would be rejected again at the next sync.
fn is_lasting(error: &MethodError) -> bool {
    matches!(error, MethodError::Invalid(_)) || error.is_full() || error.is_removed()
}

fn is_for_a_consul_agent(service: &RpcService, call: Call<'_>) -> bool {
    let Ok(request) = decode::<NodeRequest<'_>>(call) else {
        return false;
    };
    is_consul_agent(&service.membership.lan.members(), &request.node)
}

fn is_consul_agent(members: &[Member], node: &str) -> bool {
    let member = members.iter().find(|member| member.name == node);
    member.is_some_and(|member| !tags::is_herald(&member.tags))
}
