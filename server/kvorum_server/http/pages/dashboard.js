// Starts the dashboard, and opens the view that the URL names.

import { openChange } from "./change.js";
import { pollCluster } from "./cluster.js";
import { byId } from "./dom.js";
import { openKey } from "./key.js";
import { openKeys } from "./keys.js";
import { openLeases } from "./leases.js";
import { currentView } from "./links.js";
import { handleLogins } from "./login.js";
import { openRecipes } from "./recipes.js";

const VIEWS = {
  keys: openKeys, key: openKey, locks: openRecipes, elections: openRecipes, queues: openRecipes, leases: openLeases,
  change: openChange,
};

let stopView;

function navigate() {
  const [view, parameters] = currentView();
  stopView?.();
  byId("view").replaceChildren();
  byId("cluster").hidden = view !== "cluster";
  for (const tab of document.querySelectorAll("nav a"))
    tab.ariaCurrent = tab.hash.startsWith(`#/${view === "change" ? "keys" : view}`) ? "page" : null;
  stopView = VIEWS[view]?.(parameters, view);
}

const stopCluster = pollCluster();
window.addEventListener("hashchange", navigate);
navigate();
handleLogins(() => {
  window.removeEventListener("hashchange", navigate);
  stopCluster();
  stopView?.();
});
