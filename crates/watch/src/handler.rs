//! Watch handlers: pass a change to a program or a URL, with a timeout.

use std::time::Duration;

use herald_health::subprocess::Subprocess;
use herald_health::{CheckRunner, HttpCheck};

use super::view::{INDEX_ENV_VAR, WatchUpdate};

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
                let program = Subprocess::spawn(args, &[(INDEX_ENV_VAR, &index)], None)?;
                let exit = program.wait_with_output(change.content.as_bytes(), MAX_OUTPUT_BYTES);
                // On timeout the future is dropped, which kills the process group.
                let exit = tokio::time::timeout(*limit, exit).await;
                match exit.map_err(|_| format!("killed after {limit:?}"))?? {
                    (status, output) if status.success() => Ok(output),
                    (status, output) => Err(format!("{status}; output: {output}")),
                }
            }
            Self::Request(http, limit) => {
                let mut http = http.clone();
                http.body = change.content.as_str().into();
                http.header.push(("X-Consul-Index".to_owned(), vec![index]));
                Ok(runner.request(&http, *limit).await?.into())
            }
        }
    }
}
