//! Starts the agent's gossip pools from its configuration.
//!
//! Servers are in two pools. The WAN pool starts first, since the LAN tags advertise its port.

pub(super) mod keyring_file;

use std::sync::Arc;

use herald_config::{self as config, Config, Gossip, Identity};
use herald_gossip::admission::{self, Admission};
use herald_gossip::keyring::Keyring;
use herald_gossip::membership::Membership;
use herald_gossip::pool::{self, Pool, Scope};
use herald_gossip::serf::{LocalNode, Tags};
use herald_gossip::swim::Name;
use herald_gossip::tags;
use herald_gossip::wire;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store as store;

use self::keyring_file::KeyringFileError;
use super::certificates::tls_mode;
use super::{VERSION, security};

/// Maximum number of incoming TCP streams that a gossip pool serves concurrently.
const MAX_STREAMS: usize = 128;

/// The pools failed to start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum PoolsError {
    /// The keys cannot be used.
    #[error(transparent)]
    Keys(#[from] KeyringFileError),
    /// A pool failed to start, possibly because its port is in use.
    #[error("{pool} pool: {source}")]
    Pool {
        /// `LAN` or `WAN`.
        pool: &'static str,
        /// The cause.
        source: pool::StartError,
    },
}

/// Starts the configured pools. `import_tag` is the value of the gossip tag `import`, which a
/// server has while it offers Consul's state to the cluster (see `takeover`). Does blocking I/O on
/// small files.
///
/// # Errors
/// [`PoolsError`].
pub(super) fn start(
    config: &Config,
    wan_rules: admission::WanAdmission,
    import_tag: Option<String>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Membership, PoolsError> {
    let gossip = &config.gossip;
    // Load both keyrings first, so that a bad file fails before any pool has started.
    let lan_keys = load_keyring("LAN", &gossip.lan, config)?;
    let wan_config_and_keys = match &gossip.wan {
        Some(wan) => Some((wan, load_keyring("WAN", wan, config)?)),
        None => None,
    };
    let has_managed_keys = config.security.member.is_some();
    let start_pool = |pool: &'static str, config, admission: Arc<dyn Admission>| {
        let config = pool::GossipPoolConfig { has_managed_keys, ..config };
        Pool::start(config, admission, metrics, tasks)
            .map_err(|source| PoolsError::Pool { pool, source })
    };

    let mut agent = agent_tags(&config.identity, config.tls.rpc().advertises_tls());
    let wan = match (wan_config_and_keys, agent.wan_tags()) {
        (Some((wan_config, keys)), Some(tags)) => {
            let node = LocalNode {
                name: agent.wan_name().into(),
                address: wan_config.advertise,
                tags: tags::with_acls(tags, config.acl.enabled),
            };
            let config = pool_config(Scope::Wan, gossip, wan_config, node, keys);
            Some(start_pool("WAN", config, Arc::new(wan_rules))?)
        }
        _ => None,
    };
    if let Some(server) = &mut agent.server {
        // Use the bound port, which differs from the configured one if that is 0.
        server.wan_join_port = wan.as_ref().map(|pool| pool.address().port());
    }

    let lan_rules = admission::LanAdmission::new(&agent, gossip.lan.advertise.ip());
    let node = LocalNode {
        name: Name::from(agent.node.as_str()),
        address: gossip.lan.advertise,
        tags: lan_tags(config, &agent, import_tag),
    };
    let config = pool_config(Scope::Lan, gossip, &gossip.lan, node, lan_keys);
    let lan = start_pool("LAN", config, Arc::new(lan_rules))?;
    Ok(Membership { lan, wan })
}

/// Returns all tags of this agent in the LAN pool.
fn lan_tags(config: &Config, agent: &tags::AgentTags, import_tag: Option<String>) -> Tags {
    let mut all = tls_mode(config).add_to(agent.lan_tags());
    // Set this tag from the start, because other servers must see it before they bootstrap a
    // cluster with this server.
    if let Some(position) = import_tag {
        all.insert(tags::IMPORT.to_owned(), position);
    }
    // The tag makes other agents tell their operators that any machine can join. Development mode
    // is open on purpose, so its users need no such notice.
    if config.identity.server && !config.identity.development && security::is_open(config) {
        all.insert(tags::OPEN.to_owned(), "1".to_owned());
    }
    tags::with_acls(all, config.acl.enabled)
}

/// Loads the keys of the pool `name`, and warns if they lack the configured key.
fn load_keyring(
    name: &str,
    pool: &config::Pool,
    config: &Config,
) -> Result<Option<Keyring>, KeyringFileError> {
    let gossip = &config.gossip;
    let keys = keyring_file::open(pool.keyring_file.as_deref(), gossip.encrypt.as_ref())?;
    // In a closed cluster, the file is only a copy.
    if let Some(member) = &config.security.member {
        return Ok(member.grant.keys.keyring());
    }
    if let Some(keyring) = &keys
        && let Some(configured) = &gossip.encrypt
        && !keyring.keys().contains(configured)
    {
        tracing::warn!(
            "the {name} keyring does not contain the key from encrypt; using the keyring as is"
        );
    }
    Ok(keys)
}

/// Returns the gossip tags that describe this agent. The WAN port is left out, because it is known
/// only once the WAN pool has started.
fn agent_tags(identity: &Identity, tls: bool) -> tags::AgentTags {
    let server = || tags::ServerTags {
        port: identity.server_address.port(),
        wan_join_port: None,
        // A server in development mode also bootstraps alone. The tag keeps other clusters from
        // adding this server to their Raft configuration.
        bootstrap: identity.bootstrap || identity.development,
        expect: identity.bootstrap_expect,
        tls,
        // The kinds of Raft log operation are numbered. This is the newest kind that this version
        // can apply.
        max_command_kind: store::LATEST_KIND,
    };
    tags::AgentTags {
        node: identity.node.clone(),
        id: identity.node_id,
        datacenter: identity.datacenter.clone(),
        version: VERSION.to_owned(),
        consul_version: identity.consul_version,
        server: identity.server.then(server),
    }
}

fn pool_config(
    scope: Scope,
    gossip: &Gossip,
    pool: &config::Pool,
    local_node: LocalNode,
    keyring: Option<Keyring>,
) -> pool::GossipPoolConfig {
    pool::GossipPoolConfig {
        scope,
        bind: pool.bind,
        own: local_node,
        swim: pool.swim.clone(),
        serf: pool.serf.clone(),
        wire: wire::WireSettings {
            label: [].into(),
            compress: true,
            verify_incoming: gossip.verify_incoming,
            verify_outgoing: gossip.verify_outgoing,
        },
        keyring,
        keyring_file: pool.keyring_file.clone(),
        has_managed_keys: false,
        snapshot: pool.snapshot.clone(),
        rejoin_after_leave: gossip.rejoin_after_leave,
        allowed_networks: pool.allowed.clone(),
        max_streams: MAX_STREAMS,
    }
}
