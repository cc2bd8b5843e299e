// The URL, which holds all that is displayed: `#PATH?NAME=VALUE&…`. User input changes the URL, and the pages follow it.

const PAGES = ["map", "projects", "hosts", "keys", "sessions", "tokens", "audit"]; // at /NAME; any other path is a service, or empty

/** `query` has the search as `q`, and the filters, the start of the list and the open dialogs of the page. */
export const route = { page: "", path: "", query: {} };

const dialogs = new Map(); // by parameter: its value, and the dialog that displays it
let listener = () => {};

export const pageOf = (path) => PAGES.find((page) => path === `/${page}`) ?? "services";

/** Return the URL fragment of a path and its parameters. Empty ones are omitted, and the chosen namespace is kept. */
export function hashOf(path, query = {}) {
  const text = String(new URLSearchParams(Object.entries({ scope: route.query.scope, ...query }).filter(([, value]) => value))).replaceAll("%2F", "/");
  return `#${path}${text && `?${text}`}`;
}

function read() {
  const before = { ...route };
  const [path, ...query] = location.hash.slice(1).split("?");
  Object.assign(route, { page: pageOf(path), path, query: Object.fromEntries(new URLSearchParams(query.join("?"))) });
  listener(before);
}

/** Change some parameters, or the path. With `replace`, Back skips the current URL. */
export function go(changes, { path = route.path, replace = false } = {}) {
  const hash = hashOf(path, { ...route.query, ...changes });
  history[replace || hash === hashOf(route.path, route.query) ? "replaceState" : "pushState"](null, "", hash);
  read();
}

/** Call `changed(previousRoute)` now and after every change of the URL. */
export function listenToRoute(changed) {
  listener = changed;
  addEventListener("hashchange", read);
  read();
}

/** Put a dialog in the URL, which opens it. */
export function openDialog(name, value) {
  dialogs.delete(name); // it may have been closed so recently that its event is still to come
  go({ [name]: value });
}

/**
 * Open or close the dialog that the parameter `name` stands for, and return whether it now agrees with the URL.
 *
 * `fill(value)` fills the dialog and returns it, or returns nothing if the data is missing.
 */
export function syncDialog(name, fill) {
  const [value, shown] = [route.query[name], dialogs.get(name)];
  if (shown && shown.value === value && shown.page === route.page) return true;
  dialogs.delete(name);
  if (shown) for (const each of [document.getElementById("change"), shown.dialog]) each.close();
  const dialog = value && fill(value);
  if (!dialog) return !value;
  dialogs.set(name, { value, dialog, page: route.page });
  dialog.onclose = () => !dialog.open && dialogs.get(name)?.dialog === dialog && go({ [name]: "" });
  if (!dialog.open) dialog.showModal();
  return true;
}
