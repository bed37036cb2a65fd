// A virtual DOM: describes elements, and patches the document to match.
//
// Invariant: a string becomes a text node or an attribute value, never markup.

/** The latest description of each element. */
const described = new WeakMap();

/**
 * Describes an element: `h("a.name", {href}, "text")`. The attributes may be left out.
 *
 * `key` identifies an element among siblings, `on…` takes a handler, and `style` takes an object.
 * Children that are `false`, `null`, `undefined` or empty are skipped; arrays are flattened.
 */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const hasAttributes = children[0]?.constructor === Object && !children[0].tag;
  const { key = undefined, ...attributes } = hasAttributes ? children.shift() : {};
  if (classes.length) attributes.class = classes.join(" ");
  return { tag, key, attributes, children };
}

/** Updates the children of `parent`. Reused elements keep their focus, selection and state. */
export function render(parent, ...children) {
  const focused = document.activeElement;
  renderChildren(parent, children);
  // An element loses the focus when it is moved.
  if (focused !== document.activeElement && focused instanceof HTMLElement) focused.focus({ preventScroll: true });
}

function renderChildren(parent, children) {
  const old = new Map([...parent.childNodes].map((node) => [described.get(node)?.name, node]));
  const counts = new Map();
  const nodes = children
    .flat(Infinity)
    .filter((child) => child || child === 0)
    .map((child) => {
      // Siblings without a key are matched by tag and order.
      const kind = child.tag ? `${child.tag} ${child.key}` : "text";
      counts.set(kind, (counts.get(kind) ?? 0) + 1);
      const name = `${counts.get(kind)} ${kind}`;
      const node = old.get(name) ?? (child.tag ? create(child.tag, parent) : new Text());
      old.delete(name);
      if (child.tag) update(node, child);
      else if (node.data !== `${child}`) node.data = child;
      described.set(node, { name, attributes: child.attributes });
      return node;
    });
  for (const node of old.values()) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function create(tag, parent) {
  if (tag === "svg" || parent instanceof SVGElement) return document.createElementNS("http://www.w3.org/2000/svg", tag);
  return document.createElement(tag);
}

function update(element, { attributes, children }) {
  // Render the children first: a `select` accepts only the value of an existing option.
  renderChildren(element, children);
  const before = described.get(element)?.attributes ?? {};
  for (const name of Object.keys({ ...before, ...attributes })) {
    const value = attributes[name];
    if (value === before[name]) continue;
    if (name.startsWith("on")) element[name] = value;
    // Reassigning the current value would move the cursor, or clear a half-typed date.
    else if (name === "value") element.value !== (value ?? "") && (element.value = value ?? "");
    // The CSP forbids the `style` attribute, but not the property.
    else if (name === "style") Object.assign(element.style, value);
    else if (value === undefined || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value === true ? "" : value);
  }
}
