// The pages for tokens, policies and roles. One table describes each kind, and the same code draws all three.
//
// Invariant: a secret is drawn only in the dialog that follows the creation of its token.

import { get, herald, identity, put, segment, send } from "../api.js";
import { ask, attempt, done, inform, writeButton } from "../controls.js";
import { h } from "../dom.js";
import {
  button,
  clock,
  contains,
  copyable,
  emptyState,
  facts,
  field,
  href,
  joined,
  link,
  panel,
  several,
  shown,
  someRows,
} from "../widgets.js";

/** The start of the IDs of built-in objects, which cannot be deleted. */
const BUILT_IN = "00000000-0000-0000-0000-";

// A field has a `name` in JSON and a `label`. `show` draws its value, `input` draws its form control, and `parse`
// converts the form's values for it. One without `input` cannot be edited, and one with `isFixed` only when new.

const labelled = (label, hint, control) => h("label", h("span", label, hint && h("small", ` ${hint}`)), control);

const textField = (name, label, { hint = "", isFixed = false, required = false } = {}) => ({
  name,
  label,
  isFixed,
  show: (value) => value,
  input: (value) => labelled(label, hint, h("input", { name, value, required, autocomplete: "off" })),
  parse: ([value]) => value.trim() || undefined,
});

/** A list that is typed as words. `format` converts an entry to a word, and `parse` converts it back. */
const wordsField = (name, label, hint, format, parse) => ({
  name,
  label,
  show: (entries = []) => entries.map(format).join(" "),
  input: (entries = []) => textField(name, label, { hint }).input(entries.map(format).join(" ")),
  // An unchanged word keeps its entry, which may have more fields than the word shows.
  parse: ([value], old = []) =>
    (value.match(/\S+/g) ?? []).map((word) => old.find((it) => format(it) === word) ?? parse(...word.split(":"))),
});

/** Links to policies or roles. `page` is both their route and their path in the API. */
const linksField = (name, page) => ({
  name,
  label: name,
  page,
  show: (links = []) => links.length > 0 && joined(links.map(({ ID, Name }) => link(page, ID, Name))),
  input: (links = [], choices) => {
    // Present links always get a box, or saving while the list is unavailable would remove them.
    const all = new Map([...(choices.value ?? []), ...links].map(({ ID, Name }) => [ID, Name]));
    const box = ([ID, Name]) =>
      h(
        "label",
        { key: ID },
        h("input", { type: "checkbox", name, value: ID, checked: links.some((it) => it.ID === ID) }),
        Name,
      );
    return h(
      "fieldset",
      h("legend", name),
      [...all].sort((a, b) => a[1].localeCompare(b[1])).map(box),
      shown(choices, () => all.size === 0 && h("p.dim", "There are none yet.")),
    );
  },
  parse: (ids) => ids.map((ID) => ({ ID })),
});

const timeField = (name, label) => ({ name, label, show: (time) => time && clock(time) });

const NAME = { ...textField("Name", "Name", { required: true }), show: () => "" };
const DESCRIPTION = textField("Description", "Description");
const POLICIES = linksField("Policies", "policies");
const IDENTITIES = [
  wordsField(
    "ServiceIdentities",
    "Service identities",
    "such as: web api:dc1,dc2",
    ({ ServiceName, Datacenters }) => [ServiceName, Datacenters?.join(",")].filter(Boolean).join(":"),
    (ServiceName, datacenters) => ({ ServiceName, Datacenters: datacenters?.split(",") }),
  ),
  wordsField(
    "NodeIdentities",
    "Node identities",
    "such as: db-07:dc1",
    ({ NodeName, Datacenter }) => `${NodeName}:${Datacenter}`,
    (NodeName, Datacenter) => ({ NodeName, Datacenter }),
  ),
  wordsField(
    "TemplatedPolicies",
    "Templated policies",
    "such as: builtin/dns builtin/service:web builtin/dns::dc1,dc2",
    ({ TemplateName, TemplateVariables, Datacenters }) =>
      [TemplateName, TemplateVariables?.Name, Datacenters?.join(",")].join(":").replace(/:+$/, ""),
    (TemplateName, Name, datacenters) => ({
      TemplateName,
      TemplateVariables: Name ? { Name } : undefined,
      Datacenters: datacenters?.split(","),
    }),
  ),
];
const LOCAL = {
  name: "Local",
  label: "Valid in",
  isFixed: true,
  show: (isLocal) => (isLocal ? "this datacenter" : "all datacenters"),
  input: () => h("label.box", h("input", { type: "checkbox", name: "Local" }), "Valid only in this datacenter"),
  parse: (values) => values.length > 0,
};
const RULES = {
  name: "Rules",
  label: "Rules",
  show: (rules) => rules && h("pre", rules),
  input: (value) =>
    labelled(
      "Rules",
      'in HCL or JSON, such as: service "web" { policy = "write" }',
      h("textarea", { name: "Rules", rows: 12, spellcheck: "false", value }),
    ),
  parse: ([rules]) => rules.replaceAll("\r\n", "\n"),
};

/** The kinds by route. The route is also the path of the list in the API, and `noun` that of one object. */
const KINDS = {
  tokens: {
    title: "Tokens",
    noun: "token",
    id: "AccessorID",
    flag: "-accessor-id",
    loss: "Programs that use it are refused from then on.",
    fields: [
      DESCRIPTION,
      POLICIES,
      linksField("Roles", "roles"),
      ...IDENTITIES,
      textField("ExpirationTTL", "Expires after", { hint: "such as 8h; never, if empty", isFixed: true }),
      LOCAL,
      { name: "AuthMethod", label: "Auth method", show: (name) => name },
      timeField("CreateTime", "Created"),
      timeField("ExpirationTime", "Expires"),
    ],
  },
  policies: {
    title: "Policies",
    noun: "policy",
    id: "ID",
    flag: "-id",
    loss: "Tokens and roles that have it lose its rules.",
    fields: [NAME, DESCRIPTION, wordsField("Datacenters", "Datacenters", "all, if empty", String, String), RULES],
  },
  roles: {
    title: "Roles",
    noun: "role",
    id: "ID",
    flag: "-id",
    loss: "Tokens that have it lose its policies and identities.",
    fields: [NAME, DESCRIPTION, POLICIES, ...IDENTITIES],
  },
};

const pageOf = (page) => (visit) => {
  const view = (visit.name ? oneObject : allObjects)(visit, page, KINDS[page]);
  return () => (identity.hasAcls === false ? DISABLED : view());
};
export const tokensPage = pageOf("tokens");
export const policiesPage = pageOf("policies");
export const rolesPage = pageOf("roles");

const DISABLED = {
  title: "Access control is off",
  body: emptyState(
    "tokens",
    "This agent ignores tokens",
    "To require them, set ",
    h("code", "acl.enabled = true"),
    ".",
  ),
};

const titleOf = (object) => object.Name || object.Description || "Token without a description";

/** Names the policies, roles and identities of a token or a role. */
const grantsOf = (object) =>
  [
    ...[object.Policies, object.Roles].flatMap((links = []) => links.map(({ Name }) => Name)),
    ...IDENTITIES.map(({ name, show }) => show(object[name])),
  ]
    .filter(Boolean)
    .join(", ");

function tabs(current) {
  const pages = Object.entries({ ...KINDS, dryrun: { title: "Dry run" } });
  const tab = ([page, { title }]) => h("a", { href: href(page), "aria-current": page === current && "page" }, title);
  return h("nav.tabs", { "aria-label": "Access control" }, pages.map(tab));
}

/** Lists the rules that tokens have used without having them. */
export function dryrunPage(visit) {
  const findings = visit.every(10, () => identity.hasAcls !== false && "acl/dry-run");
  const draw = ({ AccessorID, Description, Rules }) =>
    panel(Description || AccessorID, link("tokens", AccessorID, "Open the token"), h("pre", Rules));
  const advice = ["They are recorded while ", h("code", "acl.default_policy"), " is allow."];
  const present = (all) => (all?.length ? all.map(draw) : emptyState("tokens", "No missing permissions", advice));
  return () =>
    identity.hasAcls === false
      ? DISABLED
      : {
          title: "Dry run",
          below: "The rules that each token needs before you deny by default.",
          body: [tabs("dryrun"), shown(findings, present)],
          command: herald("acl suggest"),
        };
}

function allObjects(visit, page, { title, noun, id }) {
  const list = visit.follow(() => identity.hasAcls !== false && `acl/${page}`);
  const detailsOf = (object) => [object.Name && object.Description, grantsOf(object)].filter(Boolean).join(" · ");
  const row = (object) =>
    h(
      "li",
      { key: object[id] },
      h("span.name", link(page, object[id], titleOf(object))),
      h("span.dim", h("code", object[id]), page === "tokens" && object[id] === identity.own?.AccessorID && " (yours)"),
      h("span.why", detailsOf(object)),
    );
  const draw = (all) => {
    const found = (all ?? []).filter((it) => contains(visit.query.find, it[id], titleOf(it), detailsOf(it)));
    found.sort((a, b) => titleOf(a).localeCompare(titleOf(b)));
    return found.length ? someRows(visit, "objects", found, row) : emptyState("tokens", `No ${page}`);
  };
  return () => ({
    title,
    below: list.value && several(list.value.length, noun).replace(`${noun}s`, page),
    body: [
      tabs(page),
      h(
        "div.filters",
        field(visit, "find", "Search this list"),
        writeButton(`New ${noun}`, () => (location.hash = href(page, "new"))),
      ),
      shown(list, draw),
    ],
    command: herald(`acl ${noun} list`),
  });
}

/** Shows or edits an object. The name `new`, which is no ID, opens an empty form. */
function oneObject(visit, page, kind) {
  const { noun, id, fields } = kind;
  const isNew = visit.name === "new";
  const path = isNew ? `acl/${noun}` : `acl/${noun}/${segment(visit.name)}`;
  /** The object as it was when the form opened, or `null` without a form. */
  let base = isNew ? {} : null;
  const read = visit.follow(() => !isNew && identity.hasAcls !== false && path);
  const choices = new Map(fields.map((it) => [it, it.page && visit.once(() => base && `acl/${it.page}`)]));
  const editable = fields.filter((it) => it.input && (isNew || !it.isFixed));
  const leave = () => visit.go(href(page));
  const edit = (object) => {
    base = object;
    visit.redraw();
  };

  const save = async (data) => {
    const changes = editable.map(({ name, parse }) => [name, parse(data.getAll(name), base[name])]);
    // The API has no conditional write. Comparing first catches all but simultaneous edits.
    if (!isNew && (await get(visit.here(path))).value?.ModifyIndex !== base.ModifyIndex)
      throw new Error(`Somebody has changed this ${noun} since you began. Nothing was saved. Cancel to see it.`);
    const response = await put(visit.here(path), { ...base, SecretID: undefined, ...Object.fromEntries(changes) });
    const saved = await response.json();
    if (isNew && saved.SecretID) await showSecret(saved);
    if (isNew) leave();
    else edit(null);
    done(`Saved ${titleOf(saved)}.`);
  };
  let isSaving = false;
  const onsubmit = async (event) => {
    event.preventDefault();
    // A double click must not create two tokens.
    if (isSaving) return;
    isSaving = true;
    await attempt(() => save(new FormData(event.target)));
    isSaving = false;
  };
  const form = () =>
    h(
      "form.editor",
      { onsubmit },
      editable.map((it) => it.input(base[it.name], choices.get(it))),
      h("p.buttons", h("button.primary", `Save ${noun}`), button("Cancel", isNew ? leave : () => edit(null))),
    );

  const remove = async () => {
    if ((await ask(`Delete ${noun}`, `${titleOf(read.value)} is deleted, without an undo. ${kind.loss}`)) === null)
      return;
    await send(visit.here(path), { method: "DELETE" });
    leave();
    done(`The ${noun} is deleted.`);
  };
  const present = (object) => [
    facts([
      [id === "ID" ? "ID" : "Accessor ID", copyable(object[id])],
      ...fields.map(({ name, label, show }) => [label, show(object[name])]),
    ]),
    h(
      "p.buttons",
      writeButton("Edit", () => edit(object)),
      !object[id].startsWith(BUILT_IN) && writeButton("Delete", remove),
    ),
  ];
  const body = () => {
    if (base) return form();
    const isMissing = read.value === null || read.error?.message.includes("does not exist");
    return isMissing ? h("p", `No ${noun} has this ID.`) : shown(read, present);
  };
  return () => ({
    title: isNew ? `New ${noun}` : read.value ? titleOf(read.value) : visit.name,
    above: link(page, "", kind.title),
    body: body(),
    command: !isNew && herald(`acl ${noun} read`, `${kind.flag}=${visit.name}`),
  });
}

const showSecret = ({ SecretID }) =>
  inform(
    "The secret of the new token",
    h("p", "Copy it now: the console does not show it again. Programs send it as their token."),
    h("p", copyable(SecretID)),
  );
