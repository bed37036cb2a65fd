//! `herald exec`: runs a command on agents and shows their output. It stores the command as a job
//! in the KV store and announces it with an event. The agents write their replies under the job's
//! key prefix. `herald_hooks::exec` has the details.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use data_encoding::BASE64;
use serde::Deserialize;
use serde_json::json;

use herald_client::kv::{BlockingQuery, Condition, KvClient};
use herald_client::session::{Behavior, Session, SessionClient};
use herald_hooks::exec::{Job, JobLocation, Reply};
use herald_http_client::HttpClient;
use herald_local::events::REMOTE_EXEC_EVENT;
use herald_runtime::clock;
use herald_types::duration::{self, SignedDuration};

use super::catalog::Node;
use super::connection::{ConnectionFlags, ReadFlags, with_query};
use super::event::Recipients;
use super::exit::Exit;
use super::interrupt::InterruptListener;
use super::text::{StreamEscaper, escape};
use super::{block_on, print};

const SESSION_NAME: &str = "Remote Exec";
const SESSION_TTL: Duration = Duration::from_secs(15);
/// Maximum value of `-wait` and `-wait-repl`.
const MAX_WAIT: Duration = Duration::from_secs(86_400);
/// Exit code if the command failed or did not finish on an agent.
const EXIT_FAILED: u8 = 2;
/// The `Flags` value of the job's KV entry.
const JOB_FLAGS: u64 = 0;

/// Runs a command on all agents with `disable_remote_exec = false`, or on those that match the
/// filters, and shows their output. The exit code is 2 if the command failed or did not finish on
/// any of them.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    #[command(flatten)]
    recipients: Recipients,
    /// KV prefix under which the command and its output are stored.
    #[arg(long, value_name = "prefix", default_value = "_rexec")]
    prefix: String,
    /// Run the command through a shell; -shell=false runs it directly.
    #[arg(long, num_args = 0..=1, default_value_t = true)]
    shell: bool,
    /// Also show each step and each agent's acknowledgement.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    verbose: bool,
    /// How long to wait for another reply before the command ends. The time is doubled while an
    /// agent is still running the command.
    #[arg(long, value_name = "duration", value_parser = parse_wait, default_value = "2s")]
    wait: Duration,
    /// How long to wait for the command to replicate to all servers before notifying the agents.
    #[arg(long, value_name = "duration", value_parser = parse_wait, default_value = "200ms")]
    wait_repl: Duration,
    /// Command with its arguments, or - to read a script from standard input.
    #[arg(trailing_var_arg = true, value_hint = clap::ValueHint::CommandWithArguments)]
    command: Vec<String>,
}

/// An item of `/v1/health/service/consul`.
#[derive(Deserialize)]
struct HealthyServer {
    #[serde(rename = "Node")]
    node: Node,
}

pub(super) fn run(options: &Options) -> Result<(), Exit> {
    options.recipients.validate()?;
    let job = options.job()?;
    let client = options.connection.client()?;
    let has_succeeded = block_on(options.execute(&client, &job))??;
    if has_succeeded { Ok(()) } else { Err(Exit::Code(EXIT_FAILED)) }
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    let max = duration::format(MAX_WAIT);
    match duration::parse(text) {
        Ok(SignedDuration::NonNegative(time)) if time <= MAX_WAIT => Ok(time),
        _ => Err(format!("expected a duration from 0s to {max}")),
    }
}

impl Options {
    /// Builds the job from the command line, or from the script on standard input.
    fn job(&self) -> Result<Job> {
        let mut job = Job { wait: self.wait.as_nanos().try_into()?, ..Job::default() };
        let command = self.command.join(" ");
        ensure!(!command.is_empty(), "Must specify a command to execute");

        if command == "-" {
            if !self.shell {
                bail!("Cannot configure -shell=false when reading from stdin");
            }
            let mut script = Vec::new();
            std::io::stdin().read_to_end(&mut script).context("Failed to read stdin")?;
            ensure!(!script.is_empty(), "The script on stdin is empty");
            job.script = Some(BASE64.encode(&script));
        } else if self.shell {
            job.command = command;
        } else {
            job.args = Some(self.command.clone());
        }
        Ok(job)
    }

    /// Runs the job in its own session. Returns whether the job succeeded on every agent that
    /// started it.
    async fn execute(&self, client: &HttpClient, job: &Job) -> Result<bool> {
        // Listen before creating the session, so that an interrupt always reaches the cleanup
        // below.
        let mut interruption = InterruptListener::listen()?;
        let sessions = SessionClient::new(client.clone(), self.read.datacenter());
        let session =
            self.create_session(client, &sessions).await.context("Failed to create session")?;
        self.print_verbose(&format!("Created remote execution session: {}", session.id));

        let location = JobLocation { prefix: self.prefix.clone(), session: session.id.clone() };
        let outcome = tokio::select! {
            outcome = self.submit_and_collect(client, &location, job) => outcome,
            Err(loss) = sessions.keep_alive(&session) => Err(loss.into()),
            () = interruption.wait() => Err(anyhow!("Interrupted")),
        };

        // Destroying the session also deletes the job's keys. If the request fails, they are
        // deleted when the session's TTL expires.
        if let Err(error) = sessions.destroy(&session.id).await {
            eprintln!("Failed to destroy session: {}", escape(&error.to_string()));
        }
        outcome
    }

    async fn create_session(
        &self,
        client: &HttpClient,
        sessions: &SessionClient,
    ) -> Result<Session> {
        if self.read.datacenter.is_none() {
            return Ok(sessions.create(SESSION_NAME, SESSION_TTL, Behavior::Delete).await?);
        }

        // A remote datacenter does not know this agent's node, so attach the session to one of that
        // datacenter's servers.
        let mut parameters = self.read.parameters();
        parameters.push("passing=1".to_owned());
        let path = with_query("/v1/health/service/consul", &parameters);
        let servers: Vec<HealthyServer> = client.get(&path).await?;
        let server = servers.first().context("the datacenter has no healthy server")?;

        let body = json!({
            "Name": SESSION_NAME,
            "Node": server.node.name,
            // An empty list turns off the default, which ties a session to the node's `serfHealth`.
            "Checks": [],
            "Behavior": Behavior::Delete,
            "TTL": duration::format(SESSION_TTL),
        });
        Ok(sessions.create_from(&body, SESSION_TTL).await?)
    }

    /// Stores the job, announces it with an event, and prints the replies. Returns whether the job
    /// succeeded on every agent that acknowledged it.
    async fn submit_and_collect(
        &self,
        client: &HttpClient,
        location: &JobLocation,
        job: &Job,
    ) -> Result<bool> {
        let keys = KvClient::new(client.clone(), self.read.parameters());
        let key = location.job_key();
        let value = serde_json::to_vec(job)?;
        // Lock the key with the session, so that the job is deleted if `herald exec` itself dies.
        let acquire = Condition::Acquire(&location.session);
        let is_stored = keys
            .put(&key, &value, JOB_FLAGS, acquire)
            .await
            .context("Failed to create job file")?;
        ensure!(is_stored, "Failed to create job file: {key} is locked");
        self.print_verbose("Uploaded remote execution spec");

        // Let the job replicate to all servers, because Consul agents first try a stale read of it.
        tokio::time::sleep(self.wait_repl).await;
        let payload = serde_json::to_string(location)?;
        let id = self
            .recipients
            .fire(client, REMOTE_EXEC_EVENT, payload, self.read.datacenter())
            .await?;
        self.print_verbose(&format!("Fired remote execution event: {id}"));

        let start = clock::now();
        let progress =
            self.collect_replies(&keys, location).await.context("Failed to read results")?;
        let finished = progress.codes.len();
        let started = progress.outputs.len();
        // A node that has not finished may have sent only the start of its last line.
        for (node, mut output) in progress.outputs {
            output.end_line(&node);
        }
        print(&format!("{finished} / {started} node(s) completed / acknowledged\n"));
        let seconds = (clock::now() - start).as_secs_f64();
        self.print_verbose(&format!("Completed in {seconds:.2} seconds"));

        // An agent that acknowledged but never reported an exit code counts as a failure.
        Ok(finished == started && progress.codes.iter().all(|code| code == "0"))
    }

    /// Prints replies as they arrive, until none has arrived for the wait time.
    async fn collect_replies(&self, keys: &KvClient, location: &JobLocation) -> Result<Progress> {
        let key_prefix = location.key_prefix();
        let mut progress = Progress::default();
        let mut seen = BTreeSet::new();
        // With the index 0, the first query does not block.
        let mut index = 0;
        let mut deadline = clock::now() + self.wait;
        loop {
            let wait = deadline.saturating_duration_since(clock::now());
            // An empty separator lists the keys at every depth.
            let listed = keys.keys(&key_prefix, "", Some(BlockingQuery { index, wait })).await?;
            index = listed.index;

            let mut replies = Vec::new();
            for key in &listed.content {
                // The list always has every key, so skip those that were already printed.
                let is_new = seen.insert(key.clone());
                if is_new && let Some(reply) = location.parse_reply_key(key) {
                    replies.push(reply);
                }
            }
            if replies.is_empty() && clock::now() >= deadline {
                return Ok(progress);
            }

            // Sort by node, then in the order of `Reply`: acknowledgement, output, exit code. In
            // the order of the keys, the exit code would precede the output.
            replies.sort_unstable();
            for (node, reply) in replies {
                let value = if reply == Reply::Ack {
                    self.print_verbose(&format!("==> {node}: acknowledged"));
                    // An acknowledgement has no content, so there is nothing to fetch.
                    Vec::new()
                } else {
                    let response = keys.get(&location.reply_key(node, reply), None).await?;
                    response.content.map(|entry| entry.value).unwrap_or_default()
                };
                progress.show(node, reply, &value);

                // An agent that is running the command sends a heartbeat once per `-wait`. Wait
                // twice that long, so that the deadline does not pass just before a heartbeat.
                let timeout = if progress.is_any_running() { self.wait * 2 } else { self.wait };
                deadline = clock::now() + timeout;
            }
        }
    }

    /// Prints a line if `-verbose` is set.
    fn print_verbose(&self, line: &str) {
        if self.verbose {
            print(&format!("{}\n", escape(line)));
        }
    }
}

/// The replies received so far.
#[derive(Default)]
struct Progress {
    /// The output of each node that has replied, by node name. An acknowledgement creates an empty
    /// entry, so this also counts the nodes that have started.
    outputs: BTreeMap<String, Output>,
    /// The exit code of each node that has finished.
    codes: Vec<String>,
}

/// The output of one node, whose chunks may end in the middle of a line.
#[derive(Default)]
struct Output {
    stream: StreamEscaper,
    /// The start of a line that has not been printed, because its end has not arrived yet.
    line: String,
}

impl Progress {
    /// Returns whether a node has replied, but has not reported its exit code yet.
    fn is_any_running(&self) -> bool {
        self.codes.len() < self.outputs.len()
    }

    /// Records one reply of `node`, and prints the output or exit code in `value`.
    fn show(&mut self, node: &str, reply: Reply, value: &[u8]) {
        let output = self.outputs.entry(node.to_owned()).or_default();
        match reply {
            Reply::Ack => {}
            Reply::Output(_) => output.push(node, value),
            Reply::Exit => {
                output.end_line(node);
                let code = String::from_utf8_lossy(value).into_owned();
                let line = format!("==> {node}: finished with exit code {code}");
                print(&format!("{}\n", escape(&line)));
                self.codes.push(code);
            }
        }
    }
}

impl Output {
    /// Appends `bytes` to the output, and prints each line that is now complete, prefixed with the
    /// node name.
    fn push(&mut self, node: &str, bytes: &[u8]) {
        for piece in self.stream.escape_lines(bytes).split_inclusive('\n') {
            self.line += piece;
            if piece.ends_with('\n') {
                print(&format!("    {}: {}", escape(node), self.line));
                self.line.clear();
            }
        }
    }

    /// Prints an unterminated last line, if there is one.
    fn end_line(&mut self, node: &str) {
        if !self.line.is_empty() {
            self.push(node, b"\n");
        }
    }
}
