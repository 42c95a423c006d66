// Draw the charts that keepstep/dashboard/charts.py lays out, with the markup of the HTML report.

import { h } from "./dom.js";

/** `showIncident(number)` is called for a click on an incident's marker. */
export function charts(figures, showIncident) {
  return (figures?.charts ?? []).map((chart) =>
    h("section.panel", { key: chart.title },
      h("h2", null, chart.title, " ", h("small", null, chart.note)),
      h("div.chart", null,
        chart.y_ticks.map(({ at, text }) => h("div.up", { style: `bottom:${at}%` }, h("span", null, text))),
        curves(chart, figures.box),
        chart.x_ticks.map(({ at, text }) => h("div.across", { style: `left:${at}%` }, text)),
        chart.marks.map((mark) => marker(mark, showIncident)))));
}

function curves({ title, band, line }, [width, height]) {
  const box = { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none" };
  return h("svg", { ...box, role: "img", "aria-label": `${title} by step` },
    band && h("path.band", { d: band }),
    h("path", { d: line }));
}

function marker({ at, text, first, tooltip, hits }, showIncident) {
  const link = { href: `#incident-${first}`, title: tooltip, "aria-label": tooltip };
  return [
    hits.map((hit) => h("div.hit", { style: `left:${hit}%` })),
    h("a.mark", { ...link, key: first, style: `left:${at}%`, onclick: () => showIncident(first) }, text),
  ];
}
