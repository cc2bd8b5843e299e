"""An API client for the cluster under test: node addresses, health checks and reads of its state."""

import asyncio
import base64
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, urlsplit

import aiohttp
import msgspec

from discovery.api.schema.responses.agents import Agents, AgentView
from discovery.api.schema.responses.cluster import Cluster, Health, Member
from discovery.api.schema.responses.events import Events
from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.api.schema.responses.keys import Keys
from discovery.api.schema.responses.problems import ProblemView
from discovery.base.config.addresses import split_address
from discovery.cli.drill.dns_client import dns_client
from discovery.cli.drill.plan import FaultPlan

POLL_TIMEOUT: Final = aiohttp.ClientTimeout(total=2.0, connect=1.0)
READ_TIMEOUT: Final = aiohttp.ClientTimeout(total=30.0, connect=1.0)
POLL_S: Final = 0.05
RATE_WINDOW_S: Final = 1.0
NAMESPACE: Final = "system"  # where the nodes themselves are registered
SERVICE: Final = "discovery"
PAGE_SIZE: Final = 10_000
DEFAULT_ZONE: Final = "cluster.local"
NO_HOST: Final = {"host": ""}
"""The fields that keep a registration off the drill's host, where a suspect mark could hide it."""
API_ERRORS: Final = (aiohttp.ClientError, OSError, ValueError, KeyError, TypeError, TimeoutError)


class ClusterError(Exception):
    """The cluster is unhealthy or failed a request, so the drill cannot proceed."""


class NoResponse(ClusterError):
    """No node completed a request in time."""


class RequestDenied(ClusterError):
    """The drill's token or the cluster's rate limit does not allow a request."""


@dataclass(frozen=True)
class NodeAddress:
    """The HTTP and DNS addresses of a node."""

    node: str
    url: str
    dns: tuple[str, int]


@dataclass(frozen=True)
class Reply:
    """The response of a node."""

    status: int
    body: bytes

    @property
    def detail(self) -> str:
        """The explanation in an error, or else the status."""
        try:
            return msgspec.json.decode(self.body, type=ProblemView).detail
        except ValueError:
            return f"HTTP {self.status}"

    def decode[Body](self, type: type[Body]) -> Body | None:
        """Return the body as ``type``, or ``None`` for an error. Raises :class:`NoResponse` if it does not fit."""
        if self.status >= 300:
            return None
        try:
            return msgspec.json.decode(self.body, type=type)
        except ValueError as error:
            raise NoResponse(f"cannot decode the response of a node: {error}") from error


class TargetCluster:
    """The nodes and edges of the cluster under test.

    Attributes:
        edges: the DNS addresses of the edges that the drill queries.
        unqueried_edges: the other live edges.
    """

    def __init__(self, http: aiohttp.ClientSession, nodes: Sequence[NodeAddress], zone: str = DEFAULT_ZONE) -> None:
        self.http = http
        self.zone = zone
        self.nodes: Mapping[str, NodeAddress] = {address.node: address for address in nodes}
        self.edges: Mapping[str, tuple[str, int]] = {}
        self.unqueried_edges: Sequence[str] = ()

    @property
    def urls(self) -> list[str]:
        """The HTTP URLs of all nodes."""
        return [address.url for address in self.nodes.values()]

    @property
    def token(self) -> str:
        """The bearer token that requests carry, or an empty string."""
        return self.http.headers.get("Authorization", "").removeprefix("Bearer ")

    async def get[Body](
        self, url: str, path: str, type: type[Body], timeouts: aiohttp.ClientTimeout = POLL_TIMEOUT
    ) -> Body:
        """Return a node's response. Raises an aiohttp error, or ``ValueError`` if it is an error or does not fit."""
        async with self.http.get(url + path, timeout=timeouts) as response:
            reply = Reply(response.status, await response.read())
        if reply.status != 200:
            raise ValueError(reply.detail)
        return msgspec.json.decode(reply.body, type=type)

    async def request(self, method: str, path: str, json: object = None, data: bytes | None = None) -> Reply:
        """Try each node in turn. Return the first response that is not a server error.

        Raises:
            RequestDenied: the token lacks a permission.
            NoResponse: every node failed.
        """
        reason = "no node responded"
        for url in self.urls:
            try:
                async with self.http.request(method, url + path, json=json, data=data) as response:
                    reply = Reply(response.status, await response.read())
                if reply.status in (401, 403):
                    raise RequestDenied(reply.detail)
                if reply.status != 204:
                    msgspec.json.decode(reply.body)  # what is not JSON comes from a proxy, so try the next node
                if reply.status < 500:
                    return reply
                reason = reply.detail
            except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
                reason = f"{url}: {str(error) or type(error).__name__}"
        raise NoResponse(reason)

    async def read[Body](self, path: str, type: type[Body]) -> Body | None:
        """Like :meth:`request`, for a GET. Return the body as ``type``, or ``None`` for an error such as 404."""
        return (await self.request("GET", path)).decode(type)

    async def write(self, method: str, path: str, body: object = None) -> Reply:
        """Send a request that must succeed, and return its response. Raises :class:`ClusterError`."""
        reply = await self.request(method, path, body)
        if reply.status == 429:
            await asyncio.sleep(RATE_WINDOW_S)  # otherwise the cleanup requests would be rejected too
            raise RequestDenied(f"the cluster's --http-rate-limit is too low: {reply.detail}")
        if reply.status >= 300:
            raise ClusterError(f"{method} {path} failed with status {reply.status}: {reply.detail}")
        return reply

    async def agents(self) -> list[AgentView]:
        """Return the list of the nodes and edges. Raises :class:`ClusterError`."""
        listed = await self.read("/api/v1/agents", Agents)
        return listed.agents if listed else []

    async def cluster_view(self, node: str, timeouts: aiohttp.ClientTimeout = POLL_TIMEOUT) -> Cluster | None:
        """Return a node's response to ``GET /api/v1/cluster``, or ``None`` if the request fails."""
        try:
            return await self.get(self.nodes[node].url, "/api/v1/cluster", Cluster, timeouts)
        except API_ERRORS:
            return None

    async def _views(self) -> list[Cluster]:
        """Return the :meth:`cluster_view` of each node that responds."""
        return [view for view in await asyncio.gather(*map(self.cluster_view, self.nodes)) if view]

    async def leader(self) -> tuple[str, int] | None:
        """Return the leader and its term, from the node that reports a leader with the highest term."""
        claims = [(view.leader, view.term) for view in await self._views() if view.leader]
        return max(claims, key=lambda claim: claim[1], default=None)

    async def problems(self) -> list[str]:
        """Return a message for each health problem. The list is empty if the cluster is healthy."""
        messages = await asyncio.gather(*map(self._node_problem, self.nodes))
        views = await self._views()
        leaders = {view.leader for view in views}
        if len(leaders) != 1:
            messages.append(f"the nodes do not agree on a leader: {', '.join(sorted(map(str, leaders)))}")
        for view in views:
            if dead := [member.id for member in view.members if not member.alive]:
                messages.append(f"{view.node} has no contact with {', '.join(dead)}")
        return [problem for problem in messages if problem]

    async def _node_problem(self, node: str) -> str:
        address = self.nodes[node]
        try:
            await self.get(address.url, "/readyz", Health)
            async with dns_client(*address.dns) as client:
                reply = await client.query(f"dns-version.{self.zone}", "TXT")
        except TimeoutError:
            return f"{node} at {address.url} does not respond in time: check its log and the load of its host"
        except API_ERRORS as error:
            return f"{node} at {address.url}: {str(error) or type(error).__name__}"
        if not reply.is_answer:
            return f"{node}: the DNS server at {address.dns[0]}:{address.dns[1]} is not responding"
        return ""

    async def wait_healthy(self, timeout_s: float) -> None:
        """Wait until the cluster is healthy. Raises :class:`ClusterError` with the problems on timeout."""
        deadline = time.monotonic() + timeout_s
        while problems := await self.problems():
            if time.monotonic() > deadline:
                raise ClusterError("; ".join(problems))
            await asyncio.sleep(POLL_S)

    async def wait_ready(self, node: str, timeout_s: float) -> None:
        """Wait until a node serves HTTP and DNS. Raises :class:`ClusterError` on timeout."""
        deadline = time.monotonic() + timeout_s
        while problem := await self._node_problem(node):
            if time.monotonic() > deadline:
                raise ClusterError(problem)
            await asyncio.sleep(POLL_S)

    async def keys(self, node: str, prefix: str) -> dict[str, bytes]:
        """Return every key under ``prefix``, using linearizable reads at one node. Raises :class:`ClusterError`."""
        values: dict[str, bytes] = {}
        after = ""
        path = f"/api/v1/kv/{quote(prefix)}?prefix=true&consistency=strong&limit={PAGE_SIZE}"
        try:
            while True:
                page = await self.get(self.nodes[node].url, path + after, Keys, READ_TIMEOUT)
                values |= {item.key: base64.b64decode(item.value_base64) for item in page.items}
                if not page.next:
                    return values
                after = f"&after={quote(page.next, safe='')}"
        except API_ERRORS as error:
            raise ClusterError(
                f"cannot list the drill's keys at {node}: {str(error) or type(error).__name__}"
            ) from error

    async def expired(self, namespace: str, after: int) -> list[str]:
        """Return ``service/id`` of the instances evicted after a revision, within the retained events.

        Raises:
            ClusterError: no node returned its events.
        """
        # No `since` parameter: it is rejected once older events have been discarded.
        path = f"/api/v1/events?namespace={namespace}&consistency=strong"
        for url in self.urls:
            try:
                events = (await self.get(url, path, Events, READ_TIMEOUT)).events
            except API_ERRORS:
                continue
            evictions = [event for event in events if event.kind == "expired" and event.revision > after]
            return [f"{event.service}/{event.id}" for event in evictions]
        raise ClusterError("cannot read the eviction events from any node")

    async def term(self) -> int:
        """Return the highest Raft term that any node reports."""
        return max((view.term for view in await self._views()), default=0)

    async def revision(self) -> int:
        """Return the highest revision that any node reports."""
        return max((view.revision for view in await self._views()), default=0)


async def discover_cluster(http: aiohttp.ClientSession, servers: Sequence[str], plan: FaultPlan) -> TargetCluster:
    """Discover the nodes of the cluster that the URLs in ``servers`` belong to. Addresses in the plan take precedence.

    Raises:
        ClusterError: no server responded, or a node's HTTP or DNS address is unknown.
    """
    client = TargetCluster(http, [])
    reasons = []
    for url in servers:
        try:
            members = (await client.get(url, "/api/v1/cluster", Cluster)).members
            path = f"/api/v1/namespaces/{NAMESPACE}/services/{SERVICE}/instances"
            catalog = {instance.id: instance for instance in (await client.get(url, path, Instances)).instances}
        except API_ERRORS as error:
            reasons.append(f"{url}: {str(error) or type(error).__name__}")
            continue
        if unknown := sorted(set(plan.nodes) - {member.id for member in members}):
            raise ClusterError(f"the cluster has no member {', '.join(unknown)}, which the --config file names")
        names = [name for instance in catalog.values() for name in instance.dns]
        zone = plan.zone or next((name.partition(".svc.")[2] for name in names), DEFAULT_ZONE)
        nodes = [_node_address(member, catalog.get(member.id), plan) for member in members]
        return TargetCluster(http, nodes, zone)
    raise ClusterError("no server responded: " + "; ".join(reasons))


def planned_address(key: str, text: str) -> tuple[str, int]:
    """Split the value of a key in the plan into host and port. Raises :class:`ClusterError`."""
    address = split_address(text)
    if address is None:
        raise ClusterError(f"{key} must be HOST:PORT, not {text}")
    return address


def _node_address(member: Member, instance: InstanceView | None, plan: FaultPlan) -> NodeAddress:
    """Return a member's addresses from the plan, or else from the member list and its own catalog entry."""
    node = member.id
    configured = plan.nodes.get(member.id)
    url = (configured.http if configured else "") or member.http
    if not url:
        raise ClusterError(f"the HTTP address of {node} is unknown: set nodes.{node}.http in the --config file")
    if configured and configured.dns:
        return NodeAddress(node, url.rstrip("/"), planned_address(f"nodes.{node}.dns", configured.dns))
    if instance is None:  # a node removes its entry when it stops
        raise ClusterError(
            f"the cluster is not healthy: {node} at {url} is not in the catalog. "
            f"Start it, or set nodes.{node}.dns in the --config file if it does not register itself"
        )
    port = next((entry.port for entry in instance.ports if entry.name == "dns"), None)
    if port is None:
        raise ClusterError(
            f"the DNS address of {node} is not in the catalog: set nodes.{node}.dns in the --config file"
        )
    host = instance.addresses[0] if instance.addresses else urlsplit(url).hostname
    return NodeAddress(node, url.rstrip("/"), (str(host), port))
