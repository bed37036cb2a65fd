// Opens the page that the URL names, and draws the frame around it.
//
// A page is a function in `pages/`, such as `nodesPage(visit)`. It starts the page's reads, and returns a
// function that renders the page: `{title, status, above, below, body, command}`.

import { get, identify, identity, settings, token } from "./api.js";
import { listen, showKeys } from "./controls.js";
import { h, render } from "./dom.js";
import { icon } from "./icons.js";
import { Visit } from "./visit.js";
import { age, button, copyable, facts, href, link, loginLink, route } from "./widgets.js";

/** Maps each route to its title and module. */
const PAGES = new Map([
  ["", ["Overview", "overview"]],
  ["services", ["Services", "catalog"]],
  ["map", ["Map", "map"]],
  ["nodes", ["Nodes", "catalog"]],
  ["cluster", ["Cluster", "agent"]],
  ["doctor", ["Doctor", "agent"]],
  ["dns", ["DNS", "agent"]],
  ["queries", ["Queries", "queries"]],
  ["kv", ["Key/Value", "keys"]],
  ["sessions", ["Sessions", "keys"]],
  ["history", ["History", "overview"]],
  ["tokens", ["Access", "access"]],
  ["policies", ["", "access"]],
  ["roles", ["", "access"]],
  ["dryrun", ["", "access"]],
  ["search", ["", "overview"]],
]);
const isAccess = (page) => PAGES.get(page)?.[1] === "access";
const menu = () =>
  [...PAGES]
    .map(([page, [title]]) => [page, title])
    .filter(([page, title]) => title && (identity.hasAcls || !isAccess(page)));

/** Seconds between leader checks. Blocking queries do not detect leader or network loss. */
const PULSE_SECONDS = 3;
/** Seconds between redraws that update the displayed ages. */
const AGE_SECONDS = 10;
/** How long the first page's reads have the browser to themselves. Drawing "Loading…" would delay their result. */
const HEAD_START_MILLISECONDS = 150;
/** Scrolling this far redraws a long list. Its spare rows cover twice this distance. */
const SCROLL_PIXELS = 400;

/** @type {Visit} */
let visit;
let view;
let datacenters = [];
let isDrawDue = false;
/** The scroll position at the last draw. */
let drawnAt = 0;
/** The last leader check, and when the agent last responded. */
const pulse = { leader: undefined, error: null, answeredAt: Date.now() };

/** Returns the function that opens a page. */
async function load(page) {
  if (page === "login") return loginPage;
  const failed = (title) => () => () => ({ title });
  if (!PAGES.has(page)) return failed("No such page");
  if (visit.isForeign && ["cluster", "doctor"].includes(page))
    return failed("Open this page at an agent of that datacenter");
  const module = await import(`./pages/${PAGES.get(page)[1]}.js`).catch(() => null);
  return module?.[`${page || "overview"}Page`] ?? failed("This page could not be loaded");
}

async function open() {
  const { page, ...where } = route();
  const isFirst = !visit;
  visit?.end();
  const own = new Visit(where, redraw);
  visit = own;
  const openPage = await load(page);
  // The user may have navigated while the module loaded.
  if (own !== visit) return;
  view = openPage(visit, menu);
  visit.restart();
  if (isFirst) return;
  draw();
  // Keep the focus while the user types in the search field.
  if (!(page === "search" && document.activeElement.id === "search")) {
    scrollTo(0, 0);
    document.querySelector("h1").focus({ preventScroll: true });
  }
}

function redraw() {
  if (!isDrawDue) requestAnimationFrame(draw);
  isDrawDue = true;
}

function draw() {
  isDrawDue = false;
  drawnAt = scrollY;
  if (!view) return;
  // The path of one read may depend on the result of another.
  visit.update();
  const { followed } = visit;
  const { title, status = "", above, below, body, command } = describe();
  const [warning, detail] = staleness(followed);
  document.documentElement.style.setProperty("--datacenter-hue", `${hueOf(visit.datacenter)}`);
  document.title = `${title} · ${visit.datacenter} · herald`;
  render(
    document.getElementById("app"),
    header(warning),
    h(
      "main",
      { key: location.hash.split("?")[0] },
      // Omit the age, because screen readers announce each change.
      h("p.unseen", { role: "status" }, warning || title),
      warning && h("p.banner", { key: "banner" }, h("strong", warning), " ", detail),
      above && h("p.dim", { key: "above" }, above),
      h(`h1.${status}`, { tabindex: -1 }, title),
      below && h("p.dim", { key: "below" }, below),
      limitation(),
      h("div", body),
    ),
    h(
      "footer",
      // The commands work only for the agent's datacenter.
      command && !visit.isForeign && h("p", { id: "command" }, "Equivalent command: ", copyable(command)),
      h(
        "p",
        button("Keyboard shortcuts", showKeys),
        " ",
        loginLink("Token"),
        settings.readOnly && " · This console is read-only.",
      ),
    ),
  );
}

/** Gives a datacenter the same hue in every console: from cyan to pink, since the others mean health. */
const hueOf = (name) => 190 + [...name].reduce((hue, letter) => (hue * 31 + letter.codePointAt(0) * 61) % 160, 2);

/** Says that the page may be incomplete. The servers never tell an anonymous caller what they have left out. */
function limitation() {
  const isAnonymous = identity.hasAcls && !token.get() && visit.followed && !visit.isRefused;
  const text = isAnonymous
    ? "Without a token, this page may be incomplete. "
    : visit.isFiltered && "This page leaves out what your token may not read. ";
  return text && h("p.dim", { key: "limitation" }, text, loginLink());
}

/** Renders the page, or its error: old content would look live. */
function describe() {
  try {
    return view();
  } catch (error) {
    reportError(error);
    return { title: "This page cannot be shown", body: h("p.problem", `${error}`) };
  }
}

/** Returns why the page is not live and how old its data is, or `[]`. */
function staleness(followed) {
  const hasValue = followed?.value !== undefined;
  const error = (hasValue && followed.error) || pulse.error;
  if (error) return [error.message.replace(/\.?$/, "."), hasValue && `What you see is ${age(pulse.answeredAt)} old.`];
  if (followed?.hasLeader === false || pulse.leader === "") {
    // A server that never heard from a leader reports the maximum duration.
    const when = hasValue && followed.knownAt > 0 ? `${age(followed.knownAt)} ago` : "last";
    return ["No leader.", `You see what this server knew ${when}. Writes fail, but DNS still works.`];
  }
  return [];
}

function header(warning) {
  const { page } = route();
  const isLive = !warning && !visit.followed?.error;
  const current = isAccess(page) ? "tokens" : page;
  const search = ({ target: { value } }) => {
    if (route().page === "search") visit.set({ q: value });
    else location.hash = href("search", "", { q: value });
  };
  return h(
    "header",
    button("Skip to the content", () => document.querySelector("h1").focus(), { class: "skip" }),
    h("a.brand", { href: href("") }, "herald"),
    datacenters.length < 2 && h("span.datacenter", visit.datacenter),
    datacenters.length > 1 &&
      h(
        "select.datacenter",
        {
          "aria-label": "Datacenter",
          value: visit.datacenter,
          onchange: ({ target }) => (location.hash = `#/${target.value}/${page}`),
        },
        datacenters.map((name) => h("option", name)),
      ),
    h(
      "nav",
      { "aria-label": "Pages" },
      menu().map(([name, title]) =>
        h("a", { href: href(name), "aria-current": name === current && "page" }, icon(name || "overview"), title),
      ),
    ),
    h("input", {
      id: "search",
      type: "search",
      placeholder: "Search  /",
      "aria-label": "Search",
      autocomplete: "off",
      value: page === "search" ? visit.query.q : undefined,
      oninput: search,
      onkeydown: ({ key }) => {
        if (key === "Enter") dispatchEvent(new Event("openfirst"));
      },
    }),
    h(`span.live.${isLive ? "passing" : "warning"}`, isLive ? "● live" : "○ not live"),
    token.get() ? button("Log out", logOut) : identity.hasAcls && loginLink(),
  );
}

/** Forgets the token. Reloading also drops all that was read with it. */
function logOut() {
  token.set("");
  location.reload();
}

/** Opens the page that asks for the token. */
function loginPage(own) {
  let error = null;
  const onsubmit = async (event) => {
    event.preventDefault();
    const secret = `${new FormData(event.target).get("token")}`.trim();
    error = await identify(secret);
    if (error) return redraw();
    token.set(secret);
    // A page that was opened in the meantime has read with the previous token.
    if (own.ended.aborted) return visit.restart();
    // Redirect only within this console.
    location.replace(own.query.next?.startsWith("#/") ? own.query.next : "#/");
  };
  const input = { name: "token", type: "password", autocomplete: "off", pattern: " *[!-~][ -~]*", required: true };
  return () => ({
    title: "Log in",
    below: token.get() ? "You are logged in." : "You are not logged in.",
    body: [
      identity.own &&
        facts([
          ["Description", identity.own.Description],
          ["Accessor ID", link("tokens", identity.own.AccessorID)],
        ]),
      h(
        "form.card.login",
        { onsubmit },
        h(
          "p",
          identity.hasAcls === false ? "This agent requires no token, but a proxy may. " : "Paste a token's secret. ",
          "The token is stored until you log out or close this tab.",
        ),
        h("div.filters", h("label", "Token", h("input", input)), h("button.primary", "Use this token")),
        error && h("p.problem", { role: "alert" }, `The servers do not accept this token: ${error.message}`),
        !token.get() && h("p", h("a", { href: href("", "", { anonymous: "true" }) }, "Continue without a token")),
      ),
    ],
  });
}

/** Polls the leader, and restarts the page's reads if the leader changed. */
async function beat() {
  if (!document.hidden) {
    const before = { ...pulse };
    try {
      pulse.leader = (await get("status/leader", null, 2 * PULSE_SECONDS)).value;
      pulse.error = null;
    } catch (error) {
      pulse.error = error.status === 403 ? null : error;
    }
    if (!pulse.error && !visit.followed?.error) pulse.answeredAt = Date.now();
    const isNew = before.error || pulse.leader !== (before.leader ?? pulse.leader);
    if (!pulse.error && isNew) visit.restart();
    // The first attempt fails if the agent has no server, and a restarted agent may have other settings.
    if (!pulse.error && isNew) identify().then(redraw);
    if (pulse.error || isNew) redraw();
  }
  setTimeout(beat, PULSE_SECONDS * 1000);
}

/** Draws the first page, even if its data has not arrived, and requests what the frame shows. */
function completeFrame() {
  draw();
  beat();
  identify().then(redraw);
  get("catalog/datacenters")
    .then(({ value }) => (datacenters = value))
    .then(redraw, redraw);
}

addEventListener("hashchange", open);
addEventListener(
  "scroll",
  () => Math.abs(scrollY - drawnAt) > SCROLL_PIXELS && document.querySelector(".long") && redraw(),
);
addEventListener("resize", redraw);
document.addEventListener("visibilitychange", () => visit.restart());
setInterval(redraw, AGE_SECONDS * 1000);
listen();
open().then(() => setTimeout(completeFrame, HEAD_START_MILLISECONDS));
// Preload the other pages, so that they open while the agent is down.
setTimeout(() => [...PAGES.keys()].forEach(load), 1000);
