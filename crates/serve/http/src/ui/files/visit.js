// Keeps the data of the open page up to date.
//
// Invariant: a page has one blocking query, and a hidden page has none. A browser opens only six connections
// to one host, and each blocking query holds one.

import { get, settings, withQuery } from "./api.js";

/** Polling interval for data without a blocking query. */
export const SAMPLE_SECONDS = 5;
/** Blocking queries allowed in a burst; the rate is then one per second. */
const BURST = 3;
const RETRY_SECONDS_MAX = 30;
/** Scrolling counts as finished after this time without movement. */
const SCROLL_REST_SECONDS = 0.15;

let scrolledAt = -Infinity;
addEventListener("scroll", () => (scrolledAt = performance.now()));
const isScrollingLongList = () =>
  performance.now() - scrolledAt < SCROLL_REST_SECONDS * 1000 && document.querySelector(".long");

/** The latest response to one API call. A failure other than a refusal keeps the previous `value`. */
class Read {
  value = undefined;
  error = null;
  /** The previous `value`. */
  previous = undefined;
  /** The times of the last two responses. */
  times = [0, 0];
  hasLeader = true;
  /** Whether the token may read only a part of the result. */
  isFiltered = false;
  /** When the responding server last heard from a leader. */
  knownAt = 0;
  path = "";
  controller = new AbortController();

  constructor(pathOf, loop) {
    this.pathOf = typeof pathOf === "string" ? () => pathOf : pathOf;
    this.loop = loop;
  }
}

/**
 * An open page: its route and its reads.
 *
 * A read's path may be a function, called at each redraw. An empty path skips the read.
 */
export class Visit {
  /** @type {Read} The blocking query. */
  followed;
  #reads = [];
  #isActive = false;
  /** Counts the changes that the blocking query has seen. */
  #changes = 0;
  #events = new EventTarget();
  #ending = new AbortController();
  /** Aborts when the page is left. */
  ended = this.#ending.signal;

  constructor({ datacenter, name, query }, redraw) {
    this.datacenter = datacenter;
    this.isForeign = datacenter !== settings.datacenter;
    this.name = name;
    this.query = query;
    this.redraw = redraw;
  }

  /** Watches a path with blocking queries. `seconds` returns their timeout. */
  follow(path, seconds = () => 55) {
    this.followed = this.#add(path, async (read, signal) => {
      let index = 0;
      let credit = BURST;
      await this.#repeat(read, signal, async () => {
        const begin = performance.now();
        const last = index;
        // After a failure, the next read must not block.
        index = 0;
        const answer = await this.#read(read, signal, { index: last, wait: last && `${seconds()}s` });
        // If the index decreased, start again from 0.
        index = answer.index < last ? 0 : Math.max(answer.index, 1);
        if (index !== last) this.#tell();
        credit = Math.min(BURST, credit + (performance.now() - begin) / 1000) - 1;
        if (credit < 0) await sleep(-credit, signal);
        credit = Math.max(credit, 0);
        // Parsing and sorting a long list takes several frames, which would make scrolling stutter.
        while (isScrollingLongList() && !signal.aborted) await sleep(SCROLL_REST_SECONDS, signal);
      });
    });
    return this.followed;
  }

  /** Reads a path again whenever the result of `follow` changes. */
  along(path) {
    return this.#add(path, (read, signal) => {
      let seen = 0;
      return this.#repeat(read, signal, async () => {
        if (seen === this.#changes)
          await until(signal, (done) => this.#events.addEventListener("change", done, { once: true }));
        const changes = this.#changes;
        await this.#read(read, signal);
        seen = changes;
      });
    });
  }

  /** Polls a path. `stale: false` queries the leader. */
  every(seconds, path, parameters = {}) {
    return this.#add(path, (read, signal) =>
      this.#repeat(read, signal, async () => {
        await this.#read(read, signal, parameters);
        await sleep(seconds, signal);
      }),
    );
  }

  /** Navigates after a write, unless the user has left this page while the write was in flight. */
  go(hash) {
    if (!this.ended.aborted) location.hash = hash;
  }

  /** Reads a path that seldom changes. */
  once(path) {
    return this.every(3600, path);
  }

  /** Adds the page's datacenter to a path, except `dns/explain`, which the agent handles itself. */
  here(path) {
    return withQuery(path, { dc: this.isForeign && !path.startsWith("dns/explain") && this.datacenter });
  }

  /** Changes URL parameters without adding a browser history entry. */
  set(parameters) {
    this.query = { ...this.query, ...parameters };
    history.replaceState(history.state, "", withQuery(location.hash.split("?")[0] || "#/", this.query));
    this.update();
    this.redraw();
  }

  /** Starts the reads whose paths have changed. */
  update() {
    for (const read of this.#isActive ? this.#reads : []) {
      const path = read.pathOf() || "";
      if (path === read.path && !read.controller.signal.aborted) continue;
      if (path !== read.path) Object.assign(read, { path, value: undefined, previous: undefined, error: null });
      read.controller.abort();
      read.controller = new AbortController();
      if (path) read.loop(read, read.controller.signal);
    }
  }

  /** Stops all reads, and restarts them if the page is visible. */
  restart() {
    this.#isActive = !document.hidden && !this.ended.aborted;
    this.#changes = 0;
    for (const read of this.#reads) read.controller.abort();
    this.update();
  }

  end() {
    this.#ending.abort();
    this.restart();
  }

  /** Whether each read has a response or has failed. */
  get isSettled() {
    return this.#reads.every((read) => !read.path || read.value !== undefined || read.error);
  }

  /** Whether a read was refused. */
  get isRefused() {
    return this.#reads.some((read) => read.error?.status === 403);
  }

  /** Whether the servers have left out of a response what the token may not read. */
  get isFiltered() {
    return this.#reads.some((read) => read.value !== undefined && read.isFiltered);
  }

  #add(path, loop) {
    const read = new Read(path, loop);
    this.#reads.push(read);
    return read;
  }

  #tell() {
    this.#changes += 1;
    this.#events.dispatchEvent(new Event("change"));
  }

  async #read(read, signal, parameters = {}) {
    const answer = await get(withQuery(this.here(read.path), { stale: true, ...parameters }), signal);
    signal.throwIfAborted();
    Object.assign(read, answer, { previous: read.value, error: null, times: [Date.now(), read.times[0]] });
    this.redraw();
    return answer;
  }

  /** Repeats `step` until `signal` aborts. Failures back off for 1, 2, 4 … 30 seconds, refusals for 30. */
  async #repeat(read, signal, step) {
    for (let failures = 0; !signal.aborted;) {
      try {
        await step();
        failures = 0;
      } catch (error) {
        if (signal.aborted) return;
        read.error = error;
        // What a token may no longer read must not stay on the screen, and an early retry would not help.
        if (error.status === 403) [read.value, failures] = [undefined, Infinity];
        // Wake the other reads: some, such as the member list, need no server.
        if (read === this.followed) this.#tell();
        this.redraw();
        await sleep(Math.min(2 ** failures++, RETRY_SECONDS_MAX), signal);
      }
    }
  }
}

/** Waits until `start` calls its argument, or `signal` aborts. */
function until(signal, start) {
  return new Promise((resolve) => {
    const done = () => {
      signal.removeEventListener("abort", done);
      resolve(undefined);
    };
    signal.addEventListener("abort", done);
    start(done);
  });
}

const sleep = (seconds, signal) => until(signal, (done) => setTimeout(done, seconds * 1000));
