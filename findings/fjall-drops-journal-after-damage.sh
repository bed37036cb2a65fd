#!/usr/bin/env bash
# fjall 3.1.13 drops synced writes without an error if a sector in the middle of its journal reads as zeros.
#
# Recovery takes the first record that it cannot decode for the end of the journal, and truncates the file there. The
# intact batches behind it are erased by opening the database. A flipped bit in a value, by contrast, is reported.
#
# Output seen, after 20 batches of 16 entries with PersistMode::SyncAll, and damage in batch 5:
#   no damage: Ok(320), last entry still in the file: true
#   bit in a value: Err("JournalRecovery(ChecksumMismatch)"), last entry still in the file: true
#   zeroed sector: Ok(64), last entry still in the file: false
#
# Where it matters: a Raft log. The server starts as if it had never acknowledged the lost entries.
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
fjall = "=3.1.13"
lsm-tree = "=3.1.10"

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::fs;

use fjall::{Database, PersistMode};

fn value(index: u64) -> String {
    format!("{:.<250}", format!("entry {index:03}"))
}

fn find(bytes: &[u8], index: u64) -> Option<usize> {
    let value = value(index);
    bytes.windows(value.len()).position(|it| it == value.as_bytes())
}

fn write(directory: &str) -> fjall::Result<()> {
    let database = Database::builder(directory).open()?;
    let log = database.keyspace("log", Default::default)?;
    for first in (0..320u64).step_by(16) {
        let mut batch = database.batch().durability(Some(PersistMode::SyncAll));
        for index in first..first + 16 {
            batch.insert(&log, index.to_be_bytes(), value(index));
        }
        batch.commit()?;
    }
    Ok(())
}

fn count(directory: &str) -> fjall::Result<usize> {
    let database = Database::builder(directory).open()?;
    database.keyspace("log", Default::default)?.len()
}

fn main() {
    let mut changed = false;
    for (case, expected, expected_kept) in [
        ("no damage", Ok(320), true),
        ("bit in a value", Err("JournalRecovery(ChecksumMismatch)".to_string()), true),
        ("zeroed sector", Ok(64), false),
    ] {
        write(case).unwrap();
        let path = format!("{case}/0.jnl");
        let mut bytes = fs::read(&path).unwrap();
        let at = find(&bytes, 71).unwrap();
        match case {
            "bit in a value" => bytes[at + 100] ^= 1,
            "zeroed sector" => bytes[at / 512 * 512..][..512].fill(0),
            _ => {}
        }
        fs::write(&path, bytes).unwrap();

        let result = count(case).map_err(|error| format!("{error:?}"));
        let kept = find(&fs::read(&path).unwrap(), 319).is_some();
        println!("{case}: {result:?}, last entry still in the file: {kept}");
        changed |= result != expected || kept != expected_kept;
    }
    std::process::exit(changed.into());
}
RUST
echo "fjall 3.1.13"
cargo run --quiet
