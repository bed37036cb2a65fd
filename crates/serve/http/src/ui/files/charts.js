// Bar charts over time, and the axis that they share with the timeline.

import { h } from "./dom.js";
import { grouped, timeOfDay } from "./widgets.js";

export const MINUTE = 60000;
/** The bars of a young agent are no wider than those of this many minutes. */
const MIN_BARS = 10;

export const percent = (fraction) => `${(100 * fraction).toFixed(3)}%`;

/** Labels the start, the middle and the end of the last `minutes`. */
export function timeAxis(minutes) {
  const ago = (count) => (count > 60 ? `${count / 60} h ago` : `${count} min ago`);
  const labels = [ago(minutes), ago(minutes / 2), "now"];
  return h(
    "div.x-axis",
    { "aria-hidden": "true" },
    labels.map((label) => h("span", label)),
  );
}

/** Rounds up to a number whose half is round too. */
function axisMaximum(peak) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(peak, 1)));
  return [2, 4, 6, 8, 10].map((factor) => factor * magnitude).find((maximum) => maximum >= peak);
}

function abbreviate(count) {
  if (count >= 1e6) return `${count / 1e6}M`;
  return count >= 1e3 ? `${count / 1e3}k` : `${count}`;
}

/**
 * Charts `counts`, one for each minute up to now. `tone` is the class that gives the bars their colour.
 *
 * The pointer or the arrow keys select a minute, in all charts of the page at once.
 */
export function barChart(visit, { title, counts, tone }) {
  const slots = Math.ceil(counts.length / MIN_BARS) * MIN_BARS;
  const firstSlot = slots - counts.length;
  const maximum = axisMaximum(Math.max(...counts));
  // Even one event among millions is visible.
  const height = (count) => count && Math.max(2, (100 * count) / maximum);
  const bars = counts.map((count, index) => `M${firstSlot + index + 0.1} 100v${-height(count)}h.8V100z`);

  const last = counts.length - 1;
  const selected = Math.min(visit.selectedMinute ?? last, last);
  const select = (index) => {
    visit.selectedMinute = index && Math.max(0, index);
    visit.redraw();
  };
  const time =
    selected === last ? "this minute" : `at ${timeOfDay(Date.now() - (last - selected) * MINUTE).slice(0, 5)}`;
  const readout = `${grouped(counts[selected])} ${time}`;
  const plot = {
    tabindex: 0,
    role: "slider",
    "aria-label": `${title} per minute`,
    "aria-valuemax": last,
    "aria-valuenow": selected,
    "aria-valuetext": readout,
    onfocus: () => select(selected),
    onblur: () => select(undefined),
    onpointerleave: () => select(undefined),
    onpointermove: ({ offsetX, target }) => select(Math.floor((slots * offsetX) / target.clientWidth) - firstSlot),
    onkeydown: ({ key }) => select(selected + ({ ArrowLeft: -1, ArrowRight: 1 }[key] ?? 0)),
  };
  const position = (firstSlot + selected + 0.5) / slots;
  return h(
    "figure.card.chart",
    h(
      "figcaption",
      h("span", title),
      " ",
      h("span.dim", h("strong", grouped(counts.reduce((sum, count) => sum + count))), " in total"),
    ),
    h(
      "div.y-axis",
      { "aria-hidden": "true" },
      [maximum, maximum / 2, 0].map((count) => h("span", abbreviate(count))),
    ),
    h(
      `div.plot.${tone}`,
      plot,
      h(
        "svg",
        { viewBox: `0 0 ${slots} 100`, preserveAspectRatio: "none" },
        h("path", { d: bars.slice(0, last).join("") }),
        // The last minute is not over yet.
        h("path", { d: bars[last], opacity: 0.55 }),
      ),
      visit.selectedMinute !== undefined &&
        h(
          "div.cursor",
          { style: { left: percent(position) } },
          h("span", { style: { translate: percent(-position) } }, readout),
        ),
    ),
    timeAxis(slots),
  );
}
