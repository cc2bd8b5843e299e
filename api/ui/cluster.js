// The cluster overview: the leader, lagging and unreachable nodes, and whether the DNS workers are in sync.

import { node } from "./api.js";
import { count, element, printable, span } from "./text.js";

const STALE_MS = 2000; // the DNS server marks its responses as stale after the same time

const isLeaderless = (cluster) => !cluster.leader || node.staleMs > STALE_MS;

/** Return a member's state (good, late, bad or none) and its label. */
function stateOf(member, cluster, newest) {
  if (member.problem) return ["bad", member.problem];
  if (!member.alive) {
    return ["bad", member.last_contact_ms === null ? "no contact" : `no contact for ${span(member.last_contact_ms / 1000)}`];
  }
  if (isLeaderless(cluster)) return ["none", "lag unknown"];
  if (member.id === cluster.leader) return ["good", "leader"];
  const behind = member.applied === null ? 0 : newest - member.applied;
  const role = member.role === "learner" ? "learner, " : "";
  return behind > 100 ? ["late", `${role}${count(behind)} changes behind`] : ["good", `${role}in sync`];
}

/** Return the state of a member after the node that reported on it has stopped responding. */
const lastStateOf = (member, cluster) => (member.id === cluster.node ? ["bad", "not responding"] : ["none", "unknown"]);

function memberOf(member, cluster, [state, text]) {
  const here = member.id === cluster.node;
  const name = element(here ? "b" : "a", printable(member.id));
  if (!here && /^https?:\/\//.test(member.http)) name.href = `${member.http}/ui${location.hash}`;
  const item = element(`li.node.${state}`, name, " ", element("span", text));
  item.title = here ? "the node that served this page" : `open the web UI of ${member.id}`;
  return item;
}

function workersOf(workers) {
  const good = workers.filter((worker) => worker.in_step).length;
  const state = good === workers.length ? "good" : good ? "late" : "bad";
  const text = `${good} of ${workers.length} in sync`;
  const item = element(`li.node.${state}`, element("b", "DNS"), " ", element("span", text));
  item.title = "DNS workers of this node that have applied every change";
  return item;
}

/** The list of nodes. It is redrawn only if its content changes. */
export class Cluster {
  #list;
  #lastText = "";
  status = null;

  constructor(list) {
    this.#list = list;
  }

  /** `isSilent`: the node does not respond, so its last status is outdated. */
  draw(isSilent) {
    const cluster = this.status;
    if (!cluster) return;
    const newest = Math.max(...cluster.members.map((member) => member.applied ?? 0));
    const items = cluster.members.map((member) => memberOf(member, cluster, (isSilent ? lastStateOf : stateOf)(member, cluster, newest)));
    if (cluster.dns_workers.length && !isSilent) items.push(workersOf(cluster.dns_workers));
    const text = items.map((item) => `${item.className} ${item.textContent} ${item.firstChild.href}`).join();
    if (text !== this.#lastText) this.#list.replaceChildren(...items);
    this.#lastText = text;
  }

  /** Whether this node has no contact with a leader, so that its state is stale. */
  get leaderless() {
    return Boolean(this.status) && isLeaderless(this.status);
  }

  /** The IDs of the members that this node cannot reach. */
  get unreachable() {
    return (this.status?.members ?? []).filter((member) => !member.alive).map((member) => member.id);
  }

  /** A cluster-wide problem as a sentence, or "". */
  get warning() {
    if (!this.status) return "";
    if (this.leaderless) {
      const missing = this.unreachable;
      const unreachable = missing.length ? ` ${missing.join(" and ")} ${missing.length > 1 ? "are" : "is"} unreachable.` : "";
      return `${this.status.node} has no contact with a leader.${unreachable} Its DNS keeps serving the last known state, and writes through it fail.`;
    }
    const braked = this.status.braked;
    return braked ? `${count(braked)} instances missed their heartbeats and are kept by their service's brake (min_healthy).` : "";
  }

  /** The other members, to link to when this node is unreachable. */
  get others() {
    const members = this.status?.members ?? [];
    return members.filter((member) => member.id !== this.status.node && /^https?:\/\//.test(member.http));
  }
}

