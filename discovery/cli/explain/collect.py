"""Collect the facts about a name: from the HTTP API, and from this host's resolver.

The number of requests does not grow with the catalog.
"""

import contextlib
import os
import socket
from collections.abc import Callable, Iterable
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec

from discovery.api.schema.responses.agents import Agents
from discovery.api.schema.responses.check_results import CheckResults
from discovery.api.schema.responses.cluster import Cluster
from discovery.api.schema.responses.events import Events
from discovery.api.schema.responses.holds import Holds
from discovery.api.schema.responses.instances import Instances, InstanceView
from discovery.api.schema.responses.refusals import Refusals
from discovery.api.schema.responses.resolve import Resolved, ResolvedRecord
from discovery.api.schema.responses.selection import Selection
from discovery.api.schema.responses.services import Namespaces, Services, ServiceSites, ServiceView
from discovery.api.schema.responses.settings import SettingsView
from discovery.base import limits
from discovery.base.access import mesh
from discovery.base.config.addresses import parse_ip
from discovery.base.model import OWN_SERVICE, STATUSES, is_instance_id, is_name
from discovery.base.naming import environments, sites
from discovery.base.naming.zones import CONSUL_ZONE
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.overlay_blocks import OverlayHosts
from discovery.base.retry import server_list
from discovery.base.syntax import inputs, resolv_conf
from discovery.base.system import dns_probe, threads, user_files
from discovery.base.traffic import reach
from discovery.base.traffic.container_names import ContainerNames
from discovery.base.traffic.hosts import NetworkedHost
from discovery.base.traffic.projects import PROJECT
from discovery.base.traffic.selection import Position
from discovery.cli.explain import instances, mirrors, policy, projects, syncs, target
from discovery.cli.explain.facts import Facts, Gap, HostResolver, Lookup, QuerySelector
from discovery.cli.explain.obstacles import Fleet
from discovery.cli.explain.originals import Originals
from discovery.cli.explain.target import Target
from discovery.client import http
from discovery.client.protocol import Unreachable
from discovery.client.service_state import parse_default_min_healthy
lazy from discovery.api.schema.responses.outages import Outages
lazy from discovery.api.schema.responses.syncs import Syncs

INSTANCES_MAX: Final = 1_000
EVENTS_MAX: Final = 200
NAMESPACES_SEARCHED_MAX: Final = 20
SITES_READ_MAX: Final = 20
ABSENT_CALLERS_MAX: Final = 10
_DETAIL_CHARS_MAX: Final = 300
_STATIC_TYPES: Final = ("SRV", "TXT", "MX", "PTR")
RESOLV_CONF: Final = Path("/etc/resolv.conf")
LOOKUP_TIMEOUT_S: Final = 3.0
BRIEF_LOOKUP_TIMEOUT_S: Final = 1.5  # lets a resolver with "timeout:1" try its second name server
SIDE_LOOKUP_TIMEOUT_S: Final = 0.5

Resolver = Callable[[str], Iterable[str]]
"""Returns the addresses of a name. Raises OSError."""


class _Problem(msgspec.Struct):
    """An error. RFC 9457 makes every member optional, and a proxy may answer in place of the server."""

    detail: str = ""


class _ConsulNode(msgspec.Struct, rename="pascal"):
    node: str


class _NamedQuery(msgspec.Struct, rename="pascal"):
    name: str


class _PreparedQuery(msgspec.Struct, rename="pascal"):
    service: QuerySelector


class _ExplainedQuery(msgspec.Struct, rename="pascal"):
    query: _PreparedQuery


class Collector:
    """The requests for one explanation. A request that fails becomes a gap in the facts.

    Args:
        get: sends a GET request that asks for the viewpoint (:data:`reach.HEADER`). Raises Unreachable.
        client_ip: the address to resolve for, or ``None`` for that of this host.
        position: the position to select for, or ``None`` for that of the server.
        caller: the service or host whose call to explain, as the user wrote it.

    Attributes:
        originals: the responses that the facts come from.
    """

    def __init__(
        self,
        get: Callable[[str], http.Response],
        client_ip: str | None = None,
        position: Position | None = None,
        caller: str = "",
    ) -> None:
        self.originals: Final = Originals()
        self._caller = caller
        self._send = get
        self._client_ip = client_ip
        self._facts = Facts(Target("other", ""), target.DEFAULT_ZONE, position=position)
        self._status = 0
        self._full_names: list[str] = []  # together, they give the answer for ``named_containers``
        self._default_min_healthy_ppm = 0
        self._own_viewpoint: reach.Viewpoint | None = None

    def collect(self, text: str, namespace: str) -> Facts:
        """Return the facts about a typed name, except those of this host."""
        facts = self._facts
        facts.typed_name = inputs.name(text)
        facts.cluster = self._get(http.path("cluster"), Cluster)
        facts.nodes = self._list_instances(_service_path(*OWN_SERVICE, "instances"))
        facts.zone = self._zone(text)
        page = self._get(http.path("namespaces"), Namespaces, "the namespaces", limit=limits.LIST_LIMIT_MAX)
        namespaces = page.namespaces if page else []
        self._agents()
        known = {*namespaces, *(service.namespace for _, service in facts.fleet.project_services())}
        facts.target = target.parse(
            text, namespace=namespace, zone=facts.zone, namespaces=known, consul_zone=self._consul_zone(text)
        )
        if target.may_be_free_form(text, facts.target, facts.zone):
            self._source(text)
        if facts.target.kind != "outside":
            facts.gaps.clear()  # the requests so far matter only for telling our names from outside ones
        if facts.target.kind == "query":
            self._query()
        elif facts.target.kind == "node":
            self._node()
        elif facts.target.kind == "other" and parse_ip(text):
            self._cluster_address(text)
            self._service_with_address(text)
        if self._caller:
            self._find_caller(facts.target.namespace or namespace)
        if facts.target.service:
            self._conditions()
            self._apply_project_names(is_bare=facts.target.typed == facts.target.service and namespace == "default")
            self._service()
        self._resolve()
        if facts.service is not None and not facts.calling_host:
            self._callers(facts.service.allow_from)
            self._identities()
        if facts.service_missing:
            self._service_names(namespaces)
            self._projects_with_name()
        return facts

    def _agents(self) -> None:
        """Read the hosts' networks. A server without a leader lists none."""
        facts = self._facts
        if facts.has_leader:
            with contextlib.suppress(Unreachable):  # an edge forwards this request, and may just have been cut off
                if listed := self._get(http.path("agents"), Agents):
                    facts.agents = listed.agents
        facts.fleet = Fleet(facts.agents)

    def _conditions(self) -> None:
        facts = self._facts
        facts.conditions = {agent.name: agent.conditions for agent in facts.agents if agent.conditions}
        if facts.cluster and facts.cluster.conditions:
            facts.conditions[facts.cluster.node] = facts.cluster.conditions

    def _find_caller(self, namespace: str) -> None:
        """Find the service that ``--from`` names. With private projects, it can also name a host or a container."""
        facts = self._facts
        facts.caller = mesh.qualify(self._caller, namespace)
        if facts.agents and not facts.fleet.has_private_projects:
            return
        namespace, _, service = facts.caller.partition("/")
        namespace = self._namespace_in(self._environment(), namespace, service)
        facts.caller = f"{namespace}/{service}"
        facts.caller_instances = self._list_instances(_service_path(namespace, service, "instances"))
        if facts.caller_instances:
            return
        if host := facts.fleet.hosts.named(self._caller.strip().lower()):
            facts.caller = facts.calling_host = host.name
            return
        environment = self._environment()
        for each in self._list_instances(http.path("instances"), meta=f"container.name={self._caller.strip()}"):
            if each.meta.get(reach.ENVIRONMENT, "") == environment and not sites.is_mirror(each.namespace):
                facts.caller = f"{each.namespace}/{each.service}"
                facts.caller_instances.append(each)

    def _host_of_caller(self) -> NetworkedHost | None:
        """Return the first host of the service or host that ``--from`` names."""
        facts = self._facts
        names = [facts.calling_host, *(each.host or "" for each in facts.caller_instances)]
        return next(filter(None, map(facts.fleet.hosts.named, names)), None)

    def _environment(self) -> str:
        """Return the environment of the caller that the user has named, or else that of this host."""
        facts = self._facts
        host = self._host_of_caller()
        if host is None and self._client_ip is not None:
            host = facts.fleet.hosts.of_caller(self._client_ip)
        elif host is None and facts.position is not None and facts.position.agent:
            host = facts.fleet.hosts.named(facts.position.agent)
        elif host is None and self._own_viewpoint is not None:
            return self._own_viewpoint.environment
        return "" if host is None else host.network.environment

    def _namespace_in(self, environment: str, namespace: str, service: str) -> str:
        """Return the namespace that the DNS of an environment means by a name."""
        if not (environment and is_name(namespace) and is_name(service)):
            return namespace
        if not self._facts.agents:
            own = environments.namespace_in(environment, namespace)
            return own if self._get_service(own, service) else namespace
        names = self._facts.fleet.hosts.container_names(environment).environment
        return namespace if names is None else names.namespace_of(namespace.encode(), service.encode()).decode()

    def _apply_project_names(self, *, is_bare: bool) -> None:
        """Give the name the meaning that it has in the caller's project and environment."""
        facts = self._facts
        found = facts.target
        if found.kind != "service" or found.consul_zone or found.zone or facts.source or facts.other_site:
            return
        environment = self._environment()
        member = next((each.meta[PROJECT] for each in facts.caller_instances if PROJECT in each.meta), "")
        project = member.partition(".")[2] or self._project_of_unregistered_caller()
        if is_bare and project:
            facts.is_bare_in_project = True
            found = target.of_service(project, found.service, facts.zone)
        is_exact = facts.cluster_address or facts.typed_service_address
        namespace = found.namespace if is_exact else self._namespace_in(environment, found.namespace, found.service)
        facts.environment = "" if namespace == found.namespace else environment
        facts.target = found
        if not is_exact:
            self._follow_alias(facts.fleet.hosts.container_names(environment), namespace)
        facts.target = replace(facts.target, namespace=namespace)

    def _follow_alias(self, names: ContainerNames, namespace: str) -> None:
        """Find the service, or else the containers, that a project means by a name."""
        facts, found = self._facts, self._facts.target
        project, name = found.namespace.encode(), found.service.encode()
        services = sorted(map(bytes.decode, names.services_named(project, name)))
        is_reported = name in names.by_project.get(project, ())
        if services in ([], [found.service]) or not (is_reported or facts.is_bare_in_project):
            return
        views = self._list_instances(http.path("instances"), namespace=namespace, limit=INSTANCES_MAX)
        containers: list[InstanceView] = []
        for service in services:
            members = [each for each in views if each.service == service]
            some = names.containers_named(project, service.encode(), name, list(map(instances.spec, members)))
            if some is None and len(services) == 1:
                facts.typed_alias, facts.target = found.service, target.with_service(found, service)
                return
            if some is None:
                self._full_names += [each.dns[0] for each in members if each.status == "ready"]
            else:
                members = [each for each in members if each.id in {spec.id for spec in some}]
                self._full_names += [each.dns[1] for each in members]
            containers += members
        if containers or is_reported:
            facts.typed_alias, facts.named_containers = found.service, containers
            first = min(containers, key=lambda each: each.status != "ready", default=None)
            instance = containers[0].id if len(containers) == 1 else ""
            service = first.service if first else services[0]
            facts.target = replace(target.with_service(found, service), instance=instance)

    def _projects_with_name(self) -> None:
        """Find the projects in which a bare name is an alias, or the ID of a container."""
        facts, name = self._facts, self._facts.typed_name
        if name != facts.target.service or facts.is_bare_in_project or not facts.fleet.has_private_projects:
            return
        found = {each.namespace for _, each in facts.fleet.project_services() if name in each.aliases}
        for view in self._list_instances(http.path("instances"), meta=f"{reach.CONTAINER_ID}={name}"):
            found.add(view.meta.get(PROJECT, "").partition(".")[2])
        facts.projects_with_name = sorted(found - {""})

    def _project_of_unregistered_caller(self) -> str:
        """Return the project of a caller that is stopped or apart, or an empty string."""
        listed = (each for host in self._facts.fleet.callers for each in host.network.container_services)
        names = {f"{each.namespace}/{each.name}" for each in listed if each.is_in_project or each.is_apart}
        return self._facts.caller.partition("/")[0] if self._facts.caller in names else ""

    def _place_caller(self) -> None:
        """Set the viewpoint: that of the caller that the user has named, or else that of this host."""
        facts = self._facts
        hosts = self._facts.fleet.hosts
        server = facts.cluster.node if facts.cluster else ""
        depends_on_host = facts.service_address or any(reach.CONTAINER_ID in each.meta for each in facts.instances)
        facts.viewpoint = self._own_viewpoint
        if facts.viewpoint is not None:  # the header lacks them
            facts.viewpoint = facts.viewpoint._replace(foreign_hosts=hosts.outside(facts.viewpoint.environment))
        if projects.is_asked(facts) and (host := self._host_of_caller()) and parse_ip(host.address):
            self._client_ip = host.address
            facts.viewpoint = hosts.viewpoint(host)
        elif self._client_ip is not None:
            own = facts.viewpoint  # a server without a leader lists no agents, but it still knows its own host
            is_on_server_host = own is not None and server in own.agents and own.is_here(self._client_ip)
            if not is_on_server_host:
                hosts.set_own(hosts.named(server))
                hosts.note_addresses(address for each in facts.instances for address in each.addresses)
                facts.viewpoint = hosts.viewpoint_of_caller(self._client_ip)
        elif facts.position is not None and (depends_on_host or facts.environment):
            host = hosts.named(facts.position.agent)
            if host is not None and hosts.have_containers and parse_ip(host.address):
                self._client_ip = host.address
                facts.viewpoint = hosts.viewpoint(host)
                facts.is_answer_for_position = True

    def _cluster_address(self, address: str) -> None:
        """Explain the container that has an address in the overlay, if there is one."""
        facts = self._facts
        found = self._list_instances(http.path("instances"), meta=f"{reach.CLUSTER_ADDRESS}={address}")
        owner = next((each for each in found if not sites.is_mirror(each.namespace)), None)
        if owner is not None:
            facts.target = target.of_service(owner.namespace, owner.service, facts.zone, owner.id)
            facts.cluster_address = address

    def _service_with_address(self, address: str) -> None:
        """Explain the service that has a service address, if there is one. It may have no instance to find it by."""
        facts = self._facts
        page = self._get(http.path("instances"), Instances, address=address, limit=1)
        if page is not None and page.address_owner:
            namespace, _, service = page.address_owner.partition("/")
            facts.target = target.of_service(namespace, service, facts.zone)
            facts.typed_service_address = address

    def _get[Body](self, path: str, type: type[Body], what: str = "", /, **query: object) -> Body | None:
        """Return the body of a successful response if it fits, or ``None``. A failure to read ``what`` is recorded."""
        response = self._send(http.with_query(path, query))
        facts = self._facts
        self._status = response.status
        facts.server = response.server
        staleness = response.headers.get("x-registry-staleness-ms", "")
        facts.staleness_ms = int(staleness) if staleness.isdecimal() else facts.staleness_ms
        if viewpoint := response.headers.get(reach.HEADER.lower()):
            self._own_viewpoint = reach.from_header(viewpoint)
        if default_ppm := parse_default_min_healthy(response.headers):
            self._default_min_healthy_ppm = default_ppm
        if response.ok and (body := self.originals.decode(response.body, type)) is not None:
            return body
        if what and response.status != HTTPStatus.NOT_FOUND:
            facts.gaps.append(Gap(what, response.status, _detail(response)))
        return None

    def _get_service(self, namespace: str, name: str, what: str = "") -> ServiceView | None:
        return self._get(_service_path(namespace, name), ServiceView, what)

    def _list_instances(self, path: str, /, **query: object) -> list[InstanceView]:
        page = self._get(path, Instances, **query)
        return list(page.instances) if page else []  # a copy, because the originals must keep their length

    def _list_services(self, namespace: str, limit: int) -> list[str]:
        """Return the services of a namespace as ``NAMESPACE/SERVICE``."""
        page = self._get(http.path("namespaces", namespace, "services"), Services, limit=limit)
        return [f"{namespace}/{service.name}" for service in page.services] if page else []

    # Zones and answers

    def _zone(self, text: str) -> str:
        """Return the main zone. No route states it, but every instance has a name in it."""
        known = self._facts.nodes or self._list_instances(http.path("instances"), limit=1)
        if known and known[0].dns:
            return known[0].dns[0].split(".", 3)[3]
        zone = inputs.name(text).partition(".svc.")[2]
        return target.DEFAULT_ZONE if zone in ("", sites.CLUSTERSET_ZONE) else zone

    def _consul_zone(self, text: str) -> str:
        """Return the zone of a Consul name: the ancestor for which the server has an SOA record."""
        if inputs.name(text).endswith(f".{self._facts.zone}"):
            return CONSUL_ZONE
        zones = (zone for zone in target.consul_zone_candidates(text) if self._is_zone(zone))
        return next((zone for zone in zones if not self._is_extra_zone(zone)), CONSUL_ZONE)

    def _is_extra_zone(self, zone: str) -> bool:
        """Return whether a zone lacks the Consul servers' name. Without ``zone``, the response does not tell."""
        response = self._get(http.path("resolve"), Resolved, name=f"{catalog_names.SERVER_SERVICE}.service.{zone}")
        return bool(response and response.zone and (response.source or response.rcode != "NOERROR"))

    def _is_zone(self, name: str) -> bool | None:
        response = self._get(http.path("resolve"), Resolved, name=name, type="SOA")
        return None if response is None else any(record.type == "SOA" for record in response.answers)

    def _source(self, text: str) -> None:
        """Find out whether the name as typed is an alias, has static records or is in an extra zone.

        The short name of an existing service takes precedence.
        """
        facts = self._facts
        parsed = self._facts.target
        name = parsed.name if parsed.types == ("PTR",) else inputs.name(text)
        response = self._get(http.path("resolve"), Resolved, name=name, type="A", client=self._client_ip)
        if response is None:
            return
        found = target.free_form(text, parsed, response, facts.zone)
        is_short = parsed.typed and is_name(parsed.namespace) and is_name(parsed.service)
        if found != parsed and not (is_short and self._get_service(parsed.namespace, parsed.service)):
            facts.target = found
            facts.source = response.source or None

    def _resolve(self) -> None:
        facts = self._facts
        if facts.target.kind == "outside":
            return
        if facts.named_containers is not None:
            answers: list[ResolvedRecord] = []
            for name in list(dict.fromkeys(self._full_names))[: instances.LISTED_MAX]:
                part = self._get(http.path("resolve"), Resolved, "the DNS answer", name=name, client=self._client_ip)
                if part is not None:
                    answers += part.answers
            facts.responses["A"] = Resolved("NOERROR" if answers else "NXDOMAIN", answers, stale=False)
            return
        for kind in facts.target.types:
            query = {"name": facts.target.name, "type": kind, "client": self._client_ip}
            if (response := self._get(http.path("resolve"), Resolved, "the DNS answer", **query)) is None:
                break
            facts.responses[kind] = response
        if facts.target.kind == "static" and not facts.answers:
            self._other_static_records()
        if facts.target.consul_zone and not facts.answers:
            facts.consul_zone_served = self._is_zone(facts.target.consul_zone)
            if facts.target.datacenter:
                facts.datacenter = next(iter(self._get("/v1/catalog/datacenters", list[str]) or ()), "")

    def _other_static_records(self) -> None:
        """Look for static records of a name that has no address."""
        facts = self._facts
        for kind in _STATIC_TYPES:
            response = self._get(http.path("resolve"), Resolved, name=facts.target.name, type=kind)
            if response and response.answers:
                facts.responses, facts.target = {kind: response}, replace(facts.target, types=(kind,))
                return

    # Consul nodes and prepared queries

    def _node(self) -> None:
        facts = self._facts
        nodes = self._get("/v1/catalog/nodes", list[_ConsulNode], "the Consul nodes")
        if nodes is not None:
            facts.known_names = [each.node.lower() for each in nodes]
            facts.subject_missing = facts.target.subject not in facts.known_names

    def _query(self) -> None:
        facts = self._facts
        path = f"/v1/query/{quote(facts.target.subject, safe='')}/explain"
        if body := self._get(path, _ExplainedQuery, "the prepared query"):
            facts.query = body.query.service
            tagged = replace(facts.target, tags=facts.query.tags or ())
            facts.target = target.with_consul_service(tagged, facts.query.service)
        elif self._status == HTTPStatus.NOT_FOUND:
            facts.subject_missing = True
            facts.known_names = [query.name.lower() for query in self._get("/v1/query", list[_NamedQuery]) or ()]

    # Services

    def _service(self) -> None:
        facts = self._facts
        self._find_service()
        if facts.service is not None:
            for site in facts.named_sites[: SITES_READ_MAX + 1]:
                self._instances(site)
            facts.instances_complete &= len(facts.named_sites) <= SITES_READ_MAX + 1
        if facts.caller and not projects.is_asked(facts):
            facts.target = target.with_mesh_port(facts.target)
        found = facts.target
        if facts.service is not None or facts.fleet.has_private_projects:
            self._place_caller()
        if facts.service is not None:
            self._address_settings()
            if facts.needs_selection:
                self._selection()
            elif facts.may_leave_out and facts.is_flat_list:
                facts.outcomes = policy.list_outcomes(facts, self._default_min_healthy_ppm)
            self._results([instance.id for instance in instances.listed(facts) if not instances.site_of(instance)])
        if any(site.stale for site in facts.sites.values()) or any(each.mirror for each in facts.instances):
            facts.stale_syncs = syncs.stale(self._get(syncs.PATH, Syncs))
        if is_name(found.namespace) and is_name(found.service) and not facts.other_site:
            query = {"namespace": found.namespace, "service": found.service, "limit": EVENTS_MAX}
            if recent := self._get(http.path("events"), Events, **query):
                facts.events = recent.events
            if held := self._get(http.path("holds"), Holds):
                name = (found.namespace, found.service)
                facts.holds = [each for each in held.instances if (each.namespace, each.service) == name]
            self._outage(has_held_hosts=bool(held and held.hosts))
            self._refusals()
        if found.instance:
            names = [instance.dns[1] for instance in facts.instances if instances.is_named(facts, instance)]
            facts.target = replace(found, name=names[0] if names else f"{found.instance.lower()}.{found.name}")

    def _address_settings(self) -> None:
        """Read what decides whether the service gets a service address, and who may call it."""
        facts = self._facts
        if settings := self._get(http.path("settings"), SettingsView):
            facts.has_service_addresses = settings.service_addresses
        if facts.may_get_service_address or any(reach.CLUSTER_ADDRESS in each.meta for each in facts.instances):
            facts.overlay = self._get(http.path("overlay"), OverlayHosts)

    def _outage(self, *, has_held_hosts: bool) -> None:
        """Ask whether the service is in a crash loop, or away with a host. An edge forwards the question."""
        facts = self._facts
        has_failed = any(event.planned is False for event in facts.events)
        may_be_away = has_held_hosts and not (facts.service and facts.service.ready)
        if not ((has_failed or may_be_away) and facts.has_leader):
            return
        with contextlib.suppress(Unreachable):  # the edge may have lost its link just now
            outages = self._get(http.path("outages"), Outages)
            for outage in outages.services if outages else ():
                if f"{outage.namespace}/{outage.service}" == facts.target.path:
                    facts.crashes = outage.crashes
                    facts.maintenance_hosts = outage.maintenance_hosts
                    is_deliberate = bool(facts.maintenance_hosts) and outage.state == "drained"
                    facts.is_away = is_deliberate and not facts.instances

    def _refusals(self) -> None:
        """Read the refused registrations. An edge forwards the question."""
        facts = self._facts
        if not facts.has_leader:
            return
        with contextlib.suppress(Unreachable):  # the edge may have lost its link just now
            if listed := self._get(_service_path(facts.target.namespace, facts.target.service, "refusals"), Refusals):
                facts.refusals = listed.refusals
                facts.rivals = listed.rivals

    def _find_service(self) -> None:
        """Read the service. Its name may stand for the label that the Consul API derived."""
        facts = self._facts
        typed = self._facts.target
        names: tuple[str, ...] = (typed.service,)
        if typed.consul_zone:
            names = catalog_names.labels(typed.service)
        elif typed.namespace == catalog_names.NAMESPACE:
            names = tuple(dict.fromkeys((typed.service, catalog_names.label(typed.service))))
        gaps = len(facts.gaps)
        found = names[0]
        for name in names:
            if is_name(typed.namespace) and is_name(name):
                facts.service = self._get_service(typed.namespace, name, f"the service {typed.namespace}/{name}")
                self._sites(name)
            if facts.service is not None:
                found = name
                break
        # A server that rejects the name, say for an underscore, has no such service.
        failures = [gap for gap in facts.gaps[gaps:] if gap.status != HTTPStatus.BAD_REQUEST]
        facts.gaps[gaps:] = failures[:1] if facts.service is None else []
        facts.service_missing = facts.service is None and not failures
        facts.target = replace(typed, service=found)
        if found != typed.service and not typed.consul_zone and not is_name(typed.service):
            suffix = f".{typed.namespace}.svc.{facts.zone}"
            name = typed.name.removesuffix(typed.service + suffix) + found + suffix
            facts.target = replace(facts.target, name=name, typed="")

    def _sites(self, name: str) -> None:
        """Read the other sites of a service. If the name covers any, count their instances in the service."""
        facts = self._facts
        namespace = self._facts.target.namespace
        listed = self._get(_service_path(namespace, name, "sites"), ServiceSites)
        entries = listed.sites if listed else []
        facts.sites = {entry.site: entry for entry in entries} or facts.sites
        named = [entry for entry in entries if entry.site in facts.named_sites]
        if not named:
            return
        total = sum(entry.instances for entry in named)
        ready = sum(entry.ready for entry in named)
        if facts.service and "" in facts.named_sites:
            total += facts.service.instances
            ready += facts.service.ready
        if service := facts.service or self._get_service(sites.mirror_namespace(namespace, named[0].site), name):
            facts.service = self.originals.replace(
                service, instances=total, ready=ready, namespace=namespace, type="headless"
            )

    def _instances(self, site: str) -> None:
        """Read all instances at a site, or of a huge service the first ones and those most likely to matter."""
        facts = self._facts
        found = self._facts.target
        namespace = sites.mirror_namespace(found.namespace, site) if site else found.namespace
        path = _service_path(namespace, found.service, "instances")
        page = self._get(path, Instances, "the instances", limit=INSTANCES_MAX)
        facts.instances_complete &= page is not None and not page.next
        sample = list(page.instances) if page else []
        if page and page.next:
            filters = [{"status": status} for status in STATUSES] + [{"tag": tag} for tag in found.tags[:1]]
            for query in filters:
                sample += self._list_instances(path, limit=instances.LISTED_MAX, **query)
            id = found.instance or found.host
            if is_instance_id(id) and (instance := self._get(f"{path}/{id}", InstanceView)):
                sample.append(instance)
        facts.instances += {instance.id: mirrors.qualified(instance, self.originals) for instance in sample}.values()

    def _selection(self) -> None:
        """Read the instances that the policy selects, and then its effect on those that are listed."""
        facts = self._facts
        query = policy.filters(self._facts)
        if query is None:
            return
        if facts.position is not None:
            query |= {"host": facts.position.agent, "locality": self._locality(facts.position)}
        elif self._client_ip is not None and facts.viewpoint != self._own_viewpoint:
            host = facts.fleet.hosts.named(facts.caller_host)
            if host is not None:
                query |= {"host": host.name, "locality": host.locality}
        query["site"] = facts.other_site or None
        path = _service_path(facts.target.namespace, facts.target.service, "selection")
        facts.selection = self._get(path, Selection, "the selection", limit=INSTANCES_MAX, **query)
        if facts.selection is None:
            return
        groups = []
        for group in facts.selection.groups:
            qualified = [mirrors.qualified(instance, self.originals) for instance in group.instances]
            groups.append(self.originals.replace(group, instances=qualified))
        facts.selection = self.originals.replace(facts.selection, groups=groups)
        known = {instance.id for instance in facts.instances}  # these have the registered addresses
        facts.instances += {each.id: each for each in facts.selected if each.id not in known}.values()
        site = facts.selection.site or ""
        ids = {
            instances.stored_id(each): each.id for each in instances.listed(facts) if instances.site_of(each) == site
        }
        if ids and (body := self._get(path, Selection, "the selection", limit=1, id=",".join(ids), **query)):
            facts.outcomes = {ids[outcome.id]: outcome for outcome in body.outcomes or ()}

    def _locality(self, position: Position) -> str:
        """Return the locality of a position, which defaults to that of its agent."""
        if position.locality or (body := self._get(http.path("agents"), Agents, "the agents")) is None:
            return position.locality
        localities = {agent.name: agent.locality for agent in body.agents}
        self._facts.unknown_host = "" if position.agent in localities else position.agent
        return localities.get(position.agent, "")

    def _results(self, ids: list[str]) -> None:
        facts = self._facts
        found = self._facts.target
        if not ids:
            return
        path = _service_path(found.namespace, found.service, "checks")
        body = self._get(path, CheckResults, "the check results", id=",".join(ids))
        if body is not None:
            facts.results = {result.id: result for result in body.instances}

    def _callers(self, allow_from: Iterable[str]) -> None:
        """Find the callers that do not exist. A list omits what the token may not read, so a 404 must confirm it."""
        facts = self._facts
        entries = list(dict.fromkeys(filter(None, (facts.caller, *allow_from))))
        namespaces = list(dict.fromkeys(entry.partition("/")[0] for entry in entries))[:NAMESPACES_SEARCHED_MAX]
        known: list[str] = []
        for namespace in namespaces:
            services = self._list_services(namespace, limits.LIST_LIMIT_MAX)
            known += services
            if services or self._status != HTTPStatus.OK:
                known.append(f"{namespace}/{mesh.ANY}")
        unlisted = [entry for entry in entries if entry.partition("/")[0] in namespaces and entry not in known]
        for entry in unlisted[:ABSENT_CALLERS_MAX]:
            namespace, _, name = entry.partition("/")
            if name == mesh.ANY:
                facts.absent_callers[entry] = []
            elif self._get_service(namespace, name) is None and self._status == HTTPStatus.NOT_FOUND:
                names = [path.partition("/")[2] for path in known if path.startswith(f"{namespace}/")]
                facts.absent_callers[entry] = [f"{namespace}/{each}" for each in target.similar(name, names)]

    def _identities(self) -> None:
        """Ask whether the cluster has a CA and tokens. An edge forwards the question, so it needs a leader."""
        facts = self._facts
        if not (facts.caller and facts.has_leader):
            return
        with contextlib.suppress(http.Unreachable):  # the edge may have lost its link just now
            response = self._send(_service_path(facts.target.namespace, facts.target.service, "identity"))
            if response.status == HTTPStatus.CONFLICT:  # a token that may only read gets 403, which says nothing
                facts.identity_refusal = _detail(response)

    def _service_names(self, namespaces: list[str]) -> None:
        own = self._facts.target.namespace
        swapped = self._facts.target.service
        related = (*environments.variants(own, namespaces), *target.similar(own, namespaces))
        likely = [name for name in (own, swapped, *related, catalog_names.NAMESPACE) if name in namespaces]
        local = [name for name in dict.fromkeys([*likely, *namespaces]) if not sites.is_mirror(name)]
        for namespace in local[:NAMESPACES_SEARCHED_MAX]:
            limit = limits.LIST_LIMIT_MAX if namespace == own else limits.LIST_LIMIT_DEFAULT
            self._facts.known_names += self._list_services(namespace, limit)


def _detail(response: http.Response) -> str:
    """Return the reason for an error. The Consul API gives it as plain text."""
    try:
        detail = msgspec.json.decode(response.body, type=_Problem).detail
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        detail = response.body.decode(errors="replace")
    return detail.strip()[:_DETAIL_CHARS_MAX]


def _service_path(namespace: str, service: str, *rest: str) -> str:
    return http.path("namespaces", namespace, "services", service, *rest)


def system_resolver(name: str) -> list[str]:
    """Resolve a name as other programs on this host do."""
    return [str(entry[4][0]) for entry in socket.getaddrinfo(name.encode(), None, type=socket.SOCK_STREAM)]


def lookup_timeout_s(facts: Facts, *, is_thorough: bool) -> float:
    """Return how long to wait for this host's resolver. It hardly matters if the cluster itself has no answer."""
    if is_thorough or facts.target.kind == "outside":
        return LOOKUP_TIMEOUT_S
    return BRIEF_LOOKUP_TIMEOUT_S if facts.answers else SIDE_LOOKUP_TIMEOUT_S


def inspect_host(facts: Facts, resolver: Resolver, timeout_s: float = LOOKUP_TIMEOUT_S) -> HostResolver:
    """Read the resolver's configuration, and look up the names that tell whether it reaches the cluster."""
    try:
        text = user_files.read_text(RESOLV_CONF, max_bytes=limits.RESOLV_CONF_BYTES_MAX, errors="replace")
    except user_files.InvalidFile:
        text = ""  # the C library then uses its defaults, too
    target = facts.target
    has_addresses = "A" in target.types and target.kind != "other"
    namespace, service = OWN_SERVICE
    nodes_name = f"{service}.{namespace}.svc.{facts.zone}"
    control = f"consul.service.{target.consul_zone}" if target.consul_zone else nodes_name
    conf = resolv_conf.parse(text, os.environ)
    # A pod with another dnsPolicy has the variable too, but not the search domains of Kubernetes.
    is_in_pod = "KUBERNETES_SERVICE_HOST" in os.environ and any(each.startswith("svc.") for each in conf.search)
    pod = facts.pod
    names = {
        "dns_service": f"{pod.dns_service}.{pod.namespace}.{pod.domain}" if pod and is_in_pod else "",
        "name": target.name if has_addresses else "",
        "short": target.typed if has_addresses else "",
        "control": "" if target.kind == "outside" else f"{control}.",
    }
    lookups = _look_up([name for name in names.values() if name], resolver, timeout_s)
    control_lookup = lookups.get(names["control"])
    has_failed = control_lookup is not None and not control_lookup.addresses

    nodes = {node.id for node in facts.nodes}
    known = dns_probe.name_servers(facts.agents)
    members = facts.cluster.members if facts.cluster else []
    external = server_list.external_urls(server_list.entries(members))
    own_edge = tuple(server for server in known if (external or pod) and server.is_local and server.host not in nodes)
    may_use_nodes = not own_edge and facts.server not in external  # a load balancer passes on only the API
    may_use_nodes &= pod is None  # only CoreDNS sends queries to pods
    servers = []
    for server in known:
        may_be_behind_stub = server.is_local or (may_use_nodes and server.host in nodes)
        if server.ip in conf.nameservers or (has_failed and may_be_behind_stub):
            servers.append(server)

    return HostResolver(
        nameservers=conf.nameservers,
        search=conf.search,
        ndots=conf.ndots,
        name=lookups.get(names["name"]),
        short=lookups.get(names["short"]),
        control=control_lookup,
        dns_failures=tuple(dns_probe.failures(servers, timeout_s).items()),
        own_edge=own_edge,
        is_in_pod=is_in_pod,
        dns_service=lookups.get(names["dns_service"]),
    )


def _look_up(names: list[str], resolver: Resolver, timeout_s: float) -> dict[str, Lookup]:
    """Resolve names concurrently."""
    results = {name: Lookup(name, error=f"no answer within {timeout_s:g} s", timed_out=True) for name in names}

    def run(name: str) -> None:
        try:
            results[name] = Lookup(name, tuple(sorted(set(resolver(name)))))
        except OSError as error:
            results[name] = Lookup(name, error=error.strerror or str(error))

    threads.run_each(run, names, timeout_s)
    return dict(results)  # a copy, because a late lookup still writes its result
