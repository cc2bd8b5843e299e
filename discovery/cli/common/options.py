"""The options that client commands share, and how their values become a :class:`~discovery.client.http.Client`."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from discovery.cli.common import output
from discovery.cli.common.diagnosis import CERTIFICATE_EXPIRED, RENEW_REMEDY
from discovery.client.http import API, DEFAULT_SERVER, TIMEOUT_S, Client, InvalidServer, Response, Unreachable
from discovery.security import client_tls

Command = TypeVar("Command", bound=Callable[..., Any])

DURATION: Final = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h)?")
UNITS_S: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, None: 1.0}
PORT: Final = re.compile(r"(?:([A-Za-z0-9-]+)=)?(\d{1,5})(?:/(tcp|udp|sctp))?")


class Duration(click.ParamType[Any]):
    """Seconds, or ``10s``, ``1500ms``, ``2m``, as in the API; ``none`` where a thing may last for ever."""

    name = "duration"

    def __init__(self, none: bool = False) -> None:
        self.none = none

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Seconds as a float, or the word ``none``."""
        if isinstance(value, int | float) or (self.none and value == "none"):
            return value
        match = DURATION.fullmatch(value)
        if match is None:
            self.fail(f"{value!r} is no duration: write seconds, 10s, 1500ms or 2m", param, ctx)
        return float(match[1]) * UNITS_S[match[2]]


class Address(click.ParamType[Any]):
    """``IP`` or ``IP@NETWORK``, as an address of the API."""

    name = "address"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """The address alone, or an object ``{"address", "network"}``."""
        address, at, network = value.partition("@")
        if at and not network:
            self.fail(f"{value!r} names no network: write IP or IP@NETWORK", param, ctx)
        return {"address": address, "network": network} if at else address


class Port(click.ParamType[Any]):
    """``NAME=N``, ``NAME=N/udp`` or ``N``, as a port of the API."""

    name = "port"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """An object ``{"name", "port", "protocol"}``."""
        match = PORT.fullmatch(value)
        if match is None:
            self.fail(f"{value!r} is no port: write NAME=N, NAME=N/udp or N", param, ctx)
        named = {"name": match[1]} if match[1] else {}
        return {**named, "port": int(match[2]), "protocol": match[3] or "tcp"}


class Pair(click.ParamType[Any]):
    """``KEY=VALUE``."""

    name = "pair"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """The key and the value."""
        key, equals, rest = value.partition("=")
        if not equals or not key:
            self.fail(f"{value!r} is no pair: write KEY=VALUE", param, ctx)
        return key, rest


def _parse_servers(ctx: click.Context, param: click.Parameter, value: tuple[str, ...]) -> list[str]:
    """Several servers by repeated flags or, as the variable has them, by comma."""
    urls = [url.strip() for text in value for url in text.split(",") if url.strip()]
    try:
        Client(urls)
    except InvalidServer as problem:
        raise click.BadParameter(str(problem)) from problem
    return urls


def _read_token(ctx: click.Context, param: click.Parameter, value: Path | None) -> str:
    if value is None:
        return ""
    try:
        token = value.read_text("ascii").strip()
    except (OSError, UnicodeDecodeError) as problem:
        raise click.BadParameter(f"{value} cannot be read: {problem}") from problem
    if not token.isprintable() or " " in token:
        raise click.BadParameter(f"{value} must hold one token and nothing else")
    return token


def _validate_token_file(ctx: click.Context, param: click.Parameter, value: Path | None) -> Path | None:
    """Judged now, and read again later."""
    _read_token(ctx, param, value)
    return value


def _set_ca_file(ctx: click.Context, param: click.Parameter, value: str | None) -> None:
    """For all connections of this process, whichever module opens them."""
    if value is not None:
        os.environ[client_tls.CA_VARIABLE] = value


ca_file = click.option(
    "--ca-file", type=click.Path(exists=True, dir_okay=False), callback=_set_ca_file, expose_value=False, metavar="FILE",
    envvar=client_tls.CA_VARIABLE, help=f"Authorities of servers by HTTPS, instead of the system's  [{client_tls.CA_VARIABLE}]",
)  # fmt: skip


def servers(command: Command) -> Command:
    """``--server`` and ``--token-file``, as the parameters ``servers`` and ``token``; and ``--ca-file``."""
    return _servers_and_token(command, "token", _read_token)


def servers_with_token_file(command: Command) -> Command:
    """The same for a process that may outlive a token: instead of that it has the parameter ``token_file``."""
    return _servers_and_token(command, "token_file", _validate_token_file)


def _servers_and_token(command: Command, name: str, callback: Callable[..., Any]) -> Command:
    command = click.option(
        "--token-file", name, type=click.Path(path_type=Path), callback=callback, metavar="FILE",
        envvar="DISCOVERY_TOKEN_FILE", help="File with a bearer token  [DISCOVERY_TOKEN_FILE]",
    )(command)  # fmt: skip
    command = ca_file(command)
    return click.option(
        "--server", "servers", multiple=True, callback=_parse_servers, envvar="DISCOVERY_SERVER", metavar="URL",
        help="Server (repeat: tried in turn)  [DISCOVERY_SERVER or http://127.0.0.1:8500]",
    )(command)  # fmt: skip


def client(command: Command) -> Command:
    """The options of every one-request command: server, token, timeout, ``--json``; the client is ``ctx.obj``."""
    command = click.option("--json", "as_json", is_flag=True, help="Print the server's JSON")(command)
    command = click.option(
        "--timeout", "timeout_s", type=Duration(), default=TIMEOUT_S, show_default=True, metavar="S",
        help="Longest wait for an answer, seconds",
    )(command)  # fmt: skip
    return servers(command)


namespace = click.option("--namespace", "-n", default="default", show_default=True, metavar="NS", help="Namespace")
strong = click.option("--strong", is_flag=True, help="Read linearizably, through the leader")
lease = click.option("--lease", metavar="ID", help="Only if this lease holds it")
if_revision = click.option("--if-revision", type=int, metavar="N", help="Only if its revision is N")
visible = click.option(
    "--visible", type=click.Choice(["node", "cluster"]), default="node", show_default=True,
    help="Wait until DNS shows it on the node that answers, or on every live node",
)  # fmt: skip
limit = click.option("--limit", type=int, metavar="N", help="Most entries of one answer")
after = click.option("--after", metavar="LAST", help="Continue after this entry of the answer before")


def request(
    method: str,
    path: str,
    body: object = None,
    *,
    servers: list[str],
    token: str,
    timeout_s: float,
    allow_status: int | None = None,
) -> Response:
    """Send one request and return the answer when it succeeded; else say why on stderr and end with 1.

    ``servers``, ``token`` and ``timeout_s`` are the parameters of :func:`client`, which commands pass on as
    ``**connection``; ``also``: a status that is returned too.
    """
    with Client(servers, token, timeout_s) as client:
        try:
            answer = client.get(path) if method == "GET" else client.write(method, path, body)
        except Unreachable as problem:
            output.fail(str(problem))
    return answer if answer.status == allow_status else output.require_success(answer)


def get_cluster(*, servers: list[str], token: str, timeout_s: float) -> Response:
    """The cluster as the first server sees it that knows a leader, or as any does, when none knows one.

    A node that is cut off takes the others for dead, and must not speak for them. Parameters as of :func:`request`.
    """
    found: Response | None = None
    reasons = []
    for server in servers or [DEFAULT_SERVER]:
        with Client([server], token, timeout_s) as client:
            try:
                answer = client.send("GET", f"{API}cluster", failover_on=frozenset())
            except Unreachable as problem:
                reasons.append(str(problem).partition("\n")[2])
                continue
        if answer.ok and answer.json()["leader"]:
            return answer
        if found is None or (answer.ok and not found.ok):
            found = answer
    if found is None:
        if any(CERTIFICATE_EXPIRED in reason for reason in reasons):
            reasons.append(f"a server's HTTPS certificate has expired: {RENEW_REMEDY}")
        output.fail("\n".join(["no server answered", *reasons]))
    return output.require_success(found)
