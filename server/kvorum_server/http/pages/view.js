// The parts that the views of keys, locks, elections, queues and leases share.

import { byId, element, update } from "./dom.js";
import { href } from "./links.js";
import { poll } from "./poller.js";

/**
 * Replace the current view with the elements `fixed` and the polled results of `load`, which
 * `render` converts to elements. `deniedHint` follows a permission error. Return a stop function.
 */
export function openView({ fixed, load, render, deniedHint = "", interval }) {
  const status = element("p", { id: "status", role: "status" }, "Loading …");
  const results = element("div", { id: "results" });
  byId("view").replaceChildren(...fixed, status, results);
  let hasShownData = false;
  return poll({
    load,
    interval,
    show(result) {
      hasShownData = true;
      status.textContent = status.className = results.className = "";
      update(results, ...render(result));
    },
    fail(error) {
      const isDenied = error.status === 403;
      // The viewer has lost a permission. Open the view again, because its other parts show data too.
      if (isDenied && hasShownData) return window.dispatchEvent(new Event("hashchange"));
      status.textContent = `Cannot load this view: ${error.message}. ${isDenied ? deniedHint : ""}`;
      status.className = "failure";
      results.className = "stale";
    },
  });
}

/** Create a form that opens `view` with new parameters. `fields` has their current values. */
export function searchForm(view, fields) {
  const labels = Object.entries(fields).map(([name, value]) => element("label", {}, name,
    element("input", { id: name, name, value, autocomplete: "off", autocapitalize: "off", spellcheck: "false" })));
  const form = element("form", { class: "search" }, ...labels, element("button", {}, "Show"));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    location.hash = href(view, Object.fromEntries(new FormData(form)));
  });
  return form;
}
