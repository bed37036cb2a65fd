#!/usr/bin/env bash
# raft-log 0.4.6 (chunked-wal 0.2.3) takes a torn last write for damage, and damage to a length for a torn last write.
#
# A power cut can leave a file at its new size with zeros in its last sector. The log then refuses to open, although
# only an unacknowledged batch is affected and `truncate_incomplete_record` is on by default. Conversely, if one flipped
# bit makes a length in the middle of the log point past the end of the file, the log opens without an error and
# without the synced entries from there on.
#
# Output seen, after 20 synced batches of 16 entries, with the flipped bits in batch 5:
#   no damage: 320 entries
#   last sector cut off: 319 entries
#   last sector zeroed: checksum error
#   bit in a payload: checksum error
#   bit in a length: 71 entries
#
# Where it matters: a Raft server needs manual repair after a power cut, or forgets entries that it has acknowledged.
#
# Needs cargo. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "probe"
edition = "2021"

[dependencies]
chunked-wal = "=0.2.3"
raft-log = "=0.4.6"

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::sync::mpsc::{sync_channel, SyncSender};
use std::sync::Arc;
use std::{fs, io};

use raft_log::api::{raft_log_writer::RaftLogWriter, types::Types};
use raft_log::{Config, RaftLog};

#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Probe;

impl Types for Probe {
    type LogId = (u64, u64);
    type LogPayload = String;
    type Vote = (u64, u64);
    type UserData = String;
    type Callback = SyncSender<io::Result<()>>;

    fn log_index(id: &(u64, u64)) -> u64 {
        id.1
    }

    fn payload_size(payload: &String) -> u64 {
        payload.len() as u64
    }
}

fn open(directory: &str) -> io::Result<RaftLog<Probe>> {
    RaftLog::open(Arc::new(Config::new(directory)))
}

fn write(directory: &str) -> io::Result<()> {
    fs::create_dir(directory)?;
    let mut log = open(directory)?;
    for first in (0..320).step_by(16) {
        log.append((first..first + 16).map(|index| ((1, index), format!("{:.<250}", format!("entry {index:03}")))))?;
        let (sender, receiver) = sync_channel(1);
        log.flush(true, Some(sender))?;
        receiver.recv().unwrap()?;
    }
    Ok(())
}

fn main() {
    let mut changed = false;
    for (case, expected) in [
        ("no damage", "320 entries"),
        ("last sector cut off", "319 entries"),
        ("last sector zeroed", "checksum error"),
        ("bit in a payload", "checksum error"),
        ("bit in a length", "71 entries"),
    ] {
        write(case).unwrap();
        let path = format!("{case}/r-00_000_000_000_000_000_000.wal");
        let mut bytes = fs::read(&path).unwrap();
        let last_sector = (bytes.len() - 1) / 512 * 512;
        let payload = bytes.windows(9).position(|it| it == b"entry 071").unwrap();
        match case {
            "last sector cut off" => bytes.truncate(last_sector),
            "last sector zeroed" => bytes[last_sector..].fill(0),
            "bit in a payload" => bytes[payload + 100] ^= 1,
            "bit in a length" => bytes[payload - 3] ^= 2, // adds 128 KiB to the big-endian u32 before the payload
            _ => {}
        }
        fs::write(&path, bytes).unwrap();

        let seen = match open(case).and_then(|log| log.read(0, 320).collect::<io::Result<Vec<_>>>()) {
            Ok(entries) => format!("{} entries", entries.len()),
            Err(error) if error.to_string().contains("checksum mismatch") => "checksum error".to_string(),
            Err(error) => error.to_string(),
        };
        println!("{case}: {seen}");
        changed |= seen != expected;
    }
    std::process::exit(changed.into());
}
RUST
echo "raft-log 0.4.6, chunked-wal 0.2.3"
cargo run --quiet
