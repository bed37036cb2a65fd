//! The build script. In an optimised build, it adds those linker flags for a smaller binary that work
//! on this machine.

#![expect(clippy::print_stdout, reason = "cargo reads the output")]

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};

const FLAGS: [&str; 2] = [
    // Each crate has its own copies of the generic functions that it uses; this merges identical ones.
    // It needs lld, gold or mold.
    "-Wl,--icf=all",
    // This saves a megabyte, which is read at every startup. It needs glibc 2.36.
    "-Wl,-z,pack-relative-relocs",
];

fn main() {
    println!("cargo::rerun-if-changed=packaging/link_flags.rs");
    let is = |name, value| env::var(name).is_ok_and(|it| it == value);
    // The static binary gets its flags from `link-ordered`.
    if is("PROFILE", "release") && is("CARGO_CFG_TARGET_ENV", "gnu") {
        for flag in FLAGS.into_iter().filter(|flag| works(flag).is_some()) {
            println!("cargo::rustc-link-arg-bins={flag}");
        }
    }
}

/// Returns `Some` if a small program that is linked with `flag` runs here.
fn works(flag: &str) -> Option<()> {
    let program = Path::new(&env::var_os("OUT_DIR")?).join("probe");
    let source = program.with_extension("rs");
    std::fs::write(&source, "fn main() { println!(); }").ok()?;
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc.arg(source).arg("-o").arg(&program);
    rustc.args(["--target", &env::var("TARGET").ok()?]);
    rustc.arg(format!("-Clink-arg={flag}"));
    rustc.args(env::var("RUSTC_LINKER").map(|it| format!("-Clinker={it}")));
    let rustflags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    rustc.args(rustflags.split_terminator('\x1f'));
    let succeeds = |mut command: Command| {
        let status = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
        status.is_ok_and(|it| it.success())
    };
    (succeeds(rustc) && succeeds(Command::new(program))).then_some(())
}
