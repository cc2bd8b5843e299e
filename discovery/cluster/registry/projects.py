"""Read the Compose projects from the state, and plan the changes of their hosts. No I/O.

The rules are in :mod:`discovery.base.traffic.roles`. A plan is a list of commands, each guarded by the revision that it
has read. Any first part of a plan leaves a safe state, and planning again continues from there.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base import feature_levels
from discovery.base.command import Delete, Put, SetService
from discovery.base.errors import Conflict
from discovery.base.model import REPLICATED, dispute, is_name, named_hosts
from discovery.base.naming.environments import namespace_in
from discovery.base.reserved_keys import project_keys, service_addresses
from discovery.base.reserved_keys.agents import stored_flags
from discovery.base.text import brief
from discovery.base.traffic.hosts import NetworkedHost
from discovery.base.traffic.projects import ContainerService
from discovery.base.traffic.reach import CONTAINER_ID
from discovery.base.traffic.roles import Project, RoleRequest, Roles
from discovery.cluster.registry import remembered_hosts
from discovery.cluster.registry.agent_directory import AgentDirectory
from discovery.cluster.store import Store

Plan = list[Put | Delete | SetService]
Copies = dict[str, dict[str, ContainerService]]
"""What each host reports of a project's containers, by service and then by host."""


class Projects(NamedTuple):
    """The projects in one state."""

    store: Store
    agents: AgentDirectory

    # Reads

    def find(self, namespace: str) -> Project | None:
        """Return the record of a project."""
        return project_keys.find(self.store.key, namespace)

    def records(self) -> dict[str, Project]:
        """Return all records, by namespace."""
        found = ((key, project_keys.read(stored.value)) for key, stored in self.store.keys(project_keys.PREFIX))
        return {key.removeprefix(project_keys.PREFIX): project for key, project in found if project is not None}

    @property
    def is_enforced(self) -> bool:
        """Whether a project needs a record in order to be registered."""
        return stored_flags(self.store.key)["enforces_roles"]

    def copies(self) -> dict[str, Copies]:
        """Return the running and stopped containers of each project. Those of a failed host count: it may return."""
        found: dict[str, Copies] = {}
        for host in self._hosts():
            for service in host.network.container_services:
                namespace = namespace_in(host.network.environment, service.namespace)
                if (service.is_in_project or service.is_apart) and is_name(namespace):
                    found.setdefault(namespace, {}).setdefault(service.name, {})[host.name] = service
        return found

    def roles(self, host: str, level: int = feature_levels.LEVEL) -> Roles:
        """Return what a host must know, at a feature level."""
        projects = self.records()
        active_hosts = {names: each for names, each in self.store.active_hosts.items() if names[0] in projects}
        own = {names for names, each in active_hosts.items() if each == host}
        for namespace, project in projects.items():  # any of their hosts may be promoted
            own.update((namespace, name) for name in project.unconfirmed if (namespace, name) not in active_hosts)
        return Roles(
            history=self.store.history,
            revision=self.store.revision,
            is_enforced=self.is_enforced,
            projects=projects,
            active_hosts={"/".join(names): each for names, each in active_hosts.items()},
            contested=tuple(sorted(self._on_other_hosts(host, own))),
            has_disputes=level >= feature_levels.HANDOVERS,
        )

    def _on_other_hosts(self, host: str, services: Collection[tuple[str, str]]) -> set[str]:
        """Return those of some services of which another host has a container."""
        names = {name for _, name in services}  # every host does this at each change, so it skips the others quickly
        found = set()
        for other in self._hosts():
            for copy in (each for each in other.network.container_services if each.name in names):
                namespace = namespace_in(other.network.environment, copy.namespace)
                if other.name != host and (namespace, copy.name) in services:
                    found.add(f"{namespace}/{copy.name}")
        return found

    def _hosts(self) -> Iterator[NetworkedHost]:
        return filter(None, map(self.agents.hosts.named, sorted(self.agents.hosts.names())))

    # Plans

    def put(self, namespace: str, project: Project | None) -> Plan:
        """Plan to store a record, or to delete it with ``None``."""
        key = project_keys.PREFIX + namespace
        stored = self.store.key(key)
        revision = 0 if stored is None else stored.mod_revision
        if project == self.find(namespace):
            return []
        if project is None:
            return [Delete(key, if_revision=revision)]
        return [Put(key, msgspec.json.encode(project), if_revision=revision)]

    def _activate(self, namespace: str, service: str, host: str | None) -> Plan:
        return [*remembered_hosts.activate(self.store, namespace, service, host)]

    def grant(self, host: str, request: RoleRequest) -> Plan:
        """Plan to give a host the project and the service, as far as no other host has them."""
        project = self.find(request.namespace)
        plan: Plan = []
        if project is None and self.is_enforced:
            project = Project("" if request.is_stack else host)
            plan += self.put(request.namespace, project)
        if project is None or project.host or not request.service:
            return plan
        names = (request.namespace, request.service)
        active_host = self.store.active_hosts.get(names)
        if request.is_replicated and active_host in (None, host):  # an old file elsewhere must not undo a promotion
            return plan + self._activate(*names, REPLICATED)
        is_decided = active_host is not None or request.service in project.unconfirmed
        return plan if is_decided else plan + self._activate(*names, host)

    def record_takeover(self, host: str, namespace: str, service: str, level: int) -> Plan:
        """Plan to record that a host has served its copy on its own operator's word. Another's copy may differ now.

        Raises:
            Conflict: the host has reported no copy so far.
        """
        project = self.find(namespace)
        active_host = self.store.active_hosts.get((namespace, service))
        if project is None or not project.includes(host) or active_host == REPLICATED:
            return []
        if active_host != host and host not in self.copies().get(namespace, {}).get(service, {}):
            raise Conflict(f"{host} reports no container of {service}.{namespace}")
        hosts = {host, *named_hosts(active_host)}
        plan = self._activate(namespace, service, dispute(hosts))  # one host alone is no dispute
        if len(hosts) == 1:
            return [*remembered_hosts.note_takeover(self.store, level, namespace, service, host), *plan]
        return [*plan, *remembered_hosts.note_choice(self.store, level, namespace, [service])]  # no memory ends it

    def share(self, namespace: str, chosen: Mapping[str, str], default_host: str = "") -> Plan:
        """Plan to let a project span hosts, with the result of :meth:`shared_hosts`. Raises Conflict."""
        active_hosts = self.shared_hosts(namespace, chosen, default_host)
        project = self.find(namespace)
        return self._shared(namespace, active_hosts) if project is None or project.host else []

    def shared_hosts(self, namespace: str, chosen: Mapping[str, str], default_host: str = "") -> dict[str, str]:
        """Return the active hosts that a request to share a project decides. Raises Conflict.

        Args:
            chosen: the active host of some services, or :data:`REPLICATED`.
            default_host: that of the others, where there is a choice.
        """
        project = self.find(namespace)
        if project is not None and not project.host:
            if any(self.store.active_hosts.get((namespace, name)) != host for name, host in chosen.items()):
                remedy = "use `discovery service promote`, or `discovery service set --replicated`"
                raise Conflict(f"{namespace} is shared already: {remedy}")
            return dict(chosen)
        copies = services_in(self.copies().get(namespace, {}))
        choices = {name: self._choices(namespace, name, copies[name], project) for name in copies}
        if default_host and not any(default_host in hosts for hosts in choices.values()):
            raise Conflict(f"{default_host} has no unreplicated service of {namespace}; see `discovery project list`")
        for name, host in chosen.items():
            if copies and name not in copies:
                raise Conflict(f"no host has a container of {name}.{namespace}; see `discovery project list`")
            if host != REPLICATED and host not in choices.get(name, ()):
                raise Conflict(f"{name}.{namespace} cannot be active on {host}, which has no unreplicated copy of it")

        active_hosts = {}
        for name, hosts in choices.items():
            host = hosts[0] if len(hosts) == 1 else default_host
            if host in hosts and not self._is_new_standby(namespace, name, host, copies[name].get(host)):
                active_hosts[name] = host
            elif len(hosts) == 1 and name not in chosen:
                raise Conflict(
                    f"{name}.{namespace} has only a standby, on {host}: start its primary first or, if that copy takes "
                    f"writes, add --active {name}={host}"
                )
        active_hosts.update(chosen)
        if undecided := sorted(choices.keys() - active_hosts.keys()):
            places = brief(f"{name} ({', '.join(choices[name])})" for name in undecided)
            raise Conflict(
                f"{namespace} has or had services on several hosts: {places}. Name the host that has the data with "
                f"--active HOST or --active {undecided[0]}=HOST, or declare replicas with --replicated {undecided[0]}"
            )
        return active_hosts

    def taken_from_owner(self, namespace: str, active_hosts: Mapping[str, str]) -> dict[str, str]:
        """Return those of the new active hosts that take a service from the host to which the project belongs."""
        project = self.find(namespace)
        if project is None or not project.host:
            return {}
        copies = self.copies().get(namespace, {})
        taken = {}
        for name, host in active_hosts.items():
            record = self.store.service(namespace, name)
            is_move = host not in (REPLICATED, project.host, record and record.spec.active_host)
            if is_move and project.host in self._choices(namespace, name, copies[name], project):
                taken[name] = host
        return taken

    def _is_new_standby(self, namespace: str, service: str, host: str, copy: ContainerService | None) -> bool:
        """Return whether a host has a standby that nobody has promoted. A stopped or apart one has no instance."""
        specs = (record.spec for record in self.store.instances(namespace, service).values())
        priorities = [spec.priority for spec in specs if spec.agent.lower() == host]
        is_standby = min(priorities) > 0 if priorities else copy is not None and copy.is_standby
        return is_standby and self.store.active_hosts.get((namespace, service)) != host

    def _choices(
        self, namespace: str, service: str, copies: Mapping[str, ContainerService], project: Project | None
    ) -> list[str]:
        """Return the values that a service's ``active_host`` can get when its project is shared."""
        stored = self.store.active_hosts.get((namespace, service))
        if stored == REPLICATED or all(copy.is_replicated for copy in copies.values()):
            return [REPLICATED]
        hosts = {*copies, *named_hosts(stored)}
        if project is not None and service_addresses.find(self.store.key, namespace, service):
            hosts.add(project.host)  # it has run the service, and `down` keeps the volumes
        return sorted(filter(None, hosts))

    def _shared(self, namespace: str, active_hosts: Mapping[str, str | None]) -> Plan:
        """Plan a shared project. Its record comes last, so that no host waits, and none takes another's service."""
        plan: Plan = []
        for name, host in active_hosts.items():
            plan += self._activate(namespace, name, host)
        unconfirmed = sorted(name for name, host in active_hosts.items() if host is None)
        return plan + self.put(namespace, Project(unconfirmed=tuple(unconfirmed)))

    def adopt(self) -> Plan:
        """Plan the records of the projects from before these rules, so that no answer changes."""
        plan: Plan = []
        for namespace, copies in self.copies().items():
            if self.find(namespace) is None:
                services = services_in(copies)
                hosts = {name: self._adopted_host(namespace, name, services[name]) for name in services}
                plan += self._shared(namespace, hosts)
        return plan

    def _adopted_host(self, namespace: str, service: str, copies: Mapping[str, ContainerService]) -> str | None:
        """Return a service's only host, if it has one. An instance that is no container must keep its calls too."""
        hosts = {record.spec.agent.lower() for record in self.store.instances(namespace, service).values()}
        choices = self._choices(namespace, service, copies, None) if hosts <= copies.keys() else []
        return self.store.active_hosts.get((namespace, service), choices[0] if len(choices) == 1 else None)

    def release(self, namespace: str, host: str) -> Plan:
        """Plan to end the sharing of a project. It goes to ``host``, or else to its only one. Raises Conflict."""
        hosts = hosts_in(self.copies().get(namespace, {}))
        if host and host not in hosts:
            raise Conflict(f"{host} has no container of {namespace}; see `discovery project list`")
        if not host and len(hosts) > 1:
            raise Conflict(f"{namespace} has containers on {brief(hosts)}: name the host that keeps it with --host")

        return self.hand_over(namespace, host or next(iter(hosts), None))

    def hand_over(self, namespace: str, owner: str | None) -> Plan:
        """Plan to give a project to one host, or to none. The others lose their calls even before they hear of it."""
        plan: Plan = []
        for name in self.store.services(namespace):
            specs = [record.spec for record in self.store.instances(namespace, name).values()]
            has_others = (namespace, name) in self.store.active_hosts or any(spec.agent != owner for spec in specs)
            if has_others and all(CONTAINER_ID in dict(spec.meta) for spec in specs):
                plan += self._activate(namespace, name, owner)
        return plan + self.put(namespace, Project(owner) if owner else None)

    def put_back(self, saved: Roles, namespace: str) -> Plan:
        """Plan to restore the record of a project as a host has seen it, if a rebuild or a recovery has lost that.

        The host that has seen most wins, but not against a change since then.
        """
        store = self.store
        if namespace not in saved.projects or not remembered_hosts.is_lost(store, saved.revision):
            return []
        if store.index_of_key(project_keys.PREFIX + namespace) > store.base:
            seen = (self.find(namespace) or Project()).seen
            if not 0 < seen < saved.revision:
                return []
        return self.put(namespace, replace(saved.projects[namespace], seen=saved.revision))


def services_in(copies: Copies) -> Copies:
    """Return the copies without those that only say that a host has had a one-off container."""
    return {name: hosts for name, hosts in copies.items() if is_name(name)}


def hosts_in(copies: Copies) -> list[str]:
    """Return the hosts that have a container of a project's services."""
    return sorted({host for hosts in services_in(copies).values() for host in hosts})
