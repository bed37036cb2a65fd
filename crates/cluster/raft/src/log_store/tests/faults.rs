//! Tests that the log survives `kill -9` and a failed write, and detects a corrupt file. Some tests
//! write the log from a child process, which runs this same test binary.

#![expect(clippy::print_stdout, reason = "the parent reads the child's output")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{LogStatus, LogStore, OpenError, Tasks, TempDir};
use super::{append, close, command, commands, make_log_id, open, read_all};
use crate::codec::add_checksum;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use crate::types::Types;

/// The environment variable that gives the child process the directory of its log.
const DIRECTORY_ENV: &str = "HERALD_TEST_LOG";
/// The test that acts as the child process when [`DIRECTORY_ENV`] is set.
const CHILD_TEST: &str = "log_store::tests::faults::acknowledged_entries_survive_a_kill";
/// The number of writes that the child process has in flight.
const WRITES_IN_FLIGHT: usize = 16;

/// Appends entries and prints each acknowledged index. If a write fails before the process is
/// killed, prints the error, then the results of another write and of reopening the log.
async fn run_as_child(directory: &str) {
    let tasks = Tasks::new();
    let mut log = LogStore::open(Some(Path::new(directory)), &tasks).unwrap();
    // The first entry gets a batch to itself, so that at least one entry is acknowledged even if
    // the next batch fails.
    append(&mut log, vec![command(1, 0, 1_000)]).await.unwrap();
    println!("acknowledged 0");

    let mut waiting = std::collections::VecDeque::new();
    for index in 1.. {
        let (sender, pending) = Types::oneshot();
        let appended = log.append([command(1, index, 1_000)], IOFlushed::signal(sender));
        if appended.await.is_ok() {
            waiting.push_back((index, pending));
        }
        // Wait for the oldest write once enough are in flight. After a failure, drain the rest.
        let has_failed = *log.subscribe_status().borrow() != LogStatus::Open;
        if waiting.len() == WRITES_IN_FLIGHT || has_failed {
            let Some((index, pending)) = waiting.pop_front() else {
                break;
            };
            match pending.await.unwrap() {
                Ok(()) => println!("acknowledged {index}"),
                Err(error) => println!("failed {error}"),
            }
        }
    }

    let mut status = log.subscribe_status();
    let failed = status.wait_for(|status| *status != LogStatus::Open).await;
    assert!(matches!(&*failed.unwrap(), LogStatus::Failed(_)));

    // A later write fails too. Afterwards, try to reopen the log in the same process.
    let again = append(&mut log, vec![command(1, 0, 1)]).await.unwrap_err();
    println!("later {again}");
    drop(log);
    match LogStore::open(Some(Path::new(directory)), &tasks) {
        Ok(mut log) => println!("reopened {}", read_all(&mut log).await.len()),
        Err(error) => println!("not reopened {error}"),
    }
}

/// Starts a child process that runs `run_as_child`, after the shell commands in `shell_prelude`.
fn spawn_child(directory: &TempDir, shell_prelude: &str) -> Child {
    let program = std::env::current_exe().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{shell_prelude} exec \"$0\" \"$@\"")]);
    command.arg(program);
    command.args([CHILD_TEST, "--exact", "--nocapture"]);
    command.env(DIRECTORY_ENV, &directory.0);
    command.stdout(Stdio::piped()).stderr(Stdio::null());
    command.spawn().unwrap()
}

/// Parses the index that a line of the child's output acknowledges.
fn parse_acknowledged(line: &str) -> Option<u64> {
    let (_, index) = line.split_once("acknowledged ")?;
    index.parse().ok()
}

#[tokio::test]
async fn acknowledged_entries_survive_a_kill() {
    if let Ok(directory) = std::env::var(DIRECTORY_ENV) {
        return run_as_child(&directory).await;
    }
    let directory = TempDir::new();
    for acks_before_kill in [1, 40, 333] {
        drop(fs::remove_dir_all(&directory.0));
        let mut child = spawn_child(&directory, "");
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut acknowledged =
            output.lines().map_while(Result::ok).filter_map(|line| parse_acknowledged(&line));

        let last_before_kill = acknowledged.nth(acks_before_kill);
        child.kill().unwrap();
        child.wait().unwrap();
        // Include the indexes that the child printed just before it was killed.
        let last = acknowledged.last().or(last_before_kill).unwrap();

        let tasks = Tasks::new();
        let mut log = open(&directory, &tasks);
        let entries = read_all(&mut log).await;
        assert!(entries.len() as u64 > last, "{} of {last}", entries.len());
        for (index, entry) in (0..).zip(entries) {
            assert_eq!(entry, command(1, index, 1_000));
        }
        close(log).await;
    }
}

#[tokio::test]
async fn failed_write_closes_the_log_without_loss() {
    let directory = TempDir::new();
    // Make a write fail with a file size limit, ignoring the signal that exceeding it raises.
    // Depending on the shell, `ulimit -f` counts blocks of 512 or 1,024 bytes. Either limit is
    // reached before the second segment starts.
    let child = spawn_child(&directory, "trap '' XFSZ; ulimit -f 30;");
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let last = text.lines().filter_map(parse_acknowledged).next_back();

    // `run_as_child` prints "failed" and then the error, which starts with "log <path>".
    assert!(text.contains("failed log "), "{text}");
    assert!(text.contains("later the log accepts no more writes: "), "{text}");
    // This fragment matches both "reopened" and "not reopened".
    assert!(text.contains("eopened "), "{text}");
    let (_, after_failure) = text.split_once("failed ").unwrap();
    assert_eq!(
        after_failure.lines().find_map(parse_acknowledged),
        None,
        "nothing is acknowledged after the failure"
    );

    let tasks = Tasks::new();
    let mut log = open(&directory, &tasks);
    let entries = read_all(&mut log).await;
    let last = last.unwrap();
    assert!(entries.len() as u64 > last, "{} of {last}", entries.len());

    // This process has no file size limit, so the log accepts writes again.
    let next = entries.len() as u64;
    append(&mut log, vec![command(1, next, 10)]).await.unwrap();
}

/// Creates and closes a log of 300 entries, and returns the file's content.
async fn create_log(directory: &TempDir) -> Vec<u8> {
    let tasks = Tasks::new();
    let mut log = open(directory, &tasks);
    append(&mut log, commands(0..300)).await.unwrap();
    log.save_committed(Some(make_log_id(1, 200))).await.unwrap();
    close(log).await;
    fs::read(directory.file()).unwrap()
}

#[tokio::test]
async fn flipped_bit_is_reported_with_the_remedy() {
    let directory = TempDir::new();
    let mut bytes = create_log(&directory).await;
    // Find the payload of entry 77, which repeats its index, and flip one of its bits.
    let value = 77_u64.to_be_bytes().repeat(12);
    let offset = bytes.windows(value.len()).position(|window| window == value).unwrap();
    bytes[offset + 5] ^= 4;
    fs::write(directory.file(), &bytes).unwrap();

    let error = LogStore::open(Some(&directory.0), &Tasks::new()).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    let text = error.to_string();
    let path = directory.file().display().to_string();
    assert!(text.starts_with(&format!("the log {path} is damaged: ")), "{text}");
    let remedy = format!("move the directory {} away and start again", directory.0.display());
    assert!(text.contains(&remedy), "{text}");
}

#[tokio::test]
async fn corruption_is_detected_or_harmless() {
    let directory = TempDir::new();
    let bytes = create_log(&directory).await;
    let tasks = Tasks::new();
    let mut rejected = 0;
    let nonzero_offsets: Vec<usize> =
        (0..bytes.len()).filter(|offset| bytes[*offset] != 0).collect();

    // Flip a bit at about 40 evenly spaced offsets, one at a time.
    for offset in nonzero_offsets.iter().step_by(nonzero_offsets.len() / 40) {
        let mut damaged = bytes.clone();
        damaged[*offset] ^= 0x10;
        fs::write(directory.file(), &damaged).unwrap();
        match LogStore::open(Some(&directory.0), &tasks) {
            Err(error) => {
                assert!(matches!(error, OpenError::Corrupt { .. }), "{offset}: {error}");
                rejected += 1;
            }
            Ok(mut log) => {
                assert_eq!(read_all(&mut log).await, commands(0..300), "byte {offset}");
                close(log).await;
            }
        }
    }
    assert!(rejected >= 39, "{rejected} of 40");
}

#[tokio::test]
async fn truncated_file_is_rejected_or_intact() {
    let directory = TempDir::new();
    let bytes = create_log(&directory).await;
    // Cut the file in and after the header, at and after the progress (offset 4,096), in the
    // middle, and before the last byte.
    for length in [1, 100, 4_096, 5_000, bytes.len() / 2, bytes.len() - 1] {
        fs::write(directory.file(), &bytes[..length]).unwrap();
        match LogStore::open(Some(&directory.0), &Tasks::new()) {
            Err(error) => assert!(matches!(error, OpenError::Corrupt { .. }), "{error}"),
            Ok(mut log) => {
                assert_eq!(read_all(&mut log).await, commands(0..300), "{length} bytes");
                close(log).await;
            }
        }
    }
}

#[tokio::test]
async fn newer_format_is_rejected_and_left_unchanged() {
    let directory = TempDir::new();
    let mut bytes = create_log(&directory).await;
    // Set the format, which follows the 8-byte magic number, to 99. Then recompute the checksum
    // that follows the header's 42 bytes.
    bytes[8..10].copy_from_slice(&99_u16.to_be_bytes());
    let header = add_checksum(b"header", bytes[..42].to_vec());
    bytes[..header.len()].copy_from_slice(&header);
    fs::write(directory.file(), &bytes).unwrap();

    // The second attempt shows that the first one left the version unchanged.
    for _ in 0..2 {
        let error = LogStore::open(Some(&directory.0), &Tasks::new()).unwrap_err();
        assert!(matches!(error, OpenError::NewerFormat { found: 99, .. }), "{error}");
    }
}

#[tokio::test]
async fn log_of_an_older_release_is_rejected_and_left_unchanged() {
    let directory = TempDir::new();
    fs::create_dir_all(&directory.0).unwrap();
    fs::write(directory.0.join("log.redb"), "").unwrap();

    let error = LogStore::open(Some(&directory.0), &Tasks::new()).unwrap_err();
    assert!(matches!(error, OpenError::OlderFormat { .. }), "{error}");
    assert!(error.to_string().contains("herald snapshot save"), "{error}");
    // Nothing was created next to `log.redb`.
    assert_eq!(fs::read_dir(&directory.0).unwrap().count(), 1);
}

#[tokio::test]
async fn unfinished_log_is_recreated() {
    let directory = TempDir::new();
    let unfinished = directory.0.join("segments.new");
    fs::create_dir_all(&unfinished).unwrap();
    fs::write(unfinished.join("next"), "half").unwrap();

    let mut log = open(&directory, &Tasks::new());
    append(&mut log, commands(0..1)).await.unwrap();
    assert!(!unfinished.exists());
}

#[tokio::test]
async fn commit_index_survives_a_kill() {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    let mut log = LogStore::open(Some(&directory.0), &tasks).unwrap();
    let entries = (0..5).map(|index| command(1, index, 8)).collect();
    append(&mut log, entries).await.unwrap();
    log.save_committed(Some(make_log_id(1, 3))).await.unwrap();

    // Copy the files while the log is still open, to get the state that `kill -9` would leave.
    let image = TempDir::new();
    fs::create_dir_all(image.0.join("segments")).unwrap();
    fs::copy(directory.file(), image.file()).unwrap();
    fs::copy(directory.0.join("committed"), image.0.join("committed")).unwrap();

    let mut log = LogStore::open(Some(&image.0), &tasks).unwrap();
    assert_eq!(log.read_committed().await.unwrap(), Some(make_log_id(1, 3)));
    assert!(tasks.stop(Duration::from_secs(10)).await);
}
