// Draws the health of a service's instances over time.
//
// The servers keep changes, not samples. So each row starts from the instance's present checks, and undoes the
// changes one by one. Times are Unix milliseconds.

import { withQuery } from "./api.js";
import { MINUTE, percent, timeAxis } from "./charts.js";
import { h } from "./dom.js";
import {
  button,
  choice,
  compareIds,
  isMaintenance,
  legend,
  panel,
  remembered,
  several,
  shown,
  timeOfDay,
} from "./widgets.js";

/** How many changes of a service are read. */
export const MAX_CHANGES = 1000;
const FIRST_ROWS = 12;
const RANGE_MINUTES = new Map([
  ["hour", 60],
  ["day", 1440],
  ["10 minutes", 10],
]);
/** The states of checks and members that are not healthy, worst first, and how each is shown. */
const STATUS_OF = {
  failed: "critical",
  maintenance: "planned",
  critical: "critical",
  warning: "warning",
  unreachable: "warning",
};

/** Identifies the check that a change is about. Reachability counts as a check. */
function checkOf({ Kind, CheckID, To }) {
  if (Kind === "status") return CheckID;
  return To.endsWith("reachable") ? "reachability" : "serfHealth";
}

/** Follows one instance back in time. */
class Row {
  /** Periods with one state, newest first. */
  spans = [];
  /** The changes of its registration. */
  updates = [];
  #end = Infinity;

  /** `checks` is `undefined` for an instance that is gone. */
  constructor(node, id, checks) {
    this.node = node;
    this.id = id;
    this.isRegistered = checks !== undefined;
    this.ownChecks = new Set(checks?.filter((check) => check.ServiceID).map((check) => check.CheckID));
    this.states = new Map(checks?.map((check) => [check.CheckID, isMaintenance(check) ? "maintenance" : check.Status]));
  }

  /** Records that the instance has been in its state since `start`. */
  extendTo(start, reason = "") {
    const states = [...this.states.values()];
    const state = Object.keys(STATUS_OF).find((candidate) => states.includes(candidate)) ?? "passing";
    // The clocks of two leaders may differ.
    if (start >= this.#end) return;
    const later = this.spans.at(-1);
    if (this.isRegistered && later?.state === state && later.start === this.#end) later.start = start;
    else if (this.isRegistered) this.spans.push({ start, end: this.#end, state, reason });
    this.#end = start;
  }

  undo(change) {
    const { Kind, From, To } = change;
    const time = Date.parse(change.Time);
    if (Kind === "status" || Kind === "membership") {
      if (change.ServiceID) this.ownChecks.add(change.CheckID);
      // The checks of an instance that is gone are known only from its changes.
      this.states.set(checkOf(change), To);
      this.extendTo(time, change.Summary ?? change.Output);
      this.states.set(checkOf(change), From);
    } else if (Kind === "deregistration" || (To && !From)) {
      this.extendTo(time);
      this.isRegistered = Kind === "deregistration";
      // An earlier instance with this ID had checks of its own.
      for (const id of this.ownChecks) this.states.delete(id);
    } else {
      this.updates.push({ time, text: To ? `${From} → ${To}` : "updated" });
    }
  }
}

/** Returns the rows, and the time from which they are known. `isComplete` says that `changes` lacks none. */
export function reconstruct(instances, changes, isComplete) {
  const byNode = new Map();
  const rowOf = (node, id, checks) => {
    if (!byNode.has(node)) byNode.set(node, new Map());
    const onNode = byNode.get(node);
    if (!onNode.has(id)) onNode.set(id, new Row(node, id, checks));
    return onNode.get(id);
  };
  for (const { Node, Service, Checks } of instances) rowOf(Node.Node, Service.ID, Checks);

  let knownFrom = isComplete ? 0 : Date.parse(changes.at(-1)?.Time) || Date.now();
  for (const change of changes) {
    // A restore changes instances without a record of each.
    if (change.Kind === "restore") {
      knownFrom = Date.parse(change.Time);
      break;
    }
    if (change.ServiceID) rowOf(change.Node, change.ServiceID).undo(change);
    else byNode.get(change.Node)?.forEach((row) => row.undo(change));
  }
  const rows = [...byNode.values()].flatMap((onNode) => [...onNode.values()]);
  for (const row of rows) row.extendTo(knownFrom);
  return { rows, knownFrom };
}

const reconstructOnce = remembered(reconstruct);

function drawRow({ node, id, spans, updates, isRegistered }, { from, to, knownFrom }) {
  const fraction = (time) => Math.min(1, Math.max(0, (time - from) / (to - from)));
  const place = (start, end) => ({
    right: percent(1 - fraction(end)),
    width: percent(fraction(end) - fraction(start)),
  });
  const drawSpan = ({ start, end, state, reason }) => {
    const period = `${timeOfDay(Math.max(start, from))} to ${end > to ? "now" : timeOfDay(end)}`;
    return h(`span.${STATUS_OF[state] ?? "passing"}`, {
      style: place(start, end),
      title: `${period}: ${state}\n${reason}`,
    });
  };
  const drawUpdate = ({ time, text }) =>
    time > from && h("span.update", { style: place(time, time), title: `${timeOfDay(time)}: ${text}` });
  const failures = several(spans.filter(({ state }) => state !== "passing").length, "unhealthy period");
  return h(
    "li",
    { key: JSON.stringify([node, id]) },
    h("span", { title: `${id} on ${node}` }, id, h("small.dim", node)),
    h(
      "div.track",
      { role: "img", "aria-label": failures },
      isRegistered && knownFrom > from && h("span.unknown", { style: place(from, knownFrom), title: "No data" }),
      spans.map(drawSpan),
      updates.map(drawUpdate),
    ),
  );
}

/** Returns the function that draws the timeline from these two reads. */
export function timeline(visit, instances, changes) {
  const openedAt = Date.now();
  // The first range is the default. For a new service, an hour would be almost empty.
  const isNew = () => Date.parse(changes.value?.at(-1)?.Time) > openedAt - 10 * MINUTE;
  const ranges = () => (isNew() ? ["10 minutes", "hour", "day"] : [...RANGE_MINUTES.keys()]);
  const minutes = () => RANGE_MINUTES.get(visit.query.range || ranges()[0]) ?? 60;
  // If the servers still have any change from before the range, they have evicted none within it.
  const older = visit.every(60, () =>
    withQuery("internal/ui/history", { until: openedAt - minutes() * MINUTE, limit: 1 }),
  );

  const draw = (history) => {
    const isComplete = history.length < MAX_CHANGES && older.value?.length > 0;
    const { rows, knownFrom } = reconstructOnce(instances.value, history, isComplete);
    const to = Date.now();
    const from = to - minutes() * MINUTE;
    const inRange = rows
      .map((row) => ({ ...row, spans: row.spans.filter(({ end }) => end > from) }))
      .filter(({ spans }) => spans.length > 0);
    // If not all rows are shown, those with failures are.
    const failures = ({ spans }) => spans.filter(({ state }) => state !== "passing").length;
    const count = Number(visit.query.tracks) || FIRST_ROWS;
    const chosen = inRange.sort((a, b) => failures(b) - failures(a)).slice(0, count);
    chosen.sort((a, b) => compareIds(a.id, b.id) || compareIds(a.node, b.node));
    return [
      h(
        "div.timeline",
        h(
          "ul",
          chosen.map((row) => drawRow(row, { from, to, knownFrom })),
        ),
        timeAxis(minutes()),
      ),
      legend({
        passing: "passing",
        warning: "warning",
        critical: "critical",
        planned: "maintenance",
        update: "updated",
        faded: "not registered",
        unknown: "no data",
      }),
      inRange.length > count && button(`Show more of ${inRange.length}`, () => visit.set({ tracks: count * 4 })),
    ];
  };
  return () => panel("Health over time", choice(visit, "range", "Last", ranges()), shown(changes, draw));
}
