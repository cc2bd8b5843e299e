"""The shapes of public Compose projects: their services, networks, further names and ports, with stand-in images.

Each is named after its repository on GitHub. A service listens on the ports that the real program would.
"""

from typing import Any, Final, NamedTuple

from harness.containers.projects import stand_in
from harness.containers.workloads import GLIBC, MUSL


class Service(NamedTuple):
    """A service. The first of the ``listens`` is its main port; a worker has none."""

    listens: tuple[int, ...] = ()
    networks: tuple[str, ...] = ("default",)
    ports: tuple[str, ...] = ()
    expose: tuple[int, ...] = ()
    container_name: str = ""
    alias: str = ""


class Shape(NamedTuple):
    """A project. When it is split, the services in ``moved`` run on the second host."""

    name: str
    services: dict[str, Service]
    moved: tuple[str, ...]
    internal_networks: tuple[str, ...] = ()
    external_networks: tuple[str, ...] = ()

    def names_of(self, service: str) -> list[str]:
        """Return the names by which the project's containers call a service."""
        found = self.services[service]
        return list(dict.fromkeys(filter(None, (service, found.container_name, found.alias))))

    def is_only_internal(self, service: str) -> bool:
        return set(self.services[service].networks) <= set(self.internal_networks)

    def compose_services(self) -> dict[str, dict[str, Any]]:
        """Return the services of the Compose file. Every other one resolves with glibc."""
        services = {}
        for number, (name, service) in enumerate(self.services.items()):
            aliases = [service.alias] if service.alias else []
            services[name] = stand_in(
                *service.listens,
                image=(MUSL, GLIBC)[number % 2],
                networks={network: {"aliases": aliases} for network in service.networks},
                ports=service.ports,
                expose=service.expose,
            )
            if service.container_name:
                services[name]["container_name"] = service.container_name
        return services

    def compose_networks(self) -> dict[str, dict[str, bool]]:
        """Return the networks of the Compose file."""
        networks: dict[str, dict[str, bool]] = {name: {} for each in self.services.values() for name in each.networks}
        networks |= {name: {"internal": True} for name in self.internal_networks}
        return networks | {name: {"external": True} for name in self.external_networks}


PROXY_NETWORK: Final = "traefik-public"
_TIERS: Final = ("front-tier", "back-tier")
_BACK_TIER: Final = ("back-tier",)
_INSIDE: Final = ("internal_network",)
_BOTH_SIDES: Final = ("external_network", *_INSIDE)
_ELK: Final = ("elk",)
_JITSI: Final = ("meet.jitsi",)
_MONITOR: Final = ("monitor-net",)
_PROXIED: Final = (PROXY_NETWORK, "default")

SHAPES: Final = {
    "dockersamples/example-voting-app": Shape(
        "example-voting-app",
        {
            "votes": Service((80,), _TIERS, ("5000:80",)),
            "result": Service((80, 5858), _TIERS, ("5001:80", "5858:5858")),
            "worker": Service((), _BACK_TIER),
            "redis": Service((6379,), _BACK_TIER, ("6379",), container_name="redis"),
            "db": Service((5432,), _BACK_TIER, container_name="db"),
        },
        moved=("result", "redis", "db"),
    ),
    # Its example react-express-mysql.
    "docker/awesome-compose": Shape(
        "react-express-mysql",
        {
            "frontend": Service((3000,), ("public",), ("3000:3000",)),
            "backend": Service((8080, 9229), ("public", "private"), ("80:8080", "9229:9229")),
            "db": Service((3306,), ("private",)),
        },
        moved=("db",),
    ),
    "mastodon/mastodon": Shape(
        "mastodon",
        {
            "db": Service((5432,), _INSIDE),
            "redis": Service((6379,), _INSIDE),
            "web": Service((3000,), _BOTH_SIDES, ("127.0.0.1:3000:3000",)),
            "streaming": Service((4000,), _BOTH_SIDES, ("127.0.0.1:4000:4000",)),
            "sidekiq": Service((), _BOTH_SIDES),
        },
        moved=("redis", "streaming"),
        internal_networks=_INSIDE,
    ),
    "immich-app/immich": Shape(
        "immich",
        {
            "immich-server": Service((2283,), ports=("2283:2283",), container_name="immich_server"),
            "immich-machine-learning": Service((3003,), container_name="immich_machine_learning"),
            "redis": Service((6379,), container_name="immich_redis"),
            "database": Service((5432,), container_name="immich_postgres"),
        },
        moved=("immich-machine-learning", "database"),
    ),
    "paperless-ngx/paperless-ngx": Shape(
        "paperless",
        {
            "broker": Service((6379,)),
            "db": Service((5432,)),
            "webserver": Service((8000,), ports=("8000:8000",)),
            "gotenberg": Service((3000,)),
            "tika": Service((9998,)),
        },
        moved=("db", "gotenberg", "tika"),
    ),
    "deviantony/docker-elk": Shape(
        "docker-elk",
        {
            "elasticsearch": Service((9200, 9300), _ELK, ("9200:9200", "9300:9300")),
            "logstash": Service((5044, 5000), _ELK, ("5044:5044", "5000:5000/tcp", "5000:5000/udp")),
            "kibana": Service((5601,), _ELK, ("5601:5601",)),
        },
        moved=("elasticsearch",),
    ),
    "jitsi/docker-jitsi-meet": Shape(
        "docker-jitsi-meet",
        {
            "web": Service((8000,), _JITSI, ("8000:8000",)),
            "prosody": Service((5222, 5280), _JITSI, expose=(5222, 5280), alias="xmpp.meet.jitsi"),
            "jicofo": Service((8888,), _JITSI, ("127.0.0.1:8888:8888",)),
            "jvb": Service((8080, 10000), _JITSI, ("10000:10000/udp", "127.0.0.1:8080:8080")),
        },
        moved=("prosody", "jicofo"),
    ),
    # Its example with nginx-proxy, PostgreSQL and FPM.
    "nextcloud/docker": Shape(
        "fpm",
        {
            "db": Service((5432,)),
            "redis": Service((6379,)),
            "app": Service((9000,)),
            "cron": Service(),
            "web": Service((80,), ("proxy-tier", "default")),
            "proxy": Service((80, 443), ("proxy-tier",), ("80:80", "443:443")),
            "letsencrypt-companion": Service((), ("proxy-tier",)),
        },
        moved=("db", "web", "cron"),
    ),
    "stefanprodan/dockprom": Shape(
        "dockprom",
        {
            "prometheus": Service((9090,), _MONITOR, expose=(9090,), container_name="prometheus"),
            "alertmanager": Service((9093,), _MONITOR, expose=(9093,), container_name="alertmanager"),
            "nodeexporter": Service((9100,), _MONITOR, expose=(9100,), container_name="nodeexporter"),
            "cadvisor": Service((8080,), _MONITOR, expose=(8080,), container_name="cadvisor"),
            "grafana": Service((3000,), _MONITOR, expose=(3000,), container_name="grafana"),
            "pushgateway": Service((9091,), _MONITOR, expose=(9091,), container_name="pushgateway"),
            "caddy": Service((3000, 9090), _MONITOR, ("3000:3000", "9090:9090"), container_name="caddy"),
        },
        moved=("nodeexporter", "cadvisor", "grafana"),
    ),
    "fastapi/full-stack-fastapi-template": Shape(
        "full-stack",
        {
            "db": Service((5432,)),
            "adminer": Service((8080,), _PROXIED),
            "backend": Service((8000,), _PROXIED),
            "frontend": Service((80,), _PROXIED),
        },
        moved=("db", "frontend"),
        external_networks=(PROXY_NETWORK,),
    ),
}
