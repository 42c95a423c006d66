// The top of the page: the job, the connection, the protection and the headline figures.

import { h } from "./dom.js";
import { badge, counted, number, outdated, tiles } from "./format.js";

const STATE_TONES = {
  running: "good", finished: "good", setup: "busy", migrating: "busy", rehearsing: "busy", recovering: "warn", waiting: "warn",
  stopped: "", requeued: "busy", failed: "bad", lost: "bad", unreachable: "bad",
};
const OUTCOMES = { stopped: ["", "■"], requeued: ["", "…"] };
const PROTECTION = { on: ["good", "✓"], degraded: ["warn", "!"], off: ["bad", "✕"], unknown: ["", "?"] };
const CONNECTIONS = {
  live: ["good", "Live"], ended: ["", "Ended"], down: ["bad", "Controller down"], offline: ["bad", "Reconnecting"],
};

/** `connection` is the server's "live", "ended" or "down", or "offline" if the server itself does not answer. */
export function header(status, figures, connection) {
  const [tone, text] = CONNECTIONS[connection];
  const state = status.outcome ?? status.state;
  return [
    h("img", { src: "static/icon.svg", alt: "Keepstep", width: 36, height: 36 }),
    h("div", null,
      h("h1", null, status.job || "Keepstep", " ", badge(connection === "offline" ? "" : STATE_TONES[state], state)),
      h("p.faint", null, figures?.size ?? "Loading")),
    h("span.link", { class: tone }, text),
  ];
}

export function connectionBanner(state, connection, error) {
  if (connection === "offline") {
    return banner("bad", "!", error.status ? "The job's status is unavailable" : "Connection lost, reconnecting", [
      error.status ? error.message : "If the job has ended, open it with `keepstep dashboard`.",
      state && `The page shows the job as of ${new Date(state.now_s * 1000).toLocaleTimeString()}.`,
    ]);
  }
  return connection === "down" && !state.status.outcome && banner("bad", "!", "The controller does not answer, reconnecting", state.notices);
}

export function protectionBanner({ protection, status, notices, incident_title }, connection) {
  if (connection === "offline") return banner("", "?", "Protection unknown", []);
  const ended = status.exit_code === 0 ? ["good", "✓"] : OUTCOMES[status.outcome] ?? ["bad", "✕"];
  const [tone, symbol] = PROTECTION[protection.level] ?? ended;
  const lines = new Set([...protection.reasons, ...(connection === "down" ? [] : notices)]);
  const open = connection === "live" && status.incident?.state === "open" && status.incident;
  return [
    banner(tone, symbol, protection.headline, [...lines]),
    open && banner("warn", "!", h("a", { href: `#incident-${open.number}` }, `Incident ${open.number} is open`), [incident_title]),
  ];
}

function banner(tone, symbol, title, lines) {
  return h("div.banner", { class: tone },
    h("span.symbol", { "aria-hidden": "true" }, symbol),
    h("div", null, h("strong", null, title), lines.filter(Boolean).map((line) => h("p", null, line))));
}

export function headlineFigures(status, figures, error) {
  const rows = new Map((figures?.headline ?? []).map((row) => [row[0], row]));
  // The status is fetched more often than the figures.
  if (status.step != null) rows.set("steps", ["steps", number(status.step), "committed by all ranks"]);
  rows.set("incidents", ["incidents", number(status.incidents), rows.get("incidents")?.[2]]);
  if (status.spares && status.exit_code == null && status.generation != null) {
    const { hot, warm, starting } = status.spares;
    const kinds = Object.entries({ hot, warm, starting }).filter(([, count]) => count);
    const text = kinds.map(([kind, count]) => `${number(count)} ${kind}`).join(", ");
    rows.set("spares", ["spares ready", number(hot + warm), text || "none"]);
  }
  const shares = figures?.shares ?? [];
  const label = shares.map(([, name, share]) => `${name} ${share.toFixed(1)}%`).join(", ");
  return [
    tiles([...rows.values()]),
    shares.length > 0 && [
      h("div.shares", { role: "img", "aria-label": label },
        shares.map(([kind, , share]) => h("span", { class: kind, style: `width:${share}%` }))),
      h("ul.legend", null,
        shares.map(([kind, name, , time]) => h("li", null, h("span", { class: kind }), `${name} ${time}`))),
    ],
    (figures?.notes ?? []).map((note) => h("p.faint", null, note)),
    figures?.sampled_ranks && figures.charts.length > 0 && h("p.faint", null, `The charts use the reports of ${counted(figures.sampled_ranks.length, "rank")}.`),
    outdated(error),
  ];
}
