//! Migration from Consul, as far as it can be tested without running Consul.
//! `tests/e2e/test_migration.py` swaps real Consul servers.

mod damage;
mod published;
mod recorded_streams;
mod rehearsal;
mod settings;
mod state;
mod subscriptions;
mod wal;
mod young;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Reads a file in `tests/vectors`.
fn vector(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors").join(name);
    std::fs::read_to_string(path).unwrap()
}

/// Returns a binary file that Consul has written.
fn consul_file(name: &str) -> Vec<u8> {
    let text = vector(&format!("consul_state/{name}.base64"));
    data_encoding::BASE64.decode(text.replace('\n', "").as_bytes()).unwrap()
}

/// Fills `directory` with the data directory of Consul's `server` or `agent`.
fn unpack(role: &str, directory: &Path) {
    let compressed = consul_file(&format!("{role}_data.tar.gz"));
    tar::Archive::new(flate2::read::GzDecoder::new(&*compressed)).unpack(directory).unwrap();
}

/// Returns the content of every file below `directory`.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents = BTreeMap::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            contents.extend(files(&path));
        } else {
            let content = std::fs::read(&path).unwrap();
            contents.insert(path, content);
        }
    }
    contents
}
