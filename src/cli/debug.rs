//! `herald debug`: writes an archive for a bug report.
//!
//! **Invariant**: the archive holds only the agent's log and the responses of the endpoints in
//! `ONCE` and `REPEATED`. None of these has a token, a key, a stored value or the definition of a
//! check.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;

use herald_http_client::{HttpClient, Method};
use herald_runtime::{clock, private_file};
use herald_store::archive::Builder;

use super::connection::ConnectionFlags;
use super::flags::parse_duration;
use super::interrupt::InterruptListener;
use super::{block_on, print};

/// The files that are captured once, with their endpoints.
const ONCE: [(&str, &str); 6] = [
    ("agent.json", "/v1/agent/self"),
    ("host.json", "/v1/agent/host"),
    ("members.json", "/v1/agent/members"),
    ("raft.json", "/v1/operator/raft/configuration?stale"),
    ("diagnosis.json", "/v1/agent/diagnosis"),
    ("activity.json", "/v1/agent/activity"),
];
/// The files that are captured at every interval.
const REPEATED: [(&str, &str); 2] = [
    ("metrics.txt", "/v1/agent/metrics?format=prometheus"),
    ("servers.json", "/v1/operator/summary"),
];
/// The size at which the capture of the log ends: 64 MiB.
const MAX_LOG_BYTES: usize = 64 * 1024 * 1024;

/// One file of the archive.
struct CapturedFile {
    name: String,
    content: Vec<u8>,
}

/// Records an agent's configuration, host, members, metrics and debug log, and the health of the
/// servers, in an archive for a bug report. The archive has no tokens, keys or stored values, but it does
/// have the names and addresses of nodes and services. An interrupt ends the recording early. With ACLs,
/// the command needs `agent:read`, `operator:read` and `node:read`.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// How long to record. Default 30s.
    #[arg(long, value_name = "time", default_value = "30s", value_parser = parse_duration)]
    duration: Duration,
    /// Time between two captures of the metrics; at least 1s. Default 10s.
    #[arg(long, value_name = "time", default_value = "10s", value_parser = parse_duration)]
    interval: Duration,
    /// Path of the archive, without `.tar.gz`. Default: `herald-debug-TIME`.
    #[arg(long, value_name = "path", value_hint = clap::ValueHint::FilePath)]
    output: Option<String>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    if options.interval < Duration::from_secs(1) {
        bail!("Capture validation failed: interval must be at least 1s");
    }
    let name = format!("herald-debug-{}", clock::since_epoch().as_secs());
    let path = PathBuf::from(format!("{}.tar.gz", options.output.as_ref().unwrap_or(&name)));
    if path.exists() {
        bail!("Capture validation failed: {} exists already", path.display());
    }

    let client = options.connection.client()?;
    // Fail now if the agent cannot be queried. During the recording, errors only go to the archive.
    block_on(client.get::<Value>("/v1/agent/self"))?.context("Error querying agent")?;

    // Record only once the file has been created, so that a bad path does not waste a recording.
    private_file::replace_with(&path, |archive, _| {
        eprintln!("Recording for {:?}", options.duration);
        let mut builder = Builder::new(archive);
        let files = block_on(capture(&client, options))??;
        for file in files {
            builder.add(&format!("{name}/{}", file.name), &file.content)?;
        }
        builder.finish()
    })
    .with_context(|| format!("Error writing {}", path.display()))?;
    print(&format!("Saved debug archive: {}\n", path.display()));
    Ok(())
}

/// Records until `-duration` has passed or the command is interrupted, and returns the files.
async fn capture(client: &HttpClient, options: &Options) -> std::io::Result<Vec<CapturedFile>> {
    let mut interruption = InterruptListener::listen()?;
    let mut files = Vec::new();
    let mut log = Vec::new();
    tokio::select! {
        () = sample_endpoints(client, options, &mut files) => {}
        () = record_log(client, &mut log) => {}
        () = interruption.wait() => {}
    }
    files.push(CapturedFile { name: "herald.log".to_owned(), content: log });
    Ok(files)
}

/// Adds the responses of `ONCE` to `files`, and those of `REPEATED` at every interval. Returns once
/// `-duration` has passed.
async fn sample_endpoints(client: &HttpClient, options: &Options, files: &mut Vec<CapturedFile>) {
    for (name, path) in ONCE {
        let content = fetch(client, path).await;
        files.push(CapturedFile { name: name.to_owned(), content });
    }

    let mut elapsed = Duration::ZERO;
    loop {
        for (name, path) in REPEATED {
            let content = fetch(client, path).await;
            files.push(CapturedFile { name: format!("{}ms/{name}", elapsed.as_millis()), content });
        }
        let remaining = options.duration.saturating_sub(elapsed);
        if remaining.is_zero() {
            return;
        }
        let pause = remaining.min(options.interval);
        tokio::time::sleep(pause).await;
        elapsed += pause;
    }
}

/// Appends the agent's debug log to `log`. Never returns, so that the other captures go on if the
/// log ends early.
async fn record_log(client: &HttpClient, log: &mut Vec<u8>) {
    let streamed = client.stream("/v1/agent/monitor?loglevel=debug", |bytes| {
        log.extend_from_slice(bytes);
        if log.len() < MAX_LOG_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    if let Err(error) = streamed.await {
        eprintln!("The log was not recorded to the end: {error}");
    }
    std::future::pending::<()>().await;
}

/// Returns the body of a response, whatever its status, or the text of the error.
async fn fetch(client: &HttpClient, path: &str) -> Vec<u8> {
    match client.send(Method::GET, path, Vec::new().into()).await {
        Ok(response) => response.body.into(),
        Err(error) => error.to_string().into(),
    }
}
