"""Command output: tables or JSON on stdout, errors and warnings on stderr."""

import contextlib
import json
import os
import stat
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Final, NoReturn, Protocol

import click
import msgspec

from discovery.base import limits
from discovery.base.retry.server_list import staleness_s
from discovery.base.system import journal
from discovery.base.text import printable, printable_json
from discovery.cli.common import progress
from discovery.client.http import Response
from discovery.client.problem import format_problem
from discovery.client.protocol import OUTCOME_UNKNOWN
lazy from discovery.api.schema.responses.services import PortView

TOKEN_NOTE: Final = "discovery.token_note"  # noqa: S105 -- a key, not a secret
"""Key in ``click.Context.meta`` for the reason why a configured token is not sent."""
REFUSAL_NOTE: Final = "discovery.refusal_note"
"""Key in ``click.Context.meta`` for what it means if the token is refused."""
_HAS_WARNED_OF_STALENESS: Final = "discovery.has_warned_of_staleness"
"""Key in ``click.Context.meta``, so that a command with several requests warns once."""
TOKEN_HINT: Final = (
    "pass a valid token with --token-file, DISCOVERY_TOKEN_FILE or DISCOVERY_TOKEN. "  # noqa: S105 -- not a secret
    "On a node's host, DATA_DIR/operator-token is valid for that node"
)
PERMISSION_HINT: Final = (
    "`discovery whoami` shows the token in use. Run this on a node, or create another token there with "
    "`discovery tokens create NAME --allow RULE`, and pass it with --token-file"
)
_SHOWN_BY: Final = {
    **dict.fromkeys(
        ("register", "deregister", "drain", "undrain", "maintenance", "weight", "heartbeat"), "instances --strong"
    ),
    **dict.fromkeys(("members", "join", "set-address"), "members list"),
    "kv": "kv list --strong",
    "service": "service show SERVICE --strong",
    "tokens": "tokens list",
    "issuers": "issuers list",
    "overlay": "overlay list",
    "sync": "sync status",
    "leader": "leader",
    "settings": "settings",
    "snapshot": "audit",
}
"""The command that shows whether the write of another one has taken effect."""
_STATUS_HEADINGS: Final = ("STATUS", "STATE", "READY", "ALIVE")
_COLORS: Final = {
    **dict.fromkeys(("ready", "alive", "current", "healthy", "yes"), "green"),
    **dict.fromkeys(("draining", "maintenance", "degraded", "incomplete", "stale"), "yellow"),
    **dict.fromkeys(("not_ready", "down", "failed", "disconnected", "no"), "red"),
}


class Named(Protocol):
    """A part of a response that is about one instance."""

    @property
    def namespace(self) -> str:
        """The namespace of its service."""

    @property
    def service(self) -> str:
        """The name of its service."""

    @property
    def id(self) -> str:
        """Its id within that service."""


class Addressed(Protocol):
    """An instance with its addresses."""

    @property
    def addresses(self) -> Sequence[str]:
        """IP addresses, or one host name."""

    @property
    def networks(self) -> Sequence[str | None] | msgspec.UnsetType | None:
        """The network of each address, if any has one."""


def colored(status: str) -> str:
    """Return a status in its color if stdout is a terminal that wants color. Other text is returned unchanged."""
    color = _COLORS.get(status)
    is_wanted = not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    return click.style(status, fg=color) if color and is_wanted and sys.stdout and sys.stdout.isatty() else status


def _value_or_dash(value: object) -> str:
    return "-" if value is None or value == "" else printable(str(value))


def table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format rows as aligned columns under headings. ``None`` is printed as ``-``, and a status has its color."""
    cells = [list(headings), *([_value_or_dash(value) for value in row] for row in rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(headings))]

    def pad(cell: str, heading: str, width: int) -> str:
        return (colored(cell) if heading in _STATUS_HEADINGS else cell) + " " * (width - len(cell))

    lines = ("  ".join(map(pad, row, headings, widths, strict=False)) for row in cells)
    return "\n".join(line.rstrip() for line in lines)


def row(values: Iterable[object]) -> str:
    """Format one row of streamed output, without alignment. ``None`` is printed as ``-``."""
    return "  ".join(map(_value_or_dash, values)).rstrip()


def fields(pairs: Iterable[tuple[str, object]]) -> str:
    """Format one record with one field per line."""
    cells = [(name, _value_or_dash(value)) for name, value in pairs]
    width = max(len(name) for name, _ in cells)
    return "\n".join(f"{name.ljust(width)}  {value}" for name, value in cells)


def shortened(text: str, chars_max: int) -> str:
    """Return a text, or its start and an ellipsis if it is too long."""
    return text if len(text) <= chars_max else f"{text[: chars_max - 1]}…"


def instance_name(instance: Named) -> str:
    """Format the full name of an instance, which the commands also accept as an argument."""
    return f"{instance.namespace}/{instance.service}/{instance.id}"


def addresses(instance: Addressed) -> str:
    """Format an instance's addresses as ``10.0.0.7``, or ``10.1.0.7@blue`` for an address on a network."""
    ips = instance.addresses
    networks = instance.networks or [None] * len(ips)
    return ",".join(ip if network is None else f"{ip}@{network}" for ip, network in zip(ips, networks, strict=False))


def ports(ports: Iterable[PortView]) -> str:
    """Format ports as ``http=8080`` or ``dns=53/udp``."""
    return ",".join(map(_port, ports))


def _port(port: PortView) -> str:
    name = f"{port.name}=" if port.name else ""
    protocol = "" if port.protocol == "tcp" else f"/{port.protocol}"
    return f"{name}{port.port}{protocol}"


def timestamp(value: object) -> str | None:
    """Format an API time, given as RFC 3339 text or Unix seconds."""
    if isinstance(value, int | float):
        return f"{datetime.fromtimestamp(value, UTC):%Y-%m-%dT%H:%M:%S}Z"
    return None if value is None else str(value)


def print_json(value: object) -> None:
    """Print a JSON document on one line."""
    print_encoded_json(json.dumps(value, ensure_ascii=False))


def print_encoded_json(document: str) -> None:
    """Print an encoded JSON document, so that no text in it can control a terminal or reverse a line."""
    click.echo(printable_json(document))


def show(document: object, text: str, as_json: bool) -> None:
    """Print the result of a command: ``document`` with ``--json``, and otherwise ``text``."""
    if as_json:
        print_json(document)
    else:
        click.echo(text)


def require_success(response: Response, hint: str = "") -> Response:
    """Return a successful response. Otherwise print its error, followed by ``hint``, and exit with 1."""
    if not response.ok:
        if response.status == HTTPStatus.UNAUTHORIZED:
            hint = hint or refusal_note() or TOKEN_HINT
        elif response.status == HTTPStatus.FORBIDDEN:
            hint = hint or token_note() or (PERMISSION_HINT if b"have permission" in response.body else "")
        elif b"cannot verify the token" in response.body and refusal_note():
            hint = f"if this lasts, {refusal_note()}"
        elif b'"no such path' in response.body or b'"is unknown' in response.body:  # commands send only what exists
            hint = hint or "the server may be older than this command; `discovery status` shows its version"
        problem = None
        with contextlib.suppress(ValueError):
            problem = response.json()
        fail(format_problem(response), hint=hint, problem=problem)
    if response.headers.get("x-registry-visible") == "false":
        warn("the write succeeded, but the server that took it does not show it everywhere yet; see `discovery status`")
    if nodes := response.headers.get("x-registry-missing"):
        warn(f"the write succeeded, but is not yet visible on {nodes}")
    _warn_if_stale(response)
    return response


def _warn_if_stale(response: Response) -> None:
    age_s = staleness_s(response.headers)
    context = click.get_current_context(silent=True)
    if age_s < limits.STALE_AFTER_S or context is None or context.meta.get(_HAS_WARNED_OF_STALENESS):
        return
    context.meta[_HAS_WARNED_OF_STALENESS] = True
    warn(f"this is the state of {age_s:.0f} s ago, because the server is cut off or lags; run `discovery status`")


def token_note() -> str:
    """Return the reason why a configured token is not sent, or an empty string."""
    context = click.get_current_context(silent=True)
    return "" if context is None else str(context.meta.get(TOKEN_NOTE, ""))


def refusal_note() -> str:
    """Return what is known about the cause of a 401, or an empty string."""
    context = click.get_current_context(silent=True)
    return token_note() or ("" if context is None else str(context.meta.get(REFUSAL_NOTE, "")))


def warn(message: str) -> None:
    """Print a warning on stderr."""
    note(f"warning: {message}")


def hint(message: str) -> None:
    """Print a hint on stderr, except with ``--json``, where a program reads the output."""
    if not click.get_current_context().params.get("as_json"):
        note(f"hint: {message}")


def prepare_for_secret() -> None:
    """Call this before you print a secret. If stdout is a file, only its owner and its group keep their access."""
    with contextlib.suppress(OSError, ValueError):  # no file descriptor, or a closed one
        mode = os.fstat(sys.stdout.fileno()).st_mode
        if not stat.S_ISREG(mode) or not mode & stat.S_IRWXO:
            return
        try:
            os.fchmod(sys.stdout.fileno(), stat.S_IMODE(mode) & ~stat.S_IRWXO)
        except OSError as error:
            warn(f"cannot hide the output file from the other users of this host: {error.strerror}")


def warn_of_restored_tokens(names: Sequence[str]) -> None:
    """Ask the operator to review the tokens that a restore has added, if there are any."""
    if names:
        warn(f"the cluster cannot know whether these tokens were revoked after the backup: {', '.join(names)}")
        note("hint: repeat each `discovery tokens revoke` and `discovery tokens rotate` that came after the backup")


def print_notes(notes: Sequence[str] | msgspec.UnsetType) -> None:
    """Print the server's notes on a write that has less effect than it asked for, such as a capped DNS TTL."""
    for text in notes or ():
        note(f"note: {text}")


def note_next_page(after: str | msgspec.UnsetType) -> None:
    """Say how to fetch the next page of a list, if there is one."""
    if after:
        note(f"more entries follow; continue with --after {after}")


def note(message: str) -> None:
    """Print a line on stderr, with control characters escaped."""
    progress.stop()
    click.echo(printable(message), err=True)


def fail(message: str, *, code: int = 1, hint: str = "", problem: object = None) -> NoReturn:
    """Print an error on stderr and exit. If the command was given ``--json``, print it as a JSON object.

    Args:
        hint: the remedy, printed on a line of its own.
        problem: the server's error document (RFC 9457), included in JSON output only.
    """
    progress.stop()
    context = click.get_current_context(silent=True)
    is_unknown = OUTCOME_UNKNOWN in message  # commands pass on the client's text, often inside their own
    if is_unknown and context is not None:
        hint = "; ".join(filter(None, (_how_to_check(context), hint)))
    if context is not None and context.params.get("as_json"):
        details = {"hint": hint, "problem": problem, "outcome": "unknown" if is_unknown else ""}
        fail_as_json({"error": message} | {name: value for name, value in details.items() if value}, code)
    _flush_log()
    click.echo(journal.for_stderr(f"error: {message}" + (f"\nhint: {printable(hint)}" if hint else "")), err=True)
    sys.exit(code)


@contextlib.contextmanager
def failing_on(*kinds: type[Exception], prefix: str = "", hint: str = "") -> Iterator[None]:
    """Report these exceptions of the block with :func:`fail`."""
    try:
        yield
    except kinds as error:
        fail(f"{prefix}{error}", hint=hint)


def _how_to_check(context: click.Context) -> str:
    name = context.find_root().invoked_subcommand or ""
    reader = _SHOWN_BY.get(name, "status")
    if name == "kv" and context.params.get("consul"):
        reader += " --consul"
    return f"the write may have taken effect, or may still do so: check with `discovery {reader}` before you repeat it"


def fail_as_json(document: Mapping[str, object], code: int) -> NoReturn:
    """Print an error document on stderr and exit with ``code``."""
    _flush_log()
    click.echo(json.dumps(document), err=True)
    sys.exit(code)


def _flush_log() -> None:
    """Let the queued log lines go first. Most commands have no log, and would start slower if they imported it."""
    log = sys.modules.get("discovery.base.system.log")
    if log is not None:
        log.flush()
