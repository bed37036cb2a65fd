//! The audit log: one line of JSON for each attempt to change something.
//!
//! An agent records the HTTP requests that it receives, and a server also records the writes that it
//! executes. Neither bodies nor query strings are recorded, since they may hold secrets.

use std::net::IpAddr;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use serde::Serialize;
use tokio::sync::mpsc;

use herald_runtime::clock::{self, Utc};
use herald_runtime::log::{FileConfig, FileError, LogFile};
use herald_runtime::metrics::Metrics;
use herald_runtime::task::{Tasks, named, spawn_blocking};
use herald_types::excerpt::truncate_utf8;

/// Maximum number of lines that wait for the disk.
const MAX_QUEUED_LINES: usize = 1_024;
/// How long a request waits for space in the queue before its line is dropped.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of each text in a line, in bytes.
const MAX_TEXT_BYTES: usize = 1_024;

/// One attempt to change something.
#[derive(Debug, Default, Serialize)]
pub struct AuditEvent<'a> {
    /// The accessor ID of the caller's token; `None` if the token is unknown or ACLs are disabled.
    pub accessor: Option<&'a str>,
    /// The caller's address; `None` is the agent itself.
    pub client: Option<IpAddr>,
    /// An HTTP method, or an RPC method such as `KVS.Apply`.
    pub operation: &'a str,
    /// The path of an HTTP request, or the verb or object of a write.
    pub subject: &'a str,
    /// The permissions that a write needs, which name what it changes.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub permissions: &'a [String],
    /// The status code of an HTTP response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Why a write failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<&'a str>,
}

/// A handle to the audit log.
#[derive(Debug)]
pub struct AuditLog {
    lines: mpsc::Sender<Vec<u8>>,
    dropped: Counter,
}

impl AuditLog {
    /// Creates the log's first file, and starts the task that writes it.
    pub(crate) fn start(
        config: FileConfig,
        metrics: &Metrics,
        tasks: &Tasks,
    ) -> Result<Self, FileError> {
        let mut file = LogFile::create(config)?;
        let help = "Audit log lines that were dropped because the disk was too slow";
        let dropped = metrics.register("audit_dropped", help, Counter::default());
        let (lines, mut queue) = mpsc::channel::<Vec<u8>>(MAX_QUEUED_LINES);
        let stopping = tasks.stopping();
        tasks.spawn_draining(named("audit-log", async move {
            loop {
                let mut batch = Vec::new();
                tokio::select! {
                    // Poll the queue first, so that queued lines are written even while the agent
                    // stops.
                    biased;
                    1.. = queue.recv_many(&mut batch, MAX_QUEUED_LINES) => {}
                    () = stopping.cancelled() => return,
                }
                // The file moves to the blocking thread, which returns it for the next batch.
                let write = move || {
                    write_lines(&mut file, &batch);
                    file
                };
                let Ok(returned) = spawn_blocking(write).await else {
                    return;
                };
                file = returned;
            }
        }));
        Ok(Self { lines, dropped })
    }

    /// Records an event. Waits up to a second if the disk is behind.
    pub async fn record(&self, event: AuditEvent<'_>) {
        let line = encode_line(&event);
        if self.lines.send_timeout(line, QUEUE_TIMEOUT).await.is_err() {
            self.dropped.inc();
        }
    }
}

/// Appends `lines` to the log, and reports each one that cannot be written. This blocks.
fn write_lines(file: &mut LogFile, lines: &[Vec<u8>]) {
    for line in lines {
        if let Err(FileError { path, source }) = file.write(line) {
            tracing::error!("cannot write the audit log {}: {source}", path.display());
        }
    }
}

/// Encodes the line of an event. Refused attempts are recorded too, so every text that the caller
/// chooses is truncated.
fn encode_line(event: &AuditEvent<'_>) -> Vec<u8> {
    #[derive(Serialize)]
    struct Line<'a> {
        time: String,
        #[serde(flatten)]
        event: AuditEvent<'a>,
    }

    let permissions: Vec<String> = event
        .permissions
        .iter()
        .map(|permission| truncate_utf8(permission, MAX_TEXT_BYTES).to_owned())
        .collect();
    let event = AuditEvent {
        operation: truncate_utf8(event.operation, MAX_TEXT_BYTES),
        subject: truncate_utf8(event.subject, MAX_TEXT_BYTES),
        permissions: &permissions,
        error: event.error.map(|error| truncate_utf8(error, MAX_TEXT_BYTES)),
        ..*event
    };

    let time = Utc::new(clock::since_epoch()).to_string();
    let mut line = serde_json::to_vec(&Line { time, event }).unwrap_or_default();
    line.push(b'\n');
    line
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::Directory;

    #[test]
    fn every_text_of_a_line_is_truncated() {
        let long = "x".repeat(2 * MAX_TEXT_BYTES);
        let encoded = encode_line(&AuditEvent {
            operation: &long,
            subject: &long,
            permissions: std::slice::from_ref(&long),
            error: Some(long.as_str()),
            ..AuditEvent::default()
        });

        let line: serde_json::Value = serde_json::from_slice(&encoded).unwrap();
        for field in ["/operation", "/subject", "/permissions/0", "/error"] {
            let text = line.pointer(field).and_then(serde_json::Value::as_str);
            assert_eq!(text.map(str::len), Some(MAX_TEXT_BYTES), "{field}");
        }
    }

    #[tokio::test]
    async fn queued_events_reach_the_file_while_the_agent_stops() {
        let directory = Directory::create();
        let config = FileConfig { path: directory.0.join("audit.json"), ..FileConfig::default() };
        let tasks = Tasks::new();
        let log = AuditLog::start(config, &Metrics::new(), &tasks).unwrap();
        for subject in ["/v1/kv/a", "/v1/kv/b"] {
            log.record(AuditEvent { operation: "PUT", subject, ..AuditEvent::default() }).await;
        }
        assert!(tasks.stop(Duration::from_secs(30)).await);

        let file = directory.0.read_dir().unwrap().next().unwrap().unwrap();
        let text = std::fs::read_to_string(file.path()).unwrap();
        let subject = |line| serde_json::from_str::<Value>(line).unwrap()["subject"].clone();
        assert_eq!(text.lines().map(subject).collect::<Vec<_>>(), ["/v1/kv/a", "/v1/kv/b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn event_is_dropped_and_counted_after_a_second_without_space() {
        let (lines, _queue) = mpsc::channel(1);
        let log = AuditLog { lines, dropped: Counter::default() };
        log.record(AuditEvent::default()).await;
        assert_eq!(log.dropped.get(), 0);

        let start = clock::now();
        log.record(AuditEvent::default()).await;
        assert_eq!(log.dropped.get(), 1);
        assert_eq!((clock::now() - start).as_secs(), 1);
    }

    #[test]
    fn line_has_a_time_and_omits_what_does_not_apply() {
        let event = AuditEvent { operation: "PUT", status: Some(403), ..AuditEvent::default() };
        let mut line: Value = serde_json::from_slice(&encode_line(&event)).unwrap();
        let time = line.as_object_mut().unwrap().remove("time").unwrap();
        assert!(Utc::parse(time.as_str().unwrap()).is_some());
        let expected = json!({
            "accessor": null, "client": null, "operation": "PUT", "subject": "", "status": 403,
        });
        assert_eq!(line, expected);
    }
}
