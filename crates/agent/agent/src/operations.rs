//! Starts what an agent does for its operators: scheduled snapshots, the disk reserve, the diagnosis
//! and the activity chart.

use std::sync::{Arc, OnceLock};

use tokio::sync::{Mutex, watch};

use herald_api::Api;
use herald_config::Config;
use herald_dns as dns;
use herald_gossip::pool::Pool;
use herald_operator::activity::{Activity, Counts};
use herald_operator::doctor::Doctor;
use herald_operator::{backups, data_dir};
use herald_raft::Raft;
use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::task::Tasks;
use herald_store::{Reader, State};

/// The handles that reloads and the HTTP API need.
pub(super) struct Operations {
    pub(super) backups: watch::Sender<backups::Config>,
    pub(super) doctor: Arc<Doctor>,
    pub(super) activity: Arc<Activity>,
}

pub(super) fn start(
    config: &Config,
    (api, reader, raft): (&Api, &Reader, Option<&Raft>),
    (lan, dns): (&Pool, Option<dns::Handle>),
    metrics: &Metrics,
    tasks: &Tasks,
) -> Operations {
    let backups = watch::Sender::new(config.backups.clone());
    let raft_directory = raft.and(config.raft.directory.clone());
    if let Some(raft) = raft {
        let node = config.identity.node.to_string();
        backups::start(backups.subscribe(), node, api.clone(), metrics, tasks);
        let server = (api.clone(), reader.clone(), raft.clone());
        data_dir::start(config.disk, raft_directory.clone(), server, metrics, tasks);
    }
    let (history, started) = (raft.map(|_| reader.clone()), clock::timestamp());
    let first_change = OnceLock::new();
    // The entries of the history are numbered consecutively. A server also receives those from before its
    // start, which must not count.
    let count_changes = move |state: &State| {
        let mut recent = state.history.newest_first().take_while(|it| it.time >= started);
        let newest = recent.next()?.id;
        let first = *first_change.get_or_init(|| recent.last().map_or(newest, |it| it.id));
        Some((newest + 1).saturating_sub(first))
    };
    let totals = move || Counts {
        queries: dns.as_ref().map_or(0, |it| it.totals().received),
        changes: history.as_ref().map(|it| count_changes(&it.state()).unwrap_or(0)),
    };
    let doctor = Doctor {
        api: api.clone(),
        lan: lan.clone(),
        raft_directory,
        certificates: config.certificates.clone(),
        running: Mutex::default(),
    };
    Operations { backups, doctor: Arc::new(doctor), activity: Activity::start(totals, tasks) }
}
