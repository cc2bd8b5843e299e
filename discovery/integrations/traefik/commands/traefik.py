"""``discovery traefik``: list the host names that projects route, and give one to another project."""

import base64
from typing import Final

import click
import msgspec

from discovery.api.schema.responses.keys import Keys
from discovery.base.model import is_name
from discovery.base.naming import environments
from discovery.base.reserved_keys import core_keys, route_keys
from discovery.base.reserved_keys.route_keys import HostName
from discovery.base.text import brief
from discovery.cli.common import confirmation, decoding, options, output
from discovery.cli.common.command import Group
from discovery.cli.common.targets import key_path
from discovery.client import http

_environment_option: Final = click.option(
    "--environment", default="", metavar="NAME", help="The environment whose Traefik routes the name"
)


@click.group(
    cls=Group,
    epilog="""\b
Examples:
  discovery traefik list
  discovery traefik move shop.example.com shop-v2
  discovery traefik release old.example.com""",
)
def traefik() -> None:
    """List the host names of Traefik's routes, or move one."""


@traefik.command("list")
@options.client
def show(as_json: bool, client: http.Client) -> None:
    """List the host names, with the project that each belongs to."""
    rows, documents = [], []
    for key, (record, _) in _read(client).items():
        name, environment = route_keys.host_of(key)
        services = sorted(record.uses)
        rows.append((name, environment or None, record.owner, ", ".join(services)))
        documents.append({"name": name, "environment": environment, "project": record.owner, "services": services})
    table = output.table(("HOST NAME", "ENVIRONMENT", "BELONGS TO", "ROUTED BY"), rows)
    output.show({"host_names": documents}, table if rows else "no project routes a host name", as_json)


@traefik.command()
@click.argument("name")
@click.argument("project")
@_environment_option
@options.yes
@options.client
def move(name: str, project: str, environment: str, yes: bool, as_json: bool, client: http.Client) -> None:
    """Give a host name to a project.

    The routers of all other projects for that name are left out, unless the new owner shares it with them.
    """
    if not all(map(is_name, project.split(":", 1))):
        raise click.BadParameter(f"{project!r} is not the name of a project; `discovery project list` shows those")
    if environment and not project.startswith(environment + environments.SEPARATOR):
        project = environments.namespace_in(environment, project)
    key, record, revision = _find(client, name, environment)

    own = {service: use for service, use in record.uses.items() if use.project == project}
    if others := sorted(record.uses.keys() - own.keys()):
        lines = [f"These services lose their routes for {name}, unless {project} shares it: {brief(others)}"]
        confirmation.ask(lines, f"move {name} to {project}", yes)
    target = http.with_query(key_path(key), {"if_revision": revision})
    output.require_success(client.write("PUT", target, msgspec.json.encode(HostName(project, own))))
    output.show({"name": name, "project": project}, f"{name} belongs to {project}", as_json)


@traefik.command()
@click.argument("name")
@_environment_option
@options.yes
@options.client
def release(name: str, environment: str, yes: bool, as_json: bool, client: http.Client) -> None:
    """Take a host name from its project.

    It goes to the project of the oldest container that routes it, or else to the next project that does.
    """
    key, record, revision = _find(client, name, environment)
    confirmation.ask([f"{name} belongs to {record.owner}. Any project can take it afterwards."], f"release {name}", yes)
    output.require_success(client.write("DELETE", http.with_query(key_path(key), {"if_revision": revision})))
    output.show({"released": name}, f"released {name}", as_json)


def _read(client: http.Client) -> dict[str, tuple[HostName, int]]:
    """Return each record with its revision, by key."""

    def read_page(after: str | None) -> Keys:
        return decoding.read(client, key_path(route_keys.HOSTS), Keys, prefix="true", after=after, consistency="strong")

    found = {}
    for item in (item for page in decoding.pages(read_page) for item in page.items):
        if record := core_keys.decode(base64.b64decode(item.value_base64), HostName):
            found[item.key] = record, item.revision
    return found


def _find(client: http.Client, name: str, environment: str) -> tuple[str, HostName, int]:
    key = route_keys.host_key(route_keys.host_name(name), environment)
    found = _read(client).get(key)
    if found is None:
        raise click.ClickException(
            f"no project has {name!r}; `discovery traefik list` shows the names and environments"
        )
    return key, *found
