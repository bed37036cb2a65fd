//! Who may join the cluster. `setup` gets a machine into a closed cluster, and `renewal` keeps it
//! there. `enrolment` and `agent_ca` are for `auto_encrypt`. This file tells operators whether the
//! cluster is open.

pub(super) mod agent_ca;
pub(super) mod enrolment;
pub(super) mod renewal;
pub mod setup;

use std::path::Path;

use herald_config::Config;
use herald_gossip::tags;
use herald_types::{Member, MemberStatus};

/// What the log, `members`, `status` and `/v1/agent/self` say about an open cluster.
pub const OPEN_NOTICE: &str = "This cluster is open: any machine that reaches it can join or change it. \
    `herald init -server` creates a closed one; for a running cluster, see docs/closed-cluster.md.";

/// Returns whether this agent's own settings leave the cluster open, so that a machine without a
/// secret or certificate can join it or change it.
pub(super) fn is_open(config: &Config) -> bool {
    let gossip = &config.gossip;
    let has_key =
        gossip.encrypt.is_some() || gossip.lan.keyring_file.as_deref().is_some_and(Path::exists);
    let is_gossip_closed = !config.identity.has_gossip
        || (has_key && gossip.verify_incoming && gossip.verify_outgoing);

    let tls = config.tls.rpc();
    // Unless ACLs deny by default, `auto_encrypt.allow_tls` gives a certificate to every caller.
    let denies_by_default = config.acl.denies_by_default();
    let admits_every_caller = !tls.verify_incoming || (tls.accepts_delegated && !denies_by_default);
    let is_port_open = config.identity.server && admits_every_caller;

    // Without `verify_server_hostname`, an agent with any certificate can impersonate a server.
    !is_gossip_closed || !tls.verify_server_hostname || is_port_open
}

/// Returns [`is_open`], and logs a notice if the cluster is open outside development mode.
pub(super) fn report_open(config: &Config) -> bool {
    let is_open = is_open(config);
    if is_open && !config.identity.development {
        tracing::info!("{OPEN_NOTICE}");
        if config.acl.enabled && config.identity.server {
            tracing::warn!(
                "ACLs do not protect an open cluster: a machine that joins as a server receives \
                 every token; see docs/closed-cluster.md"
            );
        }
    }
    is_open
}

/// Returns whether an alive server among `members` reports that it is open.
pub(super) fn has_open_server(members: &[Member]) -> bool {
    members
        .iter()
        .any(|member| member.status == MemberStatus::Alive && member.tags.contains_key(tags::OPEN))
}
