"""The table of configuration options and the structure of the configuration.

:data:`OPTIONS` defines every option once. File keys, flags, variables, ``--help`` and the configuration reference are
all derived from it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import Any, Final, Literal, NoReturn

import msgspec

from discovery.base import limits
from discovery.base.errors import ConfigError, FieldError
from discovery.base.naming.zones import CONSUL_ZONE
from discovery.base.syntax import inputs

Kind = Literal["text", "integer", "boolean", "list", "table", "lists"]

AUTO: Final = "auto"
"""The value of ``dns.consul_zone`` that leaves the decision to the cluster's settings."""

NODE: Final = "Node"
CLUSTER: Final = "Cluster"
EDGE: Final = "Edge"
HTTP: Final = "HTTP API"
DNS: Final = "DNS"
CACHING: Final = "DNS caching and staleness"
RATE_LIMIT: Final = "DNS rate limit"
NAMES: Final = "DNS extra zones and static records"
FORWARDING: Final = "DNS forwarding"
TRANSFERS: Final = "DNS zone transfers and updates"
BACKUPS: Final = "Backups"
CONTAINERS: Final = "Containers"
INTEGRATIONS: Final = "Health checks and xDS"
LOGGING: Final = "Logging"
GROUPS: Final = (
    NODE,
    CLUSTER,
    EDGE,
    HTTP,
    DNS,
    CACHING,
    RATE_LIMIT,
    NAMES,
    FORWARDING,
    TRANSFERS,
    BACKUPS,
    CONTAINERS,
    INTEGRATIONS,
    LOGGING,
)
"""Headings for ``--help`` and the configuration reference, in display order."""


class Option(msgspec.Struct, frozen=True):
    """A configuration option. Its flags and environment variables are derived from its key.

    Args:
        key: the name in the TOML file, such as ``dns.ttl``.
        group: one of :data:`GROUPS`.
        metavar: the placeholder for its value in ``--help``. ``TIME``, ``FILE``, ``DIR``, ``NAME=FILE``, ``IP:PORT``
            and ``COMMAND`` also select the grammar in :mod:`discovery.base.config.spelling`.
        short: replaces the key in the preferred flag and variable (``--http`` for ``http.listen``).
        default_note: describes a default that is computed at start-up.
        takes_several: whether a text may be repeated or given as a list. Its values are then joined by commas.
    """

    key: str
    kind: Kind
    group: str
    metavar: str
    help: str
    short: str = ""
    default_note: str = ""
    takes_several: bool = False

    @property
    def default_values(self) -> tuple[str, ...]:
        """The default in :class:`Config` as text, one item per list entry; empty if there is none."""
        value = value_of(Config(), self.key)
        if isinstance(value, tuple | dict):
            return tuple(value)
        return () if value in ("", None) else (str(value).lower(),)

    @property
    def name(self) -> str:
        """The flag's name as a Python parameter, such as ``dns_workers``."""
        return (self.short or self.key).replace(".", "_").replace("-", "_")

    @property
    def flag(self) -> str:
        """The preferred flag, such as ``--dns-workers``."""
        return "--" + self.name.replace("_", "-")

    @property
    def flags(self) -> tuple[str, ...]:
        """All flags: the preferred one, then the long form if it differs (``--http``, ``--http-listen``)."""
        return tuple(dict.fromkeys((self.flag, "--" + self.key.replace(".", "-").replace("_", "-"))))

    @property
    def variables(self) -> tuple[str, ...]:
        """The environment variables, preferred one first, such as ``DISCOVERY_DNS_WORKERS``."""
        names = (self.name, self.key.replace(".", "_"))
        return tuple(dict.fromkeys("DISCOVERY_" + name.upper() for name in names))


OPTIONS: Final[tuple[Option, ...]] = (
    Option("id", "text", NODE, "ID", "Unique node id, a DNS label. Required with --peer",
           default_note="n1 for a node, for an edge its previous id or the host name"),
    Option("data_dir", "text", NODE, "DIR", "Data directory",
           default_note="$STATE_DIRECTORY; else /var/lib/discovery for root and ~/.local/state/discovery for others"),
    Option("zone", "text", NODE, "ZONE", "DNS zone to serve. Must be the same on all nodes"),
    Option("datacenter", "text", NODE, "NAME",
           "Datacenter name in the Consul API and the Consul zone. Must be the same on all nodes and edges"),
    Option("agent.address", "text", NODE, "ADDRESS",
           "Address of this host, or its interface or CIDR. Local services that register without an address inherit it",
           default_note="the advertised address of a node; for an edge, the address that reaches the cluster"),
    Option("agent.locality", "text", NODE, "REGION/ZONE",
           "Region and zone of this host. Local services inherit it, and clients that query this host are placed in it",
           short="locality"),
    Option("agent.meta", "table", NODE, "KEY=VALUE", "Metadata of this host, shown as Consul node metadata"),
    Option("agent.keep_addresses", "boolean", NODE, "",
           "Give this host's callers other hosts' addresses even if those lie in its own container networks"),
    Option("services_dir", "text", NODE, "DIR",
           "Directory of service and check definitions (*.toml, *.json, *.hcl) to register. Reread on change"),
    Option("peers", "table", CLUSTER, "ID=HOST:PORT", "Id and Raft address of a member of the initial cluster",
           short="peer"),
    Option("restore", "text", BACKUPS, "FILE",
           "Backup file to bootstrap a new cluster from. Ignored once the cluster has a state"),
    Option("backup.dir", "text", BACKUPS, "DIR", "Directory for backups, in place of backups/ in the data directory"),
    Option("backup.interval", "integer", BACKUPS, "TIME", "Time between scheduled backups, such as 30m or 1d"),
    Option("backup.keep", "integer", BACKUPS, "N", "Number of scheduled backups to keep"),
    Option("backup.max_mib", "integer", BACKUPS, "N", "Total size of this node's backups, in MiB"),
    Option("backup.copy_command", "text", BACKUPS, "COMMAND",
           "Command that copies each new backup off this host, such as: rclone copy {file} remote:path"),
    Option("backup.copy_timeout", "integer", BACKUPS, "TIME", "Time after which that command is killed and run again"),
    Option("networks", "lists", DNS, "NAME=CIDR",
           "Address range of a named network. Clients in it receive the addresses registered on that network",
           short="network"),
    Option("http.listen", "list", HTTP, "IP:PORT", "Address of the HTTP API and web UI", short="http"),
    Option("http.advertise", "text", HTTP, "URL", "URL at which other hosts reach this node's API",
           default_note="the listen address"),
    Option("http.external_url", "text", HTTP, "URL",
           "URL of a TCP load balancer for hosts that cannot reach the nodes. Must be the same on all nodes",
           short="external_url"),
    Option("http.hosts", "list", HTTP, "NAME", "Additional name, or *.DOMAIN, that clients may use in the Host header",
           short="http.host"),
    Option("http.trusted_proxies", "list", HTTP, "CIDR",
           "Address or network of an HTTP proxy whose X-Forwarded-For, Forwarded or X-Real-IP names the client",
           short="http.trusted_proxy"),
    Option("http.cert", "text", HTTP, "FILE", "Server certificate. Setting it enables HTTPS"),
    Option("http.key", "text", HTTP, "FILE", "Private key for --http-cert"),
    Option("http.client_ca", "text", HTTP, "FILE",
           "CA bundle used to verify client certificates. Setting it makes them mandatory"),
    Option("http.anonymous", "text", HTTP, "LEVEL",
           "Permission of requests without a token: none, read-services (everything but keys), read (also all keys), "
           "register or operate. "
           "An edge also accepts inherit, which requires a token if its cluster does",
           default_note="operate for a node. For an edge: inherit, but none if DISCOVERY_CERT_FILE is set "
           "and --http-client-ca is not"),
    Option("http.rate_limit", "integer", HTTP, "N", "Maximum requests per second from one address; 0 means no limit"),
    Option("http.insecure", "boolean", HTTP, "",
           "Allow a non-loopback address even though requests without a token can write"),
    Option("dns.listen", "list", DNS, "IP:PORT", "Address for DNS over UDP and TCP", short="dns"),
    Option("dns.tls_listen", "list", DNS, "IP:PORT", "Address for DNS over TLS. Requires --http-cert", short="dns.tls"),
    Option("dns.https_listen", "list", DNS, "IP:PORT", "Address for DNS over HTTPS. Requires --http-cert",
           short="dns.https"),
    Option("dns.advertise", "text", DNS, "IP", "Address published for this name server in the zone",
           default_note="the listen addresses"),
    Option("dns.workers", "integer", DNS, "N", "Number of DNS worker processes",
           default_note="2, or 1 at an edge or with fewer than 2 CPUs"),
    Option("dns.linger", "integer", DNS, "TIME",
           "Keep answering queries for this long after SIGTERM, while a load balancer notices that HTTP has stopped"),
    Option("dns.max_stale", "integer", CACHING, "TIME",
           "Respond with SERVFAIL once this host has been cut off for this long, so that resolvers ask their next "
           "server; 0 keeps answering"),
    Option("dns.ttl", "integer", CACHING, "TIME",
           "Maximum TTL of a service, and TTL of other records, such as 5 (seconds) or 1m"),
    Option("dns.service_ttl", "integer", CACHING, "TIME", "TTL of a service that sets none, up to --dns-ttl"),
    Option("dns.udp_max", "integer", DNS, "BYTES",
           f"Maximum size of a UDP response; 0 means {limits.DNS_UDP_BYTES_MAX} for loopback clients and "
           f"{limits.DNS_UDP_BYTES_DEFAULT} for others"),
    Option("dns.max_answers", "integer", DNS, "N",
           f"Maximum records of one type in a response, up to {limits.DNS_ANSWERS_MAX}"),
    Option("dns.clients", "list", DNS, "CIDR",
           "Client network that gets the zones. The word default stands for private addresses, 100.64.0.0/10 and the "
           "cluster's hosts. A request with a valid TSIG signature always gets them"),
    Option("dns.txt_meta", "text", DNS, "KEY", "Metadata key that TXT records show, or all or none",
           takes_several=True),
    Option("dns.rate_limit", "integer", RATE_LIMIT, "N",
           "Maximum UDP responses per second to one client network; 0 means no limit"),
    Option("dns.rate_slip", "integer", RATE_LIMIT, "N",
           "Send a truncated (TC) response to every Nth query over the rate limit; 0 drops all"),
    Option("dns.rate_exempt", "list", RATE_LIMIT, "CIDR",
           "Client network without a rate limit. The word default stands for private addresses and the hosts"),
    Option("dns.forward", "list", FORWARDING, "UPSTREAM",
           "Upstream for names outside the zone: IP, IP:PORT or the path of a resolv.conf. ZONE= in front limits it "
           "to a zone, and @cname= to the targets of local CNAMEs"),
    Option("dns.forward_clients", "list", FORWARDING, "CIDR",
           "Client network that may use forwarding. The word default stands for private addresses and the hosts"),
    Option("dns.filter_aaaa", "boolean", FORWARDING, "", "Return no IPv6 addresses for forwarded names"),
    Option("dns.reverse_zones", "list", NAMES, "CIDR", "Network for which reverse (PTR) queries are answered"),
    Option("dns.tsig_keys", "table", TRANSFERS, "NAME=FILE", "Name and file of a TSIG key that may transfer the zone",
           short="dns.tsig_key"),
    Option("dns.update_keys", "list", TRANSFERS, "NAME", "Name of a TSIG key that may also send dynamic updates",
           short="dns.update_key"),
    Option("dns.notify", "list", TRANSFERS, "ADDRESS", "Secondary server to notify of changes: IP, IP:PORT or KEY=IP"),
    Option("dns.consul_zone", "text", DNS, "ZONE",
           "Zone with Consul-style names: names, off, or auto to serve consul if the cluster settings enable it",
           takes_several=True),
    Option("dns.only_passing", "boolean", DNS, "", "Leave instances with a warning out of the Consul zone's services"),
    Option("dns.query_log", "integer", LOGGING, "N", "Log up to N DNS queries per second and worker; 0 logs none"),
    Option("dns.extra_zones", "list", NAMES, "ZONE", "Further zone to serve, for aliases and static records",
           short="dns.extra_zone"),
    Option("dns.hosts_files", "list", NAMES, "FILE", "File of static addresses, like /etc/hosts. Reread on change",
           short="dns.hosts_file"),
    Option("dns.zone_files", "list", NAMES, "[ZONE=]FILE",
           "Zone file of static records. ZONE is the origin if the file has no $ORIGIN. Reread on change",
           short="dns.zone_file"),
    Option("containers.engines", "list", CONTAINERS, "URL",
           "Docker or Podman engine whose containers are registered, as unix:///PATH or tcp://HOST:PORT",
           short="containers.engine"),
    Option("containers.host", "text", CONTAINERS, "NAME",
           "Name of this host in container registrations. Must be unique in the cluster", default_note="the node id"),
    Option("containers.host_address", "text", CONTAINERS, "IP",
           "Address registered for published ports and for containers on the host network; also an interface or CIDR",
           default_note="the advertised address"),
    Option("containers.network", "text", CONTAINERS, "NAME", "Network to prefer if a container has several"),
    Option("containers.compose", "boolean", CONTAINERS, "",
           "Register each Compose service by its name, with the project as its namespace"),
    Option("containers.private_projects", "boolean", CONTAINERS, "",
           "Register Compose services, resolve each project's names on all hosts, and keep its ports private; "
           "containers.overlay requires it"),
    Option("containers.environment", "text", CONTAINERS, "NAME",
           "Environment of this host, such as staging. Its containers share no name or access with other environments"),
    Option("containers.registrator", "boolean", CONTAINERS, "",
           "Register each published port as Registrator does, using SERVICE_* variables and labels"),
    Option("containers.registrator_internal", "boolean", CONTAINERS, "",
           "Register each exposed port at the container's address, as Registrator does with -internal"),
    Option("containers.registrator_strict", "boolean", CONTAINERS, "",
           "Register as Registrator does, and refuse a service whose SERVICE_CHECK_* check cannot be run"),
    Option("containers.overlay", "text", CONTAINERS, "CIDR",
           "Range of the containers' cluster addresses; `discovery overlay add` sets it and starts the overlay"),
    Option("containers.overlay_public", "boolean", CONTAINERS, "",
           "Allow the overlay's unencrypted tunnel between public addresses"),
    Option("containers.listen", "text", CONTAINERS, "IP:PORT",
           "Address of the container tracker's /metrics, /healthz and /events"),
    Option("checks.allow", "list", INTEGRATIONS, "CIDR",
           "Network that health checks may connect to. Loopback applies only to checks registered from this host"),
    Option("checks.scripts", "boolean", INTEGRATIONS, "",
           "Run the script checks in --services-dir. Scripts that are registered over HTTP never run"),
    Option("xds.listen", "list", INTEGRATIONS, "IP:PORT",
           "Address of the xDS server for Envoy and for gRPC clients", short="xds"),
    Option("edge.follow", "list", EDGE, "URL", "API URL of a node to follow. At least one is required", short="follow"),
    Option("edge.token_file", "text", EDGE, "FILE",
           "File with the edge's token: from `discovery join`, or with the rules read and register:system/agents",
           short="token_file"),
    Option("edge.accept_history", "text", EDGE, "ID",
           "History id of an unrelated cluster to follow, discarding this edge's state. The edge logs the id",
           short="accept_history"),
    Option("edge.ephemeral", "boolean", EDGE, "",
           "Leave the cluster when the daemon stops, and be removed two minutes after a failure", short="ephemeral"),
    Option("raft.listen", "text", CLUSTER, "IP:PORT", "Address for Raft connections from peers", short="raft"),
    Option("raft.advertise", "text", CLUSTER, "HOST:PORT", "Raft address that peers connect to",
           default_note="the listen address"),
    Option("raft.secret_file", "text", CLUSTER, "FILE",
           "File with a shared secret of at least 16 bytes that authenticates peers"),
    Option("tls.cert", "text", CLUSTER, "FILE",
           "Certificate for mutual TLS between peers. Must contain the node id as a DNS name"),
    Option("tls.key", "text", CLUSTER, "FILE", "Private key for --tls-cert"),
    Option("tls.ca", "text", CLUSTER, "FILE", "CA bundle used to verify peer certificates"),
    Option("tls.ca_key", "text", CLUSTER, "FILE",
           "Private key for --tls-ca. The node then renews its own certificates and lets hosts join"),
    Option("tls.cert_lifetime", "integer", CLUSTER, "TIME",
           "Lifetime of the certificates that the node renews. It renews them after half of it", default_note="90d"),
    Option("log.format", "text", LOGGING, "FORMAT", "Log format: text or json"),
    Option("log.level", "text", LOGGING, "LEVEL", "Minimum log level: debug, info, warning or error"),
)  # fmt: skip
BY_KEY: Final = {option.key: option for option in OPTIONS}
SECTIONS: Final = ("agent", "http", "dns", "containers", "checks", "backup", "xds", "edge", "raft", "tls", "log")


CHECKS_ALLOW: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7", "127.0.0.0/8", "::1/128")
"""The loopback entries apply only to checks that a client on the agent's own host registered."""


class Agent(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Section ``[agent]``: how this node or edge describes its host."""

    address: str = ""
    meta: dict[str, str] = {}
    locality: str = ""
    keep_addresses: bool = False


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
    hosts: tuple[str, ...] = ()
    external_url: str = ""
    trusted_proxies: tuple[str, ...] = ()


class Dns(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[dns]``. ``linger``, ``max_stale`` and the TTLs are in seconds, and ``udp_max`` in bytes."""

    listen: tuple[str, ...] = ("127.0.0.1:8600",)
    tls_listen: tuple[str, ...] = ()
    https_listen: tuple[str, ...] = ()
    advertise: str = ""
    workers: int = 1
    linger: int = 0
    ttl: int = 5
    service_ttl: int = 1
    udp_max: int = 0
    max_answers: int = limits.DNS_ANSWERS_DEFAULT
    rate_limit: int = 200
    rate_slip: int = 2
    rate_exempt: tuple[str, ...] = ("default",)
    forward: tuple[str, ...] = ()
    forward_clients: tuple[str, ...] = ("default",)
    reverse_zones: tuple[str, ...] = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
    tsig_keys: dict[str, str] = {}
    notify: tuple[str, ...] = ()
    update_keys: tuple[str, ...] = ()
    consul_zone: str = AUTO
    extra_zones: tuple[str, ...] = ()
    hosts_files: tuple[str, ...] = ()
    zone_files: tuple[str, ...] = ()
    only_passing: bool = False
    filter_aaaa: bool = False
    clients: tuple[str, ...] = ("default",)
    txt_meta: str = "none"
    query_log: int = 0
    max_stale: int = 0

    @property
    def consul_zones(self) -> tuple[str, ...]:
        """The names under which the Consul zone may be served."""
        names = tuple(dict.fromkeys(map(inputs.name, inputs.comma_list(self.consul_zone))))
        return (CONSUL_ZONE,) if names == (AUTO,) else () if names == ("off",) else names


class Containers(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[containers]``: the container tracker of a node or an edge, enabled by ``engines``."""

    engines: tuple[str, ...] = ()
    host: str = ""
    host_address: str = ""
    network: str = ""
    listen: str = ""
    compose: bool = False
    registrator: bool = False
    registrator_internal: bool = False
    registrator_strict: bool = False
    overlay: str = ""
    overlay_public: bool = False
    private_projects: bool = False
    environment: str = ""


class Checks(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[checks]``: the health checks that this node or edge runs."""

    allow: tuple[str, ...] = CHECKS_ALLOW
    scripts: bool = False


class Backup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[backup]``: scheduled backups. ``interval`` and ``copy_timeout`` are in seconds."""

    dir: str = ""
    interval: int = 3600
    keep: int = 48
    max_mib: int = 1024
    copy_command: str = ""
    copy_timeout: int = 600


class Xds(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[xds]``: the xDS server for Envoy, enabled by ``listen``."""

    listen: tuple[str, ...] = ()


class Edge(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Section ``[edge]``, used only by ``discovery edge``."""

    follow: tuple[str, ...] = ()
    token_file: str = ""
    accept_history: str = ""
    ephemeral: bool = False


class Raft(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[raft]``."""

    listen: str = "127.0.0.1:8300"
    advertise: str = ""
    secret_file: str = ""


class Tls(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Section ``[tls]``. ``cert_lifetime`` is in seconds."""

    cert: str = ""
    key: str = ""
    ca: str = ""
    ca_key: str = ""
    cert_lifetime: int = 90 * 86400


class Log(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Section ``[log]``."""

    format: str = "text"
    level: str = "info"


class Config(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The complete, validated configuration of a node or an edge.

    ``peers`` maps the id of every *other* configured member to its Raft address, ``HOST:PORT``. ``networks`` maps the
    name of each client network to its CIDR ranges.
    """

    id: str = "n1"
    data_dir: str = "discovery-data"  # the loader has the default for each user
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
    datacenter: str = "dc1"
    agent: Agent = Agent()
    services_dir: str = ""


def value_of(config: Config, key: str) -> Any:
    """Return the value of an option, given its key, such as ``dns.ttl``."""
    return attrgetter(key)(config)


def with_value(config: Config, key: str, value: Any) -> Config:
    """Return a copy of ``config`` with the option ``key`` set to ``value``."""
    section, _, name = key.rpartition(".")
    if not section:
        return msgspec.structs.replace(config, **{name: value})
    new_section = msgspec.structs.replace(getattr(config, section), **{name: value})
    return msgspec.structs.replace(config, **{section: new_section})


class RawConfig:
    """The unvalidated values by key, the source of each for messages, and the errors and warnings so far."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.origins: dict[str, str] = {}
        self.errors: list[ConfigError] = []
        self.warnings: list[str] = []

    @contextmanager
    def collecting_errors(self) -> Iterator[None]:
        """Record a ConfigError raised in the block and continue, so that all errors can be reported at once."""
        try:
            yield
        except ConfigError as error:
            self.errors.append(error)

    def put(self, key: str, value: Any, origin: str) -> None:
        """Set ``key``, replacing any value from an earlier source. Lists and tables are not merged."""
        self.values[key] = value
        self.origins[key] = origin

    def reject(self, key: str, rule: str, value: Any = None) -> NoReturn:
        """Raise a :class:`ConfigError` that names the source of ``key`` and the violated rule."""
        option = BY_KEY.get(key)
        origin = self.origins.get(key) or (f"{option.flag} (key {key})" if option else key)
        raise config_error(origin, rule, key, value)

    def nested(self) -> dict[str, Any]:
        """Return the values nested by section, as in the file."""
        tree: dict[str, Any] = {}
        for key, value in self.values.items():
            section, _, name = key.rpartition(".")
            (tree.setdefault(section, {}) if section else tree)[name] = value
        return tree


def config_error(origin: str, rule: str, key: str = "", value: Any = None) -> ConfigError:
    """Build a configuration error from the source, the violated rule and the offending value."""
    if key in BY_KEY and BY_KEY[key].metavar == "COMMAND":
        value = None  # it may hold a credential, and the error of a reload reaches `discovery status`
    suffix = "" if value is None else f" (got {value!r})"
    return ConfigError(f"{origin}: {rule}{suffix}", (FieldError(key or origin, rule, value),))
