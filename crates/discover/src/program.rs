//! Runs a program that prints addresses.

use std::io;
use std::process::{ExitStatus, Stdio};

use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

/// Maximum size of the output, which is enough for some thousand addresses.
const MAX_OUTPUT_BYTES: u64 = 64 << 10;

/// Why a program gave no addresses.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// It cannot be started, or its output is not text.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It printed too much, and was killed.
    #[error("it printed more than {} bytes", MAX_OUTPUT_BYTES)]
    TooLong,
    /// It reported a failure.
    #[error("{0}")]
    Failed(ExitStatus),
}

/// Returns whether a directory in `PATH` has a file named `program`.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// Returns the words that a program prints. Its error messages go to the agent's standard error. It
/// is killed if the future is dropped.
pub(crate) async fn run(program: &str, arguments: &[String]) -> Result<Vec<String>, ProgramError> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut text = String::new();
    if let Some(output) = child.stdout.take() {
        output
            .take(MAX_OUTPUT_BYTES + 1)
            .read_to_string(&mut text)
            .await?;
    }
    if text.len() as u64 > MAX_OUTPUT_BYTES {
        return Err(ProgramError::TooLong);
    }
    let status = child.wait().await?;
    if !status.success() {
        return Err(ProgramError::Failed(status));
    }
    Ok(text.split_whitespace().map(str::to_owned).collect())
}
