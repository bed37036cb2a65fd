//! Compiles the tc program, if the feature `bpf` is enabled.

use std::env::{var, var_os};
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=src/answer.bpf.c");
    println!("cargo::rerun-if-env-changed=CLANG");
    if var_os("CARGO_FEATURE_BPF").is_none() {
        return;
    }
    let is_big_endian = var("CARGO_CFG_TARGET_ENDIAN").is_ok_and(|endian| endian == "big");
    let target = if is_big_endian { "bpfeb" } else { "bpfel" };
    let out_dir = var_os("OUT_DIR").expect("cargo sets this");
    let object = Path::new(&out_dir).join("answer.o");
    let clang = var_os("CLANG").unwrap_or_else(|| "clang".into());

    let status = Command::new(clang)
        .args(["-target", target])
        .args([
            // Later instruction sets let the compiler make 32-bit writes to the stack, which older
            // verifiers reject. See `SET` in `answer.bpf.c`.
            "-mcpu=v2",
            "-O2",
            "-fno-strict-aliasing",
            "-Wall",
            "-Werror",
            "-ffreestanding",
            "-c",
            "src/answer.bpf.c",
            "-o",
        ])
        .arg(object)
        .status()
        .expect("the feature kernel needs clang: install it, or name it in CLANG");
    assert!(status.success(), "clang cannot compile the tc program");
}
