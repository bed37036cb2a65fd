//! Reads one bucket of a `BoltDB` file, which is a B+tree in pages of equal size.
//!
//! A page starts with its number (8 bytes), flags (2), a count of elements (2) and a count of the
//! following pages that it overflows into (4). Elements of 16 bytes follow, and then their data.
//! Integers are little endian. The first two pages are meta pages, each of which describes the tree
//! as one transaction left it.
//!
//! **Invariant**: a damaged file is an error, after at most one read of each page.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

const MAGIC: u64 = 0xed0c_daed;
const VERSION: u64 = 2;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// The size of a meta page's header and fields, without their checksum.
const META_BYTES: usize = 72;
/// The size of a meta page's checksum.
const CHECKSUM_BYTES: usize = 8;
/// The size of the root and the sequence number with which the value of a bucket begins.
const BUCKET_HEADER_BYTES: usize = 16;
const MIN_PAGE_BYTES: u64 = 512;
/// Where a meta page may start. The second meta page starts at the page size, which is unknown if
/// the first is damaged. So the usual page sizes are all tried.
const META_OFFSETS: [u64; 5] = [0, 4 << 10, 8 << 10, 16 << 10, 64 << 10];
/// The flags of a page whose elements point to other pages.
const BRANCH: u64 = 1;
/// The flags of a page whose elements are keys and values.
const LEAF: u64 = 2;
/// Far deeper than any real tree.
const MAX_DEPTH: usize = 32;

// The fields of a page's header.
const PAGE_NUMBER: Range<usize> = 0..8;
const PAGE_FLAGS: Range<usize> = 8..10;
const PAGE_ELEMENT_COUNT: Range<usize> = 10..12;
const PAGE_OVERFLOW_COUNT: Range<usize> = 12..16;

// The fields of a meta page, counted from the end of its header.
const META_MAGIC: Range<usize> = 0..4;
const META_VERSION: Range<usize> = 4..8;
const META_PAGE_BYTES: Range<usize> = 8..12;
const META_ROOT: Range<usize> = 16..24;
const META_PAGE_COUNT: Range<usize> = 40..48;
const META_TRANSACTION: Range<usize> = 48..56;
const META_CHECKSUM: Range<usize> = 56..64;

// The fields of an element, counted from its start.
const BRANCH_CHILD: Range<usize> = 8..16;
const LEAF_KEY_OFFSET: Range<usize> = 4..8;
const LEAF_KEY_BYTES: Range<usize> = 8..12;
const LEAF_VALUE_BYTES: Range<usize> = 12..16;

/// The field of a bucket's value that has its root page, or 0 for an inline bucket.
const BUCKET_ROOT: Range<usize> = 0..8;

/// Receives the keys and values of a bucket in order.
type Visitor<'a, E> = dyn FnMut(&[u8], &[u8]) -> Result<(), E> + 'a;

/// A file cannot be read, or is damaged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BoltError {
    #[error(transparent)]
    Metadata(io::Error),
    #[error("it is not a BoltDB file, or its header is damaged")]
    Header,
    #[error("it is truncated: {pages} pages do not fit into {file_bytes} bytes")]
    Truncated { pages: u64, file_bytes: u64 },
    #[error("it has no bucket {0:?}")]
    NoBucket(String),
    #[error("its tree is more than {MAX_DEPTH} pages deep")]
    TooDeep,
    #[error("page {0} is damaged")]
    WrongPageNumber(u64),
    #[error("page {0} is out of range, or is used twice")]
    InvalidPointer(u64),
    #[error("page {0}: {1}")]
    Read(u64, io::Error),
    #[error("a page has the unknown type {0}")]
    PageType(u64),
    #[error("an element points outside its page")]
    OutsidePage,
}

/// An open file.
pub(crate) struct Bolt<'a> {
    file: &'a File,
    page_bytes: u64,
    pages: u64,
    root: u64,
    /// The pages read so far. Reading one twice is an error, which ends a cycle in a damaged tree.
    visited: HashSet<u64>,
    /// The pages that were read before the walk reaches them.
    read_ahead: HashMap<u64, Vec<u8>>,
}

/// The description of a complete transaction. A later transaction compares as greater, because
/// `transaction` is the first field.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Meta {
    transaction: u64,
    page_bytes: u64,
    root: u64,
    pages: u64,
}

impl Meta {
    /// Reads the meta page at `offset`. Returns `None` unless there is an intact one.
    fn read(file: &File, offset: u64) -> Option<Self> {
        let mut page = [0; META_BYTES + CHECKSUM_BYTES];
        file.read_exact_at(&mut page, offset).ok()?;
        let field = |range: Range<usize>| number(&page[HEADER_BYTES..], range).ok();

        let is_valid = field(META_MAGIC)? == MAGIC
            && field(META_VERSION)? == VERSION
            && field(META_CHECKSUM)? == fnv1a(&page[HEADER_BYTES..META_BYTES])
            && field(META_PAGE_BYTES)? >= MIN_PAGE_BYTES;
        if !is_valid {
            return None;
        }
        Some(Self {
            transaction: field(META_TRANSACTION)?,
            page_bytes: field(META_PAGE_BYTES)?,
            root: field(META_ROOT)?,
            pages: field(META_PAGE_COUNT)?,
        })
    }
}

impl<'a> Bolt<'a> {
    /// Finds the last complete transaction, which one of the first two pages describes.
    pub(crate) fn open(file: &'a File) -> Result<Self, BoltError> {
        let file_bytes = file.metadata().map_err(BoltError::Metadata)?.len();
        let newest = META_OFFSETS.into_iter().filter_map(|offset| Meta::read(file, offset)).max();
        let Some(Meta { page_bytes, root, pages, .. }) = newest else {
            return Err(BoltError::Header);
        };
        if pages > file_bytes / page_bytes {
            return Err(BoltError::Truncated { pages, file_bytes });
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
    pub(crate) fn read_bucket<E: From<BoltError>>(
        mut self,
        name: &str,
        visit: &mut Visitor<'_, E>,
    ) -> Result<(), E> {
        // The keys of the root tree are the names of the top-level buckets.
        let mut bucket = None;
        self.walk::<BoltError>(self.root, 0, &mut |key, value| {
            if key == name.as_bytes() {
                bucket = Some(value.to_vec());
            }
            Ok(())
        })?;
        let bucket = bucket.ok_or_else(|| BoltError::NoBucket(name.to_owned()))?;

        let root = number(&bucket, BUCKET_ROOT)?;
        if root == 0 {
            // A small bucket has its only page inside its value.
            let inline_page = bucket.get(BUCKET_HEADER_BYTES..).unwrap_or_default();
            return self.walk_page(inline_page, 0, visit);
        }
        self.read_last_pages(root)?;
        self.walk(root, 0, visit)
    }

    /// Reads the last page of each level from `page` down into `read_ahead`. A running Consul
    /// replaces these pages whenever it appends an entry, and then reuses the old ones. The walk
    /// reaches them last, when they might already be overwritten.
    fn read_last_pages(&mut self, mut page: u64) -> Result<(), BoltError> {
        for _ in 0..MAX_DEPTH {
            let bytes = self.read_page(page)?;
            let count = to_usize(number(&bytes, PAGE_ELEMENT_COUNT)?);
            if number(&bytes, PAGE_FLAGS)? != BRANCH || count == 0 {
                self.read_ahead.insert(page, bytes);
                break;
            }
            let last_element = element_at(&bytes, count - 1);
            let child = number(last_element, BRANCH_CHILD)?;
            self.read_ahead.insert(page, bytes);
            page = child;
        }
        Ok(())
    }

    /// Passes the keys and values in the subtree at `page` to `visit`.
    fn walk<E: From<BoltError>>(
        &mut self,
        page: u64,
        depth: usize,
        visit: &mut Visitor<'_, E>,
    ) -> Result<(), E> {
        if depth > MAX_DEPTH {
            return Err(BoltError::TooDeep.into());
        }
        let bytes = match self.read_ahead.remove(&page) {
            Some(bytes) => bytes,
            None => self.read_page(page)?,
        };
        self.walk_page(&bytes, depth, visit)
    }

    /// Reads a page together with those that it overflows into.
    fn read_page(&mut self, page: u64) -> Result<Vec<u8>, BoltError> {
        let mut bytes = Vec::new();
        self.append_page(page, &mut bytes)?;
        if number(&bytes, PAGE_NUMBER)? != page {
            return Err(BoltError::WrongPageNumber(page));
        }
        for overflow in 1..=number(&bytes, PAGE_OVERFLOW_COUNT)? {
            self.append_page(page + overflow, &mut bytes)?;
        }
        Ok(bytes)
    }

    fn append_page(&mut self, page: u64, bytes: &mut Vec<u8>) -> Result<(), BoltError> {
        if page >= self.pages || !self.visited.insert(page) {
            return Err(BoltError::InvalidPointer(page));
        }
        let start = bytes.len();
        bytes.resize(start + to_usize(self.page_bytes), 0);
        self.file
            .read_exact_at(&mut bytes[start..], page * self.page_bytes)
            .map_err(|error| BoltError::Read(page, error))
    }

    /// Like `walk`, for a page whose content has been read.
    fn walk_page<E: From<BoltError>>(
        &mut self,
        page: &[u8],
        depth: usize,
        visit: &mut Visitor<'_, E>,
    ) -> Result<(), E> {
        let flags = number(page, PAGE_FLAGS)?;
        let count = to_usize(number(page, PAGE_ELEMENT_COUNT)?);
        for position in 0..count {
            let element = element_at(page, position);
            match flags {
                BRANCH => {
                    let child = number(element, BRANCH_CHILD)?;
                    self.walk(child, depth + 1, visit)?;
                }
                LEAF => {
                    let key_offset = to_usize(number(element, LEAF_KEY_OFFSET)?);
                    let key_bytes = to_usize(number(element, LEAF_KEY_BYTES)?);
                    let value_bytes = to_usize(number(element, LEAF_VALUE_BYTES)?);
                    // The offset counts from the element, and the value follows the key.
                    let key = slice(element, key_offset, key_bytes)?;
                    let value = slice(element, key_offset + key_bytes, value_bytes)?;
                    visit(key, value)?;
                }
                _ => return Err(BoltError::PageType(flags).into()),
            }
        }
        Ok(())
    }
}

/// Returns the rest of `page` from the element at `position` on. The result is empty if the element
/// is outside the page.
fn element_at(page: &[u8], position: usize) -> &[u8] {
    let start = HEADER_BYTES + position * ELEMENT_BYTES;
    page.get(start..).unwrap_or_default()
}

fn slice(page: &[u8], start: usize, length: usize) -> Result<&[u8], BoltError> {
    let bytes = page.get(start..start.saturating_add(length));
    bytes.ok_or(BoltError::OutsidePage)
}

/// Reads the little-endian integer in `field`, which has at most 8 bytes.
fn number(bytes: &[u8], field: Range<usize>) -> Result<u64, BoltError> {
    let digits = slice(bytes, field.start, field.len())?;
    let mut padded = [0; 8];
    padded[..digits.len()].copy_from_slice(digits);
    Ok(u64::from_le_bytes(padded))
}

fn to_usize(number: u64) -> usize {
    number.try_into().unwrap_or(usize::MAX)
}

/// Returns the 64-bit FNV-1a hash of `bytes`.
fn fnv1a(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;

    let mut hash = OFFSET_BASIS;
    for &byte in bytes {
        hash = (hash ^ u64::from(byte)).wrapping_mul(PRIME);
    }
    hash
}
