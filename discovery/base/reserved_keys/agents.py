"""Host agents, the clients that call them, and the cluster setting that scopes Consul IDs to them. No I/O.

Every node and every edge is an *agent*: a Consul node with a name, an address and a liveness lease. Its records are
keys under ``consul/``. See ``docs/edge.md``.
"""

import hashlib
from collections.abc import Callable
from typing import Final, Literal

import msgspec

from discovery.base import feature_levels
from discovery.base.access.acl import AccessTarget
from discovery.base.errors import EXTERNAL_ADDRESS_RULE, FieldError
from discovery.base.model import KeyRecord, is_label
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.traffic.hosts import HostNetwork
from discovery.base.traffic.selection import Position

PERMISSION_TARGET: Final = AccessTarget("system", "agents")
"""An edge needs the ``register`` permission on this to be an agent."""
LIVENESS_CHECK: Final = "serfHealth"
"""The ID of the node check that shows an agent's liveness lease."""
SETTINGS_KEY: Final = core_keys.SETTINGS
TTL_MS: Final = 12_000
"""The TTL of a liveness lease. A new leader restarts it, so with an election a dead host is detected within 15 s."""
HEARTBEAT_S: Final = 3.0
FILE_CLIENT: Final = "0.0.0.0"  # noqa: S104
"""The client address with which an edge sends its own definitions and corrections. No connection has it."""
LOCALITY_RULE: Final = "must be REGION or REGION/ZONE, each a DNS label, such as eu-west/a"
TAKEN_NAME: Final = FieldError("name", "must not be that of another agent")
"""Is among the errors of a refusal for that reason."""
COPIED_ID: Final = FieldError("id", "must not be that of another agent")
"""Is among them too if the refused edge is a copy."""
STILL_ALIVE: Final = FieldError("replace", "must not displace a host that runs")
"""Is among them too if a join may succeed once the lease of the name's holder has expired."""
SILENCE_FOR_JOIN_S: Final = 15 * 60.0
"""After a failure this long, another host may join with an edge's name without ``--replace``."""
AWAY_MS: Final = 7 * 24 * 3_600_000
"""How long the cluster waits for an edge that is :class:`Away`."""
LEAVE_NEEDS_UPGRADE: Final = "an edge can leave once all nodes are upgraded; until then, use `discovery members remove`"
LOST_NAME: Final = (
    "another host has joined with this edge's name. Run `discovery join` here again with another --id "
    "(docs/edge.md#short-lived-hosts)"
)
AGENT_GONE: Final = "its agent was removed or replaced"
"""The detail of the event with which a Consul service leaves together with its agent."""
DUPLICATE_REMEDY: Final = (
    "stop the second one. If it is a copy of a disk, empty its configuration and data directories and run `discovery "
    "join` there (docs/deploy/hosts.md#vm-images). A host that has not joined only needs another --id"
)

Role = Literal["node", "edge"]
ClientPlace = Literal["host", "container", "remote"]
"""Where a client runs: in the agent's network namespace, behind a container bridge of its host, or elsewhere."""
ProxyFault = Literal["untrusted", "unnamed", "hidden"]
"""Why a proxy hides its client: it is not trusted, it names no usable client, or both."""
_TRUST_REMEDY: Final = "add the proxy to http.trusted_proxies on the node or edge that it calls"
PROXY_REMEDIES: Final[dict[ProxyFault, str]] = {
    "untrusted": _TRUST_REMEDY,
    "unnamed": "let the proxy set X-Forwarded-For to the client's address",
    "hidden": f"{_TRUST_REMEDY}, and let it set X-Forwarded-For",
}


def is_locality(text: str) -> bool:
    """Return whether ``text`` is ``REGION`` or ``REGION/ZONE`` in lower case."""
    return all(map(is_label, text.split("/", 1)))


def is_loopback(address: str) -> bool:
    """Return whether a canonical address or host name refers to the host that uses it."""
    return address.startswith("127.") or address in ("::1", "localhost")


def renewal_digest(key: str) -> str:
    """Return ``AgentInfo.renewal`` for a key."""
    return hashlib.sha256(key.encode(errors="replace")).hexdigest()


class Away(msgspec.Struct, frozen=True):
    """An edge that has left or was reaped. It keeps its holds, marks and tokens. This is a stored format.

    Args:
        id: that of its agent, by which the cluster tells its return from another machine.
        addresses: those that it has reported, starting with its agent's.
        since_ms: the Unix time at which it left or failed.
        is_name_free: it is ephemeral and has said that it stops, so any host may join with its name.
    """

    id: str
    addresses: tuple[str, ...]
    since_ms: int
    is_name_free: bool = False

    @property
    def until_ms(self) -> int:
        """When the cluster stops waiting for it."""
        return self.since_ms + AWAY_MS


class AgentInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """The description that an agent registers.

    Args:
        name: the ID of the node or edge, which is a DNS label.
        address: the IP address or host name at which other hosts reach the agent's host.
        id: a UUID that tells two agents of one name apart; empty to derive it from the name.
        url: the advertised URL of its API.
        locality: ``REGION/ZONE``, ``REGION`` or empty.
        record, boot: the IDs of its host record and of the host's current boot. If both differ from the registered
            ones, the host was replaced. Empty for an agent that keeps no record.
        ca: the :func:`discovery.base.access.trust.digest` of the CAs in its host's CA file, or ``unwritable``. Empty
            for an agent that does not update that file.
        lock: identifies an edge's data directory during one boot. Only one process can lock that directory, so an equal
            value proves a restart. Empty for a node, and for an edge that sends none.
        network: that of its host.
        ephemeral: it is an edge that leaves when it stops, and is removed soon after it has failed.
        renewal: the digest of the key with which its container process renews leases while the agent is away.
    """

    name: str
    address: str
    role: Role = "node"
    id: str = ""
    meta: dict[str, str] = {}
    url: str = ""
    version: str = ""
    datacenter: str = catalog_names.DATACENTER
    locality: str = ""
    record: str = ""
    boot: str = ""
    ca: str = ""
    lock: str = ""
    network: HostNetwork | None = None
    ephemeral: bool = False
    renewal: str = ""

    def at_level(self, level: int) -> AgentInfo:
        """Return what a cluster would store, so that the agent registers again once the level rises. 0 is unknown."""
        if not 0 < level < feature_levels.LEVEL:
            return self
        renewal = self.renewal if level >= feature_levels.RENEWAL_KEYS else ""
        return msgspec.structs.replace(self, renewal=renewal, network=self.network and self.network.at_level(level))

    @property
    def position(self) -> Position:
        """The position of the clients that query this agent."""
        return Position(self.name, self.locality)


class Registration(msgspec.Struct, frozen=True):
    """The response to an agent's registration.

    Args:
        registration: a digest of the stored description. Heartbeats repeat it, which shows when it was replaced.
        ttl: the TTL of the liveness lease, in seconds.
    """

    registration: str
    ttl: float = TTL_MS / 1000


class Caller(msgspec.Struct, frozen=True):
    """The client of a request, and the agent that received the request from it.

    Args:
        agent: the agent's name. For a request that an edge forwarded, this is the edge.
        agent_address: the agent's advertised address.
        address: the client's IP address as the agent saw it, or as a trusted proxy reported it.
        from_file: the client is the agent itself, with a definition from its ``services_dir``.
        is_hidden: ``address`` may be that of a load balancer or a proxy, and so be shared by many clients.
        is_proxied: the request has passed an HTTP proxy.
        proxy_fault: why that proxy hides the client, if it does.
    """

    agent: str
    agent_address: str
    address: str
    place: ClientPlace
    from_file: bool = False
    is_hidden: bool = False
    is_proxied: bool = False
    proxy_fault: ProxyFault | None = None

    @property
    def is_local(self) -> bool:
        """Whether the client runs on the agent's host, and so dies with it."""
        return self.place != "remote"

    @property
    def file_agent(self) -> str:
        """The agent whose files define what this client registers; empty for any other client."""
        return self.agent if self.from_file else ""

    @property
    def origin(self) -> str:
        """The address of the client's host. It is the same whichever agent the client calls."""
        return self.agent_address if self.is_local else self.address

    @property
    def address_rule(self) -> str:
        """Why a registration of this client must state its address, and the remedy; empty if it need not."""
        if not self.is_hidden:
            return ""
        if self.proxy_fault is None:
            return EXTERNAL_ADDRESS_RULE
        cause = f"the proxy at {self.address} hides the client's address"
        return f"is required, because {cause}; state the address, or {PROXY_REMEDIES[self.proxy_fault]}"


class ClusterSettings(msgspec.Struct, frozen=True):
    """The replicated settings. The defaults are those of a cluster that was created before they existed.

    Args:
        consul_ids: always ``agent`` in effect. Stored data can have ``cluster``, which the leader replaces.
        consul_zone: whether DNS serves ``.consul`` where ``dns.consul_zone`` is not configured.
        edge_keys: whether edges get the keys of users (:mod:`.edge_keys`). From feature level 16 it stays on only
            if an operator has chosen that.
        check_targets: what a check may probe unless an operator registered it.
        suspects: whether silent hosts and closed ports are marked.
        service_addresses: whether services get a service address unless they opt out.
    """

    consul_ids: Literal["agent", "cluster"] = "cluster"
    consul_zone: bool = False
    edge_keys: bool = True
    check_targets: Literal["any", "instance"] = "any"
    suspects: bool = True
    service_addresses: bool = False

    def encode(self, **flags: bool) -> bytes:
        """Return the value of :data:`SETTINGS_KEY`. ``flags`` are the further fields of :class:`StoredSettings`."""
        return msgspec.json.encode(msgspec.structs.asdict(self) | {name: True for name in flags if flags[name]})


class StoredSettings(ClusterSettings, frozen=True):
    """All fields of :data:`SETTINGS_KEY`. Neither the API nor the audit trail shows the additional ones.

    Args:
        edge_keys_chosen: an operator has turned on ``edge_keys``, whose value alone may be a former default.
        enforces_roles: the projects from before :mod:`discovery.base.traffic.roles` have their records.
    """

    edge_keys_chosen: bool = False
    enforces_roles: bool = False


NEW_CLUSTER: Final = ClusterSettings("agent", consul_zone=True, edge_keys=False, service_addresses=True)
_decode_settings: Final = msgspec.json.Decoder(ClusterSettings).decode


def read_settings(value: bytes | None) -> ClusterSettings:
    """Decode the value of :data:`SETTINGS_KEY`. A missing or invalid value gives the defaults."""
    try:
        return ClusterSettings() if value is None else _decode_settings(value)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return ClusterSettings()


def stored_settings(key: Callable[[str], KeyRecord | None]) -> ClusterSettings:
    """Return the settings of a state, given the function that looks up its keys."""
    stored = key(SETTINGS_KEY)
    return read_settings(None if stored is None else stored.value)


def stored_flags(key: Callable[[str], KeyRecord | None]) -> dict[str, bool]:
    """Return the further fields of :class:`StoredSettings`, given the function that looks up the keys of a state."""
    stored = key(SETTINGS_KEY)
    settings = (stored and core_keys.decode(stored.value, StoredSettings)) or StoredSettings()
    return {"edge_keys_chosen": settings.edge_keys_chosen, "enforces_roles": settings.enforces_roles}


def liveness_key(name: str) -> str:
    """Return the key that is attached to an agent's lease. It exists while the agent is alive."""
    return f"{core_keys.ALIVE}/{name}/{LIVENESS_CHECK}"


def agent_of_liveness_key(key: str) -> str:
    """Return the name in a :func:`liveness_key`, or an empty string for any other key."""
    name = key.removeprefix(f"{core_keys.ALIVE}/").partition("/")[0]
    return name if key == liveness_key(name) else ""
