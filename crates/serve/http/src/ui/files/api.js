// Calls the HTTP API of the agent that served this page, and builds the equivalent commands.

/** Settings that the agent embeds in the page: `root`, `datacenter`, `readOnly`, `dashboard` and `dns`. */
export const settings = JSON.parse(document.documentElement.dataset.settings);

const ROOT = new URL(settings.root, location.href);

/** Encodes a name as a path segment. */
export const segment = encodeURIComponent;

/** The user's token, stored until the tab closes. */
export const token = {
  get: () => sessionStorage.getItem("token") ?? "",
  set: (value) => sessionStorage.setItem("token", value),
};

/** Whether ACLs are enabled, and the user's token as the servers know it. Each is `undefined` while unknown. */
export const identity = { hasAcls: undefined, own: undefined };

/** Updates `identity` for the token `secret`. Resolves to the error if the servers refuse that token. */
export async function identify(secret = token.get()) {
  try {
    const response = await send("acl/token/self?stale", { secret });
    const { AccessorID, Description } = await response.json();
    Object.assign(identity, { hasAcls: true, own: { AccessorID, Description } });
  } catch (error) {
    // Any other failure, such as a proxy's 403, says nothing about ACLs.
    const isUnknown = error.message.includes("ACL not found");
    if (isUnknown || error.status === 401) identity.hasAcls = isUnknown;
    if (!isUnknown || secret === token.get()) identity.own = undefined;
    return isUnknown && error;
  }
}

/** A failed call. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/** Appends the non-empty parameters to a path. `true` adds only the name. */
export function withQuery(path, parameters) {
  const pairs = Object.entries(parameters).filter(([, value]) => value);
  const query = pairs.map(([name, value]) => (value === true ? name : `${name}=${segment(value)}`)).join("&");
  return query ? `${path}${path.includes("?") ? "&" : "?"}${query}` : path;
}

/** Parses JSON. KV flags become strings, since a number cannot hold 64 bits. */
export const parse = (text) => JSON.parse(text.replace(/("[Ff]lags":\s*)(\d+)/g, '$1"$2"'));

/** Writes JSON, with KV flags as numbers again. */
export const stringify = (value, indent) =>
  JSON.stringify(value, null, indent).replace(/("[Ff]lags":\s*)"(\d+)"/g, "$1$2");

/**
 * Sends a request for a path below `/v1/`. A 404 with `X-Consul-Index` is not an error.
 *
 * @param {string} path
 * @param {RequestInit & {secret?: string}} options
 */
export async function send(path, { secret = token.get(), ...options } = {}) {
  // Browsers and proxies resolve `..` in a path, proxies after decoding it. That could redirect a write.
  const resolved = options.method ? decodeURIComponent(path.split("?")[0]) : path.split("?")[0];
  if (/(^|\/)\.\.?(\/|$)/.test(resolved)) throw new ApiError(400, "A browser cannot send this name in a path.");
  const headers = secret ? { "X-Consul-Token": secret } : {};
  const response = await fetch(new URL(`v1/${path}`, ROOT), { ...options, headers, cache: "no-store" }).catch(() => {
    throw new ApiError(0, "The agent does not respond.");
  });
  if (response.ok || (response.status === 404 && response.headers.has("X-Consul-Index"))) return response;
  throw new ApiError(response.status, (await response.text()).slice(0, 2000) || `Status ${response.status}`);
}

/** Reads a path. The value is `null` if the entry does not exist. Times out after `seconds`. */
export async function get(path, signal, seconds = 70) {
  const controller = new AbortController();
  const abort = () => controller.abort();
  const timer = setTimeout(abort, seconds * 1000);
  signal?.addEventListener("abort", abort);
  try {
    const response = await send(path, { signal: controller.signal });
    return answerOf(path, response, await response.text());
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
}

function answerOf(path, response, text) {
  const header = (name) => response.headers.get(name) ?? "";
  const isJson = header("Content-Type").includes("json");
  return {
    value: !response.ok ? null : !isJson ? text : path.startsWith("kv/") ? parse(text) : JSON.parse(text),
    index: Number(header("X-Consul-Index")),
    hasLeader: header("X-Consul-Knownleader") !== "false",
    isFiltered: header("X-Consul-Results-Filtered-By-ACLs") === "true",
    knownAt: Date.now() - Number(header("X-Consul-Lastcontact")),
  };
}

/** PUTs JSON text or an object. */
export const put = (path, body) =>
  send(path, { method: "PUT", body: typeof body === "string" ? body : JSON.stringify(body) });

/** Decodes a base64 KV value. */
export const bytesOf = (value) => Uint8Array.from(atob(value ?? ""), (letter) => letter.charCodeAt(0));

/** Encodes a string as base64. */
export const valueOf = (text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/** Decodes a KV value; `null` if it is not text. */
export function textOf(value) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytesOf(value));
    return /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** Builds a quoted shell command. Replaces control characters, which a terminal would interpret. */
export function shell(...words) {
  const quote = (word) =>
    /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replace(/\p{C}/gu, "?").replace(/['\\]/g, "'\\$&'")}'`;
  return words.flat().filter(Boolean).map(quote).join(" ");
}

/** Prevents a name from being parsed as an option. */
export const operand = (name) => [name.startsWith("-") && "--", name];

/** Builds the `curl` line for a path. */
export const curl = (path, ...words) => shell("curl", ...words, new URL(`v1/${path}`, ROOT).href);

/** Builds a herald command for this agent. The CLI cannot use a proxy's path prefix. */
export function herald(command, ...words) {
  const isUsual = ROOT.pathname !== "/" || /^(localhost|127\.0\.0\.1):8500$/.test(ROOT.host);
  return shell("herald", ...command.split(" "), !isUsual && `-http-addr=${ROOT.origin}`, ...words);
}

/** Builds a `dig` command for this agent. */
export function dig(name, type) {
  const { hostname, port } = new URL(`dns://${settings.dns.address ?? "0.0.0.0:8600"}`);
  const server = ["0.0.0.0", "[::]"].includes(hostname) ? location.hostname : hostname;
  // `-q` prevents the name from being parsed as an option.
  const option = /^[-+@]/.test(name) && "-q";
  return shell("dig", `@${server.replace(/[[\]]/g, "")}`, "-p", port, option, name, type);
}

export const DOMAIN = settings.dns.domain.replace(/\.$/, "");

/** Returns the DNS name of a service. */
export const nameOf = (service, visit) =>
  `${service}.service.${visit?.isForeign ? `${visit.datacenter}.` : ""}${DOMAIN}`;
