// Handles logins and logouts, and clears the page when its access ends.

import { postJson } from "./api.js";
import { byId } from "./dom.js";

const SESSION_COOKIE = "kvorum-session";
const CHECK_MS = 500;

/** Return the part of the login token that scripts can read. A viewer with a certificate has none. */
const session = () => document.cookie.split("; ").find((cookie) => cookie.startsWith(`${SESSION_COOKIE}=`));

function deleteSession() {
  // A proxy may have changed the cookie's path to any prefix of the page's path.
  for (let end = 1; end <= location.pathname.length; end++)
    document.cookie = `${SESSION_COOKIE}=; max-age=0; path=${location.pathname.slice(0, end)}`;
}

/** Handle logins and logouts. When access ends, call `stop`, and replace all data with the login form. */
export function handleLogins(stop) {
  function endAccess() {
    if (!byId("login").hidden) return;
    stop();
    document.querySelector("main").remove();
    byId("about").textContent = byId("age").textContent = "";
    byId("logout").hidden = true;
    byId("login").hidden = false;
    byId("user").focus();
  }

  // All tabs share the cookie, so this also notices their logins and logouts, and its expiry.
  let known = session();
  function checkSession() {
    if (session() === known) return;
    known = session();
    if (known) location.reload();
    else endAccess();
  }

  setInterval(checkSession, CHECK_MS);
  document.addEventListener("visibilitychange", checkSession);
  window.addEventListener("unauthenticated", endAccess);
  byId("logout").hidden = !known;
  byId("logout").addEventListener("click", () => {
    deleteSession();
    checkSession();
  });
  byId("login").addEventListener("submit", async (event) => {
    event.preventDefault();
    byId("refusal").textContent = "";
    try {
      await postJson("login", { user: byId("user").value, password: byId("password").value });
      known = session();
      location.reload();
    } catch (error) {
      byId("refusal").textContent = error.message;
    }
  });
}
