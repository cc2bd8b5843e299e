// The entry point: state, requests and rendering. Changes are rendered at most once per animation frame.
// The UI is plain ES modules without third-party code or a build step, so that it works offline and needs no upkeep.
// The node's content security policy requires trusted types, so inserting HTML raises an error.

import { recheckAccess } from "./access.js";
import { ApiError, fetchAll, fetchJson, now, serialized } from "./api.js";
import { Audit } from "./audit.js";
import { drawCallers, fetchCalls } from "./calls.js";
import { loadResults } from "./checks.js";
import { Cluster } from "./cluster.js";
import { $, askForToken, drawSignIn, listenToDialogs, showToast } from "./controls.js";
import { InstanceDialog, openInstance } from "./instance.js";
import { Events, members } from "./events.js";
import { keepFocus } from "./focus.js";
import { Watch } from "./watch.js";
import { Hosts } from "./hosts.js";
import { Keys } from "./keys.js";
import * as list from "./list.js";
import { CallMap } from "./map.js";
import { fetchAbsent } from "./mesh.js";
import { Pager } from "./pager.js";
import { fetchProjects, Projects } from "./projects.js";
import { fetchScreen, isServiceKey, queryOf, Registry, serviceKeyOf } from "./registry.js";
import { go, hashOf, listenToRoute, pageOf, route, syncDialog } from "./route.js";
import { Rows } from "./rows.js";
import { drawPolicy, loadSelection } from "./selection.js";
import * as services from "./services.js";
import { Sessions } from "./sessions.js";
import * as status from "./status.js";
import { loadSites, loadSyncs } from "./syncs.js";
import { element, printable } from "./text.js";
import { Tokens } from "./tokens.js";
import { editCallers, editSplit } from "./traffic.js";

const TICK_MS = 1000;
const SILENT_MS = 40_000; // the node sends a line at least every 15 s, so a connection this quiet is dead
const CLUSTER_MS = 5000;
const CHANGES_PAUSE_MS = 500; // the changes within this time share one load
const OUTAGES_PAUSE_MS = 2000;
const TYPING_PAUSE_MS = 150;
const PLACEHOLDER = "Search by name, address, status:critical …";
const DIALOG_RESULTS_MS = 1500; // how long check results are reused
const ROW_RESULTS_MS = 5000;
const SELECTION_PAUSE_MS = 200;
const SELECTION_PAUSE_FACTOR = 4; // times the duration of the request, to limit the load from a large service

const view = { selected: "", find: "", show: "all", scope: "", after: "", servicesAfter: "", instance: "" };
// The connection to the node. `at` is the time of its last cluster status.
const link = { live: false, error: null, lastLineAt: performance.now(), at: 0, unreachable: false };

let registry = new Registry();
let loadTimer = 0;
let drawing = false;
let pageReadAt = 0;
let pageIsStale = true; // the next read of the page is not merely a poll
let searching = false; // the current URL comes from typing in the search field

const cluster = new Cluster($("cluster"));
const events = new Events($("events").querySelector("ol"));
const serviceOf = (item) => registry.services.get(serviceKeyOf(item));
const dialog = new InstanceDialog(serviceOf);
const pages = {
  map: new CallMap(), projects: new Projects(), hosts: new Hosts(() => scope.namespace, cluster),
  keys: new Keys(), sessions: new Sessions(), tokens: new Tokens(), audit: new Audit(),
};

const table = new Rows($("table").querySelector(".scroll"), $("table").querySelector(".space"), {
  make: list.make,
  fill: list.fill,
  open: (row) => (row.instance || row.event ? openInstance(row.instance ?? row.event) : select(row.service.key)),
});
const index = new Rows($("services").querySelector(".scroll"), $("services").querySelector(".space"), {
  make: services.make,
  fill: (target, row) => services.fill(target, row, view.selected),
  open: (row) => select(row.service?.key ?? ""),
});
const tablePager = new Pager($("instances"));
const indexPager = new Pager($("services"), "services_after");

// State

let scope = {}; // the namespace or service that is watched, if the user chose one or the token cannot read everything
let readsAll = false;
let namespaces = []; // to choose from, if the token can read everything
let watch = newWatch();

function newWatch() {
  return new Watch(scope, {
    changed: () => {
      link.lastLineAt = performance.now();
      followChanges();
    },
    live: (live, error) => {
      link.lastLineAt = performance.now();
      [link.live, link.error] = [live, error ?? null];
      if (live && !view.scope && !readsAll) {
        readsAll = true;
        followScope();
        loadCluster();
      }
      if (live) {
        events.reset(); // a restore may have replaced the revisions
        loadOutages();
      }
      if (live ? link.unreachable : !(error instanceof ApiError)) loadCluster(); // it tells whether the node responds
      if (error instanceof ApiError && error.status === 403 && !scope.service) narrow(error).catch(() => {});
      draw();
    },
  });
}

/** The token cannot read the entire scope, so switch to a namespace or service that it can read. */
async function narrow(error) {
  const { namespace } = scope;
  const found = namespace
    ? (await fetchJson(`api/v1/namespaces/${namespace}/services`)).services.map((service) => `${namespace}/${service.name}`)
    : (await fetchJson("api/v1/namespaces")).namespaces;
  if (!found.length) return;
  const options = found.map((name) => element("option", name));
  if (namespace) [...$("scope").options].find((option) => option.value === namespace).replaceWith(...options);
  else $("scope").replaceChildren(...options);
  $("scope").title = error.message;
  restart(scopeInUrl(found) ?? found[0]);
}

/** Return the namespace or service among `names` that contains what the URL refers to. */
function scopeInUrl(names) {
  const wanted = route.query.instance || (atServices() && route.path) || route.query.scope;
  return names.find((name) => `${wanted}/`.startsWith(`${name}/`));
}

/** Watch the scope that the URL asks for. */
function followScope() {
  const wanted = readsAll ? route.query.scope ?? "" : scopeInUrl([...$("scope").options].map((option) => option.value));
  if (wanted !== undefined && wanted !== view.scope) restart(wanted);
}

function tokenChanged() {
  [readsAll, namespaces] = [false, []];
  Object.assign($("scope"), { length: 0, stamp: null, title: "" });
  recheckAccess();
  drawSignIn();
  restart("");
}

/** Start again with the scope NAMESPACE, NAMESPACE/SERVICE or "". */
function restart(name) {
  watch.stop();
  scope = queryOf(name);
  view.scope = name;
  registry = new Registry();
  events.all = [];
  events.reset();
  link.live = false;
  link.error = null;
  watch = newWatch();
  watch.start();
  draw();
  loadCluster();
  reloadPage();
}

const loadScreen = serialized(async () => {
  if (!link.live) return;
  const current = registry; // both can change during the requests
  const wanted = { ...view };
  try {
    const screen = await fetchScreen(wanted);
    if (wanted.instance !== view.instance) return; // the open dialog would lose its instance
    current.setScreen(wanted, screen);
    current.error = null;
    drawNow(); // the selection and the check results are loaded for the displayed rows
    syncDialogs();
    const service = current.services.get(wanted.selected);
    if (current.surroundings.key !== wanted.selected) loadSurroundings();
    if (service) service.absentCallers = await fetchAbsent(service.settings?.allow_from ?? [], wanted.scope);
  } catch (error) {
    current.error = error;
  }
  loadEvents();
  draw();
});

const followChanges = serialized(loadScreen, CHANGES_PAUSE_MS);

const loadEvents = serialized(async () => {
  const eventScope = isServiceKey(view.selected) ? view.selected : view.scope;
  const [hasFailure] = await Promise.all([events.load(eventScope), dialog.loadEvents()]);
  if (hasFailure) followFailures();
  draw();
});

const loadOutages = serialized(async () => {
  const current = registry;
  current.setOutages(await fetchJson("api/v1/outages"));
  draw();
});

const followFailures = serialized(loadOutages, OUTAGES_PAUSE_MS);

/** Refresh the callers and the hosts of the selected service. The watch reports neither. */
const loadSurroundings = serialized(async () => {
  const [current, key] = [registry, view.selected];
  if (!atServices() || !current.services.has(key)) return;
  const [calls, projects] = await Promise.all([fetchCalls(queryOf(key)), fetchProjects().catch(() => undefined)]);
  current.surroundings = { key, calls, projects };
  draw();
});

const loadCluster = serialized(async () => {
  try {
    const current = await fetchJson("api/v1/cluster");
    cluster.status = current;
    drawSignIn(current.token);
    members.ids = new Set(current.members.map((member) => member.id));
    [link.unreachable, link.at] = [false, now()];
    const isBehind = current.revision > registry.screen?.top.revision; // the watch does not report service addresses
    const isAging = registry.missing || (registry.warning && current.suspects?.count); // failures get too old, and suspects fail, without a change
    if (registry.error || isAging || isBehind) followChanges();
    if (link.live) {
      loadEvents();
      loadOutages();
      loadSurroundings();
    }
    await loadSyncs();
    if (readsAll) namespaces = await fetchAll("api/v1/namespaces", "namespaces");
  } catch (error) {
    link.unreachable = !(error instanceof ApiError);
    if (error.status === 401) drawSignIn("Invalid token");
  }
  draw();
});

const readPage = serialized(async () => {
  const [page, { query }, isPoll] = [pages[route.page], route, !pageIsStale];
  if (!page) return;
  pageIsStale = false;
  await page.read(isPoll).finally(() => (pageReadAt = performance.now()));
  if (query !== route.query || syncDialogs() || page.table.failed) return;
  showToast(`${printable(query.open)} was not found.`);
  go({ open: "" }, { replace: true });
});

function reloadPage() {
  pageIsStale = true;
  readPage();
}

/** Refresh the check results of the instance in the dialog, and of the visible instances that have a problem. */
const loadChecks = serialized(async () => {
  if (dialog.instance) await loadResults(dialog.instance, DIALOG_RESULTS_MS);
  dialog.update();
  if (!atServices()) return;
  const unhealthy = table.seen.map((row) => row.instance).filter((instance) => instance && (instance.status !== "ready" || instance.warning));
  for (const instance of unhealthy) await loadResults(instance, ROW_RESULTS_MS);
  table.refresh();
});

/** Refresh the result of the policy for the selected service's visible instances, and for the instance in the dialog. */
const loadSelections = serialized(async () => {
  if (!link.live) return;
  const selected = atServices() && registry.services.get(view.selected);
  if (selected && await loadSites(selected).catch(() => false)) drawPolicy(registry, view);
  const wanted = new Map(selected ? [[selected, []]] : []);
  for (const instance of new Set([dialog.instance, ...(selected ? table.seen.map((row) => row.instance) : [])])) {
    const service = instance && serviceOf(instance);
    if (service) wanted.set(service, [...(wanted.get(service) ?? []), instance.id]);
  }
  const start = performance.now();
  const loaded = await Promise.all([...wanted].map(([service, ids]) => loadSelection(service, ids)));
  if (!loaded.includes(true)) return;
  drawPolicy(registry, view);
  table.refresh();
  dialog.update();
  const pauseMs = Math.max(SELECTION_PAUSE_MS, SELECTION_PAUSE_FACTOR * (performance.now() - start));
  await new Promise((resolve) => setTimeout(resolve, pauseMs));
});

const loadLeases = serialized(() => list.loadLeases(table.seen, registry));

// User input

function select(key) {
  go({ after: "" }, { path: key });
  showView("instances");
}

/** One search is one entry in the browser's history, however many characters it has. */
function search() {
  go({ q: $("find").value, after: "", services_after: "" }, { replace: searching });
  searching = true;
}

/** Open and close the dialogs as the URL says. Return whether that of the page has its data. */
function syncDialogs() {
  const isFound = syncDialog("open", (key) => pages[route.page]?.fill(key));
  const isLoaded = (name) => registry.view?.instance === name || registry.rows.some((row) => row.key === name);
  syncDialog("instance", (name) => isFound && isLoaded(name) && dialog.fill(name)); // last, so that it is on top
  loadSelections();
  loadChecks();
  return isFound;
}

function showView(name) {
  document.body.dataset.view = name;
  for (const each of $("views").children) each.ariaPressed = String(each.dataset.view === name);
}

const atServices = () => route.page === "services";

/** Return what selects the rows of a route's list. */
const listOf = ({ path, query }) => JSON.stringify([path, { ...query, open: undefined, instance: undefined, services_after: undefined }]);

/** Display what the URL says. */
function navigated(before) {
  const { page, path, query } = route;
  searching = false;
  document.body.dataset.page = page;
  for (const section of document.querySelectorAll("main > section")) section.hidden = pageOf(`/${section.id}`) !== page;
  for (const each of $("pages").children) {
    const [target] = each.hash.slice(1).split("?");
    [each.href, each.ariaCurrent] = [hashOf(target), pageOf(target) === page ? "page" : null];
  }
  $("find").placeholder = pages[page]?.placeholder ?? PLACEHOLDER;
  if ($("find").value !== (query.q ?? "")) $("find").value = query.q ?? "";
  if (atServices()) {
    const { q = "", show, after = "", services_after: servicesAfter = "" } = query;
    Object.assign(view, { selected: path, find: q.toLowerCase(), show: status.filterOf(show), after, servicesAfter });
  }
  view.instance = query.instance ?? "";
  followScope();
  clearTimeout(loadTimer);
  loadTimer = setTimeout(loadScreen, query.q === before.query.q ? 0 : TYPING_PAUSE_MS);
  if (query.services_after !== before.query.services_after) index.toTop();
  if (path !== before.path) showView("instances");
  if (listOf(route) !== listOf(before)) (pages[page]?.table ?? table).toTop();
  pages[page]?.navigated?.();
  syncDialogs();
  reloadPage();
  draw();
}

// Rendering

function draw() {
  if (drawing) return;
  drawing = true;
  requestAnimationFrame(() => {
    drawing = false;
    drawNow();
  });
}

function drawNow() {
  status.drawScope(view.scope, readsAll && namespaces);
  services.drawActions(registry.services.get(view.selected));
  const rows = registry.rows.filter((row) => !view.selected || row.service.key === view.selected); // they may be of the last view
  drawPolicy(registry, view);
  drawCallers(view.selected, registry.surroundingsOf(view.selected).calls);
  table.set(rows);
  $("table").style.setProperty("--id-chars", list.longestId(rows));
  index.set(services.rowsOf(registry));
  tablePager.draw(registry.screen?.table.next);
  indexPager.draw(registry.screen?.sidebar.next);
  $("instances").ariaBusy = String(!registry.shows(view));
  $("table").ariaRowCount = String(rows.length + 1);
  const state = status.stateOf(link, registry, cluster);
  const isSilent = link.unreachable || (state === "lost" && !(link.error instanceof ApiError));
  cluster.draw(isSilent);
  if (link.unreachable) for (const page of Object.values(pages)) page.forget?.();
  status.drawSummary(state, registry, view, state === "lost" ? link.at : null);
  status.drawNotice(state, { error: link.error, registry, cluster });
  status.drawEmpty(registry.rows.length, registry);
  events.draw(view.selected, now(), registry.services);
  dialog.update();
  loadSelections();
}

// Timers and event listeners

function tick() {
  if (document.hidden) return;
  const silent = performance.now() - link.lastLineAt > SILENT_MS;
  if (silent && link.live) {
    watch.stop();
    watch.start();
  }
  // These pages do not depend on the watch, which a token for keys alone cannot open.
  const page = pages[route.page];
  if (page && !link.unreachable && !page.table.denied && performance.now() - pageReadAt >= page.pollMs) readPage();
  if (!link.live) return;
  loadChecks();
  loadSelections();
  if (!atServices()) return;
  table.refresh();
  loadLeases();
}

function listen() {
  listenToDialogs(tokenChanged);
  document.addEventListener("close", reloadPage, true); // a dialog may have changed the list
  document.addEventListener("visibilitychange", () => (document.hidden ? watch.stop() : (watch.start(), loadCluster())));
  $("find").addEventListener("input", search);
  $("show").addEventListener("click", ({ target }) => target.dataset.show && go({ show: target.dataset.show.replace("all", ""), after: "" }));
  $("table").querySelector(".scroll").addEventListener("scrollend", loadSelections);
  $("views").addEventListener("click", ({ target }) => target.dataset.view && showView(target.dataset.view));
  $("scope").addEventListener("change", () => go({ scope: $("scope").value, instance: "", after: "", services_after: "" }, { path: atServices() ? "" : route.path }));
  $("service-split").addEventListener("click", () => editSplit(registry.services.get(view.selected)));
  $("service-callers").addEventListener("click", () => editCallers(registry.services.get(view.selected), view.scope));
  $("service-dismiss").addEventListener("click", () => services.confirmDismissal(registry.services.get(view.selected), loadOutages));
  $("token").addEventListener("click", () => askForToken());
  document.addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target.matches("input, select") || document.querySelector("dialog[open]")) return;
    event.preventDefault();
    $("find").focus();
  });
}

listen();
keepFocus();
listenToRoute(navigated);
drawSignIn();
watch.start();
loadCluster();
setInterval(tick, TICK_MS);
setInterval(() => document.hidden || document.body.dataset.link === "refused" || loadCluster(), CLUSTER_MS);
