#!/usr/bin/env bash
# In turmoil-fs 0.1.0, a rename moves only the name that it is given. An open file does not follow it, and neither do
# the files of a renamed directory, although every step is synced and returns Ok.
#
# Output seen:
#   std: file in the renamed directory: Ok("one"); appended after the rename: Ok("onetwo")
#   turmoil-fs: file in the renamed directory: Err(NotFound); appended after the rename: Ok("one")
#
# Where it matters: a log that is created under a temporary name, renamed into place, and then appended to through
# the same handle. Under simulation it loses writes that a real file system keeps.
#
# Needs cargo. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "probe"
edition = "2021"

[dependencies]
turmoil-fs = "=0.1.0"

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::io::Write;
use std::path::Path;

macro_rules! scenario {
    ($fs:ident, $root:expr, $sync_dir:expr) => {{
        let root: &Path = $root;
        let read = |name: &str| $fs::read_to_string(root.join(name)).map_err(|error| error.kind());
        let create = |name: &str| {
            let mut file = $fs::File::create(root.join(name)).unwrap();
            file.write_all(b"one").unwrap();
            file.sync_all().unwrap();
            $sync_dir(root.join(name).parent().unwrap());
            file
        };
        let rename = |from: &str, to: &str| {
            $fs::rename(root.join(from), root.join(to)).unwrap();
            $sync_dir(root);
        };

        $fs::create_dir(root.join("staging")).unwrap();
        $sync_dir(root);
        create("staging/file");
        rename("staging", "final");

        let mut log = create("next");
        rename("next", "log");
        log.write_all(b"two").unwrap();

        format!("file in the renamed directory: {:?}; appended after the rename: {:?}", read("final/file"), read("log"))
    }};
}

fn main() {
    use std::fs as real;
    use turmoil_fs::shim::std::fs as simulated;

    let expected = scenario!(real, Path::new("."), |path: &Path| real::File::open(path).unwrap().sync_all().unwrap());
    let disk = turmoil_fs::Fs::builder().build();
    let _entered = disk.enter();
    let seen = scenario!(simulated, Path::new("/"), |path: &Path| simulated::sync_dir(path).unwrap());

    println!("std: {expected}\nturmoil-fs: {seen}");
    assert_eq!(expected, r#"file in the renamed directory: Ok("one"); appended after the rename: Ok("onetwo")"#);
    let is_unchanged = seen == r#"file in the renamed directory: Err(NotFound); appended after the rename: Ok("one")"#;
    std::process::exit((!is_unchanged).into());
}
RUST
echo "turmoil-fs 0.1.0"
cargo run --quiet
