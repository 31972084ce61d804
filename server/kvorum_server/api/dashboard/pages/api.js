// Sends requests to the node that served the page.

import { refreshView } from "./dom.js";

const TIMEOUT_MS = 15_000;

/** Return the JSON response of `path`. Throw an error that has the HTTP `status`, if there is one. */
export async function request(path, query = {}, options = {}) {
  const cookies = document.cookie;
  let response;
  try {
    response = await fetch(`${path}?${new URLSearchParams(query)}`,
      { signal: AbortSignal.timeout(TIMEOUT_MS), ...options });
    if (response.ok) return await response.json();
  } catch {
    throw new Error(`${location.host} is not responding; open the dashboard on another node`);
  }
  const body = await response.json().catch(() => ({ error: `HTTP status ${response.status}` }));
  // The rejection of an earlier login must not end the current one.
  if (response.status === 401 && document.cookie === cookies) window.dispatchEvent(new Event("unauthenticated"));
  throw Object.assign(new Error(body.error), { status: response.status });
}

export const postJson = (path, message) => request(path, {}, {
  method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(message),
});

/** Like `request`, and then refresh the view. A failed write may also have changed something, or met a change. */
export const write = (path, query, options) => request(path, query, options).finally(refreshView);

/** Return the message for the `error` of a write. A node or proxy can send a 5xx status after the write was applied. */
export const writeFailure = (error) => (error.status < 500 ? error.message : `The write may or may not have been applied: ${error.message}`);
