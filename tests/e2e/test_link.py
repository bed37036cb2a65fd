"""Runs other people's tests and tools on herald, through a bare link named `consul`."""

import json
import os
import re
import shutil
import sys
import zipfile
from pathlib import Path

import pytest

from support import HERALD, PEERS, ROOT, WORK, attempt, eventually, needs, run, start
from support.machines import DOCKER_PACKAGES, start_docker
from support.peers import debian, fetch_crates

SOURCE = ROOT / "tests/peers/link"
BUILT = PEERS / "link"
ANSIBLE = "ansible==12.3.0"
# The module `consul` does not work with py-consul 1.8.0.
ANSIBLE_RUNTIME = "ansible-core==2.19.15", "py-consul==1.3.0"
MESH_AND_PEERING = re.compile(r"ConfigEntr|Connect|DiscoveryChain|(?<!Validate)Gateway|Ingress|Peering")
API_TESTS = 213
MIN_PASSING = 200
# The tests of the Go library that fail, each with its reason. Any other failure fails the test.
FAILURES = {
    "TestAPI_AgentMetrics": "expects a gauge of Go's runtime, named after the host",
    "TestAPI_AgentService": "expects the ContentHash that Go computes from its own struct",
    "TestAPI_AgentServices_SidecarService": "expects a sidecar proxy; herald has no mesh",
    "TestAPI_AuthMethod_List": "creates auth methods of the type kubernetes; herald has only jwt",
    "TestAPI_Internal_AssignServiceVirtualIP": "expects virtual IP addresses; herald has no mesh",
    "TestAPI_RawV2ExportedServices": "uses the resource API of the mesh",
    **dict.fromkeys(
        ["TestAPI_DebugGoroutine", "TestAPI_DebugHeap", "TestAPI_DebugProfile", "TestAPI_DebugTrace"],
        "fetches a profile of Go's runtime",
    ),
    **dict.fromkeys(
        [
            "TestAPI_OperatorRaftLeaderTransfer",
            "TestAPI_OperatorRaftRemovePeerByAddress",
            "TestAPI_OperatorRaftRemovePeerByID",
        ],
        "waits for the second of two servers to vote; herald keeps the number of voters odd",
    ),
}
# The client races the server's TLS alert with its own request, so this test fails by chance on Consul too.
ATTEMPTS = {"TestAPI_ClientTLSOptions": 5}


def go(*arguments, cwd=SOURCE):
    return run("go", *arguments, cwd=cwd, timeout=1200)


def build_api():
    """Compiles the library's tests, in the versions that tests/peers/link/go.mod pins."""
    BUILT.mkdir(exist_ok=True)
    for module in "api", "sdk":
        source = json.loads(go("mod", "download", "-json", f"github.com/hashicorp/consul/{module}"))["Dir"]
        shutil.rmtree(BUILT / module, ignore_errors=True)
        run("cp", "-r", "--no-preserve=mode", source, BUILT / module)
    # The only change: herald has no mesh, so the helper that waits for the mesh's CA returns at once.
    helper = BUILT / "sdk/testutil/server.go"
    signature = "WaitForActiveCARoot(t testing.TB) {\n"
    helper.write_text(helper.read_text().replace(signature, signature + "\treturn\n"))
    go("mod", "edit", "-replace=github.com/hashicorp/consul/sdk=../sdk", cwd=BUILT / "api")
    for package in "api", "api/watch":
        go("test", "-vet=off", "-c", "-o", "tests", cwd=BUILT / package)
    create_certificates(BUILT / "test")


def create_certificates(root):
    """Creates the files that the tests read from Consul's repository, which the module does not contain."""

    def create(name, *options):
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        key = "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{path}.key"
        run("openssl", "req", "-x509", *key, "-subj", f"/CN={path.name}", "-out", f"{path}.crt", *options)
        return path

    for authority, leaves in ("client_certs/rootca", ["client", "server"]), ("hostname/CertAuth", ["Alice"]):
        ca = create(authority)
        for leaf in leaves:
            extensions = "-addext", "subjectAltName=DNS:consul.test", "-addext", "basicConstraints=CA:FALSE"
            create(ca.with_name(leaf), "-CA", f"{ca}.crt", "-CAkey", f"{ca}.key", *extensions)
    (root / "ca_path").mkdir(exist_ok=True)
    shutil.copy(root / "client_certs/rootca.crt", root / "ca_path")


def install_ansible():
    home = BUILT / "ansible"
    if (home / "ansible_collections").exists():
        return
    pip = sys.executable, "-m", "pip", "--quiet"
    run(*pip, "install", "--upgrade", "--no-compile", "--target", home, *ANSIBLE_RUNTIME, timeout=900)
    # The package has a hundred collections, of which only one is needed.
    run(*pip, "download", "--no-deps", "--dest", home, ANSIBLE, timeout=900)
    with zipfile.ZipFile(next(home.glob("ansible-*.whl"))) as wheel:
        wanted = [name for name in wheel.namelist() if name.startswith("ansible_collections/community/general/")]
        wheel.extractall(home, wanted)


def build_libraries():
    go("test", "-c", "-o", BUILT / "libraries", ".")


def build_testcontainers():
    go("test", "-c", "-o", BUILT / "testcontainers", "./containers")


@pytest.fixture(autouse=True)
def link(herald):
    Path("/run/bin/consul").symlink_to(herald)
    os.environ["TMPDIR"] = str(WORK)


def run_api_tests(package, names):
    """Runs tests of the library. Returns those that did not pass, each with what it has logged."""
    command = "go", "tool", "test2json", "./tests", "-test.v=test2json", "-test.parallel=4", "-test.timeout=15m"
    done = attempt(*command, f"-test.run=^({'|'.join(names)})$", cwd=BUILT / package, timeout=None)
    unfinished = dict.fromkeys(names, "")
    for event in map(json.loads, done.stdout.split("\n")[:-1]):
        name = event.get("Test", "")
        parent = name.split("/")[0]
        if event["Action"] == "pass":
            unfinished.pop(name, None)
        elif parent in unfinished:
            unfinished[parent] += event.get("Output", "")
    # A test that panics ends the process, and with it all tests that have not finished.
    if "panic: " in done.stdout and len(names) > 1:
        return {name: log for name in unfinished for log in run_api_tests(package, [name]).values()}
    return unfinished


@needs("openssl", build_api)
def test_tests_of_consuls_go_library_pass_without_those_of_the_mesh():
    total = 0
    failed = {}
    for package in "api", "api/watch":
        listed = run("./tests", "-test.list=^Test", cwd=BUILT / package).split()
        names = [name for name in listed if not MESH_AND_PEERING.search(name)]
        total += len(names)
        failed |= run_api_tests(package, names)
    for name, attempts in ATTEMPTS.items():
        if name in failed and any(not run_api_tests("api", [name]) for _ in range(attempts - 1)):
            del failed[name]

    unexpected = sorted(failed.keys() - FAILURES.keys())
    for name in unexpected:
        print(failed[name])
    print(f"{total - len(failed)} of {total} tests pass. These do not:")
    for name in sorted(failed):
        print(f"  {name}: {FAILURES.get(name, 'UNEXPECTED')}")
    assert not unexpected
    assert not FAILURES.keys() - failed.keys(), "these pass now"
    assert total == API_TESTS
    assert total - len(failed) >= MIN_PASSING


def run_go_tests(program):
    output = run(program, "-test.v", "-test.timeout=4m")
    print(*re.findall(r"^--- .*", output, re.M), sep="\n")


@needs(build_libraries)
def test_testutil_and_kratos_work_unchanged():
    run_go_tests(BUILT / "libraries")


@needs("openssl", install_ansible)
def test_ansibles_modules_work_and_are_idempotent():
    home = BUILT / "ansible"
    # The module `consul` lists the agent's services without its token, so the default policy must allow that.
    settings = 'acl { enabled = true, default_policy = "allow", tokens { initial_management = "root" } }'
    start("agent", "consul", "agent", "-dev", "-node=n1", "-log-level=warn", f"-hcl={settings}")
    eventually("the token exists", lambda: run("consul", "acl", "policy", "list", "-token=root"))
    public_key = run("sh", "-c", "openssl ecparam -genkey -name prime256v1 | openssl pkey -pubout")
    variables = json.dumps({"public_key": public_key, "ansible_python_interpreter": sys.executable})
    environment = {**os.environ, "PYTHONPATH": str(home), "ANSIBLE_HOME": str(WORK / "ansible"), "LC_ALL": "C.UTF-8"}
    playbook = SOURCE / "playbook.yml"
    tasks = playbook.read_text().count("- community.general.")
    for title, expected in ("first", tasks), ("second", 0):
        command = sys.executable, home / "bin/ansible-playbook", "--diff", "-i", "localhost,", "-e", variables, playbook
        output = run(*command, env=environment, input="")
        changed = int(re.search(r"changed=(\d+)", output)[1])
        assert changed == expected, output
        print(f"the {title} run changes {changed} of {tasks} objects")


@needs(*DOCKER_PACKAGES, debian, fetch_crates, build_testcontainers)
def test_testcontainers_starts_the_image():
    start_docker()
    context = WORK / "image"
    run(ROOT / "packaging/image-files", HERALD, context / "target/image")
    shutil.copy(ROOT / "Dockerfile", context)
    run("docker", "build", "-t", "herald", "--build-arg", "FILES=prebuilt", context)
    # The library's cleanup container would have to be pulled. The engine ends with the test anyway.
    os.environ["TESTCONTAINERS_RYUK_DISABLED"] = "true"
    run_go_tests(BUILT / "testcontainers")
