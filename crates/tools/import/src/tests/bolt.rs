//! The structure of a `BoltDB` file.

use std::error::Error;
use std::fs::File;

use proptest::collection::vec;
use proptest::prelude::*;

use super::assert_contains;
use super::files::{
    DataDir, Meta, PAGE_BYTES, Pair, bolt_file, bolt_file_with, branch, bucket, inline_bucket,
    leaf, page_header,
};
use crate::bolt::{Bolt, BoltError};

const NO_HEADER: &str = "it is not a BoltDB file, or its header is damaged";

/// Returns the contents of the bucket `logs`.
fn read(bytes: &[u8]) -> Result<Vec<Pair>, Box<dyn Error>> {
    let data = DataDir::new();
    data.write("db", bytes);
    let file = File::open(data.path("db"))?;
    let mut found = Vec::new();
    Bolt::open(&file)?.read_bucket::<BoltError>("logs", &mut |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        Ok(())
    })?;
    Ok(found)
}

fn pairs(keys: &[u8]) -> Vec<Pair> {
    keys.iter().map(|&key| (vec![key], vec![key; 3])).collect()
}

/// Returns a file of four pages with the keys `a` and `b`.
fn small_file(page_bytes: usize) -> Vec<u8> {
    bolt_file_with(page_bytes, &[bucket("logs", 3), leaf(&pairs(b"ab"))])
}

/// Returns a file in which the root on page 2 leads to the key `a`, and that on page 3 to `b`.
fn file_with_two_roots() -> Vec<u8> {
    let root = |keys: &[u8]| leaf(&[inline_bucket("logs", &pairs(keys))]);
    bolt_file(&[root(b"a"), root(b"b")])
}

#[test]
fn tree_is_read_in_the_order_of_its_keys() {
    // These are the pages 2 to 8.
    let file = bolt_file(&[
        bucket("logs", 3),
        branch(&[8, 4]),
        branch(&[7, 5, 6]),
        leaf(&pairs(b"de")),
        leaf(&pairs(b"fgh")),
        leaf(&pairs(b"c")),
        leaf(&pairs(b"ab")),
    ]);
    assert_eq!(read(&file).unwrap(), pairs(b"abcdefgh"));
}

#[test]
fn inline_bucket_is_found_among_others() {
    let root = leaf(&[
        inline_bucket("conf", &pairs(b"x")),
        inline_bucket("logs", &pairs(b"ab")),
        inline_bucket("more", &pairs(b"y")),
    ]);
    assert_eq!(read(&bolt_file(&[root])).unwrap(), pairs(b"ab"));
}

#[test]
fn missing_bucket_is_an_error() {
    let file = bolt_file(&[leaf(&[inline_bucket("conf", &[])])]);
    assert_contains(&read(&file).unwrap_err(), "it has no bucket \"logs\"");
}

#[test]
fn page_without_elements_is_an_empty_bucket() {
    for page in [leaf(&[]), branch(&[])] {
        assert!(read(&bolt_file(&[bucket("logs", 3), page])).unwrap().is_empty());
    }
}

#[test]
fn value_continues_on_overflow_pages() {
    let large = [(b"key".to_vec(), b"0123456789".repeat(1_000))];
    assert_eq!(read(&bolt_file(&[bucket("logs", 3), leaf(&large)])).unwrap(), large);
}

#[test]
fn later_transaction_wins_on_either_meta_page() {
    // The first meta page has transaction 1, and leads to the key `a`.
    for (transaction, expected) in [(0, b"a"), (2, b"b")] {
        let mut file = file_with_two_roots();
        let second = Meta { root: 3, transaction, ..Meta::of(&file, PAGE_BYTES) };
        second.write(&mut file, PAGE_BYTES);
        assert_eq!(read(&file).unwrap(), pairs(expected));
    }
}

#[test]
fn torn_meta_page_leaves_the_transaction_before() {
    let mut file = file_with_two_roots();
    let second = Meta { root: 3, transaction: 2, ..Meta::of(&file, PAGE_BYTES) };
    second.write(&mut file, PAGE_BYTES);
    // This is the last byte of the checksum.
    file[PAGE_BYTES + 79] ^= 1;
    assert_eq!(read(&file).unwrap(), pairs(b"a"));
}

#[test]
fn second_meta_page_is_found_without_the_first() {
    for page_bytes in [4_096, 8_192, 16_384, 65_536] {
        let mut file = small_file(page_bytes);
        Meta::of(&file, page_bytes).write(&mut file, page_bytes);
        file[..page_bytes].fill(0);
        assert_eq!(read(&file).unwrap(), pairs(b"ab"), "{page_bytes}");
    }
}

#[test]
fn other_magic_number_or_version_is_refused() {
    let mut file = small_file(PAGE_BYTES);
    let valid = Meta::of(&file, PAGE_BYTES);
    for meta in [Meta { magic: 1, ..valid }, Meta { version: 3, ..valid }] {
        meta.write(&mut file, 0);
        assert_contains(&read(&file).unwrap_err(), NO_HEADER);
    }
    assert_contains(&read(&[]).unwrap_err(), NO_HEADER);
}

#[test]
fn page_has_at_least_512_bytes() {
    assert_eq!(read(&small_file(512)).unwrap(), pairs(b"ab"));
    assert_contains(&read(&small_file(511)).unwrap_err(), NO_HEADER);
}

#[test]
fn file_may_be_longer_than_its_pages_but_not_shorter() {
    let mut file = small_file(512);
    file.resize(4_096, 0);
    assert_eq!(read(&file).unwrap(), pairs(b"ab"));
    let error = read(&file[..2_047]).unwrap_err();
    assert_contains(&error, "it is truncated: 4 pages do not fit into 2047 bytes");
}

#[test]
fn page_beyond_the_transaction_is_refused() {
    let mut file = small_file(PAGE_BYTES);
    let meta = Meta { pages: 3, ..Meta::of(&file, PAGE_BYTES) };
    meta.write(&mut file, 0);
    assert_contains(&read(&file).unwrap_err(), "page 3 is out of range");
}

#[test]
fn page_is_read_at_most_once() {
    // Page 2 is the root, page 3 the branch, and page 4 the leaf. Columns: the children of the
    // branch, and the page that would be read twice.
    for (children, page) in [([4, 4], 4), ([4, 3], 3), ([2, 4], 2)] {
        let file = bolt_file(&[bucket("logs", 3), branch(&children), leaf(&pairs(b"a"))]);
        let reason = format!("page {page} is out of range, or is used twice");
        assert_contains(&read(&file).unwrap_err(), &reason);
    }
}

#[test]
fn page_with_another_number_is_refused() {
    let mut file = small_file(PAGE_BYTES);
    // A page begins with the low byte of its own number.
    file[3 * PAGE_BYTES] = 2;
    assert_contains(&read(&file).unwrap_err(), "page 3 is damaged");
}

#[test]
fn freelist_page_in_the_tree_is_refused() {
    let freelist_flags = 16;
    let file = bolt_file(&[bucket("logs", 3), page_header(freelist_flags, 1)]);
    assert_contains(&read(&file).unwrap_err(), "a page has the unknown type 16");
}

#[test]
fn value_may_fill_its_page_but_not_exceed_it() {
    // The header, the element and the key take 33 bytes.
    let full = [(b"k".to_vec(), vec![7; PAGE_BYTES - 33])];
    let mut file = bolt_file(&[bucket("logs", 3), leaf(&full)]);
    assert_eq!(read(&file).unwrap(), full);
    // This is the low byte of the value's length.
    file[3 * PAGE_BYTES + 28] += 1;
    assert_contains(&read(&file).unwrap_err(), "an element points outside its page");
}

#[test]
fn tree_has_at_most_32_levels_of_branches() {
    let chain = |branches: u64| {
        let mut pages = vec![bucket("logs", 3)];
        // The branches start at page 3, and each points to the next page.
        pages.extend((0..branches).map(|level| branch(&[4 + level])));
        pages.push(leaf(&pairs(b"a")));
        bolt_file_with(512, &pages)
    };
    assert_eq!(read(&chain(32)).unwrap(), pairs(b"a"));
    assert_contains(&read(&chain(33)).unwrap_err(), "its tree is more than 32 pages deep");
}

#[test]
fn last_pages_may_be_reused_during_the_walk() {
    let bytes = bolt_file(&[
        bucket("logs", 3),
        branch(&[4, 5]),
        leaf(&pairs(b"a")),
        branch(&[6]),
        leaf(&pairs(b"b")),
    ]);
    let data = DataDir::new();
    data.write("db", &bytes);
    let file = File::open(data.path("db")).unwrap();
    let mut keys = Vec::new();

    let result = Bolt::open(&file).unwrap().read_bucket::<BoltError>("logs", &mut |key, _| {
        // Overwrite the whole file, so that `b` can only come from pages that were read ahead.
        data.write("db", vec![0_u8; bytes.len()]);
        keys.push(key[0]);
        Ok(())
    });

    result.unwrap();
    assert_eq!(keys, b"ab");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn any_keys_and_values_are_read_back(
        written in vec((vec(any::<u8>(), 1..9), vec(any::<u8>(), 0..300)), 0..8),
    ) {
        let file = bolt_file_with(512, &[bucket("logs", 3), leaf(&written)]);
        prop_assert_eq!(read(&file).unwrap(), written);
    }
}
