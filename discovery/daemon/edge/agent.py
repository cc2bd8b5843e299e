"""The edge as an agent: its identity and address, and its own requests to the cluster.

These use connections of their own, so that a slow feed or a busy forwarder cannot delay a renewal.
"""

import asyncio
import contextlib
import hashlib
import json
import logging
import math
import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec
from aiohttp import hdrs

from discovery.api.edge.upstream import Reply, Request, Upstream
from discovery.api.request.context import AGENT_HELD, AGENT_LOCK, AGENT_RENEWAL, AGENT_WAIT_MS
from discovery.base.access import trust
from discovery.base.command import PortState
from discovery.base.conditions import Condition
from discovery.base.errors import Conflict, InvalidInput, NotApplied, RegistryError
from discovery.base.model import is_host_name
from discovery.base.reserved_keys import catalog_records, core_keys
from discovery.base.reserved_keys.agents import TTL_MS, AgentInfo, Registration
from discovery.base.retry.server_list import ServerList
from discovery.base.system import host
from discovery.base.traffic import calls
from discovery.cluster.registry.clocks import EdgeClock
from discovery.daemon.edge.replica import Replica

logger: Final = logging.getLogger(__name__)

ID_FILE: Final = "agent-id"
ATTEMPT_S: Final = 2.5  # three nodes can fail in turn within the TTL
ADDRESS_INTERVAL_S: Final = 30.0
ADDRESS_RETRY_S: Final = 0.5
NODE_WAIT_S: Final = 1.5
NODE_POLL_S: Final = 0.05
COPY_AFTER_S: Final = 2 * TTL_MS / 1000  # no lease of a stopped predecessor lasts this long
COPY_WAIT_S: Final = 180.0  # the time that a copy leaves its failed original to reboot or reconnect


def load_id(directory: Path) -> str:
    """Return the UUID in the data directory, creating it if necessary. Empty if it cannot be stored."""
    path = directory / ID_FILE
    try:
        return str(uuid.UUID(path.read_text("ascii").strip()))
    except OSError, ValueError:
        id = str(uuid.uuid4())
    try:
        path.write_text(id + "\n")
    except OSError as error:
        logger.warning("cannot save the agent's ID, so another edge with this name may replace it: %s", error)
        return ""
    return id


def lock_id(directory: Path, boot: str) -> str:
    """Return ``AgentInfo.lock``. A copy of a directory has another inode or another boot."""
    status = directory.stat()
    return hashlib.blake2b(f"{boot} {status.st_dev} {status.st_ino}".encode(), digest_size=8).hexdigest()


def route_address(urls: Sequence[str]) -> str | None:
    """Return the address from which this host reaches the nodes, or ``None``. Blocks to resolve their names.

    It is a loopback address only if all reachable nodes are on loopback.
    """
    loopback = None
    for url in urls:
        source = host.route_source(urlsplit(url).hostname or "", 9)
        if source and not ip_address(source).is_loopback:
            return source
        loopback = loopback or source
    return loopback


class Standing:
    """What an edge's process has learned about its right to its name. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._holds = self._has_held = False
        self._first_refusal, self._last_refusal = math.inf, -math.inf

    def accepted(self) -> None:
        """Note a registration."""
        self._holds = self._has_held = True

    def refused(self, now: float) -> None:
        """Note a conflict."""
        self._holds, self._first_refusal, self._last_refusal = False, min(self._first_refusal, now), now

    def held(self, now: float) -> str:
        """Return the value of :data:`AGENT_HELD`. An edge that has lost its name to another one is no copy."""
        if self._has_held:
            return "true" if self._holds else ""
        is_copy = self._last_refusal - self._first_refusal >= COPY_AFTER_S
        return "false" if is_copy and now - self._last_refusal < COPY_WAIT_S else ""


class ClusterClient:
    """The transport of :class:`discovery.host.agent.loop.AgentLoop`. It stays with one node until that node fails.

    Args:
        related: returns those of some nodes that may be used.
        revision: returns the revision of the edge's copy, from which the cluster computes its lag.
        conditions: returns the conditions to send with a heartbeat.

    Attributes:
        wall_clock: compares this host's clock with the cluster's at each heartbeat.
        installed_revision: returns the revision up to which this host's kernel has its rules, for a heartbeat.
        waited_s: for how long new connections have waited at this edge. The next heartbeat reports and resets it.
    """

    def __init__(
        self,
        servers: ServerList,
        related: Callable[[list[str]], Sequence[str]],
        token: Callable[[], str],
        revision: Callable[[], int],
        conditions: Callable[[], Sequence[Condition]] = lambda: (),
    ) -> None:
        self._upstream = Upstream(lambda: related(servers.order()), servers)
        self._token = token
        self._revision = revision
        self._conditions = conditions
        self.wall_clock = EdgeClock()
        self.installed_revision: Callable[[], int | None] = lambda: None
        self.waited_s = 0.0
        self._announced_ca = ""
        self._bundle: trust.Bundle | None = None
        self._standing = Standing()
        self._calls_version = ""  # of the node's copy; empty until a heartbeat's response has named it
        self._has_renewed = asyncio.Event()

    async def close(self) -> None:
        """Close the connections."""
        await self._upstream.close()

    async def register(self, agent: AgentInfo) -> str:
        """Register the agent and return its registration. Raises RegistryError."""
        fields = msgspec.structs.asdict(agent)
        if not agent.ephemeral:
            del fields["ephemeral"]  # nodes of the previous release refuse the field
        headers: dict[str, str] = {AGENT_LOCK: fields.pop("lock"), AGENT_HELD: self._standing.held(time.monotonic())}
        if renewal := fields.pop("renewal"):
            headers[AGENT_RENEWAL] = renewal
        try:
            reply = await self._send("PUT", f"/api/v1/agents/{agent.name}", msgspec.json.encode(fields), headers)
        except Conflict:
            self._standing.refused(time.monotonic())
            raise
        self._standing.accepted()
        try:
            return msgspec.json.decode(reply.body, type=Registration).registration
        except msgspec.MsgspecError as error:
            raise NotApplied(f"cannot decode the node's response: {error}") from None

    async def renew(self, name: str, registration: str) -> None:
        """Renew the agent's lease. Raises RegistryError."""
        fields: dict[str, object] = {"registration": registration, "revision": self._revision()}
        if conditions := self._conditions():
            fields["conditions"] = conditions
        if (installed_revision := self.installed_revision()) is not None:
            fields["installed_revision"] = installed_revision
        headers = dict(self.wall_clock.headers)
        if self.waited_s:
            headers[AGENT_WAIT_MS] = str(round(self.waited_s * 1000))
            self.waited_s = 0.0
        path, started = f"/api/v1/agents/{name}/heartbeat", time.monotonic()
        announced: Mapping[str, str] = {}
        try:
            announced = (await self._send("PUT", path, msgspec.json.encode(fields), headers)).headers
        finally:
            self._announced_ca = announced.get(trust.HEADER, "")
            self.wall_clock.compare(announced, time.monotonic() - started, time.time())
        self._calls_version = announced.get(calls.HEADER, "")
        self._has_renewed.set()

    async def leave(self, agent: AgentInfo) -> None:
        """Remove the agent from the cluster. Raises RegistryError."""
        await self.post(f"/api/v1/agents/{agent.name}/leave", msgspec.json.encode({"lock": agent.lock}))

    async def report_calls(self, name: str, current: Callable[[], calls.HostCalls]) -> None:
        """After each heartbeat, send the node what its copy of this host's counts lacks, until canceled."""
        while await self._has_renewed.wait():
            self._has_renewed.clear()
            if self._calls_version not in ("", current().version):
                path, update = f"/api/v1/agents/{name}/calls", current().update_for(self._calls_version)
                with contextlib.suppress(RegistryError):  # the next heartbeat shows what is missing
                    try:
                        await self.post(path, msgspec.json.encode(update))
                    except InvalidInput:  # this host must count as silent, and not with its old counts
                        await self.post(path, msgspec.json.encode(calls.HostCalls().update_for("")))

    async def bundle(self) -> trust.Bundle | None:
        """Return the CAs that the last heartbeat announced, fetching them if they are new; ``None`` if unknown."""
        if self._announced_ca and (self._bundle is None or self._announced_ca != trust.digest(self._bundle.trusted)):
            try:
                self._bundle = trust.read_bundle(json.loads((await self._send("GET", trust.PATH, b"")).body))
                self._announced_ca = trust.digest(self._bundle.trusted)
            except (RegistryError, ValueError) as error:
                logger.debug("cannot fetch the cluster's CAs, will retry after the next heartbeat: %s", error)
                self._announced_ca = ""
        return self._bundle if self._announced_ca else None

    async def post(self, path: str, body: bytes) -> bytes:
        """Post a report that is safe to repeat. Raises RegistryError."""
        return (await self._send("POST", path, body)).body

    async def put(self, path: str, body: bytes) -> None:
        """Like :meth:`post`, with PUT."""
        await self._send("PUT", path, body)

    async def report_ports(self, name: str, ports: Sequence[PortState]) -> None:
        """Report the ports that fail or work again. Raises RegistryError."""
        body = {"ports": [msgspec.structs.asdict(port) for port in ports]}
        await self.post(f"/api/v1/agents/{name}/ports", msgspec.json.encode(body))

    async def _send(self, method: str, path: str, body: bytes, extra: Mapping[str, str] | None = None) -> Reply:
        headers: dict[str, str] = {hdrs.CONTENT_TYPE: "application/json", **(extra or {})}
        if token := self._token():
            headers[hdrs.AUTHORIZATION] = f"Bearer {token}"
        reply = await self._upstream.send(Request(method, path, headers, body, repeatable=True, attempt_s=ATTEMPT_S))
        if reply.status >= 300:
            raise reply.error()
        return reply


async def track_address(servers: ServerList, fallback: str, on_change: Callable[[str], None], replica: Replica) -> None:
    """Report the source address of the route to the nodes, and each change of it, until canceled.

    Args:
        fallback: the address to report if the URLs are on loopback. If it is a loopback address too, the route to the
            addresses that the nodes advertise decides.
    """
    known = ""
    while True:
        source = await asyncio.to_thread(route_address, servers.regular)
        address = fallback if source and _is_loopback(source) else source
        if address and _is_loopback(address):
            address = await asyncio.to_thread(_external_source, await _node_addresses(replica)) or address
        if address and address != known:
            on_change(known := address)
        is_own = host.has_address(known)
        for _ in range(round(ADDRESS_INTERVAL_S / ADDRESS_RETRY_S) if known else 1):
            await asyncio.sleep(ADDRESS_RETRY_S)
            if is_own and not host.has_address(known):
                break


def _is_loopback(address: str) -> bool:
    return not is_host_name(address) and ip_address(address).is_loopback


def _external_source(addresses: Iterable[str]) -> str | None:
    return next(filter(None, (host.source_address(address, 9) for address in addresses)), None)


async def _node_addresses(replica: Replica) -> list[str]:
    """Return the addresses of the members as agents. Wait for a node, and briefly for a new cluster to register one."""
    polls = round(NODE_WAIT_S / NODE_POLL_S)
    while True:
        status = replica.status()
        stored = (replica.store.key(core_keys.key(core_keys.NODES, member.id)) for member in status.members)
        nodes = [
            node
            for key in stored
            if key is not None and (node := catalog_records.read(key, catalog_records.NodeRecord))
        ]
        polls -= bool(status.members)
        if nodes or polls <= 0:
            return [node.address for node in nodes]
        await asyncio.sleep(NODE_POLL_S)
