"""Tell the operator what a change of the container network does to this host's running containers. No I/O."""

from collections.abc import Iterator, Sequence

from discovery.base.text import brief
from discovery.base.traffic.projects import EVERY, Opening, PrivateContainer
from discovery.cli.common import output
from discovery.containers.model import compose
from discovery.containers.model.container import Container, Inspected
from discovery.containers.model.labels import DEFAULT_NAMESPACE
from discovery.containers.model.selection import Sources, select_services
from discovery.containers.network.model.targets import labeled_or_exposed_ports, private_container

_Service = tuple[PrivateContainer, tuple[str, ...]]  # with the ports that are open while it is not private


def effects(containers: Sequence[Container], before: Sources, after: Sources, openings: Sequence[Opening]) -> list[str]:
    """Return the lines to confirm. There are none if no container loses access or a name."""
    lines: list[str] = []
    if not before.private_projects:
        lines += _becoming_private(_private(containers, after), openings)
    if before.environment != after.environment:
        lines += _renaming(containers, before, after)
    return lines


def of_service_addresses(tracking_hosts: Sequence[str]) -> list[str]:
    """Return what the containers of a host lose when its DNS starts to answer with service addresses."""
    lines = [
        "Service addresses are on. Callers on this host will reach a service only at the ports that its instances "
        "register or expose, even if they use bridge or routed addresses now."
    ]
    if tracking_hosts:
        lines.append(f"Those addresses reach no container on {brief(tracking_hosts)}, until you add the network there.")
    return [*lines, "To keep a service's addresses, first run `discovery service set NAME --no-service-address`."]


def _private(containers: Sequence[Container], sources: Sources) -> list[_Service]:
    """Return the running Compose services. Replicas count once."""
    found = set()
    for container in containers:
        specs = select_services(container, sources, DEFAULT_NAMESPACE).specs
        private = private_container(Inspected(container, networks={}), specs)
        if private is not None and not compose.is_one_off(container.labels):
            open_so_far = [port for spec in specs for port in labeled_or_exposed_ports(container, spec)]
            ports = sorted({(port.port, port.protocol) for port in open_so_far})
            found.add((private, tuple(f"{number}/{protocol}" for number, protocol in ports)))
    return sorted(found, key=lambda each: (each[0].group.project, each[0].service))


def _becoming_private(services: Sequence[_Service], openings: Sequence[Opening]) -> Iterator[str]:
    rows = []
    for private, ports in services:
        name = f"{private.service}.{private.group.project}"
        lost = [port for port in ports if port not in private.open_ports]
        if private.is_open_to(EVERY, openings):
            rows.append((name, "", "all"))
        else:
            rows.append((name, " ".join(lost), " ".join(private.open_ports)))
    if rows:
        yield "These Compose services become private to their projects:"
        yield from _table(("SERVICE", "OTHER PROJECTS LOSE", "THEY KEEP"), rows)
        yield "To keep a project's access, first run `discovery overlay open SERVICE --to PROJECT` on a node."
        yield "A project spans hosts only after `discovery project share NAME`."
        yield "In a project, a bare name such as `db` will mean only its own service. Write `db.default` for another."


def _renaming(containers: Sequence[Container], before: Sources, after: Sources) -> Iterator[str]:
    rows = []
    for container in containers:
        old = _names(container, before)
        new = _names(container, after)
        if old or new:
            rows.append((old, new))
    if rows:
        place = f"the environment {after.environment}" if after.environment else "the hosts without an environment"
        yield f"This host's containers will share names and access only with {place}. They are registered again:"
        yield from _table(("NOW", "THEN"), sorted(rows))
        yield "DNS on these hosts keeps the usual names. Service settings and tokens do not follow to a new namespace."


def _names(container: Container, sources: Sources) -> str:
    specs = select_services(container, sources, DEFAULT_NAMESPACE).specs
    return " ".join(f"{spec.service}.{spec.namespace}" for spec in specs)


def _table(headings: Sequence[str], rows: Sequence[tuple[str, ...]]) -> list[str]:
    return [f"  {line}" for line in output.table(headings, dict.fromkeys(rows)).splitlines()]
