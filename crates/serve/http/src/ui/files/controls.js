// Keyboard shortcuts, dialogs, and the buttons that write. Writes ask for confirmation.

import { settings } from "./api.js";
import { h, render } from "./dom.js";
import { button, copy, facts, href, notify, refusal, route } from "./widgets.js";

/** The pages opened by `g` followed by a letter. */
const JUMPS = {
  o: "",
  s: "services",
  m: "map",
  n: "nodes",
  c: "cluster",
  d: "dns",
  q: "queries",
  k: "kv",
  l: "sessions",
  h: "history",
};

/** Matches the labels of the buttons that are shown in red. */
const DESTRUCTIVE = /^(Delete|Deregister|Remove|End)\b/;

const FOCUSABLE = "summary, a, button";

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("dialog"));

/** Opens the dialog. Resolves to its form data, or to `null` if it is cancelled. */
function showDialog(title, ...content) {
  return new Promise((resolve) => {
    const onsubmit = (event) => {
      event.preventDefault();
      resolve(new FormData(event.target));
      dialog.close();
    };
    render(dialog, h("form", { key: Math.random(), onsubmit }, h("h2", { id: "dialog-title" }, title), content));
    dialog.onclose = () => {
      if (dialog.open) return;
      // The content may be a secret.
      render(dialog);
      resolve(null);
    };
    dialog.showModal();
  });
}

const closeButton = (text) => button(text, () => dialog.close());

/** Shows a dialog that can only be closed. Resolves when it is. */
export const inform = (title, ...content) => showDialog(title, content, h("p", closeButton("Close")));

export function showKeys() {
  inform(
    "Keyboard shortcuts",
    facts([
      ["/ or Ctrl-K", "search; Enter opens the first result"],
      ["j, k", "next row, previous row"],
      ["Enter", "open"],
      ["Escape", "back"],
      ...Object.entries(JUMPS).map(([letter, page]) => [`g ${letter}`, page || "overview"]),
      [".", "copy the command of this page"],
      ["?", "this list"],
    ]),
  );
}

/** Moves the focus to the first link or control of another row. */
function move(step) {
  const all = [...document.querySelectorAll(".rows > li")].filter((row) => row.querySelector(FOCUSABLE));
  const present = all.findIndex((row) => row.contains(document.activeElement));
  const firstSeen = all.find((row) => row.getBoundingClientRect().top >= 0);
  const row = present < 0 ? firstSeen : all[present + step];
  /** @type {HTMLElement} */ (row?.querySelector(FOCUSABLE))?.focus();
}

export function listen() {
  if (!history.state) history.replaceState("first", "");
  const search = () => {
    const field = /** @type {HTMLInputElement} */ (document.getElementById("search"));
    field.focus();
    field.select();
  };
  const actions = {
    "/": search,
    j: () => move(1),
    k: () => move(-1),
    "?": showKeys,
    ".": () => document.querySelector("#command code") && copy(document.querySelector("#command code").textContent),
    // Going back from the first page would leave the console.
    Escape: () => (history.state === "first" ? (location.hash = href("")) : history.back()),
  };
  // A link in a dialog leads to a page that the dialog would cover.
  dialog.addEventListener("click", ({ target }) => target instanceof HTMLAnchorElement && dialog.close());
  let before = "";
  addEventListener("keydown", (event) => {
    const { key, ctrlKey, metaKey, altKey } = event;
    const target = /** @type {HTMLElement} */ (event.target);
    const isTyping = target.matches("input, textarea, select");
    const action = (() => {
      if (dialog.open) return null;
      if (ctrlKey || metaKey || altKey) return key === "k" && !altKey && search;
      if (isTyping && key !== "Escape") return null;
      if (isTyping && route().page !== "search") return () => target.blur();
      return before === "g" && key in JUMPS ? () => (location.hash = href(JUMPS[key])) : actions[key];
    })();
    before = isTyping || action ? "" : key;
    if (!action) return;
    event.preventDefault();
    action();
  });
}

/** Makes a write button, unless the console is read-only. */
export const writeButton = (text, action) =>
  !settings.readOnly && button(text, () => attempt(action), { class: DESTRUCTIVE.test(text) && "danger" });

/** Runs an action, and shows its error until it is dismissed. */
export async function attempt(action) {
  try {
    await action();
  } catch (error) {
    const caveat = error.status === 0 && h("p", "The write may have succeeded anyway.");
    inform("The request failed", error.status === 403 ? refusal(error.message) : h("p.problem", error.message), caveat);
  }
}

/**
 * Confirms a write. `verb` labels the dialog and its button; `input` describes a field.
 * Resolves to the field's value, or to `null` if the user cancels.
 */
export async function ask(verb, text, input = {}) {
  const { label, ...attributes } = input;
  const data = await showDialog(
    verb,
    h("p", text),
    label && h("label", label, h("input", { name: "answer", autocomplete: "off", ...attributes })),
    h("p.buttons", closeButton("Cancel"), h("button.primary", verb)),
  );
  return data && (data.get("answer") ?? "");
}

/** Reports a completed write. */
export function done(text, undo) {
  const undone = async () => {
    await undo();
    notify("Undone.");
  };
  notify(text, undo && writeButton("Undo", undone));
}
