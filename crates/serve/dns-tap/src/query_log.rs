//! Appends the answers to the file of `dns_config.query_log.file`.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use herald_runtime::retry::FailureLog;
use herald_runtime::task::spawn_blocking;

use crate::outlet::Chunk;
use crate::tail::Tail;

/// Opens the query log. It shows each client's queries, so only the owner may read a new file.
pub(crate) fn open_log(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// Appends the lines of `tail` to the file at `path`. The file is opened for each write, so that it
/// can be rotated by renaming.
pub(crate) async fn write_log(mut tail: Tail, path: PathBuf) {
    let mut failure_log = FailureLog::default();
    loop {
        let Chunk { bytes, answers } = tail.next().await;
        let file = path.clone();
        let write = spawn_blocking(move || open_log(&file)?.write_all(&bytes));
        // `spawn_blocking` itself fails only while the agent is stopping.
        let written = write.await.unwrap_or(Ok(()));
        match written {
            Ok(()) => failure_log.succeeded(|| {
                tracing::info!("writing the query log {} again", path.display());
            }),
            Err(error) => {
                tail.count_lost(answers);
                failure_log.failed(|| {
                    tracing::warn!("cannot write the query log {}: {error}", path.display());
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::{once, repeat_n};
    use std::os::unix::fs::PermissionsExt as _;

    use prometheus_client::metrics::counter::Counter;

    use herald_testkit::Directory;

    use super::*;
    use crate::fixtures::{FOUND, answer, response, unfiltered};
    use crate::outlet::{Format, Outlet};
    use crate::{Filter, Line, Tap};

    /// Runs the writer of the log at `path` until `is_done` holds.
    async fn write_until(tail: Tail, path: PathBuf, is_done: impl Fn() -> bool) {
        let done = async {
            while !is_done() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = write_log(tail, path) => panic!("the writer has ended"),
            waited = tokio::time::timeout(std::time::Duration::from_secs(10), done) => waited.unwrap(),
        }
    }

    #[test]
    fn new_log_is_readable_only_by_its_owner() {
        let directory = Directory::new();
        let file = open_log(&directory.0.join("log")).unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[tokio::test]
    async fn log_is_appended_to() {
        let directory = Directory::new();
        let path = directory.write("log", "earlier\n");
        let (outlet, tail) = unfiltered(Format::Json);
        outlet.send(once(answer(&response(FOUND, "web"))), 0, &Counter::default());
        write_until(tail, path, || directory.lines("log").len() == 2).await;
        let lines = directory.lines("log");
        assert_eq!(lines[0], "earlier");
        assert_eq!(serde_json::from_str::<Line>(&lines[1]).unwrap().name, "web");
    }

    #[tokio::test]
    async fn answers_that_cannot_be_written_count_as_dropped() {
        let directory = Directory::new();
        let tap = Tap::default();
        let dropped = tap.0.dropped.clone();
        let (outlet, queue) = Outlet::new(Filter::default(), Format::Json, 1);
        let tail = Tail::new(tap.0, queue);
        outlet.send(repeat_n(answer(&response(FOUND, "web")), 3), 0, &dropped);
        write_until(tail, directory.0.join("missing/log"), || dropped.get() > 0).await;
        assert_eq!(dropped.get(), 3);
    }
}
