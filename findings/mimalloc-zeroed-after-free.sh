#!/usr/bin/env bash
# With mimalloc, one freed block makes a later, much larger zeroed allocation resident as a whole.
#
# `vec![0; n]` is commonly taken to cost no memory until it is written: fresh pages of the kernel are
# zero already. That holds with mimalloc too, until a block has been freed. Here 600 KiB are allocated,
# never written, and freed; 16 MiB that are then allocated as zeroes are all resident at once. Without
# the free they cost a few KiB, as they do with glibc in both cases.
#
# Where it matters: sparse buffers, such as 64 KiB for each datagram of a recvmmsg batch. Where threads
# start side by side, the RSS of a program then differs by megabytes from start to start. Map them.
#
# Needs Linux, cargo and a C compiler. Exits with 1 if the behaviour has changed.
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
mkdir src

cat >Cargo.toml <<'TOML'
[package]
name = "zeroed"
edition = "2021"
[dependencies]
mimalloc = { version = "=0.1.52", features = ["no_thp"] }
libmimalloc-sys = "=0.1.49"
TOML

cat >src/main.rs <<'RUST'
use std::alloc::{GlobalAlloc, Layout, System};

fn resident() -> i64 {
    let text = std::fs::read_to_string("/proc/self/smaps_rollup").unwrap();
    let line = text.lines().find(|line| line.starts_with("Anonymous:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn main() {
    let has = |word: &str| std::env::args().any(|it| it == word);
    let allocator: &dyn GlobalAlloc = if has("mimalloc") { &mimalloc::MiMalloc } else { &System };
    let [small, large] = [600 << 10, 16 << 20].map(|size| Layout::array::<u8>(size).unwrap());
    unsafe {
        let first = std::hint::black_box(allocator.alloc(small));
        if has("freed") {
            allocator.dealloc(first, small);
        }
        let before = resident();
        std::hint::black_box(allocator.alloc_zeroed(large));
        println!("{}", resident() - before);
    }
}
RUST

cargo build --quiet --release --target-dir target
echo "mimalloc 0.1.52, libmimalloc-sys 0.1.49; $(getconf GNU_LIBC_VERSION)"
resident=""
for allocator in mimalloc system; do
    for block in kept freed; do
        growth=$(target/release/zeroed "$allocator" "$block")
        echo "$allocator, first block $block: 16,384 KiB of zeroes make $growth KiB resident"
        ((growth < 8192)) || resident+="$allocator $block;"
    done
done
[[ $resident == "mimalloc freed;" ]] || { echo "the behaviour has changed"; exit 1; }
