//! Fuzzes the import of Consul's `raft.db`: the `BoltDB` file, its entries and their commands.
//!
//! The checksum of the first meta page is recomputed, so that mutations reach its fields.

#![no_main]

use herald_fuzz::consul::{DataDir, repair_meta_page};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut file = input.to_vec();
    repair_meta_page(&mut file);
    let data = DataDir::open("bolt");
    data.write("raft.db", &file);
    let Ok(position) = data.import() else {
        return;
    };
    // BoltDB grows its file ahead of the pages in use, so trailing zeros must not change the
    // result.
    file.extend([0; 512]);
    data.write("raft.db", &file);
    assert_eq!(data.import().expect("unused pages do not matter"), position);
});
