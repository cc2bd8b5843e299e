"""``discovery project``: list the Compose projects, let one span hosts, and end that."""

import re
from collections.abc import Sequence
from typing import Any, Final

import click

from discovery.api.schema.responses.projects import ProjectList, ProjectView
from discovery.base.model import REPLICATED, is_name
from discovery.base.naming import environments
from discovery.base.syntax import inputs
from discovery.base.text import brief
from discovery.cli.common import confirmation, decoding, options, output
from discovery.cli.common.command import Group
from discovery.cli.explain import copies
from discovery.client import http
from discovery.containers.model import compose
lazy from discovery.cli.common import installation
lazy from discovery.cli.explain.target import similar

PATH: Final = http.path("projects")


def _namespace(ctx: click.Context, param: click.Parameter, text: str) -> str:
    """Return the namespace of a project, which the user may write as Compose does."""
    namespace = compose.dns_name(text)
    if not re.fullmatch(r"[\w-]+", text, re.ASCII) or not is_name(namespace):
        raise click.BadParameter(f"{text!r} is not the name of a project; `discovery project list` shows those")
    return namespace


_project_argument: Final = click.argument("name", callback=_namespace)


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery project share shop
  discovery project share shop --active n1 --replicated web
  discovery project list
  discovery project release shop --host n1""",
)
def project() -> None:
    """Let a Compose project span hosts, or list the projects."""


@project.command("list")
@options.client
def show(as_json: bool, client: http.Client) -> None:
    """List the projects, with the hosts of their services.

    A copy is active, or it gets no calls: it is inactive, a standby, or apart from the project of that name.
    """
    body, document = decoding.decode_both(decoding.get(client, PATH), ProjectList)
    rows = []
    for each in body.projects:
        owner = "shared" if each.is_shared else each.host
        services = [service for service in body.services if service.namespace == each.name]
        cells = [(service.name, copies.mode(service), copies.describe(service)) for service in services]
        rows += [(each.name, owner, *cell) for cell in cells or [("", None, "")]]
    table = output.table(("PROJECT", "BELONGS TO", "SERVICE", "ACTIVE HOST", "COPIES"), rows)
    output.show(document, table if rows else "there are no Compose projects", as_json)


@project.command()
@_project_argument
@click.option(
    "--active",
    multiple=True,
    metavar="[SERVICE=]HOST",
    help="The host whose copy gets the calls, of one service or of all that are on several hosts (repeatable)",
)
@click.option(
    "--replicated", multiple=True, metavar="SERVICE", help="A service whose copies all get calls (repeatable)"
)
@click.option("--force", is_flag=True, help="Do not wait for the project's host to give up the services that it loses")
@options.yes
@options.client
def share(
    name: str,
    active: tuple[str, ...],
    replicated: tuple[str, ...],
    force: bool,
    yes: bool,
    as_json: bool,
    client: http.Client,
) -> None:
    """Let a project span hosts.

    Until then, it belongs to the first host that has run it, and on any other it runs as on plain Docker. You can share
    a project before it exists. Otherwise, the command lists the hosts that have containers of that name, and asks.

    In a shared project, the first host that runs a service gets all its calls, unless it is replicated.
    If --active takes a service from the project's host, that host must confirm it as in `discovery service promote`.
    """
    body = _choices(name, active, replicated)
    listing = decoding.read(client, PATH, ProjectList, consistency="strong")
    found = _find(listing, name)
    if found is not None and found.hosts and not found.is_shared:
        output.require_success(client.write("PUT", http.path("projects", name), body | {"dry_run": True}))
        lines = [f"The containers on these hosts will be one project, and reach each other: {brief(found.hosts)}"]
        confirmation.ask([*lines, *_services(listing, name)], f"share {name}", yes)
    target = http.with_query(http.path("projects", name), {"force": "true" if force else None})
    output.require_success(client.write("PUT", target, body))

    listing = decoding.read(client, PATH, ProjectList, consistency="strong")
    services = [each for each in listing.services if each.namespace == name]
    # The hosts report their roles later.
    modes = [f"  {each.name}: {copies.mode(each)}" for each in services]
    output.show({"shared": name}, "\n".join([f"{name} is shared", *modes]), as_json)
    if found is None:
        _hint_at_similar(name, [each.name for each in listing.projects])
    if any(len(each.copies) > 1 and each.active_host != REPLICATED for each in services):
        output.note(copies.STILL_RUNS)


def _choices(namespace: str, active: Sequence[str], replicated: Sequence[str]) -> dict[str, Any]:
    """Return the body for the options of ``share``."""
    pairs = [(name, REPLICATED) for names in replicated for name in inputs.comma_list(names)]
    pairs += [text.rpartition("=")[::2] for texts in active for text in inputs.comma_list(texts)]
    hosts: dict[str, str] = {}
    for text, host in pairs:
        service = compose.dns_name(text.lower().removesuffix(f".{namespace}")) if text else ""
        if not host or hosts.setdefault(service, host) != host:
            raise click.UsageError(f"give {service or 'the project'} either one active host or replicas")
    return {"default_host": hosts.pop("", None), "active_hosts": hosts}


def _hint_at_similar(name: str, names: Sequence[str]) -> None:
    others = [each for each in names if each != name]
    if guesses := environments.variants(name, others) or similar(name, others):
        output.hint(f"no host has it yet. If you meant {' or '.join(guesses)}, run `discovery project release {name}`")


@project.command()
@_project_argument
@click.option("--host", help="The host that keeps the project, if several have its containers")
@options.yes
@options.client
def release(name: str, host: str | None, yes: bool, as_json: bool, client: http.Client) -> None:
    """End the sharing of a project, or take it from its host.

    The project goes to the host that has its containers. If none has any, it goes to the next host that runs it.
    On every other host, its containers keep running as on plain Docker, and no longer reach the rest of it.
    The command waits up to 7 s for those hosts, and names the ones that have not installed the change.
    """
    listing = decoding.read(client, PATH, ProjectList, consistency="strong")
    found = _find(listing, name)
    keeper = (host or "").lower()
    if found is not None and keeper in found.hosts and found.host != keeper and len(found.hosts) > 1:
        lines = [f"Only the containers on {keeper} will get the calls for {name}, whichever host is active now:"]
        confirmation.ask([*lines, *_services(listing, name)], f"release {name}", yes)
    output.require_success(client.write("DELETE", http.with_query(http.path("projects", name), {"host": host})))

    effect = f"its containers of {name} keep their former roles until it has"
    pending = installation.pending_hosts(client, effect, found.hosts if found else ())
    found = _find(decoding.read(client, PATH, ProjectList, consistency="strong"), name)
    owner = None if found is None else found.host
    text = f"{name} belongs to {owner or 'the next host that runs it'}"
    output.show({"released": name, "host": owner, "pending_hosts": pending}, text, as_json)


def _find(listing: ProjectList, name: str) -> ProjectView | None:
    return next((each for each in listing.projects if each.name == name), None)


def _services(listing: ProjectList, name: str) -> list[str]:
    return [f"  {each.name}: {copies.describe(each)}" for each in listing.services if each.namespace == name]
