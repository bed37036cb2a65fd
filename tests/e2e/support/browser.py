"""Drives Debian's chromium, and watches every page for script errors and for requests to other hosts."""

import itertools
import json
import os
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright

from support import processes
from support.settings import WORK
from support.waiting import eventually

PACKAGES = "chromium", "fonts-dejavu-core", "fonts-inter", "fonts-jetbrains-mono"
WIDE = {"width": 1400, "height": 900}
PHONE = {"width": 390, "height": 844}
NARROWEST = {"width": 320, "height": 640}
# The colour schemes and sizes in which each page must be accessible.
APPEARANCES = [("light", WIDE), ("dark", WIDE), ("light", NARROWEST)]

# Navigates to a route, and returns whether the route changed.
NAVIGATE = """(route) => {
  const before = location.hash;
  document.activeElement.blur();
  location.hash = route;
  return location.hash !== before;
}"""


@contextmanager
def launch_browser():
    expect.set_options(timeout=20_000)
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path="/usr/bin/chromium")
        print("chromium", chromium.version)
        yield Browser(chromium)


class Browser:
    def __init__(self, chromium):
        self.chromium = chromium

    @contextmanager
    def page(self, url=None, viewport=WIDE, **options):
        """Opens a page with an empty cache. Fails afterwards on a script error or a request to another host."""
        faults = []
        hosts = set()

        def on_dialog(dialog):
            faults.append(f"a script has opened a dialog: {dialog.type}")
            dialog.dismiss()

        def on_console(line):
            if "Content Security Policy" in line.text:
                faults.append(line.text)

        context = self.chromium.new_context(viewport=viewport, locale="en-GB", **options)
        context.set_default_timeout(20_000)
        context.on("weberror", lambda error: faults.append(error.error.stack))
        context.on("dialog", on_dialog)
        context.on("console", on_console)
        context.on("request", lambda request: hosts.add(urlsplit(request.url).netloc))
        try:
            page = context.new_page()
            if url:
                page.goto(url)
            yield page
        finally:
            context.close()
            assert not faults, faults[0]
        assert len(hosts - {""}) == 1

    def console(self, agent, viewport=WIDE, **options):
        """Opens the console of an agent."""
        return self.page(f"{agent.url}/ui/", viewport, **options)


@contextmanager
def tabs(url, count):
    """Opens tabs in one window. Each tab is a function that focuses the tab and returns its text.

    Uses the DevTools protocol directly, because under Playwright every tab reports that it is in the foreground.
    """
    their_input, to_browser = os.pipe()
    from_browser, their_output = os.pipe()
    script = f'exec chromium "$@" 3<&{their_input} 4>&{their_output} 2>/dev/null'
    flags = "--headless", "--no-sandbox", "--remote-debugging-pipe", f"--user-data-dir={WORK}/tabs"
    process = processes.spawn(["bash", "-c", script, "bash", *flags], pass_fds=(their_input, their_output))
    os.close(their_output)
    answers = os.fdopen(from_browser, "rb")
    numbers = itertools.count()

    def call(method, session=None, **parameters):
        request = {"id": next(numbers), "method": method, "params": parameters}
        if session:
            request["sessionId"] = session
        os.write(to_browser, json.dumps(request).encode() + b"\0")
        while True:
            # A zero byte ends each message.
            answer = json.loads(bytes(iter(lambda: answers.read(1)[0], 0)))
            if answer.get("id") == request["id"]:
                # An evaluation fails while its tab navigates. `eventually` retries when this assertion fails.
                assert "result" in answer
                return answer["result"]

    def text(target, session):
        call("Target.activateTarget", targetId=target)
        return call("Runtime.evaluate", session, expression="document.body?.innerText ?? ''")["result"]["value"]

    try:
        opened = []
        for _ in range(count):
            target = call("Target.createTarget", url=url)["targetId"]
            session = call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
            opened.append(partial(text, target, session))
            eventually("the tab is live", lambda: "is down" in opened[-1](), 20)
        yield opened
    finally:
        processes.stop(process)


def visit(page, route, text):
    """Navigates the open console to a route, and waits until it has fully loaded and contains `text`."""
    # The previous page may contain `text` too. The console focuses the title once it has rendered the new page.
    if page.evaluate(NAVIGATE, f"#/dc1/{route}"):
        expect(page.locator("h1")).to_be_focused()
    expect_text(page, text)
    expect(page.locator("main")).not_to_contain_text("Loading…")


def expect_text(page, text, where="main"):
    expect(page.locator(where)).to_contain_text(text)


def press(page, name):
    """Presses the named button. If a dialog is open, looks for the button only in the dialog."""
    dialog = page.locator("dialog[open]")
    scope = dialog if dialog.count() else page
    scope.get_by_role("button", name=name, exact=True).click()


def press_and_confirm(page, name):
    """Presses a button, and then the button of the same name in the dialog that it opens."""
    press(page, name)
    press(page, name)


def overflows(page):
    return page.evaluate("document.documentElement.scrollWidth > document.documentElement.clientWidth")


def accessibility_faults(page):
    """Lists the axe rules that the page violates, each with its first element."""
    violations = Axe().run(page).response["violations"]
    return [(violation["id"], violation["nodes"][0]["html"]) for violation in violations]


def browser_cpu_seconds():
    """Sums the CPU time of all chromium processes, including threads that have exited."""

    def is_chromium(pid):
        try:
            return Path(f"/proc/{pid}/comm").read_text().startswith("chrom")
        except OSError:
            return False

    return sum(processes.cpu_seconds(pid) for pid in processes.all_pids() if is_chromium(pid))


def wait_until_idle():
    """Waits until chromium uses less than a tenth of a core."""

    def is_idle(seconds=0.3):
        before = browser_cpu_seconds()
        time.sleep(seconds)
        return browser_cpu_seconds() - before < seconds / 10

    eventually("the browser is idle", is_idle)
