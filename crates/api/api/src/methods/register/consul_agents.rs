//! Keeps one rejected entry from stopping the sync of a Consul agent.
//!
//! A Consul agent skips an entry that is refused for lack of permission. At any other error it
//! abandons the whole sync, so its failing checks would never reach the catalog. herald rejects
//! some entries that Consul's servers accept. Towards a Consul agent, it therefore words such a
//! rejection as a lack of permission.
//!
//! Source: observed with Consul 1.8.7.

use herald_acl::AccessDenied;
use herald_gossip::tags;
use herald_rpc::{Call, CallResult};
use herald_types::Member;

use super::Register;
use crate::MethodError;
use crate::method::Write as _;
use crate::rpc::{MethodEntry, RpcService, decode, serve_write};
use crate::wire::NodeRequest;

/// The entry of [`Register`] in the method table.
pub(crate) const REGISTER: MethodEntry =
    (Register::METHOD, |service, call| Box::pin(serve(service, call)));

async fn serve(service: &RpcService, call: Call<'_>) -> CallResult {
    serve_write::<Register>(service, call, move |error| reword(service, call, error)).await
}

/// Turns a lasting rejection of a Consul agent's entry into a lack of permission.
fn reword(service: &RpcService, call: Call<'_>, error: MethodError) -> MethodError {
    if is_lasting(&error) && is_for_a_consul_agent(service, call) {
        let refusal = AccessDenied::Refused(error.to_string());
        return MethodError::Denied(refusal);
    }
    error
}

/// Returns whether the same entry would be rejected again at the next sync.
fn is_lasting(error: &MethodError) -> bool {
    matches!(error, MethodError::Invalid(_)) || error.is_full() || error.is_removed()
}

fn is_for_a_consul_agent(service: &RpcService, call: Call<'_>) -> bool {
    // Only the field `Node` is needed, which a registration shares with this smaller request.
    let Ok(request) = decode::<NodeRequest<'_>>(call) else {
        return false;
    };
    is_consul_agent(&service.membership.lan.members(), &request.node)
}

fn is_consul_agent(members: &[Member], node: &str) -> bool {
    let member = members.iter().find(|member| member.name == node);
    member.is_some_and(|member| !tags::is_herald(&member.tags))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use herald_store::cluster::REMOVED_SUFFIX;
    use herald_types::MemberStatus;

    use super::*;
    use crate::RemoteError;
    use crate::methods::fixture::{Fixture, to_msgpack};
    use crate::wire::RegisterRequest;

    fn member(name: &str, tag: &str, value: &str) -> Member {
        Member {
            name: name.to_owned(),
            address: [10, 0, 0, 1].into(),
            port: 8301,
            tags: BTreeMap::from([(tag.to_owned(), value.to_owned())]).into(),
            status: MemberStatus::Alive,
            versions: [0; 6],
        }
    }

    #[test]
    fn only_rejections_that_would_recur_are_lasting() {
        let removed = RemoteError::Rejected(format!("instance {REMOVED_SUFFIX}"));
        assert!(is_lasting(&MethodError::invalid("bad name")));
        assert!(is_lasting(&RemoteError::Full("no space".to_owned()).into()));
        assert!(is_lasting(&removed.into()));
        assert!(!is_lasting(&MethodError::NoServers));
        assert!(!is_lasting(&RemoteError::Rejected("missing service".to_owned()).into()));
    }

    #[test]
    fn consul_agent_is_a_member_that_does_not_run_herald() {
        let members = [member("new", "impl", "herald/0.2.0"), member("old", "build", "1.8.7")];
        assert!(is_consul_agent(&members, "old"));
        assert!(!is_consul_agent(&members, "new"));
        assert!(!is_consul_agent(&members, "external"));
    }

    #[tokio::test]
    async fn invalid_entry_is_worded_as_a_refusal_only_for_a_consul_agent() {
        let fixture = Fixture::new().await.with_agent("old").await;
        for (node, is_refusal) in [("old", true), ("external", false)] {
            let without_address = RegisterRequest {
                datacenter: "dc1".into(),
                node: node.into(),
                ..RegisterRequest::default()
            };
            let response = fixture.call("Catalog.Register", &to_msgpack(&without_address)).await;
            let text = response.unwrap_err().to_string();
            assert_eq!(text.contains("Permission denied: "), is_refusal, "{text}");
            assert!(text.contains("Must provide address"), "{text}");
        }
    }
}
