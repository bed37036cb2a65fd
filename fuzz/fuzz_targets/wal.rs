//! Fuzzes the import of a log in Consul's format `wal`.
//!
//! The first `LIST_BYTES` of the input are the `BoltDB` file that lists the segments. The rest is
//! the file of the first segment. Checksums are recomputed, so that mutations reach what they
//! protect.

#![no_main]

use herald_fuzz::consul::{DataDir, repair_meta_page};

const LIST_BYTES: usize = 1024;
const SEGMENT: &str = "wal/00000000000000000001-0000000000000000.wal";
const SEGMENT_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 8;
const COMMIT_FRAME: u8 = 3;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut bytes = input.to_vec();
    let Some((list, segment)) = bytes.split_at_mut_checked(LIST_BYTES) else {
        return;
    };
    repair_meta_page(list);
    repair_commits(segment);
    let data = DataDir::open("wal");
    data.write("wal/wal-meta.db", list);
    data.write(SEGMENT, segment);
    let Ok(whole) = data.import() else {
        return;
    };
    data.write(SEGMENT, &segment[..segment.len() / 2]);
    if let Ok(cut) = data.import() {
        assert!(cut.index <= whole.index, "a torn write adds no entries");
    }
});

/// Recomputes the checksum in each commit frame, which covers the bytes since the previous commit
/// frame. A checksum of 0 is left as it is, so that the fuzzer can produce a torn write.
fn repair_commits(segment: &mut [u8]) {
    let mut write_start = 0;
    let mut offset = SEGMENT_HEADER_BYTES;
    while offset + FRAME_HEADER_BYTES <= segment.len() {
        // A frame header has the type in its first byte and a number in its last four. The number
        // is the checksum in a commit frame. In any other frame it is the length of the body, which
        // is padded to a multiple of 8.
        let number = u32::from_le_bytes(segment[offset + 4..offset + 8].try_into().unwrap());
        if segment[offset] != COMMIT_FRAME {
            offset += FRAME_HEADER_BYTES + (number as usize).next_multiple_of(8);
            continue;
        }
        if number != 0 {
            let checksum = crc32c::crc32c(&segment[write_start..offset]);
            segment[offset + 4..offset + 8].copy_from_slice(&checksum.to_le_bytes());
        }
        offset += FRAME_HEADER_BYTES;
        write_start = offset;
    }
}
