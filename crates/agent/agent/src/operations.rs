//! Starts what an agent does for its operators: scheduled snapshots, the disk reserve, the
//! diagnosis and the activity chart.

use std::sync::{Arc, OnceLock};

use tokio::sync::{Mutex, watch};

use herald_api::Api;
use herald_config::Config;
use herald_dns as dns;
use herald_gossip::pool::Pool;
use herald_operator::activity::{Activity, Counts};
use herald_operator::doctor::{Doctor, Setup};
use herald_operator::{backups, data_dir};
use herald_raft::Raft;
use herald_runtime::activation::notify;
use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::Reader;
use herald_types::Timestamp;

/// The running components that the operations act on or observe.
pub(super) struct Components<'a> {
    pub(super) api: &'a Api,
    pub(super) reader: &'a Reader,
    /// `None` on a client agent.
    pub(super) raft: Option<&'a Raft>,
    /// `None` without gossip.
    pub(super) lan: Option<&'a Pool>,
    /// `None` if DNS is disabled.
    pub(super) dns: Option<dns::Handle>,
}

/// The handles that reloads and the HTTP API need.
pub(super) struct Operations {
    pub(super) backups: watch::Sender<backups::Config>,
    pub(super) doctor: Arc<Doctor>,
    pub(super) activity: Arc<Activity>,
}

/// Starts the operations. Snapshots and the disk reserve are only for servers.
pub(super) fn start(
    config: &Config,
    components: Components<'_>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> Operations {
    let Components { api, reader, raft, lan, dns } = components;
    let backups = watch::Sender::new(config.backups.clone());
    let raft_directory = if raft.is_some() { config.raft.directory.clone() } else { None };
    if let Some(raft) = raft {
        let node = config.identity.node.to_string();
        let has_ca = config.security.member.as_ref().is_some_and(|member| member.is_home_server());
        let source = backups::Source { node, api: api.clone(), reader: reader.clone(), has_ca };
        backups::start(backups.subscribe(), source, metrics, tasks);
        let server =
            data_dir::Dependencies { api: api.clone(), reader: reader.clone(), raft: raft.clone() };
        data_dir::start(config.disk, raft_directory.clone(), server, metrics, tasks);
    } else if let Some(directory) = config.identity.data_dir.clone() {
        data_dir::start_on_client(directory, api.problems().clone(), tasks);
    }

    // Only a server has the history of changes that the activity chart counts.
    let changes = raft.is_some().then(|| ChangeCounter::new(reader.clone()));
    let totals = move || {
        let udp = dns.as_ref().map(dns::Handle::totals).unwrap_or_default();
        Counts {
            queries: udp.received,
            errors: udp.errors + udp.shed,
            changes: changes.as_ref().map(ChangeCounter::count),
        }
    };

    let doctor = Doctor {
        api: api.clone(),
        lan: lan.cloned(),
        raft_directory,
        certificates: config.certificates.clone(),
        setup: setup(config),
        scraped_at: parking_lot::Mutex::default(),
        running: Mutex::default(),
    };
    Operations { backups, doctor: Arc::new(doctor), activity: Activity::start(totals, tasks) }
}

fn setup(config: &Config) -> Setup {
    let remembers_servers = config.security.member.is_some() && config.identity.has_gossip;
    Setup {
        denies_by_default: config.acl.denies_by_default(),
        http_addresses: config.http.listen.clone(),
        retry_join: (!remembers_servers).then(|| config.gossip.lan.join.retry.clone()),
        has_watchdog: notify::watchdog_timeout().is_some(),
        pushes_metrics: config.statsd.address.is_some()
            || config.statsd.dogstatsd_address.is_some(),
    }
}

/// Counts the entries that are added to the history while this server runs.
struct ChangeCounter {
    reader: Reader,
    /// When counting began. A server also loads or receives older entries, which must not count.
    started: Timestamp,
    /// The ID of the first entry that counts. It is unset until there is such an entry.
    first_id: OnceLock<u64>,
}

impl ChangeCounter {
    fn new(reader: Reader) -> Self {
        Self { reader, started: clock::timestamp(), first_id: OnceLock::new() }
    }

    /// Returns the number of entries that have been added since `started`.
    fn count(&self) -> u64 {
        let state = self.reader.state();
        let mut recent =
            state.history.newest_first().take_while(|entry| entry.time >= self.started);
        let Some(newest) = recent.next() else {
            return 0;
        };
        let first_id = *self.first_id.get_or_init(|| recent.last().unwrap_or(newest).id);
        // The entries are numbered consecutively.
        (newest.id + 1).saturating_sub(first_id)
    }
}
