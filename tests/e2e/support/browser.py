"""Drives Debian's chromium, and watches every page for script errors and for requests to other hosts."""

import itertools
import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from support import ROOT, eventually, install, run

LIBRARIES = ROOT / "target/peers/browser"
PINNED = "playwright==1.66.1", "axe-playwright-python==0.1.8"
WIDE, PHONE = {"width": 1400, "height": 900}, {"width": 390, "height": 844}
sys.path.append(str(LIBRARIES))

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

# Navigates to a route, and returns whether the route changed.
NAVIGATE = """(route) => {
  const before = location.hash;
  document.activeElement.blur();
  location.hash = route;
  return location.hash !== before;
}"""


def fetch(*packages):
    """Installs the browser and its drivers. Call this before the network is isolated."""
    install("chromium", "fish", "fonts-dejavu-core", "nginx-light", *packages)
    if not (LIBRARIES / "axe_playwright_python").exists():
        run(sys.executable, "-m", "pip", "install", "--quiet", "--root-user-action=ignore", "--target", LIBRARIES, *PINNED)


class Browser:
    def __init__(self):
        from playwright.sync_api import expect, sync_playwright

        expect.set_options(timeout=20_000)
        self.chromium = sync_playwright().start().chromium.launch(executable_path="/usr/bin/chromium")
        print("chromium", self.chromium.version)

    @contextmanager
    def page(self, url=None, viewport=WIDE, **options):
        """Opens a page with an empty cache. Fails afterwards on a script error or a request to another host."""
        context = self.chromium.new_context(viewport=viewport, locale="en-GB", **options)
        context.set_default_timeout(20_000)
        faults, hosts = [], set()
        context.on("weberror", lambda error: faults.append(error.error.stack))
        context.on("dialog", lambda dialog: faults.append(f"a script has opened a dialog: {dialog.type}") or dialog.dismiss())
        context.on("console", lambda line: "Content Security Policy" in line.text and faults.append(line.text))
        context.on("request", lambda request: hosts.add(urlsplit(request.url).netloc))
        try:
            page = context.new_page()
            if url:
                page.goto(url)
            yield page
        finally:
            context.close()
            assert not faults, faults[0]
        assert len(hosts - {""}) == 1, hosts


@contextmanager
def tabs(work, url, count):
    """Opens tabs in one window. Each tab is a function that focuses the tab and returns its text.

    Uses the DevTools protocol directly, because under Playwright every tab reports that it is in the foreground.
    """
    (their_input, to_browser), (from_browser, their_output) = os.pipe(), os.pipe()
    start = f'exec chromium "$@" 3<&{their_input} 4>&{their_output} 2>/dev/null'
    flags = "--headless", "--no-sandbox", "--remote-debugging-pipe", f"--user-data-dir={work}/tabs"
    process = subprocess.Popen(["bash", "-c", start, "bash", *flags], pass_fds=(their_input, their_output))
    os.close(their_output)
    answers, numbers = open(from_browser, "rb"), itertools.count()

    def call(method, session=None, **parameters):
        request = {"id": next(numbers), "method": method, "params": parameters} | ({"sessionId": session} if session else {})
        os.write(to_browser, json.dumps(request).encode() + b"\0")
        while True:
            answer = json.loads(bytes(iter(lambda: answers.read(1)[0], 0)))
            if answer.get("id") == request["id"]:
                # An evaluation fails while its tab navigates. `eventually` retries when this assertion fails.
                assert "result" in answer, answer
                return answer["result"]

    def text(target, session):
        call("Target.activateTarget", targetId=target)
        return call("Runtime.evaluate", session, expression="document.body?.innerText ?? ''")["result"]["value"]

    try:
        opened = []
        for _ in range(count):
            target = call("Target.createTarget", url=url)["targetId"]
            opened.append(partial(text, target, call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]))
            eventually("the tab is live", lambda: "is down" in opened[-1](), 20)
        yield opened
    finally:
        process.terminate()
        process.wait()


def visit(page, route, text):
    """Navigates the open console to a route, and waits until it has fully loaded and contains `text`."""
    from playwright.sync_api import expect

    # The previous page may contain `text` too. The console focuses the title once it has rendered the new page.
    if page.evaluate(NAVIGATE, f"#/dc1/{route}"):
        expect(page.locator("h1")).to_be_focused()
    expect(page.locator("main")).to_contain_text(text)
    expect(page.locator("main")).not_to_contain_text("Loading…")


def accessibility_faults(page):
    """Lists the axe rules that the page violates, each with its first element."""
    from axe_playwright_python.sync_playwright import Axe

    return [(it["id"], it["nodes"][0]["html"]) for it in Axe().run(page).response["violations"]]


def cpu_seconds(pids):
    """Sums the CPU time of the threads that these processes have now."""
    tasks = [task for pid in pids for task in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9


def browser_cpu_seconds():
    """Sums the CPU time of all chromium processes, including threads that have exited."""
    stats = [stat.read_text() for stat in Path("/proc").glob("[0-9]*/stat")]
    fields = [stat.rpartition(")")[2].split() for stat in stats if "(chrom" in stat]
    return sum(int(it[11]) + int(it[12]) for it in fields) / os.sysconf("SC_CLK_TCK")


def wait_until_idle():
    """Waits until chromium uses less than a tenth of a core."""

    def is_idle(seconds=0.3):
        before = browser_cpu_seconds()
        time.sleep(seconds)
        return browser_cpu_seconds() - before < seconds / 10

    eventually("the browser is idle", is_idle)
