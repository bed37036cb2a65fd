//! The background tasks of access control.

use std::time::Duration;

use tokio::time::sleep;

use herald_acl::object::{Object as _, Token, missing_builtins};
use herald_runtime::metrics::Metrics;
use herald_runtime::retry::FailureLog;
use herald_runtime::task::Tasks;
use herald_store::acl::{Acl, Kind, Mode, Operation};
use herald_store::cluster::Cluster;
use herald_types::{Consistency, RequestContext};

use super::replicas::{self, ReplicaMetrics};
use super::{dry_run, replication};
use crate::authorize::Initialized;
use crate::server::Server;
use crate::{Api, MethodError};

/// Delay before retrying a failed initialization.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How often the leader deletes expired tokens. They stop working at their expiry time regardless.
const REAP_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of tokens that one command deletes.
const MAX_DELETIONS: usize = 256;

impl Api {
    /// Starts the background tasks of access control, if ACLs are enabled.
    pub fn start_acl_tasks(&self, metrics: &Metrics, tasks: &Tasks) {
        start(self, metrics, tasks);
    }
}

fn start(api: &Api, metrics: &Metrics, tasks: &Tasks) {
    let config = &api.access().config;
    if api.access().is_dry_run() {
        tasks.spawn_named("acl-dry-run", dry_run::report_findings(api.clone()));
    }

    let Ok(server) = api.server().cloned() else {
        return;
    };
    let replica_metrics = ReplicaMetrics::new(metrics);
    if !config.enabled {
        return;
    }
    if let Some(primary) = api.access().remote_primary() {
        server.replicas().mark_outdated();
        let monitoring = replicas::monitor(server.clone(), primary.clone(), replica_metrics);
        tasks.spawn_named("acl-replicas", monitoring);
    }

    let api = api.clone();
    tasks.spawn_named("acl-leader", async move {
        let mut restores = server.reader.watch(&Cluster::restore_scope().into());
        loop {
            // Start over after each restore of a snapshot. The restored state may lack the built-in
            // objects, and its copies of the primary datacenter's objects may be outdated.
            tokio::select! {
                () = run(&api, &server) => return,
                () = restores.changed() => {}
            }
        }
    });
}

/// Initializes the ACL tables, then runs the leader's tasks until Raft stops.
async fn run(api: &Api, server: &Server) {
    // Every server initializes the tables, since the leader may not have ACLs enabled yet.
    let mut failure_log = FailureLog::default();
    while let Err(error) = initialize(server).await {
        if matches!(error, MethodError::UnknownKind(_)) {
            failure_log.failed(|| {
                tracing::warn!("ACLs cannot be used until all servers are upgraded: {error}");
            });
        }
        sleep(RETRY_DELAY).await;
    }
    failure_log.succeeded(|| tracing::info!("ACLs can be used now"));
    // Wake the authorizations that wait for the built-in objects. After a restore, the flag is
    // already set.
    _ = server.unreplicated_state::<Initialized>().0.set(());

    let mut status = server.raft.subscribe_status();
    while status.wait_for(|status| status.is_leader()).await.is_ok() {
        let leader_tasks =
            async { tokio::join!(reap_expired_tokens(server), replication::run(api, server)) };
        tokio::select! {
            _ = leader_tasks => {}
            _ = status.wait_for(|status| !status.is_leader()) => {}
        }
    }
}

/// Stores the built-in objects and the configured management token, unless they exist.
async fn initialize(server: &Server) -> Result<(), MethodError> {
    server.ensure_consistency(Consistency::Default).await?;
    let access = &server.config.access;
    let state = server.reader.state();
    let mut operations = missing_builtins(&state.acl);

    // A secondary datacenter gets its management tokens by replication.
    if access.remote_primary().is_none()
        && let Some(secret) = &access.config.initial_management
        && access.resolve(&state.acl, Some(secret)).is_err()
    {
        let mut token = Token::management("Initial Management Token");
        token.secret = secret.to_string();
        // `Bootstrap(None)` records that a management token exists, so that the bootstrap method
        // creates no other.
        operations.extend([Operation::Bootstrap(None), token.seal(Mode::IfMissing)]);
    }

    if !operations.is_empty() {
        server.commit(&RequestContext::default(), operations).await?;
    }
    Ok(())
}

/// Deletes expired tokens. Never returns.
async fn reap_expired_tokens(server: &Server) {
    loop {
        let deletions = server.reader.peek(|state| deletions_of_expired_tokens(&state.acl));
        if !deletions.is_empty() {
            let result = server.commit(&RequestContext::default(), deletions).await;
            // More tokens may have expired. After a failure, the next round finds the same ones.
            if result.is_ok() {
                continue;
            }
        }
        sleep(REAP_INTERVAL).await;
    }
}

/// Returns the operations that delete up to [`MAX_DELETIONS`] expired tokens.
fn deletions_of_expired_tokens(acl: &Acl) -> Vec<Operation> {
    acl.all(Kind::Token)
        .map(|row| &row.value.content)
        .filter(|token| Token::has_expired(token))
        .take(MAX_DELETIONS)
        .map(|token| Operation::Delete(Kind::Token, token.id.clone()))
        .collect()
}
