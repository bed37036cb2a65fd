//! Fuzzes a restore: the archive, and the records of a snapshot of Consul inside it.
//!
//! The first byte says which layer of an archive the rest of the input is: `g` for the gzip file,
//! `t` for the tar file inside it, or `s` for the state inside that. The target adds the outer
//! layers, with correct checksums. `raft_log` fuzzes the records of herald's own snapshots.

#![no_main]

use std::io::Write as _;

use data_encoding::HEXLOWER;
use flate2::Compression;
use flate2::write::GzEncoder;
use ring::digest::{SHA256, digest};

use herald_store::archive::{ArchiveError, Builder, Contents, read, verify_compression};

const MAX_STATE_BYTES: u64 = 1 << 20;

const TAR_BLOCK_BYTES: usize = 512;
// The offsets of two fields of a tar header.
const CHECKSUM_OFFSET: usize = 148;
const MAGIC_OFFSET: usize = 257;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    match input {
        [b'g', gzip @ ..] => drop(restore(gzip)),
        [b't', tar @ ..] => drop(restore(&compress(&repair_headers(tar)))),
        [b's', state @ ..] => {
            let contents = restore(&pack(state)).expect("an archive that was just built is intact");
            assert_eq!(contents.state, state);
        }
        _ => {}
    }
});

/// Reads an archive, and decodes its state as a server does. Returns `None` if it is not intact.
fn restore(archive: &[u8]) -> Option<Contents> {
    let contents = read(archive, MAX_STATE_BYTES).ok()?;
    assert!(contents.state.len() as u64 <= MAX_STATE_BYTES);
    verify_compression(archive).expect("an archive that can be read is complete");
    // The loss of even the last byte must be noticed.
    assert!(read(&archive[..archive.len() - 1], MAX_STATE_BYTES).is_err());
    // `Foreign` means that herald has not written the state, which is then read as Consul's.
    if matches!(contents.decode(), Err(ArchiveError::Foreign)) {
        drop(herald_import::convert_for_restore(&contents));
    }
    Some(contents)
}

/// Recomputes the checksum of each block that has the magic number of a tar header.
fn repair_headers(tar: &[u8]) -> Vec<u8> {
    let mut repaired = tar.to_vec();
    for block in repaired.chunks_exact_mut(TAR_BLOCK_BYTES) {
        if block[MAGIC_OFFSET..].starts_with(b"ustar") {
            // The checksum is the sum of the block's bytes, with spaces in the 8 bytes of its own
            // field. It is written as six octal digits and a NUL.
            block[CHECKSUM_OFFSET..][..8].fill(b' ');
            let sum: u32 = block.iter().copied().map(u32::from).sum();
            block[CHECKSUM_OFFSET..][..7].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        }
    }
    repaired
}

fn compress(tar: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
    encoder.write_all(tar).unwrap();
    encoder.finish().unwrap()
}

/// Builds an intact archive around `state`.
fn pack(state: &[u8]) -> Vec<u8> {
    let meta: &[u8] = br#"{"Term": 2, "Index": 100}"#;
    let mut archive = Vec::new();
    let mut sums = Vec::new();
    let mut builder = Builder::new(&mut archive);
    for (name, content) in [("meta.json", meta), ("state.bin", state)] {
        builder.add(name, content).unwrap();
        writeln!(sums, "{}  {name}", HEXLOWER.encode(digest(&SHA256, content).as_ref())).unwrap();
    }
    builder.add("SHA256SUMS", &sums).unwrap();
    builder.finish().unwrap();
    archive
}
