// Starts the dashboard, and opens the view that the URL names.

import { fromText } from "./bytes.js";
import { openChange } from "./change.js";
import { hideCluster, pollCluster } from "./cluster.js";
import { byId, element, update } from "./dom.js";
import { keepDraftsOf, showDrafts } from "./drafts.js";
import { openKey } from "./key.js";
import { openKeys } from "./keys.js";
import { openLeases } from "./leases.js";
import { currentView } from "./links.js";
import { handleLogins } from "./login.js";
import { openRecipes } from "./recipes.js";
import { nameElement } from "./text.js";
import { pollViewer, viewer } from "./viewer.js";

const VIEWS = {
  keys: openKeys, key: openKey, locks: openRecipes, elections: openRecipes, queues: openRecipes, leases: openLeases,
  change: openChange,
};

let stopView;
let stopCluster;

function navigate() {
  const [view, parameters] = currentView(viewer.status ? "cluster" : "keys");
  stopView?.();
  byId("view").replaceChildren();
  byId("cluster").hidden = view !== "cluster";
  for (const tab of document.querySelectorAll("nav a"))
    tab.ariaCurrent = tab.hash.startsWith(`#/${view === "change" ? "keys" : view}`) ? "page" : null;
  stopView = VIEWS[view]?.(parameters, view);
  showDrafts();
}

/** Build the page for the current user and permissions. */
function showViewer() {
  keepDraftsOf(`${viewer.number} ${viewer.user}`);
  update(byId("viewer"), ...(viewer.editing ? [] : [element("span", { class: "tag" }, "read-only")]),
    ...(viewer.user ? [nameElement(fromText(viewer.user))] : []));
  for (const tab of document.querySelectorAll("nav .needs-status")) tab.hidden = !viewer.status;
  stopCluster?.();
  stopCluster = viewer.status ? pollCluster() : hideCluster();
  window.addEventListener("hashchange", navigate);
  navigate();
}

handleLogins(() => {
  const stopViewer = pollViewer(showViewer, (error) => {
    byId("about").textContent = `Cannot load the dashboard: ${error.message}.`;
  });
  return () => {
    window.removeEventListener("hashchange", navigate);
    stopViewer();
    stopCluster?.();
    stopView?.();
  };
});
