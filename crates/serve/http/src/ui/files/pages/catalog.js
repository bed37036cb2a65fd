// The service and node pages, with their instances and checks.
//
// An agent reverts changes that others make to its node's entries. The exceptions are a removal for good
// and maintenance in the catalog, which is therefore all that the console offers for the nodes of other agents.

import { curl, dig, herald, identity, nameOf, operand, put, segment, settings, shell, withQuery } from "../api.js";
import { ask, done, writeButton } from "../controls.js";
import { h } from "../dom.js";
import { MAX_CHANGES, timeline } from "../timeline.js";
import {
  button,
  changeRow,
  choice,
  compareIds,
  contains,
  copyable,
  emptyState,
  facts,
  field,
  gist,
  grouped,
  href,
  isMaintenance,
  link,
  loginLink,
  longRows,
  mark,
  metadata,
  nodeRow,
  pairs,
  panel,
  remembered,
  rows,
  section,
  serviceRow,
  several,
  shown,
  sign,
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
  healthy: ({ Status }) => Status === "passing",
  maintenance: ({ Maintenance }) => Maintenance > 0,
};

/** Services arrive sorted by name, and the sort is stable. */
const ORDERS = {
  health: (a, b) => a.Up / a.All - b.Up / b.All || Number(a.Status === "passing") - Number(b.Status === "passing"),
  name: () => 0,
  size: (a, b) => b.All - a.All,
};

const selectServices = remembered((services, { show, sort, name, tag }) =>
  services
    .filter((it) => (!name || contains(name, it.Name)) && (!tag || contains(tag, ...(it.Tags ?? []))))
    .filter(Object.hasOwn(FILTERS, show) ? FILTERS[show] : FILTERS.all)
    .sort(Object.hasOwn(ORDERS, sort) ? ORDERS[sort] : ORDERS.health),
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
      shown(
        services,
        (all) =>
          longRows("services", selectServices(all, visit.query), serviceRow) ||
          emptyState("services", "No matching services", "Change the filters to see more."),
      ),
    ],
    command: herald("catalog services", "-tags"),
  });
}

const CHANGES_SHOWN = 10;
/** The grid shows the least healthy groups, and the least healthy instances of each. */
const MAX_GROUPS = 12;
const MAX_CELLS = 120;

/** Shows a service's instances, DNS answer and history. */
function oneService(visit) {
  const { name } = visit;
  const path = `health/service/${segment(name)}`;
  const type = () => visit.query.type || "SRV";
  const instances = visit.follow(path);
  const agent = visit.once("agent/self");
  const explanation = visit.along(() => withQuery("dns/explain", { name: nameOf(name, visit), type: type() }));
  const changes = visit.along(withQuery("internal/ui/history", { service: name, limit: MAX_CHANGES }));
  const drawTimeline = timeline(visit, instances, changes);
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
    value.Notes.map(
      (note) => /dns-(failover|ttl|locality|min-healthy)|^(locality:|skipped on)/.test(note) && h("p", note),
    ),
    h("p", copyable(dig(value.Name, type()))),
    answerRows(value),
    h(
      "p",
      ttlOf(value),
      " ",
      h("a", { href: href("dns", "", { name: value.Name, type: type() }) }, "Explain this answer"),
    ),
  ];
  const present = (all) => {
    if (all.length === 0) return notFound("services", "instance");
    const sorted = worstFirst(all);
    const fault = worst(sorted[0].Checks);
    return [
      fault &&
        h(
          `p.callout.${statusOf(sorted[0])}`,
          h("span.why", h("strong", sorted[0].Service.ID), ": ", h("code", explainFault(fault))),
        ),
      h("div.panels", drawTimeline(), grid(visit, sorted)),
      section(`Instances · ${grouped(all.length)}`, someRows(visit, "instances", sorted, row)),
    ];
  };
  const past = (all) => [
    rows("changes", all.slice(0, CHANGES_SHOWN).map(changeRow)),
    h("p", h("a", { href: href("history", "", { service: name }) }, "Full history")),
  ];
  return () => ({
    title: name,
    above: link("services", "", "Services"),
    below: instances.value?.length > 0 && [
      summary(instances.value, explanation.value),
      " · ",
      h("a", { href: href("map", "", { select: name }) }, "Show on the map"),
      dashboard(visit),
    ],
    body: [
      shown(instances, present),
      section(
        "DNS",
        h("div.filters", choice(visit, "type", "Type", ["SRV", "A", "AAAA", "TXT"])),
        shown(explanation, dns),
      ),
      callers.value && section("Callers", callerRows(visit, callers.value)),
      section("Changes", shown(changes, past)),
    ],
    command: curl(`${path}?pretty`),
  });
}

/** The servers respond alike for what does not exist, and for what the token may not read. */
function notFound(page, noun) {
  if (!identity.hasAcls) return emptyState(page, `No ${noun} has this name`, link(page, "", `See all ${page}`));
  return emptyState(
    page,
    `No ${noun} is visible`,
    "Either there is none, or you lack the permission to read it. ",
    loginLink(),
  );
}

function summary(instances, explanation) {
  const up = countUp(instances);
  const text = `${up} of ${several(instances.length, "instance")} up`;
  const isGuarded =
    explanation?.Instances?.Included > up && explanation.Notes.some((note) => note.includes("dns-min-healthy"));
  return isGuarded ? `${text}, but dns-min-healthy keeps ${explanation.Instances.Included} in DNS` : text;
}

function dashboard({ name, datacenter }) {
  const values = new Map([
    ["Service.Name", name],
    ["Datacenter", datacenter],
  ]);
  const address = settings.dashboard.replace(/\{\{\s*([\w.]+)\s*\}\}/g, (_, key) => segment(values.get(key) ?? ""));
  return address && [" · ", h("a", { href: address, rel: "noreferrer" }, "Dashboard")];
}

/** Returns the values by which an instance can be grouped. */
function labelsOf({ Node, Service }) {
  const zone = Service.Locality?.Zone || Node.Locality?.Zone || Service.Meta?.zone || Node.Meta?.zone;
  const labels = { ...Node.Meta, ...Service.Meta, zone, node: Node.Node };
  return new Map(Object.entries(labels).filter(([, value]) => value));
}

/** Draws a cell for each instance, in groups. `instances` has the worst first. */
function grid(visit, instances) {
  const labels = instances.map(labelsOf);
  const present = new Set(labels.flatMap((own) => [...own.keys()]));
  const keys = [...new Set(["zone", "node", ...[...present].sort()])].filter((key) => present.has(key));
  const groups = new Map();
  instances.forEach((instance, index) => {
    const value = labels[index].get(visit.query.group || keys[0]) ?? "not set";
    if (!groups.has(value)) groups.set(value, []);
    groups.get(value).push(instance);
  });

  const cell = (instance) => {
    const fault = worst(instance.Checks);
    const title = `${instance.Service.ID} on ${instance.Node.Node}: ${fault ? explainFault(fault) : "passing"}`;
    return h(`span.cell.${statusOf(instance)}`, { title }, sign(statusOf(instance)));
  };
  const group = ([value, members]) =>
    h(
      "li",
      { key: value },
      h("p", h("strong", value), h("small.dim", ` ${countUp(members)} of ${members.length} up`)),
      h(
        "div.cells",
        members.slice(0, MAX_CELLS).map(cell),
        members.length > MAX_CELLS && `+${grouped(members.length - MAX_CELLS)}`,
      ),
    );
  const count = Number(visit.query.groups) || MAX_GROUPS;
  const chosen = [...groups].slice(0, count).sort(([a], [b]) => (a < b ? -1 : 1));
  return panel(
    "Distribution",
    choice(visit, "group", "Group by", keys),
    h("ul.groups", chosen.map(group)),
    groups.size > count && button(`Show more of ${groups.size}`, () => visit.set({ groups: count * 4 })),
  );
}

export const nodesPage = (visit) => (visit.name ? oneNode(visit) : allNodes(visit));

/** The status of a member that has left. Its node is gone from the catalog. */
const LEFT = 3;

const selectNodes = remembered((nodes, { find, show }) =>
  nodes
    .filter((it) => show !== "unhealthy" || statusOfNode(it) !== "passing")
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
    return longRows("nodes", gone, draw) || emptyState("nodes", "No matching member has left");
  };
  return () => ({
    title: "Nodes",
    below: nodes.value && several(nodes.value.length, "node"),
    body: [
      h(
        "div.filters",
        field(visit, "find", "Name, address or metadata"),
        choice(visit, "show", "Show", ["all", "unhealthy", "left"]),
      ),
      showsLeft()
        ? shown(members, left)
        : shown(
            nodes,
            (all) =>
              longRows("nodes", selectNodes(all, visit.query), row) ||
              emptyState("nodes", "No matching nodes", "Change the filters to see more."),
          ),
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
        ["ID", Node.ID],
      ]),
      actions(visit, agent.value, { Node, Checks: own }),
      section("Node checks", checkRows(own) || h("p", "None.")),
      section(
        `Instances · ${countUp(instances)} of ${instances.length} up`,
        someRows(visit, "instances.on-node", worstFirst(instances), row),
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
      shown(node, (value) => (value ? present(value) : notFound("nodes", "node"))),
      section(
        "Changes",
        shown(changes, (all) => [
          rows("changes", all.slice(0, CHANGES_SHOWN).map(changeRow)),
          h("p", h("a", { href: href("history", "", { node: name }) }, "Full history")),
        ]),
      ),
    ],
    command: curl(`${path}?pretty`),
  });
}

const STATUSES = ["critical", "warning", "planned", "passing"];

const reason = (check) => (isMaintenance(check) ? `in maintenance: ${check.Notes}` : check.Output);
const explainFault = (check) => gist(reason(check)) || `${check.CheckID} has no output`;
const rank = (check) => STATUSES.indexOf(check?.Status ?? "passing");
const hostPort = (host, port) => `${host.includes(":") ? `[${host}]` : host}:${port}`;

/** Finds the worst non-passing check. On a tie, prefers a node check. */
const worst = (checks) =>
  checks
    .filter((check) => check.Status !== "passing")
    .sort((a, b) => rank(a) - rank(b) || a.ServiceID.length - b.ServiceID.length)[0];

function statusOf({ Checks }) {
  const fault = worst(Checks);
  return fault && isMaintenance(fault) ? "planned" : (fault?.Status ?? "passing");
}

/** Sorts instances, each `{Node, Service, Checks}`, worst first. */
const worstFirst = (instances) =>
  [...instances].sort(
    (a, b) => rank(worst(a.Checks)) - rank(worst(b.Checks)) || compareIds(a.Service.ID, b.Service.ID),
  );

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
  const status = statusOf(instance);
  const address = hostPort(Service.Address || Node.Address, Service.Port);
  const key = JSON.stringify([Node.Node, Service.ID]);
  visit.opened ??= new Set();
  const ontoggle = ({ target }) => {
    visit.opened[target.open ? "add" : "delete"](key);
    visit.redraw();
  };
  const why = fault
    ? h("code", explainFault(fault))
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
      [Service.Service === other.children[0] ? "Service" : "Node", other],
      [
        "Ports",
        Service.Ports?.map((port) => `${port.Name} ${port.Port}${port.Default ? " (default)" : ""}`).join(", "),
      ],
      ["Source", Service.Meta?.["external-source"]],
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
    // The commands name no address, because a secure agent takes HTTP only on loopback.
    const maintain = isDrained
      ? shell("herald", "services", "drain", "-undo", operand(name))
      : shell("herald", "maint", held ? "-disable" : "-enable", Service && `-service=${name}`);
    const isRemovable = Service && Service.ID !== "consul";
    return [
      h(
        "p.buttons",
        inCatalog,
        isRemovable && writeButton(`Remove ${name} for good`, () => removeGhost(visit, Node.Node, name)),
      ),
      h("p", `To make a change at the agent itself, run on ${Node.Node}:`),
      h("p", copyable(maintain)),
      Service && h("p", copyable(shell("herald", "services", "deregister", `-id=${name}`))),
    ];
  }
  const path = Service ? `agent/service/${isDrained ? "drain" : "maintenance"}/${segment(name)}` : "agent/maintenance";
  const maintain = (enable, text) => put(withQuery(path, { enable: `${enable}`, reason: text }));
  const begin = async () => {
    const what = Service ? "This instance leaves" : "All instances on this node leave";
    const text = await ask(
      `Take ${name} out of service`,
      `${what} DNS answers until you end the maintenance, even if the agent of ${Node.Node} restarts.`,
      { label: "Reason" },
    );
    if (text === null) return;
    await maintain(true, text);
    done(`${name} is out of service.`, () => maintain(false));
  };
  const drain = async () => {
    const text = "This instance leaves DNS answers until you undo the drain, or until it is registered again.";
    if ((await ask(`Drain ${name}`, text)) === null) return;
    const set = (enable) => put(withQuery(`agent/service/drain/${segment(name)}`, { enable: `${enable}` }));
    await set(true);
    done(`${name} is drained.`, () => set(false));
  };
  const end = async () => {
    if (
      (await ask(
        `Put ${name} back into service`,
        `The agent of ${Node.Node} ends the maintenance. Health checks determine its status again.`,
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
    const text = `The servers leave ${what} out of DNS answers until you end the maintenance here. An agent that runs Consul ends it within minutes.`;
    const reason = await (held
      ? ask(verb, "Health checks determine its status again.")
      : ask(verb, text, { label: "Reason" }));
    if (reason === null) return;
    await (held ? end() : begin(reason));
    done(`${name} is ${held ? "back in" : "out of"} service.`, held ? () => begin(held.Notes) : end);
  });
}

/** Removes an instance of another agent, which may be gone. */
async function removeGhost(visit, node, id) {
  const text = `The servers remove this instance, and the agent of ${node} does not bring it back. It stays removed until it is re-registered.`;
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
  const text = `The servers remove ${what}. It stays removed unless the program that registered it does so again.`;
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
