//! Watch handlers: pass a change to a program or a URL, with a timeout.

use std::time::Duration;

use herald_health::subprocess::Subprocess;
use herald_health::{CheckRunner, HttpCheck, Secrets};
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

impl Handler {
    /// Runs the handler once. Returns its output, or the reason why it failed.
    pub(super) async fn run(
        &self,
        change: &WatchUpdate,
        runner: &CheckRunner,
    ) -> Result<String, String> {
        let index = change.index.to_string();
        match self {
            Self::Script(args, limit) => {
                let secrets = Secrets::of_arguments(args);
                match run_script(args, *limit, &index, &change.content).await {
                    Ok(output) => Ok(secrets.mask(&output)),
                    Err(reason) => Err(secrets.mask(&reason)),
                }
            }
            Self::Request(http, limit) => {
                let mut http = http.clone();
                http.body = change.content.as_str().into();
                http.header.push(("X-Consul-Index".to_owned(), vec![index]));
                let result = runner.request(&http, *limit).await;
                if result.status != Status::Passing {
                    return Err(result.output.into());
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
) -> Result<String, String> {
    let program = Subprocess::spawn(args, &[(INDEX_ENV_VAR, index)], None)
        .map_err(|error| error.to_string())?;
    let exit = program.wait_with_output(input.as_bytes(), MAX_OUTPUT_BYTES);
    // On timeout the future is dropped, which kills the process group.
    let Ok(result) = tokio::time::timeout(limit, exit).await else {
        return Err(format!("killed after {limit:?}"));
    };
    let (status, output) = result.map_err(|error| error.to_string())?;
    if status.success() { Ok(output) } else { Err(format!("{status}; output: {output}")) }
}

#[cfg(test)]
mod tests {
    use herald_health::RunnerConfig;

    use super::*;

    #[tokio::test]
    async fn secrets_among_the_arguments_are_masked() {
        let runner = CheckRunner::new(RunnerConfig::default());
        let change = WatchUpdate { index: 1, content: String::new() };
        for args in [&["echo", "--token", "first-value"][..], &["/missing --token first-value"]] {
            let args = args.iter().map(ToString::to_string).collect();
            let handler = Handler::Script(args, Duration::from_secs(60));

            let (Ok(text) | Err(text)) = handler.run(&change, &runner).await;

            assert!(text.contains("--token xxxxx"), "{text}");
        }
    }
}
