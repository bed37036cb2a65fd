// The cluster, doctor and DNS pages, with this agent's metrics. Nothing here needs a leader.

import { dig, herald, nameOf, operand, send, withQuery } from "../api.js";
import { attempt } from "../controls.js";
import { h } from "../dom.js";
import { SAMPLE_SECONDS } from "../visit.js";
import {
  age,
  button,
  choice,
  copyable,
  download,
  facts,
  field,
  gist,
  href,
  joined,
  link,
  mark,
  rows,
  section,
  several,
  shown,
  since,
  someRows,
} from "../widgets.js";

/** Member status names, by status code. */
const STATES = ["unknown", "alive", "leaving", "left", "failed"];
const LOG_CHARACTERS_MAX = 30000;

/** Shows the servers, the quorum, the members, and this agent's log. */
export function clusterPage(visit) {
  // The index does not change when a server fails or loses its vote.
  const overview = visit.follow("internal/ui/overview", () => (overview.hasLeader ? 2 : 1) * SAMPLE_SECONDS);
  const members = visit.every(2 * SAMPLE_SECONDS, "agent/members");
  const agent = visit.every(2 * SAMPLE_SECONDS, "agent/self");
  const datacenters = visit.every(60, "coordinate/datacenters");
  const summary = visit.every(2 * SAMPLE_SECONDS, "operator/summary");
  const metrics = readMetrics(visit);
  const log = logOf(visit);

  const servers = (all) => {
    const known = all.filter(({ Tags }) => Tags.role === "consul");
    // Raft may have a voter that gossip no longer lists.
    const names = new Set([...known, ...(overview.value?.Servers ?? [])].map(({ Name }) => Name));
    return rows(
      "servers",
      [...names].sort().map((name) =>
        serverRow(
          name,
          known.find((it) => it.Name === name),
          overview.value,
          summary.value?.Health?.Servers.find((it) => it.Name === name),
        ),
      ),
    );
  };
  const own = ({ Config, Stats: { raft, serf_lan } }) =>
    facts([
      ["Agent", [link("nodes", Config.NodeName), Config.Server ? ", a server" : ", a client"]],
      ["Log", raft && `${raft.applied_index} of ${raft.last_log_index} entries applied, term ${raft.term}`],
      ["Last contact", raft && raft.state !== "Leader" && raft.last_contact],
      ["Writes", raft && shown(metrics, () => rateOf(metrics, "raft_commands_applied_total"))],
      ["Gossip", serf_lan.encrypted === "true" ? "encrypted" : "not encrypted"],
      ["Other datacenters", datacenters.value && (others(datacenters.value, Config.Datacenter) || "none")],
    ]);
  return () => ({
    ...quorum(overview.value),
    body: [
      overview.value === undefined && shown(overview),
      section("Servers", shown(members, servers), summary.value && operations(summary.value)),
      section("Backups", shown(summary, backups)),
      section("Clients", shown(members, clients)),
      section("This agent", shown(agent, own), log()),
    ],
    command: agent.value?.Config.Server ? herald("operator raft list-peers") : herald("members"),
  });
}

/** The results of a check by `herald doctor`, worst first, and how each is shown. */
const RESULTS = { failure: "critical", warning: "warning", info: "planned", ok: "passing" };

/** Shows the findings of `herald doctor` at this agent. */
export function doctorPage(visit) {
  const findings = visit.once("agent/diagnosis");
  const row = ({ Check, Status, Text, Fix }) =>
    h(
      "li",
      h("span.name", Check),
      mark(RESULTS[Status], Status),
      h("div.text", Text, Fix && h("p.dim", `Fix: ${Fix}`)),
    );
  const present = (all) => {
    const sorted = Object.keys(RESULTS).flatMap((result) => all.filter(({ Status }) => Status === result));
    return [
      h(
        "p.buttons",
        button("Check again", () => visit.restart()),
        h("span.dim", `Checked ${age(findings.times[0])} ago`),
      ),
      rows("findings", sorted.map(row)),
    ];
  };
  return () => ({
    title: "Doctor",
    below:
      "Common faults and the production checklist, at this agent. The command herald doctor also checks its host's resolver.",
    body: shown(findings, present),
    command: herald("doctor"),
  });
}

function quorum(overview) {
  if (!overview) return { title: "Cluster" };
  const { Alive, All } = overview.Voters;
  if (All === 0) return { title: overview.Headline, status: "critical" };
  const spare = Alive - (Math.floor(All / 2) + 1);
  const outlook = spare < 0 ? `${-spare} more needed for a quorum` : `tolerates ${several(spare, "failure")}`;
  if (All === 1) return { title: "One server: no failure tolerance", status: overview.Leader ? "" : "critical" };
  const status = spare < 0 || !overview.Leader ? "critical" : Alive < All ? "warning" : "passing";
  return { title: `${Alive} of ${All} voters alive: ${outlook}`, status };
}

/** Shows autopilot's verdict, the progress of an upgrade, and servers that need attention. */
function operations({ Health, Upgrade, Servers }) {
  const problem = (names, text) => names?.length > 0 && h("span.problem", `${names.join(", ")}: ${text}`);
  const flagged = (flag) => Servers.filter((it) => it[flag]).map((it) => it.Name);
  return facts([
    [
      "Autopilot",
      Health &&
        `${Health.Healthy ? "all servers are healthy" : "a server is unhealthy"}; failure tolerance ${Health.FailureTolerance}`,
    ],
    ["Rollback", Upgrade?.CanGoBack && ["possible until ", copyable(herald("operator upgrade finalize"))]],
    ["Disk full", problem(flagged("DiskLow"), "new data is rejected")],
    ["Not in Raft", problem(flagged("Outside"), "in no Raft configuration")],
    ["Removed", problem(Health?.Removed, "dead, and no longer a voter")],
  ]);
}

function backups({ Servers }) {
  const schedules = Servers.filter((it) => it.Backup).map(
    ({ Name, Backup: { LastSuccess, Interval, Overdue, Error } }) => [
      Name,
      h(
        Overdue || Error ? "span.problem" : "span",
        joined(
          [
            LastSuccess ? `saved ${age(LastSuccess)} ago` : "none saved yet",
            `every ${Interval.replace(/(?<=[hm])0[ms]/g, "")}`,
            Error,
          ],
          "; ",
        ),
      ),
    ],
  );
  const save = async () => {
    const response = await send("snapshot");
    download(`herald-${response.headers.get("X-Consul-Index")}.snap`, await response.blob());
  };
  return [
    schedules.length
      ? facts(schedules)
      : h("p", "No server saves snapshots on a schedule. To start, set ", h("code", "snapshots.dir"), "."),
    h(
      "p",
      button("Download a snapshot", () => attempt(save)),
      h("span.dim", " It holds every token and key."),
    ),
  ];
}

function serverRow(Name, member, overview, health) {
  const voter = overview?.Servers.find((it) => it.Name === Name);
  const address = voter?.Address ?? `${member.Addr}:${member.Tags.port}`;
  // The overview is newer than the list of members.
  const listed = STATES[member?.Status ?? 0];
  const state = !voter ? listed : voter.Alive ? "alive" : listed === "alive" ? "failed" : listed;
  const role = !overview ? "" : voter?.Leader ? "leader" : voter ? "follower" : "non-voter";
  const advice = overview?.Leader
    ? ["It is still a voter. To remove it: ", copyable(herald("operator raft remove-peer", `-address=${address}`))]
    : "It is still a voter. Restart it; if it is lost for good, see `herald operator raft recover -h`.";
  return h(
    "li",
    { key: Name },
    h("span.name", link("nodes", Name)),
    state === "alive" && health?.Problem
      ? mark("warning", "unhealthy")
      : mark(state === "alive" ? "passing" : voter ? "critical" : "warning", state),
    h("span", role),
    h("span", address),
    h("span", health && !health.Leader && several(health.Lag, "commit")),
    h("span.dim", member && versionOf(member)),
    state === "alive" && health?.Problem && h("span.whole", `Unhealthy, because ${health.Problem}.`),
    voter && state !== "alive" && h("span.whole", advice),
  );
}

export const versionOf = ({ Tags }) => Tags.impl ?? `Consul ${Tags.build}`;

function clients(members) {
  const states = members.filter(({ Tags }) => Tags.role !== "consul").map(({ Status }) => STATES[Status]);
  const counts = STATES.map(
    (state) => states.includes(state) && `${states.filter((it) => it === state).length} ${state}`,
  );
  return h("p", link("nodes", "", several(states.length, "client")), states.length > 0 && ": ", joined(counts));
}

function others(datacenters, own) {
  const here = datacenters.find(({ Datacenter }) => Datacenter === own)?.Coordinates[0]?.Coord;
  const named = datacenters.filter(({ Datacenter }) => Datacenter !== own);
  return named
    .map(({ Datacenter, Coordinates }) => `${Datacenter} ${roundTrip(here, Coordinates[0]?.Coord)}`)
    .join(", ");
}

/** Streams a log. This holds a connection, so it runs only on request and while visible. */
function logOf(visit, { path = () => "agent/monitor?loglevel=info", noun = "log", format = (text) => text } = {}) {
  let text = "";
  let controller = null;
  const stop = () => controller?.abort();
  visit.ended.addEventListener("abort", stop);
  document.addEventListener("visibilitychange", stop, { signal: visit.ended });
  const start = async () => {
    controller = new AbortController();
    visit.redraw();
    try {
      const response = await send(path(), { signal: controller.signal });
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let part; !(part = await reader.read()).done; visit.redraw())
        text = (text + part.value).slice(-LOG_CHARACTERS_MAX);
    } catch (error) {
      if (!controller.signal.aborted) text += `${error.message}\n`;
    }
    controller = null;
    visit.redraw();
  };
  return () => [
    h("p", controller ? button(`Stop the ${noun}`, stop) : button(`Follow the ${noun}`, start)),
    (controller || text) && h("pre", { key: "log" }, format(text) || "Waiting for a line…"),
  ];
}

/** Turns the complete lines of the query log into text for people, the latest first. */
function queryLines(text) {
  const describe = (line) => {
    if (!/^\{"(Time|Lost)".*\}$/.test(line)) return line.endsWith("}") || line.startsWith("{") ? "" : line;
    const { Lost, Time, Client, Name, Type, Status, Records, Microseconds, Errors = [] } = JSON.parse(line);
    if (Lost) return `${several(Lost, "answer")} missing here`;
    const notes = [several(Records, "record"), `${Microseconds} µs`, ...Errors.map((it) => `EDE ${it.join(" ")}`)];
    return `${Time.slice(11, 23)} ${Client} ${Name} ${Type} ${Status} ${notes.join(", ")}`;
  };
  return text.split("\n").slice(0, -1).map(describe).filter(Boolean).reverse().join("\n");
}

/** Lists the clients that have asked DNS for a name. */
export function callerRows(visit, { Callers, Agents, Since, Incomplete }) {
  if (!Agents) return h("p.dim", "No agent counts its callers (dns_config.callers.enabled).");
  const row = ({ Name, Client, Node, Services, OmittedServices, Queries, LastSeen }) =>
    h(
      "li",
      { key: `${Name} ${Client} ${Node}` },
      h("span.text", Name),
      h("span", Client),
      h("span", Node && link("nodes", Node)),
      h("span", several(Queries, "lookup")),
      h("span.dim", `${age(LastSeen)} ago`),
      h(
        "span.why",
        joined(Services.map((it) => link("services", it))),
        OmittedServices > 0 && ` and ${OmittedServices} more`,
      ),
    );
  return [
    someRows(visit, "callers", Callers, row),
    h("p.dim", !Callers.length && "None. ", `Counted by ${several(Agents, "agent")}, for at least ${age(Since)}.`),
    Incomplete && h("p", "Callers may be missing, because there were too many."),
  ];
}

const TYPES = ["A", "AAAA", "SRV", "TXT", "ANY", "PTR", "NS", "SOA"];

/** Queries this agent's DNS, and explains the answer. */
export function dnsPage(visit) {
  const question = () => ({
    name: visit.query.name?.trim() || nameOf("consul"),
    type: visit.query.type || "A",
    client: visit.query.client?.trim(),
  });
  // Any change of health may change the answer.
  visit.follow("internal/ui/overview/catalog");
  const explanation = visit.along(() => withQuery("dns/explain", question()));
  const isUnknown = () => explanation.value?.Answers[0].Status === "NXDOMAIN";
  const services = visit.once(() => isUnknown() && "catalog/services");
  const metrics = readMetrics(visit);
  const missing = visit.every(10, "dns/callers?missing");
  const path = () => withQuery("agent/dns/queries", { name: visit.query.name?.trim() });
  const queries = logOf(visit, { path, noun: "queries", format: queryLines });

  const explained = (value) => {
    const meant = services.value && nearest(value.Name, Object.keys(services.value));
    const name = meant && nameOf(meant);
    const sections = Object.entries(value.Records).filter(([, records]) => records.length);
    return [
      facts([
        ["Meaning", value.Meaning],
        ["Did you mean", name && h("a", { href: href("dns", "", { name, type: value.Type }) }, name)],
        ["Service", value.Instances && link("services", value.Service)],
        ["TTL", ttlOf(value)],
        ["Command", copyable(dig(value.Name, value.Type))],
        ...value.Notes.map((note) => ["Note", note]),
      ]),
      section("What each client gets", answerRows(value)),
      value.Instances &&
        section(
          `Instances · ${value.Instances.Included} of ${value.Instances.Registered} in the answer`,
          someRows(visit, "reports", value.Instances.List, reportRow),
        ),
      section(
        "Response",
        h(
          "pre",
          [
            `;; status: ${value.Answers[1].Status}`,
            ...sections.map(([title, records]) => `\n;; ${title.toUpperCase()} SECTION:\n${records.join("\n")}`),
          ].join("\n"),
        ),
      ),
    ];
  };
  return () => ({
    title: "DNS",
    body: [
      h(
        "div.filters",
        field(visit, "name", "Name", { placeholder: question().name, size: 40, spellcheck: "false" }),
        choice(visit, "type", "Type", TYPES),
        field(visit, "client", "Client", { placeholder: "127.0.0.1", size: 15, spellcheck: "false" }),
      ),
      h("div", shown(explanation, explained)),
      section(
        "Traffic at this agent",
        shown(metrics, () => traffic(metrics)),
        queries(),
      ),
      missing.value && section("Names that do not exist", callerRows(visit, missing.value)),
    ],
    command: herald("explain", operand(question().name), question().type),
  });
}

export const ttlOf = ({ TTL }) =>
  TTL &&
  `Clients ${TTL.Seconds ? `cache the answer for ${TTL.Seconds} s` : "do not cache the answer"} (${TTL.Source}).`;

/** Lists the answer that each kind of client receives. */
export const answerRows = ({ Answers }) =>
  rows(
    "answers",
    Answers.map(({ Client, Status, Records, Bytes, Truncated, Limit, ExtendedErrors }) =>
      h(
        "li",
        { key: Client },
        h("span", Client),
        h("span", Status),
        h("span", `${several(Records, "record")}, ${Bytes} bytes`),
        h(
          "span.why",
          [
            Truncated && "truncated",
            Limit && `leaves out ${Limit}`,
            ...ExtendedErrors.map((it) => `extended error ${it}`),
          ]
            .filter(Boolean)
            .join("; "),
        ),
      ),
    ),
  );

const reportRow = ({ Node, ID, Included, Reason, Check }) =>
  h(
    "li",
    { key: JSON.stringify([Node, ID]) },
    h("span.name", ID),
    Included ? mark("passing", "included") : mark(Check ? "critical" : "neutral", "omitted"),
    h("span", link("nodes", Node)),
    since(Check?.Since),
    h("span.text.dim", Reason, Check?.Output && [": ", h("code", gist(Check.Output))]),
  );

function traffic(metrics) {
  const codes = [...rates(metrics, "dns_answers_total", "rcode")].filter(([, rate]) => rate > 0);
  const buckets = rates(metrics, "dns_query_seconds_bucket", "le");
  const [bound] = [...buckets].find(([, rate]) => rate > 0 && rate >= 0.99 * buckets.get("+Inf")) ?? [];
  return facts([
    ["Queries", rateOf(metrics, "dns_queries_total")],
    ["Answers", codes.map(([code, rate]) => `${code} ${perSecond(rate)}`).join(", ")],
    ["99 % answered within", bound && (bound === "+Inf" ? "more than 0.5 s" : duration(Number(bound)))],
    ["Dropped", rateOf(metrics, "dns_(?:dropped|shed|kernel_drops)_total")],
  ]);
}

/** Finds a service within two edits of the name's service label. */
function nearest(name, services) {
  const labels = name.split(".");
  const label = labels[Math.max(0, labels.indexOf("service") - 1)].replace(/^_/, "");
  const near = services
    .filter((it) => Math.abs(it.length - label.length) <= 2)
    .map((it) => ({ it, edits: edits(label, it.toLowerCase()) }));
  return near.filter(({ edits }) => edits <= 2).sort((a, b) => a.edits - b.edits)[0]?.it;
}

/** Returns the Levenshtein distance. */
function edits(from, to) {
  let above = Array.from({ length: to.length + 1 }, (_, place) => place);
  for (let line = 0; line < from.length; line++) {
    const row = [line + 1];
    for (let place = 0; place < to.length; place++) {
      row.push(Math.min(above[place + 1] + 1, row[place] + 1, above[place] + Number(from[line] !== to[place])));
    }
    above = row;
  }
  return above[to.length];
}

const readMetrics = (visit) => visit.every(SAMPLE_SECONDS, "agent/metrics?format=prometheus");

/** Sums a metric's samples, grouped by `label`. Ignores the metric prefix. */
function sums(text, name, label) {
  const found = new Map();
  for (const [, labels = "", value] of text.matchAll(new RegExp(`^\\w*${name}(\\{.*\\})? (\\S+)$`, "gm"))) {
    const key = labels.match(new RegExp(`\\b${label}="([^"]*)"`))?.[1] ?? "";
    found.set(key, (found.get(key) ?? 0) + Number(value));
  }
  return found;
}

/** Returns a counter's rate per second between the last two reads, grouped by `label`. */
function rates({ value, previous, times }, name, label = "none") {
  const before = sums(previous ?? value, name, label);
  const seconds = (times[0] - times[1]) / 1000;
  // A counter decreases when the agent restarts.
  return new Map(
    [...sums(value, name, label)].map(([key, sum]) => [key, Math.max(0, sum - (before.get(key) ?? 0)) / seconds]),
  );
}

const perSecond = (rate = 0) => `${rate.toLocaleString("en", { maximumFractionDigits: rate < 10 ? 1 : 0 })}/s`;

/** Shows the rate of a counter, after two reads. */
const rateOf = (metrics, name) => (metrics.previous ? perSecond(rates(metrics, name).get("")) : "measuring…");

const duration = (seconds) =>
  seconds < 0.001 ? `${Math.round(seconds * 1e6)} µs` : `${(seconds * 1000).toFixed(1)} ms`;

/** Estimates the round-trip time between two coordinates, as `herald rtt` does. */
export function roundTrip(from, to) {
  if (!from || !to) return "";
  const distance = Math.hypot(...from.Vec.map((value, axis) => value - to.Vec[axis])) + from.Height + to.Height;
  const adjusted = distance + from.Adjustment + to.Adjustment;
  return duration(adjusted > 0 ? adjusted : distance);
}
