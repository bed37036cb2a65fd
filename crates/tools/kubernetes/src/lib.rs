//! Syncs the Services of a Kubernetes cluster into the catalog, for `herald sync kubernetes`.
//!
//! Each replica is one process of the sync. It keeps a copy of the `cluster`, and competes with the
//! others for a lock. In the replica that holds the lock, the `writer` turns each Service into
//! instances (`annotations`, `mapping`), and sends the difference to the `catalog`.
//!
//! # Invariants
//!
//! - The sync owns one node of the catalog, which is named after the cluster, and touches no other.
//! - Each write checks the lock, so a replica that has lost it changes nothing.
//! - While Kubernetes or herald is unreachable, nothing is removed.

mod annotations;
mod catalog;
mod cluster;
#[cfg(test)]
mod fixture;
mod mapping;
mod objects;
mod writer;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use herald_client::kv::{BlockingQuery, Condition, KvClient};
use herald_client::session::{SessionClient, SessionLoss};
use herald_http_client::{HttpClient, RequestError};
use herald_runtime::clock;
use herald_runtime::metrics::Metrics;
use herald_runtime::retry::FailureLog;
use herald_types::{NameError, NodeName};

use self::catalog::{Catalog, WriteError};
pub use self::cluster::ApiServer;
use self::cluster::Cluster;
use self::writer::Writer;

/// The TTL of the lock's session. If the holder of the lock is killed, another replica takes over
/// after at most twice this time.
const TTL: Duration = Duration::from_secs(10);
/// How long a replica that cannot read Kubernetes keeps the lock.
const MAX_OUTAGE: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long one scrape of the metrics may take.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a replica has stopped syncing, or competing for the lock.
#[derive(Debug, thiserror::Error)]
enum LeadError {
    /// The session cannot be created, or the lock cannot be acquired.
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Session(#[from] SessionLoss),
    /// A write has found that the lock is lost.
    #[error(transparent)]
    Write(WriteError),
    #[error("Kubernetes cannot be read")]
    Outage,
}

/// One replica of the sync of one cluster.
#[derive(Debug)]
pub struct Replica {
    herald: HttpClient,
    node: NodeName,
    /// The KV key of the lock.
    lock: String,
    cluster: Arc<Cluster>,
    /// Whether this replica has the lock.
    is_active: Arc<AtomicBool>,
    /// The ID of the session with which this replica holds the lock or waits for it.
    session: Mutex<Option<String>>,
}

impl Replica {
    /// Creates a replica for the cluster `name`.
    ///
    /// # Errors
    /// `name` cannot be part of a node's name.
    pub fn new(herald: HttpClient, name: &str) -> Result<Self, NameError> {
        let node: NodeName = format!("k8s-sync-{name}").parse()?;
        // Node names ignore case, so their locks must too.
        let lock = format!("herald/sync/{}", node.as_str().to_ascii_lowercase());
        Ok(Self {
            herald,
            node,
            lock,
            cluster: Arc::default(),
            is_active: Arc::default(),
            session: Mutex::default(),
        })
    }

    /// Syncs whenever this replica has the lock. With `sync_all`, Services need no annotation. Errors are logged
    /// and retried.
    pub async fn run(&self, api: &ApiServer, sync_all: bool) -> Infallible {
        // A standby follows the cluster too, so that it is ready and its metrics reveal problems.
        tokio::select! {
            never = self.cluster.follow(api) => never,
            never = self.lead_repeatedly(sync_all) => never,
        }
    }

    /// Gives up the lock, so that another replica takes over at once.
    pub async fn release(&self) {
        let session = self.session.lock().clone();
        if let Some(session) = session {
            // If this fails, the session expires.
            drop(timeout(TTL / 2, self.sessions().destroy(&session)).await);
        }
        *self.session.lock() = None;
    }

    /// Removes the cluster's node with all its instances.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn purge(&self) -> Result<(), RequestError> {
        let body = json!({"Node": self.node.as_str()});
        self.herald.put("/v1/catalog/deregister", &body).await?;
        Ok(())
    }

    /// Serves the metrics in Prometheus's format, at any path.
    pub async fn serve_metrics(&self, listener: TcpListener) -> Infallible {
        let metrics = self.register_metrics();
        let respond = |_| std::future::ready(Ok::<_, Infallible>(metrics_response(&metrics)));
        // Scrapes are rare, so they are served one at a time. The client retries a failed one.
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let connection = hyper::server::conn::http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service_fn(respond));
            drop(timeout(SCRAPE_TIMEOUT, connection).await);
        }
    }

    fn register_metrics(&self) -> Metrics {
        let metrics = Metrics::new();

        let started = clock::now();
        let cluster = Arc::clone(&self.cluster);
        let help = "Time since the oldest of the lists of Services, slices and nodes, which are repeated every five minutes";
        metrics.register_gauge_fn("sync_list_age_seconds", help, move || {
            let listed_at = cluster.objects.lock().oldest_list().unwrap_or(started);
            listed_at.elapsed().as_secs_f64()
        });

        let is_active = Arc::clone(&self.is_active);
        metrics.register_gauge_fn("sync_active", "1 if this replica has the lock", move || {
            is_active.load(Ordering::Relaxed).into()
        });
        metrics
    }

    fn sessions(&self) -> SessionClient {
        SessionClient::new(self.herald.clone(), Vec::new())
    }

    /// Competes for the lock again after each failure.
    async fn lead_repeatedly(&self, sync_all: bool) -> Infallible {
        let mut failure_log = FailureLog::default();
        loop {
            let Err(error) = Box::pin(self.lead(sync_all)).await;
            let was_active = self.is_active.swap(false, Ordering::Relaxed);
            // The replica has been syncing, so this is a new failure. Log it even if it has the
            // same cause as the last one.
            if was_active {
                failure_log.reset();
            }
            failure_log.failed_with(&error, || tracing::warn!("not syncing, will retry: {error}"));

            self.release().await;
            // The delay does not grow, because it would hold up a takeover.
            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits for the lock, and syncs until it is lost or Kubernetes cannot be read.
    async fn lead(&self, sync_all: bool) -> Result<Infallible, LeadError> {
        // A replica that cannot read Kubernetes must leave the lock to one that can.
        self.cluster.wait_until_complete().await;

        // Each write checks the lock, so the session needs neither a lock-delay, which would hold
        // up the next holder, nor a tie to an agent's health checks.
        let body = json!({
            "Name": self.node.as_str(),
            "TTL": format!("{}s", TTL.as_secs()),
            "LockDelay": "1ms",
            "NodeChecks": [],
        });
        let sessions = self.sessions();
        let session = sessions.create_from(&body, TTL).await?;
        *self.session.lock() = Some(session.id.clone());

        tokio::select! {
            ended = self.acquire_and_sync(&session.id, sync_all) => ended,
            () = self.cluster.wait_until_incomplete_for(MAX_OUTAGE) => Err(LeadError::Outage),
            lost = sessions.keep_alive(&session) => lost.map_err(LeadError::Session),
        }
    }

    /// Acquires the lock with `session`, and syncs until a write finds that the lock is lost.
    async fn acquire_and_sync(
        &self,
        session: &str,
        sync_all: bool,
    ) -> Result<Infallible, LeadError> {
        self.acquire(session).await?;
        // This replica's copy may have gone stale unnoticed, so list everything again before
        // writing.
        self.cluster.refresh();
        self.is_active.store(true, Ordering::Relaxed);
        tracing::info!("syncing to the node {}", self.node);

        let catalog = Catalog {
            client: self.herald.clone(),
            node: self.node.to_string(),
            lock: self.lock.clone(),
            session: session.to_owned(),
        };
        loop {
            // After a write with an unknown outcome, a new writer starts by reading the catalog,
            // which shows whether the write was applied.
            match Writer::new(&catalog, &self.cluster, sync_all).run().await {
                error @ WriteError::LockLost(_) => return Err(LeadError::Write(error)),
                error => tracing::warn!("cannot write to the catalog, will retry: {error}"),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until `session` has the lock.
    async fn acquire(&self, session: &str) -> Result<(), RequestError> {
        let kv = KvClient::new(self.herald.clone(), Vec::new());
        // Only the first read does not block.
        let mut blocking = None;
        loop {
            let read = kv.get(&self.lock, blocking).await?;
            let is_free = read.content.is_none_or(|entry| entry.session.is_none());
            if is_free {
                let flags = 0;
                let is_acquired =
                    kv.put(&self.lock, b"", flags, Condition::Acquire(session)).await?;
                if is_acquired {
                    return Ok(());
                }
            }

            // Log only after the first read.
            if blocking.is_none() {
                tracing::info!("another replica is syncing, so this one stands by");
            }
            blocking = Some(BlockingQuery { index: read.index, wait: RETRY_DELAY });
        }
    }
}

fn metrics_response(metrics: &Metrics) -> hyper::Response<Full<Bytes>> {
    let mut response = hyper::Response::new(metrics.to_prometheus().into());
    response.headers_mut().insert(
        hyper::header::CONTENT_TYPE,
        hyper::header::HeaderValue::from_static("text/plain; version=0.0.4"),
    );
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{FakeServer, Reply};

    #[tokio::test]
    async fn names_that_differ_in_case_share_a_lock() {
        let server = FakeServer::start(Vec::new());
        let replica = Replica::new(server.client.clone(), "Prod").unwrap();
        assert_eq!(replica.lock, "herald/sync/k8s-sync-prod");
    }

    #[tokio::test]
    async fn purge_removes_the_node_of_its_cluster() {
        let server = FakeServer::start(Vec::new());
        Replica::new(server.client.clone(), "prod").unwrap().purge().await.unwrap();
        let request = server.received().remove(0);
        assert_eq!(request.path, "/v1/catalog/deregister");
        assert_eq!(request.body, json!({"Node": "k8s-sync-prod"}));
    }

    #[tokio::test]
    async fn release_destroys_the_session_once() {
        let server = FakeServer::start(vec![Reply::ok(&json!(true))]);
        let replica = Replica::new(server.client.clone(), "prod").unwrap();
        *replica.session.lock() = Some("s1".to_owned());

        replica.release().await;
        replica.release().await;

        let paths: Vec<_> = server.received().into_iter().map(|request| request.path).collect();
        assert_eq!(paths, ["/v1/session/destroy/s1"]);
    }
}
