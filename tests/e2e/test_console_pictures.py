"""Tests the console's map, timeline, grid and charts, and takes the screenshots of docs/pictures."""

import itertools
import os
import random
import re
import socket

import pytest
from playwright.sync_api import expect

from support import HERALD, ROOT, eventually, http, needs, read_log, run, seeded, start
from support.browser import APPEARANCES, PACKAGES, PHONE, WIDE, accessibility_faults, expect_text, overflows, visit

pytestmark = [pytest.mark.shared_sandbox, needs(*PACKAGES)]

# The route of each picture, and a string that the page contains once it has loaded.
PICTURES = {
    "overview": ("", "Lookup errors"),
    "map": ("map?select=payments", "4 callers depend on it"),
    "service": ("services/api?range=10 minutes&group=version", "Explain this answer"),
    "dns": ("dns?name=search.service.consul&type=SRV", "What each client gets"),
    "history": ("history", "turned"),
    "cluster": ("cluster", "3 of 3 voters"),
    "nodes": ("nodes", "leader"),
    "keys": ("kv/shop/api/config", "retries"),
    "services-dark": ("services", "13 of 13"),
    "map-dark": ("map", "postgres"),
    "overview-phone": ("", "Lookup errors"),
    "service-phone": ("services/search?range=10 minutes", "Explain this answer"),
}


@pytest.fixture(scope="module")
def demo():
    """The address of the console of `herald demo -cluster`."""
    start("demo", HERALD, "demo", "-cluster")
    return eventually("the demo is ready", lambda: re.search(r"Console: (\S+)", read_log("demo")))[1]


def test_map_shows_what_depends_on_a_service_that_is_down(browser, demo):
    with browser.page(demo) as page:
        visit(page, "map", "postgres")
        expect(page.locator(".vertex")).to_have_count(12)
        page.locator(".vertex.critical").press("Enter")
        expect_text(page, "4 callers depend on it, 1 directly")
        expect(page.locator(".relations a")).to_have_text(["orders", "api", "web", "admin"])
        expect(page.locator(".vertex:not(.is-faded)")).to_have_count(5)
        expect(page.locator(".vertex.critical")).to_be_focused()


def test_charts_show_values_for_the_pointer_and_the_keyboard(browser, demo):
    with browser.page(demo) as page:
        changes = page.get_by_role("slider", name="Catalog changes")
        changes.hover()
        expect(changes).to_have_text(re.compile(r"^[1-9]\d* (this minute|at \d\d:\d\d)$"))
        page.mouse.move(0, 0)
        expect(page.locator(".cursor")).to_have_count(0)
        changes.press("ArrowLeft")
        expect(page.locator(".cursor")).to_have_count(3)


@pytest.mark.parametrize(("scheme", "viewport"), APPEARANCES)
def test_pictures_are_accessible_and_fit(browser, demo, scheme, viewport):
    with browser.page(demo, viewport, color_scheme=scheme) as page:
        for name in "overview", "map", "service":
            visit(page, *PICTURES[name])
            assert not accessibility_faults(page), name
            assert not overflows(page), name


def test_timeline_and_grid_follow_checks_nodes_and_deployments(browser):
    agent = seeded.start_alone("timeline", "127.0.0.51")

    def register(number, status, version):
        agent.put("catalog/register", seeded.instance("web", number, number, status, Meta={"version": version}))

    for number in 1, 2, 3:
        register(number, "passing", "1")
    for status in "critical", "passing", "warning":
        register(1, status, "2")
    for status in "critical", "passing":
        check = {"CheckID": "disk", "Status": status}
        agent.put("catalog/register", {"Node": "vm-02", "SkipNodeUpdate": True, "Check": check})
    agent.put("catalog/deregister", {"Node": "vm-03", "ServiceID": "web-3"})
    # A check that has not run yet is critical without an entry in the history.
    agent.put("catalog/register", seeded.instance("web", 3, 3, "critical", "", Meta={"version": "1"}))
    register(3, "passing", "1")
    agent.put("catalog/deregister", {"Node": "vm-03", "ServiceID": "web-3"})

    with browser.console(agent) as page:
        visit(page, "services/web", "Health over time")
        # The newest period comes first.
        expected = ["warning passing critical passing update", "passing critical passing", "passing critical passing"]
        for row, classes in enumerate(expected):
            expect(page.locator(".track").nth(row).locator("span:not(.unknown)")).to_have_class(classes.split())
        expect(page.locator(".track .update")).to_have_attribute("title", re.compile("version=1 → version=2"))
        expect(page.locator(".groups strong")).to_have_text(["b", "c"])
        page.get_by_label("Group by").select_option("version")
        expect(page.locator(".groups strong")).to_have_text(["1", "2"])
        expect(page.locator(".cell")).to_have_class(["cell passing", "cell warning"])


def look_up_from(address, agent, service):
    labels = b"".join(bytes([len(label)]) + label.encode() for label in (service, "service", "consul", ""))
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(10)
        client.bind((address, 0))
        # A header with one question, the name, the type A and the class IN.
        client.sendto(bytes.fromhex("000100000001000000000000") + labels + b"\0\1\0\1", (agent.address, 8600))
        client.recv(512)


@pytest.mark.parametrize(("count", "address"), [(8, "127.0.0.52"), (500, "127.0.0.53")])
def test_map_with_cycles_stays_readable(browser, count, address):
    agent = seeded.start_alone(f"map-{count}", address)
    addresses = {f"service-{number}": f"127.20.{number // 200}.{number % 200 + 1}" for number in range(count)}
    for name, source in addresses.items():
        status = "critical" if name == "service-7" else "passing"
        agent.put("catalog/register", seeded.instance(name, 1, 1, status, Address=source))
    draw = random.Random(1)
    for source in addresses.values():
        for target in ["service-7", *draw.sample(list(addresses), 3)]:
            look_up_from(source, agent, target)

    with browser.console(agent) as page:
        visit(page, "map?select=service-7", f"{count - 1} callers depend on it")
        boxes = [vertex.bounding_box() for vertex in page.locator(".vertex").all()]
        assert 8 <= len(boxes) <= 33
        for one, other in itertools.combinations(boxes, 2):
            assert abs(one["x"] - other["x"]) > one["width"] or abs(one["y"] - other["y"]) > one["height"]
        page.get_by_role("combobox", name="Service").fill("service-3")
        expect_text(page, "service-3", ".vertex[aria-pressed=true]")


@pytest.mark.skipif(not os.environ.get("HERALD_WRITE_DOCS"), reason="set HERALD_WRITE_DOCS=1 to write docs/pictures")
@needs("pngquant")
def test_pictures_are_written(browser, demo):
    """Waits for the middle of the third deployment. Reduces the colours, to keep the files small."""
    url = demo.replace("/ui/", "/v1/catalog/service/api")
    eventually("the charts have filled", lambda: http.fetch(url).count("1.7.0") >= 5, 700)
    for name, (route, text) in PICTURES.items():
        viewport = PHONE if name.endswith("-phone") else WIDE
        scheme = "dark" if name.endswith("-dark") else "light"
        with browser.page(demo, viewport, color_scheme=scheme) as page:
            visit(page, route, text)
            expect(page.locator("main")).not_to_contain_text("measuring")
            page.screenshot(path="shot.png")
        run("pngquant", "--force", "--nofs", "--strip", "--output", ROOT / f"docs/pictures/{name}.png", 160, "shot.png")
