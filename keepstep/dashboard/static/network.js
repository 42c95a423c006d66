// The fleet monitor's panel: suspects, the heat map of host pairs, and the fabric.

import { h } from "./dom.js";
import { badge, outdated } from "./format.js";

const MEASURES = { p50: "Delay", p99: "p99 delay", queueing: "Queueing", loss: "Loss", corruption: "Corruption" };
const MAX_LABELS = 16;
const MAX_CELLS_WITH_TEXT = 6;
const MIN_FABRIC_SCALE = 0.7;

let fabric = { source: null, element: null };

/** `view` holds the heat map's `measure`, and `change`. */
export function network(answer, error, view) {
  if (!answer?.enabled) return [h("h2", null, "Network"), h("p.faint", null, answer?.hint), outdated(error)];
  const { state, state_text, verdict, suspects, warnings, heatmap, fabric_svg } = answer;
  return [
    h("h2", null, "Network ", state !== "live" && [badge("warn", state), " "], h("small", null, state_text)),
    outdated(error),
    h("div.network", { key: "columns" },
      h("div", null,
        suspects.length === 0 ? h("p", null, verdict) : h("div.suspects", null, suspects.map(suspect)),
        warnings.map((warning) => h("p.warning", null, warning)),
        heatmap?.labels.length > 0 && heatMap(heatmap, view)),
      fabric_svg && fabricDrawing(fabric_svg)),
  ];
}

function suspect({ headline, details }, index) {
  return h("article.suspect", null,
    h("h3", null, `${index + 1}: ${headline}`),
    details.map(([label, text]) => h("p.faint", null, `${label}: ${text}`)));
}

function heatMap({ labels, block, measures }, view) {
  const { title, legend, cells } = measures[view.measure];
  const every = Math.ceil(labels.length / MAX_LABELS);
  const withText = labels.length <= MAX_CELLS_WITH_TEXT;
  const hosts = (index) => (block > 1 ? `${block} hosts from ${labels[index]}` : labels[index]);
  return h("div", { key: "heat" },
    h("div.tabs", { role: "group", "aria-label": "Measure" }, Object.entries(MEASURES).map(([measure, name]) =>
      h("button", { "aria-pressed": String(measure === view.measure), onclick: () => view.change({ measure }) }, name))),
    h("div.heat", { role: "img", "aria-label": title, style: `--count:${labels.length}` },
      labels.map((label, row) =>
        row % every === 0 && h("b", { title: label, style: `grid-area:${row + 1}/1/span ${Math.min(every, labels.length - row)}` }, label)),
      h("span"),
      cells.map(([row, column, level, text]) =>
        h("i", {
          class: `level-${level ?? "none"}`,
          title: `${hosts(row)} → ${hosts(column)}: ${text}`,
          style: `grid-area:${row + 1}/${column + 2}`,
        }, withText && text))),
    h("ul.legend.scale", null, legend.map((text, level) => h("li", null, h("span", { class: `level-${level}` }), text))),
    h("p.faint", null,
      `${title}. Rows send and columns receive, in the same order. Empty cells were not probed.`,
      block > 1 && ` A cell shows the worst pair of ${block} by ${block} hosts.`));
}

/** The server escapes the drawing's text. It is inlined, to keep its tooltips and to follow the color scheme. */
function fabricDrawing(source) {
  if (source !== fabric.source) {
    const element = new DOMParser().parseFromString(source, "image/svg+xml").documentElement;
    // A large fabric scrolls, instead of shrinking until its labels are illegible.
    const width = Number(element.getAttribute("width"));
    Object.assign(element.style, { minWidth: `${MIN_FABRIC_SCALE * width}px`, maxWidth: `${width}px` });
    fabric = { source, element };
  }
  return h("div.fabric", { key: "fabric", tabindex: 0, content: fabric.element });
}
