// The page of the map: services as boxes, grouped by project, calls as arrows, and the same calls as a table.
// The boxes are ordinary links, which lie on an SVG drawing of the arrows.

import { fetchJson } from "./api.js";
import { ago, calledNameOf, callerNameOf, fetchCalls, gapsOf, refusalOf, refusedFirst, stateOf, unseenOf } from "./calls.js";
import { $, link, redraw } from "./controls.js";
import { Graph, isProject } from "./graph.js";
import { layOut } from "./layout.js";
import { countsOf, fetchOverview, serviceKeyOf } from "./registry.js";
import { go, hashOf, route } from "./route.js";
import { Table } from "./table.js";
import { count, element, many, printable, setText } from "./text.js";

const SERVICES_MAX = 1000; // per request; the failed ones come first
const TROUBLED_MAX = 8;
const NAME_CHARS = { max: 16, head: 7, tail: 5 };
const ZOOM_MIN = 0.75; // a wider map scrolls instead
const HEAD = { length: 8, width: 4 };
const COLUMNS = { name: "Caller", called: "Service", port: "Port", size: "Connections", time: "Last seen", refusal: "Refused" };

const cellsOf = (call) => [callerNameOf(call), calledNameOf(call), call.port, count(call.connections), ago(call.last_seen_ms), refusalOf(call)];
const mapOf = (project) => hashOf("/map", { project });
const troubleOf = ({ refuses, failed }) => [refuses && "refused calls", failed && "failures"].filter(Boolean).join(" and ");

/** Return the counts of the services by NAMESPACE/SERVICE, and whether those are all. They include those of `project`. */
async function fetchServices(project) {
  const [top, outages] = await Promise.all([fetchOverview("services", { limit: SERVICES_MAX }), fetchJson("api/v1/outages")]);
  const own = top.next && project ? (await fetchOverview("services", { namespace: project, limit: SERVICES_MAX })).services : [];
  const services = new Map([...top.services, ...own].map(({ namespace, name, counts }) => [`${namespace}/${name}`, countsOf(counts)]));
  // A service that has lost all its instances is in no other list.
  for (const outage of outages.services.filter(({ state }) => state === "down")) services.set(serviceKeyOf(outage), { isDown: true });
  return [services, !top.next];
}

function shape(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

function placed(node, { x, y, width, height }) {
  Object.assign(node.style, { left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` });
  return node;
}

/** Draw a curve through each gap between columns, and a head. A refusal also gets a cross, for those who see no red. */
function arrowOf({ from, to, style }, gaps) {
  const tip = gaps.at(-1)[1];
  const direction = Math.sign(tip.x - gaps[0][0].x);
  const neck = { x: tip.x - direction * HEAD.length, y: tip.y };
  const curves = gaps.map(([start, gapEnd], place) => {
    const end = gapEnd === tip ? neck : gapEnd;
    const middle = (start.x + end.x) / 2;
    return `${place ? "L" : "M"}${start.x} ${start.y}C${middle} ${start.y} ${middle} ${end.y} ${end.x} ${end.y}`;
  });
  const arrow = shape("g", { class: `arrow ${style}`, "data-from": from, "data-to": to },
    shape("path", { class: "shaft", d: curves.join("") }),
    shape("path", { class: "tip", d: `M${tip.x} ${tip.y}L${neck.x} ${neck.y - HEAD.width}v${2 * HEAD.width}z` }));
  if (style !== "refused") return arrow;
  const start = gaps.at(-1)[0];
  const transform = `translate(${(start.x + neck.x) / 2} ${(start.y + neck.y) / 2})`;
  arrow.append(shape("g", { class: "cross", transform }, shape("circle", { r: 8 }), shape("path", { d: "M-3-3l6 6M3-3l-6 6" })));
  return arrow;
}

/** A box leads to the service at `path`, or `opens` the map of a project. */
function boxOf({ key, name, path, opens, state, note, refused }) {
  const href = (path && hashOf(path)) || (isProject(opens) && mapOf(opens));
  // Similar names often differ at the end, so a long one loses its middle.
  const label = name.length > NAME_CHARS.max ? `${name.slice(0, NAME_CHARS.head)}…${name.slice(-NAME_CHARS.tail)}` : name;
  const box = element(href ? "a.box" : "div.box", element("b", printable(label)), element("small", printable(note)));
  if (refused) box.append(element("small.badge", `${count(refused)} refused`));
  if (href) box.href = href;
  Object.assign(box.dataset, { key, state });
  box.title = printable(`${path || name}: ${note}`);
  return box;
}

/** Return the elements of the drawing. Each frame is followed by its boxes, which is the order for the keyboard. */
function drawingOf(boxes, links) {
  const layout = layOut(boxes, links);
  const groups = Map.groupBy(boxes, (box) => box.group);
  const arrows = shape("svg", { width: layout.width, height: layout.height, "aria-hidden": true },
    ...links.map((each, place) => arrowOf(each, layout.arrows[place])));
  return [arrows, ...layout.frames.flatMap((frame) => {
    const members = groups.get(frame.key);
    const [{ title, project, side }] = members;
    const heading = isProject(project) ? link(printable(title), mapOf(project)) : element("span", title);
    const border = placed(element(side ? "div.frame.neighbor" : "div.frame", heading), frame);
    return [border, ...members.map((box) => placed(boxOf(box), layout.boxes.get(box.key)))];
  })];
}

/** Fade the arrows that do not touch the box under the pointer or with the focus. */
function highlight({ type, target }) {
  const key = type.endsWith("out") ? undefined : target.closest(".box")?.dataset.key;
  for (const arrow of $("map-drawing").querySelectorAll(".arrow")) {
    arrow.classList.toggle("faded", key !== undefined && key !== arrow.dataset.from && key !== arrow.dataset.to);
  }
}

export class CallMap {
  pollMs = 5000;
  placeholder = "Search services …";
  table = new Table($("map"), {
    kind: "call", columns: COLUMNS, cellsOf, stateOf,
    keyOf: (call) => JSON.stringify([call.caller, call.caller.kind === "service" || call.hosts, calledNameOf(call), call.port]),
    open: (call) => call.service && location.assign(hashOf(serviceKeyOf(call))),
  });
  #suggested = ""; // the project that the map has chosen itself; it does not change while the user looks at it
  #subject = ""; // the project and the search of the drawing
  #scrolledFor = ""; // the subject and the width of the last automatic scrolling

  constructor() {
    $("map-project").addEventListener("change", () => go({ project: $("map-project").value }));
    for (const type of ["pointerover", "pointerout", "focusin", "focusout"]) $("map-drawing").addEventListener(type, highlight);
    new ResizeObserver(() => this.#fit()).observe($("map-view"));
  }

  async read() {
    const { q = "", scope = "", project: wanted = scope.split("/")[0] } = route.query;
    let body;
    let graph;
    try {
      const [calls, services] = await Promise.all([fetchCalls(), fetchServices(wanted || this.#suggested)]);
      [body, graph] = [calls, new Graph(calls.calls, ...services)];
    } catch (error) {
      this.table.fail(error);
      return this.#clear();
    }
    const words = q.toLowerCase().split(/\s+/).filter(Boolean);
    const { projects } = graph;
    const showsAll = !scope && (graph.isSmall || words.length > 0);
    const project = wanted || (showsAll ? "" : this.#suggest(projects));
    const view = graph.view(project, words);
    this.#drawChoices(projects, project, showsAll);
    this.#draw(view, JSON.stringify([project, words]));
    setText($("map-gaps"), gapsOf(body).join(" "));
    setText($("map-unseen"), unseenOf(body));
    this.table.set(refusedFirst(view.calls), summaryOf(view, words, projects.filter((each) => project && each.name !== project && troubleOf(each))));
  }

  /** Remove the drawing, whose states are unknown while the node does not respond. */
  forget() {
    this.table.set([], ["The calls are unknown, because the node is not responding."]);
    this.#clear();
  }

  fill() {}

  #clear() {
    $("map-view").hidden = true;
    setText($("map-gaps"), "");
  }

  #suggest(projects) {
    const candidates = [(each) => each.name === this.#suggested, (each) => each.refuses, (each) => each.failed, (each) => each.hasCalls, Boolean];
    this.#suggested = candidates.map((test) => projects.find(test)).find(Boolean).name;
    return this.#suggested;
  }

  #drawChoices(projects, project, showsAll) {
    const choices = new Map(showsAll ? [["", "All projects"]] : []);
    for (const each of projects) choices.set(each.name, [each.name, troubleOf(each)].filter(Boolean).join(": "));
    if (!choices.has(project)) choices.set(project, project);
    redraw($("map-project"), [...choices], () => [...choices].map(([name, label]) => new Option(printable(label), name)));
    $("map-project").value = project;
  }

  #draw({ boxes, links }, subject) {
    $("map-view").hidden = !boxes.length;
    redraw($("map-drawing"), [boxes, links, route.query.scope], () => drawingOf(boxes, links));
    this.#subject = subject;
    this.#fit();
  }

  /** Shrink a wide drawing. If only a part has room even then, start at the most urgent one. */
  #fit() {
    const [view, drawing] = [$("map-view"), $("map-drawing")];
    if (!view.offsetWidth) return;
    drawing.style.zoom = Math.min(1, Math.max(ZOOM_MIN, view.clientWidth / drawing.firstChild.getAttribute("width")));
    if (this.#scrolledFor === this.#subject + view.offsetWidth) return;
    this.#scrolledFor = this.#subject + view.offsetWidth;
    view.scrollTo(0, 0);
    const urgent = [".box:has(.badge)", ".box[data-state=bad]", ".frame:not(.neighbor) + .box"].map((each) => drawing.querySelector(each));
    urgent.find(Boolean)?.scrollIntoView({ block: "nearest", inline: "nearest" });
  }
}

/** Return the texts and links above the map. `troubled` are the other projects that need a look. */
function summaryOf({ boxes, calls, omitted }, words, troubled) {
  const refused = new Set(calls.filter((call) => stateOf(call) === "refused").map(callerNameOf)).size;
  let state = refused ? element("strong", `${many(refused, "caller is", "callers are")} being refused.`) : "No caller is being refused.";
  if (!calls.length) state = "No call has been counted.";
  if (!boxes.length) state = words.length ? "No service matches the search." : "There is no service.";
  return [
    state,
    omitted ? ` ${many(omitted, "more service is", "more services are")} not drawn; search for one by name.` : "",
    ...troubled.slice(0, TROUBLED_MAX).flatMap(({ name }, place) => [place ? ", " : " Other projects with refused calls or failures: ", link(printable(name), mapOf(name))]),
    troubled.length > TROUBLED_MAX ? ` and ${count(troubled.length - TROUBLED_MAX)} more` : "",
  ];
}
