//! Watch handlers: pass a change to a program or a URL, with a timeout.

use std::time::Duration;

use herald_health::subprocess::Program;
use herald_health::{Http, Runner};

use super::view::{Change, INDEX_VARIABLE};

/// Maximum bytes of a program's output that are logged.
const OUTPUT_OCTETS_MAX: usize = 4_096;

/// The receiver of a watch's changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Handler {
    /// A program with its arguments, and its timeout.
    Program(Vec<String>, Duration),
    /// An HTTP request without its body, and its timeout.
    Request(Http, Duration),
}

impl Handler {
    /// Runs the handler once. Returns its output, or the reason why it failed.
    pub(super) async fn run(&self, change: &Change, runner: &Runner) -> Result<String, String> {
        let index = change.index.to_string();
        match self {
            Self::Program(args, limit) => {
                let program = Program::start(args, &[(INDEX_VARIABLE, &index)])?;
                let end = program.finish(change.content.as_bytes(), OUTPUT_OCTETS_MAX);
                let end = tokio::time::timeout(*limit, end).await;
                match end.map_err(|_| format!("killed after {limit:?}"))?? {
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
