"""Does what operators do to real clusters, with Consul 1.8.7 beside herald where it has the same feature."""

import itertools
import re
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from support import BEFORE, HERALD, becomes, eventually, happens, run
from support.cluster import Cluster, Load, assert_resolves, start_writer
from support.processes import replace_file

pytestmark = pytest.mark.usefixtures("directory_on_disk")

# Time for gossip to declare a server dead, and for autopilot to look twice.
SETTLE_SECONDS = 30


@pytest.mark.quick
def test_consuls_commands_for_snapshots_and_autopilot_work(consul):
    cluster = Cluster(HERALD, 1)
    [server] = cluster.servers
    for agent in server, cluster.add(9, consul):
        command = partial(agent.command, program=consul)
        eventually("the agent writes", lambda: command("kv", "put", "a", "saved"))
        assert command("snapshot", "save", "a.snap").startswith("Saved and verified snapshot to index")
        assert run(HERALD, "snapshot", "inspect", "a.snap").startswith(run(consul, "snapshot", "inspect", "a.snap"))
        command("kv", "put", "a", "changed")
        assert command("snapshot", "restore", "a.snap") == "Restored snapshot"
        assert command("kv", "get", "a") == "saved"
        assert command("operator", "autopilot", "set-config", "-max-trailing-logs=99") == "Configuration updated!"
        assert command("operator", "autopilot", "get-config") == server.command("operator", "autopilot", "get-config")
        assert agent.get("operator/autopilot/health")["Servers"][0]["SerfStatus"] == "alive"


@pytest.mark.quick
def test_each_command_line_moves_a_snapshot_at_the_other_programs_server(consul):
    [theirs] = Cluster(consul, 1).servers
    [ours] = Cluster(HERALD, 1).servers
    theirs.command("kv", "put", "a", "saved by Consul")
    theirs.command("snapshot", "save", "a.snap", program=HERALD)
    ours.command("snapshot", "restore", "a.snap", program=consul)
    assert ours.command("kv", "get", "a") == "saved by Consul"


@pytest.mark.quick
def test_doctor_tells_whether_the_resolver_reaches_herald():
    [server] = Cluster(HERALD, 1, "-dns-port=53").servers
    replace_file("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    assert re.search("warning +resolver .*\n +Fix: install", server.attempt("doctor").stdout)
    replace_file("/etc/resolv.conf", f"nameserver {server.address}\n")
    assert re.search("ok +resolver", server.attempt("doctor").stdout)


@pytest.fixture
def compare(request, consul, add_row):
    """A function that plays a scenario on a cluster of each program, and returns its description of herald's result.

    Consul's result is only printed.
    """

    def play(program, scenario, count, flags):
        return scenario(Cluster(program, count, *flags))

    def compare(scenario, count=3, flags=()):
        with ThreadPoolExecutor() as pool:
            ours = pool.submit(play, HERALD, scenario, count, flags)
            theirs = pool.submit(play, consul, scenario, count, flags)
        cells = [str(future.exception() or future.result()) for future in (ours, theirs)]
        add_row(["", "herald", "Consul 1.8.7"], [request.node.name.removeprefix("test_").replace("_", " "), *cells])
        return ours.result()

    return compare


def kill_followers(cluster, count):
    """Waits for the consequences, and returns those servers."""
    victims = cluster.by_role()[:count]
    for victim in victims:
        victim.kill()
    time.sleep(SETTLE_SECONDS)
    return victims


def outcome(cluster):
    server = cluster.running()[0]
    writes = happens(lambda: server.put("kv/probe", "1"), 15)
    return f"{len(server.voters(stale=True))} voters, {'writes' if writes else 'no writes'}"


def member_status(observer, member):
    codes = {row["Name"]: row["Status"] for row in observer.get("agent/members")}
    return ["gone", "alive", "leaving", "left", "failed"][codes.get(member.name, 0)]


@pytest.mark.concurrent(5)
class TestComparedWithConsul:
    """These mostly wait for timeouts, so several run at once."""

    def test_three_servers_recover_when_one_of_two_dead_ones_returns(self, compare):
        def scenario(cluster):
            [first] = kill_followers(cluster, 1)
            seen = [outcome(cluster)]
            kill_followers(cluster, 1)
            seen.append(outcome(cluster))
            first.start()
            return "; ".join([*seen, outcome(cluster)])

        assert compare(scenario) == "3 voters, writes; 3 voters, no writes; 3 voters, writes"

    @pytest.mark.parametrize(
        ("count", "min_quorum", "deaths", "voters"),
        [
            pytest.param(5, None, [1, 1, 1], [5, 3, 3], id="three of 5, one at a time"),
            pytest.param(5, None, [2], [3], id="two of 5 at once"),
            pytest.param(5, 3, [2], [3], id="two of 5 at once, MinQuorum 3"),
            pytest.param(5, 5, [1], [5], id="one of 5, MinQuorum 5"),
            pytest.param(7, None, [3, 1], [5, 3], id="three of 7 at once, then another"),
        ],
    )
    def test_dead_servers_are_removed(self, compare, count, min_quorum, deaths, voters):
        def scenario(cluster):
            seen = []
            for victims in deaths:
                kill_followers(cluster, victims)
                seen.append(outcome(cluster))
            return "; ".join(seen)

        flags = [f"-hcl=autopilot {{ min_quorum = {min_quorum} }}"] if min_quorum else []
        assert compare(scenario, count, flags) == "; ".join(f"{left} voters, writes" for left in voters)

    def test_leader_leaves_without_a_failed_write(self, compare):
        def scenario(cluster):
            *_, other, leader = cluster.by_role()
            load = start_writer(other)
            code = leader.attempt("leave").returncode
            exit_code = leader.process.wait(60)
            load.finish()
            writes = f"{len(load.failures)} failed writes, pause {load.longest_pause:.1f} s"
            return f"code {code}, exit {exit_code}, {member_status(other, leader)}, {writes}"

        assert compare(scenario).startswith("code 0, exit 0, left, 0 failed writes, ")

    def test_last_server_to_leave_restarts_alone(self, compare):
        def scenario(cluster):
            for server in cluster.servers:
                server.command("leave")
                server.process.wait(60)
            cluster.servers[-1].start()
            return outcome(cluster)

        assert compare(scenario) == "1 voters, writes"

    @pytest.mark.parametrize(
        ("how", "flags", "expected"),
        [
            pytest.param(signal.SIGTERM, [], "exit 0, failed, 3 voters, writes", id="SIGTERM"),
            pytest.param(signal.SIGINT, [], "exit 0, failed, 3 voters, writes", id="SIGINT"),
            pytest.param(signal.SIGKILL, [], "exit -9, failed, 3 voters, writes", id="SIGKILL"),
            pytest.param(
                signal.SIGTERM,
                ["-hcl=leave_on_terminate = true"],
                "exit 0, left, 2 voters, writes",
                id="SIGTERM, set to leave",
            ),
        ],
    )
    def test_signalled_server_leaves_only_if_configured(self, compare, how, flags, expected):
        def scenario(cluster):
            victim, *_, leader = cluster.by_role()
            code = victim.stop(how)
            time.sleep(SETTLE_SECONDS)
            return f"exit {code}, {member_status(leader, victim)}, {outcome(cluster)}"

        assert compare(scenario, flags=flags) == expected

    @pytest.mark.parametrize(
        ("deaths", "flags", "expected"),
        [
            pytest.param(1, [], "code 0, left, 2 voters, writes", id="dead"),
            pytest.param(2, [], "code 0, left, 3 voters, no writes", id="dead, without a leader"),
            pytest.param(0, [], "code 0, says so, alive, 3 voters, writes", id="alive"),
            pytest.param(0, ["-prune"], "code 1, says so, alive, 3 voters, writes", id="alive, with -prune"),
        ],
    )
    def test_only_a_dead_server_is_forced_to_leave(self, compare, deaths, flags, expected):
        def scenario(cluster):
            victim, *_, leader = cluster.by_role()
            kill_followers(cluster, deaths)
            done = leader.attempt("force-leave", *flags, victim.name)
            time.sleep(5)
            warning = ", says so" if "is alive" in done.stderr else ""
            return f"code {done.returncode}{warning}, {member_status(leader, victim)}, {outcome(cluster)}"

        assert compare(scenario) == expected

    @pytest.mark.parametrize(
        ("change", "delay"),
        [
            pytest.param("data", 0, id="without its data, at once"),
            pytest.param("data", SETTLE_SECONDS, id="without its data, after 30 s"),
            pytest.param("name", 0, id="under another name"),
            pytest.param("address", 0, id="at another address"),
        ],
    )
    def test_changed_server_returns(self, compare, change, delay):
        def scenario(cluster):
            victim, *_, leader = cluster.by_role()
            load = start_writer(leader)
            victim.kill()
            time.sleep(delay)
            if change == "data":
                shutil.rmtree(victim.data)
            elif change == "name":
                victim.name = "renamed"
            else:
                victim.address += "0"
            description = describe_return(victim, leader)
            load.finish()
            return f"{description}, {len(load.failures)} failed writes"

        expected = r"votes after \d+ s, registers after \d+ s, keeps its vote, 0 failed writes"
        assert re.fullmatch(expected, compare(scenario))


def describe_return(server, leader):
    """Starts a server, and tells when it votes and syncs its services, and whether it keeps its vote."""
    began = time.monotonic()
    server.start()
    becomes(200, lambda: server.request("PUT", "agent/service/register", {"Name": "own"}).status)
    node_id = (server.data / "node-id").read_text().strip()

    def is_voter():
        peers = leader.get("operator/raft/configuration")["Servers"]
        voters = [(peer["Node"], peer["Address"], peer["ID"]) for peer in peers if peer["Voter"]]
        return (server.name, f"{server.address}:8300", node_id) in voters

    def when(what, probe):
        return f"{what} after {time.monotonic() - began:.0f} s" if happens(probe, 75) else f"never {what}"

    votes = when("votes", is_voter)
    registers = when("registers", lambda: leader.get("catalog/service/own"))
    loses_vote = happens(lambda: not is_voter(), SETTLE_SECONDS)
    return f"{votes}, {registers}, {'loses' if loses_vote else 'keeps'} its vote"


@pytest.mark.skipif(not BEFORE, reason="set BEFORE to the binary of an earlier release")
def test_rolling_upgrade_and_rollback_lose_nothing_under_load():
    cluster = Cluster(BEFORE, 3)
    client = cluster.add(9, BEFORE)
    eventually("the client agent answers", lambda: client.lookup("consul.service.consul", seconds=2).records)
    acknowledged = set()
    numbers = itertools.count()

    def write():
        key = f"load/{next(numbers)}"
        client.put(f"kv/{key}", "1")
        acknowledged.add(key)

    def roll(program):
        for server in cluster.by_role():
            server.stop()
            server.start(program=program)
            server.command("status", "-wait", program=HERALD)
            writes.advance()
        for server in cluster.servers:
            assert not acknowledged.copy() - set(server.get("kv/?keys&consistent"))

    writes = Load(write, 0.005)
    lookups = Load(lambda: assert_resolves(client, "consul"), 0.005)
    server = cluster.servers[0]
    roll(HERALD)
    assert re.search("Rollback: +possible", server.attempt("status").stdout)
    server.command("snapshot", "save", "a.snap")
    roll(BEFORE)
    roll(HERALD)
    assert re.search("Rollback: +not possible", server.command("operator", "upgrade", "finalize"))
    for name, load in ("writes", writes), ("lookups", lookups):
        load.finish()
        print(f"{load.count} {name}, {len(load.failures)} failed; longest pause {load.longest_pause * 1000:.0f} ms")
        assert not load.failures[:1]
    server.command("snapshot", "restore", "a.snap")
    server.stop()
    assert server.start(program=BEFORE).process.wait(30) != 0
    print("the earlier release, after the upgrade was finalized:", server.read_log().splitlines()[-1])
