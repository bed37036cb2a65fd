//! Test fixtures: Kubernetes objects, and an HTTP server in memory that gives prepared replies.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use herald_http_client::HttpClient;
use herald_runtime::task::Tasks;

use crate::catalog::Catalog;
use crate::objects::{Key, PREFIX, Service, Slice};

/// The `X-Consul-Index` of every reply.
pub(crate) const INDEX: u64 = 7;

/// Returns the key of the object `name` in the namespace `shop`.
pub(crate) fn key(name: &str) -> Key {
    Key::new("shop", name)
}

/// Returns a Service in `shop` with the ports `http` (80) and `admin` (81).
pub(crate) fn service(name: &str, annotations: &[(&str, &str)]) -> Service {
    let annotations: BTreeMap<_, _> =
        annotations.iter().map(|(key, value)| (format!("{PREFIX}{key}"), *value)).collect();
    let ports = json!([{"name": "http", "port": 80}, {"name": "admin", "port": 81}]);
    let service = json!({
        "metadata": {"namespace": "shop", "name": name, "annotations": annotations},
        "spec": {"type": "ClusterIP", "selector": {"app": name}, "ports": ports},
    });
    serde_json::from_value(service).unwrap()
}

/// Returns a slice of the Service `owner`, whose endpoints are ready and serve `http` at 8080.
pub(crate) fn slice(owner: &str, addresses: &[&str]) -> Slice {
    let endpoints: Vec<_> = addresses.iter().map(|ip| json!({"addresses": [ip]})).collect();
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": owner}},
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": endpoints,
    });
    serde_json::from_value(slice).unwrap()
}

/// A prepared response of the [`FakeServer`].
#[derive(Clone)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) body: String,
}

impl Reply {
    pub(crate) fn ok(body: &Value) -> Self {
        Self { status: 200, body: body.to_string() }
    }

    /// Returns the reply to a transaction whose operation `index` has failed.
    pub(crate) fn failed_operation(index: usize, reason: &str) -> Self {
        let body = json!({"Errors": [{"OpIndex": index, "What": reason}]});
        Self { status: 409, body: body.to_string() }
    }
}

/// A request that the [`FakeServer`] has received.
#[derive(Clone)]
pub(crate) struct Received {
    /// The path, including the query string.
    pub(crate) path: String,
    pub(crate) authorization: Option<String>,
    /// The JSON body, or `null` if the request has none.
    pub(crate) body: Value,
}

pub(crate) struct FakeServer {
    pub(crate) client: HttpClient,
    received: Arc<Mutex<Vec<Received>>>,
    _tasks: Tasks,
}

impl FakeServer {
    /// Starts a server that gives `replies` in order, and then `{}` to every request.
    pub(crate) fn start(replies: Vec<Reply>) -> Self {
        let (sender, mut pipes) = mpsc::channel(1);
        let received = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&received);
        let tasks = Tasks::new();
        tasks.spawn(async move {
            let mut replies = replies.into_iter();
            while let Some(pipe) = pipes.recv().await {
                let reply = replies.next().unwrap_or_else(|| Reply::ok(&json!({})));
                serve(pipe, reply, Arc::clone(&log)).await;
            }
        });
        let client = HttpClient::in_process(sender, Duration::from_secs(20));
        Self { client, received, _tasks: tasks }
    }

    pub(crate) fn received(&self) -> Vec<Received> {
        self.received.lock().clone()
    }

    /// Returns the catalog of the node `k8s` at this server.
    pub(crate) fn catalog(&self) -> Catalog {
        Catalog {
            client: self.client.clone(),
            node: "k8s".to_owned(),
            lock: "lock".to_owned(),
            session: "s1".to_owned(),
        }
    }
}

async fn serve(pipe: DuplexStream, reply: Reply, log: Arc<Mutex<Vec<Received>>>) {
    let service = service_fn(move |request| respond(request, reply.clone(), Arc::clone(&log)));
    let connection =
        http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(pipe), service);
    // A client may hang up before it has read everything.
    drop(connection.await);
}

async fn respond(
    request: Request<Incoming>,
    reply: Reply,
    log: Arc<Mutex<Vec<Received>>>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let bytes = body.collect().await.unwrap().to_bytes();
    let authorization = head.headers.get("authorization");
    log.lock().push(Received {
        path: head.uri.to_string(),
        authorization: authorization.map(|value| value.to_str().unwrap().to_owned()),
        body: serde_json::from_slice(&bytes).unwrap_or_default(),
    });

    let response = Response::builder().status(reply.status).header("x-consul-index", INDEX);
    Ok(response.body(Full::new(Bytes::from(reply.body))).unwrap())
}
