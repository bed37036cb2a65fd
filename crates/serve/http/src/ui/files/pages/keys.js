// The KV and session pages. Every KV write is a transaction.

import {
  ApiError,
  curl,
  get,
  herald,
  operand,
  bytesOf,
  parse,
  put,
  segment,
  stringify,
  textOf,
  valueOf,
} from "../api.js";
import { ask, attempt, done, writeButton } from "../controls.js";
import { h } from "../dom.js";
import { SAMPLE_SECONDS } from "../visit.js";
import {
  button,
  choice,
  contains,
  copy,
  copyable,
  download,
  emptyState,
  facts,
  field,
  href,
  joined,
  link,
  longRows,
  remembered,
  several,
  shown,
  someRows,
} from "../widgets.js";

const MAX_HEX_BYTES = 1024;

/** Unsaved drafts by page URL, each with its original entry. They survive navigation. */
const drafts = new Map();
addEventListener("beforeunload", (event) => [...drafts.values()].some((it) => it.isChanged) && event.preventDefault());

const select = remembered((listed, folder, find) =>
  (listed ?? [])
    .filter((it) => !find || (it.Key ? contains(find, it.Key, textOf(it.Value)) : contains(find, it)))
    .map((it) => it.Key ?? it)
    .filter((key) => key !== folder),
);

/** Shows a folder on the left and a key on the right. Every write is conditional. */
export function kvPage(visit) {
  const folder = visit.name.replace(/[^/]*$/, "");
  const key = visit.name === folder ? "" : visit.name;
  const how = () =>
    !visit.query.find ? "keys&separator=/" : visit.query.in === "paths and values" ? "recurse" : "keys";
  // A folder's index changes when any key below it changes.
  const listed = visit.follow(() => `kv/${segment(folder)}?${how()}`);
  const entry = visit.along(key && `kv/${segment(key)}`);

  const row = (name) =>
    h(
      "li",
      { key: name },
      h(
        "span.name",
        h("a", { href: href("kv", name), "aria-current": name === key && "true" }, name.slice(folder.length)),
      ),
    );
  const list = (all) =>
    longRows("names", select(all, folder, visit.query.find ?? ""), row) ||
    emptyState("kv", "No keys", "Create one, or upload an export.");
  // The draft of a new key belongs to the folder's page, and has a name.
  const create = () => {
    if (!drafts.has(href("kv", folder))) drafts.set(href("kv", folder), { name: folder, text: "", isChanged: false });
    location.hash = href("kv", folder);
    visit.redraw();
    requestAnimationFrame(() => /** @type {HTMLElement} */ (document.querySelector(".value input"))?.focus());
  };
  return () => ({
    title: visit.name || "Key/Value",
    above: visit.name && ancestors(visit.name),
    body: h(
      "div.split",
      key &&
        h(
          "div.value",
          { key: "value" },
          shown(entry, (found) => keyView(visit, key, found?.[0])),
        ),
      !key && drafts.has(href("kv", folder)) && h("div.value", { key: "new" }, editor(visit, folder)),
      h(
        "div.folder",
        { key: "folder" },
        h(
          "div.filters",
          field(visit, "find", "Search below this folder"),
          choice(visit, "in", "In", ["paths", "paths and values"]),
        ),
        h("p.buttons", writeButton("New key", create)),
        !key && folderButtons(visit, folder),
        shown(listed, list),
      ),
    ),
    command: key ? herald("kv get", operand(key)) : herald("kv get", "-recurse", operand(folder)),
  });
}

/** Links to the parent folders. */
function ancestors(name) {
  const parts = name.replace(/\/$/, "").split("/").slice(0, -1);
  return [
    link("kv", "", "Key/Value"),
    parts.map((part, place) => [" / ", link("kv", `${parts.slice(0, place + 1).join("/")}/`, part)]),
  ];
}

function keyView(visit, key, entry) {
  if (drafts.has(href("kv", key))) return editor(visit, key, entry);
  const edit = () => {
    drafts.set(href("kv", key), { base: entry, text: textOf(entry?.Value), isChanged: false });
    visit.redraw();
    requestAnimationFrame(() => document.querySelector("textarea")?.focus());
  };
  if (!entry) return [h("p", "This key does not exist."), writeButton("Create it", edit)];
  const remove = async () => {
    if ((await ask(`Delete ${key}`, "The servers delete this one key, and its lock if it has one.")) === null) return;
    await transact(visit, [erase(entry)]);
    done(`Deleted ${key}.`, () => transact(visit, [write(key, entry, 0)]));
  };
  const text = textOf(entry.Value);
  return [
    valueView(entry),
    h(
      "p.buttons",
      text !== null && [writeButton("Edit", edit), button("Copy value", () => copy(text))],
      button("Download value", () => download(key.split("/").pop(), bytesOf(entry.Value))),
      writeButton("Delete", remove),
    ),
    facts([
      ["Locked by", entry.Session && h("a", { href: href("sessions", "", { find: entry.Session }) }, entry.Session)],
      ["Flags", entry.Flags !== "0" && entry.Flags],
      ["Indexes", `created at ${entry.CreateIndex}, changed at ${entry.ModifyIndex}`],
    ]),
  ];
}

function valueView({ Value }) {
  const bytes = bytesOf(Value);
  const hex = () => Array.from(bytes.slice(0, MAX_HEX_BYTES), (byte) => byte.toString(16).padStart(2, "0")).join(" ");
  const text = textOf(Value);
  const [kind, content] =
    text === null ? ["Binary", hex() + (bytes.length > MAX_HEX_BYTES ? " …" : "")] : formatted(text);
  return [h("p.dim", `${kind}, ${several(bytes.length, "byte")}`), h("pre", content)];
}

/** Returns `[format, text]`. Indents JSON only if that is lossless (long numbers may be rounded). */
function formatted(text) {
  try {
    const value = JSON.parse(text);
    if (value instanceof Object)
      return ["JSON", JSON.stringify(value) === text.trim() ? JSON.stringify(value, null, 2) : text];
  } catch {
    // Not JSON.
  }
  return [/^(---|[\w.-]+:( |$))/m.test(text) ? "YAML" : "Text", text];
}

/** Returns why `text` is not JSON, if it starts as JSON does. */
function jsonError(text) {
  // A section of an INI or TOML file starts with a bracket too.
  if (!/^\s*[{[]/.test(text) || /^\s*\[+[a-z][\w. "-]*\]+\s*$/im.test(text.split("\n")[0])) return "";
  try {
    JSON.parse(text);
    return "";
  } catch (error) {
    return error.message;
  }
}

/** Edits the key at `path`, or a new one if that is a folder. */
function editor(visit, path, entry = undefined) {
  const page = href("kv", path);
  const draft = drafts.get(page);
  const isNew = "name" in draft;
  const close = () => {
    drafts.delete(page);
    visit.redraw();
  };
  const saveOver = (base) => async () => {
    const [typed, key] = [draft.text, isNew ? draft.name.replace(/^\/+/, "") : path];
    if (!/[^/]$/.test(key)) throw new Error("Give the key a name that does not end with a slash.");
    const error = jsonError(typed);
    if (error && (await ask("Save anyway", `This looks like JSON, but is not valid: ${error}`)) === null) return;
    // A text area converts all line endings to LF.
    const text = textOf(base?.Value)?.includes("\r\n") ? typed.replace(/\r?\n/g, "\r\n") : typed;
    const [saved] = await transact(visit, [
      write(key, { Value: valueOf(text), Flags: base?.Flags }, base?.ModifyIndex ?? 0),
    ]);
    // The write may be slow. Keep any text typed meanwhile as a draft.
    close();
    if (draft.text !== typed)
      drafts.set(href("kv", key), { base: { ...saved, Value: valueOf(text) }, text: draft.text, isChanged: true });
    if (isNew) visit.go(href("kv", key));
    done(`Saved ${key}.`, () => transact(visit, [base ? write(key, base, saved.ModifyIndex) : erase(saved)]));
  };
  const oninput = ({ target }) => Object.assign(draft, { text: target.value, isChanged: true });
  const isOvertaken = entry?.ModifyIndex !== draft.base?.ModifyIndex;
  const rename = ({ target }) => (draft.name = target.value);
  return [
    isNew &&
      h(
        "label",
        { key: "name" },
        "Key, in which slashes make folders",
        h("input", { value: draft.name, autocomplete: "off", oninput: rename }),
      ),
    h("label", "Your value", h("textarea", { rows: 14, spellcheck: "false", value: draft.text, oninput })),
    h("p.dim", "Programs that watch this key see it at once."),
    h(
      "p.buttons",
      // The button stays after a conflict, or a click that was meant for it would discard the draft.
      button(`Save ${isNew ? "the new key" : path}`, () => attempt(saveOver(draft.base)), { disabled: isOvertaken }),
      button("Discard", close, { key: "discard" }),
    ),
    isOvertaken &&
      h(
        "div.overtaken",
        { role: "alert" },
        h("p.problem", `Somebody has ${entry ? "changed" : "deleted"} this key since you began.`),
        entry && valueView(entry),
        h("p", writeButton("Save mine in its place", saveOver(entry))),
      ),
  ];
}

/** Keys and value characters per transaction. The limit is 128 operations; a key needs up to 3. */
const KEYS_MAX = 42;
const CHARACTERS_MAX = 400000;

/** Builds a check-and-set write. Index 0 requires that the key does not exist. */
const write = (Key, { Value, Flags }, Index) => ({ Verb: "cas", Key, Value: Value ?? "", Flags, Index });

/** Builds a check-and-set delete. */
const erase = ({ Key, ModifyIndex }) => ({ Verb: "delete-cas", Key, Index: ModifyIndex });

/** Applies KV operations atomically. Returns the written keys. */
async function transact(visit, operations) {
  try {
    const response = await put(visit.here("txn"), stringify(operations.map((KV) => ({ KV }))));
    return parse(await response.text()).Results?.map(({ KV }) => KV);
  } catch (error) {
    // A transaction reports a missing permission as a conflict.
    const reason = error.status === 409 && error.message.match(/"What":\s*("Permission denied(\\.|[^"\\])*")/)?.[1];
    if (reason) throw new ApiError(403, JSON.parse(reason));
    const key = error.status === 409 && operations[Number(error.message.match(/"OpIndex":\s*(\d+)/)?.[1])]?.Key;
    if (key) error.message = `${key} was written by somebody else. This write changed nothing.`;
    throw error;
  }
}

/** Applies the operations of each entry, in as few transactions as the limits allow. */
async function transactAll(visit, entries, operationsOf) {
  for (let first = 0, end = 0; first < entries.length; first = end) {
    let characters = 0;
    do characters += entries[end++].Value?.length ?? 0;
    while (
      end < entries.length &&
      end - first < KEYS_MAX &&
      characters + (entries[end].Value?.length ?? 0) < CHARACTERS_MAX
    );
    await transact(visit, entries.slice(first, end).flatMap(operationsOf)).catch((error) => {
      if (first > 0) error.message += ` The ${several(first, "key")} before ${entries[first].Key} are done.`;
      throw error;
    });
  }
}

/** Makes a folder's buttons. `folder` ends with a slash, or is empty for the root. */
function folderButtons(visit, folder) {
  const read = async (how, prefix = folder) => (await get(visit.here(`kv/${segment(prefix)}?${how}`))).value ?? [];
  const everywhere = "Programs that watch these keys see it at once.";

  const exportKeys = async () => {
    const entries = (await read("recurse&stale")).map(({ Key, Flags, Value }) => ({
      key: Key,
      flags: Flags,
      value: Value ?? "",
    }));
    download(`${folder.slice(0, -1) || "keys"}.json`, stringify(entries, "\t"));
  };
  const upload = async () => {
    const text = "The file must come from Download or `herald kv export`. Its keys keep their full names.";
    const file = await ask("Choose a file", text, { label: "File", type: "file", required: true });
    if (file === null) return;
    const listed = parse(await file.text());
    const isKey = (it) => typeof it?.key === "string" && typeof it.value === "string";
    if (!Array.isArray(listed) || !listed.length || !listed.every(isKey))
      throw new Error("This file is not a list of keys.");
    const verb = `Write ${several(listed.length, "key")}`;
    if (
      (await ask(
        verb,
        `${listed[0].key} is the first. Keys that exist are replaced, without an undo. ${everywhere}`,
      )) === null
    )
      return;
    const entries = listed.map(({ key, flags, value }) => ({ Verb: "set", Key: key, Flags: flags, Value: value }));
    await transactAll(visit, entries, (entry) => entry);
    done(`Wrote ${several(entries.length, "key")}.`);
  };
  const transfer = (verb) => async () => {
    const keys = several((await read("keys")).length, "key");
    const text = `No key is replaced, and locks are not copied. ${everywhere}`;
    const answer = await ask(`${verb} ${keys}`, text, { label: "To the folder", value: folder, required: true });
    if (answer === null) return;
    const target = answer.replace(/\/*$/, "/").replace(/^\/+/, "");
    const entries = await read("recurse");
    const nameOf = (entry) => target + entry.Key.slice(folder.length);
    // Check first: a conflict in a later transaction would leave a partial copy.
    const existing = new Set(await read("keys", target));
    const taken = entries.map(nameOf).find((name) => existing.has(name));
    if (taken) throw new Error(`${taken} exists already. Nothing was changed.`);
    await transactAll(visit, entries, (entry) => [
      { Verb: "check-index", Key: entry.Key, Index: entry.ModifyIndex },
      write(nameOf(entry), entry, 0),
      ...(verb === "Move" ? [erase(entry)] : []),
    ]);
    visit.go(href("kv", target));
    done(`${target || "The root"} has the ${several(entries.length, "key")} now.`);
  };
  const remove = async () => {
    const keys = several((await read("keys")).length, "key");
    const pattern = folder.slice(0, -1).replace(/[\\^$.*+?()[\]{}|/]/g, "\\$&") + "\\/?";
    const input = { label: `Type ${folder} to confirm`, pattern, required: true };
    if (
      (await ask(`Delete ${keys}`, `All keys in ${folder} are deleted, without an undo. ${everywhere}`, input)) === null
    )
      return;
    await transact(visit, [{ Verb: "delete-tree", Key: folder }]);
    done(`Deleted ${folder}.`);
  };
  return h(
    "p.buttons",
    button("Download", () => attempt(exportKeys)),
    writeButton("Upload", upload),
    folder && [
      writeButton("Copy", transfer("Copy")),
      writeButton("Rename", transfer("Move")),
      writeButton("Delete folder", remove),
    ],
  );
}

const KEYS_SHOWN = 10;

/** Lists sessions with their locks, and what would end each session. */
export function sessionsPage(visit) {
  const sessions = visit.follow("session/list");
  // Poll, because locking does not change a session, and only the leader knows the remaining TTL.
  const locks = visit.every(SAMPLE_SECONDS, "internal/ui/locks");
  const timed = visit.every(SAMPLE_SECONDS, () => sessions.hasLeader && "session/list", { stale: false });

  const keysOf = ({ ID }) => locks.value?.filter(({ Session }) => Session === ID).map(({ Key }) => Key);
  const row = (session) => {
    const { ID, Name, Node, TTL, Behavior, LockDelay, Checks, NodeChecks, ServiceChecks } = session;
    const keys = keysOf(session);
    const left = timed.value?.find((it) => it.ID === ID)?.ExpiresIn;
    const checks = [...new Set([Checks, NodeChecks, ServiceChecks?.map((it) => it.ID)].flatMap((it) => it ?? []))];
    const ends = [
      checks.length > 0 && `${checks.join(" or ")} turns critical`,
      TTL && `it is not renewed (TTL ${TTL})`,
      "its node is removed",
    ];
    const then = `its keys are ${Behavior === "delete" ? "deleted" : "released"}, and cannot be locked for ${LockDelay / 1e9} s`;
    const destroy = async () => {
      const text = `The servers end this session for good: ${then}. Its holder may go on working until it notices.`;
      if ((await ask(`End session ${Name || ID}`, text)) === null) return;
      await put(visit.here(`session/destroy/${ID}`));
      done("The session has ended.");
    };
    const held =
      keys &&
      (keys.length
        ? [
            joined(keys.slice(0, KEYS_SHOWN).map((key) => link("kv", key))),
            keys.length > KEYS_SHOWN && ` … (${keys.length})`,
          ]
        : "no keys");
    return h(
      "li",
      { key: ID },
      h("span.name", Name || "Unnamed"),
      facts([
        ["Node", link("nodes", Node)],
        ["Id", copyable(ID)],
        ["Holds", held ?? shown(locks)],
        ["Time left", left],
        ["Ends when", `${ends.filter(Boolean).join(", or ")}; then ${then}`],
      ]),
      h("span", writeButton("End session", destroy)),
    );
  };
  const list = (all) => {
    const found = all.filter(({ ID, Name, Node }) => contains(visit.query.find, ID, Name, Node));
    return found.length
      ? someRows(visit, "sessions", found, row)
      : emptyState("sessions", "No sessions", "Programs create them to hold locks on keys.");
  };
  return () => ({
    title: "Sessions",
    below: sessions.value && several(sessions.value.length, "session"),
    body: [h("div.filters", field(visit, "find", "Name, node or ID")), shown(sessions, list)],
    command: curl("session/list?pretty"),
  });
}
