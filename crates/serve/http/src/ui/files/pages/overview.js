// The overview, history and search pages.

import { curl, herald, textOf, token, withQuery } from "../api.js";
import { barChart } from "../charts.js";
import { h } from "../dom.js";
import {
  button,
  changeRow,
  choice,
  contains,
  copyable,
  emptyState,
  field,
  gist,
  grouped,
  href,
  joined,
  link,
  longRows,
  mark,
  meter,
  nodeRow,
  pairs,
  rows,
  section,
  serviceRow,
  several,
  shown,
  since,
} from "../widgets.js";

/** Shows what is unhealthy, why, and since when. */
export function overviewPage(visit) {
  let isOperator = true;
  const path = () => {
    if (isOperator && overview.error?.status === 403) {
      isOperator = false;
      if (!token.get() && !visit.query.anonymous) location.replace(href("login", "", { next: href("") }));
    }
    return isOperator ? "internal/ui/overview" : "internal/ui/overview/catalog";
  };
  // Without a leader the index never changes, so poll for server changes.
  const overview = visit.follow(path, () => (overview.hasLeader ? 55 : 3));
  const activity = visit.every(60, () => isOperator && !visit.isForeign && "agent/activity");
  return () => ({
    title: overview.value?.Headline ?? "Overview",
    status: overview.value && (isPlanned(overview.value) ? "planned" : overview.value.Status),
    body: shown(overview, (value) => [
      tiles(value, isOperator),
      failures(value),
      activity.value?.length > 0 && charts(visit, activity.value),
      value.Recent.length > 0 &&
        section(
          "Recent changes",
          rows("changes", value.Recent.map(changeRow)),
          h("p", link("history", "", "Full history")),
        ),
    ]),
    command: herald(isOperator ? "status" : "catalog services"),
  });
}

/** Whether maintenance is all that is wrong. */
const isPlanned = ({ Voters, Leader, Problems, Causes, CauseCount }) =>
  Leader &&
  !Problems &&
  Voters.Alive === Voters.All &&
  CauseCount > 0 &&
  Causes.filter((it) => it.Maintenance).length === CauseCount;

const MAX_DOWN_ROWS = 10;

/** Charts the agent's DNS queries and the catalog's changes. */
function charts(visit, minutes) {
  const chart = (name, title, tone) =>
    barChart(visit, { title, tone, counts: minutes.map((minute) => minute[name] ?? 0) });
  // A client agent has no history.
  const hasChanges = minutes.some((minute) => "Changes" in minute);
  return section(
    "Activity per minute",
    h(
      "div.charts",
      chart("Queries", "Lookups at this agent", "accent"),
      chart("Errors", "Lookup errors", "critical"),
      hasChanges && chart("Changes", "Catalog changes", "planned"),
    ),
  );
}

function tiles({ Voters, Leader, Services, Instances, Nodes }, isOperator) {
  const tile = (page, title, word, counts, all) =>
    h(
      "a.card.tile",
      { href: href(page) },
      h("span", title),
      h("span", h("strong", grouped(counts.passing)), ` of ${grouped(all)} ${word}`),
      meter(counts),
    );
  const { Down, Degraded } = Services;
  const planned = Instances.Maintenance;
  // Without a leader, failures are not recorded.
  const caveat = isOperator && !Leader ? " · last known" : "";
  return h(
    "div.tiles",
    tile(
      "services",
      `Services${caveat}`,
      "healthy",
      { passing: Services.All - Down - Degraded, warning: Degraded, critical: Down },
      Services.All,
    ),
    tile(
      "services",
      `Instances${caveat}`,
      "up",
      { passing: Instances.Up, planned, critical: Instances.All - Instances.Up - planned },
      Instances.All,
    ),
    tile("nodes", "Nodes", "up", { passing: Nodes.All - Nodes.Down, critical: Nodes.Down }, Nodes.All),
    isOperator &&
      tile(
        "cluster",
        `Servers · ${Leader ? `leader ${Leader}` : "no leader"}`,
        "alive",
        { passing: Voters.Alive, critical: Voters.All - Voters.Alive },
        Voters.All,
      ),
  );
}

function failures({ Headline, Problems, Services, Empty, CauseCount, Causes, Troubled, FailingOver }) {
  const more = (listed, all, text) => all > listed && h("p", link("services", "", `${all - listed} more ${text}`));
  const down = Troubled.filter(({ Status }) => Status === "critical").slice(0, MAX_DOWN_ROWS);
  const rootCause = Causes.find(({ Node, Text }) => Node && Headline.startsWith(Text));
  // The row of a service that is down has its reason, so a cause is listed only if it adds something.
  const rowOf = ({ Text }, { Name }) => Troubled.find((it) => it.Name === Name && isMaskedAs(it.Output, Text));
  const others = Causes.filter((cause) => cause !== rootCause)
    .map((cause) => {
      const rest = cause.Services.filter((it) => rowOf(cause, it)?.Status !== "critical");
      const Instances = cause.Services.reduce(
        (left, it) => (rest.includes(it) ? left : left - it.Instances),
        cause.Instances,
      );
      // The row of a service keeps the address of a single instance.
      const exact = Instances === 1 && rest.length === 1 && rowOf(cause, rest[0])?.Output;
      return { ...cause, Services: rest, Instances, Text: exact || cause.Text };
    })
    .filter((it) => it.Instances > 0 || it.Node);
  const hello = curl("agent/service/register", "-X", "PUT", "-d", '{"Name": "hello", "Port": 8080}');
  return [
    rootCause && section("Cause", rows("causes", [causeRow(rootCause)])),
    Problems && problemsSection(Problems),
    Empty && emptyState("services", "Register your first service", copyable(hello)),
    Services.Down > 0 &&
      section(
        `Down · ${Services.Down}`,
        rows("services", down.map(serviceRow)),
        more(down.length, Services.Down, "services"),
        h("p", h("a", { href: href("map", "", { select: down[0].Name }) }, `See what depends on ${down[0].Name}`)),
      ),
    FailingOver &&
      section(
        "Failing over",
        rows(
          "names",
          FailingOver.map(({ Name, Datacenters, AnsweredBy }) =>
            h("li", link("services", Name), ` to ${Datacenters}: ${AnsweredBy ?? "none"} answers`),
          ),
        ),
      ),
    (others.length > 0 || CauseCount > Causes.length) &&
      section(
        Services.Degraded > 0 ? `Degraded · ${Services.Degraded}` : "Other problems",
        rows("causes", others.map(causeRow)),
        more(Causes.length, CauseCount, "causes"),
      ),
  ];
}

/** Lists what the agents report about themselves. */
function problemsSection({ Listed, Omitted, Incomplete }) {
  const row = ({ Node, Text, Fix }) =>
    h("li", { key: Node + Text }, h("span", link("nodes", Node), `: ${Text}`), h("span.dim.whole", `Fix: ${Fix}`));
  return section(
    `Agent problems · ${Listed.length + Omitted}`,
    rows("names", Listed.map(row)),
    Omitted > 0 && h("p", `and ${grouped(Omitted)} more of these kinds`),
    Incomplete && h("p", "Problems may be missing, because a server does not respond."),
  );
}

/** Returns whether `masked` is `text`, with `…` for its addresses. */
function isMaskedAs(text = "", masked) {
  const [words, patterns] = [text.split(" "), masked.split(" ")];
  return words.length === patterns.length && patterns.every((it, place) => it.includes("…") || it === words[place]);
}

function causeRow({ Node, Text, Status, Maintenance, Instances, Since, Services, More }) {
  const named = Services.map(({ Name, Instances: count }) => [link("services", Name), count > 1 && ` (${count})`]);
  return h(
    "li",
    { key: Status + Text },
    h("span.name", joined(named), More > 0 && ` and ${More} more`),
    Maintenance ? mark("planned", "maintenance") : mark(Status),
    h("span", several(Instances, "instance")),
    since(Since),
    h("span.why", h("code", Node ? link("nodes", Node, Text) : Text)),
  );
}

const KINDS = ["all", "status", "registration", "deregistration", "membership", "leadership", "restore"];
/** Maximum changes that the servers retain. */
const LIMIT_MAX = 10000;
/** Milliseconds before and after the requested time. */
const AROUND = 15 * 60000;
const EVENTS_SHOWN = 20;

/** Shows the history of changes, and the events that this agent has seen. */
export function historyPage(visit) {
  const selection = () => {
    const { service, node, kind, around, limit } = visit.query;
    // `around` is a local time. If it is unset, NaN disables the time filter.
    const time = Date.parse(around);
    return {
      service,
      node,
      kind: kind !== "all" && kind,
      since: time - AROUND,
      until: time + AROUND,
      limit: Number(limit) || 100,
    };
  };
  const changes = visit.follow(() => withQuery("internal/ui/history", selection()));
  const events = visit.every(10, () => !visit.isForeign && "event/list");

  const list = (all) => {
    const { limit } = selection();
    const more =
      all.length === limit &&
      limit < LIMIT_MAX &&
      button("Show older changes", () => visit.set({ limit: Math.min(10 * limit, LIMIT_MAX) }));
    return [
      longRows("changes", all, changeRow) ||
        emptyState(
          "history",
          "No matching changes",
          "During an upgrade, the history starts once the last server is upgraded.",
        ),
      h("p", more),
    ];
  };
  const eventRow = ({ ID, Name, Payload }) =>
    h("li", { key: ID }, h("span.text", Name, " ", h("code.dim", textOf(Payload) ?? "binary")));
  const flags = () => ["service", "node", "kind"].map((name) => selection()[name] && `-${name}=${selection()[name]}`);
  return () => ({
    title: "History",
    below: `The servers keep the newest ${grouped(LIMIT_MAX)} changes.`,
    body: [
      h(
        "div.filters",
        field(visit, "service", "Service"),
        field(visit, "node", "Node"),
        choice(visit, "kind", "Kind", KINDS),
        field(visit, "around", "Within 15 minutes of", { type: "datetime-local" }),
      ),
      shown(changes, list),
      events.value?.length > 0 &&
        section(
          "Events that this agent has seen",
          rows("names", events.value.slice(-EVENTS_SHOWN).reverse().map(eventRow)),
        ),
    ],
    command: herald("history", ...flags()),
  });
}

const RESULTS_MAX = 20;
/** Shorter searches are not sent to the servers: they would match nearly everything. */
const CHARACTERS_MIN = 3;

/** Searches pages, services, tags, metadata, nodes, addresses, failing checks' output, and keys. */
export function searchPage(visit, menu) {
  const wanted = () => visit.query.q?.trim() ?? "";
  const isLong = () => wanted().length >= CHARACTERS_MIN;
  const isAddress = () => /^(\d+\.){2}[\d.]*$|^[\da-f]*:[\da-f:]+$/i.test(wanted());
  const services = visit.follow("internal/ui/overview/services");
  const nodes = visit.along("internal/ui/overview/nodes");
  const withMeta = visit.every(60, () => isLong() && withQuery("internal/ui/overview/services", { meta: wanted() }));
  const keys = visit.every(60, () => isLong() && "kv/?keys");
  const atAddress = visit.every(60, () => {
    const filter = ["Service", "Node"].map((owner) => `${owner}.Address contains "${wanted()}"`).join(" or ");
    return isAddress() && withQuery("internal/ui/services", { filter });
  });
  const checks = visit.along(() => {
    const pattern = JSON.stringify(`(?i)${wanted().replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")}`);
    return isLong() && withQuery("health/state/any", { filter: `Status != passing and Output matches ${pattern}` });
  });

  // The user may press Enter before the results arrive.
  let opensFirst = false;
  addEventListener(
    "openfirst",
    () => {
      opensFirst = true;
      visit.redraw();
    },
    { signal: visit.ended },
  );

  const results = (title, kind, read, find, draw) =>
    read.path &&
    shown(read, (value) => {
      const found = find(value ?? []);
      return (
        found.length > 0 &&
        section(
          `${title} · ${found.length}`,
          rows(
            kind,
            found.slice(0, RESULTS_MAX).map((it) => draw(it)),
          ),
        )
      );
    });
  const exactFirst = (found) => found.sort((a, b) => Number(b.Name === wanted()) - Number(a.Name === wanted()));
  const findServices = (all) => {
    const there = new Set(atAddress.value?.map(({ Name }) => Name));
    return exactFirst(all.filter(({ Name, Tags = [] }) => there.has(Name) || contains(wanted(), Name, ...Tags)));
  };
  const checkRow = ({ Node, CheckID, ServiceName, Status, Output }) =>
    h(
      "li",
      { key: JSON.stringify([Node, CheckID]) },
      h("span.name", ServiceName ? link("services", ServiceName) : link("nodes", Node)),
      mark(Status),
      h("span", Node),
      h("span"),
      h("span.why", h("code", gist(Output))),
    );
  return () => {
    const pages = { path: "menu", value: menu() };
    const body = wanted() && [
      results("Services", "services", services, findServices, serviceRow),
      results("Service metadata", "services", withMeta, (all) => all.filter((it) => it.Meta), serviceRow),
      results(
        "Nodes",
        "nodes",
        nodes,
        (all) => exactFirst(all.filter(({ Name, Address, Meta }) => contains(wanted(), Name, Address, ...pairs(Meta)))),
        nodeRow,
      ),
      results("Failing checks", "reports", checks, (all) => all, checkRow),
      results(
        "Keys",
        "names",
        keys,
        (all) => all.filter((key) => contains(wanted(), key)),
        (key) => h("li", { key }, link("kv", key)),
      ),
      results(
        "Pages",
        "names",
        pages,
        (all) => all.filter(([, title]) => contains(wanted(), title)),
        ([name, title]) => h("li", link(name, "", title)),
      ),
    ];
    if (opensFirst && visit.isSettled) {
      opensFirst = false;
      queueMicrotask(() => /** @type {HTMLElement} */ (document.querySelector(".rows a"))?.click());
    }
    const hint = "Search for a service, tag, metadata, node, address, check output, key or page.";
    return {
      title: "Search",
      body: body && body.some(Boolean) ? body : emptyState("search", wanted() ? "No results" : "Type to search", hint),
    };
  };
}
