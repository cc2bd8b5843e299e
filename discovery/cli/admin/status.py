"""``discovery status``: query every node, and report problems with their remedies."""

import contextlib
import itertools
import os
import shutil
import socket
import sys
from collections.abc import Sequence
from datetime import timedelta
from typing import Final, cast
from urllib.parse import urlsplit

import click
import msgspec

from discovery.api.schema.responses.agents import Agents, AgentView
from discovery.api.schema.responses.cluster import Cluster, Member
from discovery.api.schema.responses.holds import Holds
from discovery.api.schema.responses.outages import Outages
from discovery.api.schema.responses.projects import ProjectList
from discovery.api.schema.responses.settings import SettingsView
from discovery.api.schema.responses.syncs import Syncs
from discovery.base import limits
from discovery.base.access import host_tokens, join_token
from discovery.base.errors import ConfigError
from discovery.base.naming.environments import namespace_in
from discovery.base.retry import server_list
from discovery.base.system import dns_probe, threads
from discovery.base.text import brief
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.cli.admin import node_probes
from discovery.cli.admin.cluster import edge_table, fetch_agents, is_edge_without_leader
from discovery.cli.common import cluster_status, decoding, options, output
from discovery.cli.common.command import Command
from discovery.cli.explain import holds, suspects
from discovery.cli.explain.cluster import security
from discovery.cli.explain.cluster.diagnosis import diagnose, summarize
from discovery.cli.explain.cluster.facts import ClusterFacts, Finding, NodeReport
from discovery.cli.explain.obstacles import Fleet
from discovery.cli.setup.layout import default_layout
from discovery.cli.setup.resolver import DROP_IN as RESOLVER_DROP_IN
from discovery.client.http import API, Client, Response
from discovery.client.instance import Instance
lazy from discovery.api.schema.responses.instances import Instances  # only a cluster with containers needs it
lazy from discovery.base.config.loader import load
lazy from discovery.cli.setup import containers  # it is slow to load
lazy from discovery.cli.setup.firewall import check  # they are slow to load
lazy from discovery.cli.setup.firewall.check import Blocked
lazy from discovery.cli.setup.resolver import setting  # it is slow to load

NODE_TIMEOUT_S: Final = 3.0  # per request, so that a hung node does not delay the report
HANDSHAKE_TIMEOUT_S: Final = 1.0  # for TCP alone, and only once the edge has given up on the nodes
ROWS_MAX: Final = 20  # services or hosts in the text; --json has more
INSTANCE_PAGES_MAX: Final = 10
FIREWALL_REMEDY: Final = "run the firewall commands below; --json has them in firewall_commands"
EPILOG: Final = """\
Checks reachability, readiness, leadership, fault tolerance, disks, certificates, tokens, backups, quotas, versions,
clocks, DNS workers, edges, eviction brakes, and each host's container tracker and last reload. A problem needs action
now; advice can wait. A certificate is advice 30 days before it expires, and a problem 7 days before.

Sends a DNS query to each node and edge. No answer is a problem on the server's own host, and advice elsewhere.
Gives advice about containers that do not use their host's name server. Run as root on a node or an edge, it also
prints the commands for any rules that the host's firewall lacks, checks the engine's setting, and looks for labeled
containers that nothing registers.

The first line is the verdict. Below it are the services that are down, degraded, drained or away with a host in
maintenance, then the suspect instances, the findings and the hosts.
Gives advice if calls cannot reach the containers of another host. A second copy of a service that is neither a replica
nor a standby is a problem. Otherwise, services do not affect the exit code.

Exit codes: 0 the cluster itself works, with or without advice; 1 there is a problem, or no server is reachable.

\b
During a rolling upgrade:
  discovery upgrade && discovery status && echo "continue with the next node\""""


@click.command(cls=Command, epilog=EPILOG)
@options.client
def status(as_json: bool, client: Client) -> None:
    """Check the cluster's health, and list services that are down."""
    facts = _best_facts(client)
    host, blocked = _check_firewall(facts)
    findings = [*diagnose(facts), *_advice_for_this_host(facts, client), *_advice_about_resolver()]
    commands: list[str] = []
    for each in blocked:
        findings.append(Finding("advice", host, f"lacks {each.firewall} rules for {each.summary}", FIREWALL_REMEDY))
        commands += each.commands
    if as_json:
        output.print_json(_to_json(facts, findings, commands))
    else:
        click.echo(_format_status(facts, findings, commands))
    has_problem = any(finding.kind == "problem" for finding in findings)
    sys.exit(1 if has_problem else 0)


# Collecting reports


def _best_facts(client: Client) -> ClusterFacts:
    """Collect the facts from a server that knows a leader, or else from the first that responds."""
    timeout_s = min(client.timeout_s, NODE_TIMEOUT_S)
    token = cast(str, client.token)
    configured = client.server_list.configured
    # The members are probed while the other servers are still being asked, so that their timeouts do not add up.
    for response in cluster_status.cluster_views(client):
        cluster = decoding.decode(response, Cluster)
        if _is_isolated_edge(cluster, response.server, configured):
            nodes = [NodeReport(each.id, each.http, "timed out") for each in cluster.members]
            nodes.append(node_probes.probe_node(cluster.node, response.server, token, timeout_s))
            facts = ClusterFacts(cluster, nodes, responses={"cluster": response})
            if facts.cut_off_edge:
                return _with_holds(facts, response.server, token, timeout_s)
        balancer = _balancer(cluster, response.server, configured)
        facts = _collect_facts(response, token, timeout_s, balancer)
        if facts.cluster.leader:
            break
    return _with_refusing_edge(facts, configured[0], token, timeout_s)


def _with_refusing_edge(facts: ClusterFacts, server: str, token: str, timeout_s: float) -> ClusterFacts:
    """Add the client's first server if it is an edge that does not follow the nodes. They cannot report that."""
    if any(node.url == server for node in facts.nodes):
        return facts
    report = node_probes.probe_node("", server, token, timeout_s)
    return msgspec.structs.replace(facts, refusing_edge=report) if report.is_refusing_edge else facts


def _is_isolated_edge(cluster: Cluster, server: str, configured: Sequence[str]) -> bool:
    """Return whether an edge has lost the nodes, and all other servers are silent to this host too.

    An edge behind a slow link reports a lag instead, and the nodes then get their full timeouts.
    """
    has_lag = any(condition.name == "lag" for condition in cluster.conditions)
    if has_lag or not is_edge_without_leader(cluster):
        return False
    urls = {*configured, *(member.http for member in cluster.members)} - {server, ""}
    responsive: list[str] = []

    def connect(url: str) -> None:
        parts = urlsplit(url)
        with contextlib.suppress(OSError, ValueError):
            with contextlib.suppress(ConnectionRefusedError):  # a refusal is a response too
                port = parts.port or (443 if parts.scheme == "https" else 80)
                socket.create_connection((parts.hostname, port), HANDSHAKE_TIMEOUT_S).close()
            responsive.append(url)

    threads.run_each(connect, urls, HANDSHAKE_TIMEOUT_S)
    return not responsive


def _advice_for_this_host(facts: ClusterFacts, client: Client) -> list[Finding]:
    """Return what only a command on a host of containers can see, such as the engines' settings."""
    layout = default_layout(is_root=True, environ=os.environ)
    has_engine = shutil.which("docker") or shutil.which("podman")
    if facts.cut_off_edge or not (has_engine and os.access(layout.config, os.R_OK)):
        return []

    def is_registered(container: str) -> bool:
        page = decoding.read_optional(client, f"{API}instances", Instances, meta=f"{CONTAINER_ID}={container}", limit=1)
        return page is None or bool(page.instances)  # a failed request is no evidence

    addresses = {agent.name: agent.address for agent in facts.agents}
    advice = containers.advice(layout, addresses, is_registered)
    return [Finding.of(host, each) for host, each in advice]


def _advice_about_resolver() -> list[Finding]:
    """Return what this host's resolver has lost since ``setup-resolver``."""
    if not os.path.exists(RESOLVER_DROP_IN):
        return []
    return [Finding.of(os.uname().nodename, each) for each in setting.advice()]


def _check_firewall(facts: ClusterFacts) -> tuple[str, list[Blocked]]:
    """Return the name of this host and what its firewalls block, if it is a node or an edge of the cluster."""
    file = default_layout(is_root=True, environ=os.environ).config
    if os.geteuid() != 0 or not file.exists():
        return "", []
    try:
        config = load(file, {}, {})
    except ConfigError:  # the daemon reports it at its next start or reload
        return "", []
    hosts = {
        facts.cluster.node,
        *(member.id for member in facts.members),
        *(each.name for each in facts.agents),
    }
    if config.id not in hosts:
        return "", []
    return config.id, check.of_host(config, facts.members, facts.agents)


def _balancer(cluster: Cluster, server: str, configured: Sequence[str]) -> str:
    """Return the external URL if this client reaches the nodes through it, or else an empty string."""
    entries = server_list.entries(cluster.members)
    external = server_list.external_urls(entries)
    if server in external:
        return server
    if any(url in entries for url in configured):
        return ""
    return next((url for url in configured if url in external), "")


def _collect_facts(own: Response, token: str, timeout_s: float, balancer: str = "") -> ClusterFacts:
    """Collect the facts from the node whose status is ``own``. If it has no leader but another does, use the other."""
    cluster = decoding.decode(own, Cluster)
    server = own.server
    nodes = node_probes.probe_members(cluster, server, token, timeout_s, balancer)
    if not cluster.leader:
        for report in nodes:
            if report.response and report.cluster and report.cluster.leader:
                return _collect_facts(report.response, token, timeout_s, balancer)

    responses: dict[str, Response | None] = {"cluster": own}
    probed = ClusterFacts(cluster, nodes, responses=responses)
    if probed.cut_off_edge:  # it would forward most of the reads below, and each would time out
        members = [report.url for report in nodes if report.id in probed.leaderless_members]
        if not members:
            return _with_holds(probed, server, token, timeout_s)
        server = members[0]

    with Client([server], token, timeout_s) as node:
        responses["agents"] = fetch_agents(node, cluster)
        listing = decoding.decode_optional(responses["agents"], Agents)
        all_agents = listing.agents if listing else []
        lists_tokens = all_agents and token and not host_tokens.is_of_edge(token)  # an edge's token may not
        tokens = node_probes.fetch_tokens(node) if lists_tokens else ()
        syncs = decoding.read_optional(node, f"{API}syncs", Syncs)
        responses["outages"] = decoding.get_optional(node, f"{API}outages")
        outages = decoding.decode_optional(responses["outages"], Outages)
        projects = decoding.read_optional(node, f"{API}projects", ProjectList)
        fleet = Fleet(all_agents)
        instances = _fetch_ready_instances(node) if fleet.may_have_obstacles else []
        settings = None
        if fleet.has_private_projects:
            settings = decoding.read_optional(node, f"{API}settings", SettingsView)

    name_servers = dns_probe.name_servers(_agents_to_query(probed, all_agents, server, balancer))
    facts = ClusterFacts(
        cluster=cluster,
        nodes=nodes,
        agents=all_agents,
        tokens=tokens,
        syncs=syncs.syncs if syncs else (),
        outages=outages,
        instances=instances,
        settings=settings,
        projects=projects,
        dns_failures=dns_probe.failures(name_servers, timeout_s),
        responses=responses,
    )
    return _with_holds(facts, server, token, timeout_s)


def _with_holds(facts: ClusterFacts, server: str, token: str, timeout_s: float) -> ClusterFacts:
    """Add the holds, which even a cut-off edge can list."""
    with Client([server], token, timeout_s) as node:
        response = decoding.get_optional(node, f"{API}holds")
    responses = {**facts.responses, "holds": response}
    return msgspec.structs.replace(facts, holds=decoding.decode_optional(response, Holds), responses=responses)


def _agents_to_query(facts: ClusterFacts, agents: Sequence[AgentView], server: str, balancer: str) -> list[AgentView]:
    """Return the agents whose name servers should answer this host."""
    down = {member.id for member in facts.members if not member.alive}  # these are reported anyway
    running = [agent for agent in agents if agent.name not in down]
    urls = [node.url for node in facts.reachable]
    is_only_through_server = len(urls) > 1 and set(urls) == {server}
    is_outside_kubernetes = facts.pod is not None and not any(map(join_token.is_pod_address, urls))
    if balancer or is_only_through_server or is_outside_kubernetes:  # only the nodes' API is passed on, not their DNS
        running = [agent for agent in running if agent.role != "node"]
    # Nodes come first, because a finding names only the first few.
    return sorted(running, key=lambda agent: agent.role != "node")


def _fetch_ready_instances(node: Client) -> list[Instance]:
    """Return the ready instances; of a huge registry, only the first ones."""
    pages = decoding.pages(
        lambda after: decoding.read_optional(node, f"{API}instances", Instances, status="ready", after=after)
    )
    views = [each for page in itertools.islice(pages, INSTANCE_PAGES_MAX) for each in page.instances]
    return list(map(Instance.from_json, msgspec.to_builtins(views)))


# Output


def _to_json(facts: ClusterFacts, findings: Sequence[Finding], firewall_commands: Sequence[str]) -> dict[str, object]:
    """Build the ``--json`` document. ``ready``, ``missing`` and the cluster fields describe the node that responded."""
    responder = next(node for node in facts.nodes if node.id == facts.cluster.node)
    # Unlike the decoded responses, these have the fields of a newer server.
    responses = {name: response for name, response in facts.responses.items() if response}
    agents = decoding.documents(responses["agents"], "agents") if facts.agents else []
    documents = {name: decoding.document(response) for name, response in responses.items() if name != "agents"}
    return {
        "verdict": summarize(facts, findings),
        "healthy": not any(finding.kind == "problem" for finding in findings),
        "findings": [msgspec.structs.asdict(finding) for finding in findings],
        "firewall_commands": firewall_commands,
        "ready": not (responder.readiness_failures or responder.error),
        "missing": [{"field": name, "rule": detail} for name, detail in responder.readiness_failures],
        "backup_age_seconds": _backup_ages(facts),
        "agents": agents,
        "unchecked_nodes": facts.unchecked_nodes,
        "failed_hosts": facts.failed_hosts,
        "failed_name_servers": [
            {"host": server.host, "address": server.address, "reason": reason}
            for server, reason in facts.dns_failures.items()
        ],
        "outages": documents.get("outages"),
        "holds": documents.get("holds"),
        **documents["cluster"],
    }


def _format_status(facts: ClusterFacts, findings: Sequence[Finding], firewall_commands: Sequence[str]) -> str:
    """Format the report with the most urgent first: the verdict, the affected services, the findings, the hosts."""
    parts = [summarize(facts, findings), *_format_outages(facts), *_format_suspects(facts)]
    if findings:
        parts.append("\n".join(map(_format_finding, findings)))
    if firewall_commands:
        parts.append("\n  ".join(["For this host's firewall, run:", *firewall_commands]))
    parts += [*_format_unchecked(facts), *_format_failed_hosts(facts), *_format_holds(facts), *_node_table(facts)]
    parts += edge_table(facts.agents, has_leader=facts.has_leader)

    cluster = facts.cluster
    pairs = [
        ("node", cluster.node),
        ("leader", cluster.leader),
        ("term", cluster.term or None),  # an edge reports 0 for the term and the level until it reaches a node
        ("revision", cluster.revision),
        ("history", cluster.history),
        ("level", cluster.level or None),
    ]
    if facts.bootstrapped:  # nodes without data report no age, even if they have backups
        pairs.append(("backup", _newest_backup(facts)))
    return "\n\n".join([*parts, output.fields(pairs)])


def _format_unchecked(facts: ClusterFacts) -> list[str]:
    """Say what a node's own token cannot check. That is no finding, because nothing is wrong with the cluster."""
    if not (facts.unchecked_nodes and facts.bootstrapped):
        return []
    names = brief(facts.unchecked_nodes)
    note = f"not checked: the certificates and disks of {names}, because this token works only on {facts.cluster.node}"
    return [f"{output.row([note])}\n{output.row([f'-> {security.cluster_token_remedy(facts)}'])}"]


def _format_outages(facts: ClusterFacts) -> list[str]:
    """Format the worst services and the next commands, and say what cannot be checked."""
    if facts.outages is None and facts.cut_off_edge:
        return ["services: not checked, because this edge is cut off"]
    if facts.outages is None:
        remedy = "check its link to the leader, or use --server with another node"
        return [f"services: not checked, because this server did not list them\n-> {remedy}"]
    notes = []
    if facts.outages.is_partial:
        notes.append("services: only those that this token may read are checked")
    if not facts.cluster.leader:
        notes.append("services: their states may be out of date, because this node has no leader")
    totals = {"down": facts.outages.down, "degraded": facts.outages.degraded, "drained": facts.outages.drained}
    shown = facts.outages.services[:ROWS_MAX]
    if not shown:
        return notes
    names = [f"{each.namespace}/{each.service}" for each in shown]
    rows = [
        (name, each.state, each.ready, each.suspect, each.not_ready, each.lost)
        for name, each in zip(names, shown, strict=True)
    ]
    summary = ", ".join(f"{total:,} {state}" for state, total in totals.items() if total)
    lines = [f"services: {summary}", output.table(SERVICE_HEADINGS, rows)]
    if more := sum(totals.values()) - len(shown):
        lines.append(f"and {more:,} more; --json and the metrics name the worst {limits.SURVEY_SERVICES_MAX:,}")
    for name, each in zip(names, shown, strict=True):
        if each.crashes:
            lines.append(output.row([f"{name} is in a crash loop: it has crashed {each.crashes:,} times in a row"]))
        if each.maintenance_hosts:
            absence = holds.describe_absence(each.maintenance_hosts, is_partly=each.state != "drained")
            lines.append(output.row([f"{name} {absence}"]))
    lines.append(output.row([f"-> run `discovery explain {names[0]}` for the cause"]))
    if lost := next((name for name, each in zip(names, shown, strict=True) if each.lost), None):
        lines.append(output.row([f"-> if lost instances will not come back, run `discovery service dismiss {lost}`"]))
    return ["\n".join(lines), *notes]


def _format_suspects(facts: ClusterFacts) -> list[str]:
    summary = facts.cluster.suspects
    if not summary.instances:
        return []
    shown = summary.instances
    rows = [(output.instance_name(each), suspects.REASONS.get(each.suspect, each.suspect)) for each in shown]
    lines = [f"suspect instances: {summary.count:,}", output.table(("INSTANCE", "REASON"), rows)]
    if more := summary.count - len(shown):
        lines.append(f"and {more:,} more")
    for mark, remedy in suspects.REMEDIES.items():
        if first := next((each for each in shown if each.suspect == mark), None):
            lines.append(output.row([f"-> {output.instance_name(first)}: {remedy}"]))
    service = f"{shown[0].namespace}/{shown[0].service}"
    lines.append(output.row([f"-> `discovery explain {service}` shows which of them still get traffic"]))
    return ["\n".join(lines)]


def _format_holds(facts: ClusterFacts) -> list[str]:
    """Format the holds: first those of hosts, and then those without an instance, which no other list shows."""
    if not facts.holds:
        return []
    hosts = facts.holds.hosts
    instances = sorted(facts.holds.instances, key=lambda each: each.is_registered)
    rows = [(f"host {host.name}", "maintenance", host.since) for host in hosts]
    for each in instances:
        absence = "" if each.is_registered else " (not registered)"
        rows.append((output.instance_name(each) + absence, holds.describe(each.holds, each.weight), each.since))
    if not rows:
        return []

    lines = [f"holds: {len(rows):,}", output.table(("HELD", "HOLD", "SINCE"), rows[:ROWS_MAX])]
    if len(rows) > ROWS_MAX:
        lines.append(f"and {len(rows) - ROWS_MAX:,} more; --json has all")
    if hosts:
        command = holds.end_maintenance_command(hosts[0].name)
    else:
        command = holds.end_command(instances[0].holds[0], instances[0])
    return ["\n".join([*lines, output.row([f"-> to end the hold in the first row, run `{command}`"])])]


def _format_failed_hosts(facts: ClusterFacts) -> list[str]:
    if not (hosts := facts.failed_hosts):
        return []
    more = f" and {len(hosts) - ROWS_MAX:,} more" if len(hosts) > ROWS_MAX else ""
    lines = [f"failed hosts: {', '.join(hosts[:ROWS_MAX])}{more}"]
    # The instances of its containers expire within seconds, but the agent's record keeps their services.
    networks = {agent.name: agent.network for agent in facts.agents if agent.network}
    for host in filter(networks.__contains__, hosts[:ROWS_MAX]):
        network = networks[host]
        named = (each for each in network.container_services if each.name)
        if services := sorted({f"{namespace_in(network.environment, each.namespace)}/{each.name}" for each in named}):
            lines.append(f"{host} had containers of {brief(services, ROWS_MAX)}")
    lines.append(
        "-> `discovery events --since 1h` lists the instances that have expired, "
        f"and `discovery instances --host {hosts[0]}` any that remain"
    )
    return ["\n".join(output.row([line]) for line in lines)]


def _backup_ages(facts: ClusterFacts) -> dict[str, int]:
    return {node.id: round(age_s) for node in facts.nodes for age_s in node.values("backup_age_seconds")}


def _newest_backup(facts: ClusterFacts) -> str | None:
    ages = _backup_ages(facts)
    node = min(ages, key=ages.__getitem__, default=None)
    return None if node is None else f"{timedelta(seconds=ages[node])} ago on {node}"


HEADINGS: Final = ("NODE", "ROLE", "READY", "REVISION", "VERSION", "API")
SERVICE_HEADINGS: Final = ("SERVICE", "STATE", "READY", "SUSPECT", "NOT READY", "LOST")


def _node_table(facts: ClusterFacts) -> list[str]:
    """Format a row for each member. The server that responded may not be one, for example if it is an edge."""
    reports = {node.id: node for node in facts.nodes}
    rows = [_row(member, reports[member.id]) for member in facts.members]
    return [output.table(HEADINGS, rows)] if rows else []


def _row(member: Member, node: NodeReport) -> tuple[object, ...]:
    ready = ("?" if member.alive else "down") if node.error else "no" if node.readiness_failures else "yes"
    revision = node.cluster.revision if node.cluster else None
    return node.id, member.role, ready, revision, member.version, node.url


def _format_finding(finding: Finding) -> str:
    """Format a finding and its remedy on two lines, with control characters escaped."""
    subject = finding.node or "the cluster"
    what = output.row([f"{finding.kind:7}", f"{subject} {finding.what}"])
    remedy = output.row([" " * 7, f"-> {finding.remedy}"])
    return f"{what}\n{remedy}"
