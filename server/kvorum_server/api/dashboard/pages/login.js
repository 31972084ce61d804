// Handles logins and logouts, and clears the page when its access ends.

import { postJson } from "./api.js";
import { confirmed } from "./confirm.js";
import { byId, element } from "./dom.js";
import { drafts } from "./drafts.js";

// The part of the login token that scripts can read. A viewer with a certificate has none.
const SESSION_COOKIE = "kvorum-session";
// Changes with each logout, so that other tabs can distinguish a logout from an expiry. Like the
// login, and unlike the browser's storage, a cookie is shared by all ports of a host.
const LOGOUT_COOKIE = "kvorum-logout";
const CHECK_MS = 500;

const cookie = (name) => document.cookie.split("; ").find((one) => one.startsWith(`${name}=`));

function deleteSession() {
  document.cookie = `${LOGOUT_COOKIE}=${Date.now()}; path=/; samesite=strict`;
  // A proxy may have changed the cookie's path to any prefix of the page's path.
  for (let end = 1; end <= location.pathname.length; end++)
    document.cookie = `${SESSION_COOKIE}=; max-age=0; path=${location.pathname.slice(0, end)}`;
}

/**
 * Call `start` now and after each login. When access ends, call the function that `start` returned,
 * and replace all data with the login form. The page is never reloaded, which would lose the drafts.
 */
export function handleLogins(start) {
  const blank = document.querySelector("main").cloneNode(true);
  let session = cookie(SESSION_COOKIE);
  let logout = cookie(LOGOUT_COOKIE);
  let stop = start();

  function endAccess() {
    if (!byId("login").hidden) return;
    stop();
    document.querySelector("main").remove();
    byId("about").textContent = byId("age").textContent = byId("viewer").textContent = "";
    byId("logout").hidden = true;
    byId("kept").hidden = !drafts.size;
    byId("login").hidden = false;
    byId("user").focus();
  }

  function beginAccess() {
    byId("login").reset();
    byId("login").hidden = true;
    byId("login").after(blank.cloneNode(true));
    byId("refusal").textContent = "";
    byId("logout").hidden = false;
    stop = start();
  }

  function discardDrafts() {
    drafts.clear();
    byId("kept").hidden = true;
  }

  // All tabs share the cookies, so this also notices their logins and logouts, and the expiry.
  function checkSession() {
    if (cookie(SESSION_COOKIE) === session && cookie(LOGOUT_COOKIE) === logout) return;
    if (cookie(LOGOUT_COOKIE) !== logout) discardDrafts();
    session = cookie(SESSION_COOKIE);
    logout = cookie(LOGOUT_COOKIE);
    endAccess();
    if (session) beginAccess();
  }

  setInterval(checkSession, CHECK_MS);
  document.addEventListener("visibilitychange", checkSession);
  window.addEventListener("unauthenticated", endAccess);
  byId("discard").addEventListener("click", discardDrafts);
  byId("logout").hidden = !session;
  byId("logout").addEventListener("click", async () => {
    if (drafts.size && !await confirmed("Log out?", "Log out", element("p", {}, "The text that you have not saved is discarded."))) return;
    deleteSession();
    checkSession();
  });
  byId("login").addEventListener("submit", async (event) => {
    event.preventDefault();
    byId("refusal").textContent = "";
    try {
      await postJson("login", { user: byId("user").value, password: byId("password").value });
      checkSession();
      if (!byId("login").hidden) beginAccess();  // the new token can equal the previous one
    } catch (error) {
      byId("refusal").textContent = error.message;
    }
  });
}
