// The list of incidents, newest first, each with the timeline of its recovery.

import { h } from "./dom.js";
import { badge, counted } from "./format.js";

const PAGE = 5;

/** `view` holds `oldestIncident`, the number down to which the list has been expanded, and `change`. */
export function incidents({ status, incident_title }, figures, view) {
  const cards = [...(figures?.incidents ?? [])];
  // The status knows of a new incident first. Its timeline follows with the figures.
  const latest = status.incident;
  if (latest && !cards.some((card) => card.number === latest.number)) {
    cards.unshift({ number: latest.number, reason: incident_title, open: latest.state === "open", phases: [] });
  }
  const shown = cards.filter((card, index) => index < PAGE || card.number >= view.oldestIncident);
  const next = cards.slice(shown.length, shown.length + 4 * PAGE);
  const unlisted = figures && next.length === 0 ? status.incidents - cards.length : 0;
  return [
    h("h2", null, "Incidents"),
    shown.length === 0 && h("p.faint", null, "None."),
    shown.map(card),
    next.length > 0 && h("button", { onclick: () => view.change({ oldestIncident: next.at(-1).number }) },
      `Show ${counted(next.length, "older incident")}`),
    unlisted > 0 && h("p.faint", null, `\`keepstep incidents\` lists ${counted(unlisted, "more incident")}.`),
  ];
}

function card({ number, reason, open, planned, when, step, outcome, blame, phases, details }) {
  return h("article", { key: number, id: `incident-${number}`, class: open ? "open" : planned && "planned" },
    h("h3", null, `${number}: ${reason ?? ""} `, open && badge("bad", "open")),
    when && h("p.faint", null, when, step != null && `, delayed step ${step}`),
    !open && outcome && h("p", null, outcome),
    blame && h("p.faint", null, blame),
    phases.map(([name, at, length, time]) =>
      h("div.phase", null,
        name,
        h("div", null, h("span", { style: `left:${Math.min(at, 99)}%;width:${length}%` })),
        h("b", null, time))),
    details && h("details", null, h("summary", null, "Details"), h("pre", { tabindex: 0 }, details)));
}
