//! Serves the API to other components of this agent over in-memory connections.
//!
//! This lets watches and `exec` share code with the CLI, and work regardless of where or whether
//! HTTP listens. There is no connection limit, because each watch or job uses only one connection.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tower::ServiceExt as _;

use herald_http_client::HttpClient;
use herald_runtime::log::in_span;
use herald_runtime::task::Tasks;

use super::span::{log_response, request_span};

/// Maximum number of connections queued for serving. Further callers wait, up to their timeout.
const BACKLOG: usize = 32;
/// Timeout for one request, on top of a blocking query's wait time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves `router` until the tasks stop, and returns a client for it.
pub(crate) fn serve(router: Router, tasks: &Tasks) -> HttpClient {
    // To connect, the client creates an in-memory pipe and sends one end through this channel.
    let (pipes, mut incoming) = mpsc::channel(BACKLOG);
    let connection_tasks = tasks.clone();
    tasks.spawn(async move {
        while let Some(pipe) = incoming.recv().await {
            let router = router.clone();
            let service = service_fn(move |request| handle_request(router.clone(), request));
            let served = http1::Builder::new().serve_connection(TokioIo::new(pipe), service);
            // An error needs no handling here, because the client sees it too.
            connection_tasks.spawn(async { drop(served.await) });
        }
    });
    HttpClient::in_process(pipes, REQUEST_TIMEOUT)
}

async fn handle_request(
    router: Router,
    request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    let span = request_span(&request, "in-process");
    let responding = async move {
        let Ok(response) = router.oneshot(request).await;
        response
    };
    Ok(in_span(span, responding, log_response).await)
}
