//! Runs a program that prints addresses.

use std::io;
use std::process::{ExitStatus, Output, Stdio};

use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

use crate::arguments::Arguments;

/// Maximum size of the program's standard output. It is enough for a few thousand addresses.
const MAX_OUTPUT_BYTES: u64 = 64 * 1024;

/// Maximum size of the program's log, which is its captured standard error. A log may have several
/// lines for each address.
const MAX_LOG_BYTES: u64 = 4 * 1024 * 1024;

/// Why a program gave no addresses.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// It cannot be started, or its output is not text.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It printed too much, and was killed.
    #[error("it printed more than {0} bytes")]
    TooLong(u64),
    /// It reported a failure.
    #[error("{0}")]
    Failed(ExitStatus),
    /// It reported a failure, and logged why.
    #[error("{status}: {reason}")]
    Explained {
        /// How it ended.
        status: ExitStatus,
        /// The last line of its log, without the values of its arguments.
        reason: String,
    },
}

/// Returns whether a directory in `PATH` has a file named `program`.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// Returns the words that a program prints. Its error messages go to the agent's standard error.
/// The program is killed if the future is dropped.
pub(crate) async fn run(program: &str, arguments: &[String]) -> Result<Vec<String>, ProgramError> {
    words(execute(program, arguments, Stdio::inherit()).await?)
}

/// Like [`run`], for a program whose standard error is a log that may repeat the values of
/// `secrets`. The log is discarded, except that its last line explains a failure.
pub(crate) async fn run_quietly(
    program: &str,
    arguments: &[String],
    secrets: &Arguments,
) -> Result<Vec<String>, ProgramError> {
    let output = execute(program, arguments, Stdio::piped()).await?;
    if !output.status.success() {
        // Redact before splitting, because a value may have several lines.
        let log = secrets.redact(&String::from_utf8_lossy(&output.stderr));
        if let Some(reason) = log.trim_end().lines().next_back() {
            return Err(ProgramError::Explained {
                status: output.status,
                reason: reason.to_owned(),
            });
        }
    }
    words(output)
}

/// Runs a program to its end and returns its output, whatever its exit status. `log` says where its
/// standard error goes.
async fn execute(program: &str, arguments: &[String], log: Stdio) -> Result<Output, ProgramError> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .kill_on_drop(true)
        .spawn()?;
    // Read both at once, or the program could block on a full pipe.
    let (stdout, stderr) = tokio::try_join!(
        read_pipe(child.stdout.take(), MAX_OUTPUT_BYTES),
        read_pipe(child.stderr.take(), MAX_LOG_BYTES),
    )?;
    let status = child.wait().await?;
    Ok(Output { status, stdout, stderr })
}

/// Reads `pipe` to its end. `None` stands for an output that is not captured, and gives no bytes.
async fn read_pipe(
    pipe: Option<impl AsyncRead + Unpin>,
    max_bytes: u64,
) -> Result<Vec<u8>, ProgramError> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        // Read one byte more than the limit, to detect that it is exceeded.
        pipe.take(max_bytes + 1).read_to_end(&mut bytes).await?;
    }
    if bytes.len() as u64 > max_bytes {
        return Err(ProgramError::TooLong(max_bytes));
    }
    Ok(bytes)
}

/// Returns the words that a program printed, if it succeeded.
fn words(output: Output) -> Result<Vec<String>, ProgramError> {
    if !output.status.success() {
        return Err(ProgramError::Failed(output.status));
    }
    let text = String::from_utf8(output.stdout).map_err(io::Error::other)?;
    Ok(text.split_whitespace().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run_script(script: &str) -> Result<Vec<String>, ProgramError> {
        // One secret is the start of the other, so the longer one must be redacted first.
        let secrets = Arguments::parse("provider=gce user=hunter key=hunter/2").unwrap();
        run_quietly("sh", &["-c", script].map(str::to_owned), &secrets).await
    }

    #[tokio::test]
    async fn log_is_not_taken_for_addresses() {
        let addresses = run_script("echo starting >&2; echo a b").await;
        assert_eq!(addresses.unwrap(), ["a", "b"]);
    }

    #[tokio::test]
    async fn failure_has_the_last_line_of_the_log_without_secrets() {
        let script = "echo starting >&2; echo gce: bad hunter/2 in key=hunter%2F2 >&2; exit 1";
        let error = run_script(script).await.unwrap_err();
        assert_eq!(error.to_string(), "exit status: 1: gce: bad *** in key=***");
    }
}
