// The graph of who calls whom: searches in it, and a layout in columns with the callers on the left.
//
// A vertex is `{kind, name, callers, callees}`, where the last two are its edges, the busiest first.
// An edge is one of `/v1/dns/callers?graph`, with the vertices `from` and `to`.

/** A graph is readable as a whole up to this size. */
const MAX_VERTICES = 30;
const MAX_EDGES = 50;
/** The size of a neighbourhood: steps in each direction, vertices at each step, and edges of each vertex. */
const MAX_STEPS = 2;
const MAX_NEIGHBOURS = 8;
const MAX_LINKS = 2;
/** The pixels that a column needs for a vertex, and for an edge that passes through it. */
const VERTEX_HEIGHT = 72;
const WAYPOINT_HEIGHT = 24;
const ORDERING_PASSES = 4;

/** Directions of a search: the edges to follow, and the end of each at which to go on. */
export const CALLERS = { edges: "callers", next: "from" };
export const CALLEES = { edges: "callees", next: "to" };

export class Graph {
  #vertices = new Map();
  edges = [];

  constructor(rows) {
    for (const row of rows) {
      if (row.Kind === "service" && row.From === row.To) continue;
      const edge = { ...row, from: this.#add(row.Kind, row.From), to: this.#add("service", row.To) };
      edge.from.callees.push(edge);
      edge.to.callers.push(edge);
      this.edges.push(edge);
    }
  }

  get vertices() {
    return [...this.#vertices.values()];
  }

  get isSmall() {
    return this.#vertices.size <= MAX_VERTICES && this.edges.length <= MAX_EDGES;
  }

  find(kind, name) {
    return this.#vertices.get(`${kind} ${name}`);
  }

  #add(kind, name) {
    const key = `${kind} ${name}`;
    if (!this.#vertices.has(key)) this.#vertices.set(key, { key, kind, name, callers: [], callees: [] });
    return this.#vertices.get(key);
  }
}

/** Maps each vertex that can be reached from `start`, the nearest first, to the edge that leads to it. */
export function reachable(start, direction) {
  const found = new Map([[start, undefined]]);
  // The loop also visits what it adds.
  for (const vertex of found.keys()) {
    for (const edge of vertex[direction.edges]) {
      if (!found.has(edge[direction.next])) found.set(edge[direction.next], edge);
    }
  }
  found.delete(start);
  return found;
}

/** Returns the busiest edges around `centre`, as many as stay readable. */
export function neighbourhood(centre) {
  const chosen = [];
  const seen = new Set([centre]);
  const searches = [CALLERS, CALLEES].map((direction) => ({ direction, frontier: [centre] }));
  for (let step = 0; step < MAX_STEPS; step++) {
    for (const search of searches) {
      const links = new Map();
      const candidates = search.frontier.flatMap((vertex) => vertex[search.direction.edges]);
      for (const edge of candidates.sort((a, b) => b.Queries - a.Queries)) {
        const vertex = edge[search.direction.next];
        const hasSpace = links.has(vertex) ? links.get(vertex) < MAX_LINKS : links.size < MAX_NEIGHBOURS;
        if (seen.has(vertex) || !hasSpace) continue;
        links.set(vertex, (links.get(vertex) ?? 0) + 1);
        chosen.push(edge);
      }
      search.frontier = [...links.keys()];
      for (const vertex of search.frontier) seen.add(vertex);
    }
  }
  return chosen;
}

/** Maps each vertex to a column, so that only an edge that closes a cycle points to the left. */
function assignColumns(edges) {
  const callersOf = (vertex) => edges.filter(({ to }) => to === vertex).map(({ from }) => from);
  const columns = new Map();
  const assign = (vertex) => {
    if (columns.has(vertex)) return columns.get(vertex);
    // A cycle ends at this mark.
    columns.set(vertex, -1);
    columns.set(vertex, Math.max(-1, ...callersOf(vertex).map(assign)) + 1);
    return columns.get(vertex);
  };
  for (const { to } of edges) assign(to);

  // A vertex without callers stands next to what it calls.
  for (const vertex of columns.keys()) {
    if (callersOf(vertex).length > 0) continue;
    const calleeColumns = edges.filter(({ from }) => from === vertex).map(({ to }) => columns.get(to));
    columns.set(vertex, Math.min(...calleeColumns) - 1);
  }
  return columns;
}

/** Sets `y` for the slots of a column, which is centred on 0. Returns its height. */
function stack(column) {
  const heightOf = (slot) => (slot.vertex ? VERTEX_HEIGHT : WAYPOINT_HEIGHT);
  const height = column.reduce((sum, slot) => sum + heightOf(slot), 0);
  let top = -height / 2;
  for (const slot of column) {
    slot.y = top + heightOf(slot) / 2;
    top += heightOf(slot);
  }
  return height;
}

/**
 * Lays out `edges` in layers (Sugiyama et al., 1981). Returns a slot `{vertex, column, y}` for each vertex, and
 * for each edge the slots on its path from left to right. `y` is in pixels from the middle.
 */
export function layout(unsorted) {
  // The picture must not move when only the counts change.
  const edges = [...unsorted].sort((a, b) => (a.from.key + a.to.key < b.from.key + b.to.key ? -1 : 1));
  const columns = [];
  const addSlot = (column, vertex = undefined) => {
    const slot = { vertex, column, y: 0, left: [], right: [] };
    (columns[column] ??= []).push(slot);
    return slot;
  };
  const slots = new Map([...assignColumns(edges)].map(([vertex, column]) => [vertex, addSlot(column, vertex)]));

  const routes = edges.map((edge) => {
    const [first, last] = [slots.get(edge.from), slots.get(edge.to)].sort((a, b) => a.column - b.column);
    const path = [first];
    // A long edge has a slot in each column, so that it never passes behind a vertex.
    for (let column = first.column + 1; column <= last.column; column++) {
      const slot = column === last.column ? last : addSlot(column);
      slot.left.push(path.at(-1));
      path.at(-1).right.push(slot);
      path.push(slot);
    }
    return { edge, path, isReversed: first.vertex === edge.to };
  });

  // Moving each slot towards its neighbours removes most crossings.
  const height = Math.max(...columns.map(stack).filter(Boolean));
  const reorder = (column, side) => {
    const mean = (slot) =>
      slot[side].length ? slot[side].reduce((sum, { y }) => sum + y, 0) / slot[side].length : slot.y;
    stack(column.sort((a, b) => mean(a) - mean(b)));
  };
  for (let pass = 0; pass < ORDERING_PASSES; pass++) {
    columns
      .slice()
      .reverse()
      .forEach((column) => reorder(column, "right"));
    columns.forEach((column) => reorder(column, "left"));
  }
  return { slots: columns.flat().filter((slot) => slot.vertex), routes, columnCount: columns.length, height };
}
