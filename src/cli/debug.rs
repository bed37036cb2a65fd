//! `herald debug`: writes an archive for a bug report.
//!
//! **Invariant**: the archive holds only what the endpoints in `ONCE` and `REPEATED` and the log return.
//! None of them has a token, a key, a stored value or the definition of a check.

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
/// The size at which the capture of the log ends.
const MAX_LOG_BYTES: usize = 64 << 20;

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
    block_on(client.get::<Value>("/v1/agent/self"))?.context("Error querying agent")?;
    // The file is created first, so that a bad path does not waste a recording.
    let written = private_file::replace_with(&path, |file, _| {
        eprintln!("Recording for {:?}", options.duration);
        let mut builder = Builder::new(file);
        for (file_name, content) in block_on(capture(&client, options))?? {
            builder.add(&format!("{name}/{file_name}"), &content)?;
        }
        builder.finish()
    });
    written.with_context(|| format!("Error writing {}", path.display()))?;
    print(&format!("Saved debug archive: {}\n", path.display()));
    Ok(())
}

/// Returns the names and contents of the archive's files.
async fn capture(
    client: &HttpClient,
    options: &Options,
) -> std::io::Result<Vec<(String, Vec<u8>)>> {
    let (mut files, mut log, mut interruption) =
        (Vec::new(), Vec::new(), InterruptListener::listen()?);
    let sample = async {
        for (name, path) in ONCE {
            files.push((name.to_owned(), fetch(client, path).await));
        }
        let mut elapsed = Duration::ZERO;
        loop {
            for (name, path) in REPEATED {
                files
                    .push((format!("{}ms/{name}", elapsed.as_millis()), fetch(client, path).await));
            }
            let Some(rest) = options.duration.checked_sub(elapsed).filter(|it| !it.is_zero())
            else {
                break;
            };
            tokio::time::sleep(rest.min(options.interval)).await;
            elapsed += rest.min(options.interval);
        }
    };
    let record_log = async {
        let streamed = client.stream("/v1/agent/monitor?loglevel=debug", |bytes| {
            log.extend_from_slice(bytes);
            if log.len() < MAX_LOG_BYTES {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        if let Err(error) = streamed.await {
            eprintln!("The log was not recorded to the end: {error}");
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = sample => {}
        () = record_log => {}
        () = interruption.wait() => {}
    }
    files.push(("herald.log".to_owned(), log));
    Ok(files)
}

/// Returns the body of a response, whatever its status. An error is worth reporting too.
async fn fetch(client: &HttpClient, path: &str) -> Vec<u8> {
    match client.send(Method::GET, path, Vec::new().into()).await {
        Ok(response) => response.body.into(),
        Err(error) => error.to_string().into(),
    }
}
