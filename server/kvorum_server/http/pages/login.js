// Handles the login form and the logout button.

import { postJson } from "./api.js";
import { byId } from "./dom.js";

export function showLogin(isShown) {
  if (byId("login").hidden === !isShown) return;
  byId("login").hidden = !isShown;
  document.querySelector("main").hidden = isShown;
  byId("about").textContent = "";
  if (!isShown) return;
  byId("logout").hidden = true;
  byId("user").focus();
}

/** Handle logins and logouts. `onLogin` is called after each successful login. */
export function handleLogins(onLogin) {
  byId("login").addEventListener("submit", async (event) => {
    event.preventDefault();
    byId("refusal").textContent = "";
    try {
      await postJson("login", { user: byId("user").value, password: byId("password").value });
      byId("password").value = "";
      onLogin();
    } catch (error) {
      byId("refusal").textContent = error.message;
    }
  });
  byId("logout").addEventListener("click", async () => {
    await postJson("logout", {});
    location.reload();  // clear all displayed data
  });
}
