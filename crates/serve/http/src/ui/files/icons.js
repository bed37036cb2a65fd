// Line icons on a grid of 16 by 16. Most are named after their page.

import { h } from "./dom.js";

const circle = (x, y, radius) => `M${x - radius} ${y}a${radius} ${radius} 0 1 0 0-.01z`;

const PATHS = {
  overview: "M1.5 8.5h3l2-5.5 3 10 2-4.5h3",
  services: "M2 2h4.5v4.5H2zM9.5 2H14v4.5H9.5zM2 9.5h4.5V14H2zM9.5 9.5H14V14H9.5z",
  map: `${circle(3.5, 8, 2)}${circle(12.5, 3.5, 2)}${circle(12.5, 12.5, 2)}M5.5 7l5-2.5M5.5 9l5 2.5`,
  nodes: "M2 2.5h12v4H2zM2 9.5h12v4H2zM4.5 4.5h.5M4.5 11.5h.5",
  cluster: "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3",
  doctor: "M6 2h4v4h4v4h-4v4H6v-4H2V6h4z",
  dns: `${circle(8, 8, 6)}M2 8h12M8 2c-3.5 3-3.5 9 0 12 3.5-3 3.5-9 0-12`,
  queries: "M2 3h12L9.5 8.5v5l-3-1.5V8.5z",
  kv: "M2 3h4l1.5 2H14v8H2z",
  sessions: "M3.5 7h9v7h-9zM5.5 7V4.5a2.5 2.5 0 0 1 5 0V7",
  history: `${circle(8, 8, 6)}M8 4.5V8l2.5 1.5`,
  tokens: `${circle(5, 11, 3)}M7.2 8.8L14 2M11.5 4.5l2 2`,
  search: `${circle(7, 7, 4.5)}M10.5 10.5L14 14`,
};

/** Draws a decorative icon in the colour of the text. */
export const icon = (name) =>
  h("svg.icon", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: PATHS[name] }));
