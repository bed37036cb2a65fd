"""Measures the console."""

import gzip
import statistics
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support import BEFORE, HERALD, ROOT, TIME_SCALE, Agent, eventually, needs, seeded
from support.browser import PACKAGES, browser_cpu_seconds, expect_text, visit, wait_until_idle
from support.seeded import PAGES

pytestmark = [pytest.mark.measurement, pytest.mark.shared_sandbox, needs(*PACKAGES)]

# Records when the text `wanted` first appears in the document, and when that frame has been painted.
WATCH = """(wanted) => {
  window.seen = new Promise((resolve) => {
    const observer = new MutationObserver(() => {
      if (!document.querySelector("main")?.textContent.includes(wanted)) return;
      observer.disconnect();
      requestAnimationFrame(() => resolve({sinceLoad: performance.now(), time: Date.now()}));
    });
    observer.observe(document, {subtree: true, childList: true, characterData: true});
    setTimeout(() => resolve(null), 20000);
  });
}"""

# Scrolls by 60 px per frame. Returns the milliseconds between frames, and counts the frames with a gap in the list.
SCROLL = """async () => {
  const [times, frame] = [[], () => new Promise(requestAnimationFrame)];
  let gaps = 0;
  for (let last = await frame(); times.length < 600; ) {
    scrollBy(0, 60);
    const now = await frame();
    times.push(now - last);
    last = now;
    gaps += !document.elementFromPoint(700, 600).closest("li");
  }
  return {times, gaps};
}"""


def is_within(title, value, target, unit):
    """Prints a measurement, and returns whether it meets its target."""
    print(f"{title}: {round(value, 3):g} {unit} (target {target}){' MISSED' if value > target else ''}")
    return value <= target


def precise_cpu_seconds(agent):
    """Sums the CPU time of the agent's current threads. Clock ticks would be too coarse for an idle agent."""
    threads = Path(f"/proc/{agent.process.pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e9


def test_open_page_costs_the_agent_little_cpu(browser, seeded_agents):
    server = seeded_agents["s1"]
    seconds = 20
    page_count = 10

    def percent_of_a_core():
        before = precise_cpu_seconds(server)
        time.sleep(seconds)
        return (precise_cpu_seconds(server) - before) / seconds * 100

    alone = percent_of_a_core()
    print(f"the server without a page: {alone:.3f} % of a core")
    met = []
    for route in "", "nodes/db-07", "cluster", "dns?name=billing.service.consul&type=SRV", "sessions":
        with ExitStack() as pages:
            for _ in range(page_count):
                visit(pages.enter_context(browser.console(server)), route, PAGES[route])
            each = (percent_of_a_core() - alone) / page_count
        met.append(is_within(f"each open page {route.partition('?')[0] or 'overview'}", each, 0.1, "% of a core"))
    assert all(met)


def test_cause_of_a_failure_appears_within_300_ms(browser, seeded_agents):
    loads = []
    for _ in range(7):
        with browser.page() as page:
            # Excludes the startup of the window and of the tab's process from the measurement.
            wait_until_idle()
            page.add_init_script(f"({WATCH})('connection refused')")
            page.goto(f"{seeded_agents['s1'].url}/ui/")
            loads.append(page.evaluate("seen")["sinceLoad"])
            expect(page.locator("h1")).to_have_text("payments is down")
    median = statistics.median(loads)
    assert is_within("first reason, median of 7 loads without a cache", median, 300 * TIME_SCALE, "ms")


def test_change_appears_within_200_ms_in_one_small_response(browser, seeded_agents):
    server = seeded_agents["s1"]
    # The console requests these paths on a timer and at startup, not in response to a change.
    unrelated = "status/leader", "catalog/datacenters", "acl/token/self", "agent/activity"
    responses = []
    delays = []

    def record(response):
        if "/v1/" in response.url and not any(path in response.url for path in unrelated):
            responses.append(response)

    with browser.console(server) as page:
        expect_text(page, "payments is down")
        page.on("response", record)
        for number in range(7):
            # The console accepts one response per second.
            page.wait_for_timeout(1100)
            page.evaluate(WATCH, f"failure {number}")
            began = time.time() * 1000
            server.put("catalog/register", seeded.instance("web", 99, 1, "critical", f"failure {number}"))
            delays.append(page.evaluate("seen")["time"] - began)
        sizes = [(int(response.headers["content-length"]), len(response.body())) for response in responses]
        server.put("catalog/deregister", {"Node": "vm-01", "ServiceID": "web-99"})
    median = statistics.median(delays)
    is_fast = is_within("from the write of a failure to the page, median of 7", median, 200 * TIME_SCALE, "ms")
    assert len(sizes) == 7
    sent, unpacked = max(sizes)
    assert is_within(f"one answer for each change, of {unpacked} bytes before gzip", sent, 4000, "bytes")
    assert is_fast


def test_files_are_small():
    files = [path for path in (ROOT / "crates/serve/http/src/ui/files").rglob("*") if path.is_file()]
    assert files
    size = sum(len(gzip.compress(path.read_bytes())) for path in files)
    assert is_within(f"{len(files)} files, gzipped", size, 120_000, "bytes")


def set_check(number, status):
    """Returns the operation that sets the check of an instance of `fill_large_catalog`."""
    check = {
        "Node": f"n{number % 1000}",
        "CheckID": f"c{number}",
        "ServiceID": f"i{number}",
        "Status": status,
        "Output": f"exit {number % 7}",
    }
    return {"Check": {"Verb": "set", "Check": check}}


def fill_large_catalog(agent, per_service=10):
    """Registers 100,000 instances on 1,000 nodes."""
    operations = []
    for number in range(1000):
        node = {"Node": f"n{number}", "Address": f"10.0.{number // 250}.{number % 250 + 1}"}
        operations.append({"Node": {"Verb": "set", "Node": node}})
    for number in range(100_000):
        service = {"ID": f"i{number}", "Service": f"service-{number // per_service:04}", "Port": 80, "Tags": ["v1"]}
        operations.append({"Service": {"Verb": "set", "Node": f"n{number % 1000}", "Service": service}})
        operations.append(set_check(number, "passing"))
    for first in range(0, len(operations), 128):
        agent.put("txn", operations[first : first + 128])


class Changer(threading.Thread):
    """50 times a second, alternately fails a check and restores the check that was failed 500 changes earlier."""

    def __init__(self, agent):
        super().__init__(daemon=True)
        self.agent = agent
        self.count = 0
        self.stopped = threading.Event()
        self.start()

    def run(self):
        began = time.monotonic()
        while not self.stopped.wait(began + self.count / 50 - time.monotonic()):
            step, restores = divmod(self.count, 2)
            number = (step - 250 * restores) * 7919 % 100_000
            self.agent.put("txn", [set_check(number, "passing" if restores else "critical")])
            self.count += 1

    def stop(self):
        self.stopped.set()
        self.join()


def test_large_changing_catalog_stays_smooth(browser, cleanup):
    agent = seeded.start_alone("large", "127.0.0.33")
    fill_large_catalog(agent)
    changer = Changer(agent)
    cleanup.callback(changer.stop)
    routes = {"": "degraded", "nodes": "1,001 nodes", "history": "turned", "services": "10,001 services"}
    met = []

    def counters():
        return time.monotonic(), browser_cpu_seconds(), precise_cpu_seconds(agent), changer.count

    with browser.console(agent) as page:
        for route, text in routes.items():
            visit(page, route, text)
            before = counters()
            page.wait_for_timeout(15_000)
            seconds, in_browser, in_agent, changes = (new - old for new, old in zip(counters(), before))
            load = f"{changes / seconds:.0f} changes/s (agent {in_agent / seconds * 100:.0f} %)"
            title = f"{route or 'overview'} at {load}, browser"
            met.append(is_within(title, in_browser / seconds * 100, 20, "% of a core"))
        scrolled = page.evaluate(SCROLL)
        slow_frame = statistics.quantiles(scrolled["times"], n=20)[-1]
        met.append(is_within("scrolling, 95th percentile of the time between frames", slow_frame, 34, "ms"))
        met.append(is_within("frames with a gap in the list", scrolled["gaps"], 0, "of 600"))
        page.get_by_label("Sort by").select_option("name")
        page.evaluate("scrollTo(0, document.body.scrollHeight)")
        expect(page.get_by_role("link", name="service-9999")).to_be_in_viewport()
    assert all(met)


def first_page_milliseconds(browser, agent):
    with browser.page() as page:
        wait_until_idle()
        page.add_init_script(f"({WATCH})('exit ')")
        page.goto(f"{agent.url}/ui/")
        return page.evaluate("seen")["sinceLoad"]


def browser_percent(browser, agent, route):
    """Returns the browser's share of a core while the catalog changes."""
    seconds = 6
    # Each `Changer` fails the same checks, which must not be failing already.
    for first in 0, 125:
        agent.put("txn", [set_check(step * 7919 % 100_000, "passing") for step in range(first, first + 125)])
    with browser.console(agent) as page, ExitStack() as stack:
        visit(page, route, "exit ")
        wait_until_idle()
        stack.callback(Changer(agent).stop)
        before = browser_cpu_seconds()
        page.wait_for_timeout(seconds * 1000)
        return (browser_cpu_seconds() - before) / seconds * 100


@pytest.mark.skipif(not BEFORE, reason="set BEFORE to an earlier build")
def test_console_is_as_fast_as_before_with_5000_services(browser):
    agents = []
    for number, program in enumerate([HERALD, BEFORE], 61):
        agent = Agent(f"s{number}", f"127.0.0.{number}", "-ui", "-server", "-bootstrap", program=program).start()
        eventually("the server is in its catalog", lambda: agent.get("health/service/consul"))
        fill_large_catalog(agent, per_service=20)
        agent.put("txn", [set_check(1, "critical")])
        agents.append(agent)

    def compare(title, rounds, measure):
        samples = [[measure(agent) for agent in agents] for _ in range(rounds)]
        now, before = (statistics.median(column) for column in zip(*samples))
        return is_within(f"{title}, {now:.1f} against {before:.1f}", now / before, 1.1, "times")

    met = [compare("ms to the first page", 11, lambda agent: first_page_milliseconds(browser, agent))]
    for route in "", "services":
        title = f"% of a core for {route or 'overview'}"
        met.append(compare(title, 3, lambda agent: browser_percent(browser, agent, route)))
    assert all(met)
