"""The options that the sync commands share, and the function that runs a sync.

The engine is imported late, so that other commands start without it.
"""

import functools
import logging
import math
import os
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import click

from discovery.base import model
from discovery.base.credentials import client_tls
from discovery.base.retry.server_list import DEFAULT_PORT, InvalidServer, check_tls_option, server_url
from discovery.base.syntax import inputs
from discovery.base.system import log, user_files
from discovery.base.validation import field_errors, name_rules, number_rules
from discovery.cli.common import options
from discovery.cli.common.command import CONNECTION_SECTION, Sections, as_usage_error
from discovery.client.http import Client
from discovery.client.servers import to_list
from discovery.integrations.syncs.engine.model import Owner, RunSettings, SourceUnavailable
from discovery.integrations.syncs.engine.work_queue import WorkQueue
lazy from discovery.integrations.syncs.cluster.remote import Remote
lazy from discovery.integrations.syncs.engine import runner
lazy from discovery.integrations.syncs.engine.adapter import Adapter
lazy from discovery.integrations.syncs.engine.adapter_source import AdapterSource
lazy from discovery.integrations.syncs.engine.source import Source
lazy from discovery.integrations.syncs.engine.tasks import Task

Callback = Callable[..., None]
Decorator = Callable[[Callback], Callback]

TTL_S: Final = 60.0
SOURCE_SECTION: Final[Sections] = {
    "Source connection": ("--source", "--source-token-file", "--source-ca", "--source-cert", "--source-key")
}
SECTIONS: Final[Sections] = {
    "Running": ("--once", "--dry-run", "--ttl", "--keep-stale"),
    "Monitoring": ("--listen", "--log-format", "--log-level"),
    **CONNECTION_SECTION,
}
"""The help headings of :func:`sync_options`."""
_SECRET_HELP: Final = "File with a token for the source"  # noqa: S105
LOGIN_SECTION: Final[Sections] = {
    heading: (*(flag for flag in flags if flag != "--source-token-file"), "--source-user", "--source-password-file")
    for heading, flags in SOURCE_SECTION.items()
}
"""The help heading of a source that has passwords instead of tokens."""


@dataclass(frozen=True)
class SyncOptions:
    """The values of :func:`sync_options`. ``connect`` returns a new client for the registry."""

    settings: RunSettings
    listen: str
    connect: Callable[[], Client]

    def remote(self) -> Remote:
        """Return the registry as a cluster that a task can follow."""
        with self.connect() as client:
            return Remote(client.server_list, client.token, client.token_file)


@dataclass(frozen=True)
class SourceOptions:
    """The values of :func:`source_options`. ``ca_option`` and ``cert_option`` name the flag or variable of a file."""

    urls: tuple[str, ...]
    token_file: Path | None = None
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    ca_option: str = "--source-ca"
    cert_option: str = "--source-cert"

    @property
    def tls_option(self) -> str:
        """The name of a flag or variable for TLS that is set, or an empty string."""
        if self.ca:
            return self.ca_option
        return self.cert_option if self.cert else ""

    def with_variables(self, ca: str, cert: str, key: str) -> SourceOptions:
        """Take the files that no flag names from these variables of the source's own tools. Raises a usage error."""
        if all(url.lower().startswith("http://") for url in self.urls):  # the shell may have them for another server
            return self
        source = self
        if not self.ca and os.environ.get(ca):
            source = replace(source, ca=Path(os.environ[ca]), ca_option=ca)
        if not self.cert and os.environ.get(cert):
            cert_file = os.environ[cert]
            source = replace(source, cert=Path(cert_file), key=Path(os.environ.get(key) or cert_file), cert_option=cert)
        if source is not self:
            with as_usage_error(SourceUnavailable):
                source.tls_context()
        return source

    def complete_urls(
        self, *, has_credential: bool, tls_variable: str = "", default_port: int = DEFAULT_PORT
    ) -> list[str]:
        """Return the distinct URLs with their schemes and ports. Raises a usage error.

        Args:
            tls_variable: the name of a variable of the source's own tools that asks for TLS, if one does.
        """
        option = self.tls_option or tls_variable
        with as_usage_error(InvalidServer, option="'--source'"):
            urls = [
                server_url(text, has_credential=has_credential, tls_option=option, default_port=default_port)
                for text in self.urls
            ]
            check_tls_option(urls, option)
        return list(dict.fromkeys(urls))

    def tls_context(self) -> ssl.SSLContext:
        """Return the context that verifies the source. Raises SourceUnavailable."""
        labels = f"{self.ca_option} ", f"{self.cert_option} "
        files = client_tls.PemFiles(self.ca, self.cert, self.key, *labels, password="")
        try:
            return client_tls.context_of(files)
        except OSError as error:
            raise SourceUnavailable(f"cannot load {error}; use unencrypted PEM") from None


def validate_label(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Check that an option is an RFC 1123 label."""
    if not model.is_label(value):
        raise click.BadParameter(f"{value!r} {name_rules.LABEL_RULE}")
    return value


def split_names(ctx: click.Context, param: click.Parameter, values: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct names of a repeatable option. Each value may be a comma-separated list."""
    return tuple(dict.fromkeys(inputs.name(name) for value in values for name in inputs.comma_list(value)))


def target_namespace(text: str) -> str:
    """Return the namespace that ``--namespace`` names for the mirrored services."""
    namespace = inputs.name(text)
    if errors := name_rules.name(namespace, "--namespace"):
        raise click.UsageError(field_errors.summary(errors))
    return namespace


def _parsed_by(parser: Callable[[str], str]) -> Callable[[click.Context, click.Parameter, str], str]:
    def parse(ctx: click.Context, param: click.Parameter, value: str) -> str:
        try:
            return value if value == param.default else parser(value)
        except ValueError as error:
            raise click.BadParameter(f"{error} (got {value!r})") from None

    return parse


def _validate_ttl(ctx: click.Context, param: click.Parameter, value: float) -> float:
    if errors := number_rules.ttl(round(value * 1000)):
        raise click.BadParameter(field_errors.summary(errors))
    return value


def _parse_keep_stale(value: str) -> float:
    return math.inf if value.strip().lower() == "forever" else float(options.seconds(value))


def name_option(default: str) -> Decorator:
    """Add ``--name``."""
    return click.option(
        "--name",
        default=default,
        show_default=True,
        metavar="NAME",
        callback=lambda ctx, param, value: validate_label(ctx, param, inputs.name(value)),
        help="Name of this sync. Its replicas share it; each source needs its own",
    )


def source_options(help: str, *, default: Sequence[str] = (), token_help: str = _SECRET_HELP) -> Decorator:
    """Add the options of :data:`SOURCE_SECTION`. The command receives them as ``source``, a :class:`SourceOptions`.

    Args:
        help: the help of ``--source``, whose values the command must validate. They may be empty.
        token_help: empty for a source without tokens.
    """
    files = {"--source-token-file": token_help} if token_help else {}
    files["--source-ca"] = "CA certificate file used to verify the source  [default: the system's CAs]"
    files["--source-cert"] = "Client certificate file for the source"
    files["--source-key"] = "Private key file of --source-cert  [default: the certificate file]"

    def decorate(command: Callback) -> Callback:
        @functools.wraps(command)
        def with_source(source: Sequence[str], **values: Any) -> None:
            urls = tuple(url for value in source for url in inputs.comma_list(value))
            paths = [values.pop(f"source_{name}", None) for name in ("token_file", "ca", "cert", "key")]
            parsed = SourceOptions(urls, *paths)
            if parsed.key and not parsed.cert:
                raise click.UsageError("--source-key requires --source-cert")
            try:
                if parsed.token_file is not None:
                    user_files.read_token(parsed.token_file)
            except user_files.InvalidFile as error:
                raise click.UsageError(f"--source-token-file {parsed.token_file} {error.reason}") from None
            if parsed.tls_option:
                with as_usage_error(SourceUnavailable):
                    parsed.tls_context()
            command(source=parsed, **values)

        url = click.option("--source", multiple=True, default=default, show_default=True, metavar="URL", help=help)
        flags = [options.file(flag, exists=True, dir_okay=False, help=text) for flag, text in files.items()]
        return options.combined(url, *flags)(with_source)

    return decorate


def sync_options(*, keep_stale: str = "1h") -> Decorator:
    """Add the options of :data:`SECTIONS`, and set up logging. The command receives them as ``common``."""

    def decorate(command: Callback) -> Callback:
        @functools.wraps(command)
        def with_options(
            once: bool,
            dry_run: bool,
            ttl_s: float,
            keep_stale_s: float,
            listen: str,
            log_format: str,
            log_level: str,
            servers: Sequence[str],
            token_file: Path | None,
            **values: Any,
        ) -> None:
            log.setup(log_format, log_level, process="sync")
            if log_level != "debug":
                logging.getLogger("httpx2").setLevel(logging.WARNING)  # it logs every request
            shared = to_list(servers, learns=True)
            token = options.credentials(logging.getLogger(__name__).warning)
            connect = functools.partial(Client, shared, token, token_file=token_file)
            settings = RunSettings(ttl_s, keep_stale_s, once or dry_run, dry_run)
            try:
                command(common=SyncOptions(settings, listen, connect), **values)
            finally:
                log.flush()  # an error message comes last

        return options.combined(*_flags(keep_stale))(with_options)

    return decorate


def _flags(keep_stale: str) -> list[Decorator]:
    return [
        click.option("--once", is_flag=True, help="Exit when the registry matches the source. Data lasts for --ttl"),
        click.option("--dry-run", is_flag=True, help="Print the writes that a sync would send now, and exit"),
        options.duration(
            "--ttl",
            "ttl_s",
            default=TTL_S,
            callback=_validate_ttl,
            help="How long mirrored services outlive the last replica of the sync",
        ),
        click.option(
            "--keep-stale",
            "keep_stale_s",
            default=keep_stale,
            show_default=True,
            type=_parse_keep_stale,
            metavar="TIME",
            help="How long to keep the last state of an unreachable source, or 'forever'",
        ),
        options.listen(callback=_parsed_by(inputs.listen_address), help="Address for /metrics, /healthz and /readyz"),
        options.log_format,
        options.log_level(callback=_parsed_by(inputs.log_level)),
        options.servers_with_token_file,
    ]


def run(kind: str, name: str, adapter: Adapter | None, common: SyncOptions, tasks: Sequence[Task] = ()) -> None:
    """Run the sync ``KIND/NAME``. Without an adapter, only the tasks run."""
    owner = Owner(name, kind=kind)
    queue = WorkQueue()
    run_source(owner, None if adapter is None else AdapterSource(adapter, owner, queue), queue, common, tasks)


def run_source(
    owner: Owner, source: Source | None, queue: WorkQueue, common: SyncOptions, tasks: Sequence[Task] = ()
) -> None:
    """Run a sync whose source has its own cache, and adds its changes to ``queue``."""
    try:
        runner.run(owner, source, queue, tasks, common.settings, connect=common.connect, listen=common.listen)
    except runner.SyncError as error:
        raise click.ClickException(str(error)) from error


login_options: Final = options.combined(
    click.option("--source-user", default="", metavar="NAME", help="User name for the source"),
    options.file("--source-password-file", dir_okay=False, help="File with the password of --source-user"),
)


def login_source(user: str, file: Path | None, password: str = "") -> Callable[[], tuple[str, str] | None]:
    """Return a function that returns the user and the current content of ``file``, or else ``password``."""
    if ":" in user:
        raise click.UsageError("--source-user must be only a name; put the password in --source-password-file")
    if file is not None and not user:
        raise click.UsageError("--source-password-file requires --source-user")
    if user and file is None and not password:
        raise click.UsageError("--source-user requires --source-password-file")

    def login() -> tuple[str, str] | None:
        if file is None:
            return (user, password) if user else None
        try:
            text = user_files.read_credential(file)
        except user_files.InvalidFile as error:
            raise SourceUnavailable(f"--source-password-file {file} {error.reason}") from None
        if not text or "\n" in text:
            raise SourceUnavailable(f"--source-password-file {file} must contain one password and nothing else")
        return user, text

    with as_usage_error(SourceUnavailable):
        login()
    return login
