"""What ``discovery serve`` can be told: one table of options, and the shape of the configuration.

:data:`OPTIONS` names every option once; file keys, flags and variables follow from it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Literal, NoReturn

import msgspec

from discovery import limits
from discovery.errors import ConfigError, FieldError

Kind = Literal["text", "integer", "boolean", "list", "table", "lists"]


class Option(msgspec.Struct, frozen=True):
    """One option: its key in the file and, derived from it, its flag and its variables.

    ``short`` replaces the key in the flag where the contract has a shorter name (``--http`` for ``http.listen``).
    """

    key: str
    kind: Kind
    help: str
    short: str = ""

    @property
    def name(self) -> str:
        """The name of the flag as a parameter: ``dns_workers``."""
        return (self.short or self.key).replace(".", "_").replace("-", "_")

    @property
    def flag(self) -> str:
        """The flag: ``--dns-workers``."""
        return "--" + self.name.replace("_", "-")

    @property
    def flags(self) -> tuple[str, ...]:
        """All that the flag is called on the line: its name, and the key's where that is longer (``--http-listen``)."""
        return tuple(dict.fromkeys((self.flag, "--" + self.key.replace(".", "-").replace("_", "-"))))

    @property
    def variables(self) -> tuple[str, ...]:
        """The environment variables, the one that follows the flag first: ``DISCOVERY_DNS_WORKERS``."""
        names = (self.name, self.key.replace(".", "_"))
        return tuple(dict.fromkeys("DISCOVERY_" + name.upper() for name in names))


OPTIONS: Final[tuple[Option, ...]] = (
    Option("id", "text", "Node id, a DNS label; required with peers  [n1]"),
    Option("data_dir", "text", "Data directory  [$STATE_DIRECTORY or ./discovery-data]"),
    Option("zone", "text", "DNS zone served  [cluster.local]"),
    Option("peers", "table", "A member of the cluster to found, ID=HOST:PORT (repeat)", short="peer"),
    Option("restore", "text", "Backup file to bootstrap a new cluster from; ignored once the cluster has a state"),
    Option("backup.dir", "text", "Directory for scheduled backups  [no backups]"),
    Option("backup.interval", "integer", "Time between scheduled backups, seconds  [3600]"),
    Option("backup.keep", "integer", "Number of scheduled backups to keep  [48]"),
    Option("networks", "lists", "Addresses of clients on a network, NAME=CIDR (repeat)", short="network"),
    Option("http.listen", "list", "HTTP address (repeat)  [127.0.0.1:8500]", short="http"),
    Option("http.advertise", "text", "URL under which others reach this node's HTTP"),
    Option("http.cert", "text", "Certificate for HTTPS; without it HTTP is plain"),
    Option("http.key", "text", "Key of that certificate"),
    Option("http.client_ca", "text", "Authorities of which clients must show a certificate"),
    Option(
        "http.anonymous",
        "text",
        "What requests without a token may do: none, read, register or operate  [operate; edges: inherit]",
    ),
    Option("http.rate_limit", "integer", "Requests a second from one address, 0 = no limit  [0]"),
    Option("http.insecure", "boolean", "Serve HTTP beyond loopback without tokens"),
    Option("dns.listen", "list", "DNS address, UDP and TCP (repeat)  [127.0.0.1:8600]", short="dns"),
    Option("dns.tls_listen", "list", "Address for DNS over TLS, such as 10.0.0.1:853 (repeat)", short="dns.tls"),
    Option("dns.https_listen", "list", "Address for DNS over HTTPS, such as 10.0.0.1:443 (repeat)", short="dns.https"),
    Option("dns.advertise", "text", "Address of this name server in its zone"),
    Option("dns.workers", "integer", "DNS worker processes  [one per core]"),
    Option("dns.ttl", "integer", "Default and cap of record TTLs, seconds  [5]"),
    Option("dns.udp_max", "integer", "Largest UDP answer, bytes  [1232]"),
    Option("dns.max_answers", "integer", "Most records of one type in an answer, up to 4096  [100]"),
    Option("dns.rate_limit", "integer", "UDP answers a second to a network of clients, 0 = no limit  [200]"),
    Option("dns.rate_slip", "integer", "Beyond the limit, every how manieth is answered with TC  [2]"),
    Option("dns.rate_exempt", "list", "Networks of clients without that limit (repeat)  [private ones]"),
    Option("dns.forward", "list", "Server for names outside the zone: ADDRESS, ZONE=ADDRESS or a resolv.conf (repeat)"),
    Option("dns.forward_clients", "list", "Networks whose questions are sent on (repeat)  [loopback and private ones]"),
    Option("dns.reverse_zones", "list", "Networks whose PTR names are ours (repeat)"),
    Option("dns.tsig_keys", "table", "Key for zone transfers, NAME=FILE (repeat)", short="dns.tsig_key"),
    Option("dns.update_keys", "list", "Name of a key for dynamic updates (repeat)", short="dns.update_key"),
    Option("dns.notify", "list", "Secondary to tell of changes, ADDRESS or KEY=ADDRESS (repeat)"),
    Option("dns.consul_zone", "text", "Second zone with names in Consul's form, such as consul"),
    Option(
        "containers.engines", "list", "Register containers of this engine, unix:///PATH (repeat)", "containers.engine"
    ),
    Option("containers.host", "text", "Name of this host in their registrations, of no other  [the node's id]"),
    Option("containers.host_address", "text", "Address of those on the host's network  [the advertised one]"),
    Option("containers.network", "text", "Of a container's networks prefer this one"),
    Option("containers.listen", "text", "Serve the agent's /metrics, /healthz and /events at HOST:PORT"),
    Option("checks.allow", "list", "Network that health checks may go to (repeat)  [private ones]"),
    Option(
        "xds.listen", "list", "Serve Envoy's xDS, clusters and endpoints by push, at HOST:PORT (repeat)", short="xds"
    ),
    Option("edge.follow", "list", "Node to follow, http://HOST:PORT (repeat)", short="follow"),
    Option("edge.token_file", "text", "File with a token that may read everything", short="token_file"),
    Option(
        "edge.accept_history",
        "text",
        "History id of an unrelated cluster that may replace this edge's state",
        short="accept_history",
    ),
    Option("raft.listen", "text", "Raft address  [127.0.0.1:8300]", short="raft"),
    Option("raft.advertise", "text", "Raft address that peers dial, HOST:PORT"),
    Option("raft.secret_file", "text", "File with the cluster secret"),
    Option("tls.cert", "text", "Certificate of this node, shown to peers; its id is a DNS name in it"),
    Option("tls.key", "text", "Key of that certificate"),
    Option("tls.ca", "text", "Authorities that peers' certificates must be of"),
    Option("log.format", "text", "text or json  [text]"),
    Option("log.level", "text", "debug, info, warning or error  [info]"),
)
BY_KEY: Final = {option.key: option for option in OPTIONS}
SECTIONS: Final = ("http", "dns", "containers", "checks", "backup", "xds", "edge", "raft", "tls", "log")
FORWARD_CLIENTS: Final = (
    "127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16",
    "::1/128", "fc00::/7", "fe80::/10",
)  # fmt: skip


RATE_EXEMPT: Final = FORWARD_CLIENTS
"""Networks of clients that are not limited: NAT puts whole hosts behind one address, and musl 1.2.3 has no TCP."""


CHECKS_ALLOW: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7", "127.0.0.0/8", "::1/128")
"""Loopback counts on nodes that are on loopback themselves."""


class Http(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[http]``."""

    listen: tuple[str, ...] = ("127.0.0.1:8500",)
    advertise: str = ""
    cert: str = ""
    key: str = ""
    client_ca: str = ""
    anonymous: str = "operate"
    rate_limit: int = 0
    insecure: bool = False


class Dns(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[dns]``. ``ttl`` in seconds, ``udp_max`` in bytes."""

    listen: tuple[str, ...] = ("127.0.0.1:8600",)
    tls_listen: tuple[str, ...] = ()
    https_listen: tuple[str, ...] = ()
    advertise: str = ""
    workers: int = 1
    ttl: int = 5
    udp_max: int = 1232
    max_answers: int = limits.DNS_ANSWERS_DEFAULT
    rate_limit: int = 200
    rate_slip: int = 2
    rate_exempt: tuple[str, ...] = RATE_EXEMPT
    forward: tuple[str, ...] = ()
    forward_clients: tuple[str, ...] = FORWARD_CLIENTS
    reverse_zones: tuple[str, ...] = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
    tsig_keys: dict[str, str] = {}
    notify: tuple[str, ...] = ()
    update_keys: tuple[str, ...] = ()
    consul_zone: str = ""


class Containers(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[containers]``: the agent beside the node; without engines there is none."""

    engines: tuple[str, ...] = ()
    host: str = ""
    host_address: str = ""
    network: str = ""
    listen: str = ""


class Checks(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[checks]``: of instances, by the nodes."""

    allow: tuple[str, ...] = CHECKS_ALLOW


class Backup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[backup]``: scheduled backups, enabled by ``dir``. ``interval`` is in seconds."""

    dir: str = ""
    interval: int = 3600
    keep: int = 48


class Xds(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[xds]``: what Envoys follow by gRPC; without an address there is none."""

    listen: tuple[str, ...] = ()


class Edge(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[edge]``: the nodes that ``discovery edge`` follows; ``discovery serve`` has none."""

    follow: tuple[str, ...] = ()
    token_file: str = ""
    accept_history: str = ""


class Raft(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[raft]``."""

    listen: str = "127.0.0.1:8300"
    advertise: str = ""
    secret_file: str = ""


class Tls(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[tls]``."""

    cert: str = ""
    key: str = ""
    ca: str = ""


class Log(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[log]``."""

    format: str = "text"
    level: str = "info"


class Config(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Everything a node is told, checked and complete.

    ``peers`` maps the id of every configured *other* member to its Raft address ``HOST:PORT``; ``networks`` the name of
    each network of clients to its ranges in CIDR text.
    """

    id: str = "n1"
    data_dir: str = "discovery-data"
    zone: str = "cluster.local"
    peers: dict[str, str] = {}
    restore: str = ""
    networks: dict[str, tuple[str, ...]] = {}
    http: Http = Http()
    dns: Dns = Dns()
    containers: Containers = Containers()
    checks: Checks = Checks()
    backup: Backup = Backup()
    xds: Xds = Xds()
    edge: Edge = Edge()
    raft: Raft = Raft()
    tls: Tls = Tls()
    log: Log = Log()


def value_of(config: Config, key: str) -> Any:
    """What ``config`` has under the key of an option, such as ``dns.ttl``."""
    value: Any = config
    for name in key.split("."):
        value = getattr(value, name)
    return value


def with_value(config: Config, key: str, value: Any) -> Config:
    """``config`` with ``value`` under the key of an option."""
    section, _, name = key.rpartition(".")
    if not section:
        return msgspec.structs.replace(config, **{name: value})
    place = msgspec.structs.replace(getattr(config, section), **{name: value})
    return msgspec.structs.replace(config, **{section: place})


class RawConfig:
    """The values given, by key, each with where it came from (so that an error can say it), and what is wrong."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.origins: dict[str, str] = {}
        self.errors: list[ConfigError] = []

    @contextmanager
    def collecting_errors(self) -> Iterator[None]:
        """Note what is refused in the block and go on after it: people want to see all faults at once."""
        try:
            yield
        except ConfigError as fault:
            self.errors.append(fault)

    def put(self, key: str, value: Any, origin: str) -> None:
        """Set ``key``; a later layer replaces the value of an earlier one whole."""
        self.values[key] = value
        self.origins[key] = origin

    def reject(self, key: str, rule: str, value: Any = None) -> NoReturn:
        """Raise the :class:`ConfigError` for ``key``, naming file or option, key and rule."""
        option = BY_KEY.get(key)
        origin = self.origins.get(key) or (f"{option.flag} (key {key})" if option else key)
        raise config_error(origin, rule, key, value)

    def nested(self) -> dict[str, Any]:
        """The values in the shape of the file."""
        tree: dict[str, Any] = {}
        for key, value in self.values.items():
            section, _, name = key.rpartition(".")
            (tree.setdefault(section, {}) if section else tree)[name] = value
        return tree


def config_error(origin: str, rule: str, key: str = "", value: Any = None) -> ConfigError:
    """A configuration error as a sentence: where, which rule, and what was found instead."""
    found = "" if value is None else f" (got {value!r})"
    return ConfigError(f"{origin}: {rule}{found}", (FieldError(key or origin, rule, value),))
