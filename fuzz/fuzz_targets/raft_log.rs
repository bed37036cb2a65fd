//! Fuzzes the storage formats of the Raft log: entries, commands, snapshots and snapshot headers.
//!
//! The checksums in the input are recomputed first. Otherwise nearly every mutated input would be
//! rejected because of a wrong checksum.

#![no_main]

use std::sync::LazyLock;

use herald_fuzz::assert_stable;
use herald_raft::{reencode_entry, reencode_header};
use herald_store::{State, open_server, snapshot, stored};

/// The size of the magic number and the format version, with which a snapshot and its header start.
const PREAMBLE_BYTES: usize = 10;
/// The offset of the length field in a command and in a chunk of a snapshot.
const LENGTH_OFFSET: usize = 4;

/// The state that commands are applied to. It has a node, a session and locks.
static STATE: LazyLock<State> = LazyLock::new(|| {
    snapshot::read(&mut &include_bytes!("../../tests/vectors/stored/locks.snapshot")[..]).unwrap()
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut bytes = input.to_vec();
    // The magic number tells a snapshot header (`hrldsnap`) from a snapshot (`herald\x1aS`). Any
    // other input is tried both as a log entry and as a command.
    if input.starts_with(b"hrldsnap") {
        repair(&mut bytes, PREAMBLE_BYTES);
        // `reencode_header` decodes its input and encodes it again. `assert_stable` checks that
        // doing so twice gives the same bytes as doing so once.
        assert_stable(reencode_header, &bytes);
    } else if input.starts_with(b"herald\x1aS") {
        restore(&mut bytes);
    } else {
        assert_stable(reencode_entry, input);
        repair(&mut bytes, LENGTH_OFFSET);
        apply(&bytes);
    }
});

/// Recomputes the length and the checksum of a frame with the layout
/// `{…, length u32, body, crc32c u32}`. `length_at` is the offset of the length field.
fn repair(frame: &mut [u8], length_at: usize) {
    // The length and the checksum take 4 bytes each.
    if let Some(length) = frame.len().checked_sub(length_at + 8) {
        frame[length_at..][..4].copy_from_slice(&u32::try_from(length).unwrap().to_le_bytes());
        let (covered, checksum) = frame.split_last_chunk_mut().unwrap();
        *checksum = crc32c::crc32c(covered).to_le_bytes();
    }
}

/// Decodes `bytes` as a command, checks that it survives re-encoding, and applies it to `STATE`.
fn apply(bytes: &[u8]) {
    let Ok(command) = stored::decode(bytes) else {
        return;
    };
    let encoded = stored::encode(&command);
    assert_eq!(stored::decode(&encoded).as_ref(), Ok(&command));
    let mut writer = open_server().0.recover(STATE.clone()).unwrap().finish();
    let outcome = writer.apply(vec![(writer.applied().next(), command)]);
    outcome.expect("a command is applied or refused");
    assert_survives_restart(&writer.state());
}

/// Repairs the checksums of a snapshot, and restores a state from it if it is valid.
fn restore(bytes: &mut [u8]) {
    let mut rest = bytes.get_mut(PREAMBLE_BYTES..).unwrap_or_default();
    while let Some(field) = rest.get(LENGTH_OFFSET..LENGTH_OFFSET + 4) {
        let length = u32::from_le_bytes(field.try_into().unwrap()) as usize;
        // The length and the checksum take 4 bytes each.
        let chunk_bytes = rest.len().min(LENGTH_OFFSET + length + 8);
        let (chunk, following) = rest.split_at_mut(chunk_bytes);
        repair(chunk, LENGTH_OFFSET);
        rest = following;
    }
    if let Ok(state) = snapshot::read(&mut &*bytes) {
        let writer = open_server().0.recover(state).unwrap().finish();
        assert_survives_restart(&writer.state());
    }
}

/// Asserts that `state` is the same after it has been written to a snapshot and read back.
fn assert_survives_restart(state: &State) {
    let mut bytes = Vec::new();
    snapshot::write(state, &mut bytes).unwrap();
    let restored = snapshot::read(&mut &bytes[..]).expect("a server reads its own snapshot");
    assert_eq!(restored.digest(), state.digest());
}
