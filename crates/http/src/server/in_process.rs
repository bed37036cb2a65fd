//! Serves the API to other parts of this agent, over connections in memory.
//!
//! Watches and `exec` so share their code with the command line, and work wherever HTTP listens, or if it
//! does not. The callers bound their connections: one for each watch or job.

use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::sync::mpsc;

use herald_base::task::Tasks;
use herald_client::http::HttpClient;

/// Connections that may wait to be served; further callers wait within their limit.
const BACKLOG: usize = 32;
/// Longest time for one request, beyond the wait of a long poll.
const LIMIT: Duration = Duration::from_secs(60);

/// Serves `router` until the tasks stop, and gives the client.
pub(crate) fn serve(router: Router, tasks: &Tasks) -> HttpClient {
    let (pipes, mut arrivals) = mpsc::channel(BACKLOG);
    let connections = tasks.clone();
    tasks.spawn(async move {
        while let Some(pipe) = arrivals.recv().await {
            let service = TowerToHyperService::new(router.clone());
            let served = http1::Builder::new().serve_connection(TokioIo::new(pipe), service);
            // The client learns of every failure itself.
            connections.spawn(async { drop(served.await) });
        }
    });
    HttpClient::in_process(pipes, LIMIT)
}
