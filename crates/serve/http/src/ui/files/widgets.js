// Shared widgets: links, statuses, times, lists and notices.

import { segment, settings, token, withQuery } from "./api.js";
import { h, render } from "./dom.js";
import { icon } from "./icons.js";

const SIGNS = { passing: "✓", warning: "!", critical: "✕", planned: "◆", neutral: "–" };
/** Rows drawn above and below the viewport, so that scrolling shows no gap. */
const SPARE_ROWS = 20;
/** The accessor ID of requests without a token. */
const ANONYMOUS = "00000000-0000-0000-0000-000000000002";

/** Parses the URL: `#/DATACENTER/PAGE/NAME?QUERY`. */
export function route() {
  const [path, ...query] = location.hash.replace(/^#\/?/, "").split("?");
  const [datacenter, page = "", ...name] = (path === "login" ? "/login" : path).split("/").map(decode);
  const parameters = Object.fromEntries(new URLSearchParams(query.join("?")));
  return { datacenter: datacenter || settings.datacenter, page, name: name.join("/"), query: parameters };
}

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** Returns the URL of a page in the current datacenter. */
export function href(page, name = "", query = {}) {
  const path = [segment(route().datacenter), page, name.split("/").map(segment).join("/")];
  return withQuery(`#/${path.filter(Boolean).join("/")}`, query);
}

export const link = (page, name, text = name) => h("a", { href: href(page, name) }, text);

/** Links to the login page, which then returns to the current one. */
export const loginLink = (text = token.get() ? "Use another token" : "Log in") =>
  h("a", { href: href("login", "", { next: route().page !== "login" && location.hash }) }, text);

/** Shows why a request was refused, and offers the login. */
export const refusal = (message) =>
  h("p.refusal", icon("tokens"), h("span", message.replace(/\.?$/, ". "), loginLink()));

const twoDigits = (number) => `${number}`.padStart(2, "0");

/** Formats an integer with thousands separators. */
export const grouped = (count) => `${count}`.replace(/\B(?=(\d{3})+$)/g, ",");

/** Formats a count: `1 node`, `2 nodes`. */
export const several = (count, noun) => `${grouped(count)} ${noun}${count === 1 ? "" : "s"}`;

/** Puts a separator between the non-empty items. */
export const joined = (items, separator = ", ") =>
  items.filter(Boolean).map((item, place) => [place > 0 && separator, item]);

/** Shows a status without relying on colour. */
export const sign = (status) => h("span.sign", { "aria-hidden": "true" }, SIGNS[status]);

/** Shows a status as a chip. */
export const mark = (status, word = status) => h(`span.status.${status}`, sign(status), word);

/** Shows counts as the parts of a bar. Each key is a status. */
export const meter = (counts) =>
  h(
    "span.meter",
    { "aria-hidden": "true" },
    Object.entries(counts).map(([status, count]) => count > 0 && h(`i.${status}`, { style: { flexGrow: count } })),
  );

/** Explains colours. Each key is a class, and each value its meaning. */
export const legend = (meanings) =>
  h(
    "p.legend",
    { "aria-hidden": "true" },
    Object.entries(meanings).map(([tone, meaning]) => h("span", h(`i.${tone}`), meaning)),
  );

/** Stands in for content that does not exist, and says how it comes about. */
export const emptyState = (iconName, title, ...advice) =>
  h("div.empty", icon(iconName), h("strong", title), " ", h("p", advice));

export const isMaintenance = ({ CheckID }) => /^_(node_maintenance$|service_(maintenance|drain):)/.test(CheckID);

/** Returns the time since `time`, in its largest unit. */
export function age(time) {
  const seconds = Math.max(0, Math.floor((Date.now() - new Date(time).getTime()) / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} days`;
}

// `Intl` takes about 50 ms to load, so the first render avoids it.
const timeElement = (time, text) =>
  h("time", { datetime: time, onpointerenter: ({ target }) => (target.title = new Date(time).toLocaleString()) }, text);

/** Shows the age of a state, and the exact time on hover. */
export const since = (time) => (time ? timeElement(time, `for ${age(time)}`) : h("span"));

/** Formats a local time as `HH:MM:SS`. */
export function timeOfDay(time) {
  const date = new Date(time);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map(twoDigits).join(":");
}

/** Shows a local time, with its date unless that is today. */
export function clock(time) {
  const date = new Date(time);
  const dayOf = (it) => [it.getFullYear(), it.getMonth() + 1, it.getDate()].map(twoDigits).join("-");
  const day = dayOf(date) === dayOf(new Date()) ? "" : `${dayOf(date)} `;
  return timeElement(time, day + timeOfDay(time));
}

/** Returns the line that best explains a check's output, as the servers do for their summaries. */
export function gist(output = "") {
  const [, status, body] = output.match(/^HTTP \w+ \S+: (.*?) Output:\s+(\S[^]*)/) ?? [];
  return body ? `HTTP ${status}: ${body.replace(/\s+/g, " ")}` : output.trim().split("\n")[0];
}

/** Shows the result of an action briefly. `more` may be a button. */
export function notify(text, more) {
  const notice = document.getElementById("notice");
  clearTimeout(Number(notice.dataset.timer));
  render(notice, h("p", { key: Date.now() }, text, " ", more));
  notice.dataset.timer = `${setTimeout(() => render(notice), more ? 20000 : 6000)}`;
}

export async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // Browsers allow clipboard access only on https or localhost.
    const write = (event) => {
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    };
    document.addEventListener("copy", write, { once: true });
    const isCopied = document.execCommand("copy");
    document.removeEventListener("copy", write);
    if (!isCopied) return notify("The browser does not allow copying.");
  }
  notify("Copied.");
}

/** Offers `content`, a blob or its part, as a file. */
export function download(name, content) {
  const address = URL.createObjectURL(new Blob([content]));
  Object.assign(document.createElement("a"), { href: address, download: name }).click();
  URL.revokeObjectURL(address);
}

export const button = (text, onclick, attributes = {}) => h("button", { type: "button", onclick, ...attributes }, text);

/** Shows text with a copy button. */
export const copyable = (text) =>
  h(
    "span.copyable",
    h("code", text),
    button("copy", () => copy(text), { "aria-label": `copy ${text}` }),
  );

/** Renders the value of a read with `view`, or else its error or loading state. */
export function shown(read, view) {
  // The banner reports an unreachable agent.
  const isOld =
    read.error?.status > 0 &&
    h("p.problem", { key: "old" }, `This is ${age(read.times[0])} old: ${read.error.message}`);
  if (read.value !== undefined) return isOld ? [isOld, view(read.value)] : view(read.value);
  if (!read.error) return h("p.dim", "Loading…");
  const { status, message } = read.error;
  if (status === 403) return refusal(message);
  // Consul servers and older herald servers lack some RPC methods.
  return h(
    "p.problem",
    message.includes("can't find method") ? "The servers of this datacenter do not support this." : message,
  );
}

export const section = (title, ...content) => h("section", { key: title.split(" · ")[0] }, h("h2", title), content);

/** Makes a card with a title, and a control beside that. */
export const panel = (title, control, ...content) =>
  h("section.card", { key: title }, h("div.card-head", h("h2", title), control), content);

/** Lists `[term, value]` pairs, skipping empty values. */
export const facts = (pairs) =>
  h(
    "dl",
    pairs.filter(([, value]) => value || value === 0).map(([term, value]) => [h("dt", term), h("dd", value)]),
  );

/** Lists metadata as `key=value` strings. */
export const pairs = (meta) => Object.entries(meta ?? {}).map((pair) => pair.join("="));

/** Shows metadata. Only HTTP(S) URLs become links. */
export const metadata = (pairs) =>
  joined(
    Object.entries(pairs ?? {})
      .filter(([, value]) => value)
      .map(([key, value]) => [
        `${key}=`,
        /^https?:\/\/\S+$/.test(value) ? h("a", { href: value, rel: "noreferrer" }, value) : value,
      ]),
  );

/** The column headings of each kind of list. */
const HEADINGS = {
  services: ["Service", "State", "Instances", "Duration", "Details"],
  causes: ["Services", "Status", "Affects", "Duration", "Cause"],
  nodes: ["Node", "State", "Address", "Instances", "RTT", "Details"],
  instances: ["Instance", "Status", "Node", "Address", "DNS", "Duration", "Details"],
  "instances.on-node": ["Instance", "Status", "Service", "Address", "", "Duration", "Details"],
  relations: ["Name", "State", "Path", "Lookups", "Last lookup"],
  findings: ["Check", "Result", "Details"],
  changes: ["Time", "Change", "From → to", "Output"],
  servers: ["Server", "Health", "Role", "Address", "Lag", "Version"],
  answers: ["Client", "Status", "Answer", "Notes"],
  reports: ["Name", "Status", "Node", "Duration", "Reason"],
  callers: ["Name", "Client", "Node", "Lookups", "Last lookup", "Services at that address"],
  objects: ["Name", "ID", "Details"],
  queries: ["Query", "Service", "Details"],
};

// A screen reader would read the headings only once, far from the rows, which make sense without them.
const headings = (kind) =>
  HEADINGS[kind] &&
  h(
    `div.head.of-${kind}`,
    { key: "head", "aria-hidden": "true" },
    HEADINGS[kind].map((it) => h("span", it)),
  );

/** Makes a list of rows; `kind` is its CSS class. */
export const rows = (kind, items) => items.length > 0 && [headings(kind), h(`ul.rows.${kind}`, items)];

/** Draws only the rows near the viewport. Rows must be of equal height. Use once per page. */
export function longRows(kind, items, draw) {
  if (items.length <= 5 * SPARE_ROWS) return rows(kind, items.map(draw));
  const list = document.querySelector(".long");
  const height = list?.firstElementChild?.getBoundingClientRect().height || 40;
  const count = Math.ceil(innerHeight / height) + 2 * SPARE_ROWS;
  const above = Math.floor(-(list?.getBoundingClientRect().top ?? 0) / height) - SPARE_ROWS;
  const first = Math.max(0, Math.min(above, items.length - count));
  const drawn = items.slice(first, first + count);
  const style = {
    paddingTop: `${first * height}px`,
    paddingBottom: `${(items.length - first - drawn.length) * height}px`,
  };
  return [headings(kind), h(`ul.rows.long.${kind}`, { key: "long", style }, drawn.map(draw))];
}

/** Makes a list of the first 100 rows, with a button for more. */
export function someRows(visit, kind, items, draw) {
  const count = Number(visit.query.rows) || 100;
  const more =
    items.length > count &&
    h(
      "p",
      button(`Show more of ${items.length}`, () => visit.set({ rows: count * 2 })),
    );
  return [rows(kind, items.slice(0, count).map(draw)), more];
}

/** Memoizes the last call of a function, because scrolling redraws often. */
export function remembered(compute) {
  let [last, result] = [[], undefined];
  return (...values) => {
    if (values.some((value, place) => value !== last[place])) [last, result] = [values, compute(...values)];
    return result;
  };
}

/** Makes a field bound to a URL parameter. */
export const field = (visit, name, label, attributes = {}) =>
  h(
    "label",
    label,
    h("input", {
      value: visit.query[name],
      oninput: (event) => visit.set({ [name]: event.target.value }),
      ...attributes,
    }),
  );

/** Makes a `select` bound to a URL parameter. The first option is the default. */
export const choice = (visit, name, label, options) =>
  h(
    "label",
    label,
    h(
      "select",
      { value: visit.query[name] || options[0], onchange: (event) => visit.set({ [name]: event.target.value }) },
      options.map((option) => h("option", { key: option }, option)),
    ),
  );

/** Orders `web-9` before `web-10`. */
export const compareIds = (a, b) => a.length - b.length || Number(a > b) - Number(a < b);

/** Returns whether any of the strings contains `wanted`, ignoring case. */
export const contains = (wanted = "", ...texts) =>
  texts.some((text) => text?.toLowerCase().includes(wanted.toLowerCase()));

/** Returns the status of a service, which is `planned` if maintenance is why instances are down. */
export const statusOfService = ({ Status, Maintenance, Up, All }) =>
  Maintenance > 0 && Maintenance === All - Up ? "planned" : Status;

export function serviceMark(service) {
  const status = statusOfService(service);
  return mark(status, { critical: "down", warning: "degraded", passing: "healthy", planned: "maintenance" }[status]);
}

/** Shows how many instances are up. The bar is a background, since long lists must stay cheap to draw. */
const availability = ({ Up, All }) =>
  All
    ? h("span.availability", { style: { backgroundSize: `${(3 * Up) / All}rem 6px, 3rem 6px` } }, `${Up} of ${All} up`)
    : h("span.dim", "0 of 0 up");

/** Draws a service's row. */
export function serviceRow(service) {
  const { Name, Since, Output, Count, Meta, Tags = [] } = service;
  const status = statusOfService(service);
  return h(
    `li.is-${status}`,
    { key: Name },
    h("span.name", link("services", Name)),
    serviceMark(service),
    availability(service),
    since(Since),
    h("span.why", Meta ? h("code", Meta) : Output ? [Count > 1 && `${Count} × `, h("code", Output)] : Tags.join(", ")),
  );
}

/** Returns the status of a node, which is a warning if only its instances are down. */
export const statusOfNode = ({ Status, Maintenance, Up, All }) =>
  Maintenance ? "planned" : Status === "passing" && Up < All ? "warning" : Status;

/** Draws a node's row. A passing node also shows `more`, and a server its `role`. */
export function nodeRow(node, more, role) {
  const { Name, Address, Status, HasAgent, Up, All, Since, Output, Meta } = node;
  const status = statusOfNode(node);
  const healthy = Up < All ? "degraded" : HasAgent ? "alive" : "external";
  return h(
    `li.is-${status}`,
    { key: Name },
    h("span.name", link("nodes", Name), role && h("small.dim", ` ${role}`)),
    mark(status, node.Maintenance ? "maintenance" : Status === "passing" ? healthy : Status),
    h("span", Address),
    availability(node),
    h("span.dim", Status === "passing" && more),
    h("span.why", Output ? [h("code", Output), " ", since(Since)] : metadata(Meta)),
  );
}

/** Links to the token that made a change. The start of an accessor ID is enough for the command line. */
const authorOf = ({ Author, AuthorDescription }) =>
  Author &&
  h(
    "span.dim",
    " by ",
    link("tokens", Author, Author === ANONYMOUS ? "anonymous" : AuthorDescription || `token ${Author.slice(0, 8)}`),
  );

/** Draws a history entry, linked to its service, or else to its node. */
export function changeRow(change) {
  const { ID, Time, Kind, Text, Service, Node, From, To, Output, Summary } = change;
  const status = { failed: "critical", unreachable: "warning", maintenance: "planned", alive: "passing" }[To] ?? To;
  const isMove = Kind !== "leadership" || From;
  return h(
    "li",
    { key: ID },
    clock(Time),
    h("span.text", Service ? link("services", Service, Text) : link("nodes", Node, Text), authorOf(change)),
    h("span.dim", isMove && joined([From, Object.hasOwn(SIGNS, status) ? mark(status, To) : To], " → ")),
    h("span.why", h("code", { title: Output }, Summary ?? Output)),
  );
}
