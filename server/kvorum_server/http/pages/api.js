// Sends requests to the node that served the page.

const TIMEOUT_MS = 15_000;

/** Return the JSON response of `path`. Throw an error that has the HTTP `status`, if there is one. */
export async function request(path, query = {}, options = {}) {
  let response;
  try {
    response = await fetch(`${path}?${new URLSearchParams(query)}`,
      { signal: AbortSignal.timeout(TIMEOUT_MS), ...options });
  } catch {
    throw new Error(`${location.host} is not responding; open the dashboard on another node`);
  }
  const body = await response.json().catch(() => ({ error: `HTTP status ${response.status}` }));
  if (response.ok) return body;
  if (response.status === 401) window.dispatchEvent(new Event("unauthenticated"));
  throw Object.assign(new Error(body.error), { status: response.status });
}

export const postJson = (path, message) => request(path, {}, {
  method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(message),
});
