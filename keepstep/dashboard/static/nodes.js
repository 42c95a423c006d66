// Nodes with their ranks, spares and health. A large job gets a map of all workers and a paged list.

import { h } from "./dom.js";
import { badge, counted, number, outdated } from "./format.js";

const PAGE = 8;
const ACTIVITY_TONES = { training: "good", restoring: "busy" };
const SEVERITY_TONES = { warn: "warn", critical: "bad" };
const URGENCY = { bad: 0, warn: 1, busy: 2 };
const KEY = [
  ["good", "training"], ["spare", "spare"], ["busy", "migrating"], ["warn", "warning"], ["bad", "failed or critical"],
];
const byName = new Intl.Collator("en", { numeric: true }).compare;

/**
 * `view` holds `filter`, `page` and `change`. `actions` has `migrate`, `drain` and `undrain`, and is null unless
 * the job is live.
 */
export function nodes({ status, summary }, health, error, view, actions) {
  const all = describeNodes(status, health);
  const found = matching(all, view.filter.trim()).sort((a, b) => a.urgency - b.urgency);
  const last = Math.max(0, Math.ceil(found.length / PAGE) - 1);
  const page = Math.min(view.page, last);
  const shown = found.slice(page * PAGE, (page + 1) * PAGE);
  return [
    all.length > PAGE && map(all, view),
    h("ul.legend.key", { key: "key" }, KEY.map(([tone, text]) => h("li", null, h("span.cell", { class: tone }), text)),
      actions && h("li.faint", null, "Select a rank to migrate it.")),
    h("ul.nodes", { key: "nodes" }, shown.map((node) => row(node, view.filter.trim(), actions))),
    found.length === 0 && h("p.faint", null, all.length ? "No node or rank matches." : "No node has joined yet."),
    last > 0 && h("nav.pages", { "aria-label": "Pages of nodes" },
      h("span.faint", null, `${page * PAGE + 1}–${page * PAGE + shown.length} of ${counted(found.length, "node")}, those with problems first`),
      h("button", { disabled: page === 0, onclick: () => view.change({ page: page - 1 }) }, "Previous"),
      h("button", { disabled: page === last, onclick: () => view.change({ page: page + 1 }) }, "Next")),
    summary.length > 0 && h("details.summary", null,
      h("summary", null, "Checkpoints, mirrors, failover and other status"),
      summary.map((line) => h("p", null, line))),
    outdated(error),
  ];
}

/** Join the status and the health readings by node. Names are users' text, so they are kept in Maps. */
function describeNodes(status, health) {
  const readings = new Map(Object.entries(health?.nodes ?? {}));
  const draining = new Map(Object.entries(status.draining ?? {}));
  const moves = new Map((status.moves ?? []).map((move) => [move.rank, move]));
  const byNode = new Map(status.nodes.map((node) => [node.node, { ...node, workers: [] }]));
  for (const worker of status.workers) {
    // The ledger of a finished job names only the nodes of its ranks.
    const name = worker.node ?? "unknown";
    if (!byNode.has(name)) byNode.set(name, { node: name, workers: [] });
    byNode.get(name).workers.push(worker);
  }
  const placed = status.generation != null;
  return [...byNode.values()].sort((a, b) => byName(a.node, b.node)).map((node) => {
    const own = { ...node, health: readings.get(node.node), drained: draining.get(node.node) };
    own.badges = nodeBadges(own, status.exit_code != null);
    own.workers = node.workers.map((worker) => describeWorker(worker, own, moves.get(worker.rank), placed));
    const tones = [...own.badges.map(([tone]) => tone), ...own.workers.map(({ tone }) => tone)];
    return { ...own, urgency: Math.min(...tones.map((tone) => URGENCY[tone] ?? 3), 3) };
  });
}

function nodeBadges({ state, silent_s, health, drained }, ended) {
  if (ended) return [];
  const badges = [];
  if (state && state !== "connected") badges.push(["bad", silent_s ? `no heartbeat for ${silent_s.toFixed(0)} s` : state]);
  if (health?.severity in SEVERITY_TONES) {
    badges.push([SEVERITY_TONES[health.severity], health.severity === "warn" ? "warning" : "critical"]);
  }
  if (drained != null) badges.push(["busy", "drained"]);
  return badges.length || !state ? badges : [["good", health?.readings.length ? "healthy" : "connected"]];
}

function describeWorker(worker, node, move, placed) {
  const slot = node.health?.slots[worker.slot];
  const spare = worker.rank == null;
  const running = worker.state === "playing";
  const activity = running ? worker.activity ?? "training" : worker.state;
  let tone = spare && placed && worker.state !== "ended" ? "spare" : ACTIVITY_TONES[activity] ?? "";
  if (worker.state !== "ended") {
    if (move) tone = "busy";
    tone = SEVERITY_TONES[slot?.severity] ?? tone;
    if (worker.state === "dead" || (node.state && node.state !== "connected")) tone = "bad";
  }
  const name = spare ? (placed ? "spare" : "worker") : `rank ${worker.rank}`;
  const label = spare ? `${worker.state} ${name}` : ["dead", "restoring"].includes(activity) ? `${worker.rank} ${activity}` : worker.rank;
  // A function, because only the listed workers need it.
  const text = () => [
    `${name}: ${move ? `migrating (${move.stage})` : activity}`,
    !spare && worker.step != null && `step ${number(worker.step)}`,
    `worker ${worker.worker} in slot ${worker.slot ?? "?"} of ${node.node}`,
    worker.pid && `PID ${worker.pid}`,
    slot && `health: ${slot.severity}`,
  ].filter(Boolean).join(", ");
  return { worker: worker.worker, rank: worker.rank, tone, label, text, move, movable: running && !move };
}

/** A number finds that rank's node, and other text finds nodes by name. */
function matching(all, filter) {
  const exact = all.filter(({ node, workers }) => node === filter || workers.some((one) => isRank(one, filter)));
  return exact.length ? exact : all.filter(({ node }) => node.toLowerCase().includes(filter.toLowerCase()));
}

function isRank(worker, filter) {
  return worker.rank != null && String(worker.rank) === filter;
}

function map(all, view) {
  const workers = all.flatMap((node) => node.workers);
  const troubled = workers.filter(({ tone }) => tone === "bad" || tone === "warn").length;
  const label = `${counted(workers.length, "worker")} on ${counted(all.length, "node")}, ${number(troubled)} with problems`;
  const select = (node) => () => view.change({ filter: view.filter === node ? "" : node, page: 0 });
  // The tooltips leave out the step, so that an update of a healthy job changes no element.
  return h("div.map", { key: "map", role: "img", "aria-label": label }, all.map(({ node, workers, badges }) =>
    h("span", { key: node, title: node, class: view.filter === node && "selected", onclick: select(node) },
      workers.length === 0 && h("i.cell", { class: badges[0]?.[0] === "bad" && "bad" }),
      workers.map(({ tone, rank }) => h("i.cell", { class: tone, title: `${rank == null ? "spare" : `rank ${rank}`} on ${node}` })))));
}

function row(node, filter, actions) {
  const drained = node.drained != null;
  const [verb, action] = drained ? ["Undrain", actions?.undrain] : ["Drain", actions?.drain];
  return h("li", { key: node.node },
    h("div.name", null,
      h("b", null, node.node), " ",
      node.badges.map(([tone, text]) => [badge(tone, text), " "])),
    h("div.workers", null, node.workers.map((worker) => chip(worker, filter, actions))),
    action && node.state && h("button.drain", { "aria-label": `${verb} ${node.node}`, onclick: () => action(node) }, verb),
    h("div.readings", null,
      drained && h("p", null, `drained: ${node.drained}`),
      node.workers.map(({ move }) => move && h("p.busy", null, migrationLine(move))),
      healthLines(node.health),
      routineFacts(node)));
}

function chip(worker, filter, actions) {
  const props = {
    key: worker.worker,
    class: `${worker.tone} ${isRank(worker, filter) ? "selected" : ""}`,
    title: worker.text(),
    "data-rank": worker.rank,
  };
  if (!actions || !worker.movable) return h("span.chip", props, worker.label);
  const onclick = () => actions.migrate(worker);
  return h("button.chip", { ...props, "aria-label": `Migrate rank ${worker.rank}`, onclick }, worker.label);
}

function migrationLine({ rank, stage, waits }) {
  return `migrating rank ${rank}: ${stage}${waits ? `, waiting for ${waits}` : ""}`;
}

function inSlot(slot, text) {
  return slot == null ? text : `slot ${slot}: ${text}`;
}

/** Return the node's warnings and critical readings, and what the health policy decided. */
function healthLines(health) {
  if (!health) return [];
  const verdicts = [[null, health], ...Object.entries(health.slots)].filter(([, one]) => one.verdict);
  return [
    health.readings.filter(({ severity }) => severity in SEVERITY_TONES).map(({ severity, slot, source, text }) =>
      h("p", { class: SEVERITY_TONES[severity] }, inSlot(slot, `${source} ${text}`))),
    verdicts.map(([slot, { verdict }]) => h("p", null, inSlot(slot, `policy: ${verdict}`))),
  ];
}

/** Return the node's labels, which unfold to its informational readings. */
function routineFacts({ labels, health }) {
  const plain = (health?.readings ?? []).filter(({ severity }) => !(severity in SEVERITY_TONES));
  const words = Object.entries(labels ?? {}).map(([name, value]) => `${name}=${value}`);
  if (plain.length === 0) return words.length > 0 && h("p", null, words.join(", "));
  return h("details", null,
    h("summary.faint", null, [counted(plain.length, "reading"), ...words].join(", ")),
    plain.map(({ slot, source, text }) => h("p", null, inSlot(slot, `${source} ${text}`))));
}
