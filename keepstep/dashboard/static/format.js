// Format numbers, and build the small elements that several panels use.

import { h } from "./dom.js";

const MISSING = "-";
const NUMBERS = new Intl.NumberFormat("en-US");

export function number(value) {
  return value == null ? MISSING : NUMBERS.format(value);
}

export function counted(count, noun) {
  return `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
}

/** Format a fraction, rounding down so that 99.99% never reads as 100%. */
export function percent(fraction) {
  return fraction == null ? MISSING : `${Math.floor(fraction * 1000 + 1e-6) / 10}%`;
}

/** Return a label. `tone` is "good", "warn", "bad", "busy" or "" (neutral). */
export function badge(tone, text) {
  return h("span.badge", { class: tone }, text);
}

/** Return tiles for rows of [name, value, explanation], as in the HTML report. */
export function tiles(rows) {
  return h("dl.figures", null, rows.map(([name, value, meaning]) =>
    h("div", null, h("dt", null, name), h("dd.value", null, value), h("dd.faint", null, meaning))));
}

/** Return a note if the last request for a document failed, so that old data does not pass for current. */
export function outdated(error) {
  return error && h("p.outdated", { key: "outdated" }, `Not up to date: ${error}`);
}
