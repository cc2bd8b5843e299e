"""The cluster that a drill is about, as its API shows it: where its nodes are, whether all is well, what it holds."""

from __future__ import annotations

import asyncio
import base64
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote, urlsplit

import aiohttp

from discovery.config.validation import split_address
from discovery.drill.dns_client import dns_client
from discovery.drill.plan import Plan
from discovery.drill.report.observations import NO_ANSWER, SERVFAIL

POLL_TIMEOUT: Final = aiohttp.ClientTimeout(total=2.0, connect=1.0)
READ_TIMEOUT: Final = aiohttp.ClientTimeout(total=30.0, connect=1.0)
POLL_S: Final = 0.05
RATE_WINDOW_S: Final = 1.0
NAMESPACE: Final = "system"  # where the nodes themselves are registered
SERVICE: Final = "discovery"
PAGE_SIZE: Final = 10_000
DEFAULT_ZONE: Final = "cluster.local"
_API_ERRORS: Final = (aiohttp.ClientError, OSError, ValueError, KeyError, TypeError, TimeoutError)


class ClusterError(Exception):
    """The cluster cannot be rehearsed on; the text says why."""


class RequestDenied(ClusterError):
    """The drill's token or the cluster's rate limit does not allow a request."""


@dataclass(frozen=True)
class NodeAddress:
    """Where a node answers."""

    node: str
    url: str
    dns: tuple[str, int]


class TargetCluster:
    """The nodes of one cluster."""

    def __init__(self, http: aiohttp.ClientSession, nodes: Sequence[NodeAddress], zone: str = DEFAULT_ZONE) -> None:
        self.http = http
        self.zone = zone
        self.nodes: Mapping[str, NodeAddress] = {place.node: place for place in nodes}

    @property
    def urls(self) -> list[str]:
        """Of all nodes."""
        return [place.url for place in self.nodes.values()]

    @property
    def token(self) -> str:
        """The bearer token that requests carry, or an empty string."""
        return self.http.headers.get("Authorization", "").removeprefix("Bearer ")

    async def get(self, url: str, path: str, limit: aiohttp.ClientTimeout = POLL_TIMEOUT) -> Any:
        """A JSON answer of one node. Raises one of the client's errors; ``ValueError`` when it is refused."""
        async with self.http.get(url + path, timeout=limit) as response:
            body = await response.json(content_type=None)
            if response.status != 200:
                raise ValueError(str(body.get("detail") or f"answered {response.status}"))
            return body

    async def request(
        self, method: str, path: str, json: object = None, data: bytes | None = None
    ) -> tuple[int, dict[str, object]]:
        """Status and answer of the first node that does not fail.

        Raises:
            Unfit: no node could, or the token is not enough.
        """
        reason = "no node answers"
        for url in self.urls:
            try:
                async with self.http.request(method, url + path, json=json, data=data) as response:
                    body = await response.json(content_type=None) if response.status != 204 else {}
                    if response.status in (401, 403):
                        raise RequestDenied(str(body.get("detail")))
                    if response.status < 500:
                        return response.status, dict(body)
                    reason = str(body.get("detail"))
            except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as problem:
                reason = f"{url}: {problem or type(problem).__name__}"
        raise ClusterError(reason)

    async def write(self, method: str, path: str, body: object = None) -> dict[str, object]:
        """Send a request that must succeed, and return its response. Raises :class:`RequestDenied`, :class:`ClusterError`."""
        status, response = await self.request(method, path, body)
        if status == 429:
            await asyncio.sleep(RATE_WINDOW_S)  # or the requests that clean up would be refused too
            raise RequestDenied(f"the cluster's --http-rate-limit is too low: {response.get('detail')}")
        if status >= 300:
            raise ClusterError(f"{method} {path} failed with status {status}: {response.get('detail')}")
        return response

    async def cluster_view(self, node: str, limit: aiohttp.ClientTimeout = POLL_TIMEOUT) -> Any | None:
        """The cluster as one node sees it, or ``None``."""
        try:
            return await self.get(self.nodes[node].url, "/api/v1/cluster", limit)
        except _API_ERRORS:
            return None

    async def leader(self) -> tuple[str, int] | None:
        """The leader by the newest term that any node knows one in, and that term."""
        seen = [
            view for view in await asyncio.gather(*map(self.cluster_view, self.nodes)) if view and view.get("leader")
        ]
        newest = max(seen, key=lambda view: int(view["term"]), default=None)
        return None if newest is None else (str(newest["leader"]), int(newest["term"]))

    async def problems(self) -> list[str]:
        """Why the cluster is not healthy: nothing, or a sentence for each reason."""
        found = await asyncio.gather(*map(self._node_problem, self.nodes))
        views = await asyncio.gather(*map(self.cluster_view, self.nodes))
        leaders = {view.get("leader") for view in views if view}
        if len(leaders) != 1:
            found.append(f"the nodes do not agree on a leader: {', '.join(sorted(map(str, leaders)))}")
        for view in views:
            dead = [member["id"] for member in view["members"] if not member["alive"]] if view else []
            found += [f"{view['node']} does not hear from {', '.join(dead)}"] if view and dead else []
        return [problem for problem in found if problem]

    async def _node_problem(self, node: str) -> str:
        place = self.nodes[node]
        try:
            await self.get(place.url, "/readyz")
            async with dns_client(*place.dns) as client:
                reply = await client.query(f"dns-version.{self.zone}", "TXT")
        except _API_ERRORS as problem:
            return f"{node} at {place.url}: {problem or type(problem).__name__}"
        if reply.rcode in (NO_ANSWER, SERVFAIL):
            return f"{node}: its DNS at {place.dns[0]}:{place.dns[1]} does not answer"
        return ""

    async def wait_healthy(self, timeout_s: float) -> None:
        """Wait until there are no problems. Raises :class:`ClusterError` with them."""
        deadline = time.monotonic() + timeout_s
        while problems := await self.problems():
            if time.monotonic() > deadline:
                raise ClusterError("; ".join(problems))
            await asyncio.sleep(POLL_S)

    async def wait_ready(self, node: str, timeout_s: float) -> None:
        """Wait until a node serves. Raises :class:`ClusterError`."""
        deadline = time.monotonic() + timeout_s
        while problem := await self._node_problem(node):
            if time.monotonic() > deadline:
                raise ClusterError(problem)
            await asyncio.sleep(POLL_S)

    async def keys(self, node: str, prefix: str) -> dict[str, bytes]:
        """Every key below ``prefix``, read linearizably at one node. Raises :class:`ClusterError` when it cannot."""
        found: dict[str, bytes] = {}
        after = ""
        path = f"/api/v1/kv/{quote(prefix)}?prefix=true&consistency=strong&limit={PAGE_SIZE}"
        try:
            while True:
                page = await self.get(self.nodes[node].url, path + after, READ_TIMEOUT)
                found |= {item["key"]: base64.b64decode(item["value_base64"]) for item in page["items"]}
                if "next" not in page:
                    return found
                after = f"&after={quote(page['next'], safe='')}"
        except _API_ERRORS as problem:
            raise ClusterError(f"{node} cannot list the written keys: {problem or type(problem).__name__}") from problem

    async def expired(self, namespace: str, after: int) -> list[str]:
        """``service/id`` of the instances evicted after a revision, as far back as events are kept.

        Raises:
            Unfit: no node tells.
        """
        path = f"/api/v1/events?namespace={namespace}&consistency=strong"  # `since` is refused once older ones are gone
        for url in self.urls:
            try:
                events = (await self.get(url, path, READ_TIMEOUT))["events"]
            except _API_ERRORS:
                continue
            gone = [event for event in events if event["kind"] == "expired" and event["revision"] > after]
            return [f"{event['service']}/{event['id']}" for event in gone]
        raise ClusterError("no node tells what was evicted")

    async def term(self) -> int:
        """Return the highest Raft term that any node reports."""
        views = await asyncio.gather(*map(self.cluster_view, self.nodes))
        return max((int(view["term"]) for view in views if view), default=0)

    async def revision(self) -> int:
        """The newest revision that any node knows."""
        views = await asyncio.gather(*map(self.cluster_view, self.nodes))
        return max((int(view["revision"]) for view in views if view), default=0)


async def discover_cluster(http: aiohttp.ClientSession, servers: Sequence[str], plan: Plan) -> TargetCluster:
    """The nodes of the cluster that ``servers`` belong to; addresses of the plan go before what the cluster says.

    Raises:
        Unfit: no server answers, or a node's HTTP or DNS address is not known.
    """
    finder = TargetCluster(http, [])
    reasons = []
    for server in servers:
        url = server.rstrip("/") if "//" in server else f"http://{server}"
        try:
            members = (await finder.get(url, "/api/v1/cluster"))["members"]
            path = f"/api/v1/namespaces/{NAMESPACE}/services/{SERVICE}/instances"
            catalogue = {one["id"]: one for one in (await finder.get(url, path))["instances"]}
        except _API_ERRORS as problem:
            reasons.append(f"{url}: {problem or type(problem).__name__}")
            continue
        if unknown := sorted(set(plan.nodes) - {member["id"] for member in members}):
            raise ClusterError(f"the cluster has no member {', '.join(unknown)}")
        names = [name for one in catalogue.values() for name in one["dns"]]
        zone = plan.zone or next((name.partition(".svc.")[2] for name in names), DEFAULT_ZONE)
        return TargetCluster(
            http, [_node_address(member, catalogue.get(member["id"]), plan) for member in members], zone
        )
    raise ClusterError("no server answered; " + "; ".join(reasons))


def _node_address(member: Mapping[str, Any], own: Mapping[str, Any] | None, plan: Plan) -> NodeAddress:
    """Where a member is: by the plan, else by the list of members and the nodes' own entry in the catalogue."""
    node, told = member["id"], plan.nodes.get(member["id"])
    url = (told.http if told else "") or member["http"]
    if not url:
        raise ClusterError(f"the HTTP address of {node} is not known: write it into the file as nodes.{node}.http")
    if told and told.dns:
        dns = split_address(told.dns)
        if dns is None:
            raise ClusterError(f"nodes.{node}.dns must be HOST:PORT, not {told.dns}")
        return NodeAddress(node, url.rstrip("/"), dns)
    port = next((one["port"] for one in (own or {}).get("ports", ()) if one["name"] == "dns"), None)
    if own is None or port is None:
        raise ClusterError(
            f"the DNS address of {node} is not in the catalogue: write it into the file as nodes.{node}.dns"
        )
    host = own["addresses"][0] if own["addresses"] else urlsplit(url).hostname
    return NodeAddress(node, url.rstrip("/"), (str(host), int(port)))
