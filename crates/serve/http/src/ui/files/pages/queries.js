// The pages for prepared queries.

import { DOMAIN, curl, dig, segment, send } from "../api.js";
import { ask, done, writeButton } from "../controls.js";
import { h } from "../dom.js";
import { SAMPLE_SECONDS } from "../visit.js";
import {
  contains,
  copyable,
  emptyState,
  facts,
  field,
  href,
  joined,
  link,
  rows,
  section,
  shown,
  someRows,
} from "../widgets.js";

export const queriesPage = (visit) => (visit.name ? oneQuery(visit) : allQueries(visit));

const titleOf = ({ Name, ID, Template }) => Name || (Template?.Type ? "Every other name" : ID);

/** The service of a template has placeholders, so it has no page. */
const serviceOf = ({ Service: { Service } }) => (Service.includes("${") ? Service : link("services", Service));

const failoverOf = ({ Service: { Failover } }) =>
  [Failover?.NearestN && `the nearest ${Failover.NearestN}`, ...(Failover?.Datacenters ?? [])]
    .filter(Boolean)
    .join(", ");

function allQueries(visit) {
  const list = visit.follow("query");
  const row = (query) =>
    h(
      "li",
      { key: query.ID },
      h("span.name", link("queries", query.ID, titleOf(query))),
      h("span", serviceOf(query)),
      h(
        "span.why",
        joined([
          query.Template?.Type && "template",
          ...(query.Service.Tags ?? []),
          failoverOf(query) && `fails over to ${failoverOf(query)}`,
        ]),
      ),
    );
  const example = curl("query", "-d", '{"Name": "stable", "Service": {"Service": "web", "Tags": ["!canary"]}}');
  const draw = (all) => {
    const found = (all ?? []).filter((it) => contains(visit.query.find, it.ID, it.Name, it.Service.Service));
    found.sort((a, b) => titleOf(a).localeCompare(titleOf(b)));
    return found.length
      ? someRows(visit, "queries", found, row)
      : emptyState("queries", "No prepared queries", "This creates one: ", copyable(example));
  };
  return () => ({
    title: "Prepared queries",
    below: "Stored lookups with filters and failover, each under a DNS name of its own.",
    body: [h("div.filters", field(visit, "find", "Name, service or ID")), shown(list, draw)],
    command: curl("query?pretty"),
  });
}

/** Shows a query's definition, and the instances that it selects now. */
function oneQuery(visit) {
  const path = `query/${segment(visit.name)}`;
  const list = visit.follow("query");
  const query = () => list.value?.find(({ ID }) => ID === visit.name);
  // A template runs only under a name that it matches.
  const result = visit.every(SAMPLE_SECONDS, () => query() && !query().Template?.Type && `${path}/execute`);

  const remove = async () => {
    const { ID, CreateIndex, ModifyIndex, ...definition } = query();
    if ((await ask("Delete query", `Lookups of ${titleOf(query())} fail from then on.`)) === null) return;
    await send(visit.here(path), { method: "DELETE" });
    visit.go(href("queries"));
    // A hidden token could not be put back.
    const undo = () => send(visit.here("query"), { method: "POST", body: JSON.stringify(definition) });
    done("The query is deleted.", definition.Token !== "<hidden>" && undo);
  };
  const instanceRow = ({ Node, Service }) =>
    h(
      "li",
      { key: JSON.stringify([Node.Node, Service.ID]) },
      h("span", `${Service.ID} on ${Node.Node}, at ${Service.Address || Node.Address} port ${Service.Port}`),
    );
  const answer = ({ Nodes, Datacenter }) => [
    h("p", `From ${Datacenter}:`),
    rows("names", (Nodes ?? []).slice(0, 100).map(instanceRow)) || h("p", "No instance."),
  ];
  const present = (it) => {
    return [
      facts([
        ["ID", copyable(it.ID)],
        ["Service", serviceOf(it)],
        ["Tags", it.Service.Tags?.join(", ")],
        ["Instances", it.Service.OnlyPassing ? "passing only" : "passing or with a warning"],
        ["Sorted by distance from", it.Service.Near],
        ["Fails over to", failoverOf(it)],
        ["Template", it.Template?.Type && `for names that start with "${it.Name}" ${it.Template.Regexp ?? ""}`],
        ["TTL", it.DNS?.TTL],
        ["Command", result.path && copyable(dig(`${it.Name || it.ID}.query.${visit.datacenter}.${DOMAIN}`, "SRV"))],
      ]),
      h("p.buttons", writeButton("Delete", remove)),
      result.path && section("Current result", shown(result, answer)),
      h("details", h("summary", "As JSON"), h("pre", JSON.stringify({ ...it, Token: undefined }, null, 2))),
    ];
  };
  return () => ({
    title: query() ? titleOf(query()) : visit.name,
    above: link("queries", "", "Prepared queries"),
    body: shown(list, () => (query() ? present(query()) : h("p", "No query has this ID."))),
    command: curl(`${path}?pretty`),
  });
}
