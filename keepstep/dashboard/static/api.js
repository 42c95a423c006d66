// Talk to the dashboard's server.

const STORAGE_KEY = "keepstep-token";
const POST_TIMEOUT_MS = 30_000;

let viewToken = "";

/** A failed request. `status` is the HTTP status, or 0 if the server did not answer. */
export class RequestError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Use the token in `text`, which is a token or a dashboard URL, and remember it for this tab. */
export function setToken(text) {
  viewToken = new URLSearchParams(text.split("#")[1]).get("token") ?? text.trim();
  try {
    sessionStorage.setItem(STORAGE_KEY, viewToken);
  } catch {
    // Storage is disabled, so a reload needs the URL again.
  }
}

/** Take the token from the URL and remove it there, out of screenshots. Return whether there is a token. */
export function adoptToken() {
  if (location.hash.startsWith("#token=")) {
    setToken(location.hash);
    history.replaceState(null, "", location.pathname);
  }
  try {
    viewToken ||= sessionStorage.getItem(STORAGE_KEY) ?? "";
  } catch {
    // Storage is disabled.
  }
  return viewToken !== "";
}

function get(name, timeoutMs) {
  return request(name, { timeoutMs });
}

export async function post(name, body, writeToken) {
  // A page is secure on loopback and with HTTPS. Any other would send the job's token in clear text.
  if (!isSecureContext) throw new RequestError(403, "the token is not sent over plain HTTP: use an SSH tunnel or HTTPS");
  const headers = { "Content-Type": "application/json", "X-Keepstep-Write-Token": writeToken };
  return request(name, { method: "POST", body: JSON.stringify(body), headers, timeoutMs: POST_TIMEOUT_MS });
}

async function request(name, { timeoutMs, headers, ...options }) {
  try {
    headers = new Headers({ ...headers, Authorization: `Bearer ${viewToken}` });
  } catch {
    throw new RequestError(options.method ? 403 : 401, "the token has characters that no token has");
  }
  let response, text;
  try {
    const signal = AbortSignal.timeout(timeoutMs);
    response = await fetch(`api/${name}`, { ...options, headers, signal, cache: "no-store" });
    text = await response.text();
  } catch {
    throw new RequestError(0, "the dashboard's server did not answer");
  }
  let answer = null;
  try {
    answer = JSON.parse(text);
  } catch {
    // A proxy's error page, for example.
  }
  if (response.ok && answer) return answer;
  throw new RequestError(response.status, answer?.error ?? `unexpected answer (HTTP ${response.status})`);
}

/** Fetches one document repeatedly, with at most one request in flight. */
export class Poller {
  /** The last document, which is kept when a later request fails. */
  value = null;
  /** The RequestError of the last request, or null. */
  error = null;
  #timer = null;
  #busy = false;
  #again = false;

  /** `delayMs()` returns the pause before the next request, or null to wait for `refresh`. */
  constructor(name, { timeoutMs, delayMs, onChange }) {
    Object.assign(this, { name, timeoutMs, delayMs, onChange });
  }

  /** Fetch now, or right after the request in flight, whose answer may already be out of date. */
  async refresh() {
    this.#again = this.#busy;
    if (this.#busy) return;
    clearTimeout(this.#timer);
    this.#busy = true;
    try {
      [this.value, this.error] = [await get(this.name, this.timeoutMs), null];
    } catch (error) {
      this.error = error;
    }
    this.#busy = false;
    const delayMs = this.#again ? 0 : this.delayMs();
    if (delayMs != null) this.#timer = setTimeout(() => this.refresh(), delayMs);
    this.onChange();
  }
}
