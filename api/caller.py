"""Identify the client of a request and the agent that it called, also if an edge forwarded the request.

An edge describes its client in ``X-Registry-Client`` and the headers below. A node believes them only if the edge's
own token may speak for the edge that they name. See ``docs/edge.md``.
"""

import logging
from collections.abc import Callable, Iterable
from ipaddress import ip_address
from typing import Final, get_args

from aiohttp import hdrs, web
from multidict import istr

from discovery.api.auth import Authorizer
from discovery.api.http.problem import BadRequest
from discovery.api.http.server import connection_of
from discovery.api.request.client_place import HostNetworks
from discovery.api.request.context import CLIENT, Call
from discovery.api.request.token_access import AGENT_RULE, speaks_for
from discovery.base.errors import Forbidden, NotApplied, Unauthorized
from discovery.base.model import is_label
from discovery.base.reserved_keys import catalog_names, catalog_records, core_keys
from discovery.base.reserved_keys.agents import AgentInfo, Caller, ClientPlace
from discovery.base.system import netlink

logger: Final = logging.getLogger(__name__)

AGENT: Final = istr("X-Registry-Agent")
"""The name of the edge, if it is an agent."""
AGENT_TOKEN: Final = istr("X-Registry-Agent-Token")
"""The edge's own token, if it has one."""
ANONYMOUS: Final = istr("X-Registry-Anonymous")
"""The most that the edge permits without a token. It can only lower the client's permissions."""
HOPS: Final = istr("X-Registry-Hops")
"""A random ID of each edge that the request has passed, separated by commas."""

NETWORKS_TTL_S: Final = 1.0
# Stored checks need these very objects, because msgspec omits a default string only if it is the same object.
_PLACES: Final[dict[str, ClientPlace]] = {place: place for place in get_args(ClientPlace)}


class Callers:
    """Identifies the clients that connect to this process.

    Args:
        now: returns monotonic seconds.
        balancers: the current and the earlier external URLs.
    """

    def __init__(self, now: Callable[[], float], balancers: Iterable[str] = ()) -> None:
        self._external_hosts: Final = {host for url in balancers for host in _host_headers(url)}
        self._now: Final = now
        self._networks = HostNetworks((), (), "")
        self._read_at = float("-inf")
        self._warned = False

    def uses_balancer(self, request: web.BaseRequest) -> bool:
        """Return whether a request was sent to an external URL."""
        return request.headers.get(hdrs.HOST, "").lower() in self._external_hosts

    def direct(self, call: Call, agent: AgentInfo) -> Caller:
        """Describe the other end of the request's connection."""
        address = peer_address(call)
        # The address may be that of a balancer, which may run on this host.
        if self._external_hosts and self.uses_balancer(call.request):
            return Caller(agent.name, agent.address, address, "remote", uses_balancer=True)
        on_host = address.startswith("127.") or address in ("::1", _plain(connection_of(call.request).local))
        place = "host" if on_host else self._host_networks(agent).place(address)
        return Caller(agent.name, agent.address, address, place)

    def _host_networks(self, agent: AgentInfo) -> HostNetworks:
        if self._now() - self._read_at >= NETWORKS_TTL_S:
            self._read_at = self._now()
            try:
                self._networks = HostNetworks(netlink.links(), netlink.addresses(), agent.address)
            except OSError as error:
                if not self._warned:
                    logger.warning(
                        "cannot list the network interfaces, so containers count as remote clients; "
                        "allow AF_NETLINK in the service's RestrictAddressFamilies: %s",
                        error,
                    )
                self._warned = True
        return self._networks


def _host_headers(url: str) -> tuple[str, str]:
    """Return the values of the Host header for a URL with a port. Clients may omit the default port."""
    scheme, _, authority = url.partition("://")
    return authority, authority.removesuffix(":443" if scheme == "https" else ":80")


def peer_address(call: Call) -> str:
    """Return the IP address of the other end of the request's connection."""
    address = call.request.remote or "127.0.0.1"
    return _plain(address) if ":" in address else address


def _plain(address: str) -> str:
    return address.removeprefix("::ffff:").partition("%")[0]


def described_client(call: Call) -> tuple[str, ClientPlace]:
    """Parse the :data:`CLIENT` header. Raises BadRequest."""
    address, _, place = call.request.headers[CLIENT].partition(" ")
    try:
        address = _plain(str(ip_address(address)))
    except ValueError:
        place = ""
    if place not in _PLACES:
        raise BadRequest(f"{CLIENT} must be an IP address followed by host, container or remote")
    return address, _PLACES[place]


async def is_from_edge(call: Call, authorizer: Authorizer | None) -> bool:
    """Return whether the sender of a request may describe its client. Raises Unavailable."""
    if authorizer is None:
        return True
    try:
        access = await authorizer.authenticate(call.request.headers.get(AGENT_TOKEN, ""))
    except Unauthorized:
        return False
    return speaks_for(access, call.request.headers.get(AGENT))


async def forwarded_caller(call: Call, trusted: bool, uses_balancer: bool) -> Caller:
    """Return the caller of a request that has the :data:`CLIENT` header, on a node.

    The client of an edge that is no agent is a remote client of this node, even if that edge runs on this host. If the
    named agent is not registered, the result has no ``agent_address``; see :func:`require_registered`.

    Raises:
        BadRequest: a header is malformed.
        Forbidden: the request names an agent, but is not ``trusted`` or names one that is not an edge.
        Unavailable: this node cannot find out whether the agent is registered.
    """
    own, name = call.app.agent, call.request.headers.get(AGENT)
    address, place = described_client(call)
    if name is None and trusted:
        return Caller(own.name, own.address, address, "remote")
    if name is None:
        return Caller(own.name, own.address, peer_address(call), "remote", uses_balancer=uses_balancer)
    if not trusted:
        raise missing_permission()
    if not is_label(name):
        raise BadRequest(f"{AGENT} must be the name of an edge, which is a DNS label")
    is_reserved = name in (own.name, catalog_names.CLUSTER_NODE) or call.registry.is_member(name)
    if not is_reserved and _node_record(call, name) is None:
        await call.registry.barrier()  # the edge may just have registered at another node
    record = _node_record(call, name)
    if is_reserved or (record is not None and record.role != "edge"):
        raise Forbidden(f"{name} is the name of a cluster member or a catalog node; give the edge another --id")
    return Caller(name, "" if record is None else record.address, address, place)


def missing_permission() -> Forbidden:
    """Return the error for a request that names an agent without the permission to."""
    return Forbidden(
        f"only an edge may send {AGENT}: its token (--token-file) needs the rule {AGENT_RULE}, "
        "and a token from `discovery join` speaks only for the edge that joined"
    )


def require_registered(caller: Caller) -> Caller:
    """Return a forwarded caller. Raises NotApplied if its agent is not registered, as just after a restore."""
    if not caller.agent_address:
        raise NotApplied(f"the edge {caller.agent} is not registered as an agent yet; retry in a few seconds")
    return caller


def _node_record(call: Call, name: str) -> catalog_records.NodeRecord | None:
    stored = call.store.key(core_keys.key(core_keys.NODES, name))
    return None if stored is None else catalog_records.read(stored, catalog_records.NodeRecord)
