//! Watch handlers: pass a change to a program or a URL, with a timeout.

use std::process::ExitStatus;
use std::time::Duration;

use herald_health::subprocess::{ProcessError, Subprocess};
use herald_health::{CheckResult, CheckRunner, HttpCheck, Secrets};
use herald_types::Status;

use super::watcher::{INDEX_ENV_VAR, WatchUpdate};

/// Maximum bytes of a program's output that are logged.
const MAX_OUTPUT_BYTES: usize = 4_096;

/// The receiver of a watch's changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Handler {
    /// A program with its arguments, and its timeout.
    Script(Vec<String>, Duration),
    /// An HTTP request without its body, and its timeout.
    Request(HttpCheck, Duration),
}

/// A run of a handler failed. The message is free of the handler's secrets.
#[derive(derive_more::Debug, thiserror::Error)]
pub(super) enum HandlerError {
    #[error("{}", .secrets.mask(&.cause.to_string()))]
    Script {
        /// May quote the secrets.
        #[debug(skip)]
        cause: ScriptError,
        #[debug(skip)]
        secrets: Secrets,
    },
    /// There was no response with a 2xx status. The runner has masked the output.
    #[error("{}", .0.output)]
    Request(CheckResult),
}

/// Why the program of a handler failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScriptError {
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("killed after {0:?}")]
    Timeout(Duration),
    #[error("{status}; output: {output}")]
    Failed { status: ExitStatus, output: String },
}

impl Handler {
    /// Runs the handler once. Returns its output, or the reason why it failed.
    pub(super) async fn run(
        &self,
        change: &WatchUpdate,
        runner: &CheckRunner,
    ) -> Result<String, HandlerError> {
        let index = change.index.to_string();
        match self {
            Self::Script(args, limit) => {
                let secrets = Secrets::of_arguments(args);
                match run_script(args, *limit, &index, &change.content).await {
                    Ok(output) => Ok(secrets.mask(&output)),
                    Err(cause) => Err(HandlerError::Script { cause, secrets }),
                }
            }
            Self::Request(http, limit) => {
                let mut http = http.clone();
                http.body = change.content.as_str().into();
                http.header.push(("X-Consul-Index".to_owned(), vec![index]));
                let result = runner.request(&http, *limit).await;
                if result.status != Status::Passing {
                    return Err(HandlerError::Request(result));
                }
                Ok(result.output.into())
            }
        }
    }
}

async fn run_script(
    args: &[String],
    limit: Duration,
    index: &str,
    input: &str,
) -> Result<String, ScriptError> {
    let restrictions = None;
    let program = Subprocess::spawn(args, &[(INDEX_ENV_VAR, index)], restrictions)?;
    let exit = program.wait_with_output(input.as_bytes(), MAX_OUTPUT_BYTES);
    // On timeout the future is dropped, which kills the process group.
    let Ok(result) = tokio::time::timeout(limit, exit).await else {
        return Err(ScriptError::Timeout(limit));
    };
    let (status, output) = result?;
    if status.success() { Ok(output) } else { Err(ScriptError::Failed { status, output }) }
}

#[cfg(test)]
mod tests {
    use herald_health::RunnerConfig;

    use super::*;

    #[tokio::test]
    async fn secrets_among_the_arguments_are_masked() {
        let runner = CheckRunner::new(RunnerConfig::default());
        let change = WatchUpdate { index: 1, content: String::new() };
        // The first program prints the secret. The second cannot start, and its error quotes it.
        for args in [&["echo", "--token", "first-value"][..], &["/missing --token first-value"]] {
            let args = args.iter().map(ToString::to_string).collect();
            let handler = Handler::Script(args, Duration::from_secs(60));

            let outcome = handler.run(&change, &runner).await;
            let text = outcome.unwrap_or_else(|error| error.to_string());

            assert!(text.contains("--token xxxxx"), "{text}");
        }
    }
}
