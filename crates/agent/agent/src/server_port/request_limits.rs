//! Applies `limits.request_limits` to the calls on the server port. If the cluster was recovered
//! from `peers.json` without this server, the server rejects all calls.
//!
//! **Invariant**: the limits never reject the traffic that keeps a cluster together. Raft does not
//! pass through here, and status calls and all calls of other servers are exempt.

use std::net::IpAddr;
use std::sync::Arc;

use herald_gossip::pool::Pool;
use herald_presence::ROSTER;
use herald_raft::Raft;
use herald_rpc::{
    Archive, BoxFuture, Call, CallResult, MessageStream, PRESENCE, RATE_LIMIT_EXCEEDED, SUBSCRIBE,
    Service, ServiceError, Upload,
};
use herald_runtime::rate_limit::{RequestKind, RequestLimiter, RequestPort};
use herald_types::MemberStatus;

use super::Subscriptions;
use crate::readiness::Readiness;

/// The endings of the names of Consul's methods that write, as in `KVS.Apply` or `ACL.TokenSet`.
const WRITE_VERBS: [&str; 17] = [
    "Apply",
    "Bootstrap",
    "BootstrapTokens",
    "Clone",
    "Delete",
    "Deregister",
    "EventFire",
    "KeyringOperation",
    "Login",
    "Logout",
    "Register",
    "Renew",
    "Report",
    "Reset",
    "Set",
    "Sign",
    "Update",
];

/// The error of a server that a recovery has left out. The prefix `No cluster leader` makes agents
/// try another server.
const LEFT_OUT: &str = "No cluster leader: the cluster was recovered without this server";

/// An RPC service behind the rate limits.
pub(crate) struct LimitedService<S> {
    pub(crate) service: S,
    pub(crate) limiter: Arc<RequestLimiter>,
    pub(crate) raft: Raft,
    pub(crate) wan: Option<Pool>,
    /// Is notified of each agent that connects, so that a new server can join unknown agents.
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) presence: Arc<herald_presence::Server>,
}

impl<S> LimitedService<S> {
    /// Returns whether `ip` is the address of a server. A server forwards the calls of many
    /// clients, and has already applied its own limits to each.
    fn is_server(&self, ip: IpAddr) -> bool {
        let is_ip = |other: IpAddr| other.to_canonical() == ip.to_canonical();
        // In this datacenter, Raft decides, because any member can claim in gossip to be a server.
        let in_raft =
            self.raft.status().servers.iter().any(|server| is_ip(server.peer.address.ip()));
        let in_wan = |wan: &Pool| {
            let members = wan.members();
            let mut present = members.iter().filter(|member| member.status != MemberStatus::Left);
            present.any(|member| is_ip(member.address))
        };
        in_raft || self.wan.as_ref().is_some_and(in_wan)
    }
}

impl<S: Service> Service for LimitedService<S> {
    fn call<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, CallResult> {
        // herald agents avoid a server that is left out, because of its gossip tag. Consul agents
        // do not know that tag, so reject their calls.
        if self.raft.is_left_out() {
            let error = ServiceError::Method(LEFT_OUT.to_owned());
            return Box::pin(std::future::ready(Err(error)));
        }
        let is_server = || self.is_server(call.peer);
        if self.limiter.is_enabled()
            && let Some(kind) = classify(call.method)
            && let Err(exceeded) = self.limiter.check(call.peer, RequestPort::Rpc, kind, is_server)
        {
            let error = ServiceError::Method(format!("{RATE_LIMIT_EXCEEDED}: {exceeded}"));
            return Box::pin(std::future::ready(Err(error)));
        }
        match call.method {
            SUBSCRIBE => Box::pin(self.subscriptions.accept(call)),
            PRESENCE => Box::pin(self.presence.accept(call)),
            ROSTER => Box::pin(self.presence.serve_roster(call)),
            _ => self.service.call(call),
        }
    }

    fn subscription<'a>(&'a self, call: Call<'a>, stream: MessageStream<'a>) -> BoxFuture<'a, ()> {
        let may_read = move || {
            let is_server = || self.is_server(call.peer);
            self.limiter.check(call.peer, RequestPort::Rpc, RequestKind::Read, is_server).is_ok()
        };
        match call.method {
            PRESENCE => Box::pin(self.presence.serve(call, stream)),
            _ => Box::pin(self.subscriptions.serve(call, stream, may_read)),
        }
    }

    fn is_blocking(&self, call: Call<'_>) -> bool {
        matches!(call.method, SUBSCRIBE | PRESENCE) || self.service.is_blocking(call)
    }

    fn agent_connected(&self, address: IpAddr) -> BoxFuture<'_, ()> {
        Box::pin(self.readiness.meet(address))
    }

    fn snapshot<'a>(
        &'a self,
        call: Call<'a>,
        upload: Upload<'a>,
    ) -> BoxFuture<'a, (Vec<u8>, Archive)> {
        self.service.snapshot(call, upload)
    }
}

/// Returns which rate limit applies to `method`, or `None` if the method is exempt.
fn classify(method: &str) -> Option<RequestKind> {
    // Status calls are exempt. Agents use them to decide whether a server is alive and whether
    // their DNS answers are current. Servers use them to bootstrap.
    if method.starts_with("Status.") {
        None
    } else if WRITE_VERBS.iter().any(|verb| method.ends_with(verb)) {
        Some(RequestKind::Write)
    } else {
        Some(RequestKind::Read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_are_classified_by_their_verb() {
        let reads = "Txn.Read KVS.ListKeys Health.ServiceNodes PreparedQuery.Execute \
                     Session.TimeLeft ACL.TokenRead No.Such";
        let writes = "Txn.Apply KVS.Apply Catalog.Register Catalog.Deregister Session.Renew \
                      Coordinate.Update Internal.EventFire ACL.TokenSet ACL.Login";
        for (methods, kind) in [
            ("Status.Ping Status.Heartbeat Status.Subscribe Status.Leader", None),
            (reads, Some(RequestKind::Read)),
            (writes, Some(RequestKind::Write)),
        ] {
            for method in methods.split(' ') {
                assert_eq!(classify(method), kind, "{method}");
            }
        }
    }
}
