"""Installs a clone of the last commit from its source, as docs/install.md says. Each test compiles everything once.

The crates are downloaded before timing starts. No image is pulled: the Dockerfile's base images are built from a
minimal Debian and this machine's Rust.
"""

import os
import platform
import shutil
from pathlib import Path

from support import ROOT, WORK, needs, pages, run
from support.machines import DOCKER_PACKAGES, start_docker
from support.peers import debian, fetch_crates

pytestmark = needs(fetch_crates)


def add_rust_components():
    run("rustup", "target", "add", f"{platform.machine()}-unknown-linux-musl")
    run("rustup", "component", "add", "llvm-tools")


def builder_system():
    return debian("clang", "gcc", "libc6-dev", "musl-tools", "bind9-dnsutils", "curl", "dnsperf", "python3")


def import_rust_image():
    cargo = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    toolchain = Path(run("rustc", "--print", "sysroot"))
    folders = cargo / "bin", cargo / "registry/index", cargo / "registry/cache", toolchain / "bin", toolchain / "lib"
    variables = f"PATH={cargo}/bin:/usr/sbin:/usr/bin CARGO_HOME={cargo} CARGO_NET_OFFLINE=true"
    variables += f" RUSTUP_HOME={run('rustup', 'show', 'home')} RUSTUP_TOOLCHAIN={toolchain.name}"
    script = 'tar -c "$@" | docker import -c "ENV $0" - rust:1-bookworm'
    run("sh", "-c", script, variables, "-C", builder_system(), ".", *folders, timeout=900)


def install_with(tool):
    # The page must run what it installs, not the binary under test.
    Path("/run/bin/herald").unlink()
    run("git", "clone", ROOT, "clone")
    os.environ.update(CARGO_NET_OFFLINE="true", CARGO_INSTALL_ROOT=str(WORK), PATH=f"{WORK}/bin:{os.environ['PATH']}")
    [block] = [block for block in pages.blocks("docs/install.md", __file__) if f"$ {tool}" in block.text]
    pages.Shell(cwd="clone", timeout=7200).run_timed(f"first answer by {tool}", block)


def test_cargo_installs_a_binary_that_answers():
    """If COPY_TO is set, that absolute path gets a copy of the binary, which saves a build for the benchmarks."""
    install_with("cargo")
    if "COPY_TO" in os.environ:
        shutil.copy(WORK / "bin/herald", os.environ["COPY_TO"])


@needs(*DOCKER_PACKAGES, add_rust_components, builder_system)
def test_docker_builds_an_image_that_answers():
    start_docker()
    import_rust_image()
    install_with("docker")
