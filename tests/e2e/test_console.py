"""Tests the console in Debian's chromium, against the cluster of `support.seeded`."""

import base64
import json
import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from support import HERALD, WORK, becomes, eventually, http, needs, run, seeded, start
from support.browser import (
    APPEARANCES,
    PACKAGES,
    PHONE,
    accessibility_faults,
    expect_text,
    overflows,
    press,
    press_and_confirm,
    tabs,
    visit,
)
from support.seeded import PAGES

pytestmark = [pytest.mark.shared_sandbox, needs(*PACKAGES)]


@pytest.fixture
def server(seeded_agents):
    return seeded_agents["s1"]


@pytest.fixture
def client(seeded_agents):
    return seeded_agents["app-01"]


def assert_accessible(page, what):
    assert not accessibility_faults(page), what
    assert not overflows(page), what


@pytest.mark.parametrize("name", ["s2", "app-01"])
def test_each_page_shows_the_state_of_the_cluster(browser, seeded_agents, name):
    with browser.console(seeded_agents[name]) as page:
        for route, text in PAGES.items():
            visit(page, route, text)
            assert not page.locator(".problem, .refusal, .banner").count(), (route, page.inner_text("main"))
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


def test_consuls_link_opens_a_service_and_the_log_is_live(browser, server):
    def shows_a_line():
        server.put("agent/reload")
        return "INFO" in page.inner_text("pre")

    with browser.page(f"{server.url}/ui/dc1/services/api/instances") as page:
        expect(page.locator("h1")).to_have_text("api")
        visit(page, "cluster", "3 of 3 voters alive: tolerates 1 failure")
        press(page, "Follow the log")
        eventually("a line is shown", shows_a_line)


@pytest.mark.parametrize(("scheme", "viewport"), APPEARANCES)
def test_each_page_is_accessible_and_fits(browser, server, scheme, viewport):
    with browser.console(server, viewport, color_scheme=scheme) as page:
        for route, text in PAGES.items():
            visit(page, route, text)
            assert_accessible(page, route)
        visit(page, "services/billing", "not in DNS")
        page.locator("summary").first.click()
        assert_accessible(page, "an open instance")
        press(page, "Deregister billing-1")
        assert_accessible(page, "a dialog")


def test_each_page_is_reachable_without_a_mouse(browser, server):
    shortcuts = {
        "gs": "Services",
        "gn": "Nodes",
        "gc": "voters alive",
        "gd": "DNS",
        "gk": "Key/Value",
        "gl": "Sessions",
        "gh": "History",
        "go": "is down",
    }
    with browser.console(server, permissions=["clipboard-read", "clipboard-write"]) as page:
        title = page.locator("h1")
        keys = page.keyboard
        expect_text(page, "payments is down")
        for shortcut, text in shortcuts.items():
            keys.type(shortcut)
            expect(title).to_contain_text(text)
            expect(title).to_be_focused()
        keys.type("jjk")
        keys.press("Enter")
        expect(title).to_have_text("payments")
        expect_text(page, "not in DNS")
        keys.type("j")
        keys.press("Enter")
        expect_text(page, "As JSON")
        keys.type(".")
        expect_text(page, "Copied", "#notice")
        assert "health/service/payments" in page.evaluate("navigator.clipboard.readText()")
        keys.press("Escape")
        expect(title).to_have_text("payments is down")
        keys.type("/db-07")
        expect(title).to_have_text("Search")
        keys.press("Enter")
        expect(title).to_have_text("db-07")
        keys.type("?")
        expect_text(page, "next row", "dialog")
        keys.press("Escape")
        # A live update must not move the focus or replace the focused element.
        visit(page, "services", "40 of 40")
        keys.type("jj")
        focused = page.evaluate_handle("document.activeElement")
        server.put("catalog/register", seeded.instance("aaa", 1, 1, "critical"))
        expect_text(page, "41 of 41")
        assert focused.evaluate("(link) => link === document.activeElement && link.matches('.rows a')")
        server.put("catalog/deregister", {"Node": "vm-01", "ServiceID": "aaa-1"})


def stored_value(server, key):
    for entry in server.get("kv/?recurse"):
        if entry["Key"] == key:
            return base64.b64decode(entry["Value"])
    return None


def test_keys_are_created_edited_and_moved(browser, server, client):
    # The largest flags do not fit into a number of JavaScript.
    flags = 2**64 - 1
    with browser.console(client) as page:
        create_and_edit_keys(page, server, flags)
        move_delete_and_upload_folder(page, server)
    assert server.get("kv/moved/a")[0]["Flags"] == flags


def create_and_edit_keys(page, server, flags):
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
    expect_text(page, "looks like JSON, but is not valid", "dialog")
    assert stored_value(server, "fresh/config") is None
    press(page, "Save anyway")
    expect(page.locator("h1")).to_have_text("fresh/config")
    assert stored_value(server, "fresh/config") == b'{"a": 1,}'
    visit(page, "kv/edit/a", "Text, 3 bytes")
    press(page, "Edit")
    page.get_by_label("Your value").fill("mine ü")
    discard = page.get_by_role("button", name="Discard")
    place = discard.bounding_box()
    server.put(f"kv/edit/a?flags={flags}", "theirs")
    expect_text(page, "theirs", ".overtaken")
    assert discard.bounding_box() == place
    expect(page.get_by_label("Your value")).to_have_value("mine ü")
    press(page, "Save mine in its place")
    expect_text(page, "Saved edit/a", "#notice")
    assert stored_value(server, "edit/a") == "mine ü".encode()
    press(page, "Undo")
    expect_text(page, "theirs")


def move_delete_and_upload_folder(page, server):
    visit(page, "kv/edit/", "deep/")
    server.put("kv/taken/deep/b", "stays")
    press(page, "Rename")
    page.get_by_label("To the folder").fill("taken")
    press(page, "Move 2 keys")
    expect_text(page, "taken/deep/b exists already", "dialog")
    assert (stored_value(server, "taken/a"), stored_value(server, "taken/deep/b")) == (None, b"stays")
    press(page, "Close")
    press(page, "Rename")
    page.get_by_label("To the folder").fill("moved")
    press(page, "Move 2 keys")
    expect_text(page, "moved/ has the 2 keys", "#notice")
    assert (stored_value(server, "edit/a"), stored_value(server, "moved/deep/b")) == (None, b"\x00\xff")
    expect(page.locator("h1")).to_have_text("moved/")
    with page.expect_download() as download:
        press(page, "Download")
    exported = server.command("kv", "export", "moved/")
    assert json.loads(Path(download.value.path()).read_text()) == json.loads(exported)
    press(page, "Delete folder")
    expect_text(page, "Delete 2 keys", "dialog")
    press(page, "Delete 2 keys")
    assert stored_value(server, "moved/a") == b"theirs", "the name was not typed"
    page.get_by_label("to confirm").fill("moved/")
    press(page, "Delete 2 keys")
    expect_text(page, "No keys")
    press(page, "Upload")
    page.get_by_label("File", exact=True).set_input_files(download.value.path())
    press(page, "Choose a file")
    expect_text(page, "Write 2 keys", "dialog")
    press(page, "Write 2 keys")
    expect_text(page, "deep/")


def test_session_is_ended(browser, server, client):
    with browser.console(client) as page:
        server.put("session/create", {"Name": "doomed"})
        visit(page, "sessions?find=doomed", "doomed")
        press(page, "End session")
        press(page, "End session doomed")
        expect_text(page, "No sessions")


def test_maintenance_is_undone(browser, client):
    with browser.console(client) as page:
        visit(page, "nodes/app-01", "2 of 2 up")
        page.locator("summary", has_text="web-app-01").click()
        press(page, "Take web-app-01 out of service")
        page.get_by_label("Reason").fill("new disk & cable")
        press(page, "Take web-app-01 out of service")
        expect_text(page, "in maintenance: new disk & cable")
        press(page, "Undo")
        expect_text(page, "2 of 2 up")
        # For an instance registered at another agent, the console shows a command instead of a button.
        visit(page, "nodes/db-07", "0 of 5 up")
        expect_text(page, "herald maint -enable")


def test_deregistration_is_undone(browser, server, client):
    before = server.get("health/checks/billing")[0]
    instance = before["ServiceID"]
    with browser.console(client) as page:
        visit(page, f"nodes/{before['Node']}", instance)
        page.locator("summary", has_text=instance).click()
        press_and_confirm(page, f"Deregister {instance}")
        expect(page.locator(".instances")).not_to_contain_text(instance)
        press(page, "Undo")
        expect_text(page, instance, ".instances")
    after = server.get("health/checks/billing")[0]
    for field in "CheckID", "Status", "Output", "ServiceTags":
        assert after[field] == before[field]


def test_overview_names_causes_and_search_finds_metadata(browser, server):
    with browser.console(server) as page:
        expect_text(page, re.compile(r"Lookups at this agent .*Catalog changes [1-9]"))
        expect_text(page, "dial tcp 10.20.1.2:8001", ".causes")
        assert page.locator(".services, .causes").get_by_role("link", name="payments").count() == 1
        server.put(
            "catalog/register", seeded.instance("web", 98, 1, "critical", "no route to {}", Meta={"owner": "Team-Blue"})
        )
        expect_text(page, "no route to 10.20.1.1:8098", ".causes")
        visit(page, "search?q=team-blue", "owner=Team-Blue")
        server.put("catalog/deregister", {"Node": "vm-01", "ServiceID": "web-98"})


def test_list_of_nodes_shows_roles_and_counts(browser, server):
    with browser.console(server) as page:
        visit(page, "nodes", "leader")
        expect_text(page, "Address", ".head")
        roles = page.locator(".nodes small").all_inner_texts()
        assert sorted(role.strip() for role in roles) == ["leader", "server", "server"]
        for row in page.locator(".nodes > .is-passing").all_inner_texts():
            assert re.search(r"\b(\d+) of \1 up", row), row
        expect_text(page.locator(".nodes > .is-warning").first, "degraded", ".status")


def test_cluster_page_shows_backups_and_downloads_a_snapshot(browser, server):
    with browser.console(server) as page:
        visit(page, "cluster", "all servers are healthy; failure tolerance 1")
        expect_text(page, "ago; every 1h")
        with page.expect_download() as download:
            press(page, "Download a snapshot")
        assert "Verified snapshot" in run(HERALD, "snapshot", "verify", download.value.path())


def test_deletion_of_a_prepared_query_is_undone(browser, server):
    with browser.console(server) as page:
        visit(page, "queries", "stable-api")
        page.get_by_role("link", name="stable-api").click()
        expect_text(page, "api-1 on vm-")
        assert not accessibility_faults(page)
        press(page, "Delete")
        press(page, "Delete query")
        expect_text(page, "No prepared queries")
        press(page, "Undo")
        expect_text(page, "stable-api", ".queries")


def test_instance_of_another_agent_is_taken_out_and_removed_for_good(browser, server, client):
    client.put("agent/service/register", {"Name": "ghost"})
    with browser.console(server) as page:
        visit(page, "services/ghost", "1 of 1 instance")
        page.locator("summary").first.click()
        press_and_confirm(page, "Take ghost out of service")
        expect_text(page, "0 of 1 instance")
        press_and_confirm(page, "Put ghost back into service")
        expect_text(page, "1 of 1 instance")
        press_and_confirm(page, "Remove ghost for good")
        expect_text(page, "No instance has this name")


def test_drain_is_shown_as_planned_and_undone(browser, client):
    with browser.console(client) as page:
        visit(page, "nodes/app-01", "2 of 2 up")
        page.locator("summary", has_text="web-app-01").click()
        press_and_confirm(page, "Drain web-app-01")
        expect_text(page, "is drained", "#notice")
        visit(page, "", "in maintenance")
        expect(page.locator(".causes > li", has_text="in maintenance").locator(".status")).to_have_class(
            "status planned"
        )
        press(page, "Undo")
        expect(page.locator(".causes")).not_to_contain_text("in maintenance")


def test_lists_begin_in_the_top_third_of_a_phone(browser, server):
    with browser.console(server, PHONE) as page:
        for route in "services", "nodes", "history?kind=membership":
            visit(page, route, PAGES[route])
            assert page.locator(".rows").first.bounding_box()["y"] < PHONE["height"] / 3, route


@needs("nginx-light")
def test_console_works_under_a_path_prefix_of_a_proxy_that_requires_a_token(browser, server, cleanup):
    Path("nginx.conf").write_text(
        f"""daemon off; user root; pid {WORK}/nginx.pid; error_log {WORK}/nginx.log; events {{}}
        http {{ access_log off; server {{ listen 127.0.0.1:8080;
          location /some/path/ {{ proxy_pass {server.url}/; }}
          location /some/path/v1/ {{
            if ($http_x_consul_token != secret) {{ return 403 "Permission denied"; }}
            proxy_pass {server.url}/v1/;
          }} }} }}"""
    )
    nginx = start("nginx", "nginx", "-c", WORK / "nginx.conf")
    # Its workers would outlive a kill.
    cleanup.callback(nginx.terminate)
    eventually("nginx listens", lambda: http.fetch("http://127.0.0.1:8080/some/path/ui/"))
    with browser.page("http://127.0.0.1:8080/some/path/ui/dc1/services/api") as page:
        expect_text(page, "Permission denied")
        page.get_by_role("link", name="Log in").first.click()
        page.get_by_label("Token").fill("wrong")
        press(page, "Use this token")
        page.get_by_role("link", name="Use another token").first.click()
        page.get_by_label("Token").fill("secret")
        press(page, "Use this token")
        expect_text(page, "disk 91 % full")
        for route, text in {**PAGES, "login": "You are logged in"}.items():
            visit(page, route, text)
        page.goto("http://127.0.0.1:8080/some/path/")
        expect_text(page, "payments is down")


def test_only_the_tab_in_front_blocks_and_each_catches_up(server):
    with tabs(f"{server.url}/ui/", 8) as all_tabs:
        becomes(1, lambda: server.metric("herald_http_blocking_queries "))
        for number, tab in enumerate(all_tabs):
            server.put("catalog/register", seeded.instance("web", 99, 1, "critical", f"for tab {number}"))
            eventually("the tab shows the change", lambda: f"for tab {number}" in tab(), 10)
    server.put("catalog/deregister", {"Node": "vm-01", "ServiceID": "web-99"})


def test_pages_stay_readable_without_a_leader_and_without_the_agent(browser, seeded_agents, server, client):
    """This destroys the cluster, so it must be the last test of the module."""
    with browser.console(server) as page:
        expect_text(page, "payments is down")
        for name in "s2", "s3":
            seeded_agents[name].kill()
        expect_text(page, "No leader", ".banner")
        expect_text(page, "No leader: writes fail, DNS still works")
        page.reload()
        for route, text in {**PAGES, "": "connection refused"}.items():
            visit(page, route, text)
            expect_text(page, "No leader", ".banner")
        visit(page, "cluster", "1 of 3 voters alive: 1 more needed for a quorum")
        visit(page, "services", "40 of 40 services")
        server.kill()
        expect_text(page, "The agent does not respond. What you see is", ".banner")
        expect_text(page, "not live", "header")
        expect_text(page, "payments")
    with browser.console(client) as page:
        visit(page, "cluster", "app-01, a client")
        expect_text(page, "not live", "header")
