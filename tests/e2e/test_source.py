#!/usr/bin/env python3
"""Installs a clone of the last commit from its source, as docs/install.md says. Compiles everything once.

Usage: source cargo [FILE] | docker

FILE gets a copy of the binary that cargo has installed.

The crates are downloaded before timing starts. No image is pulled: the Dockerfile's base images are built from a
minimal Debian and this machine's Rust.
"""

import os
import platform
import shutil
import sys
from pathlib import Path

from machines import DOCKER_PACKAGES, debian, scratch, start_docker, timed
from pages import Shell, blocks
from support import ROOT, install, isolate, run


def import_rust_image(system):
    cargo = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    rustup, toolchain = run("rustup", "show", "home"), Path(run("rustc", "--print", "sysroot"))
    folders = cargo / "bin", cargo / "registry/index", cargo / "registry/cache", toolchain / "bin", toolchain / "lib"
    variables = f"PATH={cargo}/bin:/usr/sbin:/usr/bin CARGO_HOME={cargo} CARGO_NET_OFFLINE=true"
    variables += f" RUSTUP_HOME={rustup} RUSTUP_TOOLCHAIN={toolchain.name}"
    run("sh", "-c", 'tar -c "$@" | docker import -c "ENV $0" - rust:1-bookworm', variables, "-C", system, ".", *folders, timeout=900)


match sys.argv[1:]:
    case ["cargo" | "docker" as way]:
        copy = None
    case ["cargo" as way, copy]:
        pass
    case _:
        sys.exit(__doc__)
run("cargo", "fetch", "--locked", cwd=ROOT)
if way == "docker":
    install(*DOCKER_PACKAGES)
    run("rustup", "target", "add", f"{platform.machine()}-unknown-linux-musl")
    run("rustup", "component", "add", "llvm-tools")
    builder = debian("clang", "gcc", "libc6-dev", "musl-tools", "bind9-dnsutils", "curl", "dnsperf", "python3")
isolate()
work = scratch()
if way == "docker":
    start_docker(work)
    import_rust_image(builder)
run("git", "clone", ROOT, work / "clone")
os.environ.update(CARGO_NET_OFFLINE="true", CARGO_INSTALL_ROOT=str(work), PATH=f"{work}/bin:{os.environ['PATH']}")
[block] = [it for it in blocks(ROOT / "docs/install.md", "run by tests/e2e/source") if f"$ {way}" in it.text]
timed(f"first answer by {way}", Shell(cwd=work / "clone", timeout=7200), block)
if copy:
    shutil.copy(work / "bin/herald", copy)
