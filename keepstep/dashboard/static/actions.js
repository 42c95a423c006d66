// Migrate, drain and undrain, each after a confirmation in a dialog that asks for the write token.

import { post } from "./api.js";
import { h, render } from "./dom.js";
import { counted } from "./format.js";

const TOAST_MS = 6000;

const dialog = document.getElementById("confirm");
const form = dialog.querySelector("form");
const fields = form.elements;
const errorLine = document.getElementById("confirm-error");
const toast = document.getElementById("toast");

let writeToken = ""; // only in memory, and only once the server has accepted it
let toastTimer = null;

/** Return the actions on a job. `onAccepted` is called when the controller has accepted one. */
export function actionsFor(status, onAccepted) {
  const ask = (request) => confirm(request, onAccepted);
  return {
    migrate: (worker) => ask({
      verb: "Migrate",
      subject: `rank ${worker.rank}`,
      text: ["A spare or a new worker takes over this rank. Training pauses briefly for the switch.", worker.text()],
      route: "moves",
      body: { rank: worker.rank },
      targets: targets(status),
      hasReason: true,
    }),
    drain: ({ node, workers }) => ask({
      verb: "Drain",
      subject: node,
      text: [
        "Its ranks migrate to other nodes as these have room. It gets no new ones until you undrain it.",
        `It runs ${counted(workers.filter(({ rank }) => rank != null).length, "rank")}.`,
      ],
      route: "drains",
      body: { node },
      hasReason: true,
    }),
    undrain: ({ node, drained }) => ask({
      verb: "Undrain",
      subject: node,
      text: ["The node can get ranks and spares again.", `It was drained for this reason: ${drained}`],
      route: "undrains",
      body: { node },
    }),
  };
}

/** Return the usable nodes that have a spare or a free slot. */
function targets(status) {
  return status.nodes.filter(({ node, state, slots, ranks }) =>
    state === "connected" && slots > ranks.length && !Object.hasOwn(status.draining, node));
}

function confirm(request, onAccepted) {
  const { verb, subject, text: [effect, facts], targets, hasReason } = request;
  form.reset();
  render(document.getElementById("confirm-title"), `${verb} ${subject}?`);
  render(document.getElementById("confirm-text"), h("p", null, effect), h("p.faint", null, facts));
  render(fields.to, h("option", null, "The best spare on any node"), (targets ?? []).map(({ node, spares }) =>
    h("option", null, `${node} (${spares ? counted(spares, "spare") : "free slot"})`)));
  render(fields.confirm, verb);
  render(errorLine);
  show(fields.to, targets != null);
  show(fields.reason, hasReason);
  show(fields.token, !writeToken);
  form.onsubmit = (event) => {
    event.preventDefault();
    submit(request, onAccepted);
  };
  fields.cancel.onclick = () => dialog.close();
  dialog.showModal();
}

async function submit({ verb, subject, route, body, targets, hasReason }, onAccepted) {
  const token = writeToken || fields.token.value.trim();
  const to = targets?.[fields.to.selectedIndex - 1]?.node;
  const reason = (hasReason && fields.reason.value.trim()) || undefined;
  // A request that has been sent cannot be cancelled.
  fields.confirm.disabled = fields.cancel.disabled = true;
  render(errorLine);
  try {
    await post(route, { ...body, to, reason }, token);
    writeToken = token;
    form.reset();
    dialog.close();
    notify(`${verb} ${subject}: accepted`);
    onAccepted();
  } catch (error) {
    const unknown = error.status === 0 ? ". The request may have arrived: check the job before you repeat it." : "";
    render(errorLine, `${error.status ? "Rejected" : "No answer"}: ${error.message}${unknown}`);
    if (!dialog.open) notify(`${verb} ${subject}: ${error.message}`);
    if (error.status === 403) {
      writeToken = "";
      show(fields.token, true);
      fields.token.select();
    }
  } finally {
    fields.confirm.disabled = fields.cancel.disabled = false;
  }
}

function show(field, shown) {
  field.closest("label").hidden = field.disabled = !shown;
}

function notify(text) {
  render(toast, h("p", null, text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => render(toast), TOAST_MS);
}
