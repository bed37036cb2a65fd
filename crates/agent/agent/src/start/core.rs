//! The first stage: opens a server's storage, and starts gossip, the shared state and DNS.

use std::sync::Arc;
use std::time::Duration;

use herald_api::{Api, methods};
use herald_config::Config;
use herald_dns as dns;
use herald_gossip::admission::WanAdmission;
use herald_presence::Presence;
use herald_raft::Raft;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_store::Reader;
use herald_trust::Installer;

use super::seeds;
use crate::dns_setup::ActiveDnsSettings;
use crate::leave::ExitSignal;
use crate::peers::Peers;
use crate::readiness::Readiness;
use crate::security::{self, enrolment, renewal};
use crate::{Layers, StartError, access, client, pools, state};

/// The components on which all later stages build.
pub(super) struct Core<'a> {
    pub(super) config: &'a Config,
    pub(super) metrics: &'a Metrics,
    pub(super) layers: &'a Layers,
    pub(super) peers: Peers,
    /// Decides which servers may be members of the WAN pool.
    pub(super) wan_rules: WanAdmission,
    /// Whether agents can join without a secret.
    pub(super) is_open: bool,
    /// `None` outside a closed cluster.
    pub(super) installer: Option<Installer>,
    pub(super) exit: ExitSignal,
    pub(super) api: Api,
    pub(super) reader: Reader,
    /// `None` on a client agent.
    pub(super) raft: Option<Raft>,
    /// Whether a server's state is complete. `None` on a client agent.
    pub(super) readiness: Option<Arc<Readiness>>,
    /// The staleness of the state that DNS serves.
    pub(super) freshness: Arc<dns::Freshness>,
    /// If a client agent has restored saved names, how long their token stays valid.
    pub(super) restored_names_ttl: Option<Duration>,
    /// `None` if DNS is disabled.
    pub(super) dns: Option<dns::Handle>,
    /// `None` if DNS is disabled.
    pub(super) explainer: Option<dns::Explainer>,
}

impl<'a> Core<'a> {
    /// Starts the components. If this server offers Consul's state for import, `import_tag` says
    /// where Consul's log ends (see `takeover`). Also returns the settings of DNS, which only
    /// reloads need.
    pub(super) async fn start(
        config: &'a Config,
        import_tag: Option<String>,
        metrics: &'a Metrics,
        layers: &'a Layers,
    ) -> Result<(Self, Option<ActiveDnsSettings>), StartError> {
        let server = state::open_server(config, metrics, layers).await?;
        // The WAN pool gets a clone that shares these rules. The stage `node` adds a rule that
        // needs Raft, once Raft is running.
        let wan_rules = WanAdmission::new(config.identity.datacenter.clone());
        let peers =
            start_peers(config, wan_rules.clone(), import_tag, metrics, &layers.back).await?;

        let exit = ExitSignal::default();
        if let Peers::Servers(presence) = &peers {
            seeds::start(config, presence, &exit, &layers.middle);
        }
        enrolment::start(config, &peers, &layers.middle);
        let is_open = security::report_open(config);
        access::warn_about_mismatch(config, &peers, &layers.middle);

        let opened = Box::pin(state::open(config, server, &peers, metrics, layers)).await?;
        let installer = renewal::start(config, &peers, opened.raft.clone(), &layers.middle);
        // Start the API's background tasks, which handle network coordinates and sessions.
        methods::start(&opened.api, &config.identity.node, peers.lan(), metrics, &layers.middle);
        client::wait_for_rejoin(&peers, &opened.api).await;

        let core = Self {
            config,
            metrics,
            layers,
            peers,
            wan_rules,
            is_open,
            installer,
            exit,
            api: opened.api,
            reader: opened.reader,
            raft: opened.raft,
            readiness: opened.readiness,
            freshness: opened.freshness,
            restored_names_ttl: opened.restored_names_ttl,
            dns: opened.dns.as_ref().map(|handles| handles.handle.clone()),
            explainer: opened.dns.as_ref().map(|handles| handles.explainer.clone()),
        };
        Ok((core, opened.dns.map(|handles| handles.settings)))
    }
}

/// Starts the gossip pools, if any.
async fn start_peers(
    config: &Config,
    wan_rules: WanAdmission,
    import_tag: Option<String>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Result<Peers, StartError> {
    let config = config.clone();
    let metrics = metrics.clone();
    let tasks = tasks.clone();
    let start = move || {
        let peers = match Presence::new(&config.local.node, &config.identity.datacenter) {
            Some(presence) => Peers::Servers(Arc::new(presence)),
            None => Peers::Gossip(pools::start(&config, wan_rules, import_tag, &metrics, &tasks)?),
        };
        Ok(peers)
    };
    // This does blocking file I/O.
    spawn_blocking(start).await?
}
