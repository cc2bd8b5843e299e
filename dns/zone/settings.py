"""The DNS server's settings, which a worker receives as JSON in ``--settings``."""

from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.reserved_keys import catalog_names

REVERSE_ZONES: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
FORWARD_CLIENTS: Final = (
    "127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16",
    "::1/128", "fc00::/7", "fe80::/10",
)  # fmt: skip
DEFAULT_CLIENTS: Final = "default"


class DnsSettings(msgspec.Struct, frozen=True):
    """The options of the DNS server. Unknown keys are ignored, so that supervisor and worker can differ in version.

    Args:
        ttl: the default and maximum TTL, in seconds.
        service_ttl: the TTL of a service that sets none, if that differs from ``ttl``.
        max_stale: the age of the copy, in seconds, from which the zones get SERVFAIL. 0 means no limit.
        udp_max: the maximum UDP response size in bytes, for clients whose EDNS size allows it. 0 if it is not set.
        max_answers: the maximum number of records of one type in a response.
        rate_limit: UDP responses per second to one client network (/24 or /56). 0 disables the limit.
        rate_slip: above the limit, send a truncated response to every Nth query. 0 drops all.
        rate_exempt: CIDR ranges that are not rate limited.
        reverse_zones: CIDR ranges whose reverse zones this server is authoritative for.
        networks: CIDR ranges by network name. Clients get the instance addresses on their own network.
        subnets_host: the host name of this host's container tracker, or empty. Its subnets are networks too.
        ns_addresses: this server's addresses, published for the zone's NS record.
        forward: upstreams for other zones, see :mod:`discovery.base.config.upstreams`. Empty disables forwarding.
        forward_clients: CIDR ranges that may use forwarding.
        filter_aaaa: whether to remove the IPv6 addresses of forwarded names.
        clients: CIDR ranges that get the zones. In all three lists, :data:`DEFAULT_CLIENTS` means the site's clients.
        txt_meta: the metadata keys that TXT records show, joined by commas, or ``all`` or ``none``.
        consul_zone: the names of the Consul zone, joined by commas, or empty if none is configured.
        consul_auto: without ``consul_zone``, whether to serve ``consul`` while the cluster settings enable it.
        only_passing: whether the services of the Consul zone leave out instances with a warning.
        datacenter: the datacenter's label in the Consul zone.
        extra_zones: the zones for aliases and static records, besides those that zone files define.
        static_file: the snapshot of the static records (:mod:`discovery.base.naming.static_records`), or empty.
        tsig_keys: TSIG key files by key name. Any of these keys permits zone transfers.
        update_keys: names of the keys that permit dynamic updates.
        notify: the secondaries that get NOTIFY (RFC 1996).
        tls_cert, tls_key: the certificate and key files for DNS over TLS and HTTPS.
        node: the node ID, reported for NSID and ``id.server CH TXT``.
        locality: the agent's locality. With ``node``, it is the position of the clients.
        cookie_fd: an inherited descriptor that holds the cookie secret. If ``None``, the worker generates one.
        keeper_fd: an inherited channel of :mod:`discovery.base.system.socket_keeper`, if this is the only worker.
        parked_fds: inherited UDP sockets that have stayed open during a restart of the daemon.
        udp_batches: whether to use ``recvmmsg`` and ``sendmmsg`` where they work.
        query_log: the maximum number of queries to log per second.
        log_format, log_level: see :func:`discovery.base.system.log.setup`.
    """

    ttl: int = 5
    service_ttl: int | None = None
    max_stale: int = 0
    udp_max: int = 0
    max_answers: int = limits.DNS_ANSWERS_DEFAULT
    rate_limit: int = 200
    rate_slip: int = 2
    rate_exempt: tuple[str, ...] = (DEFAULT_CLIENTS,)
    reverse_zones: tuple[str, ...] = REVERSE_ZONES
    ns_addresses: tuple[str, ...] = ()
    networks: dict[str, tuple[str, ...]] = {}
    subnets_host: str = ""
    forward: tuple[str, ...] = ()
    forward_clients: tuple[str, ...] = (DEFAULT_CLIENTS,)
    filter_aaaa: bool = False
    clients: tuple[str, ...] = (DEFAULT_CLIENTS,)
    txt_meta: str = "none"
    consul_zone: str = ""
    consul_auto: bool = False
    only_passing: bool = False
    datacenter: str = catalog_names.DATACENTER
    extra_zones: tuple[str, ...] = ()
    static_file: str = ""
    tsig_keys: dict[str, str] = {}
    notify: tuple[str, ...] = ()
    update_keys: tuple[str, ...] = ()
    tls_cert: str = ""
    tls_key: str = ""
    node: str = ""
    locality: str = ""
    cookie_fd: int | None = None
    keeper_fd: int | None = None
    parked_fds: tuple[int, ...] = ()
    udp_batches: bool = True
    query_log: int = 0
    log_format: str = "text"
    log_level: str = "info"

    @property
    def udp_size(self) -> int:
        """The advertised UDP size, which is also the response size limit for clients other than loopback."""
        return self.udp_max or limits.DNS_UDP_BYTES_DEFAULT

    @property
    def has_networks(self) -> bool:
        """Whether responses can depend on the client's network."""
        return bool(self.networks or self.subnets_host)
