"""Identify the client of a request and the agent that it called, also if an edge or a proxy forwarded the request.

An edge describes its client in ``X-Registry-Client`` and the headers below. A node believes them only if the edge's
own token may speak for the edge that they name. See ``docs/edge.md``.
"""

import logging
from collections.abc import Callable, Iterable
from functools import partial
from ipaddress import ip_address
from typing import Final, get_args

from aiohttp import hdrs, web
from msgspec.structs import replace
from multidict import istr

from discovery.api.auth import Authorizer
from discovery.api.http import proxies
from discovery.api.http.problem import BadRequest
from discovery.api.http.server import client_of, connection_of
from discovery.api.request.client_place import HostNetworks
from discovery.api.request.context import CLIENT, Call
from discovery.api.request.token_access import speaks_for
from discovery.base.access.stored_rules import AGENT_RULE
from discovery.base.errors import Forbidden, NotApplied, Unauthorized
from discovery.base.model import is_host_name, is_label
from discovery.base.reserved_keys import catalog_names, catalog_records, core_keys
from discovery.base.reserved_keys.agents import PROXY_REMEDIES, AgentInfo, Caller, ClientPlace, ProxyFault, is_loopback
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
_PROXY_FAULTS: Final[dict[str, ProxyFault]] = {fault: fault for fault in PROXY_REMEDIES}
_PLACES: Final[dict[str, ClientPlace]] = {place: place for place in get_args(ClientPlace)}


class Callers:
    """Identifies the clients that connect to this process.

    Args:
        agent: returns the current description of this node or edge.
        now: returns monotonic seconds.
        balancers: the current and the earlier external URLs.
        trusted_proxies: the networks of the HTTP proxies that may name their clients.
    """

    def __init__(
        self,
        agent: Callable[[], AgentInfo],
        now: Callable[[], float],
        balancers: Iterable[str],
        trusted_proxies: Iterable[str],
    ) -> None:
        self._agent: Final = agent
        self._trusted: Final = proxies.TrustedProxies(trusted_proxies)
        self._external_hosts: Final = {host for url in balancers for host in _host_headers(url)}
        self._now: Final = now
        self._networks = HostNetworks((), (), "")
        self._read_at = float("-inf")
        self._warned = False

    def uses_balancer(self, request: web.BaseRequest) -> bool:
        """Return whether a request was sent to an external URL."""
        return request.headers.get(hdrs.HOST, "").lower() in self._external_hosts

    def direct(self, request: web.BaseRequest) -> Caller:
        """Describe the other end of the request's connection, or the client of the proxy at that end."""
        agent, address = self._agent(), peer_address(request)
        if proxies.is_proxied(request.headers):
            return self._behind_proxy(request, agent, address)
        # The address may be that of a balancer, which may run on this host.
        if self._external_hosts and self.uses_balancer(request):
            return Caller(agent.name, agent.address, address, "remote", is_hidden=True)
        on_host = address.startswith("127.") or address in ("::1", _plain(connection_of(request).local))
        place = "host" if on_host else self._host_networks(agent).place(address)
        return Caller(agent.name, agent.address, address, place)

    def _behind_proxy(self, request: web.BaseRequest, agent: AgentInfo, peer: str) -> Caller:
        """Describe the client of a proxy. It is never local, because no header proves that it runs on this host."""
        client = self._trusted.client(peer, request.headers)
        address = self._host_of(client or peer, agent, peer)
        # Other hosts cannot call a loopback address, unless the whole cluster is on this one.
        is_usable = bool(client) and (not is_loopback(address) or is_loopback(agent.address))
        caller = Caller(agent.name, agent.address, address, "remote", is_proxied=True)
        if is_usable:
            return caller
        return replace(caller, is_hidden=True, proxy_fault=self._proxy_fault(request, peer))

    def _proxy_fault(self, request: web.BaseRequest, peer: str) -> ProxyFault:
        if peer in self._trusted:
            return "unnamed"
        return "untrusted" if proxies.names_client(request.headers) else "hidden"

    def _host_of(self, address: str, agent: AgentInfo, peer: str) -> str:
        """Return the agent's address in place of one that, to the proxy at ``peer``, means this host or a container."""
        networks = self._host_networks(agent)
        is_here = networks.place(peer) != "remote" and networks.place(address) != "remote"
        return agent.address if is_here and not is_host_name(agent.address) else address

    def trusted_proxy(self, request: web.BaseRequest) -> str:
        """Return the address of the host whose trusted proxy has sent a request, or else an empty string."""
        peer = peer_address(request)
        if peer in self._trusted and proxies.is_proxied(request.headers):
            return self._host_of(peer, self._agent(), peer)
        return ""

    def rate_key(self, request: web.BaseRequest) -> str:
        """Return the client that the rate limit counts a request for."""
        if proxies.is_proxied(request.headers):
            return client_of(self.direct(request).address)
        return connection_of(request).peer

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


def peer_address(request: web.BaseRequest) -> str:
    """Return the IP address of the other end of the request's connection."""
    address = request.remote or "127.0.0.1"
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


async def forwarded_caller(call: Call, trusted: bool) -> Caller:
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
    proxy = call.request.headers.get(proxies.PROXY)
    fault = _PROXY_FAULTS.get(proxy or "")
    client = partial(Caller, is_hidden=fault is not None, is_proxied=proxy is not None, proxy_fault=fault)
    if name is None and trusted:
        return client(own.name, own.address, address, "remote")
    if name is None:
        return replace(call.app.direct_caller(call), place="remote")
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
    agent_address = "" if record is None else record.address
    return client(name, agent_address, address, place)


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
