// Poll the server's documents, and redraw the panels that depend on each.

import { actionsFor } from "./actions.js";
import { adoptToken, Poller, setToken } from "./api.js";
import { charts } from "./charts.js";
import { render, visible } from "./dom.js";
import { guarantee } from "./guarantee.js";
import { incidents } from "./incidents.js";
import { network } from "./network.js";
import { nodes } from "./nodes.js";
import { connectionBanner, header, headlineFigures, protectionBanner } from "./overview.js";

const STATE_MS = 400;
const HIDDEN_STATE_MS = 2000; // a hidden tab only keeps its title current
const STATE_TIMEOUT_MS = 10_000;
const DETAILS_TIMEOUT_MS = 60_000;

const byId = (id) => document.getElementById(id);

/** What the user has selected. */
const view = {
  filter: "",
  page: 0,
  oldestIncident: Infinity,
  measure: "p50",
  change(changes) {
    Object.assign(view, changes);
    if (byId("filter").value !== view.filter) byId("filter").value = view.filter;
    draw("measure" in changes ? drawNetwork : drawJob);
  },
};

const state = new Poller("state", { timeoutMs: STATE_TIMEOUT_MS, delayMs: stateDelayMs, onChange: stateChanged });
const details = {
  figures: detailsPoller("figures", 2000, drawJob, drawCharts),
  health: detailsPoller("health", 5000, drawJob),
  network: detailsPoller("network", 5000, drawNetwork),
  guarantee: detailsPoller("guarantee", 10_000, drawGuarantee),
};
let lastEvents = null;

function connection() {
  if (!state.error) return state.value?.connection;
  // The server of `keepstep run` exits with its job.
  return state.value?.status.exit_code == null ? "offline" : "ended";
}

function stateDelayMs() {
  if (state.error?.status === 401 || connection() === "ended") return null;
  return document.hidden ? HIDDEN_STATE_MS : STATE_MS;
}

function detailsPoller(name, intervalMs, ...panels) {
  // After the end, only a document that is still being computed is worth another request.
  const finished = () => connection() === "ended" && poller.error?.status !== 503;
  const poller = new Poller(name, {
    timeoutMs: DETAILS_TIMEOUT_MS,
    delayMs: () => (document.hidden || connection() === "offline" || finished() ? null : intervalMs),
    onChange: () => draw(...panels),
  });
  return poller;
}

function refreshDetails() {
  if (state.value && !state.error) Object.values(details).forEach((poller) => poller.refresh());
}

function stateChanged() {
  const rejected = state.error?.status === 401;
  showLogin(rejected, rejected && "The token was not accepted. It may belong to another job.");
  if (rejected) lastEvents = null;
  else {
    const { incidents, incident } = state.value?.status ?? {};
    const events = JSON.stringify([connection(), incidents, incident?.state]);
    if (events !== lastEvents) refreshDetails();
    lastEvents = events;
    render(byId("connection"), connectionBanner(state.value, connection(), state.error));
    document.body.dataset.connection = connection();
    draw(drawJob);
  }
}

function showLogin(shown, error) {
  byId("login").hidden = !shown;
  document.querySelector("main").hidden = shown || !state.value;
  render(byId("login-error"), error);
  if (shown) {
    render(byId("connection"));
    byId("header").querySelector(".link")?.remove();
    document.title = "Keepstep";
  }
}

function draw(...panels) {
  if (state.value && byId("login").hidden) panels.forEach((panel) => panel());
}

/** Return why a document is out of date, unless the connection banner says so already. */
function problem(poller) {
  return ["offline", "down"].includes(connection()) ? null : poller.error?.message;
}

function drawJob() {
  const { status } = state.value;
  const { figures, health } = details;
  const actions = connection() === "live" && status.exit_code == null ? actionsFor(status, () => state.refresh()) : null;
  const summary = ["offline", "down"].includes(connection()) ? "reconnecting" : status.state;
  document.title = visible(`${status.job}: ${summary} - Keepstep`);
  render(byId("header"), header(status, figures.value, connection()));
  render(byId("protection"), protectionBanner(state.value, connection()));
  render(byId("figures"), headlineFigures(status, figures.value, problem(figures)));
  render(byId("nodes"), nodes(state.value, health.value, problem(health), view, actions));
  render(byId("incidents"), incidents(state.value, figures.value, view));
}

function drawCharts() {
  const showIncident = (number) => view.change({ oldestIncident: Math.min(number, view.oldestIncident) });
  render(byId("charts"), charts(details.figures.value, showIncident));
}

function drawNetwork() {
  render(byId("network"), network(details.network.value, problem(details.network), view));
}

function drawGuarantee() {
  render(byId("guarantee"), guarantee(details.guarantee.value, problem(details.guarantee)));
}

function connect() {
  if (adoptToken()) state.refresh();
  else showLogin(true);
}

byId("filter").oninput = (event) => view.change({ filter: event.target.value, page: 0 });
byId("login").onsubmit = (event) => {
  event.preventDefault();
  setToken(event.target.elements.token.value);
  event.target.reset();
  state.refresh();
};
addEventListener("hashchange", () => location.hash.startsWith("#token=") && connect());
document.addEventListener("visibilitychange", () => {
  if (!document.hidden && byId("login").hidden && connection() !== "ended") {
    state.refresh();
    refreshDetails();
  }
});
connect();
