// The entry point: state, requests and rendering. Changes are rendered at most once per animation frame.

import { ApiError, fetchJson, node, now, open } from "./api.js";
import { loadConsulNames, loadResults } from "./checks.js";
import { Cluster } from "./cluster.js";
import { $, askForToken, listenToDialogs } from "./controls.js";
import { InstanceDialog } from "./instance.js";
import { Events } from "./events.js";
import { Watch } from "./watch.js";
import { Hosts } from "./hosts.js";
import { Keys } from "./keys.js";
import * as list from "./list.js";
import { Registry, rowsOf } from "./registry.js";
import { Rows } from "./rows.js";
import { drawPolicy, loadSelection } from "./selection.js";
import * as services from "./services.js";
import * as status from "./status.js";
import { loadSites, loadSyncs } from "./syncs.js";
import { element } from "./text.js";
import { Tokens } from "./tokens.js";

const TICK_MS = 1000;
const SILENT_MS = 40_000; // the node sends a line at least every 15 s, so a connection this quiet is dead
const PAGES = new Map([["#/hosts", "hosts"], ["#/keys", "keys"], ["#/tokens", "tokens"]]); // any other URL is the page of services
const PLACEHOLDERS = { services: "Search by name, address, tag …", hosts: "Search hosts …", keys: "Key prefix …", tokens: "Search tokens …" };
const DIALOG_RESULTS_MS = 1500; // how long check results are reused
const ROW_RESULTS_MS = 5000;
const SELECTION_PAUSE_MS = 200;
const SELECTION_PAUSE_FACTOR = 4; // times the duration of the request, to limit the load from a large service
const LEASES_MAX = 30; // per request, because the names go in the URL

const view = { selected: "", find: "", show: "all" };
// The connection to the node. `at` is the time of its last cluster status.
const link = { live: false, error: null, lastLineAt: performance.now(), at: 0, unreachable: false };

let registry = new Registry();
let reloading = null; // the state being reloaded, while the old one is still displayed
let since = null; // events are loaded up to this revision
let drawing = false;

const cluster = new Cluster($("cluster"));
const events = new Events($("events").querySelector("ol"));
const serviceOf = (item) => registry.services.get(`${item.namespace}/${item.service}`);
const dialog = new InstanceDialog(events, serviceOf);
const pages = { hosts: new Hosts(() => registry.sorted, openInstance), keys: new Keys(), tokens: new Tokens() };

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

// State

let watch = watchOf({});

function watchOf(scope) {
  return new Watch(scope, {
    reset: () => {
      reloading = new Registry();
      if (!registry.synced) registry = reloading;
    },
    changed: (lines) => {
      link.lastLineAt = performance.now();
      for (const line of lines) (reloading ?? registry).applyLine(line);
      if (reloading?.synced) [registry, reloading, since] = [reloading, null, null];
      if (registry.synced && lines.some((line) => line.kind !== "progress")) loadEvents();
      draw();
    },
    live: (live, error) => {
      link.lastLineAt = performance.now();
      [link.live, link.error] = [live, error ?? null];
      if (error instanceof ApiError && error.status === 403 && !scope.service) narrow(scope, error).catch(() => {});
      draw();
    },
  });
}

/** The token cannot read the entire scope, so switch to a namespace or service that it can read. */
async function narrow(scope, error) {
  const { namespace } = scope;
  const found = namespace
    ? (await fetchJson(`api/v1/namespaces/${namespace}/services`)).services.map((service) => `${namespace}/${service.name}`)
    : (await fetchJson("api/v1/namespaces")).namespaces;
  if (!found.length) return;
  const options = found.map((name) => element("option", name));
  if (namespace) [...$("scope").options].find((option) => option.value === namespace).replaceWith(...options);
  else $("scope").replaceChildren(...options);
  [$("scope").value, $("scope").hidden, $("scope").title] = [found[0], false, error.message];
  restart(scopeOf(found[0]));
}

function scopeOf(name) {
  const [namespace, service] = name.split("/");
  return service ? { namespace, service } : { namespace };
}

/** Start again with another token or scope. */
function restart(scope = {}) {
  watch.stop();
  if (!scope.namespace) $("scope").hidden = true;
  registry = new Registry();
  events.all = [];
  link.error = null;
  watch = watchOf(scope);
  watch.start();
  draw();
  loadCluster();
  readPage();
}

/** Wrap `run` so that calls never overlap. Calls made meanwhile result in one more run. */
function serialized(run) {
  let running = false;
  let again = false;
  return async function next() {
    again = running;
    if (running) return;
    running = true;
    await run().catch(() => {});
    running = false;
    if (again) next();
  };
}

const loadEvents = serialized(async () => {
  const current = registry;
  try {
    const response = await open(since === null ? "api/v1/events" : `api/v1/events?since=${since}`);
    const newEvents = (await response.json()).events;
    if (current !== registry) return loadEvents(); // the state was reloaded and needs all failure events
    if (since === null) events.all = [];
    since = Number(response.headers.get("X-Registry-Revision"));
    events.add(newEvents);
    for (const event of newEvents) registry.applyEvent(event, now());
    draw();
  } catch (error) {
    if (error instanceof ApiError && error.status === 410) since = null;
    throw error;
  }
});

const loadCluster = serialized(async () => {
  try {
    cluster.draw(await fetchJson("api/v1/cluster"));
    [link.unreachable, link.at] = [false, now()];
    if (since !== null && node.revision > since) loadEvents();
    await loadSyncs();
  } catch (error) {
    link.unreachable = !(error instanceof ApiError);
  }
  draw();
});

const readPage = serialized(async () => pages[currentPage()]?.read($("find").value));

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
  if (selected && await loadSites(selected).catch(() => false)) drawPolicy(registry.services.get(view.selected));
  const wanted = new Map(selected ? [[selected, []]] : []);
  for (const instance of new Set([dialog.instance, ...(selected ? table.seen.map((row) => row.instance) : [])])) {
    const service = instance && serviceOf(instance);
    if (service) wanted.set(service, [...(wanted.get(service) ?? []), instance.id]);
  }
  const start = performance.now();
  const loaded = await Promise.all([...wanted].map(([service, ids]) => loadSelection(service, ids)));
  if (!loaded.includes(true)) return;
  drawPolicy(registry.services.get(view.selected));
  table.refresh();
  dialog.update();
  const pauseMs = Math.max(SELECTION_PAUSE_MS, SELECTION_PAUSE_FACTOR * (performance.now() - start));
  await new Promise((resolve) => setTimeout(resolve, pauseMs));
});

const loadNames = serialized(async () => {
  while (await loadConsulNames(registry.sorted)) draw();
});

/** Refresh the remaining lease times of the visible instances. */
const loadLeases = serialized(async () => {
  const seen = table.seen.filter((row) => row.instance?.lease).map((row) => row.instance);
  const batches = [...Map.groupBy(seen, (instance) => instance.namespace)].flatMap(([namespace, all]) =>
    Array.from({ length: Math.ceil(all.length / LEASES_MAX) }, (_, part) =>
      [namespace, all.slice(part * LEASES_MAX, (part + 1) * LEASES_MAX)]));
  for (const [namespace, instances] of batches) {
    const names = instances.map((each) => `${each.service}/${each.id}`).join();
    const { leases } = await fetchJson(`api/v1/namespaces/${namespace}/leases?instances=${names}`);
    const at = performance.now();
    for (const { service, id, remaining } of leases) {
      const instance = registry.services.get(`${namespace}/${service}`)?.live.get(id);
      if (instance) instance.left = remaining === null ? null : { seconds: remaining, at };
    }
  }
});

// User input

function openInstance(item) {
  dialog.open(item);
  loadSelections();
  loadChecks();
}

function select(key) {
  location.hash = key;
  showView("instances");
}

function showView(name) {
  document.body.dataset.view = name;
  for (const each of $("views").children) each.ariaPressed = String(each.dataset.view === name);
}

const pageOf = (hash) => PAGES.get(hash) ?? "services";
const currentPage = () => pageOf(location.hash);
const atServices = () => currentPage() === "services";

function selectedNow() {
  const page = currentPage();
  if (document.body.dataset.page !== page) $("find").value = view.find = "";
  document.body.dataset.page = page;
  for (const section of document.querySelectorAll("main > section")) section.hidden = pageOf(`#/${section.id}`) !== page;
  for (const each of $("pages").children) each.ariaCurrent = pageOf(each.hash) === page ? "page" : null;
  $("find").placeholder = PLACEHOLDERS[page];
  if (!atServices()) return readPage();
  view.selected = location.hash.slice(1);
  showView("instances");
  table.toTop();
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
  const rows = rowsOf(registry, view);
  drawPolicy(registry.services.get(view.selected));
  table.set(rows);
  index.set(services.rowsOf(registry, view, rows));
  $("table").ariaRowCount = String(rows.length + 1);
  const state = status.stateOf(link, registry, cluster);
  status.drawSummary(state, registry, view, state === "lost" ? link.at : null);
  status.drawNotice(state, { link, registry, cluster });
  status.drawEmpty(rows.length, registry, view);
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
  if (registry.forget(now())) draw();
  // These pages do not depend on the watch, which a token for keys alone cannot open.
  if (!atServices() && !link.unreachable && !pages[currentPage()].table.denied) readPage();
  if (!link.live) return;
  loadChecks();
  loadSelections();
  loadNames();
  if (!atServices()) return;
  table.refresh();
  loadLeases();
}

function listen() {
  listenToDialogs(restart);
  document.addEventListener("close", readPage, true); // a dialog may have changed the list
  addEventListener("hashchange", selectedNow);
  document.addEventListener("visibilitychange", () => (document.hidden ? watch.stop() : (watch.start(), loadCluster())));
  $("find").addEventListener("input", () => {
    if (!atServices()) return readPage();
    view.find = $("find").value.toLowerCase();
    table.toTop();
    draw();
  });
  $("show").addEventListener("click", ({ target }) => {
    if (!target.dataset.show) return;
    view.show = target.dataset.show;
    for (const each of $("show").children) each.ariaPressed = String(each === target);
    table.toTop();
    draw();
  });
  $("table").querySelector(".scroll").addEventListener("scrollend", loadSelections);
  $("views").addEventListener("click", ({ target }) => target.dataset.view && showView(target.dataset.view));
  $("scope").addEventListener("change", () => restart(scopeOf($("scope").value)));
  $("token").addEventListener("click", () => askForToken());
  document.addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target.matches("input, select") || document.querySelector("dialog[open]")) return;
    event.preventDefault();
    $("find").focus();
  });
}

listen();
selectedNow();
watch.start();
loadCluster();
setInterval(tick, TICK_MS);
setInterval(() => document.hidden || document.body.dataset.link === "refused" || loadCluster(), 2 * TICK_MS);
