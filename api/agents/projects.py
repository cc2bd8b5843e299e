"""Handlers that list the Compose projects, share and release them, and give a host its roles in them."""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec
from aiohttp import web

from discovery.api.agents import lost_holds
from discovery.api.handlers import promotion
from discovery.api.request.context import ALREADY_VISIBLE, JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.request.token_access import require_agent
from discovery.api.schema import codec, requests
from discovery.api.schema.responses.projects import CopyView, ProjectList, ProjectView, ServiceHosts
from discovery.api.schema.types import FLAG, NAME_SCHEMA, TEXT, Body, Field, Kind, list_of, map_of
from discovery.base import limits
from discovery.base.errors import Conflict, NotApplied, NotFound, PreconditionFailed
from discovery.base.model import REPLICATED, STATUSES, Instance, is_name
from discovery.base.traffic import holds
from discovery.base.traffic.projects import ContainerService
from discovery.base.traffic.roles import Project, RoleRequest, Roles
from discovery.cluster.registry import remembered_hosts
from discovery.cluster.registry.projects import Copies, Plan, Projects, services_in

ATTEMPTS_MAX: Final = 8
_CONCURRENT_CHANGES: Final = "cannot change the project because of concurrent changes; try again"


def _projects(call: Call) -> Projects:
    return Projects(call.store, call.app.agents)


# The list


async def list_all(call: Call) -> web.StreamResponse:
    """List the Compose projects, and the hosts of their services and of all others that have an active host."""
    state = _projects(call)
    revision = call.store.revision
    records = state.records()
    copies = state.copies()
    projects = []
    for name in sorted(records.keys() | copies.keys()):
        if call.access.allows_any_in("read", name):
            projects.append(_project_view(name, records.get(name), copies.get(name, {}), state.is_enforced))

    names = {(namespace, name) for namespace in copies for name in services_in(copies[namespace])}
    names.update(each for each, host in call.store.active_hosts.items() if host != REPLICATED)
    services = [
        _service_view(call, namespace, name, records.get(namespace), copies.get(namespace, {}).get(name, {}))
        async for namespace, name in in_slices(sorted(names))
        if call.can_read(namespace, name)
    ]
    return call.read_response(ProjectList(projects, services), revision, revision)


def _project_view(name: str, project: Project | None, copies: Copies, is_enforced: bool) -> ProjectView:
    hosts = sorted({host for each in copies.values() for host in each})
    if project is None:
        return ProjectView(name, is_shared=not is_enforced, host=None, hosts=hosts)
    return ProjectView(name, is_shared=not project.host, host=project.host or None, hosts=hosts)


def _service_view(
    call: Call, namespace: str, name: str, project: Project | None, copies: Mapping[str, ContainerService]
) -> ServiceHosts:
    active_host = call.store.active_hosts.get((namespace, name))
    by_host: dict[str, list[Instance]] = {host: [] for host in copies}
    for record in call.store.instances(namespace, name).values():
        by_host.setdefault(record.spec.agent.lower(), []).append(holds.own(record.spec))

    views = []
    for host, specs in sorted(by_host.items()):
        view = CopyView(host, "inactive", min((spec.status for spec in specs), key=STATUSES.index, default=None))
        if host in copies and copies[host].is_apart:
            view.role = "apart"
        elif active_host in (None, REPLICATED, host):
            view.role = "active"
        elif specs and all(spec.priority > 0 for spec in specs):
            view.role = "standby"
        views.append(view)
    is_unconfirmed = active_host is None and project is not None and name in project.unconfirmed
    return ServiceHosts(namespace, name, active_host, is_unconfirmed, views)


# Changes


async def share(call: Call) -> web.StreamResponse:
    """Let a project span hosts. 409 while a service is on several hosts without replicas or an active host.

    If the project's host loses a service, it must confirm that as in a promotion. force skips that.
    """
    name = _project_in_path(call)
    fields = SHARE.read(call.body)
    chosen = {_name("active_hosts", service): host for service, host in fields.get("active_hosts", {}).items()}
    default_host, is_forced = fields.get("default_host", ""), call.flag("force")

    def unfenced(projects: Projects) -> dict[str, str]:
        return {} if is_forced else projects.taken_from_owner(name, projects.shared_hosts(name, chosen, default_host))

    def plan(projects: Projects) -> Plan:
        if unfenced(projects):
            raise NotApplied(_CONCURRENT_CHANGES)
        return projects.share(name, chosen, default_host)

    await call.registry.barrier()
    before = _projects(call)
    _require_adoption(before, f"share {name}")
    active_hosts = before.shared_hosts(name, chosen, default_host)
    if not fields.get("dry_run"):
        successors = unfenced(before)
        project = before.find(name)
        # The other hosts' copies stay apart meanwhile, so a failure changes nothing for them.
        if successors and project:
            try:
                await promotion.take_from(call, project.host, name, successors)
            except PreconditionFailed:
                raise NotApplied(_CONCURRENT_CHANGES) from None
        await _apply(call, plan)
        await promotion.date_choices(call, name, active_hosts)
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


async def release(call: Call) -> web.StreamResponse:
    """End the sharing of a project, and its bond to a host. 409 if several have it, unless the query names one."""
    name = _project_in_path(call)
    host = codec.ascii_lower(call.option("host") or "")

    def plan(projects: Projects) -> Plan:
        _require_adoption(projects, f"release {name}")
        return projects.release(name, host)

    await call.registry.barrier()
    if _projects(call).find(name) is None:
        raise NotFound(f"no host has the project {name}, and it is not shared; see `discovery project list`")
    await _apply(call, plan)
    await promotion.date_choices(call, name, list(call.store.services(name)))
    return call.responses.build(204, None, JSON, ALREADY_VISIBLE)


async def request_roles(call: Call) -> web.StreamResponse:
    """Give an agent the projects and services that no other host has, and return its current roles."""
    host = requests.label("name", call.parameters["name"])
    require_agent(call, host)
    fields = ROLES.read(call.body)

    def may_register(namespace: str) -> bool:
        return call.access.registers_containers(namespace) or call.access.allows_any_in("register", namespace)

    if "saved" in fields:
        await _put_back(call, host, fields["saved"], may_register)
    for namespace, service in fields.get("taken", ()):
        if may_register(namespace):
            await _apply(call, partial(_record_takeover, call, host, namespace, service))
    await call.registry.barrier()  # the agent takes the response for current
    await _grant(call, host, [request for request in fields.get("requests", ()) if may_register(request.namespace)])
    return call.json_response(_projects(call).roles(host, call.registry.level), ALREADY_VISIBLE)


async def _put_back(call: Call, host: str, saved: Roles, may_register: Callable[[str], bool]) -> None:
    """Restore the projects and the active hosts that a host remembers from a lost revision."""
    await call.registry.barrier()
    if not remembered_hosts.is_lost(call.store, saved.revision):
        return
    # As with holds, an agent needs no permission at first to speak for the services of its own host.
    is_trusted = lost_holds.since_restore(call.store).is_recent
    own = {(each.spec.namespace, each.spec.service) for each in call.store.host_instances(host) if is_trusted}
    remembered: dict[str, dict[str, str]] = {namespace: {} for namespace in filter(may_register, saved.projects)}
    for name, active_host in saved.active_hosts.items():
        namespace, _, service = name.partition("/")
        if may_register(namespace) or (namespace, service) in own:
            remembered.setdefault(namespace, {})[service] = active_host

    def plan(projects: Projects, namespace: str) -> Plan:
        level, hosts = call.registry.level, remembered[namespace]
        commands = remembered_hosts.put_back(projects.store, level, namespace, hosts, saved.revision)
        return [*commands, *(projects.put_back(saved, namespace) if may_register(namespace) else ())]

    for namespace in remembered:
        if plan(_projects(call), namespace):  # most hosts remember what another has put back already
            await _apply(call, partial(plan, namespace=namespace))


def _record_takeover(call: Call, host: str, namespace: str, service: str, projects: Projects) -> Plan:
    return projects.record_takeover(host, namespace, service, call.registry.level)


async def _grant(call: Call, host: str, wanted: Sequence[RoleRequest]) -> None:
    """Write the projects together, and then their services, because every host computes its roles after a change.

    Commands that are proposed at the same time share an entry of the log, and reach each host in one piece.
    """
    projects: dict[str, RoleRequest] = {}
    for request in wanted:
        projects.setdefault(request.namespace, msgspec.structs.replace(request, service=""))
    for step in (projects.values(), dict.fromkeys(wanted)):
        plans = (partial(Projects.grant, host=host, request=request) for request in step)
        for outcome in await asyncio.gather(*(_apply(call, plan) for plan in plans), return_exceptions=True):
            if outcome is not None:
                raise outcome


def _require_adoption(projects: Projects, action: str) -> None:
    """Raise Conflict while the leader has yet to adopt the projects of data that has no records of them."""
    if not projects.is_enforced:
        raise Conflict(f"cannot {action} before the leader has adopted the existing projects; try again")


async def _apply(call: Call, plan: Callable[[Projects], Plan]) -> None:
    """Write a plan, and make it again if the state has changed in between."""
    for _ in range(ATTEMPTS_MAX):
        await call.registry.barrier()
        with contextlib.suppress(PreconditionFailed):
            for command in plan(_projects(call)):
                await call.registry.write(command, actor=call.actor)
            return
    raise NotApplied(_CONCURRENT_CHANGES)


# Input


def _project_in_path(call: Call) -> str:
    return _name("project", call.parameters["project"])


def _name(field: str, value: object) -> str:
    name = codec.ascii_lower(codec.text(field, value))
    if not is_name(name):
        codec.reject(field, "must be the name of a Compose project or service", value)
    return name


def _service(field: str, value: object) -> tuple[str, str]:
    namespace, _, service = codec.text(field, value).partition("/")
    return _name(field, namespace), _name(field, service)


def _saved_roles(field: str, value: object) -> Roles:
    try:
        roles = msgspec.convert(value, Roles)
    except msgspec.ValidationError as error:
        codec.reject(field, f"must be an earlier response: {error}")
    for namespace in roles.projects:
        _name(field, namespace)
    for name in roles.active_hosts:
        _service(field, name)
    return roles


_NAME: Final = Kind(_name, NAME_SCHEMA)
_HOST: Final = Kind(lambda field, value: codec.ascii_lower(codec.text(field, value)), TEXT.schema)
SHARE: Final = Body(
    {
        "active_hosts": Field(
            map_of(_HOST, limits.HOST_CONTAINER_SERVICES_MAX), "By service: a host, or * for replicas"
        ),
        "default_host": Field(_HOST, "The active host of the other services that are on it and on another host"),
        "dry_run": Field(FLAG, "Only check the request"),
    }
)
_REQUEST: Final = Body(
    {
        "namespace": Field(_NAME, "That of the project", required=True),
        "service": Field(_NAME, "The Compose service; absent for a one-off container"),
        "is_replicated": Field(FLAG, "Whether the container is declared as a replica"),
        "is_stack": Field(FLAG, "Whether it belongs to a Swarm stack"),
    }
)
ROLES: Final = Body(
    {
        "requests": Field(
            list_of(_REQUEST.kind_of(RoleRequest), limits.HOST_CONTAINER_SERVICES_MAX), "For its running containers"
        ),
        "taken": Field(
            list_of(Kind(_service, TEXT.schema), limits.HOST_CONTAINER_SERVICES_MAX),
            "NAMESPACE/SERVICE of those that were promoted on its host without the cluster",
        ),
        "saved": Field(Kind(_saved_roles, {"type": "object"}), "Its roles from another history, which may be lost"),
    }
)
