// The parts that the views of keys, locks, elections, queues and leases share.

import { byId, element, onRefresh, update } from "./dom.js";
import { poll } from "./poller.js";

/**
 * Replace the current view with the elements `fixed` and the polled results of `load`, which
 * `render` converts to elements. `deniedHint` follows a permission error. Return a stop function.
 */
export function openView({ fixed, load, render, deniedHint = "", interval, isSearch }) {
  const status = element("p", { id: "status", role: "status" }, "Loading …");
  const results = element("div", { id: "results" });
  byId("view").replaceChildren(...fixed, status, results);
  let hasShownData = false;
  const { stop, refresh } = poll({
    load,
    interval,
    isSearch,
    show(result) {
      hasShownData = true;
      status.textContent = status.className = results.className = "";
      update(results, ...render(result));
    },
    fail(error) {
      const isDenied = error.status === 403;
      // The viewer has lost a permission. Open the view again, because its other parts show data too.
      if (isDenied && hasShownData) return window.dispatchEvent(new Event("hashchange"));
      update(status, `Cannot load this view: ${error.message}. ${isDenied ? deniedHint : ""}`);
      status.className = "failure";
      results.className = "stale";
    },
  });
  onRefresh(results, refresh);
  return stop;
}
