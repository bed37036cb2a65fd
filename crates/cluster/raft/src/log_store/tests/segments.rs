//! Tests of the segments after power failures and damage.

use std::fs;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const SECTOR_BYTES: usize = 512;
/// Where the batches of a segment start.
const FIRST_BATCH_OFFSET: usize = 8_192;

/// Every file of a log, by its path below the directory.
type Image = BTreeMap<PathBuf, Vec<u8>>;

fn image_of(directory: &TempDir) -> Image {
    let mut image = Image::new();
    for folder in [directory.0.clone(), directory.0.join("segments")] {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            // Reading fails for the folder `segments` itself.
            if let Ok(content) = fs::read(&path) {
                let relative = path.strip_prefix(&directory.0).unwrap();
                image.insert(relative.to_owned(), content);
            }
        }
    }
    image
}

fn segment(number: u64) -> PathBuf {
    format!("segments/{number:010}.log").into()
}

fn last_segment(image: &Image) -> PathBuf {
    image.keys().last().unwrap().clone()
}

/// Opens a log from a copy of the segments in `image`, and returns its entries. Also checks that
/// this log accepts a write, and still has it after being reopened.
async fn recover(image: &Image) -> Result<Vec<EntryOf<Types>>, OpenError> {
    let directory = TempDir::new();
    let tasks = Tasks::new();
    fs::create_dir_all(directory.0.join("segments")).unwrap();
    for (path, content) in image.iter().filter(|(path, _)| path.starts_with("segments")) {
        fs::write(directory.0.join(path), content).unwrap();
    }
    let mut log = LogStore::open(Some(&directory.0), &tasks)?;
    let entries = read_all(&mut log).await;

    let next_index = log.last_log_id().map_or(0, |last| last.index + 1);
    let next = vec![command(2, next_index, 10)];
    append(&mut log, next.clone()).await.unwrap();
    close(log).await;
    assert_eq!(read_all(&mut open(&directory, &tasks)).await, [entries.clone(), next].concat());
    Ok(entries)
}

/// Returns an open log with `batches` batches of 16 entries.
async fn filled_log(directory: &TempDir, batches: u64) -> LogStore {
    let mut log = open(directory, &Tasks::new());
    for start in (0..16 * batches).step_by(16) {
        append(&mut log, commands(start..start + 16)).await.unwrap();
    }
    log
}

/// Asserts that `error` reports the file `path` as damaged, and tells the operator what to do.
#[track_caller]
fn assert_named(error: &OpenError, path: &Path) {
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains(&format!("{} is damaged: ", path.display())), "{text}");
    assert!(text.contains("start again"), "{text}");
}

/// Returns what a power failure may leave of a file. `durable` is its content at the last sync, and
/// `written` is its content after the write that the failure interrupts.
fn tear(durable: &[u8], written: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let mut torn = written.to_vec();
    // At least half of the time, the file keeps its whole length.
    let length = rng.random_range(durable.len()..=written.len() * 2);
    torn.truncate(length);

    for (number, sector) in torn.chunks_mut(SECTOR_BYTES).enumerate() {
        // A sector is written completely, not at all, or up to some byte.
        let choices = [SECTOR_BYTES, SECTOR_BYTES, 0, rng.random_range(0..SECTOR_BYTES)];
        let written_bytes = choices[rng.random_range(0..choices.len())];
        for (position, byte) in sector.iter_mut().enumerate().skip(written_bytes) {
            let offset = number * SECTOR_BYTES + position;
            *byte = durable.get(offset).copied().unwrap_or(0);
        }
    }
    torn
}

fn flip_bit(bytes: &mut [u8], offset: usize) {
    bytes[offset] ^= 4;
}

fn zero_sector(bytes: &mut [u8], offset: usize) {
    let end = bytes.len().min(offset + SECTOR_BYTES);
    bytes[offset..end].fill(0);
}

#[tokio::test]
async fn power_failure_loses_only_the_unacknowledged_batch() {
    let directory = TempDir::new();
    let mut rng = StdRng::seed_from_u64(1);
    let mut log = filled_log(&directory, 0).await;
    let mut dropped = 0;

    // These 25 batches cover each kind of write: one that grows the file, one that overwrites
    // zeros, and one that starts a new segment.
    for start in (0..400).step_by(16) {
        let before = image_of(&directory);
        append(&mut log, commands(start..start + 16)).await.unwrap();
        let after = image_of(&directory);
        let path = last_segment(&after);
        // If the append has started a new segment, everything before the new batch was durable.
        // That batch starts at the last magic number in the file.
        let written = &after[&path];
        let batch_start = written.windows(4).rposition(|window| window == b"btch").unwrap();
        let durable = match before.get(&path) {
            Some(content) => content.as_slice(),
            None => &written[..batch_start],
        };

        // Tear each batch in four random ways, which makes 100 images in all.
        for _ in 0..4 {
            let mut image = after.clone();
            image.insert(path.clone(), tear(durable, written, &mut rng));

            let entries = recover(&image).await.unwrap();
            assert!(
                entries == commands(0..start) || entries == commands(0..start + 16),
                "batch {start}"
            );
            if entries.len() as u64 == start {
                dropped += 1;
            }
        }
    }
    assert!(dropped > 50, "only {dropped} of 100 images were torn");
}

#[tokio::test]
async fn damage_to_any_acknowledged_batch_is_named() {
    let directory = TempDir::new();
    // 35 batches take up three segments.
    close(filled_log(&directory, 35).await).await;
    let intact = image_of(&directory);
    let damages: [fn(&mut Vec<u8>, usize); 3] = [
        |bytes, offset| flip_bit(bytes, offset),
        |bytes, offset| zero_sector(bytes, offset),
        Vec::truncate,
    ];

    for (path, content) in intact.iter().filter(|(path, _)| path.starts_with("segments")) {
        let end = content.iter().rposition(|byte| *byte != 0).unwrap();
        // Try offsets throughout the batches, in the header (0 and 20), and at both ends of the
        // batches.
        let in_batches = (FIRST_BATCH_OFFSET..end).step_by(997);
        for offset in in_batches.chain([0, 20, FIRST_BATCH_OFFSET, end]) {
            for damage in damages {
                let mut image = intact.clone();
                damage(image.get_mut(path).unwrap(), offset);
                assert_named(&recover(&image).await.unwrap_err(), path);
            }
        }

        let mut image = intact.clone();
        image.remove(path);
        assert_named(&recover(&image).await.unwrap_err(), path);
    }
    assert!(intact.contains_key(&segment(3)), "a first, a middle and a last segment were damaged");
}

#[tokio::test]
async fn damage_after_a_crash_is_told_from_a_torn_write() {
    let directory = TempDir::new();
    let _log = filled_log(&directory, 5).await;
    // The log is still open, so it has recorded no progress. The later batches reveal the damage.
    let mut image = image_of(&directory);
    let inside_first_entries = 9_000..9_000 + SECTOR_BYTES;
    image.get_mut(&segment(1)).unwrap()[inside_first_entries].fill(0);
    assert_named(&recover(&image).await.unwrap_err(), &segment(1));
}

#[tokio::test]
async fn purged_segments_are_removed_and_the_metadata_survives() {
    let directory = TempDir::new();
    let mut log = filled_log(&directory, 0).await;
    let vote = VoteOf::<Types>::new_committed(1, ServerId(7));
    log.save_vote(&vote).await.unwrap();

    for start in (0..3_000).step_by(50) {
        append(&mut log, commands(start..start + 50)).await.unwrap();
        log.purge(make_log_id(1, start)).await.unwrap();
    }
    close(log).await;

    let image = image_of(&directory);
    let segments = image.keys().filter(|path| path.starts_with("segments")).count();
    assert!(segments <= 2, "{:?}", image.keys());
    let mut log = open(&directory, &Tasks::new());
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    // The last purge went up to and including entry 2,950.
    assert_eq!(read_all(&mut log).await, commands(2_951..3_000));
}

#[tokio::test]
async fn log_without_its_segments_does_not_look_empty() {
    let directory = TempDir::new();
    close(filled_log(&directory, 1).await).await;
    let folder = directory.0.join("segments");
    fs::remove_dir_all(&folder).unwrap();

    let error = LogStore::open(Some(&directory.0), &Tasks::new()).unwrap_err();
    assert_named(&error, &folder);
}
