"""Tests the console against single servers: with ACLs, with other settings, and with hostile names."""

import uuid
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from support import eventually, needs, run, seeded
from support.browser import NARROWEST, PACKAGES, PHONE, WIDE, accessibility_faults, expect_text, overflows, press, visit

pytestmark = [pytest.mark.shared_sandbox, needs(*PACKAGES)]


@needs("bind9-dnsutils")
def test_callers_and_live_queries_are_shown(browser):
    agent = seeded.start_alone("counting", "127.0.0.39")

    def ask(name):
        run("dig", f"@{agent.address}", "-p8600", "-b127.0.0.77", name)

    def shows_a_query():
        ask("live.service.consul")
        return "live.service.consul A NXDOMAIN" in page.inner_text("main")

    with browser.console(agent) as page:
        ask("<b>.service.consul")
        ask("consul.service.consul")
        visit(page, "services/consul", "127.0.0.77")
        visit(page, "dns", r"\060b\062.service.consul")
        press(page, "Follow the queries")
        eventually("a query is shown", shows_a_query)


def log_in(page, secret):
    page.get_by_label("Token").fill(secret)
    press(page, "Use this token")


def assert_accessible(page, what):
    for viewport in NARROWEST, WIDE:
        page.set_viewport_size(viewport)
        assert not overflows(page), (viewport, what)
    assert not accessibility_faults(page), what


def create_objects(page, agent):
    """Creates a policy, a role and a token through their forms. Returns the token's secret."""
    page.get_by_role("link", name="Access").click()
    page.get_by_role("link", name="Policies").click()
    press(page, "New policy")
    page.get_by_label("Name").fill("shop")
    page.get_by_label("Rules").fill('keys "a" {}')
    press(page, "Save policy")
    expect_text(page, "Failed to parse ACL rules", "dialog")
    press(page, "Close")
    rules = 'key_prefix "shop/" { policy = "read" }\nnode_prefix "" { policy = "read" }'
    page.get_by_label("Rules").fill(rules)
    assert_accessible(page, "the form of a policy")
    press(page, "Save policy")
    expect_text(page, "3 policies")
    assert agent.get("acl/policy/name/shop")["Rules"] == rules

    page.get_by_role("link", name="Roles").click()
    press(page, "New role")
    page.get_by_label("Name").fill("clerk")
    page.get_by_label("shop").check()
    press(page, "Save role")
    expect_text(page, "shop", ".rows")

    page.get_by_role("link", name="Tokens").click()
    press(page, "New token")
    page.get_by_label("Description").fill("<img src=x>")
    page.get_by_label("clerk").check()
    page.get_by_label("Service identities").fill("web:dc1,dc2")
    page.get_by_label("Templated policies").fill("builtin/node:n7:dc2")
    page.get_by_label("Expires after").fill("1h")
    assert_accessible(page, "the form of a token")
    press(page, "Save token")
    secret = page.inner_text("dialog code")
    assert_accessible(page, "the secret")
    press(page, "Close")
    expect_text(page, "3 tokens")
    assert_accessible(page, "the tokens")
    assert secret not in page.content()
    assert agent.token not in page.content()
    page.get_by_role("link", name="<img src=x>").click()
    expect_text(page, "web:dc1,dc2")
    assert_accessible(page, "a token")
    assert secret not in page.content()
    assert not page.locator("img").count()
    return secret


def edit_token(page, agent):
    """Edits the token that `page` shows."""
    path = "acl/token/" + page.inner_text("main .copyable code")
    before = agent.get(path)
    press(page, "Edit")
    page.get_by_label("Description").fill("till")
    agent.put(path, {**before, "Description": "theirs"})
    press(page, "Save token")
    expect_text(page, "Somebody has changed this token", "dialog")
    press(page, "Close")
    press(page, "Cancel")
    expect(page.locator("h1")).to_have_text("theirs")
    press(page, "Edit")
    page.get_by_label("Description").fill("till")
    press(page, "Save token")
    expect(page.locator("h1")).to_have_text("till")
    after = agent.get(path)
    changed = {name for name in before | after if before.get(name) != after.get(name)}
    assert changed == {"Description", "Hash", "ModifyIndex"}


def use_weak_token(page, secret):
    """Checks that refusals give their reasons, are not retried at once, and leave the other pages working."""
    requests = []
    page.on("request", lambda request: requests.append(request.url))
    log_in(page, secret)
    expect_text(page, "All 2 services are healthy")
    assert not page.locator(".problem, .refusal").count()
    assert_accessible(page, "the overview of a service's token")
    visit(page, "doctor", "lacks permission 'operator:read'")
    expect_text(page, "token with AccessorID")
    # The console checks the leader every 3 s, which serves as a clock.
    begin = len(requests)
    for _ in range(2):
        page.wait_for_event("request", lambda request: "status/leader" in request.url)
    assert all("status/leader" in url for url in requests[begin:]), requests[begin:]
    visit(page, "services", "2 of 2 services")
    visit(page, "services/web", "1 of 1 instance")
    expect_text(page, "Explain this answer")
    assert not page.locator(".problem, .refusal").count()
    visit(page, "dns?name=web.service.consul", "What each client gets")
    visit(page, "cluster", "alive")
    visit(page, "policies", "lacks permission 'acl:read'")
    visit(page, "kv", "leaves out what your token may not read")
    expect(page.locator(".rows a")).to_have_text(["shop/"])
    visit(page, "kv/shop/motd", "hello")
    press(page, "Delete")
    press(page, "Delete shop/motd")
    expect_text(page, "lacks permission 'key:write'", "dialog")
    page.get_by_role("dialog").get_by_role("link", name="Use another token").click()
    expect_text(page, "till")
    expect(page.locator("dialog")).to_be_hidden()
    assert not [url for url in [*requests, page.url] if secret in url]


def delete_slowly(page, agent, kind, noun, name):
    """Checks that a slow write does not take the user away from the page that they have opened meanwhile."""
    held = []

    def hold_deletion(route):
        if route.request.method == "DELETE":
            held.append(route)
        else:
            route.fallback()

    visit(page, kind, name)
    page.get_by_role("link", name=name).click()
    page.route(f"**/v1/acl/{noun}/*", hold_deletion)
    press(page, "Delete")
    with page.expect_request(lambda request: request.method == "DELETE"):
        press(page, f"Delete {noun}")
    visit(page, "tokens", "2 tokens")
    held[0].continue_()
    expect_text(page, f"The {noun} is deleted", "#notice")
    assert page.url.endswith("/tokens")
    eventually(f"the {noun} is gone", lambda: name not in [row["Name"] for row in agent.get(f"acl/{kind}")])


def test_access_is_managed_and_enforced(browser):
    root = str(uuid.uuid4())
    keys = f'enabled = true, default_policy = "deny", tokens {{ initial_management = "{root}" }}'
    agent = seeded.start_alone("closed", "127.0.0.34", f"-hcl=acl {{ {keys} }}", token=root)
    agent.put("catalog/register", seeded.instance("web", 1, 1))
    for key in "shop/motd", "vault/key":
        agent.put(f"kv/{key}", "hello")
    with browser.console(agent) as page, browser.console(agent) as weak:
        expect(page.locator("h1")).to_have_text("Log in")
        assert_accessible(page, "the login")
        page.get_by_role("link", name="Continue without a token").click()
        expect_text(page, "No service is visible")
        visit(page, "services/web", "you lack the permission to read it")
        visit(page, "services", "Without a token, this page may be incomplete")
        page.get_by_role("main").get_by_role("link", name="Log in").click()
        log_in(page, str(uuid.uuid4()))
        expect_text(page, "The servers do not accept this token")
        log_in(page, root)
        expect_text(page, "2 of 2 services")
        for status in "critical", "passing":
            agent.put("catalog/register", seeded.instance("web", 1, 1, status))
        visit(page, "history?service=web", "was registered by " + agent.get("acl/token/self")["Description"])
        expect(page.locator(".changes .text").first).to_have_text("web-1 on vm-01: check service:web-1 turned passing")

        secret = create_objects(page, agent)
        edit_token(page, agent)
        use_weak_token(weak, secret)
        # A revoked token takes what it has read off the screen.
        visit(weak, "kv/shop/motd", "hello")
        press(page, "Delete")
        press(page, "Delete token")
        expect_text(page, "2 tokens")
        expect_text(weak, "ACL not found")
        expect(weak.locator("main")).not_to_contain_text("hello")
        delete_slowly(page, agent, "roles", "role", "clerk")
        delete_slowly(page, agent, "policies", "policy", "shop")

        press(page, "Log out")
        expect_text(page, "anonymous token lacks permission 'acl:read'")
        assert root not in page.evaluate("JSON.stringify([sessionStorage, localStorage, document.cookie])")


@needs("bind9-dnsutils", "curl")
def test_new_agent_guides_the_user_and_follows_ui_config(browser):
    link = "https://grafana.example/d?s={{Service.Name}}&dc={{ Datacenter }}"
    keys = f'content_path = "ops/console", read_only = true, dashboard_url_templates {{ service = "{link}" }}'
    agent = seeded.start_alone("new", "127.0.0.31", f"-hcl=ui_config {{ {keys} }}")
    with browser.page(agent.url) as page:
        expect_text(page, "Nothing is registered yet")
        run("sh", "-c", page.inner_text("main code"))
        expect_text(page, "All 2 services are healthy")
        visit(page, "services/hello", "1 of 1 instance up")
        expect(page.get_by_role("link", name="Dashboard")).to_have_attribute(
            "href", "https://grafana.example/d?s=hello&dc=dc1"
        )
        assert "8080" in run("sh", "-c", page.inner_text("section .copyable code"))
        page.locator("summary").click()
        expect_text(page, "As JSON")
        assert not page.get_by_role("button", name="hello").filter(has_not_text="copy").count()


@needs("fish")
def test_hostile_names_are_shown_as_text(browser):
    agent = seeded.start_alone("hostile", "127.0.0.32")
    markup = "<img src=x onerror=alert(1)>"
    names = [markup, "\u202eשירות-خدمة", ".".join(["w" * 63, "w" * 62, "w"]), "a/b?c#d%20e", "__proto__"]
    for number, name in enumerate(names, 1):
        tags = [f"{markup}{tag}" for tag in range(200)]
        meta = {"docs": "javascript:alert(1)"}
        body = seeded.instance(name, number, 1, "critical", (markup + "x" * 4096)[:4096], Tags=tags, Meta=meta)
        agent.put("catalog/register", {**body, "Node": name})
        agent.put(f"kv/{quote(name)}", markup)
    agent.put("session/create", {"Name": markup * 20})
    agent.put(f"event/fire/{quote(markup)}", markup)
    routes = {
        "": "are down",
        "services": markup,
        "nodes": markup,
        "history": "Events",
        "kv": markup,
        "sessions": markup,
    }
    routes |= {"search?q=onerror": "Failing checks", f"dns?name={quote(markup)}.service.consul": "Meaning"}
    routes |= {f"{kind}/{quote(name)}": name for name in names for kind in ("services", "nodes", "kv")}
    with browser.console(agent, PHONE) as page:
        for route, text in routes.items():
            visit(page, route, text)
            if route.startswith(("services/", "nodes/")):
                page.locator("summary").first.click()
                expect_text(page, "javascript:alert(1)")
            assert not page.locator("img, .problem, a[href^=javascript]").count(), route
            assert not overflows(page), route
        # A shell must parse a name in a generated command as one word.
        for key in "\\';echo x;#", "-x $(id)":
            agent.put(f"kv/{quote(key)}", "found")
            visit(page, f"kv/{quote(key)}", "found")
            command = page.inner_text("#command code")
            for shell in "sh", "fish":
                assert run(shell, "-c", command) == "found", command


def test_another_datacenter_and_a_failover_to_it_are_shown(browser):
    here = seeded.start_alone("here", "127.0.0.41")
    there = seeded.start_alone("there", "127.0.0.42", "-datacenter=dc2")
    here.put("agent/join/127.0.0.42?wan=1")
    here.put("catalog/register", seeded.instance("web", 1, 1, "critical", Meta={"dns-failover": "dc2"}))
    there.put("catalog/register", seeded.instance("web", 2, 2))
    with browser.console(here) as page:
        expect_text(page, "web to dc2")
        page.get_by_role("link", name="web").first.click()
        expect_text(page, "the name has failed over to dc2")
        page.get_by_label("Datacenter").select_option("dc2")
        page.get_by_role("link", name="web", exact=True).click()
        expect_text(page, "web.service.dc2.consul. SRV")
        expect_text(page, "in DNS")
        there.put("catalog/register", seeded.instance("web", 2, 2, "critical", "no route"))
        expect_text(page, "no route")
        page.get_by_role("link", name="Cluster").click()
        expect_text(page, "Open this page at an agent of that datacenter")


def test_overview_leads_with_the_problem_of_an_agent(browser):
    agent = seeded.start_alone("failing", "127.0.0.49", '-hcl=snapshots { dir = "/dev/null/<b>" }')
    eventually("the problem", lambda: "Problems" in agent.get("internal/ui/overview"))
    with browser.console(agent) as page:
        visit(page, "", "failing: cannot save a snapshot in /dev/null/<b>")
        expect_text(page, "failing reports a problem")
        expect_text(page, "Fix: make sure that snapshots.dir is writable")
        assert_accessible(page, "the problems")


def test_dry_run_lists_the_rules_that_a_token_lacks(browser):
    root = str(uuid.uuid4())
    agent = seeded.start_alone(
        "dry", "127.0.0.35", f'-hcl=acl {{ enabled = true, tokens {{ initial_management = "{root}" }} }}'
    )
    agent.put("kv/shop/motd", "hello")
    with browser.page(f"{agent.url}/ui/#/login") as page:
        log_in(page, root)
        page.get_by_role("link", name="Access").click()
        page.get_by_role("link", name="Dry run").click()
        expect_text(page, "shop/")
        assert_accessible(page, "the dry run")


def test_guard_and_the_body_of_an_http_check_are_shown(browser):
    agent = seeded.start_alone("guard", "127.0.0.36")
    output = "HTTP GET http://{}/health: 503 Busy Output: \nno route to pg-main:5432 " + "x" * 200
    for status in "passing", "critical":
        for number in 1, 2:
            agent.put(
                "catalog/register", seeded.instance("web", number, 1, status, output, Meta={"dns-min-healthy": "1"})
            )
    with browser.console(agent) as page:
        expect_text(page, "HTTP 503 Busy: no route to pg-main:5432", ".services")
        expect_text(page, "x…", ".services")
        visit(page, "services/web", "0 of 2 instances up, but dns-min-healthy keeps 1 in DNS")
        expect_text(page, "HTTP 503 Busy: no route to pg-main:5432", ".instances")
