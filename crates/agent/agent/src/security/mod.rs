//! Who may join the cluster. `enrolment` gets and issues certificates, and `rotation` spreads new
//! join secrets. `agent_ca` is for Consul's `auto_encrypt` protocol.
//! This file tells operators whether the cluster is open, and how to join a closed one.

pub(super) mod agent_ca;
pub(super) mod enrolment;
mod rotation;

use std::path::Path;

use herald_config::Config;
use herald_gossip::tags;
use herald_pki::{Role, Store};
use herald_types::{Member, MemberStatus};

/// What the log, `members`, `status` and `/v1/agent/self` say about an open cluster.
pub const OPEN_NOTICE: &str = "This cluster is open: any machine that reaches it can join or change it. \
    `herald agent -server -secure` starts a closed one; for a running cluster, see docs/closed-cluster.md.";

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
    let denies_by_default =
        config.acl.enabled && config.acl.default_policy == herald_acl::DefaultPolicy::Deny;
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

/// Returns the commands with which other agents join a closed cluster at `host`. The text names the
/// files of the secrets, but contains no secret.
pub fn join_instructions(store: &Store, host: &str) -> String {
    let client_file = store.secret_file(Role::Client);
    let server_file = store.secret_file(Role::Server);
    let client = client_file.display();
    let server = server_file.display();
    format!(
        "To add an agent to this closed cluster, copy the file after the @ to its machine, and run one of:\n\n    \
         herald agent -join {host} -secret @{client} -data-dir DIR\n    \
         herald agent -join {host} -secret @{server} -data-dir DIR -server\n\n"
    )
}
