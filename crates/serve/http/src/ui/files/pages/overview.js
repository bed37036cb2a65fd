// The overview, history and search pages.

import { curl, herald, textOf, withQuery } from "../api.js";
import { h } from "../dom.js";
import {
  button,
  changeRow,
  choice,
  contains,
  copyable,
  field,
  firstLine,
  grouped,
  joined,
  link,
  longRows,
  mark,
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
  // Without a leader the index never changes, so poll for server changes.
  const overview = visit.follow("internal/ui/overview", () => (overview.hasLeader ? 55 : 3));
  const activity = visit.every(60, () => !visit.isForeign && "agent/activity");
  return () => ({
    title: overview.value?.Headline ?? "Overview",
    status: overview.value && (isPlanned(overview.value) ? "planned" : overview.value.Status),
    below: overview.value && summary(overview.value),
    body: [shown(overview, body), activity.value?.length > 0 && lastHour(activity.value)],
    command: herald("status"),
  });
}

/** Whether maintenance is all that is wrong. */
const isPlanned = ({ Voters, Leader, Problems, Causes, CauseCount }) =>
  Leader &&
  !Problems &&
  Voters.Alive === Voters.All &&
  CauseCount > 0 &&
  Causes.filter((it) => it.Maintenance).length === CauseCount;

const MINUTES = 60;

/** Charts the agent's DNS queries and the catalog's changes, with one bar for each minute. */
function lastHour(minutes) {
  const chart = (name, noun) => {
    const counts = [...Array(MINUTES - minutes.length).fill(0), ...minutes.map((it) => it[name] ?? 0)];
    const [total, peak] = [counts.reduce((a, b) => a + b), Math.max(...counts)];
    const text = `${noun}: ${grouped(total)}, at most ${grouped(peak)} a minute`;
    const bar = (count) => h("span", { style: { height: `${Math.ceil((100 * count) / (peak || 1))}%` } });
    return h("figure", h("div.chart", { "aria-hidden": "true" }, counts.map(bar)), h("figcaption", text));
  };
  // A client agent has no history.
  const hasChanges = minutes.some((it) => "Changes" in it);
  return section(
    "Last hour",
    h("div.charts", chart("Queries", "DNS queries to this agent"), hasChanges && chart("Changes", "Changes")),
  );
}

const summary = ({ Voters, Leader, Services, Instances, Nodes }) =>
  joined(
    [
      link("cluster", "", `${Voters.Alive} of ${several(Voters.All, "server")}`),
      Leader && `leader ${Leader}`,
      link("services", "", several(Services.All, "service")),
      // Without a leader, instance failures are not recorded.
      Leader
        ? `${grouped(Instances.Up)} of ${several(Instances.All, "instance")} up`
        : several(Instances.All, "instance"),
      link("nodes", "", several(Nodes.All, "node")),
    ],
    " · ",
  );

function body({ Problems, Services, Empty, CauseCount, Causes, Troubled, FailingOver, Recent }) {
  const more = (listed, all, text) => all > listed && h("p", link("services", "", `${all - listed} more ${text}`));
  const down = Troubled.filter(({ Status }) => Status === "critical");
  // The row of a service that is down has its reason, so a cause is listed only if it adds something.
  const rowOf = ({ Text }, { Name }) => Troubled.find((it) => it.Name === Name && isMaskedAs(it.Output, Text));
  const others = Causes.map((cause) => {
    const rest = cause.Services.filter((it) => rowOf(cause, it)?.Status !== "critical");
    const Instances = cause.Services.reduce(
      (left, it) => (rest.includes(it) ? left : left - it.Instances),
      cause.Instances,
    );
    // The row of a service keeps the address of a single instance.
    const exact = Instances === 1 && rest.length === 1 && rowOf(cause, rest[0])?.Output;
    return { ...cause, Services: rest, Instances, Text: exact || cause.Text };
  }).filter((it) => it.Instances > 0 || it.Node);
  const hello = curl("agent/service/register", "-X", "PUT", "-d", '{"Name": "hello", "Port": 8080}');
  return [
    Problems && problemsSection(Problems),
    Empty && section("Register a service", h("p", "This page changes the moment you run:"), h("p", copyable(hello))),
    Services.Down > 0 &&
      section(
        `Down · ${Services.Down}`,
        rows("services", down.map(serviceRow)),
        more(down.length, Services.Down, "services"),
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
    Recent.length > 0 &&
      section("Just now", rows("changes", Recent.map(changeRow)), h("p", link("history", "", "The whole history"))),
  ];
}

/** Lists what the agents report about themselves. */
function problemsSection({ Listed, Omitted, Incomplete }) {
  const row = ({ Node, Text, Fix }) =>
    h("li", { key: Node + Text }, h("span", link("nodes", Node), `: ${Text}`), h("span.dim.whole", `Fix: ${Fix}`));
  return section(
    `Problems of agents · ${Listed.length + Omitted}`,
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
    Maintenance ? mark("planned", "maintenance") : mark(Status),
    h("span", several(Instances, "instance")),
    h("span.why", h("code", Node ? link("nodes", Node, Text) : Text)),
    since(Since),
    h("span.why", joined(named), More > 0 && ` and ${More} more`),
  );
}

const KINDS = ["all", "status", "registration", "deregistration", "membership", "leadership"];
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
        h("p", "No matching changes. During an upgrade, the history starts once the last server is upgraded."),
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
      h("span.why", h("code", firstLine(Output))),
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
    const hint = wanted()
      ? "Nothing has this text."
      : "Type a service, tag, metadata, node, address, output of a check, key or page.";
    return {
      title: "Search",
      body: body && body.some(Boolean) ? body : h("p", hint),
    };
  };
}
