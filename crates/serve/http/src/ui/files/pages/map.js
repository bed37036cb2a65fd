// The map of who calls whom, from the DNS lookups that the agents have counted.

import { dig, herald, nameOf, operand } from "../api.js";
import { percent } from "../charts.js";
import { h } from "../dom.js";
import { CALLEES, CALLERS, Graph, layout, neighbourhood, reachable } from "../graph.js";
import {
  age,
  button,
  contains,
  copyable,
  emptyState,
  grouped,
  legend,
  link,
  remembered,
  section,
  serviceMark,
  several,
  shown,
  sign,
  someRows,
  statusOfService,
} from "../widgets.js";

const REFRESH_SECONDS = 15;
/** The least width of a column in pixels, and the share of it that a vertex takes. */
const COLUMN_WIDTH = 180;
const VERTEX_SHARE = 0.66;
const MAX_STROKE_WIDTH = 6;
const MAX_SUGGESTIONS = 20;

const graphOf = remembered((response) => new Graph(response.Edges ?? []));
const byName = remembered((services) => new Map(services?.map((service) => [service.Name, service])));
const pictureOf = remembered((graph, centre) => layout(graph.isSmall ? graph.edges : neighbourhood(centre)));
const dependentsOf = remembered((vertex) => reachable(vertex, CALLERS));

export function mapPage(visit) {
  const services = visit.follow("internal/ui/overview/services");
  const callers = visit.every(REFRESH_SECONDS, "dns/callers?graph");
  const healthOf = ({ kind, name }) => (kind === "service" ? byName(services.value ?? null).get(name) : undefined);

  const scrollOnChange = remembered(() => queueMicrotask(scrollToSelection));

  const present = (response) => {
    const graph = graphOf(response);
    if (graph.edges.length === 0) return noEdges(response);
    const { select = "", kind } = visit.query;
    const requested = graph.find(kind || "service", select);
    const selected = requested ?? (graph.isSmall ? undefined : mostNotable(graph, healthOf));
    const view = { visit, healthOf, selected, dependents: selected && dependentsOf(selected) };
    const picture = pictureOf(graph, selected);
    scrollOnChange(selected?.key, services.value !== undefined);
    return [
      selector(visit, graph),
      select && !requested && h("p.dim", { key: "none" }, `No lookups of ${select}, or by it, have been counted.`),
      h(
        "div.card",
        { key: "map" },
        selected && impact(view),
        drawMap(picture, view),
        legend({ passing: "healthy", warning: "degraded", critical: "down", planned: "maintenance" }),
        h(
          "p.note",
          !graph.isSmall &&
            `This shows ${picture.slots.length} of ${grouped(graph.vertices.length)}: the busiest neighbours of ${selected.name}. `,
          "Thicker lines are more lookups. A caller is known only by its node or address, so a line is dashed if another service there may be the caller. ",
          `Counted by ${several(response.Agents, "agent")}.`,
          (response.Incomplete || response.Omitted > 0) && " Some callers are missing, because there were too many.",
        ),
      ),
      selected && relations(view),
    ];
  };
  return () => ({
    title: "Service map",
    below: "Who looks up whom in DNS. Select a service to see what depends on it.",
    body: shown(callers, present),
    command: herald("dns callers", !visit.query.kind && visit.query.select && operand(visit.query.select)),
  });
}

function noEdges({ Agents }) {
  if (!Agents)
    return emptyState(
      "map",
      "No agent counts its callers",
      "Set ",
      h("code", "dns_config.callers.enabled"),
      ", and reload.",
    );
  return emptyState(
    "map",
    "No lookups yet",
    "The map fills as programs look up services. Try ",
    copyable(dig(nameOf("consul"), "A")),
  );
}

/** Returns the service with the most callers, preferring one that is down. */
function mostNotable(graph, healthOf) {
  const isDown = (vertex) => Number(healthOf(vertex)?.Status === "critical");
  return graph.vertices.sort((a, b) => isDown(b) - isDown(a) || b.callers.length - a.callers.length)[0];
}

function selector(visit, graph) {
  const { select } = visit.query;
  const matches = graph.vertices.filter(({ kind, name }) => kind === "service" && contains(select, name));
  const oninput = ({ target }) => visit.set({ select: target.value, kind: "" });
  return h(
    "div.filters",
    h("label", "Service", h("input", { value: select, list: "services", autocomplete: "off", oninput })),
    h(
      "datalist",
      { id: "services" },
      matches.slice(0, MAX_SUGGESTIONS).map(({ name }) => h("option", name)),
    ),
    select && button("Clear", () => visit.set({ select: "", kind: "" })),
  );
}

/** Describes a vertex that has no health. */
const describeKind = ({ kind }) => (kind === "service" ? "not registered" : kind);

/** A narrow screen shows only a part of the map, which should be the part that matters. */
function scrollToSelection() {
  const vertex = document.querySelector(".vertex[aria-pressed=true]") ?? document.querySelector(".vertex.critical");
  if (!(vertex instanceof HTMLElement)) return;
  const frame = vertex.closest(".scrolls");
  frame.scrollLeft = vertex.offsetLeft - (frame.clientWidth - vertex.offsetWidth) / 2;
}

const linkTo = ({ kind, name }) => (kind === "address" ? name : link(`${kind}s`, name));

function impact({ selected, dependents, healthOf }) {
  const health = healthOf(selected);
  const { size } = dependents;
  return h(
    "p.impact",
    { key: "impact" },
    h("strong", linkTo(selected)),
    health && serviceMark(health),
    size > 0 &&
      h(
        "span",
        `${several(size, "caller")} ${size === 1 ? "depends" : "depend"} on it, ${grouped(selected.callers.length)} directly.`,
      ),
    health?.Output && h("code.dim", health.Output),
  );
}

function drawMap({ slots, routes, columnCount, height }, view) {
  const { visit, selected, dependents, healthOf } = view;
  const isUpstream = (edge) => edge.to === selected || dependents?.has(edge.to);
  const isDown = (vertex) => healthOf(vertex)?.Status === "critical";
  const toneOf = (edge) => {
    if (selected && !isUpstream(edge) && edge.from !== selected) return "faded";
    if (isDown(edge.to) || (isUpstream(edge) && isDown(selected))) return "critical";
    return selected ? "accent" : "neutral";
  };
  // The picture stretches with the page, so x is in columns. The last column has no gap after it.
  const width = columnCount - 1 + VERTEX_SHARE;
  const busiest = Math.max(...routes.map(({ edge }) => edge.Queries));

  const drawRoute = ({ edge, path }) =>
    h(
      `path.${toneOf(edge)}`,
      {
        d: curve(path),
        "stroke-width": Math.max(1.25, MAX_STROKE_WIDTH * (edge.Queries / busiest) ** 0.75).toFixed(1),
        "stroke-dasharray": edge.Ambiguous && "6 5",
      },
      h("title", `${edge.From} → ${edge.To}: ${several(edge.Queries, "lookup")}, the last ${age(edge.LastSeen)} ago`),
    );
  const drawVertex = ({ vertex, column, y }) => {
    const health = healthOf(vertex);
    const status = health ? statusOfService(health) : "neutral";
    const touching = routes.filter(({ edge }) => edge.from === vertex || edge.to === vertex);
    const isFaded = touching.every(({ edge }) => toneOf(edge) === "faded");
    const arrows = touching
      .filter(({ edge }) => edge.to === vertex)
      .map(({ edge, isReversed }) => h(`i.${isReversed ? "from-right" : "from-left"}.${toneOf(edge)}`));
    const query =
      vertex === selected
        ? { select: "", kind: "" }
        : { select: vertex.name, kind: vertex.kind !== "service" && vertex.kind };
    return h(
      `button.vertex.${status}${isFaded ? ".is-faded" : ""}`,
      {
        key: vertex.key,
        title: vertex.name,
        "aria-pressed": `${vertex === selected}`,
        style: { left: percent(column / width), width: percent(VERTEX_SHARE / width), top: `${height / 2 + y}px` },
        onclick: () => visit.set(query),
      },
      h("strong", vertex.name),
      h("span", health ? [sign(status), `${health.Up} of ${health.All} up`] : describeKind(vertex)),
      arrows,
    );
  };
  const size = {
    height: `${height}px`,
    minWidth: `${width * COLUMN_WIDTH}px`,
    maxWidth: `${1.6 * width * COLUMN_WIDTH}px`,
  };
  const fadedFirst = [...routes].sort(
    (a, b) => Number(toneOf(b.edge) === "faded") - Number(toneOf(a.edge) === "faded"),
  );
  const viewBox = `0 ${-height / 2} ${width * COLUMN_WIDTH} ${height}`;
  return h(
    "div.scrolls",
    h(
      "div.map",
      { style: size },
      h("svg", { viewBox, preserveAspectRatio: "none", "aria-hidden": "true" }, fadedFirst.map(drawRoute)),
      slots.map(drawVertex),
    ),
  );
}

/** Returns the SVG path through these slots. */
function curve([first, ...rest]) {
  const x = (columns) => (columns * COLUMN_WIDTH).toFixed(1);
  let path = `M${x(first.column + VERTEX_SHARE)} ${first.y}`;
  let previous = first;
  for (const slot of rest) {
    const middle = x(slot.column - (1 - VERTEX_SHARE) / 2 - 0.03);
    // The last stretch is straight, for the arrow.
    path += `C${middle} ${previous.y} ${middle} ${slot.y} ${x(slot.column - 0.03)} ${slot.y}`;
    if (!slot.vertex) path += `H${x(slot.column + VERTEX_SHARE)}`;
    previous = slot;
  }
  return path;
}

/** Lists everything that depends on the selection, and what it calls. The picture may show only a part. */
function relations({ visit, selected, dependents, healthOf }) {
  const list = (title, edges, direction) => {
    const row = (edge) => {
      const vertex = edge[direction.next];
      const isDirect = edge.from === selected || edge.to === selected;
      return h(
        "li",
        { key: vertex.key },
        h("span.name", linkTo(vertex)),
        healthOf(vertex) ? serviceMark(healthOf(vertex)) : h("span", describeKind(vertex)),
        h("span", isDirect ? "directly" : `through ${edge.To}`, edge.Ambiguous && " (shared address)"),
        h("span", several(edge.Queries, "lookup")),
        h("span.dim", `${age(edge.LastSeen)} ago`),
      );
    };
    return edges.length > 0 && section(`${title} · ${grouped(edges.length)}`, someRows(visit, "relations", edges, row));
  };
  return [list("Dependents", [...dependents.values()], CALLERS), list("Dependencies", selected.callees, CALLEES)];
}
