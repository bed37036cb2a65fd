//! Reads one bucket of a `BoltDB` file, which is a B+tree in pages of equal size.
//!
//! A page starts with its number (8 bytes), flags (2), a count of elements (2) and a count of the
//! following pages that it overflows into (4). Elements of 16 bytes follow, and then their data.
//! Integers are little endian.
//!
//! **Invariant**: a damaged file is an error, after at most one read of each page.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;

const MAGIC: u64 = 0xed0c_daed;
const VERSION: u64 = 2;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// The size of a meta page's header and fields, without their checksum.
const META_BYTES: usize = 72;
const BRANCH: u64 = 1;
const LEAF: u64 = 2;
/// Far deeper than any real tree.
const MAX_DEPTH: usize = 32;

/// Receives the keys and values of a bucket in order.
type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), String> + 'a;

/// An open file.
pub(crate) struct Bolt<'a> {
    file: &'a File,
    page_bytes: u64,
    pages: u64,
    root: u64,
    visited: HashSet<u64>,
    /// The pages that were read before their turn.
    read_ahead: HashMap<u64, Vec<u8>>,
}

impl<'a> Bolt<'a> {
    /// Finds the last complete transaction, which one of the first two pages describes.
    pub(crate) fn open(file: &'a File) -> Result<Self, String> {
        let file_bytes = file.metadata().map_err(|it| it.to_string())?.len();
        let meta_at = |offset: u64| {
            let mut page = [0; META_BYTES + 8];
            file.read_exact_at(&mut page, offset).ok()?;
            let field = |at, bytes| number(&page, HEADER_BYTES + at, bytes).ok();
            let is_valid = (field(0, 4)?, field(4, 4)?) == (MAGIC, VERSION)
                && field(56, 8)? == fnv1a(&page[HEADER_BYTES..META_BYTES])
                && field(8, 4)? >= 512;
            // The transaction, the page size, the root and the number of pages.
            is_valid.then_some((field(48, 8)?, field(8, 4)?, field(16, 8)?, field(40, 8)?))
        };
        // The second page starts at the page size, which only a valid first page would tell.
        let offsets = [0, 4 << 10, 8 << 10, 16 << 10, 64 << 10];
        let newest = offsets.into_iter().filter_map(meta_at).max();
        let (_, page_bytes, root, pages) =
            newest.ok_or("it is not a BoltDB file, or its header is damaged")?;
        if pages > file_bytes / page_bytes {
            return Err(format!(
                "it is truncated: {pages} pages do not fit into {file_bytes} bytes"
            ));
        }
        Ok(Self {
            file,
            page_bytes,
            pages,
            root,
            visited: HashSet::new(),
            read_ahead: HashMap::new(),
        })
    }

    /// Passes the contents of the top-level bucket `name` to `visit`.
    pub(crate) fn read_bucket(mut self, name: &str, visit: &mut Visitor<'_>) -> Result<(), String> {
        let mut bucket = None;
        self.walk(self.root, 0, &mut |key, value| {
            if key == name.as_bytes() {
                bucket = Some(value.to_vec());
            }
            Ok(())
        })?;
        let bucket = bucket.ok_or_else(|| format!("it has no bucket {name:?}"))?;
        match number(&bucket, 0, 8)? {
            // A small bucket has its only page inside its value, after the root and a sequence.
            0 => self.walk_page(bucket.get(16..).unwrap_or_default(), 0, visit),
            root => {
                self.read_last_pages(root)?;
                self.walk(root, 0, visit)
            }
        }
    }

    /// Reads the last page of each level from `page` down. A running Consul replaces these with each
    /// entry that it appends, and would have reused them by the end of the walk.
    fn read_last_pages(&mut self, mut page: u64) -> Result<(), String> {
        for _ in 0..MAX_DEPTH {
            let bytes = self.read_page(page)?;
            let count = to_usize(number(&bytes, 10, 2)?);
            if number(&bytes, 8, 2)? != BRANCH || count == 0 {
                self.read_ahead.insert(page, bytes);
                break;
            }
            let child = number(&bytes, HEADER_BYTES + (count - 1) * ELEMENT_BYTES + 8, 8)?;
            self.read_ahead.insert(page, bytes);
            page = child;
        }
        Ok(())
    }

    fn walk(&mut self, page: u64, depth: usize, visit: &mut Visitor<'_>) -> Result<(), String> {
        if depth > MAX_DEPTH {
            return Err(format!("its tree is more than {MAX_DEPTH} pages deep"));
        }
        let bytes = match self.read_ahead.remove(&page) {
            Some(bytes) => bytes,
            None => self.read_page(page)?,
        };
        self.walk_page(&bytes, depth, visit)
    }

    /// Reads a page together with those that it overflows into.
    fn read_page(&mut self, page: u64) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        self.append_page(page, &mut bytes)?;
        if number(&bytes, 0, 8)? != page {
            return Err(format!("page {page} is damaged"));
        }
        for overflow in 1..=number(&bytes, 12, 4)? {
            self.append_page(page + overflow, &mut bytes)?;
        }
        Ok(bytes)
    }

    fn append_page(&mut self, page: u64, bytes: &mut Vec<u8>) -> Result<(), String> {
        if page >= self.pages || !self.visited.insert(page) {
            return Err(format!("page {page} is out of range, or is used twice"));
        }
        let start = bytes.len();
        bytes.resize(start + to_usize(self.page_bytes), 0);
        let read = self.file.read_exact_at(&mut bytes[start..], page * self.page_bytes);
        read.map_err(|error| format!("page {page}: {error}"))
    }

    fn walk_page(
        &mut self,
        page: &[u8],
        depth: usize,
        visit: &mut Visitor<'_>,
    ) -> Result<(), String> {
        let flags = number(page, 8, 2)?;
        for position in 0..to_usize(number(page, 10, 2)?) {
            let element = HEADER_BYTES + position * ELEMENT_BYTES;
            let field = |at| number(page, element + at, 4).map(to_usize);
            match flags {
                BRANCH => self.walk(number(page, element + 8, 8)?, depth + 1, visit)?,
                LEAF => {
                    // The data's position counts from the element.
                    let (start, key_bytes) = (element.saturating_add(field(4)?), field(8)?);
                    let key = slice(page, start, key_bytes)?;
                    visit(key, slice(page, start + key_bytes, field(12)?)?)?;
                }
                _ => return Err(format!("a page has the unknown type {flags}")),
            }
        }
        Ok(())
    }
}

fn slice(page: &[u8], start: usize, length: usize) -> Result<&[u8], String> {
    let bytes = page.get(start..start.saturating_add(length));
    bytes.ok_or_else(|| "an element points outside its page".to_owned())
}

fn number(page: &[u8], start: usize, length: usize) -> Result<u64, String> {
    let bytes = slice(page, start, length)?.iter().rev();
    Ok(bytes.fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn to_usize(number: u64) -> usize {
    number.try_into().unwrap_or(usize::MAX)
}

fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
