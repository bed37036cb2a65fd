//! Runs the jobs of `herald exec` on this agent. An event announces each job. The agent stores its
//! replies in the KV store: an acknowledgement, the output in chunks, and the exit code.
//!
//! **Invariant**: a program runs only after its acknowledgement is stored. It is killed as soon as
//! a reply cannot be stored. Storing a reply requires the session of the caller (the `herald exec`
//! process), so the program ends soon after that session does.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout_at;

use herald_acl::{AccessControl, TokenKind};
use herald_client::kv::{Condition, KvClient};
use herald_health::subprocess::{ProcessError, ProcessEvent, Subprocess, shell_command};
use herald_http_client::{HttpClient, RequestError};
use herald_local::events::Events;
use herald_runtime::clock;
use herald_runtime::metrics::{Metrics, metrics};
use herald_runtime::task::Tasks;
use herald_types::NodeName;

use super::{Job, JobLocation, Reply};

/// Maximum concurrent jobs. Further ones are not acknowledged.
const MAX_JOBS: usize = 16;
/// Maximum bytes of a job's output that are stored, since every server holds them in memory.
const MAX_OUTPUT_BYTES: usize = 4 * 1024 * 1024;
/// Buffered output is flushed immediately once it reaches this size.
const CHUNK_BYTES: usize = 64 * 1024;
/// Maximum output chunks per job. A heartbeat is an empty chunk, so this allows for 36 hours of
/// heartbeats at the usual rate.
const MAX_CHUNKS: u32 = 65_536;
/// Maximum delay before output is flushed, and the minimum heartbeat interval.
const FLUSH_DELAY: Duration = Duration::from_millis(200);
/// Maximum heartbeat interval.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The exit code of a program that failed to start.
const NOT_STARTED: i32 = 255;
/// The exit code of a program killed by a signal.
const SIGNALLED: i32 = -1;

// Each row is `field: Type[labels] = "metric name", "help text"`.
metrics! {
    /// Metrics of `herald exec` jobs.
    struct ExecMetrics {
        jobs: Counter[outcome] = "exec_jobs", "Remote execution jobs, by outcome";
    }
}

/// A job was abandoned. Its program, if started, has been killed.
#[derive(Debug, thiserror::Error)]
enum JobError {
    #[error("cannot parse its event or job key: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("its caller is gone")]
    CallerGone,
    #[error("this node has already started it")]
    AlreadyStarted,
    #[error("it did not finish within {MAX_CHUNKS} output chunks")]
    TooManyChunks,
    #[error(transparent)]
    Program(ProcessError),
}

/// Why the program of a job did not start. The caller receives the message as the job's output.
#[derive(Debug, thiserror::Error)]
enum LaunchError {
    #[error("cannot write the script: {0}")]
    Script(#[source] std::io::Error),
    #[error(transparent)]
    Process(#[from] ProcessError),
}

/// The parts of the agent through which jobs are read and answered.
#[derive(Clone, Copy, Debug)]
pub struct Dependencies<'a> {
    /// A client of the agent's own HTTP API.
    pub client: &'a HttpClient,
    /// Provides the agent token, with which `client` sends its requests.
    pub access: &'a Arc<AccessControl>,
}

/// Runs the jobs that `events` announce to `node`, until the tasks stop.
pub fn start(
    node: &NodeName,
    events: &Events,
    dependencies: Dependencies<'_>,
    metrics: &Metrics,
    tasks: &Tasks,
) {
    let worker = Arc::new(Worker {
        node: node.clone(),
        client: dependencies.client.clone(),
        access: Arc::clone(dependencies.access),
        metrics: ExecMetrics::new(metrics),
        permits: Semaphore::new(MAX_JOBS),
    });
    let mut executions = events.executions();
    let job_tasks = tasks.clone();
    tasks.spawn_named("exec", async move {
        loop {
            let worker = Arc::clone(&worker);
            match executions.recv().await {
                Ok(event) => {
                    job_tasks.spawn(async move { worker.handle_event(&event.payload).await });
                }
                Err(RecvError::Lagged(missed)) => {
                    tracing::warn!(missed, "remote commands arrived too fast and were dropped");
                }
                Err(RecvError::Closed) => return,
            }
        }
    });
}

/// What all jobs on this agent share.
struct Worker {
    node: NodeName,
    client: HttpClient,
    access: Arc<AccessControl>,
    metrics: ExecMetrics,
    /// One permit for each job that may run.
    permits: Semaphore,
}

impl Worker {
    /// Returns a client with the current agent token, which may be replaced at any time.
    fn kv(&self) -> KvClient {
        let token = self.access.tokens.get(TokenKind::Agent);
        KvClient::new(self.client.with_token(token.as_deref()), Vec::new())
    }

    /// Runs the job that an event payload names, and logs the outcome.
    async fn handle_event(&self, payload: &[u8]) {
        let Ok(_permit) = self.permits.try_acquire() else {
            tracing::warn!("remote command rejected: {MAX_JOBS} are running, which is the limit");
            self.metrics.jobs.with(["refused"]).inc();
            return;
        };
        let outcome = match self.run(payload).await {
            Ok(code) => {
                tracing::info!(code, "remote command finished");
                "finished"
            }
            Err(error) => {
                tracing::warn!("remote command abandoned: {error}");
                "abandoned"
            }
        };
        self.metrics.jobs.with([outcome]).inc();
    }

    /// Runs the job that an event payload names, and returns its exit code.
    async fn run(&self, payload: &[u8]) -> Result<i32, JobError> {
        let location: JobLocation = serde_json::from_slice(payload)?;
        let Some(entry) = self.kv().get(&location.job_key(), None).await?.content else {
            // The job key is deleted with the caller's session.
            return Err(JobError::CallerGone);
        };
        let job: Job = serde_json::from_slice(&entry.value)?;

        let ack = location.reply_key(self.node.as_str(), Reply::Ack);
        // An event can be delivered twice, but its command must not run twice.
        if self.kv().get(&ack, None).await?.content.is_some() {
            return Err(JobError::AlreadyStarted);
        }
        self.reply(&location, Reply::Ack, &[]).await?;

        let code = match launch(&job) {
            // `_script` keeps the script file in place until the program has exited.
            Ok((program, _script)) => {
                // The interval comes from the caller, so bound it.
                let interval =
                    Duration::from_nanos(job.wait).clamp(FLUSH_DELAY, MAX_HEARTBEAT_INTERVAL);
                self.stream_output(program, &location, interval).await?
            }
            // Report a failure to start as output, so that the caller sees the reason.
            Err(error) => {
                let line = format!("{error}\n");
                self.reply(&location, Reply::Output(0), line.as_bytes()).await?;
                NOT_STARTED
            }
        };
        self.reply(&location, Reply::Exit, code.to_string().as_bytes()).await?;
        Ok(code)
    }

    /// Stores the program's output in chunks, and returns its exit code. If the program prints
    /// nothing for `heartbeat_interval`, an empty chunk is stored as a heartbeat.
    async fn stream_output(
        &self,
        mut program: Subprocess,
        location: &JobLocation,
        heartbeat_interval: Duration,
    ) -> Result<i32, JobError> {
        let mut bytes_left = MAX_OUTPUT_BYTES;
        for number in 0..MAX_CHUNKS {
            let chunk = read_chunk(&mut program, heartbeat_interval, &mut bytes_left).await?;
            // An empty chunk is a heartbeat, which is unnecessary once the program has exited.
            if chunk.exit_code.is_none() || !chunk.bytes.is_empty() {
                self.reply(location, Reply::Output(number), &chunk.bytes).await?;
            }
            if let Some(code) = chunk.exit_code {
                return Ok(code);
            }
        }
        Err(JobError::TooManyChunks)
    }

    /// Stores one reply of this node in the KV store.
    async fn reply(
        &self,
        location: &JobLocation,
        reply: Reply,
        value: &[u8],
    ) -> Result<(), JobError> {
        let key = location.reply_key(self.node.as_str(), reply);
        // Writing with the session's lock fails once the caller's session is gone.
        let lock = Condition::Acquire(&location.session);
        let flags = 0;
        let is_stored = self.kv().put(&key, value, flags, lock).await?;
        if is_stored { Ok(()) } else { Err(JobError::CallerGone) }
    }
}

/// A part of a program's output.
struct Chunk {
    bytes: Vec<u8>,
    /// Set if the program has exited, which makes this the last chunk.
    exit_code: Option<i32>,
}

/// Collects output until the chunk is full or due, or the program exits. A chunk is due
/// `FLUSH_DELAY` after its first output, and at the latest after `heartbeat_interval`. `bytes_left`
/// is how much more output the job may store, and is reduced by what is collected.
async fn read_chunk(
    program: &mut Subprocess,
    heartbeat_interval: Duration,
    bytes_left: &mut usize,
) -> Result<Chunk, JobError> {
    let mut bytes = Vec::new();
    let mut flush_at = clock::now() + heartbeat_interval;
    // Compare the clock with `flush_at` as well, because `timeout_at` never fires while the
    // program always has output ready.
    while bytes.len() < CHUNK_BYTES && clock::now() < flush_at {
        let Ok(event) = timeout_at(flush_at, program.next_event()).await else {
            break;
        };
        match event.map_err(JobError::Program)? {
            ProcessEvent::Exited(status) => {
                let code = status.code().unwrap_or(SIGNALLED);
                return Ok(Chunk { bytes, exit_code: Some(code) });
            }
            // Keep reading past the limit, or the program would block on a full pipe.
            ProcessEvent::Output(_) if *bytes_left == 0 => {}
            ProcessEvent::Output(output) => {
                bytes.extend(output.iter().take(*bytes_left));
                *bytes_left = bytes_left.saturating_sub(output.len());
                if *bytes_left == 0 {
                    let note = format!("\n(output ends at {MAX_OUTPUT_BYTES} bytes)\n");
                    bytes.extend(note.as_bytes());
                }
                flush_at = flush_at.min(clock::now() + FLUSH_DELAY);
            }
        }
    }
    Ok(Chunk { bytes, exit_code: None })
}

/// Starts a job's program. The returned script file, if any, must not be dropped until the program
/// exits.
fn launch(job: &Job) -> Result<(Subprocess, Option<ScriptFile>), LaunchError> {
    let script = match job.script.as_deref().map(ScriptFile::write) {
        Some(Ok(file)) => Some(file),
        Some(Err(error)) => return Err(LaunchError::Script(error)),
        None => None,
    };
    let args = match (&script, &job.args) {
        // Run the file through a shell, so that it also works without a `#!` line. The shell
        // expands `$0` to the argument after the command, which is the file's path.
        (Some(file), _) => [shell_command("\"$0\""), vec![file.0.display().to_string()]].concat(),
        (None, Some(args)) if !args.is_empty() => args.clone(),
        (None, _) => shell_command(&job.command),
    };
    tracing::info!(?args, "starting remote command");
    let restrictions = None;
    let program = Subprocess::spawn(&args, &[], restrictions)?;
    Ok((program, script))
}

/// A temporary file that only the agent's user can read and execute. Removed on drop.
struct ScriptFile(PathBuf);

impl ScriptFile {
    fn write(base64: &str) -> std::io::Result<Self> {
        let content = BASE64.decode(base64.as_bytes()).map_err(std::io::Error::other)?;
        let path = std::env::temp_dir().join(format!("herald-exec-{}", uuid::Uuid::new_v4()));
        let mut file = File::options().write(true).create_new(true).mode(0o700).open(&path)?;
        // Create the guard first, so that the file is removed if the write fails.
        let script = Self(path);
        file.write_all(&content)?;
        Ok(script)
    }
}

impl Drop for ScriptFile {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.0));
    }
}
