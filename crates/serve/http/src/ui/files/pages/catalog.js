// The service and node pages, with their instances and checks.
//
// An agent reverts changes that others make to its node's entries. The exceptions are a removal for good
// and maintenance in the catalog, which is therefore all that the console offers for the nodes of other agents.

import { curl, dig, herald, nameOf, operand, put, segment, settings, shell, withQuery } from "../api.js";
import { ask, done, writeButton } from "../controls.js";
import { h } from "../dom.js";
import {
  changeRow,
  choice,
  contains,
  copyable,
  facts,
  field,
  firstLine,
  grouped,
  href,
  link,
  longRows,
  mark,
  metadata,
  nodeRow,
  pairs,
  remembered,
  rows,
  section,
  serviceRow,
  several,
  shown,
  since,
  someRows,
  statusOfNode,
} from "../widgets.js";
import { answerRows, callerRows, roundTrip, ttlOf, versionOf } from "./agent.js";

export const servicesPage = (visit) => (visit.name ? oneService(visit) : allServices(visit));

const FILTERS = {
  all: () => true,
  down: ({ Status }) => Status === "critical",
  degraded: ({ Status }) => Status === "warning",
  well: ({ Status }) => Status === "passing",
  maintenance: ({ Maintenance }) => Maintenance > 0,
};

/** Services arrive sorted by name, and the sort is stable. */
const ORDERS = {
  trouble: (a, b) => a.Up / a.All - b.Up / b.All || Number(a.Status === "passing") - Number(b.Status === "passing"),
  name: () => 0,
  size: (a, b) => b.All - a.All,
};

const selectServices = remembered((services, { show, sort, name, tag }) =>
  services
    .filter((it) => (!name || contains(name, it.Name)) && (!tag || contains(tag, ...(it.Tags ?? []))))
    .filter(Object.hasOwn(FILTERS, show) ? FILTERS[show] : FILTERS.all)
    .sort(Object.hasOwn(ORDERS, sort) ? ORDERS[sort] : ORDERS.trouble),
);

/** Lists all services, each with the reason why instances are not up. */
function allServices(visit) {
  const services = visit.follow("internal/ui/overview/services");
  return () => ({
    title: "Services",
    below:
      services.value &&
      `${grouped(selectServices(services.value, visit.query).length)} of ${several(services.value.length, "service")}`,
    body: [
      h(
        "div.filters",
        field(visit, "name", "Name"),
        field(visit, "tag", "Tag"),
        choice(visit, "show", "Show", Object.keys(FILTERS)),
        choice(visit, "sort", "Sort by", Object.keys(ORDERS)),
      ),
      shown(services, (all) => longRows("services", selectServices(all, visit.query), serviceRow)),
    ],
    command: herald("catalog services", "-tags"),
  });
}

const CHANGES_SHOWN = 10;
/** Number and duration of the bars in the last-hour chart. */
const BARS = 30;
const BAR_MILLISECONDS = 120000;

/** Shows a service's instances, DNS answer and history. */
function oneService(visit) {
  const { name } = visit;
  const path = `health/service/${segment(name)}`;
  const type = () => visit.query.type || "SRV";
  const instances = visit.follow(path);
  const agent = visit.once("agent/self");
  const explanation = visit.along(
    () => agent.value && withQuery("dns/explain", { name: nameOf(name, agent.value, visit), type: type() }),
  );
  const changes = visit.along(withQuery("internal/ui/history", { service: name, limit: 200 }));
  const callers = visit.every(10, withQuery("dns/callers", { service: name }));

  const row = (instance) => {
    const {
      Node: { Node },
      Service: { ID },
    } = instance;
    const report = explanation.value?.Instances?.List.find((it) => it.Node === Node && it.ID === ID);
    const time = report?.Check?.Since ?? lastChange(changes.value, instance);
    return instanceRow(visit, agent.value, instance, { other: link("nodes", Node), report, time });
  };
  const dns = (value) => [
    value.Notes.map((note) => /dns-(failover|ttl|locality|min-healthy)|^(locality:|skipped on)/.test(note) && h("p", note)),
    h("p", copyable(dig(agent.value, value.Name, type()))),
    answerRows(value),
    h(
      "p",
      ttlOf(value),
      " ",
      h("a", { href: href("dns", "", { name: value.Name, type: type() }) }, "Explain this answer"),
    ),
  ];
  const past = (all) => [
    h("p", lastHour(all), " ", h("a", { href: href("history", "", { service: name }) }, "The whole history")),
    rows("changes", all.slice(0, CHANGES_SHOWN).map(changeRow)),
  ];
  return () => ({
    title: name,
    above: link("services", "", "Services"),
    below: instances.value && [summary(instances.value), dashboard(visit)],
    body: [
      shown(instances, (all) => someRows(visit, "instances", worstFirst(all), row)),
      section(
        "DNS",
        h("div.filters", choice(visit, "type", "Type", ["SRV", "A", "AAAA", "TXT"])),
        shown(agent.error ? agent : explanation, dns),
      ),
      callers.value && section("Callers", callerRows(visit, callers.value)),
      section("Changes", shown(changes, past)),
    ],
    command: curl(`${path}?pretty`),
  });
}

function summary(instances) {
  if (!instances.length) return "No instance has this name.";
  const up = countUp(instances);
  return `${up} of ${several(instances.length, "instance")} ${up === 1 ? "takes" : "take"} traffic`;
}

function dashboard({ name, datacenter }) {
  const values = new Map([
    ["Service.Name", name],
    ["Datacenter", datacenter],
  ]);
  const address = settings.dashboard.replace(/\{\{\s*([\w.]+)\s*\}\}/g, (_, key) => segment(values.get(key) ?? ""));
  return address && [" · ", h("a", { href: address, rel: "noreferrer" }, "Dashboard")];
}

/** Charts the last hour's changes in two-minute bars. */
function lastHour(changes) {
  const counts = Array(BARS).fill(0);
  for (const { Time } of changes) {
    const place = BARS - 1 - Math.max(0, Math.floor((Date.now() - Date.parse(Time)) / BAR_MILLISECONDS));
    if (place >= 0) counts[place] += 1;
  }
  const bars = counts.map((count) => "▁▃▅▇"[Math.ceil((3 * count) / Math.max(1, ...counts))]);
  return [
    "Last hour ",
    h(
      "span.bars",
      {
        role: "img",
        "aria-label": several(
          counts.reduce((a, b) => a + b),
          "change",
        ),
      },
      bars.join(""),
    ),
  ];
}

export const nodesPage = (visit) => (visit.name ? oneNode(visit) : allNodes(visit));

/** The status of a member that has left. Its node is gone from the catalog. */
const LEFT = 3;

const selectNodes = remembered((nodes, { find, show }) =>
  nodes
    .filter((it) => show !== "troubled" || statusOfNode(it) !== "passing")
    .filter((it) => !find || contains(find, it.Name, it.Address, ...pairs(it.Meta)))
    .sort((a, b) => STATUSES.indexOf(statusOfNode(a)) - STATUSES.indexOf(statusOfNode(b))),
);

const byNode = remembered((coordinates) => new Map(coordinates?.map(({ Node, Coord }) => [Node, Coord])));

/** Lists all nodes, worst first, with their round-trip times from this agent. */
function allNodes(visit) {
  const showsLeft = () => visit.query.show === "left";
  const nodes = visit.follow("internal/ui/overview/nodes");
  const agent = visit.once("agent/self");
  const coordinates = visit.every(60, "coordinate/nodes");
  const members = visit.along(() => showsLeft() && !visit.isForeign && "agent/members");
  const raft = visit.every(10, "operator/raft/configuration");

  const row = (node) => {
    const server = raft.value?.Servers?.find((it) => it.Node === node.Name);
    const time = roundTrip(agent.value?.Coord, byNode(coordinates.value ?? null).get(node.Name));
    return nodeRow(node, time, server && (server.Leader ? "leader" : "server"));
  };
  const left = (all) => {
    const gone = all.filter(({ Status, Name, Addr }) => Status === LEFT && contains(visit.query.find, Name, Addr));
    const draw = ({ Name, Addr }) => h("li", { key: Name }, h("span.name", Name), h("span", "left"), h("span", Addr));
    return longRows("nodes", gone, draw) || h("p", "This agent knows of no such member that has left.");
  };
  return () => ({
    title: "Nodes",
    below: nodes.value && several(nodes.value.length, "node"),
    body: [
      h(
        "div.filters",
        field(visit, "find", "Name, address or metadata"),
        choice(visit, "show", "Show", ["all", "troubled", "left"]),
      ),
      showsLeft() ? shown(members, left) : shown(nodes, (all) => longRows("nodes", selectNodes(all, visit.query), row)),
    ],
    command: showsLeft() ? herald("members", "-status=left") : herald("catalog nodes", "-detailed"),
  });
}

/** Shows a node's checks, instances, sessions and history. */
function oneNode(visit) {
  const { name } = visit;
  const path = `internal/ui/node/${segment(name)}`;
  const node = visit.follow(path);
  const agent = visit.once("agent/self");
  const members = visit.once(() => !visit.isForeign && "agent/members");
  const sessions = visit.every(10, `session/node/${segment(name)}`);
  const changes = visit.along(withQuery("internal/ui/history", { node: name, limit: 200 }));

  const sessionRow = ({ ID, Name }) =>
    h("li", { key: ID }, h("a", { href: href("sessions", "", { find: ID }) }, Name || ID));
  const present = (Node) => {
    const own = Node.Checks.filter((check) => !check.ServiceID);
    const checksOf = new Map(Node.Services.map(({ ID }) => [ID, [...own]]));
    for (const check of Node.Checks) checksOf.get(check.ServiceID)?.push(check);
    const instances = Node.Services.map((Service) => ({
      Node: { Node: Node.Node, Address: Node.Address },
      Service,
      Checks: checksOf.get(Service.ID),
    }));
    const row = (it) =>
      instanceRow(visit, agent.value, it, {
        other: link("services", it.Service.Service),
        time: lastChange(changes.value, it),
      });
    const member = members.value?.find(({ Name }) => Name === Node.Node);
    return [
      facts([
        ["Address", copyable(Node.Address)],
        ["Agent", member && `${versionOf(member)}, ${member.Tags.role === "consul" ? "server" : "client"}`],
        ["Metadata", Object.values(Node.Meta ?? {}).some(Boolean) && metadata(Node.Meta)],
        ["Id", Node.ID],
      ]),
      actions(visit, agent.value, { Node, Checks: own }),
      section("Checks of the node", checkRows(own) || h("p", "None.")),
      section(
        `Instances · ${countUp(instances)} of ${instances.length} up`,
        someRows(visit, "instances", worstFirst(instances), row),
      ),
      section(
        "Sessions",
        shown(sessions, (all) => rows("names", all.slice(0, 20).map(sessionRow)) || h("p", "None.")),
        sessions.value?.length > 20 &&
          h("p", h("a", { href: href("sessions", "", { find: name }) }, several(sessions.value.length, "session"))),
      ),
    ];
  };
  return () => ({
    title: name,
    above: link("nodes", "", "Nodes"),
    body: [
      shown(node, (value) => (value ? present(value) : h("p", "No node has this name."))),
      section(
        "Changes",
        shown(changes, (all) => [
          rows("changes", all.slice(0, CHANGES_SHOWN).map(changeRow)),
          h("p", h("a", { href: href("history", "", { node: name }) }, "The whole history")),
        ]),
      ),
    ],
    command: curl(`${path}?pretty`),
  });
}

const STATUSES = ["critical", "warning", "planned", "passing"];

const isMaintenance = ({ CheckID }) => /^_(node_maintenance$|service_(maintenance|drain):)/.test(CheckID);
const reason = (check) => (isMaintenance(check) ? `in maintenance: ${check.Notes}` : check.Output);
const rank = (check) => STATUSES.indexOf(check?.Status ?? "passing");
const hostPort = (host, port) => `${host.includes(":") ? `[${host}]` : host}:${port}`;

/** Finds the worst non-passing check. On a tie, prefers a node check. */
const worst = (checks) =>
  checks
    .filter((check) => check.Status !== "passing")
    .sort((a, b) => rank(a) - rank(b) || a.ServiceID.length - b.ServiceID.length)[0];

/** Sorts instances, each `{Node, Service, Checks}`, worst first. */
const worstFirst = (instances) => [...instances].sort((a, b) => rank(worst(a.Checks)) - rank(worst(b.Checks)));

const countUp = (instances) => instances.filter(({ Checks }) => worst(Checks)?.Status !== "critical").length;

/** Lists checks with their whole output. */
const checkRows = (checks) =>
  rows(
    "checks",
    checks.map((check) => {
      const { Interval, HTTP, TCP } = check.Definition ?? {};
      const interval = check.Interval || Interval;
      const how = [check.Type, HTTP, TCP, interval && `every ${interval}`, check.Notes];
      return h(
        "li",
        { key: check.CheckID },
        isMaintenance(check) ? mark("planned") : mark(check.Status),
        h("span.text", check.Name || check.CheckID, " ", h("span.dim", how.filter(Boolean).join(" · "))),
        check.Output && h("pre", check.Output),
      );
    }),
  );

/**
 * Draws an instance as an expandable row.
 *
 * `other` links to its node or service, `report` is its DNS status, and `time` is its last change.
 */
function instanceRow(visit, agent, instance, { other, report = undefined, time }) {
  const { Node, Service, Checks } = instance;
  const fault = worst(Checks);
  const status = fault && isMaintenance(fault) ? "planned" : (fault?.Status ?? "passing");
  const address = hostPort(Service.Address || Node.Address, Service.Port);
  const key = JSON.stringify([Node.Node, Service.ID]);
  visit.opened ??= new Set();
  const ontoggle = ({ target }) => {
    visit.opened[target.open ? "add" : "delete"](key);
    visit.redraw();
  };
  const why = fault
    ? h("code", firstLine(reason(fault)) || `${fault.CheckID} has no output`)
    : report?.Included === false
      ? report.Reason
      : Service.Tags?.join(", ");
  const summary = h(
    "summary",
    h("span.name", Service.ID),
    mark(status, status === "planned" ? "maintenance" : status),
    h("span", other.children),
    h("span", address),
    h("span", report && (report.Included ? "in DNS" : "not in DNS")),
    since(time),
    h("span.why", why),
  );
  const details = () => [
    facts([
      ["Runs as", [Service.Service === other.children[0] ? "an instance of " : "an instance on ", other]],
      ["Ports", Service.Ports?.map((port) => `${port.Name} ${port.Port}${port.Default ? " (default)" : ""}`).join(", ")],
      ["Comes from", Service.Meta?.["external-source"]],
      ["Address", copyable(address)],
      ["DNS", report?.Reason],
      ["Tags", Service.Tags?.join(", ")],
      ["Metadata", Object.keys(Service.Meta ?? {}).length > 0 && metadata(Service.Meta)],
      ["Weights", `${Service.Weights.Passing} passing, ${Service.Weights.Warning} warning`],
      ["Indexes", `created at ${Service.CreateIndex}, changed at ${Service.ModifyIndex}`],
    ]),
    checkRows(Checks),
    actions(visit, agent, instance),
    h("details", h("summary", "As JSON"), h("pre", JSON.stringify(instance, null, 2))),
  ];
  return h(
    `li.is-${status}`,
    { key },
    h("details", { ontoggle }, summary, visit.opened.has(key) && h("div.details", details())),
  );
}

/** Offers maintenance and removal of an instance, or of the node if there is no `Service`. */
function actions(visit, agent, { Node, Service = undefined, Checks }) {
  const held = Checks.find((check) => isMaintenance(check) && check.ServiceID === (Service?.ID ?? ""));
  const name = Service?.ID ?? Node.Node;
  const isInCatalog = held?.Name === CATALOG_MAINTENANCE;
  const inCatalog = (!held || isInCatalog) && catalogMaintenance(visit, { Node, Service }, held);
  if (!Checks.some((check) => check.CheckID === "serfHealth")) {
    return h(
      "p",
      "No agent runs on this node. ",
      inCatalog,
      " ",
      writeButton(`Deregister ${name}`, () => remove(visit, { Node, Service, Checks })),
    );
  }
  const isDrained = held?.Name === "Service Drain";
  if (agent?.Config.NodeName !== Node.Node || visit.isForeign) {
    const there = `-http-addr=${hostPort(Node.Address, 8500)}`;
    const maintain = isDrained
      ? shell("herald", "services", "drain", there, "-undo", operand(name))
      : shell("herald", "maint", there, held ? "-disable" : "-enable", Service && `-service=${name}`);
    const isRemovable = Service && Service.ID !== "consul";
    return [
      h(
        "p.buttons",
        inCatalog,
        isRemovable && writeButton(`Remove ${name} for good`, () => removeGhost(visit, Node.Node, name)),
      ),
      h(
        "p",
        `A drain, and maintenance that the agent of ${Node.Node} keeps itself, need that agent. If it takes HTTP at this address, use `,
        h(
          "a",
          {
            href: `${location.protocol}//${hostPort(Node.Address, 8500)}/ui/${href("nodes", Node.Node)}`,
            rel: "noreferrer",
          },
          "its console",
        ),
        ", or:",
      ),
      h("p", copyable(maintain)),
      Service && h("p", copyable(shell("herald", "services", "deregister", there, `-id=${name}`))),
    ];
  }
  const path = Service ? `agent/service/${isDrained ? "drain" : "maintenance"}/${segment(name)}` : "agent/maintenance";
  const maintain = (enable, text) => put(withQuery(path, { enable: `${enable}`, reason: text }));
  const begin = async () => {
    const what = Service ? "This instance leaves" : "All instances on this node leave";
    const text = await ask(
      `Take ${name} out of service`,
      `${what} the answers until you end that. The agent of ${Node.Node} keeps it over a restart.`,
      { label: "Reason" },
    );
    if (text === null) return;
    await maintain(true, text);
    done(`${name} is out of service.`, () => maintain(false));
  };
  const drain = async () => {
    const text = "This instance leaves the answers until you end that, or until it is registered again.";
    if ((await ask(`Drain ${name}`, text)) === null) return;
    const set = (enable) => put(withQuery(`agent/service/drain/${segment(name)}`, { enable: `${enable}` }));
    await set(true);
    done(`${name} is drained.`, () => set(false));
  };
  const end = async () => {
    if (
      (await ask(
        `Put ${name} back into service`,
        `The agent of ${Node.Node} ends the maintenance. The checks decide again.`,
      )) === null
    )
      return;
    await maintain(false);
    done(`${name} is back in service.`, () => maintain(true, held.Notes));
  };
  const deregister = async () => {
    const text = `The agent of ${Node.Node} removes this instance and its checks. There is no undo. One from a configuration file comes back at the next reload.`;
    if ((await ask(`Deregister ${name}`, text)) === null) return;
    await put(`agent/service/deregister/${segment(name)}`);
    done(`${name} is deregistered.`);
  };
  return h(
    "p.buttons",
    isInCatalog
      ? inCatalog
      : held
        ? writeButton(`Put ${name} back into service`, end)
        : writeButton(`Take ${name} out of service`, begin),
    Service && !held && writeButton(`Drain ${name}`, drain),
    Service && writeButton(`Deregister ${name}`, deregister),
  );
}

/** The name of a maintenance check that herald's agents leave in the catalog, although it is not theirs. */
const CATALOG_MAINTENANCE = "Catalog Maintenance Mode";

/** Makes the button that starts maintenance in the catalog, or ends that of the check `held`. */
function catalogMaintenance(visit, { Node: { Node, Address }, Service }, held) {
  const [name, CheckID] = Service ? [Service.ID, `_service_maintenance:${Service.ID}`] : [Node, "_node_maintenance"];
  const check = { CheckID, Name: CATALOG_MAINTENANCE, ServiceID: Service?.ID, Status: "critical" };
  const begin = (Notes) =>
    put(visit.here("catalog/register"), { Node, Address, SkipNodeUpdate: true, Check: { ...check, Notes } });
  const end = () => put(visit.here("catalog/deregister"), { Node, CheckID });
  const verb = held ? `Put ${name} back into service` : `Take ${name} out of service`;
  return writeButton(verb, async () => {
    const what = Service ? "this instance" : "all instances on this node";
    const text = `The servers leave ${what} out of the answers until you end that here. An agent that runs Consul ends it within minutes.`;
    const reason = await (held ? ask(verb, "The checks decide again.") : ask(verb, text, { label: "Reason" }));
    if (reason === null) return;
    await (held ? end() : begin(reason));
    done(`${name} is ${held ? "back in" : "out of"} service.`, held ? () => begin(held.Notes) : end);
  });
}

/** Removes an instance of another agent, which may be gone. */
async function removeGhost(visit, node, id) {
  const text = `The servers remove this instance, and the agent of ${node} does not bring it back. It stays away until it is re-registered.`;
  if ((await ask(`Remove ${id} for good`, text)) === null) return;
  await put(visit.here(withQuery(`catalog/remove/${segment(id)}`, { node })));
  done(`${id} is removed.`);
}

/** Removes from the catalog an entry that no agent owns. */
async function remove(visit, { Node, Service, Checks }) {
  const name = Service?.ID ?? Node.Node;
  const what = Service
    ? "this instance and its checks"
    : `this node with all ${Node.Services.length} of its instances, without an undo`;
  const text = `The servers remove ${what}. It stays away unless the program that registered it does so again.`;
  if ((await ask(`Deregister ${name}`, text)) === null) return;
  await put(visit.here("catalog/deregister"), { Node: Node.Node, ServiceID: Service?.ID });
  const own = Checks.filter((check) => check.ServiceID);
  const undo = () =>
    put(visit.here("catalog/register"), {
      Node: Node.Node,
      Address: Node.Address,
      SkipNodeUpdate: true,
      Service,
      Checks: own,
    });
  done(`${name} is deregistered.`, Service && undo);
}

/** Returns the time of an instance's last health change. */
const lastChange = (changes, { Node, Service, Checks }) => {
  const fault = worst(Checks);
  const id = fault?.ServiceID ?? Service.ID;
  const kinds = fault ? ["status", "membership"] : ["status", "registration"];
  return changes?.find((it) => it.Node === Node.Node && (it.ServiceID ?? "") === id && kinds.includes(it.Kind))?.Time;
};
