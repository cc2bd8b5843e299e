"""The ``--check-*`` options of ``discovery register``: health checks that the agent runs. No I/O."""

import re
from collections.abc import Mapping
from typing import Any, Final

import click

from discovery.base.model import ON_FAILURE
from discovery.base.syntax import inputs
from discovery.cli.common import options
from discovery.cli.common.command import as_usage_error
lazy from discovery.api.schema.responses.instances import CheckView

_TYPES: Final = ("http", "https", "tcp", "grpc")
_HTTP: Final = ("http", "https")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_TARGET: Final = re.compile(r"(?:(?P<host>\[[0-9A-Fa-f:.]+\]|[\w.-]*):)?(?P<port>[\w-]*)(?P<path>[/?][^#]*)?", re.ASCII)
_SETTINGS: Final[Mapping[str, tuple[str, tuple[str, ...]]]] = {
    "interval": ("interval", _TYPES),
    "timeout": ("timeout", _TYPES),
    "rise": ("success_threshold", _TYPES),
    "fall": ("failure_threshold", _TYPES),
    "on_failure": ("on_failure", _TYPES),
    "method": ("method", _HTTP),
    "header": ("headers", _HTTP),
    "body": ("body", _HTTP),
    "grpc_tls": ("tls", ("grpc",)),
    "tls_server_name": ("tls_server_name", ("https", "grpc")),
    "tls_skip_verify": ("tls_skip_verify", ("https", "grpc")),
}
"""For each option after ``--check-``: its field in the API, and the types of check that it applies to."""


def _flag(name: str) -> str:
    return f"--check-{name.replace('_', '-')}"


SECTION: Final = {"Health checks": tuple(map(_flag, (*_TYPES, *_SETTINGS)))}


tcp_option = click.option(
    "--check-tcp",
    multiple=True,
    metavar="PORT",
    help="Require a TCP connection to a port number, port name or HOST:PORT (repeatable)",
)
check_options = options.combined(
    click.option(
        "--check-http",
        multiple=True,
        metavar="URL",
        help="Require a 2xx response (repeatable). Give a URL, or PORT/PATH or /PATH on the "
        "instance's address; PORT may be a port name",
    ),
    click.option("--check-https", multiple=True, metavar="URL", help="Like --check-http, over TLS"),
    tcp_option,
    click.option(
        "--check-grpc",
        multiple=True,
        metavar="PORT[/SVC]",
        help="Require SERVING from grpc.health.v1 on PORT or HOST:PORT (repeatable)",
    ),
    options.duration("--check-interval", help="Time between probes  [default: 10]"),
    options.duration("--check-timeout", help="Timeout of each probe  [default: 2]"),
    options.number("--check-rise", help="Consecutive successes that make a check pass  [default: 1]"),
    options.number("--check-fall", help="Consecutive failures that make a check fail  [default: 3]"),
    click.option(
        "--check-on-failure", type=options.Choice(ON_FAILURE), help="Action when a check fails  [default: not_ready]"
    ),
    click.option("--check-method", metavar="METHOD", help="HTTP request method  [default: GET]"),
    click.option("--check-header", multiple=True, metavar="NAME:VALUE", help="HTTP header (repeatable)"),
    click.option("--check-body", metavar="TEXT", help="HTTP request body"),
    click.option("--check-grpc-tls", is_flag=True, help="Use TLS for gRPC checks"),
    click.option(
        "--check-tls-server-name", metavar="NAME", help="Name to send and verify with TLS  [default: the probed host]"
    ),
    click.option("--check-tls-skip-verify", is_flag=True, help="Accept any TLS certificate"),
)
"""The ``--check-*`` options. The command receives them with names that start with ``check_``."""


def build(values: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the ``checks`` of a registration from the values of the options. Raises :class:`click.UsageError`."""
    checks = [parse(kind, text) for kind in _TYPES for text in values[f"check_{kind}"]]
    for name, (field, kinds) in _SETTINGS.items():
        value = values[f"check_{name}"]
        if value is None or value is False or value == ():
            continue
        affected = [check for check in checks if check["type"] in kinds]
        if not affected:
            raise click.UsageError(f"{_flag(name)} needs {' or '.join(map(_flag, kinds))}")
        if name == "header":
            value = dict(map(_parse_header, value))
        for check in affected:
            check[field] = value.upper() if name == "method" else value
    return checks


def parse(kind: str, text: str) -> dict[str, Any]:
    """Parse ``[[HOST]:]PORT[/PATH]``, ``/PATH`` or a URL. The server fills in a missing host or port."""
    flag, rest = _flag(kind), text.strip()
    if url := re.fullmatch(r"(https?)://([^/?]+)(.*)", rest, re.IGNORECASE):
        scheme, authority = url[1].lower(), url[2]
        if kind not in ("http", scheme):
            raise click.UsageError(f"{flag} cannot take an {scheme}:// URL")
        has_port = ":" in authority.rpartition("]")[2]
        kind, rest = scheme, (authority if has_port else f"{authority}:{_DEFAULT_PORTS[scheme]}") + url[3]
    match = _TARGET.fullmatch(rest)
    if not match or not rest or (match["host"] and not match["port"]) or (kind == "tcp" and match["path"]):
        forms = {"tcp": "PORT or HOST:PORT", "grpc": "PORT or HOST:PORT, optionally followed by /SERVICE"}
        rule = forms.get(kind, "/PATH, PORT/PATH, or a URL without a user name or fragment")
        raise click.UsageError(f"{flag} must be {rule}")  # the text may contain a password
    check: dict[str, Any] = {"type": kind}
    if match["host"]:
        check["target"] = match["host"].strip("[]")
    if port := match["port"]:
        with as_usage_error(inputs.InvalidValue, prefix=f"{flag}: {port} "):
            check["port"] = inputs.port(port) if port.isdecimal() else port.lower()
    if path := (match["path"] or "").removeprefix("/"):
        check |= {"service": path} if kind == "grpc" else {"path": f"/{path}"}
    return check


def _parse_header(text: str) -> tuple[str, str]:
    match = re.fullmatch(r"\s*([^\s:=]+)\s*[:=](.*)", text)
    if match is None:
        raise click.UsageError("--check-header must be NAME:VALUE, on one line")  # the text may be a secret
    return match[1], match[2].strip()


def describe(check: CheckView) -> str:
    """Format a check from an API response, such as ``http 10.0.0.7:8080/healthz every 10 s``."""
    endpoint = inputs.join_host_port(check.target or check.address or "", check.port or 0)
    path = check.path or (f"/{check.service}" if check.service else "")
    period = "" if check.interval is None else f" every {check.interval:g} s"
    return f"{check.type} {endpoint}{path}{period}"
