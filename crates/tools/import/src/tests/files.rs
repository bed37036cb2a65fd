//! Builds the files in a data directory of Consul.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use data_encoding::BASE64;
use prost::encoding::encode_varint;
use serde_json::json;

use herald_msgpack::Writer;

use crate::{Directory, ImportError, Imported, read_server};

pub(super) const BOLT_LOG: &str = "raft/raft.db";
pub(super) const WAL_LIST: &str = "raft/wal/wal-meta.db";
pub(super) const MEMBERS: &str = "serf/local.snapshot";
pub(super) const PAGE_BYTES: usize = 4096;
/// The term of all entries and snapshots, unless a test changes it.
pub(super) const TERM: u64 = 2;

// The types of entries other than commands, which have the type 0.
pub(super) const NO_OP_ENTRY: u8 = 1;
pub(super) const CONFIGURATION_ENTRY: u8 = 5;

// The flags of `BoltDB` pages.
const BRANCH_PAGE: u16 = 1;
const LEAF_PAGE: u16 = 2;

/// A key and its value in a `BoltDB` page.
pub(super) type Pair = (Vec<u8>, Vec<u8>);

/// A temporary data directory.
pub(super) struct DataDir(herald_testkit::Directory);

impl DataDir {
    pub(super) fn new() -> Self {
        Self(herald_testkit::Directory::new())
    }

    pub(super) fn root(&self) -> &Path {
        &self.0.0
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root().join(name)
    }

    /// Writes a file, and creates the directories above it.
    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Makes a file look as if it was written before the machine booted.
    pub(super) fn backdate(&self, name: &str) {
        let file = File::options().write(true).open(self.path(name)).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
    }

    /// Writes a log in the format `boltdb`.
    pub(super) fn write_log(&self, entries: &[Entry]) {
        let to_pair = |entry: &Entry| (entry.index.to_be_bytes().to_vec(), entry.to_msgpack());
        let pairs: Vec<Pair> = entries.iter().map(to_pair).collect();
        // The pages are numbered from 2, so the leaf is page 3.
        self.write(BOLT_LOG, bolt_file(&[bucket("logs", 3), leaf(&pairs)]));
    }

    /// Writes a snapshot of a cluster with two voters, and returns the name of its directory.
    pub(super) fn write_snapshot(&self, index: u64, state: &[u8]) -> String {
        let name = format!("raft/snapshots/{TERM}-{index}-1700000000000");
        let checksum = crc::Crc::<u64>::new(&crc::CRC_64_XZ).checksum(state);
        let meta = json!({
            "Term": TERM,
            "Index": index,
            "CRC": BASE64.encode(&checksum.to_be_bytes()),
            // A suffrage of 0 is a voter.
            "Configuration": {"Servers": [{"Suffrage": 0}, {"Suffrage": 1}, {"Suffrage": 0}]},
        });
        self.write(&format!("{name}/meta.json"), meta.to_string());
        self.write(&format!("{name}/state.bin"), state);
        name
    }

    pub(super) fn detected(&self) -> Directory {
        Directory::detect(self.root()).unwrap()
    }

    pub(super) fn imported(&self) -> Imported {
        read_server(self.root()).unwrap().unwrap()
    }

    pub(super) fn error(&self) -> ImportError {
        read_server(self.root()).unwrap_err()
    }
}

/// An entry of a Raft log.
#[derive(Default)]
pub(super) struct Entry {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) kind: u8,
    pub(super) data: Vec<u8>,
    pub(super) extensions: Vec<u8>,
}

impl Entry {
    pub(super) fn command(index: u64, data: &[u8]) -> Self {
        Self { index, term: TERM, data: data.to_vec(), ..Self::default() }
    }

    /// Returns the entry that a new leader writes.
    pub(super) fn no_op(index: u64) -> Self {
        Self { index, term: TERM, kind: NO_OP_ENTRY, ..Self::default() }
    }

    pub(super) fn to_msgpack(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = Writer::new(&mut bytes);
        writer.map(5);
        writer.key("Data").bytes(&self.data);
        writer.key("Extensions").bytes(&self.extensions);
        writer.key("Index").unsigned(self.index);
        writer.key("Term").unsigned(self.term);
        writer.key("Type").unsigned(self.kind);
        bytes
    }

    /// Returns the payload of this entry's frame in a `wal` segment.
    pub(super) fn to_payload(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for number in [self.index, self.term, u64::from(self.kind)] {
            encode_varint(number, &mut bytes);
        }
        for blob in [&self.data, &self.extensions] {
            encode_varint(blob.len() as u64, &mut bytes);
            bytes.extend(blob);
        }
        bytes
    }
}

pub(super) fn le32(number: usize) -> [u8; 4] {
    u32::try_from(number).unwrap().to_le_bytes()
}

/// Returns the header of a page. [`bolt_file`] fills in its number and its overflow.
pub(super) fn page_header(flags: u16, count: usize) -> Vec<u8> {
    let mut page = vec![0; 8];
    page.extend(flags.to_le_bytes());
    page.extend(u16::try_from(count).unwrap().to_le_bytes());
    page.extend([0; 4]);
    page
}

pub(super) fn leaf(pairs: &[Pair]) -> Vec<u8> {
    let mut page = page_header(LEAF_PAGE, pairs.len());
    let mut data: Vec<u8> = Vec::new();
    for (position, (key, value)) in pairs.iter().enumerate() {
        // An element has 16 bytes: flags, the distance to its key, and the two lengths.
        let distance = (pairs.len() - position) * 16 + data.len();
        page.extend([0, distance, key.len(), value.len()].map(le32).as_flattened());
        data.extend(key);
        data.extend(value);
    }
    page.extend(data);
    page
}

pub(super) fn branch(children: &[u64]) -> Vec<u8> {
    let mut page = page_header(BRANCH_PAGE, children.len());
    for child in children {
        // The position and the length of the element's key, which the reader does not use.
        page.extend([0; 8]);
        page.extend(child.to_le_bytes());
    }
    page
}

/// Returns a root page with one bucket, whose tree starts at the page `root`.
pub(super) fn bucket(name: &str, root: u64) -> Vec<u8> {
    leaf(&[(name.into(), [root.to_le_bytes(), [0; 8]].concat())])
}

/// Returns the root page's element for a bucket that has `pairs` inside its value.
pub(super) fn inline_bucket(name: &str, pairs: &[Pair]) -> Pair {
    // The bucket's header has the root page 0, which marks it as inline, and a sequence number.
    (name.into(), [vec![0; 16], leaf(pairs)].concat())
}

/// The fields of a meta page.
#[derive(Clone, Copy)]
pub(super) struct Meta {
    pub(super) magic: u32,
    pub(super) version: u32,
    pub(super) page_bytes: usize,
    pub(super) root: u64,
    pub(super) pages: u64,
    pub(super) transaction: u64,
}

impl Meta {
    /// Describes `file`, with page 2 as the root.
    pub(super) fn of(file: &[u8], page_bytes: usize) -> Self {
        let pages = (file.len() / page_bytes) as u64;
        Self { magic: 0xed0c_daed, version: 2, page_bytes, root: 2, pages, transaction: 1 }
    }

    /// Writes the fields and their checksum into the page at `offset`.
    pub(super) fn write(self, file: &mut [u8], offset: usize) {
        let mut fields = Vec::new();
        fields.extend(self.magic.to_le_bytes());
        fields.extend(self.version.to_le_bytes());
        fields.extend(le32(self.page_bytes));
        fields.extend([0; 4]);
        // The two zeros are the root bucket's sequence number and the page of the freelist.
        for number in [self.root, 0, 0, self.pages, self.transaction] {
            fields.extend(number.to_le_bytes());
        }
        // FNV-1a
        let mut checksum = 0xcbf2_9ce4_8422_2325_u64;
        for &byte in &fields {
            checksum = (checksum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        fields.extend(checksum.to_le_bytes());
        // The fields follow the page's header of 16 bytes.
        file[offset + 16..][..fields.len()].copy_from_slice(&fields);
    }
}

/// Returns a file with `pages` from page 2 on. Page 2 is the root. Page 0 is the meta page, and the
/// second meta page is blank.
pub(super) fn bolt_file(pages: &[Vec<u8>]) -> Vec<u8> {
    bolt_file_with(PAGE_BYTES, pages)
}

pub(super) fn bolt_file_with(page_bytes: usize, pages: &[Vec<u8>]) -> Vec<u8> {
    let mut file = vec![0; 2 * page_bytes];
    for page in pages {
        let start = file.len();
        let number = (start / page_bytes) as u64;
        let span = page.len().div_ceil(page_bytes);
        file.extend(page);
        file.resize(start + span * page_bytes, 0);
        // Fill in the page's number and its count of overflow pages.
        file[start..][..8].copy_from_slice(&number.to_le_bytes());
        file[start + 12..][..4].copy_from_slice(&le32(span - 1));
    }
    Meta::of(&file, page_bytes).write(&mut file, 0);
    file
}
