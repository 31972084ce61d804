// The form that filters a listing.

import { ESCAPES_HELP, escape, typedBytes, unescape } from "./bytes.js";
import { checkbox, element, refreshView, textInput } from "./dom.js";
import { href } from "./links.js";
import { plainName } from "./text.js";

/** Create a form that opens `view` with the parameters that `read` returns, unless it returns null. */
export function searchForm(view, read, ...fields) {
  const form = element("form", { class: "search" }, ...fields, element("button", {}, "Show"));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const parameters = read();
    if (parameters === null) return;
    if (location.hash === href(view, parameters)) refreshView();
    else location.hash = href(view, parameters);
  });
  return form;
}

/**
 * Create a search form for names, which are taken as typed unless the user chooses escapes. `names`
 * has the current values, escaped as in the URL. `choices` has a checkbox for each further parameter.
 */
export function nameSearchForm(view, names, choices = {}) {
  const needsEscapes = Object.values(names).some((value) => plainName(unescape(value)) === null);
  const escapes = checkbox("escapes", needsEscapes, ESCAPES_HELP);
  const inputs = Object.entries(names).map(([id, value]) =>
    textInput({ id, value: needsEscapes ? escape(unescape(value)) : plainName(unescape(value)) }));
  const problem = element("p", { class: "failure", role: "alert" });

  function read() {
    const typed = inputs.map((input) => typedBytes(input.value, escapes.control.checked));
    problem.textContent = typed.includes(null) ? `A backslash starts no escape. ${ESCAPES_HELP}` : "";
    if (typed.includes(null)) return null;
    return Object.fromEntries([
      ...inputs.map((input, index) => [input.id, escape(typed[index])]),
      ...Object.entries(choices).map(([name, label]) => [name, label.control.checked ? "on" : undefined]),
    ]);
  }

  const labels = inputs.map((input) => element("label", {}, input.id, input));
  const form = searchForm(view, read, ...labels, ...Object.values(choices), escapes);
  form.append(problem);
  return form;
}
