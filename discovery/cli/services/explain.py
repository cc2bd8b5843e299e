"""``explain``: say why a name does or does not resolve, or whether one service may call another."""

import contextlib
import ipaddress
import re
import sys
from functools import partial
from typing import Final

import click

from discovery.api.schema.responses.calls import Calls
from discovery.base.access import mesh
from discovery.base.syntax import inputs
from discovery.base.traffic import reach
from discovery.base.traffic.selection import Position
from discovery.base.validation import address_rules, name_rules
from discovery.cli.common import callers, options, output
from discovery.cli.common.command import Command
from discovery.cli.explain import collect, diagnosis, target
from discovery.cli.explain.collect import Collector
from discovery.cli.services import explain_text
from discovery.client.http import Client

NAME_CHARS_MAX: Final = 300  # a DNS name has 253, but NAMESPACE/SERVICE/ID can be longer


def _parse_name(ctx: click.Context, param: click.Parameter, value: str) -> tuple[str, int]:
    """Return the name, and the port after it or 0."""
    name = target.host_of(value)
    parts = name.split("/", 2) if "/" in name else name.removesuffix(".").split(".")
    if not all(parts) or not name.isprintable() or len(name) > NAME_CHARS_MAX:
        raise click.BadParameter(f"{value[:NAME_CHARS_MAX]!r} is not a name: use web, default/web or a DNS name")
    try:
        return name, target.port_of(value)
    except ValueError as error:
        raise click.BadParameter(f"{value[:NAME_CHARS_MAX]!r} has an invalid port: use 1 to 65535") from error


def _parse_client(ctx: click.Context, param: click.Parameter, value: str | None) -> tuple[str | None, str]:
    """Return the address, or the service or host, that ``--from`` names."""
    if value is None:
        return None, ""
    with contextlib.suppress(ValueError):
        return str(ipaddress.ip_address(value.strip())), ""
    entry = mesh.qualify(value, "default")
    rule = mesh.caller_rule(entry)
    if rule == mesh.SYSTEM_RULE:
        raise click.BadParameter(f"{value[:NAME_CHARS_MAX]!r} {rule}")
    if rule or mesh.ANY in entry or re.fullmatch(r"[\d./]+", value.strip()):
        raise click.BadParameter(f"{value[:NAME_CHARS_MAX]!r} is not an IP address, SERVICE or NAMESPACE/SERVICE")
    return None, value


def _parse_place(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    if value is None:
        return ""
    validate = address_rules.host if param.name == "from_host" else name_rules.locality
    if errors := validate(place := value.strip().lower()):
        raise click.BadParameter(f"{value[:NAME_CHARS_MAX]!r} {errors[0].rule}")
    return place


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery explain web
  discovery explain _http._tcp.web.default.svc.cluster.local
  discovery explain v2._tag.web --from-locality eu/b
  discovery explain api --from web
  discovery explain db.shop:5432 --from web.blog
  discovery explain v1.web.service.consul --json""",
)
@options.service_argument("name", callback=_parse_name)
@options.namespace
@click.option(
    "--from",
    "origin",
    metavar="IP|SERVICE|HOST",
    callback=_parse_client,
    help="Resolve as if the query came from this address, or tell whether this service may call NAME in the mesh. "
    "With private projects, tell that for any service or host; implies --skip-resolver  [default: your address]",
)
@click.option(
    "--from-host",
    metavar="AGENT",
    callback=_parse_place,
    help="Apply the policy for a client of this agent; implies --skip-resolver  [default: the server]",
)
@click.option(
    "--from-locality",
    metavar="REGION/ZONE",
    callback=_parse_place,
    help="Apply the policy for a client in this locality; implies --skip-resolver  [default: that of the agent]",
)
@click.option("--skip-resolver", is_flag=True, help="Do not examine or query this host's resolver")
@click.option("--verbose", is_flag=True, help="Wait longer for this host's resolver, and print all details about it")
@options.client
def explain(
    name: tuple[str, int],
    namespace: str,
    origin: tuple[str | None, str],
    from_host: str,
    from_locality: str,
    skip_resolver: bool,
    verbose: bool,
    as_json: bool,
    client: Client,
) -> None:
    """Explain why a service is down, or how a name resolves.

    NAME is a short name (web, web.default, default/web), a full name, an alias, a Consul name or any other DNS name.
    The result starts with the cause and its remedy. It then lists the instances with their checks, the rules that
    chose among them, recent callers and removals, and similar names. It also tells whether this host's resolver reaches
    the cluster.
    Exits with 0 if the name resolves, and otherwise with 1. With --from SERVICE or HOST, it exits with 0 if that caller
    may call NAME, or NAME:PORT.
    """
    client_ip, caller = origin
    position = Position(from_host, from_locality) if from_host or from_locality else None
    get = partial(client.send, "GET", headers={reach.HEADER: "1"})
    text, port = name
    collector = Collector(get, client_ip, position, caller)
    facts = collector.collect(text, inputs.name(namespace))
    facts.typed_port = port
    if not skip_resolver and client_ip is None and position is None and not caller:
        timeout_s = collect.lookup_timeout_s(facts, is_thorough=verbose)
        facts.host = collect.inspect_host(facts, collect.system_resolver, timeout_s)
    facts.refusal_note = output.refusal_note()
    explanation = diagnosis.diagnose(facts)
    calls = None
    if service := explanation.service:
        response = callers.read_briefly(client, callers.PATH, namespace=service.namespace, service=service.name)
        if response is not None and response.ok:
            calls = collector.originals.decode(response.body, Calls)
    if as_json:
        output.print_json(collector.originals.document(vars(explanation) | {"callers": calls}))
    else:
        click.echo(explain_text.render(explanation, calls, verbose=verbose))
    report = explanation.call or explanation.mesh
    if not (report.may_call if caller and report else explanation.resolves):
        sys.exit(1)
