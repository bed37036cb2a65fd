//! `herald sync`: keeps the catalog equal to another system.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::net::TcpListener;

use herald_agent::logging::{self, LogGate};
use herald_config::Log;
use herald_http_client::{HttpAddress, HttpClient, Target};
use herald_kubernetes::{ApiServer, Replica};
use herald_runtime::listen::Endpoint;
use herald_tls::{TlsClient, TlsSettings};

use super::connection::ConnectionFlags;
use super::interrupt::InterruptListener;
use super::{Command, block_on, commands, print};

pub(super) const COMMANDS: [Command; 1] = commands! {
    "kubernetes" => kubernetes(KubernetesOptions): "Registers the Services of a Kubernetes cluster",
};

/// The timeout of one request to Kubernetes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Registers the Services of a Kubernetes cluster that have the annotation `consul.hashicorp.com/service-sync:
/// "true"`, and follows their endpoints until interrupted. Of several replicas, one syncs and the others stand
/// by. The defaults are those for a pod.
#[derive(Debug, clap::Parser)]
struct KubernetesOptions {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Name of the cluster. Its instances are on the node `k8s-sync-NAME`, so no two clusters may have the same.
    #[arg(long, value_name = "name")]
    cluster: String,
    /// Sync all Services, except those in `kube-system` and those whose annotation is "false".
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    all: bool,
    /// URL of the API server. Default: from `KUBERNETES_SERVICE_HOST` and `KUBERNETES_SERVICE_PORT`.
    #[arg(long, value_name = "url")]
    api: Option<HttpAddress>,
    /// File with the bearer token for the API server.
    #[arg(
        long,
        value_name = "path",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount/token"
    )]
    api_token_file: PathBuf,
    /// File with the CA of the API server.
    #[arg(
        long,
        value_name = "path",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
    )]
    api_ca_file: PathBuf,
    /// Address on which to serve Prometheus metrics, such as `0.0.0.0:9102`.
    #[arg(long, value_name = "address")]
    metrics_addr: Option<SocketAddr>,
    /// Remove the cluster's node with all its instances, and exit. Stop the replicas first.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    purge: bool,
}

fn kubernetes(options: &KubernetesOptions) -> Result<()> {
    let is_valid = |ch: char| ch.is_ascii_alphanumeric() || ch == '-';
    ensure!(
        !options.cluster.is_empty() && options.cluster.chars().all(is_valid),
        "-cluster must consist of letters, digits and dashes"
    );

    let replica = Replica::new(options.connection.client()?, &options.cluster)?;
    if options.purge {
        block_on(replica.purge())?.context("Error removing the cluster's node")?;
        print(&format!("Removed the instances of the cluster {}.\n", options.cluster));
        return Ok(());
    }

    let api = options.api_server()?;
    let gate = LogGate::default();
    logging::install(&Log::default(), &gate)?;
    // The gate holds back log lines until an agent has printed its banner. This command has none.
    gate.open();
    block_on(run_replica(&replica, &api, options))?
}

/// Runs `replica` until the command is interrupted. Fails if the metrics cannot be served.
async fn run_replica(
    replica: &Replica,
    api: &ApiServer,
    options: &KubernetesOptions,
) -> Result<()> {
    let mut interruption = InterruptListener::listen()?;
    let result = tokio::select! {
        never = replica.run(api, options.all) => match never {},
        failed = serve_metrics(replica, options.metrics_addr) => failed.map(drop),
        () = interruption.wait() => Ok(()),
    };
    // Give up the replicas' lock, so that a replica on standby takes over at once.
    replica.release().await;
    result
}

/// Serves the replica's metrics on `address`, if there is one. Returns only if it cannot listen.
async fn serve_metrics(replica: &Replica, address: Option<SocketAddr>) -> Result<Infallible> {
    let Some(address) = address else {
        return std::future::pending().await;
    };
    let listener = Endpoint::new(address)
        .listen()
        .and_then(TcpListener::from_std)
        .with_context(|| format!("Cannot listen on {address}"))?;
    Ok(replica.serve_metrics(listener).await)
}

/// Returns the API server's address from the variables that Kubernetes sets in every pod.
fn api_address_in_pod() -> Option<HttpAddress> {
    let host = std::env::var("KUBERNETES_SERVICE_HOST").ok()?;
    let port = std::env::var("KUBERNETES_SERVICE_PORT").ok()?.parse().ok()?;
    Some(HttpAddress::Secure(Target::new(&host, port)))
}

impl KubernetesOptions {
    fn api_server(&self) -> Result<ApiServer> {
        let address =
            self.api.clone().or_else(api_address_in_pod).context(
                "This is not a pod, so -api, -api-token-file and -api-ca-file are required",
            )?;
        // Use TLS even for an `http://` address: the token must not cross the network in the clear.
        let mut client = HttpClient::new(address.with_tls(), None, TIMEOUT);
        client.tls = Some(TlsClient::new(&TlsSettings {
            ca_file: Some(self.api_ca_file.clone()),
            ..TlsSettings::default()
        })?);

        // The token is read later, but a wrong path should fail the command at its start.
        std::fs::metadata(&self.api_token_file)
            .with_context(|| format!("Cannot read {}", self.api_token_file.display()))?;
        Ok(ApiServer { client, token_file: self.api_token_file.clone() })
    }
}
