//! Runs the jobs that events announce to this agent, and writes their output to the KV store.
//!
//! **Invariant**: a program runs only after its acknowledgement is stored. It is killed as soon as
//! a reply cannot be stored, so it does not long outlive its caller.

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

use herald_base::clock;
use herald_base::metrics::{Metrics, figures};
use herald_base::task::Tasks;
use herald_client::http::{HttpClient, RequestError};
use herald_client::kv::{Condition, KvClient};
use herald_health::subprocess::{Program, Step, shell};
use herald_local::events::Events;
use herald_types::NodeName;

use super::{Address, Job, Reply};

/// Maximum concurrent jobs. Further ones are not acknowledged.
const JOBS_MAX: usize = 16;
/// Maximum bytes of a job's output that are stored, since every server holds them in memory.
const OUTPUT_OCTETS_MAX: usize = 4 * 1024 * 1024;
/// Buffered output is flushed immediately once it reaches this size.
const PART_OCTETS: usize = 64 * 1024;
/// Maximum chunks per job: 36 hours of heartbeats at the usual rate.
const PARTS_MAX: u32 = 65_536;
/// Maximum delay before output is flushed, and the minimum heartbeat interval.
const DELAY: Duration = Duration::from_millis(200);
/// Maximum heartbeat interval.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The exit code of a program that failed to start.
const NOT_STARTED: i32 = 255;
/// The exit code of a program killed by a signal.
const SIGNALLED: i32 = -1;

figures! {
    /// Metrics of `herald exec` jobs.
    struct Counts {
        jobs: Counter[outcome] = "exec_jobs", "Remote execution jobs, by outcome";
    }
}

/// A job was abandoned. Its program, if started, has been killed.
#[derive(Debug, thiserror::Error)]
enum JobError {
    #[error("its event or its key cannot be read: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("its caller has gone")]
    Gone,
    #[error("this node has started it before")]
    Repeated,
    #[error("it has not ended within {PARTS_MAX} parts of output")]
    Endless,
    #[error("{0}")]
    Program(String),
}

/// Runs the jobs that `events` announce to `node`, until the tasks stop.
pub fn start(
    node: &NodeName,
    events: &Events,
    client: &HttpClient,
    metrics: &Metrics,
    tasks: &Tasks,
) {
    let worker = Arc::new(Worker {
        node: node.clone(),
        keys: KvClient::new(client.clone(), Vec::new()),
        counts: Counts::new(metrics),
        places: Semaphore::new(JOBS_MAX),
    });
    let (mut executions, jobs) = (events.executions(), tasks.clone());
    tasks.spawn(async move {
        loop {
            let worker = Arc::clone(&worker);
            match executions.recv().await {
                Ok(event) => jobs.spawn(async move { worker.take(&event.payload).await }),
                Err(RecvError::Lagged(missed)) => tracing::warn!(missed, "jobs came too fast"),
                Err(RecvError::Closed) => return,
            }
        }
    });
}

struct Worker {
    node: NodeName,
    keys: KvClient,
    counts: Counts,
    places: Semaphore,
}

impl Worker {
    /// Runs the job that an event payload names, and logs the outcome.
    async fn take(&self, payload: &[u8]) {
        let Ok(_place) = self.places.try_acquire() else {
            tracing::warn!(
                "a remote command is refused: {JOBS_MAX} are running, which is the limit"
            );
            self.counts.jobs.with(["refused"]).inc();
            return;
        };
        let outcome = match self.run(payload).await {
            Ok(code) => {
                tracing::info!(code, "a remote command has finished");
                "finished"
            }
            Err(error) => {
                tracing::warn!("a remote command is given up: {error}");
                "abandoned"
            }
        };
        self.counts.jobs.with([outcome]).inc();
    }

    async fn run(&self, payload: &[u8]) -> Result<i32, JobError> {
        let address: Address = serde_json::from_slice(payload)?;
        let entry = self.keys.get(&address.job_key(), None).await?.content;
        let job: Job = serde_json::from_slice(&entry.ok_or(JobError::Gone)?.value)?;
        let ack = address.reply_key(self.node.as_str(), Reply::Ack);
        if self.keys.get(&ack, None).await?.content.is_some() {
            return Err(JobError::Repeated);
        }
        self.reply(&address, Reply::Ack, &[]).await?;
        let code = match launch(&job) {
            Ok((program, _script)) => {
                let silence = Duration::from_nanos(job.wait).clamp(DELAY, SILENCE_MAX);
                self.relay(program, &address, silence).await?
            }
            Err(reason) => {
                let line = reason + "\n";
                self.reply(&address, Reply::Output(0), line.as_bytes())
                    .await?;
                NOT_STARTED
            }
        };
        self.reply(&address, Reply::Exit, code.to_string().as_bytes())
            .await?;
        Ok(code)
    }

    /// Stores the program's output in chunks, with an empty one after each idle
    /// `heartbeat_interval`. Returns the exit code.
    async fn relay(
        &self,
        mut program: Program,
        address: &Address,
        silence: Duration,
    ) -> Result<i32, JobError> {
        let mut room = OUTPUT_OCTETS_MAX;
        for number in 0..PARTS_MAX {
            let (mut part, mut code, mut due) = (Vec::new(), None, clock::now() + silence);
            // Check the clock too: a future that is always ready never times out.
            while code.is_none() && part.len() < PART_OCTETS && clock::now() < due {
                let Ok(step) = timeout_at(due, program.step()).await else {
                    break;
                };
                match step.map_err(JobError::Program)? {
                    Step::End(status) => code = Some(status.code().unwrap_or(SIGNALLED)),
                    Step::Output(_) if room == 0 => {}
                    Step::Output(octets) => {
                        part.extend(octets.iter().take(room));
                        room = room.saturating_sub(octets.len());
                        if room == 0 {
                            let note = format!("\n(output ends at {OUTPUT_OCTETS_MAX} bytes)\n");
                            part.extend(note.as_bytes());
                        }
                        due = due.min(clock::now() + DELAY);
                    }
                }
            }
            if code.is_none() || !part.is_empty() {
                self.reply(address, Reply::Output(number), &part).await?;
            }
            if let Some(code) = code {
                return Ok(code);
            }
        }
        Err(JobError::Endless)
    }

    async fn reply(&self, address: &Address, reply: Reply, value: &[u8]) -> Result<(), JobError> {
        let key = address.reply_key(self.node.as_str(), reply);
        // Writing with the session's lock fails once the caller's session is gone.
        let lock = Condition::Acquire(&address.session);
        let stored = self.keys.put(&key, value, 0, lock).await?;
        stored.then_some(()).ok_or(JobError::Gone)
    }
}

/// Starts a job's program. The returned script file, if any, must be kept until the program exits.
fn launch(job: &Job) -> Result<(Program, Option<ScriptFile>), String> {
    let script = job.script.as_deref().map(ScriptFile::write).transpose();
    let script = script.map_err(|error| format!("cannot write the script: {error}"))?;
    let args = match (&script, &job.args) {
        // A shell also runs a file without `#!`.
        (Some(file), _) => [shell("\"$0\""), vec![file.0.display().to_string()]].concat(),
        (None, Some(args)) if !args.is_empty() => args.clone(),
        (None, _) => shell(&job.command),
    };
    tracing::info!(?args, "a remote command starts");
    Ok((Program::start(&args, &[])?, script))
}

/// A temporary file that only the agent's user can read and execute. Removed on drop.
struct ScriptFile(PathBuf);

impl ScriptFile {
    fn write(base64: &str) -> std::io::Result<Self> {
        let content = BASE64.decode(base64.as_bytes());
        let content = content.map_err(std::io::Error::other)?;
        let path = std::env::temp_dir().join(format!("herald-exec-{}", uuid::Uuid::new_v4()));
        let mut options = File::options();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o700)
            .open(&path)?;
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
