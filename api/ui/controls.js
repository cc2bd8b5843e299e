// Building blocks of the dialogs: buttons, lists of facts, error messages and token entry.

import { ApiError, token } from "./api.js";
import { element, printable, printableLines, setText } from "./text.js";

const TOAST_MS = 6000;
const NO_RESPONSE = "No response, so the change may or may not have been applied. Check the current state before you try again.";

export const $ = (id) => document.getElementById(id);

export function button(label, run, danger = false) {
  const control = element(danger ? "button.danger" : "button", label);
  control.type = "button";
  control.addEventListener("click", run);
  return control;
}

export const link = (text, href) => Object.assign(element("a", text), { href });

/** Replace the children of `target` with `make()` only if `data` has changed, which keeps the focus and selected text. */
export function redraw(target, data, make) {
  const stamp = JSON.stringify(data);
  if (target.stamp === stamp) return;
  target.stamp = stamp;
  target.replaceChildren(...make());
}

/** Fill a description list with `[name, values]` pairs. A value is a text or a link. Names without values are omitted. */
export function drawFacts(list, facts) {
  redraw(list, facts.map((fact) => fact.flat().map(String)), () => facts.filter(([, values]) => values.length).flatMap(([name, values]) =>
    [element("dt", printable(name)), ...values.map((value) => element("dd", value instanceof Node ? value : printableLines(value, 4000)))]));
}

/**
 * Fill and return the dialog that lists the facts of a row.
 *
 * `action`: a button. `pending`: the name of one more fact and a promise of its values.
 */
export function drawDetails(title, facts, { action, pending } = {}) {
  const list = $("details-facts");
  setText($("details-name"), printable(title));
  drawFacts(list, pending ? [...facts, [pending[0], ["Loading …"]]] : facts);
  const { stamp } = list;
  pending?.[1].then((values) => list.stamp === stamp && drawFacts(list, [...facts, [pending[0], values]]));
  $("details-actions").replaceChildren(...(action ? [action] : []));
  return $("details-dialog");
}

/** Display the error of a request, with a way to enter another token if that may help. */
export function showError(target, error, noResponse = NO_RESPONSE) {
  const hasResponse = error instanceof ApiError;
  target.replaceChildren(hasResponse ? printable(error.message, 600) : noResponse);
  if (hasResponse && error.isAuthError) {
    target.append(" ", button(token.get() ? "Use another token…" : "Enter a token…", () => askForToken(error.message)));
  }
}

/** Run a write once: further clicks on `control` are ignored meanwhile. An error is displayed in `errors`. */
export async function submit(control, errors, run) {
  if (control.ariaDisabled) return;
  control.ariaDisabled = "true"; // `disabled` would drop the focus
  setText(errors, "");
  try {
    await run();
  } catch (error) {
    showError(errors, error);
  } finally {
    control.ariaDisabled = null;
  }
}

/** Keep a dialog open, and warn before the page is left, while `isUnsaved()`. `blocked` is called after an attempt to close it. */
export function protect(dialog, isUnsaved, blocked) {
  const block = (event) => {
    if (!isUnsaved()) return;
    event.preventDefault();
    if (!dialog.open) dialog.showModal(); // browsers do not let a page cancel repeated close requests
    blocked();
  };
  dialog.addEventListener("keydown", (event) => event.key === "Escape" && block(event));
  dialog.addEventListener("cancel", block);
  dialog.addEventListener("close", block);
  addEventListener("beforeunload", (event) => isUnsaved() && event.preventDefault());
}

export function showToast(text) {
  setText($("toast"), text);
  clearTimeout(showToast.timer);
  showToast.timer = setTimeout(() => setText($("toast"), ""), TOAST_MS);
}

/** Show who is signed in. `name` comes from the node, which knows none if it does not check tokens. */
export function drawSignIn(name) {
  const label = token.get() ? name ?? token.get().match(/^([a-z0-9@-]+)[~.]/)?.[1] ?? "Signed in" : "Sign in";
  setText($("token"), printable(label));
  $("token").title = token.get() ? "The token in use. Click to change it or to sign out." : "";
  $("token").classList.toggle("signed-in", Boolean(token.get()));
}

/** Open the token dialog. `reason`: the error of the last request, or "". */
export function askForToken(reason = "") {
  setText($("token-reason"), printable(reason, 600));
  $("token-field").value = token.get();
  $("token-forget").hidden = !token.get();
  $("token-dialog").showModal();
}

/** Connect the buttons that all dialogs share. `tokenChanged` is called after a token is entered or forgotten. */
export function listenToDialogs(tokenChanged) {
  const use = (value) => {
    token.set(value);
    $("token-dialog").close();
    tokenChanged();
  };
  $("token-form").addEventListener("submit", (event) => {
    event.preventDefault();
    use($("token-field").value.trim());
  });
  $("token-forget").addEventListener("click", () => use(""));
  for (const control of document.querySelectorAll("[data-close]")) {
    control.addEventListener("click", () => control.closest("dialog").close());
  }
}
