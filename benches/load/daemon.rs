//! Child processes: servers that run until they are dropped, and tools that run to completion.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use itertools::Itertools;

use herald_testkit::{Process, command, cpu_time, status};

use crate::bench::Bench;
use crate::time::eventually;

/// A server process that cannot outlive this program.
pub(crate) struct Daemon {
    pub(crate) process: Process,
}

impl Daemon {
    /// Starts a command line. Call this on the main thread only, since the kernel kills the child
    /// when the thread that started it ends.
    pub(crate) fn spawn(bench: &Bench, arguments: Vec<String>) -> Result<Self> {
        let directory = bench.new_directory()?;
        let mut setpriv = command("setpriv");
        setpriv.args(["--pdeathsig", "KILL"]).args(arguments);
        setpriv.current_dir(&directory);
        let process = Process::start(setpriv, &directory.join("log"))?;
        Ok(Self { process })
    }

    /// Retries `attempt` until it succeeds. Gives up as soon as the process has exited, and adds
    /// the end of its log to the error.
    pub(crate) async fn wait_until<T>(
        &self,
        mut attempt: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        // `eventually` retries after an `Err`. Once the process has exited, wrap the result in
        // `Ok`, so that even an error ends the retries.
        let finished = eventually(async || match attempt().await {
            Err(error) if self.process.is_running() => Err(error),
            result => Ok(result.context("the process has exited")),
        });
        let result = finished.await.flatten();
        result.with_context(|| format!("the server's log ends with:\n{}", self.log_tail()))
    }

    /// Returns the last lines of the process's log.
    pub(crate) fn log_tail(&self) -> String {
        self.process.log().lines().tail(20).join("\n")
    }

    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        Ok(cpu_time(self.process.id())?)
    }

    pub(crate) fn resident_bytes(&self) -> Result<u64> {
        let kibibytes = status(self.process.id())?.vmrss;
        Ok(1_024 * kibibytes.context("the process has exited")?)
    }

    /// Returns the resident memory that no other process can share, such as the heap.
    pub(crate) fn private_bytes(&self) -> Result<u64> {
        let kibibytes = status(self.process.id())?.rssanon;
        Ok(1_024 * kibibytes.context("the process has exited")?)
    }

    pub(crate) fn peak_resident_bytes(&self) -> Result<u64> {
        let kibibytes = status(self.process.id())?.vmhwm;
        Ok(1_024 * kibibytes.context("the process has exited")?)
    }
}

/// Runs a tool to completion, and returns its stdout followed by its stderr. The first of
/// `arguments` is the tool. Fails unless its exit status is 0.
pub(crate) fn output(arguments: &[&str]) -> Result<String> {
    let program = arguments[0];
    let output = command(program)
        .args(&arguments[1..])
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{}: {}: {text}", arguments.join(" "), output.status);
    Ok(text)
}

/// Reads the number that follows the first `key` in a tool's output. Returns `None` if `key` is
/// absent or no number follows it.
pub(crate) fn number_after(key: &str, text: &str) -> Option<u64> {
    let (_, rest) = text.split_once(key)?;
    let digits = rest.trim_start().split(|character: char| !character.is_ascii_digit()).next()?;
    digits.parse().ok()
}

/// Returns the command prefix that pins a process to the core reserved for servers.
pub(crate) fn taskset(bench: &Bench) -> Vec<String> {
    vec!["taskset".into(), "-c".into(), bench.server_cpu.to_string()]
}

/// Moves all threads of a running process to one core.
pub(crate) fn pin(process: u32, core: usize) -> Result<()> {
    // All threads (-a) of an existing process (-p), with the core given as a number (-c).
    output(&["taskset", "-apc", &core.to_string(), &process.to_string()]).map(drop)
}
