#!/usr/bin/env python3
"""Tests the console in Debian's chromium, against real agents.

Usage: console [PART…]      default: all parts but the last three

  speed          a failure's cause appears within 300 ms; a change appears within 200 ms, in one small response
  pages          each page shows the cluster's state, at a server and at a client agent
  accessibility  axe finds no violation in light or dark mode; nothing overflows at 320 px
  keyboard       each page is reachable without a mouse
  writes         KV keys, folders, sessions, maintenance and removal, each with its undo
  operations     headings, roles, the chart, backups, prepared queries, drains, removal for good, a phone's screen
  proxy          under a path prefix of nginx, which requires a token
  access         with ACLs: the login, refusals, and the pages for tokens, policies and roles
  settings       a new agent, `ui_config`, a browser without scripts
  tabs           eight tabs
  hostile        names and outputs that look like markup, are long, or run from right to left
  leaderless     all servers but one are killed, and then the last one
  idle           agent CPU used by an open page
  large          10,000 services, 100,000 instances, 50 changes a second
  pictures       writes the screenshots to docs/pictures
"""

import base64
import gzip
import json
import re
import statistics
import subprocess
import sys
import threading
import time
import traceback
import uuid
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

import browser as browsers
import seeded
from browser import PHONE, WATCH, WIDE, accessibility_faults, visit
from machines import scratch
from support import HERALD, ROOT, TIME_SCALE, chosen_parts, eventually, isolate, run

# Each page, and a string that it contains once its data has loaded.
PAGES = {
    "": "payments is down",
    "services": "40 of 40 services",
    "services/api": "disk 91 % full",
    "nodes": "Node db-07 does not answer",
    "nodes/db-07": "Agent not live or unreachable",
    "cluster": "1 alive, 1 failed",
    "dns?name=billing.service.consul&type=SRV": "connection refused",
    "queries": "stable-api",
    "kv/shop/api/config": '"retries": 3',
    "sessions": "shop/locks/report",
    "history?kind=membership": "Node db-07 failed",
    "search?q=refused": "Failing checks",
    "login": "This tab has no token",
}


def console(agent="s1"):
    return f"{agents[agent].url}/ui/"


def has(page, text, where="main"):
    expect(page.locator(where)).to_contain_text(text)


def press(page, name):
    """Presses the named button. If a dialog is open, looks for the button only in the dialog."""
    scope = page.locator("dialog[open]") if page.locator("dialog[open]").count() else page
    scope.get_by_role("button", name=name, exact=True).click()


def overflows(page):
    return page.evaluate("document.documentElement.scrollWidth > document.documentElement.clientWidth")


def within(title, figure, bar, unit):
    """Prints a measurement. A value above its target fails the run, but the part continues."""
    print(f"  {title}: {round(figure, 3):g} {unit} (bar {bar}){' MISSED' * (figure > bar)}")
    failed.extend([title] * (figure > bar))


def speed():
    loads, changes, sizes = [], [], []
    for _ in range(7):
        with browser.page() as page:
            # Excludes the startup of the window and of the tab's process from the measurement.
            browsers.wait_until_idle()
            page.add_init_script(f"({WATCH})('connection refused')")
            page.goto(console())
            loads.append(page.evaluate("seen")["sinceLoad"])
            expect(page.locator("h1")).to_have_text("payments is down")
    within("first reason, median of 7 loads without a cache", statistics.median(loads), 300 * TIME_SCALE, "ms")
    with browser.page(console()) as page:
        has(page, "payments is down")
        answers = []
        # The console requests these paths on a timer and at startup, not in response to a change.
        unrelated = "status/leader", "catalog/datacenters", "acl/token/self", "agent/activity"
        page.on("response", lambda it: "/v1/" in it.url and not any(path in it.url for path in unrelated) and answers.append(it))
        for number in range(7):
            # The console accepts one response per second.
            page.wait_for_timeout(1100)
            page.evaluate(WATCH, f"failure {number}")
            began = time.time() * 1000
            agents["s1"].put("catalog/register", seeded.instance("web", 99, 1, "critical", f"failure {number}"))
            changes.append(page.evaluate("seen")["time"] - began)
        sizes = [(int(it.headers["content-length"]), len(it.body())) for it in answers]
        agents["s1"].put("catalog/deregister", {"Node": "vm-01", "ServiceID": "web-99"})
    within("from the write of a failure to the page, median of 7", statistics.median(changes), 200 * TIME_SCALE, "ms")
    assert len(sizes) == 7, sizes
    within(f"one answer for each change, of {max(sizes)[1]} bytes before gzip", max(sizes)[0], 4000, "bytes")
    files = [it for it in (ROOT / "crates/http/src/ui/files").rglob("*") if it.is_file()]
    within(f"{len(files)} files, gzipped", sum(len(gzip.compress(it.read_bytes())) for it in files), 80_000, "bytes")


def pages():
    for agent in "s2", "app-01":
        with browser.page(console(agent)) as page:
            for route, text in PAGES.items():
                visit(page, route, text)
                assert not page.locator(".problem, .banner").count(), (route, page.inner_text("main"))
            visit(page, "services?show=down", "1 of 40 services")
            page.get_by_label("Show").select_option("all")
            page.get_by_role("textbox", name="Name").fill("ail")
            expect(page.locator(".rows a")).to_have_text(["email", "mail"])
            page.reload()
            expect(page.locator(".rows a")).to_have_text(["email", "mail"])
            visit(page, "services/billing", "not in DNS")
            expect(page.locator(".instances > li").first.locator("time")).to_contain_text("for ")
            visit(page, "dns?name=paymetns.service.consul", "NXDOMAIN")
            expect(page.get_by_role("link", name="payments.service.consul")).to_be_visible()
            visit(page, "search?q=127.0.0.27", "Services · 5")
            visit(page, "kv/shop/?find=postgres&in=paths and values", "db/url")
            visit(page, "sessions", "Time left")
            visit(page, "history?service=cart", "Node db-07 failed")
            visit(page, "services/nobody", "No instance has this name")
            visit(page, "tokens", "Access control is off")
            assert not page.locator("header").get_by_role("link", name=re.compile("Access|Log in")).count()
    with browser.page(console() + "dc1/services/api/instances") as page:
        expect(page.locator("h1")).to_have_text("api")
        visit(page, "cluster", "3 of 3 servers vote: 1 may fail")
        press(page, "Follow the log")
        eventually("a line is shown", lambda: agents["s1"].put("agent/reload") or "INFO" in page.inner_text("pre"))
    config = "-hcl=dns_config { callers { enabled = true } }"
    agent = seeded.alone(HERALD, work, "counting", "127.0.0.39", config)
    ask = lambda name: run("dig", "@127.0.0.39", "-p8600", "-b127.0.0.77", name)
    with browser.page(f"{agent.url}/ui/") as page:
        ask("<b>.service.consul"), ask("consul.service.consul")
        visit(page, "services/consul", "127.0.0.77")
        visit(page, "dns", r"\060b\062.service.consul")
        press(page, "Follow the queries")
        eventually("a query is shown", lambda: ask("live.service.consul") and "live.service.consul A NXDOMAIN" in page.inner_text("main"))
    agent.kill()


def accessibility():
    for scheme, viewport in ("light", WIDE), ("dark", WIDE), ("light", {"width": 320, "height": 640}):
        with browser.page(console(), viewport, color_scheme=scheme) as page:

            def judge(what):
                assert not (faults := accessibility_faults(page)), (scheme, what, faults)
                assert not overflows(page), (viewport, what)

            for route, text in PAGES.items():
                visit(page, route, text)
                judge(route)
            visit(page, "services/billing", "not in DNS")
            page.locator("summary").first.click()
            judge("an open instance")
            press(page, "Deregister billing-1")
            judge("a dialog")
            page.goto(console() + "plain")
            judge("the plain page")
    print(f"  axe: 0 faults on {len(PAGES) + 3} views, in light, dark, and at 320 px")


def keyboard():
    with browser.page(console(), permissions=["clipboard-read", "clipboard-write"]) as page:
        title, keys = page.locator("h1"), page.keyboard
        has(page, "payments is down")
        for letter, text in zip("sncdklho", "Services|Nodes|servers vote|DNS|Key/Value|Sessions|History|is down".split("|")):
            keys.type(f"g{letter}")
            expect(title).to_contain_text(text)
            expect(title).to_be_focused()
        keys.type("jjk")
        keys.press("Enter")
        expect(title).to_have_text("payments")
        has(page, "not in DNS")
        keys.type("j")
        keys.press("Enter")
        has(page, "As JSON")
        keys.type(".")
        has(page, "Copied", "#notice")
        assert "health/service/payments" in page.evaluate("navigator.clipboard.readText()")
        keys.press("Escape")
        expect(title).to_have_text("payments is down")
        keys.type("/db-07")
        expect(title).to_have_text("Search")
        keys.press("Enter")
        expect(title).to_have_text("db-07")
        keys.type("?")
        has(page, "next row", "dialog")
        keys.press("Escape")
        # A live update must not move the focus or replace the focused element.
        visit(page, "services", "40 of 40")
        keys.type("jj")
        focused = page.evaluate_handle("document.activeElement")
        agents["s1"].put("catalog/register", seeded.instance("aaa", 1, 1, "critical"))
        has(page, "41 of 41")
        assert focused.evaluate("(it) => it === document.activeElement && it.matches('.rows a')")
        agents["s1"].put("catalog/deregister", {"Node": "vm-01", "ServiceID": "aaa-1"})


def value(key):
    found = agents["s1"].get("kv/?recurse")
    return next((base64.b64decode(it["Value"]) for it in found if it["Key"] == key), None)


def write_keys(page):
    server, flags = agents["s1"], 2**64 - 1
    server.put(f"kv/edit/a?flags={flags}", "one")
    server.put("kv/edit/deep/b", b"\x00\xff")
    visit(page, "kv/edit/deep/b", "00 ff")
    with page.expect_download() as download:
        press(page, "Download value")
    assert Path(download.value.path()).read_bytes() == b"\x00\xff"
    press(page, "New key")
    page.get_by_label("slashes make folders").fill("fresh/config")
    page.get_by_label("Your value").fill('{"a": 1,}')
    press(page, "Save the new key")
    has(page, "looks like JSON, but is not valid", "dialog")
    assert value("fresh/config") is None
    press(page, "Save anyway")
    expect(page.locator("h1")).to_have_text("fresh/config")
    assert value("fresh/config") == b'{"a": 1,}'
    visit(page, "kv/edit/a", "Text, 3 bytes")
    press(page, "Edit")
    page.get_by_label("Your value").fill("mine ü")
    discard = page.get_by_role("button", name="Discard")
    place = discard.bounding_box()
    server.put(f"kv/edit/a?flags={flags}", "theirs")
    has(page, "theirs", ".overtaken")
    assert discard.bounding_box() == place
    expect(page.get_by_label("Your value")).to_have_value("mine ü")
    press(page, "Save mine in its place")
    has(page, "Saved edit/a", "#notice")
    assert value("edit/a") == "mine ü".encode()
    press(page, "Undo")
    has(page, "theirs")

    visit(page, "kv/edit/", "deep/")
    server.put("kv/taken/deep/b", "stays")
    press(page, "Rename")
    page.get_by_label("To the folder").fill("taken")
    press(page, "Move 2 keys")
    has(page, "taken/deep/b exists already", "dialog")
    assert (value("taken/a"), value("taken/deep/b")) == (None, b"stays")
    press(page, "Close")
    press(page, "Rename")
    page.get_by_label("To the folder").fill("moved")
    press(page, "Move 2 keys")
    has(page, "moved/ has the 2 keys", "#notice")
    assert (value("edit/a"), value("moved/deep/b")) == (None, b"\x00\xff")
    expect(page.locator("h1")).to_have_text("moved/")
    with page.expect_download() as download:
        press(page, "Download")
    exported = run(HERALD, "kv", "export", f"-http-addr={server.url}", "moved/")
    assert json.loads(Path(download.value.path()).read_text()) == json.loads(exported)
    press(page, "Delete folder")
    has(page, "Delete 2 keys", "dialog")
    press(page, "Delete 2 keys")
    assert value("moved/a") == b"theirs", "the name was not typed"
    page.get_by_label("to confirm").fill("moved/")
    press(page, "Delete 2 keys")
    has(page, "No keys")
    press(page, "Upload")
    page.get_by_label("File", exact=True).set_input_files(download.value.path())
    press(page, "Choose a file")
    has(page, "Write 2 keys", "dialog")
    press(page, "Write 2 keys")
    has(page, "deep/")
    assert server.get("kv/moved/a")[0]["Flags"] == flags


def writes():
    with browser.page(console("app-01")) as page:
        write_keys(page)
        agents["s1"].put("session/create", {"Name": "doomed"})
        visit(page, "sessions?find=doomed", "doomed")
        press(page, "End session")
        press(page, "End session doomed")
        has(page, "No sessions")

        visit(page, "nodes/app-01", "2 of 2 up")
        page.locator("summary", has_text="web-app-01").click()
        press(page, "Take web-app-01 out of service")
        page.get_by_label("Reason").fill("new disk & cable")
        press(page, "Take web-app-01 out of service")
        has(page, "in maintenance: new disk & cable")
        press(page, "Undo")
        has(page, "2 of 2 up")
        # For an instance registered at another agent, the console shows a command instead of a button.
        visit(page, "nodes/db-07", "0 of 5 up")
        has(page, "herald maint -http-addr=127.0.0.27:8500 -enable")

        before = agents["s1"].get("health/checks/billing")[0]
        visit(page, f"nodes/{before['Node']}", before["ServiceID"])
        page.locator("summary", has_text=before["ServiceID"]).click()
        press(page, f"Deregister {before['ServiceID']}")
        press(page, f"Deregister {before['ServiceID']}")
        expect(page.locator(".instances")).not_to_contain_text(before["ServiceID"])
        press(page, "Undo")
        has(page, before["ServiceID"], ".instances")
        after = agents["s1"].get("health/checks/billing")[0]
        assert all(after[name] == before[name] for name in ("CheckID", "Status", "Output", "ServiceTags"))


def operations():
    server = agents["s1"]
    with browser.page(console()) as page:
        has(page, re.compile(r"DNS queries to this agent: .*Changes: [1-9]"))
        has(page, "dial tcp 10.20.1.2:8001", ".causes")
        assert page.locator(".services, .causes").get_by_role("link", name="payments").count() == 1
        server.put("catalog/register", seeded.instance("web", 98, 1, "critical", "no route to {}", Meta={"owner": "Team-Blue"}))
        has(page, "no route to 10.20.1.1:8098", ".causes")
        visit(page, "search?q=team-blue", "owner=Team-Blue")
        server.put("catalog/deregister", {"Node": "vm-01", "ServiceID": "web-98"})

        visit(page, "nodes", "leader")
        has(page, "Address", ".head")
        assert sorted(it.strip() for it in page.locator(".nodes small").all_inner_texts()) == ["leader", "server", "server"]
        for row in page.locator(".nodes > .is-passing").all_inner_texts():
            assert re.search(r"\b(\d+) of \1 up", row), row
        has(page.locator(".nodes > .is-warning").first, " down", ".status")

        visit(page, "cluster", "all servers are healthy; 1 may fail")
        has(page, "ago; every 1h")
        with page.expect_download() as download:
            press(page, "Download a snapshot")
        assert "Verified snapshot" in run(HERALD, "snapshot", "verify", download.value.path())

        visit(page, "queries", "stable-api")
        page.get_by_role("link", name="stable-api").click()
        has(page, "api-1 on vm-")
        assert not (faults := accessibility_faults(page)), faults
        press(page, "Delete")
        press(page, "Delete query")
        has(page, "No prepared queries")
        press(page, "Undo")
        has(page, "stable-api", ".queries")

        agents["app-01"].put("agent/service/register", {"Name": "ghost"})
        visit(page, "services/ghost", "1 of 1 instance")
        page.locator("summary").first.click()
        for verb, result in ("Take ghost out of service", "0 of 1 instance"), ("Put ghost back into service", "1 of 1 instance"):
            press(page, verb)
            press(page, verb)
            has(page, result)
        press(page, "Remove ghost for good")
        press(page, "Remove ghost for good")
        has(page, "No instance has this name")
    with browser.page(console("app-01")) as page:
        visit(page, "nodes/app-01", "2 of 2 up")
        page.locator("summary", has_text="web-app-01").click()
        press(page, "Drain web-app-01")
        press(page, "Drain web-app-01")
        has(page, "is drained", "#notice")
        visit(page, "", "in maintenance")
        expect(page.locator(".causes > li", has_text="in maintenance").locator(".status")).to_have_class("status planned")
        press(page, "Undo")
        expect(page.locator(".causes")).not_to_contain_text("in maintenance")
    with browser.page(console(), PHONE) as page:
        for route in "services", "nodes", "history?kind=membership":
            visit(page, route, PAGES[route])
            assert page.locator(".rows").first.bounding_box()["y"] < PHONE["height"] / 3, route


def proxy():
    (work / "nginx.conf").write_text(
        f"""daemon off; user root; pid {work}/nginx.pid; error_log {work}/nginx.log; events {{}}
        http {{ access_log off; server {{ listen 127.0.0.1:8080;
          location /some/path/ {{ proxy_pass {agents["s1"].url}/; }}
          location /some/path/v1/ {{
            if ($http_x_consul_token != secret) {{ return 403 "Permission denied"; }}
            proxy_pass {agents["s1"].url}/v1/;
          }} }} }}"""
    )
    nginx = subprocess.Popen(["nginx", "-c", work / "nginx.conf"])
    eventually("nginx listens", lambda: run("curl", "-fsS", "http://127.0.0.1:8080/some/path/ui/"))
    with browser.page("http://127.0.0.1:8080/some/path/ui/dc1/services/api") as page:
        has(page, "Permission denied")
        page.get_by_role("link", name="Log in").first.click()
        page.get_by_label("Token").fill("wrong")
        press(page, "Use this token")
        page.get_by_role("link", name="Use another token").first.click()
        page.get_by_label("Token").fill("secret")
        press(page, "Use this token")
        has(page, "disk 91 % full")
        for route, text in {**PAGES, "login": "This tab has a token"}.items():
            visit(page, route, text)
        page.goto("http://127.0.0.1:8080/some/path/")
        has(page, "payments is down")
    nginx.terminate()


def log_in(page, secret):
    page.get_by_label("Token").fill(secret)
    press(page, "Use this token")


def judge_access(page, what):
    for viewport in {"width": 320, "height": 640}, WIDE:
        page.set_viewport_size(viewport)
        assert not overflows(page), (viewport, what)
    assert not (faults := accessibility_faults(page)), (what, faults)


def create_objects(page, agent):
    """Creates a policy, a role and a token through their forms. Returns the token's secret."""
    page.get_by_role("link", name="Access").click()
    page.get_by_role("link", name="Policies").click()
    press(page, "New policy")
    page.get_by_label("Name").fill("shop")
    page.get_by_label("Rules").fill('keys "a" {}')
    press(page, "Save policy")
    has(page, "Failed to parse ACL rules", "dialog")
    press(page, "Close")
    rules = 'key_prefix "shop/" { policy = "read" }\nnode_prefix "" { policy = "read" }'
    page.get_by_label("Rules").fill(rules)
    judge_access(page, "the form of a policy")
    press(page, "Save policy")
    has(page, "3 policies")
    assert agent.get("acl/policy/name/shop")["Rules"] == rules

    page.get_by_role("link", name="Roles").click()
    press(page, "New role")
    page.get_by_label("Name").fill("clerk")
    page.get_by_label("shop").check()
    press(page, "Save role")
    has(page, "shop", ".rows")

    page.get_by_role("link", name="Tokens").click()
    press(page, "New token")
    page.get_by_label("Description").fill("<img src=x>")
    page.get_by_label("clerk").check()
    page.get_by_label("Service identities").fill("web:dc1,dc2")
    page.get_by_label("Templated policies").fill("builtin/node:n7:dc2")
    page.get_by_label("Expires after").fill("1h")
    judge_access(page, "the form of a token")
    press(page, "Save token")
    secret = page.inner_text("dialog code")
    judge_access(page, "the secret")
    press(page, "Close")
    has(page, "3 tokens")
    judge_access(page, "the tokens")
    assert secret not in page.content() and agent.token not in page.content()
    page.get_by_role("link", name="<img src=x>").click()
    has(page, "web:dc1,dc2")
    judge_access(page, "a token")
    assert secret not in page.content() and not page.locator("img").count()
    return secret


def edit_token(page, agent):
    """Edits the token that `page` shows."""
    path = "acl/token/" + page.inner_text("main .copyable code")
    before = agent.get(path)
    press(page, "Edit")
    page.get_by_label("Description").fill("till")
    agent.put(path, {**before, "Description": "theirs"})
    press(page, "Save token")
    has(page, "Somebody has changed this token", "dialog")
    press(page, "Close")
    press(page, "Cancel")
    expect(page.locator("h1")).to_have_text("theirs")
    press(page, "Edit")
    page.get_by_label("Description").fill("till")
    press(page, "Save token")
    expect(page.locator("h1")).to_have_text("till")
    after = agent.get(path)
    assert {name for name in before | after if before.get(name) != after.get(name)} == {"Description", "Hash", "ModifyIndex"}


def use_weak_token(page, secret):
    """Checks that refusals give their reasons, are not retried at once, and leave the other pages working."""
    requests = []
    page.on("request", lambda it: requests.append(it.url))
    page.locator("header").get_by_role("link", name="Log in").click()
    log_in(page, secret)
    has(page, "token with AccessorID")
    has(page, "lacks permission 'operator:read'")
    # The console checks the leader every 3 s, which serves as a clock.
    begin = len(requests)
    for _ in range(2):
        page.wait_for_event("request", lambda it: "status/leader" in it.url)
    assert all("status/leader" in url for url in requests[begin:]), requests[begin:]
    visit(page, "services", "2 of 2 services")
    visit(page, "services/web", "1 of 1 instance")
    visit(page, "dns?name=web.service.consul", "What each client gets")
    visit(page, "cluster", "alive")
    visit(page, "policies", "lacks permission 'acl:read'")
    visit(page, "kv", "leaves out what your token may not read")
    expect(page.locator(".rows a")).to_have_text(["shop/"])
    visit(page, "kv/shop/motd", "hello")
    press(page, "Delete")
    press(page, "Delete shop/motd")
    has(page, "lacks permission 'key:write'", "dialog")
    page.get_by_role("dialog").get_by_role("link", name="Use another token").click()
    has(page, "till")
    expect(page.locator("dialog")).to_be_hidden()
    assert not [url for url in [*requests, page.url] if secret in url]


def access():
    root = str(uuid.uuid4())
    keys = f'enabled = true, default_policy = "deny", tokens {{ initial_management = "{root}" }}'
    agent = seeded.alone(HERALD, work, "closed", "127.0.0.34", f"-hcl=acl {{ {keys} }}", token=root)
    agent.put("catalog/register", seeded.instance("web", 1, 1))
    for key in "shop/motd", "vault/key":
        agent.put(f"kv/{key}", "hello")
    with browser.page(f"{agent.url}/ui/") as page, browser.page(f"{agent.url}/ui/") as weak:
        has(page, "anonymous token lacks permission 'operator:read'")
        visit(page, "services", "Without a token, this page may be incomplete")
        page.get_by_role("main").get_by_role("link", name="Log in").click()
        log_in(page, str(uuid.uuid4()))
        has(page, "The servers do not accept this token")
        log_in(page, root)
        has(page, "2 of 2 services")
        visit(page, "history?service=web", "by " + agent.get("acl/token/self")["AccessorID"][:8])

        secret = create_objects(page, agent)
        edit_token(page, agent)
        use_weak_token(weak, secret)
        # A revoked token takes what it has read off the screen.
        visit(weak, "kv/shop/motd", "hello")
        press(page, "Delete")
        press(page, "Delete token")
        has(page, "2 tokens")
        has(weak, "ACL not found")
        expect(weak.locator("main")).not_to_contain_text("hello")
        for kind, noun, name in ("roles", "role", "clerk"), ("policies", "policy", "shop"):
            visit(page, kind, name)
            page.get_by_role("link", name=name).click()
            # A slow write must not take the user away from the page that they have opened meanwhile.
            held = []
            page.route(f"**/v1/acl/{noun}/*", lambda it: held.append(it) if it.request.method == "DELETE" else it.fallback())
            press(page, "Delete")
            with page.expect_request(lambda it: it.method == "DELETE"):
                press(page, f"Delete {noun}")
            visit(page, "tokens", "2 tokens")
            held[0].continue_()
            has(page, f"The {noun} is deleted", "#notice")
            assert page.url.endswith("/tokens"), page.url
            eventually("it is gone", lambda: name not in [it["Name"] for it in agent.get(f"acl/{kind}")])

        press(page, "Log out")
        has(page, "anonymous token lacks permission 'acl:read'")
        assert root not in page.evaluate("JSON.stringify([sessionStorage, localStorage, document.cookie])")
    agent.kill()


def settings():
    link = "https://grafana.example/d?s={{Service.Name}}&dc={{ Datacenter }}"
    keys = f'content_path = "ops/console", read_only = true, dashboard_url_templates {{ service = "{link}" }}'
    agent = seeded.alone(HERALD, work, "new", "127.0.0.31", f"-hcl=ui_config {{ {keys} }}")
    with browser.page(agent.url) as page:
        has(page, "Nothing is registered yet")
        run("sh", "-c", page.inner_text("main code"))
        has(page, "All 2 services are healthy")
        visit(page, "services/hello", "1 of 1 instance takes traffic")
        expect(page.get_by_role("link", name="Dashboard")).to_have_attribute("href", "https://grafana.example/d?s=hello&dc=dc1")
        assert "8080" in run("sh", "-c", page.inner_text("section .copyable code"))
        page.locator("summary").click()
        has(page, "As JSON")
        assert not page.get_by_role("button", name="hello").filter(has_not_text="copy").count()
    with browser.page(agent.url, java_script_enabled=False) as page:
        page.get_by_role("link", name="The plain page").click()
        page.get_by_role("link", name="hello").click()
        assert '"Port": 8080' in page.content()
    agent.kill()


def tabs():
    with browsers.tabs(work, console(), 8) as all_tabs:
        blocked = lambda: seeded.figure(agents["s1"], "herald_http_blocking_queries")
        eventually("only the tab in front has a long poll", lambda: blocked() == 1)
        for number, tab in enumerate(all_tabs):
            agents["s1"].put("catalog/register", seeded.instance("web", 99, 1, "critical", f"for tab {number}"))
            eventually("the tab shows the change", lambda: f"for tab {number}" in tab(), 10)
    agents["s1"].put("catalog/deregister", {"Node": "vm-01", "ServiceID": "web-99"})


def hostile():
    agent = seeded.alone(HERALD, work, "hostile", "127.0.0.32")
    markup = "<img src=x onerror=alert(1)>"
    names = [markup, "\u202eשירות-خدمة", ".".join(["w" * 63, "w" * 62, "w"]), "a/b?c#d%20e", "__proto__"]
    for number, name in enumerate(names, 1):
        tags, meta = [f"{markup}{tag}" for tag in range(200)], {"docs": "javascript:alert(1)"}
        body = seeded.instance(name, number, 1, "critical", (markup + "x" * 4096)[:4096], Tags=tags, Meta=meta)
        agent.put("catalog/register", {**body, "Node": name})
        agent.put(f"kv/{quote(name)}", markup)
    agent.put("session/create", {"Name": markup * 20})
    agent.put(f"event/fire/{quote(markup)}", markup)
    routes = {"": "are down", "services": markup, "nodes": markup, "history": "Events", "kv": markup, "sessions": markup}
    routes |= {"search?q=onerror": "Failing checks", f"dns?name={quote(markup)}.service.consul": "Meaning"}
    routes |= {f"{kind}/{quote(name)}": name for name in names for kind in ("services", "nodes", "kv")}
    with browser.page(f"{agent.url}/ui/", PHONE) as page:
        for route, text in routes.items():
            visit(page, route, text)
            if route.startswith(("services/", "nodes/")):
                page.locator("summary").first.click()
                has(page, "javascript:alert(1)")
            assert not page.locator("img, .problem, a[href^=javascript]").count(), route
            assert not overflows(page), route
        # A shell must parse a name in a generated command as one word.
        for key in "\\';echo x;#", "-x $(id)":
            agent.put(f"kv/{quote(key)}", "found")
            visit(page, f"kv/{quote(key)}", "found")
            command = page.inner_text("#command code").replace("herald", str(HERALD), 1)
            assert [run(shell, "-c", command) for shell in ("sh", "fish")] == ["found"] * 2, command
    agent.kill()


def datacenters():
    here = seeded.alone(HERALD, work, "here", "127.0.0.41")
    there = seeded.alone(HERALD, work, "there", "127.0.0.42", "-datacenter=dc2")
    here.put("agent/join/127.0.0.42?wan=1")
    here.put("catalog/register", seeded.instance("web", 1, 1, "critical", Meta={"dns-failover": "dc2"}))
    there.put("catalog/register", seeded.instance("web", 2, 2))
    with browser.page(f"{here.url}/ui/") as page:
        has(page, "web to dc2")
        page.get_by_role("link", name="web").first.click()
        has(page, "the name has failed over to dc2")
        page.get_by_label("Datacenter").select_option("dc2")
        page.get_by_role("link", name="web", exact=True).click()
        has(page, "web.service.dc2.consul. SRV")
        has(page, "in DNS")
        there.put("catalog/register", seeded.instance("web", 2, 2, "critical", "no route"))
        has(page, "no route")
        page.get_by_role("link", name="Cluster").click()
        has(page, "Only an agent there has this page")
    here.kill()
    there.kill()


def leaderless():
    with browser.page(console()) as page:
        has(page, "payments is down")
        for name in "s2", "s3":
            agents[name].kill()
        has(page, "No leader", ".banner")
        has(page, "No leader: writes fail, DNS still works")
        page.reload()
        for route, text in {**PAGES, "": "connection refused"}.items():
            visit(page, route, text)
            has(page, "No leader", ".banner")
        visit(page, "cluster", "1 of 3 servers vote: 1 more must come back")
        visit(page, "services", "40 of 40 services")
        agents["s1"].kill()
        has(page, "The agent does not answer. What you see is", ".banner")
        has(page, "not live", "header")
        has(page, "payments")
    with browser.page(console("app-01")) as page:
        visit(page, "cluster", "app-01, a client")
        has(page, "not live", "header")


def idle():
    seconds, count, server = 20, 10, agents["s1"].process.pid

    def share():
        began = browsers.cpu_seconds([server])
        time.sleep(seconds)
        return (browsers.cpu_seconds([server]) - began) / seconds * 100

    alone = share()
    print(f"  the server without a page: {alone:.3f} % of a core")
    for route in "", "nodes/db-07", "cluster", "dns?name=billing.service.consul&type=SRV", "sessions":
        with ExitStack() as stack:
            for _ in range(count):
                visit(stack.enter_context(browser.page(console())), route, PAGES[route])
            within(f"each open page {route.partition('?')[0] or 'overview'}", (share() - alone) / count, 0.1, "% of a core")


def fill_large(agent):
    check = lambda number, status: {
        "Node": f"n{number % 1000}", "CheckID": f"c{number}", "ServiceID": f"i{number}", "Status": status, "Output": f"exit {number % 7}",
    }
    service = lambda number: {"ID": f"i{number}", "Service": f"service-{number // 10:04}", "Port": 80, "Tags": ["v1"]}
    operations = [{"Node": {"Verb": "set", "Node": {"Node": f"n{it}", "Address": f"10.0.{it // 250}.{it % 250 + 1}"}}} for it in range(1000)]
    for number in range(100_000):
        operations.append({"Service": {"Verb": "set", "Node": f"n{number % 1000}", "Service": service(number)}})
        operations.append({"Check": {"Verb": "set", "Check": check(number, "passing")}})
    for first in range(0, len(operations), 128):
        agent.put("txn", operations[first : first + 128])
    return lambda number, status: agent.put("txn", [{"Check": {"Verb": "set", "Check": check(number, status)}}])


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


def large():
    agent, seconds = seeded.alone(HERALD, work, "large", "127.0.0.33"), 15
    set_status, stop, made = fill_large(agent), threading.Event(), [0]

    def change():
        """Alternately fails a check and restores the check that was failed 500 changes earlier."""
        began = time.monotonic()
        while not stop.wait(began + made[0] / 50 - time.monotonic()):
            step, mends = divmod(made[0], 2)
            set_status((step - 250 * mends) * 7919 % 100_000, "passing" if mends else "critical")
            made[0] += 1

    changer = threading.Thread(target=change, daemon=True)
    changer.start()
    figures = lambda: (time.monotonic(), browsers.browser_cpu_seconds(), browsers.cpu_seconds([agent.process.pid]), made[0])
    with browser.page(f"{agent.url}/ui/") as page:
        for route, text in {"": "degraded", "nodes": "1,001 nodes", "history": "turned", "services": "10,001 services"}.items():
            visit(page, route, text)
            before = figures()
            page.wait_for_timeout(seconds * 1000)
            passed, in_browser, in_agent, changes = (new - old for new, old in zip(figures(), before))
            title = f"{route or 'overview'} at {changes / passed:.0f} changes/s (agent {in_agent / passed * 100:.0f} %), browser"
            within(title, in_browser / passed * 100, 20, "% of a core")
        scrolled = page.evaluate(SCROLL)
        within("scrolling, 95th percentile of the time between frames", statistics.quantiles(scrolled["times"], n=20)[-1], 34, "ms")
        within("frames with a gap in the list", scrolled["gaps"], 0, "of 600")
        page.get_by_label("Sort by").select_option("name")
        page.evaluate("scrollTo(0, document.body.scrollHeight)")
        expect(page.get_by_role("link", name="service-9999")).to_be_in_viewport()
    stop.set()
    changer.join()
    agent.kill()


def pictures():
    """Takes the screenshots, and reduces each to 64 colours to keep the files small."""
    run("dig", "@127.0.0.11", "-p", 8600, *["api.service.consul"] * 120)
    main = {"overview": "", "service": "services/api", "dns": "dns?name=billing.service.consul&type=SRV", "history": "history?service=api"}
    shots = [(name, route, WIDE, "light") for name, route in {**main, "cluster": "cluster", "nodes": "nodes", "keys": "kv/shop/api/config"}.items()]
    shots += [("services-dark", "services", WIDE, "dark")]
    shots += [(f"{name}-phone", main[name], PHONE, "light") for name in ("overview", "service")]
    for name, route, viewport, scheme in shots:
        with browser.page(console(), viewport, color_scheme=scheme) as page:
            visit(page, route, PAGES.get(route, "turned"))
            expect(page.locator("main")).not_to_contain_text("measuring")
            page.screenshot(path=work / "shot.png")
            run("pngquant", "--force", "--nofs", "--strip", "--output", ROOT / f"docs/pictures/{name}.png", "64", work / "shot.png")


# `leaderless` destroys the cluster, so it comes after all parts that need one.
IN_ORDER = [pictures, idle, speed, pages, accessibility, keyboard, writes, operations, proxy, access, settings, tabs, hostile, datacenters, leaderless, large]
wanted = chosen_parts([part.__name__ for part in IN_ORDER], __doc__)
wanted = wanted or [part.__name__ for part in IN_ORDER if part not in (pictures, idle, large)]
isolate(before=lambda: browsers.fetch(*["pngquant"] * ("pictures" in wanted)))
from playwright.sync_api import expect

work, failed = scratch(), []
agents, browser = seeded.start(HERALD, work), browsers.Browser()
for part in IN_ORDER:
    if part.__name__ in wanted:
        began, before = time.time(), len(failed)
        try:
            part()
        except Exception:
            traceback.print_exc(limit=3)
            failed.append(part.__name__)
        print(f"{part.__name__}: {'FAILED' if len(failed) > before else 'passed'} after {time.time() - began:.1f} s")
sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
