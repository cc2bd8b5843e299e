"""Parameter types and options shared by the client commands."""

import contextlib
import functools
import os
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, cast

import click
import msgspec

from discovery.base import limits
from discovery.base.access import host_tokens
from discovery.base.credentials import client_tls
from discovery.base.syntax import inputs
from discovery.base.system import user_files
from discovery.cli.common import output
from discovery.cli.common.command import as_usage_error
from discovery.client import http, profile
from discovery.client.http import TIMEOUT_S, Client, InvalidServer, Unreachable
from discovery.client.login import Login
from discovery.client.servers import to_list
lazy from discovery.api.schema.responses.services import Namespaces, Services
lazy from discovery.base.system import own_address, threads
lazy from discovery.client.follower import Follower  # it loads logging

_SETTINGS: Final = "discovery.settings"
_CREDENTIALS: Final = "discovery.credentials"
_JWT_FILE: Final = "discovery.jwt_file"
LOGIN_WAIT_S: Final = 3.0  # for each server, before a daemon starts without a token
COMPLETION_TIMEOUT_S: Final = 1.0


def combined[Callback: Callable[..., Any]](*decorators: Callable[[Any], Any]) -> Callable[[Callback], Callback]:
    """Return one decorator that adds several options, which the help lists in this order."""

    def decorate(command: Callback) -> Callback:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate


def seconds(value: str | float) -> float:
    """Convert a duration as in the API: seconds, ``10s``, ``1m30s`` or ``30d``."""
    try:
        return inputs.duration_s(value) if isinstance(value, str) else value
    except inputs.InvalidValue as error:
        raise click.BadParameter(f"{value!r} {error}") from error


def _seconds_or_none(text: str) -> float | str:
    return "none" if text.strip().lower() == "none" else seconds(text)


def duration[Callback: Callable[..., Any]](
    *names: str, none: bool = False, **settings: Any
) -> Callable[[Callback], Callback]:
    """Return an option in :func:`seconds`. With ``none``, it also takes that word. The help shows any default."""
    kind = _seconds_or_none if none else seconds
    return click.option(*names, type=kind, metavar="TIME", show_default="default" in settings, **settings)


def number[Callback: Callable[..., Any]](
    *names: str, bounds: tuple[int, int | None] | None = None, **settings: Any
) -> Callable[[Callback], Callback]:
    """Return an option whose value is an integer. The help shows its bounds and its default, if it has them."""
    kind = click.IntRange(*bounds) if bounds else click.INT
    return click.option(*names, type=kind, metavar="N", show_default="default" in settings, **settings)


def moment(text: str) -> float:
    """Convert a parameter with :func:`parse_moment`."""
    if (unix_s := parse_moment(text)) is None:
        raise click.BadParameter(f"{text!r} must be a duration such as 10m, or a time such as 2030-01-31T12:00Z")
    return unix_s


def parse_moment(text: str) -> float | None:
    """Return the Unix time of a duration before now, such as ``10m``, or of a time in ISO 8601, or else ``None``.

    A time without a zone is local.
    """
    with contextlib.suppress(ValueError):
        return max(0.0, time.time() - inputs.duration_s(text))
    with contextlib.suppress(ValueError, OverflowError):
        return datetime.fromisoformat(text.strip().upper()).astimezone(UTC).timestamp()
    return None


class Choice(click.Choice[str]):
    """One of several words, in any letter case and with a hyphen or an underscore."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the word as the list of choices spells it."""
        try:
            return inputs.choice(value, self.choices)
        except inputs.InvalidValue as error:
            self.fail(f"{value!r} {error}", param, ctx)


class UserPath(click.Path):
    """A path in which ``~`` is the home directory. A shell does not expand it in ``--flag=~/file`` or in quotes."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand ``~``, then apply the checks of :class:`click.Path`."""
        try:
            return super().convert(user_files.expand(value) if os.fspath(value)[:1] == "~" else value, param, ctx)
        except user_files.InvalidFile as error:
            self.fail(str(error), param, ctx)


def file[Callback: Callable[..., Any]](*names: str, help: str, **checks: Any) -> Callable[[Callback], Callback]:
    """Return an option whose value is the ``Path`` of a file. ``checks`` are those of :class:`click.Path`."""
    return click.option(*names, type=UserPath(path_type=Path, **checks), metavar="FILE", help=help)


def directory[Callback: Callable[..., Any]](*names: str, **settings: Any) -> Callable[[Callback], Callback]:
    """Return an option whose value is the ``Path`` of a directory, which need not exist."""
    return click.option(*names, type=UserPath(path_type=Path, file_okay=False), metavar="DIR", **settings)


def address(text: str) -> str | dict[str, str]:
    """Convert an IP address, a host name, or an interface or CIDR of this host. With ``@NETWORK``, return an object."""
    host, at, network = text.strip().partition("@")
    if at and not network:
        raise click.BadParameter(f"{text!r} has no network name after @: use IP or IP@NETWORK")
    try:
        host = own_address.resolve(host, warn=output.warn)
    except inputs.InvalidValue as error:
        raise click.BadParameter(f"{host!r} {error}") from error
    return {"address": host, "network": network} if at else host


def port(text: str) -> dict[str, Any]:
    """Convert ``NAME=N``, ``NAME=N/udp`` or ``N`` to a port of the API."""
    try:
        name, number, protocol = inputs.port_spec(text)
    except inputs.InvalidValue as error:
        raise click.BadParameter(f"{text!r} {error}; use NAME=N, NAME=N/udp or N") from error
    return {**({"name": name} if name else {}), "port": number, "protocol": protocol}


def pair(text: str) -> tuple[str, str]:
    """Convert ``KEY=VALUE`` to the key and the value."""
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise click.BadParameter(f"{text!r} is not in the form KEY=VALUE")
    return key, value


def _set_ca_file(ctx: click.Context, param: click.Parameter, value: str | Path | None) -> None:
    """Put the CA file in the environment, where every TLS connection of this process looks for it."""
    if value is not None:
        os.environ[client_tls.CA_VARIABLE] = os.fspath(value)


ca_file = click.option(
    "--ca-file",
    type=UserPath(exists=True, dir_okay=False),
    callback=_set_ca_file,
    expose_value=False,
    metavar="FILE",
    envvar=client_tls.CA_VARIABLE,
    help=f"CA certificate file used to verify HTTPS servers  [default: ${client_tls.CA_VARIABLE} or the system's CAs]",
)


_jwt_file = click.option(
    "--jwt-file",
    type=UserPath(path_type=Path, readable=False),
    metavar="FILE",
    expose_value=False,
    callback=lambda ctx, _, value: ctx.meta.update({_JWT_FILE: value}),
    help="File with a platform's JWT to log in with, in place of a token  [default: $DISCOVERY_JWT_FILE]",
)
_timeout = duration("--timeout", "timeout_s", default=TIMEOUT_S, help="Time to wait for each server's response")
log_format = click.option(
    "--log-format", type=Choice(["text", "json"]), default="text", show_default=True, help="Log format"
)
log_level = functools.partial(
    click.option,
    "--log-level",
    default="info",
    show_default=True,
    metavar="LEVEL",
    help="Minimum log level: debug, info, warning or error",
)
listen = functools.partial(click.option, "--listen", default="", metavar="HOST:PORT")
yes = click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation")
json_flag = click.option("--json", "as_json", is_flag=True, help="Print the result and errors as JSON")


def servers[Callback: Callable[..., Any]](command: Callback) -> Callback:
    """Add ``--server``, ``--ca-file`` and the options for a token. The command receives ``servers`` and ``token``.

    The environment and the client profile supply what the flags do not. If the command raises :class:`Unreachable`,
    that is printed as its error.
    """
    return _connection_options(command, "token")


def servers_with_token_file[Callback: Callable[..., Any]](command: Callback) -> Callback:
    """Like :func:`servers`, for a process that may outlive its token. It receives ``token_file`` instead.

    If that is ``None``, the command must use :func:`credentials`.
    """
    return _connection_options(command, "token_file")


def client[Callback: Callable[..., Any]](command: Callback) -> Callback:
    """Add the options of a short-lived client command: those of :func:`servers`, ``--timeout`` and ``--json``.

    The command receives ``client`` and ``as_json``.
    """

    @functools.wraps(command)
    def with_client(*args: Any, servers: list[str], token: str, timeout_s: float, **values: Any) -> Any:
        with Client(servers, token, timeout_s) as client:
            return command(*args, client=client, **values)

    return servers(_timeout(json_flag(cast(Callback, with_client))))


def credentials(log: Callable[[str], object] = output.warn) -> str | Login:
    """Return the current command's ``$DISCOVERY_TOKEN``, or its login, which then reports to ``log``."""
    if isinstance(token := click.get_current_context().meta[_CREDENTIALS], Login):
        token.log = log
    return cast(str | Login, token)


def connection_settings() -> profile.ConnectionSettings:
    """Return the servers and the token file of the current command."""
    return cast(profile.ConnectionSettings, click.get_current_context().meta[_SETTINGS])


def _connection_options[Callback: Callable[..., Any]](command: Callback, token_parameter: str) -> Callback:
    @functools.wraps(command)
    def with_settings(*args: Any, **values: Any) -> Any:
        context = click.get_current_context()
        if context.invoked_subcommand is not None:  # the subcommand has its own options, and does all the work
            return None
        settings = _resolve_settings(context, values["servers"], values[token_parameter])
        token = _read_token(context, settings)
        context.meta[_CREDENTIALS] = "" if settings.token_file else token
        if isinstance(token, Login):
            token = _log_in(context, settings, token, can_wait=token_parameter != "token")  # noqa: S105
        values["servers"] = list(settings.servers)
        values[token_parameter] = token if token_parameter == "token" else settings.token_file  # noqa: S105
        if token_parameter == "token_file" and settings.token_file and not token:  # noqa: S105
            output.warn(f"the token file {settings.token_file} is empty; requests carry no token until it is written")
        with output.failing_on(Unreachable):
            return command(*args, **values)

    server = click.option(
        "--server",
        "servers",
        multiple=True,
        envvar="DISCOVERY_SERVER",
        metavar="URL",
        help="Server URL or HOST[:PORT] (repeatable; tried in order)  "
        "[default: $DISCOVERY_SERVER, the profile or http://127.0.0.1:8500]",
    )
    token_help = "File with an API token  [default: $DISCOVERY_TOKEN_FILE, $DISCOVERY_TOKEN or the profile]"  # noqa: S105
    token_file = file("--token-file", token_parameter, readable=False, help=token_help)
    return combined(server, ca_file, token_file, _jwt_file)(cast(Callback, with_settings))


def _resolve_settings(
    context: click.Context, urls: tuple[str, ...], token_file: Path | None
) -> profile.ConnectionSettings:
    """Combine the flags with the environment and the profile, and put the CA file into effect."""
    with as_usage_error(ValueError), as_usage_error(InvalidServer, option="'--server'"):
        settings = profile.resolve(urls, token_file=token_file, jwt_file=context.meta.get(_JWT_FILE))
    if settings.ca_file is not None:
        os.environ[client_tls.CA_VARIABLE] = str(settings.ca_file)
    if settings.login_profile is not None:
        context.with_resource(_following(settings.login_profile))
    context.meta[_SETTINGS] = settings
    context.meta[output.TOKEN_NOTE] = settings.token_note
    return settings


@contextlib.contextmanager
def _following(path: Path) -> Iterator[None]:
    """Keep a profile that ``discovery login`` wrote current while a command runs."""
    follower = Follower(path)
    try:
        with follower.running():
            yield
    finally:
        if follower.is_lost and not click.get_current_context().params.get("as_json"):
            output.warn(
                f"no server of the profile {path} can be used. If the nodes or the CA have been replaced, run "
                "`discovery login` with a new token from `discovery tokens create NAME --allow RULE --login`"
            )


def _log_in(context: click.Context, settings: profile.ConnectionSettings, login: Login, *, can_wait: bool) -> str:
    """Return a token, and log out when the command ends. Exit on a refusal, and in an outage unless ``can_wait``."""
    shared = to_list(settings.servers)
    timeout_s = LOGIN_WAIT_S if can_wait else context.params.get("timeout_s", TIMEOUT_S)

    def log_out() -> None:
        with Client(shared, login) as last:
            last.log_out()

    context.call_on_close(log_out)
    with Client(shared, login, timeout_s) as first:
        try:
            if (response := first.get("/healthz")).status == HTTPStatus.UNAUTHORIZED:  # a login precedes any request
                output.require_success(response, "`discovery issuers list` shows the trusted issuers and their rules")
        except Unreachable as error:
            if not can_wait:
                output.fail(str(error))
    return login.token


def _read_token(context: click.Context, settings: profile.ConnectionSettings) -> str | Login:
    if settings.token_file is None and settings.jwt_file is None:
        if not settings.token.isascii() or not settings.token.isprintable() or " " in settings.token:
            raise click.UsageError(f"{profile.TOKEN_VARIABLE} must contain one token and nothing else", context)
        return settings.token
    with as_usage_error(user_files.InvalidFile, prefix="JWT file " if settings.jwt_file else "token file "):
        token = settings.credentials(output.warn)
    if isinstance(token, Login):
        return token
    if not token:  # not an error: `tokens bootstrap > FILE` empties FILE before it runs
        context.meta[output.TOKEN_NOTE] = f"the token file {settings.token_file} is empty, so no token was sent"
    elif host_tokens.is_of_edge(token):
        context.meta[output.REFUSAL_NOTE] = (
            "the token of this edge was revoked; run `discovery tokens join --edge` on a node, and the printed "
            "command on this host"
        )
    return token


def _complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the name of a service or a namespace. A shell is waiting, so any failure or delay yields no names."""
    names: list[str] = []
    given, slash, _ = incomplete.rpartition("/")
    segments = () if param.name == "namespace" else (given or ctx.params.get("namespace") or "default", "services")

    def fetch(parent: str) -> None:
        with contextlib.suppress(Exception):
            token_file = ctx.params.get("token_file") or ctx.params.get("token")
            settings = profile.resolve(ctx.params.get("servers") or (), token_file=token_file)
            _set_ca_file(ctx, param, settings.ca_file)
            with Client(settings.servers, _read_token(ctx, settings), COMPLETION_TIMEOUT_S / 2) as client:
                body = client.get(f"{http.path('namespaces', *segments)}?limit={limits.LIST_LIMIT_MAX}").body
            if segments:
                names.extend(parent + each.name for each in msgspec.json.decode(body, type=Services).services)
            else:
                names.extend(msgspec.json.decode(body, type=Namespaces).namespaces)

    threads.run_each(fetch, [given + slash], COMPLETION_TIMEOUT_S)  # the client's timeout does not cover a name lookup
    return [name for name in names if name.startswith(incomplete) and name.isprintable()]


service_argument = functools.partial(click.argument, shell_complete=_complete)
namespace = click.option(
    "--namespace", "-n", default="default", show_default=True, metavar="NS", shell_complete=_complete, help="Namespace"
)
consistency = click.option(
    "--strong",
    "consistency",
    is_flag=True,
    callback=lambda _context, _option, is_set: "strong" if is_set else None,
    help="Use a linearizable read, confirmed by the leader",
)
lease = click.option("--lease", metavar="ID", help="Fail unless the instance is held by this lease")
if_revision = number("--if-revision", help="Fail unless the current revision is N; 0 means that it must not exist")
visible = click.option(
    "--visible",
    type=Choice(["node", "cluster"]),
    default="node",
    show_default=True,
    callback=lambda _context, _option, value: None if value == "node" else value,  # the API's default is not sent
    help="Wait until the change is visible in DNS on the responding node, or on all live nodes",
)
paging = combined(
    number("--limit", help="Maximum number of entries to list"),
    click.option("--after", metavar="LAST", help="Continue a previous listing after this entry"),
)
