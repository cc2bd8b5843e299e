"""``discovery overlay open`` and ``close``: let a project call the containers of a private one."""

import re
import shlex
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Final

import click

from discovery.base import limits
from discovery.cli.common import callers, decoding, options, output
from discovery.cli.common.command import Command
from discovery.client import http
from discovery.client.service_names import Service
lazy from discovery.api.schema.responses.agents import Agents, AgentView
lazy from discovery.api.schema.responses.calls import CallView
lazy from discovery.api.schema.responses.instances import Instances
lazy from discovery.base.reserved_keys import openings
lazy from discovery.base.reserved_keys.overlay_blocks import OverlayHosts
lazy from discovery.base.traffic import projects
lazy from discovery.base.traffic.projects import EVERY
lazy from discovery.cli.common import installation
lazy from discovery.cli.explain.obstacles import Fleet
lazy from discovery.cli.explain.target import similar
lazy from discovery.containers.model import compose

# The commands import most modules late, to keep --help and completion quick.

_COMPOSE_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*(?<!\.)")


def _parse_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Convert a name from a Compose file to the one that the cluster uses. Only a target can name a service."""
    is_target = param.name == "target"
    if value == EVERY:
        return value
    service, _, project = value.rpartition(".")  # the name of a service may have dots, but not that of a project
    if not _COMPOSE_NAME.fullmatch(value) or (service and not is_target):
        raise click.BadParameter(f"{value!r} {openings.TARGET_RULE if is_target else openings.CALLER_RULE}")
    return ".".join(compose.dns_name(name) for name in (service, project) if name)


def _parse_caller(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> str:
    if len(values) > 1:  # click would keep only the last
        raise click.BadParameter("names one project; repeat the command for each further one")
    return _parse_name(ctx, param, values[0])


_arguments: Final = options.combined(
    click.argument("target", callback=_parse_name),
    click.option(
        "--to",
        "caller",
        required=True,
        metavar="PROJECT",
        multiple=True,
        callback=_parse_caller,
        help="The calling project, or '*' for all containers and hosts",
    ),
    options.client,
)


@click.command(
    "open",
    cls=Command,
    epilog="""\b
Examples:
  discovery overlay open web.shop --to proxy
  discovery overlay open '*' --to monitoring""",
)
@_arguments
def open_target(target: str, caller: str, as_json: bool, client: http.Client) -> None:
    """Let a project call every port of private containers.

    TARGET is a project (shop), one of its services (web.shop), or '*' for all projects. The opening applies in each
    environment, but never between two.
    """
    output.require_success(client.write("PUT", http.path("overlay", "openings", target, caller)))
    agents = decoding.read_optional(client, http.path("agents"), Agents)
    if agents is not None:
        for warning in _about_unknown_names(agents.agents, (target, caller)):
            output.warn(warning)
    output.show({"target": target, "caller": caller}, f"opened {target} to {caller}", as_json)


@click.command("close", cls=Command)
@_arguments
def close_target(target: str, caller: str, as_json: bool, client: http.Client) -> None:
    """Remove an opening that `discovery overlay open` has made.

    Other openings and the label discovery.open_to still apply. The command waits up to 7 s for the hosts, and names
    those that have not installed the change.
    """
    response = client.write("DELETE", http.path("overlay", "openings", target, caller))
    if response.status != HTTPStatus.NOT_FOUND:
        output.require_success(response)
    overlay = decoding.read_optional(client, http.path("overlay"), OverlayHosts)
    remaining = overlay.openings if overlay else ()
    for each in remaining:
        if each.target in ("*", target.rpartition(".")[2], target) and each.caller in ("*", caller):
            command = shlex.join(["discovery", "overlay", "close", each.target, "--to", each.caller])
            output.warn(f"a wider opening still applies; to remove it, run `{command}`")
    if not response.ok:
        output.require_success(response, "`discovery overlay list` shows the openings")
    pending = installation.pending_hosts(client, "its containers stay open until it has")
    document = {"target": target, "caller": caller, "pending_hosts": pending}
    output.show(document, f"removed the opening of {target} to {caller}", as_json)
    callers.note_selected(client, lambda rows: _needing(client, rows, (target, caller), remaining))


def _needing(
    client: http.Client, rows: Sequence[CallView], closed: tuple[str, str], remaining: Sequence[projects.Opening]
) -> list[CallView]:
    """Return the calls that only the closed opening allowed: no label, open port, network or other opening does."""
    rows = [row for row in rows if closed[1] in (projects.EVERY, row.caller.project)]
    rows = [row for row in rows if row.connections > row.refused]
    if not rows:
        return []
    namespace = callers.narrowing({callers.callee(row) for row in rows}).get("namespace") or None
    response = callers.read_briefly(client, http.path("instances"), namespace=namespace, limit=limits.LIST_LIMIT_MAX)
    page = decoding.decode_optional(response, Instances)
    if page is None:
        output.hint(callers.UNKNOWN)
        return []
    containers: dict[Service, dict[str, projects.PrivateContainer]] = {}
    for each in page.instances:
        if container := projects.from_meta(each.meta):
            containers.setdefault(Service(each.namespace, each.service), {})[each.host or ""] = container

    def is_needing(row: CallView) -> bool:
        caller = row.caller
        servers = containers.get(callers.callee(row), {})
        if not servers or (caller.kind == "host" and row.hosts == list(servers)):  # a host reaches its own
            return False
        server = next(iter(servers.values()))
        # Networks matter only within a project. A caller without an instance is assumed to share one.
        networks = next(
            iter(containers.get(Service(caller.namespace, caller.service), servers).values())
        ).group.networks
        group = projects.CallerGroup(caller.project, networks) if caller.project else None
        is_refused = projects.decide(group, server, row.port, remaining) not in projects.ALLOWING
        return is_refused and server.opens_every_port(group, [projects.Opening(*closed)]) is not None

    return list(filter(is_needing, rows))


def _about_unknown_names(agents: Sequence[AgentView], names: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each name that no private container has, whether it runs or not."""
    services = [service for _, service in Fleet(agents).project_services()]
    known = {service.namespace for service in services}
    known |= {f"{service.name}.{service.namespace}" for service in services}
    for name in dict.fromkeys(names):
        if name != "*" and name not in known:
            guesses = similar(name, sorted(known))
            guess = f" (did you mean {guesses[0]}?)" if guesses else ""
            yield f"no host with private projects has a container of {name}{guess}; the opening applies once one does"
