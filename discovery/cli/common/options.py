"""Parameter types and options shared by the client commands, and helpers that send their requests."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click

from discovery.cli.common import output
from discovery.client.http import API, DEFAULT_SERVER, TIMEOUT_S, Client, InvalidServer, Response, Unreachable
from discovery.security import client_tls

Callback = TypeVar("Callback", bound=Callable[..., Any])

DURATION: Final = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h)?")
UNITS_S: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, None: 1.0}
PORT: Final = re.compile(r"(?:([A-Za-z0-9-]+)=)?(\d{1,5})(?:/(tcp|udp|sctp))?")


class Duration(click.ParamType[Any]):
    """A duration as in the API: seconds, ``10s``, ``1500ms`` or ``2m``. With ``none=True``, also the word ``none``."""

    name = "duration"

    def __init__(self, none: bool = False) -> None:
        self.none = none

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return seconds as a float, or the word ``none``."""
        if isinstance(value, int | float) or (self.none and value == "none"):
            return value
        match = DURATION.fullmatch(value)
        if match is None:
            self.fail(f"{value!r} is not a duration: use seconds or a value such as 10s, 1500ms or 2m", param, ctx)
        return float(match[1]) * UNITS_S[match[2]]


class Address(click.ParamType[Any]):
    """An instance address: ``IP`` or ``IP@NETWORK``."""

    name = "address"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the address as text, or as an object ``{"address", "network"}``."""
        address, at, network = value.partition("@")
        if at and not network:
            self.fail(f"{value!r} has no network name after @: use IP or IP@NETWORK", param, ctx)
        return {"address": address, "network": network} if at else address


class Port(click.ParamType[Any]):
    """An instance port: ``NAME=N``, ``NAME=N/udp`` or ``N``."""

    name = "port"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return an object ``{"name", "port", "protocol"}``."""
        match = PORT.fullmatch(value)
        if match is None:
            self.fail(f"{value!r} is not a port: use NAME=N, NAME=N/udp or N", param, ctx)
        name = {"name": match[1]} if match[1] else {}
        return {**name, "port": int(match[2]), "protocol": match[3] or "tcp"}


class Pair(click.ParamType[Any]):
    """A ``KEY=VALUE`` pair."""

    name = "pair"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the key and the value."""
        key, equals, rest = value.partition("=")
        if not equals or not key:
            self.fail(f"{value!r} is not in the form KEY=VALUE", param, ctx)
        return key, rest


def _parse_servers(ctx: click.Context, param: click.Parameter, value: tuple[str, ...]) -> list[str]:
    """Return the server URLs from repeated flags or a comma-separated variable."""
    urls = [url.strip() for text in value for url in text.split(",") if url.strip()]
    try:
        Client(urls)
    except InvalidServer as error:
        raise click.BadParameter(str(error)) from error
    return urls


def _read_token(ctx: click.Context, param: click.Parameter, value: Path | None) -> str:
    if value is None:
        return ""
    try:
        token = value.read_text("ascii").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise click.BadParameter(f"cannot read {value}: {error}") from error
    if not token.isprintable() or " " in token:
        raise click.BadParameter(f"{value} must contain exactly one token")
    if not token:  # not an error: `tokens bootstrap > FILE` empties FILE before it runs
        ctx.meta[output.EMPTY_TOKEN_FILE] = value
    return token


def _validate_token_file(ctx: click.Context, param: click.Parameter, value: Path | None) -> Path | None:
    """Validate the token file now. The command reads it again for each request."""
    if value is not None and not _read_token(ctx, param, value):
        click.echo(f"warning: the token file {value} is empty; requests carry no token until it is written", err=True)
    return value


def _set_ca_file(ctx: click.Context, param: click.Parameter, value: str | None) -> None:
    """Put the CA file in the environment, where every TLS connection of this process looks for it."""
    if value is not None:
        os.environ[client_tls.CA_VARIABLE] = value


ca_file = click.option(
    "--ca-file", type=click.Path(exists=True, dir_okay=False), callback=_set_ca_file, expose_value=False,
    metavar="FILE", envvar=client_tls.CA_VARIABLE,
    help=f"CA certificate file used to verify HTTPS servers  [default: ${client_tls.CA_VARIABLE} or the system's CAs]",
)  # fmt: skip


def servers(command: Callback) -> Callback:
    """Add ``--server``, ``--token-file`` and ``--ca-file``. The command receives ``servers`` and ``token``."""
    return _servers_and_token(command, "token", _read_token)


def servers_with_token_file(command: Callback) -> Callback:
    """Like :func:`servers`, for a process that may outlive its token. It receives ``token_file`` instead."""
    return _servers_and_token(command, "token_file", _validate_token_file)


def _servers_and_token(command: Callback, name: str, callback: Callable[..., Any]) -> Callback:
    command = click.option(
        "--token-file", name, type=click.Path(path_type=Path), callback=callback, metavar="FILE",
        envvar="DISCOVERY_TOKEN_FILE", help="File with an API token  [default: $DISCOVERY_TOKEN_FILE]",
    )(command)  # fmt: skip
    command = ca_file(command)
    return click.option(
        "--server", "servers", multiple=True, callback=_parse_servers, envvar="DISCOVERY_SERVER", metavar="URL",
        help="Server URL (repeatable; tried in order)  [default: $DISCOVERY_SERVER or http://127.0.0.1:8500]",
    )(command)  # fmt: skip


def client(command: Callback) -> Callback:
    """Add the options of a short-lived client command: those of :func:`servers`, ``--timeout`` and ``--json``."""
    command = click.option("--json", "as_json", is_flag=True, help="Print the result and errors as JSON")(command)
    command = click.option(
        "--timeout", "timeout_s", type=Duration(), default=TIMEOUT_S, show_default=True, metavar="TIME",
        help="Time to wait for each server's response",
    )(command)  # fmt: skip
    return servers(command)


namespace = click.option("--namespace", "-n", default="default", show_default=True, metavar="NS", help="Namespace")
strong = click.option("--strong", is_flag=True, help="Use a linearizable read, confirmed by the leader")
lease = click.option("--lease", metavar="ID", help="Fail unless the instance is held by this lease")
if_revision = click.option(
    "--if-revision", type=int, metavar="N", help="Fail unless the current revision is N; 0 means that it must not exist"
)
visible = click.option(
    "--visible", type=click.Choice(["node", "cluster"]), default="node", show_default=True,
    help="Wait until the change is visible in DNS on the responding node, or on all live nodes",
)  # fmt: skip
limit = click.option("--limit", type=int, metavar="N", help="Maximum number of entries to list")
after = click.option("--after", metavar="LAST", help="Continue a previous listing after this entry")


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
    """Send a request and return the successful response. Otherwise print the error and exit with 1.

    ``servers``, ``token`` and ``timeout_s`` come from :func:`client`; commands pass them on as ``**connection``. A
    response with ``allow_status`` is returned even though it is an error.
    """
    with Client(servers, token, timeout_s) as client:
        try:
            response = client.get(path) if method == "GET" else client.write(method, path, body)
        except Unreachable as error:
            output.fail(str(error))
    return response if response.status == allow_status else output.require_success(response)


def get_cluster(*, servers: list[str], token: str, timeout_s: float) -> Response:
    """Return the cluster status from the first server that knows a leader, or from any server if none does.

    A partitioned node reports its peers as dead, so its view is the last resort. The parameters are those of
    :func:`request`.
    """
    fallback: Response | None = None
    reasons = []
    for server in servers or [DEFAULT_SERVER]:
        with Client([server], token, timeout_s) as client:
            try:
                response = client.send("GET", f"{API}cluster", failover_on=frozenset())
            except Unreachable as error:
                reasons.append(str(error).partition("\n")[2])
                continue
        if response.ok and response.json()["leader"]:
            return response
        if fallback is None or (response.ok and not fallback.ok):
            fallback = response
    if fallback is None:
        output.fail("\n".join(["no server answered", *reasons]))
    return output.require_success(fallback)
