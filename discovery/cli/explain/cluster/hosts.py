"""Rules about hosts: their name servers, conditions and edges, and the calls between them. No I/O."""

from collections.abc import Iterator

from discovery.api.schema.responses.agents import AgentView
from discovery.base import conditions
from discovery.base.text import brief
from discovery.base.traffic import nat
from discovery.base.traffic.name_servers import NameServer
from discovery.cli.explain import obstacles
from discovery.cli.explain.cluster.facts import ClusterFacts, Finding
from discovery.cli.explain.cluster.quorum import LAG_ENTRIES_MAX, is_refused


def _behind_nat(facts: ClusterFacts) -> set[str]:
    """Return the hosts that are known to be behind NAT. No firewall is to blame if they cannot be reached."""
    return {agent.name for agent in facts.agents if any(each.name == nat.CONDITION for each in agent.conditions)}


def _silent_through_nat(facts: ClusterFacts) -> set[str]:
    """Return the hosts whose tunnels fail only because they or their peers are behind NAT."""
    hosts = _behind_nat(facts)
    silent = {agent.name: set(agent.network.silent_peers) for agent in facts.agents if agent.network}
    return hosts | {name for name, peers in silent.items() if peers and peers <= hosts}


def check_name_servers(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the name servers that did not answer. On the way to another host, a firewall may be intended."""
    held = {agent.name for agent in facts.agents if agent.in_maintenance}  # may just have been stopped
    behind_nat = _behind_nat(facts)
    by_reason: dict[str, list[NameServer]] = {}
    for server, reason in facts.dns_failures.items():
        if server.is_local:
            what = f"does not answer DNS queries at {server.address}: {reason}"
            remedy = f"check that its daemon runs, its log, and this host's firewall rules for UDP port {server.port}"
            yield Finding("advice" if server.host in held else "problem", server.host, what, remedy)
        elif server.host not in behind_nat:
            by_reason.setdefault(reason, []).append(server)
    for reason, servers in by_reason.items():
        names = brief(f"{server.host} ({server.address})" for server in servers)
        ports = brief(map(str, sorted({server.port for server in servers})))
        remedy = (
            f"if clients here need that, allow UDP and TCP port {ports} in the firewalls on the way. "
            f"To check the server itself, run `discovery status` on {servers[0].host}"
        )
        if facts.pod and {server.host for server in servers} <= {member.id for member in facts.members}:
            remedy = f"let CoreDNS reach UDP and TCP port {ports} in the NetworkPolicies of {facts.pod.namespace}"
        yield Finding("advice", "", f"does not answer this host's DNS queries at {names}: {reason}", remedy)


def check_conditions(facts: ClusterFacts) -> Iterator[Finding]:
    """Yield the conditions of all hosts. A node's own report is newer than the list of agents, and needs no quorum."""
    by_host = {agent.name: agent.conditions for agent in facts.agents if agent.status == "alive"}
    for node in facts.reachable:
        known = by_host.get(node.id, [])
        if node.cluster:  # only the nodes know that a host has a duplicate, or is behind NAT
            known = [condition for condition in known if condition.name in ("duplicate_id", nat.CONDITION)]
        by_host[node.id] = known + node.conditions
    is_silence_explained = bool(facts.empty_members) and not facts.has_leader  # the lost hosts are the silent ones
    silent_through_nat = _silent_through_nat(facts)
    for host, raised in by_host.items():
        for condition in raised:
            if host in silent_through_nat and condition.what.startswith(nat.SILENT_TUNNEL):
                continue
            if condition.name in conditions.OF_CLUSTER:
                yield Finding.of("", condition)
            elif not (condition.name == "silent_hosts" and is_silence_explained):
                yield Finding.of(host, condition)


def check_edges(facts: ClusterFacts) -> Iterator[Finding]:
    """Report the edges that are too old, have failed, are awaited or lag."""
    for agent in facts.agents:
        name = agent.name
        lag = agent.lag_revisions or 0
        if agent.in_maintenance and agent.status != "alive":
            continue
        if agent.role == "edge" and is_refused(agent, facts):  # its heartbeats still pass, so it may be alive
            what = f"runs {agent.version}, which the nodes refuse, so it gets no changes and takes no writes"
            remedy = (
                "stop it, install the nodes' version, and start it (docs/upgrade.md, Stop all nodes). "
                f"If its host is gone, run `discovery members remove {name}`"
            )
            yield Finding("problem", name, what, remedy)
        elif agent.ephemeral and agent.status != "alive":
            what = "is ephemeral and has stopped contacting the cluster, which will remove it"
            yield Finding("advice", name, what, "if its host still runs, check its network and its log")
        elif agent.role == "edge" and agent.status != "alive":
            cause, remedy = _edge_failure(agent)
            remedy += f". If its host is gone, run `discovery members remove {name}`"
            what = f"{cause}, so the containers and Consul services of its host are out of DNS"
            yield Finding("problem", name, what, remedy)
        elif agent.awaited:  # it becomes a problem when its lease expires
            what = (
                "has not contacted the cluster since the restore, so it may serve the earlier state, and the cluster "
                "may lack the later services, drains and maintenance of its host"
            )
            remedy = (
                "start the edge. If it runs and does not reconnect within seconds, check its network and its log, "
                "or run `discovery tokens join --edge`, and the printed command on its host"
            )
            yield Finding("advice", name, what, remedy)
        elif agent.role == "edge" and lag > LAG_ENTRIES_MAX:
            yield Finding("advice", name, f"is {lag} revisions behind", "check the load and the network of its host")


def _edge_failure(edge: AgentView) -> tuple[str, str]:
    """Return the cause of an edge's failure, and its remedy.

    The cluster does not know an edge's ``edge.follow``. It knows which members the edge has contacted, and which had
    joined when the edge last learned the members.
    """
    if edge.contacted_nodes or edge.earlier_nodes:
        return (
            "has stopped contacting the cluster",
            "start the edge. If it runs, its log names the cause, such as a bad link, a wrong clock or a revoked token",
        )
    return (
        "follows only nodes that are gone (all were replaced while it was away)",
        "run `discovery tokens join --edge`, and the printed command on the edge's host; "
        "or add a current node to its edge.follow and restart it",
    )


def check_suspect_hosts(facts: ClusterFacts) -> Iterator[Finding]:
    """Report suspect hosts as advice. One that stays away fails within seconds, which is a problem."""
    for agent in facts.agents:
        if agent.suspect and agent.status == "alive" and not agent.in_maintenance:
            what = "is suspect: its host does not respond, so its instances get no traffic where enough others remain"
            yield Finding("advice", agent.name, what, "check its power and network; this ends once it responds")


def check_calls(facts: ClusterFacts) -> Iterator[Finding]:
    """Report where calls cannot arrive. That is advice, because nobody may need to call from there."""
    fleet = obstacles.Fleet(facts.agents)
    if lacking := fleet.lacking_overlay():
        what = f"has the overlay, but not on {brief(lacking)}, so calls between containers there and elsewhere may fail"
        yield Finding("advice", "", what, obstacles.REMEDIES["no_overlay"])
    elif tracking := fleet.only_tracking():
        what = (
            f"registers containers without the container network on {brief(tracking)}, "
            "so a caller that keeps the address of a removed container can reach another one"
        )
        remedy = "run `discovery overlay add` as root there, unless the engine is rootless (docs/guides/containers.md)"
        yield Finding("advice", "", what, remedy)

    blocked: dict[obstacles.Obstacle, dict[str, str]] = {}  # for each service, a host that cannot call it
    for instance in facts.instances:
        for obstacle, host in fleet.obstacles(instance).items():
            if obstacle == "no_cluster_ports" and not instance.ports:  # a worker, which nobody calls
                continue
            blocked.setdefault(obstacle, {}).setdefault(f"{instance.namespace}/{instance.service}", host)
    blocked.pop("no_overlay", None)  # reported above, by host
    blocked.pop("no_cluster_address", None)  # usually deliberate; a failing overlay raises a condition
    blocked.pop("internal_network", None)  # deliberate
    for obstacle, services in blocked.items():
        service, host = next(iter(services.items()))
        what = f"has instances of {brief(services)} that a host such as {host} {obstacles.verb(obstacle)}"
        remedy = f"{obstacles.REMEDIES[obstacle]}; for details, run `discovery explain {service} --from-host {host}`"
        yield Finding("advice", "", f"{what}: {obstacles.CAUSES[obstacle]}", remedy)


def check_projects(facts: ClusterFacts) -> Iterator[Finding]:
    """Report what keeps private projects from working well across hosts. That may be deliberate."""
    fleet = obstacles.Fleet(facts.agents)
    if not fleet.has_private_projects:
        return
    if facts.settings is not None and not facts.settings.service_addresses:
        what = "has private projects without service addresses, so a caller can keep the address of a removed container"
        yield Finding("advice", "", what, "run `discovery settings --service-addresses`")
