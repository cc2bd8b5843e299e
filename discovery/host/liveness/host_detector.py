"""Decide which hosts are suspect, from what all nodes observe. No I/O.

A node vouches for itself by sending reports, and for the edges that acknowledge its feed. Every node probes each host
for which none vouches. A new leader therefore has the evidence already, also about its predecessor and the edges that
followed it. Times are monotonic seconds.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from discovery.base.conditions import Condition
from discovery.base.reserved_keys.agents import is_loopback
from discovery.base.text import brief
from discovery.host.liveness.host_probes import RECHECK_S, Endpoint, ProbeHistory, Response

TICK_S: Final = 0.1
REPORT_S: Final = 0.5  # a report is also sent as soon as it changes
VOUCH_S: Final = 0.8  # how long a report proves that its node and that node's edges live
VOTE_S: Final = 1.5  # how long its results of probes count
DOUBT_S: Final = 2.0  # after a network has healed, ARP lets its hosts return up to a second apart
# A host that was marked FLAPS times within FLAP_WINDOW_S keeps its last mark for at least FLAP_HOLD_S.
FLAPS: Final = 3
FLAP_WINDOW_S: Final = 60.0
FLAP_HOLD_S: Final = 10.0
UNLOCATED_S: Final = 60.0  # an edge opens its feed only after it has loaded the state
_NAMES_SHOWN: Final = 3


class NodeObservations(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one node observes.

    Args:
        feeds: the source addresses of its feeds, or ``None`` if they are the same as in its previous report.
        overdue: those of them that have stopped acknowledging.
        silent, responding: the names of missing hosts, by the result of its probes.
        renewed: the marked edges that have just sent it a heartbeat.
    """

    feeds: frozenset[str] | None = None
    overdue: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    responding: frozenset[str] = frozenset()
    renewed: frozenset[str] = frozenset()


class HostDetector:
    """One node's evidence about the hosts of all agents.

    Args:
        edge_port: the port at which edges are probed. Nothing needs to listen there.
        is_alive: returns whether an agent's lease exists.

    Attributes:
        feeds_version: increases whenever a feed of any node opens or closes.
    """

    def __init__(self, node: str, edge_port: int, is_alive: Callable[[str], bool]) -> None:
        self._node = node
        self._edge_port = edge_port
        self._is_alive = is_alive
        self.feeds_version = 0
        self._feeds: dict[str, frozenset[str]] = {}  # by node
        self._reports: dict[str, tuple[NodeObservations, float]] = {}  # by node, with the time of arrival
        self._endpoints: dict[str, Endpoint] = {}  # by agent
        self._names: dict[Endpoint, list[str]] = {}
        self._by_address: dict[str, list[Endpoint]] = {}
        self._histories: dict[Endpoint, ProbeHistory] = {}
        self._missing: set[Endpoint] = set()
        self._vouched: object = None  # what `_missing` was computed from
        self._routine_at = -math.inf
        self._unlocated_since: dict[str, float] = {}
        self._doubts_until = -math.inf
        self._marked: frozenset[str] = frozenset()
        self._marked_at: dict[str, list[float]] = {}  # the latest marks of each agent
        self._cleared_at: dict[str, float] = {}

    # Evidence

    def locate(
        self, agents: Mapping[str, Sequence[str]], members: Mapping[str, int], peers: Collection[str], now: float
    ) -> None:
        """Choose the endpoint of each agent.

        An address qualifies only if a connection to a node has come from it. An agent therefore cannot direct probes
        at a stranger, and a proxy or a NAT gateway is not mistaken for the hosts behind it.

        Args:
            agents: the addresses that each agent has registered, the advertised one first.
            members: the Raft port of each member. Firewalls already admit the other nodes there.
            peers: the remote addresses of this node's Raft connections.
        """
        for node in self._reports.keys() - members.keys():
            del self._reports[node], self._feeds[node]
        sources = set(peers).union(*self._feeds.values())
        connected = {address for address in sources if not is_loopback(address)}
        own_addresses = set(agents.get(self._node, ()))

        endpoints = {}
        unlocated = {}
        for name, addresses in agents.items():
            if name == self._node:
                continue
            known = self._endpoints.get(name)
            address = next((each for each in addresses if each in connected), None)
            if address:
                endpoints[name] = Endpoint(address, members.get(name, self._edge_port))
            elif known is not None and known.address in addresses:
                endpoints[name] = known
            elif connected and own_addresses.isdisjoint(addresses) and self._is_alive(name):
                unlocated[name] = self._unlocated_since.get(name, now)

        self._unlocated_since = unlocated
        self._marked_at = {name: times for name, times in self._marked_at.items() if name in agents}
        if endpoints != self._endpoints:
            self._index(endpoints)

    def _index(self, endpoints: dict[str, Endpoint]) -> None:
        self._endpoints = endpoints
        self._names = {}
        for name, endpoint in endpoints.items():
            self._names.setdefault(endpoint, []).append(name)
        self._by_address = {}
        for endpoint in self._names:
            self._by_address.setdefault(endpoint.address, []).append(endpoint)
        self._histories = {endpoint: self._histories.get(endpoint) or ProbeHistory() for endpoint in self._names}
        self._missing.intersection_update(self._names)
        self._vouched = None
        self._routine_at = -math.inf

    def receive(self, node: str, report: NodeObservations, now: float) -> bool:
        """Take a node's report. Return false if the node must repeat it with its feeds."""
        if report.feeds is not None and report.feeds is not self._feeds.get(node):
            self._feeds[node] = report.feeds
            self.feeds_version += 1
        if node not in self._feeds:
            return False
        self._reports[node] = (report, now)
        for name in report.renewed & self._endpoints.keys():
            history = self._histories[self._endpoints[name]]
            if history.is_silent(now):  # the host lives, so a firewall may have begun to drop the probes
                history.is_reachable = False
        return True

    def observe(
        self, own: NodeObservations, responses: Iterable[Response], marked: Collection[str], now: float
    ) -> NodeObservations:
        """Take this node's observations, and return its report with the results of its probes.

        Args:
            responses: all that the kernel had received by ``now``.
            marked: the hosts that the replicated state has as suspect.
        """
        for response in responses:
            if history := self._histories.get(response.endpoint):
                history.responded(response)
        self.receive(self._node, own, now)
        self._find_missing(now)
        self._count_marks(frozenset(marked), now)

        silent = self._missing_names(lambda history: history.is_silent(now))
        newly_silent = silent - self._marked
        if newly_silent and self._are_most_failing(now):  # this node's own network is the likelier cause
            self._doubts_until = now + DOUBT_S
        if now < self._doubts_until:
            silent = frozenset()
        responding = self._missing_names(lambda history: history.is_responding(now))
        report = msgspec.structs.replace(own, silent=silent, responding=responding)
        self._reports[self._node] = (report, now)
        return report

    def _recent_reports(self, age_s: float, now: float) -> dict[str, NodeObservations]:
        return {node: report for node, (report, at) in self._reports.items() if now - at < age_s}

    def _find_missing(self, now: float) -> None:
        """Update the endpoints for which no node vouches."""
        reports = self._recent_reports(VOUCH_S, now)
        vouched = (self.feeds_version, {node: report.overdue for node, report in reports.items()})
        if vouched == self._vouched:
            return
        self._vouched = vouched
        addresses = set(self._by_address)
        for node, report in reports.items():
            addresses -= self._feeds[node] - report.overdue
            if node in self._endpoints:
                addresses.discard(self._endpoints[node].address)
        missing = {endpoint for address in addresses for endpoint in self._by_address[address]}
        for endpoint in missing ^ self._missing:
            self._histories[endpoint].set_missing(endpoint in missing, now)
        self._missing = missing

    def _missing_names(self, matches: Callable[[ProbeHistory], bool]) -> frozenset[str]:
        endpoints = (endpoint for endpoint in self._missing if matches(self._histories[endpoint]))
        return frozenset(name for endpoint in endpoints for name in self._names[endpoint])

    def _are_most_failing(self, now: float) -> bool:
        """Return whether most hosts fail to respond. Those whose leases have ended no longer count."""
        alive = {endpoint.address for name, endpoint in self._endpoints.items() if self._is_alive(name)}
        failing = {endpoint.address for endpoint in self._missing if self._histories[endpoint].is_failing(now)}
        hosts = len(alive) + 1  # with this node's
        return len(failing & alive) > hosts / 2

    def _count_marks(self, marked: frozenset[str], now: float) -> None:
        for name in marked - self._marked:
            self._marked_at[name] = [*self._marked_at.get(name, ()), now][-FLAPS:]
        self._cleared_at = {name: at for name, at in self._cleared_at.items() if now - at < VOTE_S}
        self._cleared_at |= dict.fromkeys(self._marked - marked, now)
        self._marked = marked

    # Probes

    def due(self, now: float) -> list[Endpoint]:
        """Return the endpoints to probe: the missing ones first, and among them those that have waited longest."""
        if now >= self._routine_at:  # routine probes can wait, so most ticks need not visit every host
            self._routine_at = now + RECHECK_S
            due = [endpoint for endpoint, history in self._histories.items() if history.due_s <= now]
        else:
            due = [endpoint for endpoint in sorted(self._missing) if self._histories[endpoint].due_s <= now]
        return sorted(due, key=lambda endpoint: (endpoint not in self._missing, self._histories[endpoint].due_s))

    def sent(self, endpoint: Endpoint, now: float) -> None:
        """Note a probe that has left this host."""
        self._histories[endpoint].sent(len(self._marked), now)

    # Results

    def verdicts(self, voters: Collection[str], now: float) -> dict[str, bool]:
        """Return whether each host is suspect, for those whose mark must change. Call :meth:`observe` first."""
        reports = self._recent_reports(VOTE_S, now).values()
        heard = set(self._recent_reports(VOUCH_S, now))
        for report in reports:
            heard |= report.responding | report.renewed

        def lives(name: str) -> bool:
            is_vouched_for = name in self._endpoints and self._endpoints[name] not in self._missing
            return is_vouched_for or name in heard

        verdicts = {name: False for name in self._marked if lives(name) and not self._is_damped(name, now)}
        votes = Counter(name for report in reports for name in report.silent - self._marked)
        for name, count in votes.items():
            is_confirmed = count >= min(2, len(voters))
            has_just_returned = name in self._cleared_at  # its registration can overtake the response to a probe
            if is_confirmed and not has_just_returned and not lives(name):
                verdicts[name] = True
        return verdicts

    def _is_damped(self, name: str, now: float) -> bool:
        times = self._marked_at.get(name, [])
        is_flapping = len(times) == FLAPS and times[-1] - times[0] < FLAP_WINDOW_S
        return is_flapping and now - times[-1] < FLAP_HOLD_S

    def conditions(self, now: float, is_leader: bool = True) -> Iterator[Condition]:
        """Yield a condition if this node doubts itself, or would not notice the loss of some hosts."""
        if now < self._doubts_until:
            what = "gets no response from most hosts, so it doubts its own network and reports none as suspect"
            yield Condition("silent_hosts", what, "check its network. Dead hosts leave DNS when their leases end")

        effect = "so the instances of such a host may stay in DNS until their leases end if it dies"
        filtered: dict[int, list[str]] = {}
        for name, endpoint in self._endpoints.items():
            if self._histories[endpoint].is_filtered:
                filtered.setdefault(endpoint.port, []).append(name)
        for port, names in filtered.items():
            remedy = (
                f"allow TCP port {port} from the nodes in the firewall of such a host; nothing needs to listen there. "
                "`discovery status` as root on that host prints the commands"
            )
            yield Condition(
                "host_probes", f"cannot probe {brief(sorted(names), _NAMES_SHOWN)}, {effect}", remedy, "advice"
            )

        names = [name for name, since in self._unlocated_since.items() if now - since >= UNLOCATED_S]
        if names and is_leader:  # the nodes share their connections, so all would report the same
            what = f"knows of no connection from an address of {brief(sorted(names), _NAMES_SHOWN)}, {effect}"
            remedy = (
                "let them connect to the nodes without NAT, a proxy or another edge in between. A load balancer must "
                "keep the client's address; with the Helm chart, set service.externalTrafficPolicy=Local"
            )
            yield Condition("host_probes", what, remedy, "advice")
