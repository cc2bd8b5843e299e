// The page of Compose projects: the host that each belongs to, the active host of each service, and its copies.

import { fetchJson } from "./api.js";
import { $ } from "./controls.js";
import { hashOf } from "./route.js";
import { Table } from "./table.js";
import { many } from "./text.js";

const COLUMNS = { name: "Service", owner: "Project belongs to", state: "Active host", active: "Active copies", idle: "Copies that get no calls" };
const ROLES = { inactive: "inactive", standby: "standby", apart: "apart from the project" };

export const fetchProjects = () => fetchJson("api/v1/projects");

const keyOf = ({ namespace, name }) => (name ? `${namespace}/${name}` : namespace);
const isActive = (copy) => copy.role === "active";

function activeHostOf({ name, active_host: host, is_unconfirmed: isUnconfirmed }) {
  if (!name) return "";
  if (isUnconfirmed) return "unconfirmed";
  return host === "*" ? "replicated" : host ?? "none";
}

function describe({ host, role, status }) {
  const state = role === "apart" || status === "ready" ? "" : status?.replace("_", " ") ?? "not running";
  const details = [ROLES[role], state].filter(Boolean).join(", ");
  return `${host || "no host"}${details && ` (${details})`}`;
}

function ownerOf(project) {
  if (!project) return "no project";
  return project.is_shared ? "shared" : project.host ?? "no host yet";
}

function cellsOf(row) {
  const { active = [], others = [] } = Object.groupBy(row.copies, (copy) => (isActive(copy) ? "active" : "others"));
  return [keyOf(row), ownerOf(row.project), activeHostOf(row), active.map(describe).join(", "), others.map(describe).join(", ")];
}

/** A copy that runs but is neither active nor a standby was probably started by mistake. */
const isStray = ({ role, status }) => role === "apart" || (role === "inactive" && status !== null);

const stateOf = ({ copies, is_unconfirmed: isUnconfirmed }) => (isUnconfirmed || copies.some(isStray) ? "late" : "");

/** Return the facts about the hosts of the service NAMESPACE/SERVICE, given the body of /api/v1/projects. */
export function hostFactsOf(key, { projects = [], services = [] } = {}) {
  const service = services.find((each) => keyOf(each) === key);
  if (!service) return [];
  const project = projects.find((each) => each.name === service.namespace);
  const idle = service.copies.filter((copy) => !isActive(copy)).map(describe);
  return [
    ["Project", project ? [`${project.name}, ${project.host ? "which belongs to " : ""}${ownerOf(project)}`] : []],
    ["Active host", [activeHostOf(service)]],
    ["Gets no calls", idle.length ? [idle.join(", ")] : []],
  ];
}

export class Projects {
  pollMs = 5000;
  placeholder = "Search projects …";
  table = new Table($("projects"), {
    kind: "copy", columns: COLUMNS, cellsOf, keyOf, stateOf,
    open: (row) => row.name && location.assign(hashOf(keyOf(row))),
  });

  async read() {
    let body;
    try {
      body = await fetchProjects();
    } catch (error) {
      return this.table.fail(error);
    }
    const projects = new Map(body.projects.map((project) => [project.name, project]));
    const withServices = new Set(body.services.map((service) => service.namespace));
    const empty = body.projects.filter(({ name }) => !withServices.has(name)).map(({ name }) => ({ namespace: name, name: "", copies: [] }));
    const rows = [...body.services, ...empty].map((row) => ({ ...row, project: projects.get(row.namespace) }));
    const strays = rows.flatMap((row) => row.copies).filter(isStray).length;
    const warning = strays ? ` ${many(strays, "copy gets", "copies get")} no calls, but may still run; “discovery status” says what to do.` : "";
    rows.sort((first, second) => (stateOf(second) === "late") - (stateOf(first) === "late"));
    this.table.search(rows, "Compose project", `${many(projects.size, "project")}.${warning}`);
  }

  forget() {
    this.table.set([], ["The state of the projects is unknown, because the node is not responding."]);
  }

  fill() {}
}
