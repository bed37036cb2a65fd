//! `herald lock`: runs a program while a session holds a lock or a semaphore slot.
//!
//! The submodule `protocol` implements the lock with KV entries. Messages call the program the
//! "handler" or the "child".
//!
//! **Invariant**: the program starts after the lock is acquired, and has exited before the lock is
//! released. If the session cannot be renewed, the program is stopped one TTL after the last
//! renewal. The servers keep the session for twice the TTL, so the program is stopped before anyone
//! else can acquire the lock.

mod protocol;

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, bail, ensure};
use nix::sys::signal::Signal;

use herald_client::kv::KvClient;
use herald_client::session::{Behavior, SessionClient, SessionLoss};
use herald_health::subprocess::{
    ForegroundProcess, SignalPolicy, Signals, StdinMode, WaitOutcome, shell_command,
};
use herald_types::duration::{self, SignedDuration};
use herald_types::excerpt::truncate_utf8;

use self::protocol::Lock;
use super::connection::{ConnectionFlags, ReadFlags};
use super::exit::Exit;
use super::text::escape_lines;
use super::{block_on, format_error, print};

/// The default session name quotes the program's command line and the prefix. Each is cut to this
/// many bytes.
const MAX_NAME_PART_BYTES: usize = 512;
/// The session's TTL, and the timeout of each request.
const TTL: Duration = Duration::from_secs(15);
const ACQUISITION_FAILED: &str = "Lock acquisition failed";
/// Exit code with `-child-exit-code` if the program fails.
const EXIT_PROGRAM_FAILED: u8 = 2;
const SIGNAL_POLICY: SignalPolicy = SignalPolicy {
    interrupts: |signal| matches!(signal, Signal::SIGINT | Signal::SIGTERM),
    // If this command were suspended, it would stop renewing its session, yet `fg` would resume the
    // program as if it still held the lock.
    may_suspend: false,
};

/// Waits for the lock on a prefix, runs a program with `CONSUL_LOCK_HELD=true`, and releases the
/// lock. If the lock is lost or this command is interrupted, the program's process group gets
/// SIGTERM, and SIGKILL five seconds later. Other signals are forwarded to the program, which can
/// also read input from the terminal. Reads are always consistent: -stale has no effect.
#[derive(Debug, clap::Parser)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    read: ReadFlags,
    /// Exit with 2 if the program fails or is killed. Without this flag, the failure is reported
    /// but does not affect the exit code.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    child_exit_code: bool,
    /// Number of retries, one second apart, if monitoring the lock fails. After that the lock is
    /// considered lost.
    #[arg(long, value_name = "count", default_value_t = 3)]
    monitor_retry: i64,
    /// Maximum number of concurrent holders. Above 1 the lock is a semaphore; all contenders must
    /// use the same number.
    #[arg(long = "n", value_name = "count", default_value_t = 1)]
    limit: i64,
    /// Name of the session. Default: derived from the program and prefix.
    #[arg(long, value_name = "name")]
    name: Option<String>,
    /// Let the program read standard input.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    pass_stdin: bool,
    /// Run the program through a shell; -shell=false runs it directly.
    #[arg(long, num_args = 0..=1, default_value_t = true)]
    shell: bool,
    /// Maximum time to wait for the lock, such as 30s. Default: no limit.
    #[arg(long, value_name = "duration", value_parser = duration::parse)]
    timeout: Option<SignedDuration>,
    /// Legacy alias of -timeout.
    #[arg(long = "try", value_name = "duration", value_parser = duration::parse, hide = true)]
    try_for: Option<SignedDuration>,
    /// Print each step.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    verbose: bool,
    /// The prefix, then the program with its arguments.
    #[arg(trailing_var_arg = true, value_hint = clap::ValueHint::CommandWithArguments)]
    prefix_and_program: Vec<String>,
}

/// One run of the command, with its validated options.
struct Job<'a> {
    options: &'a Options,
    prefix: &'a str,
    program: &'a [String],
    /// Maximum number of holders: 1 for a plain lock, and more for a semaphore.
    limit: usize,
    /// How long to wait for the lock, or `None` to wait indefinitely.
    timeout: Option<Duration>,
    /// How often a failed read of the held lock is retried before the lock counts as lost.
    retries: u64,
}

/// Why the program must be stopped before it exits by itself.
enum StopReason {
    /// This command has received SIGINT or SIGTERM.
    Interrupted,
    /// The program cannot go on. `title` precedes `error` in the report.
    Failed { title: &'static str, error: Error },
}

pub(super) fn run(options: &Options) -> Result<(), Exit> {
    let has_succeeded = block_on(options.job()?.run())??;
    if options.child_exit_code && !has_succeeded {
        return Err(Exit::Code(EXIT_PROGRAM_FAILED));
    }
    Ok(())
}

impl Options {
    /// Validates the options.
    fn job(&self) -> Result<Job<'_>> {
        ensure!(self.limit > 0, "Lock holder limit must be positive");
        let (prefix, program) = match self.prefix_and_program.as_slice() {
            [prefix, program @ ..] if !program.is_empty() => (prefix, program),
            _ => bail!("Key prefix and child command must be specified"),
        };
        let timeout = match self.timeout.or(self.try_for) {
            Some(SignedDuration::Negative(_)) => bail!("Timeout must be positive"),
            // As in Consul, a timeout of zero means no limit.
            Some(SignedDuration::NonNegative(timeout)) if !timeout.is_zero() => Some(timeout),
            _ => None,
        };
        ensure!(self.monitor_retry >= 0, "Number for 'monitor-retry' must be >= 0");

        Ok(Job {
            options: self,
            prefix: prefix.strip_prefix('/').unwrap_or(prefix),
            program,
            limit: usize::try_from(self.limit)?,
            timeout,
            retries: u64::try_from(self.monitor_retry)?,
        })
    }
}

impl Job<'_> {
    /// Creates the session, runs the program under the lock and cleans up. Returns whether the
    /// program succeeded.
    async fn run(&self) -> Result<bool> {
        // Listen before creating the session, so that an interrupt always reaches the cleanup
        // below.
        let mut signals = Signals::listen()?;
        let mut http = self.options.connection.client()?;
        // A request that outlasts the TTL is useless, since the session may have expired by then.
        http.timeout = TTL;

        let mut parameters = self.options.read.datacenter();
        let sessions = SessionClient::new(http.clone(), parameters.clone());
        let session = sessions
            .create(&self.session_name(), TTL, self.behavior())
            .await
            .context("failed to create session")
            .context(ACQUISITION_FAILED)?;

        // A stale read could show the lock as held after another contender has taken it.
        parameters.push("consistent=".to_owned());
        let lock = Lock {
            kv: KvClient::new(http, parameters),
            directory: self.directory(),
            limit: self.limit,
            session: session.id.clone(),
        };
        let renewal = sessions.keep_alive(&session);
        let outcome = Box::pin(self.hold(&lock, renewal, &mut signals)).await;

        // Release even after a failure, because an acquisition that was cancelled may still have
        // succeeded on the servers. Release before destroying the session, which would otherwise
        // start a lock-delay.
        let released = lock.release().await;
        // If this fails, the session expires by its TTL.
        drop(sessions.destroy(&session.id).await);

        // Report errors only now that the session is cleaned up.
        let has_succeeded = outcome?;
        released.context("Lock release failed")?;
        let is_cleaned_up = lock.clean_up().await.context("Lock cleanup failed")?;
        if is_cleaned_up {
            self.print_verbose("Cleanup succeeded");
        } else {
            self.print_verbose("Cleanup aborted, lock in use");
        }
        Ok(has_succeeded)
    }

    /// Acquires the lock and runs the program, while `renewal` keeps the session alive. Returns
    /// whether the program succeeded.
    async fn hold(
        &self,
        lock: &Lock,
        renewal: impl Future<Output = Result<Infallible, SessionLoss>>,
        signals: &mut Signals,
    ) -> Result<bool> {
        let mut renewal = pin!(renewal);
        if self.limit == 1 {
            self.print_verbose(&format!("Setting up lock at path: {}", lock.key()));
        } else {
            self.print_verbose(&format!(
                "Setting up semaphore (limit {}) at prefix: {}",
                self.limit, self.prefix
            ));
        }

        self.print_verbose("Attempting lock acquisition");
        // The `select!` is biased, so that a pending interrupt or session loss wins over starting
        // the program. `Ok(false)` means that an interrupt or the timeout came before the lock.
        let attempt = tokio::select! {
            biased;
            () = signals.interrupted() => Ok(false),
            Err(loss) = &mut renewal => Err(loss.into()),
            acquired = lock.acquire(self.timeout) => acquired,
        };
        let is_acquired = attempt.context(ACQUISITION_FAILED)?;
        ensure!(is_acquired, "Shutdown triggered or timeout during lock acquisition");

        self.print_verbose("Starting handler");
        let mut program = match self.start() {
            Ok(program) => program,
            Err(error) => {
                report_error("Error starting handler", &error);
                return Ok(false);
            }
        };

        // Wait for whichever comes first: the program exits, the session is lost, or the lock is
        // taken away.
        let reason = tokio::select! {
            outcome = program.wait(signals) => match outcome {
                WaitOutcome::Exited(status) => {
                    self.print_verbose("Child terminated, releasing lock");
                    return Ok(report_status(status));
                }
                WaitOutcome::Interrupted => StopReason::Interrupted,
                WaitOutcome::NeedsTerminal => {
                    let error = anyhow!("it needs the terminal, but this command runs in the background");
                    StopReason::Failed { title: "Handler stopped", error }
                }
            },
            Err(loss) = renewal => StopReason::Failed { title: "Lock lost", error: loss.into() },
            Err(error) = lock.monitor(self.retries) => StopReason::Failed { title: "Lock lost", error },
        };
        Ok(self.stop(program, reason).await)
    }

    fn start(&self) -> Result<ForegroundProcess> {
        let words = self.command_line();
        let variables = [("CONSUL_LOCK_HELD", "true")];
        let input = if self.options.pass_stdin { StdinMode::Inherited } else { StdinMode::Null };
        ForegroundProcess::spawn(&words, &variables, input, SIGNAL_POLICY)
            .with_context(|| format!("exec: {:?}", words[0]))
    }

    /// Terminates the program, and returns whether it exited successfully.
    async fn stop(&self, mut program: ForegroundProcess, reason: StopReason) -> bool {
        // Terminate the program before printing anything: printing to a full pipe could block, and
        // the program would keep running.
        let termination = program.terminate().await;

        match reason {
            StopReason::Interrupted => self.print_verbose("Shutdown triggered, killing child"),
            StopReason::Failed { title, error } => {
                report_error(title, &error);
                self.print_verbose(&format!("{title}, killing child"));
            }
        }
        self.print_verbose(&format!("Terminating child pid {}", program.id()));
        if termination.was_killed {
            self.print_verbose(&format!("Killing child pid {}", program.id()));
        } else {
            self.print_verbose("Child terminated");
        }
        report_status(termination.status)
    }

    /// Returns the prefix with a trailing slash. Empty segments are dropped, because the agent would
    /// redirect a path that contains `//`.
    fn directory(&self) -> String {
        self.prefix
            .split('/')
            .filter(|segment| !segment.is_empty())
            .flat_map(|segment| [segment, "/"])
            .collect()
    }

    fn session_name(&self) -> String {
        if let Some(name) = &self.options.name
            && !name.is_empty()
        {
            return name.clone();
        }
        let command_line = self.program.join(" ");
        let program = truncate_utf8(&command_line, MAX_NAME_PART_BYTES);
        let prefix = truncate_utf8(self.prefix, MAX_NAME_PART_BYTES);
        format!("herald lock for '{program}' at '{prefix}'")
    }

    /// Returns what happens to the session's keys when the session ends. The key of a plain lock is
    /// released. For a semaphore, the session has a key of its own, which must be deleted.
    fn behavior(&self) -> Behavior {
        match self.limit {
            1 => Behavior::Release,
            _ => Behavior::Delete,
        }
    }

    fn command_line(&self) -> Vec<String> {
        if !self.options.shell {
            return self.program.to_vec();
        }
        shell_command(&self.program.join(" "))
    }

    fn print_verbose(&self, step: &str) {
        if self.options.verbose {
            print(&format!("{step}\n"));
        }
    }
}

/// If the program failed, prints its exit status in Go's wording. Returns whether it succeeded.
fn report_status(status: ExitStatus) -> bool {
    let error = match (status.code(), status.signal().map(Signal::try_from)) {
        (Some(0), _) => return true,
        (Some(code), _) => anyhow!("exit status {code}"),
        (_, Some(Ok(Signal::SIGTERM))) => anyhow!("signal: terminated"),
        (_, Some(Ok(Signal::SIGKILL))) => anyhow!("signal: killed"),
        _ => anyhow!(status),
    };
    report_error("Error running handler", &error);
    false
}

/// Prints an error without ending the command.
fn report_error(title: &str, error: &Error) {
    // Avoid `eprintln!`, which would panic before the lock is released if the terminal is gone.
    let line = format!("{title}: {}\n", escape_lines(&format_error(error)));
    drop(io::stderr().write_all(line.as_bytes()));
}
