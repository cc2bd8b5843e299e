"""``discovery track``: register this host's containers while they are running."""

import hashlib
import socket
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from discovery.base import limits
from discovery.base.config.addresses import is_engine_url
from discovery.base.config.schema import BY_KEY
from discovery.base.config.spelling import engine_url
from discovery.base.syntax import inputs
from discovery.base.system import log, own_address, sd_notify
from discovery.base.validation import address_rules, field_errors, name_rules, number_rules
from discovery.cli.common import options, output
from discovery.cli.common.command import CONNECTION_SECTION, Command
from discovery.client.http import DEFAULT_SERVER
from discovery.client.servers import to_list
from discovery.containers.model.settings import TrackerSettings
lazy from discovery.client.async_http import AsyncClient
lazy from discovery.containers.tracker import main

MACHINE_ID = Path("/etc/machine-id")


def default_host() -> str:
    """Return a unique name for this host: its host name and a digest of its machine id."""
    name = socket.gethostname().split(".")[0] or "host"
    try:
        machine = MACHINE_ID.read_bytes().strip()
    except OSError:
        return name
    return f"{name}-{hashlib.sha256(machine).hexdigest()[:8]}"


def _parse(flag: str, parser: Callable[[str], str], text: str) -> str:
    try:
        return parser(text)
    except ValueError as error:
        raise click.BadParameter(f"{error} (got {text!r})", param_hint=flag) from None


def _errors(settings: TrackerSettings) -> Iterator[str]:
    for url in settings.engines:
        if not is_engine_url(url):
            yield f"invalid engine URL {url!r}: use unix:///path/to/socket or tcp://HOST:PORT"
    if not settings.engines:
        yield "no engine configured: pass --engine unix:///var/run/docker.sock"
    host_address = settings.host_address and address_rules.canonical_address(settings.host_address)
    if host_address and (rule := address_rules.address_rule(host_address)):
        yield f"the host address {rule} (got {settings.host_address!r})"
    if settings.ttl_s is not None and (errors := number_rules.ttl(round(settings.ttl_s * 1000))):
        yield field_errors.summary(errors)
    if errors := name_rules.name(settings.namespace, "namespace"):
        yield field_errors.summary(errors)
    if len(settings.host) > limits.META_VALUE_CHARS_MAX:
        yield f"the host name must have 1..{limits.META_VALUE_CHARS_MAX} characters"


@click.command(
    cls=Command,
    epilog="""\b
Examples:
  discovery track --engine unix:///var/run/docker.sock --host-address 10.0.0.9 \\
      --server http://10.0.0.1:8500 --server http://10.0.0.2:8500
  docker run -d --label discovery.service=web --label discovery.port.http=8080 my/web

The tracker does not need a node on this host. In the engine's PID namespace (in a container: --pid=host), it learns of
container exits directly from the kernel. SIGTERM stops the tracker and leaves the registrations in place: the next one
takes them over, or their leases expire.""",
    option_sections={
        "Containers without labels": ("--compose", "--registrator", "--registrator-internal", "--registrator-strict"),
        "Registration": ("--host", "--host-address", "--network", "--namespace", "--ttl"),
        "Monitoring": ("--listen", "--log-format", "--log-level"),
        **CONNECTION_SECTION,
    },
)
@click.option(
    "--engine",
    "engines",
    multiple=True,
    required=True,
    metavar="URL",
    envvar="DISCOVERY_ENGINE",
    help="Docker or Podman API, as unix:///PATH or tcp://HOST:PORT (repeatable)  [default: $DISCOVERY_ENGINE]",
)
@click.option("--compose", is_flag=True, help=BY_KEY["containers.compose"].help)
@click.option("--registrator", is_flag=True, help=BY_KEY["containers.registrator"].help)
@click.option("--registrator-internal", is_flag=True, help=BY_KEY["containers.registrator_internal"].help)
@click.option("--registrator-strict", is_flag=True, help=BY_KEY["containers.registrator_strict"].help)
@click.option(
    "--host",
    metavar="NAME",
    help="Name of this host. Must be unique in the cluster  [default: host name and machine-id digest]",
)
@click.option(
    "--host-address",
    default="",
    metavar="IP",
    help="Address registered for published ports and for containers on the host network; also an interface or CIDR",
)
@click.option("--network", default="", metavar="NAME", help="Network to prefer if a container has several")
@options.namespace
@options.duration("--ttl", "ttl_s", help="Lease TTL for containers without a TTL label  [default: 15]")
@options.listen(help="Address for /metrics, /healthz and /events")
@options.log_format
@options.log_level()
@options.servers_with_token_file
def track(
    engines: Sequence[str],
    host: str | None,
    host_address: str,
    servers: Sequence[str],
    token_file: Path | None,
    log_format: str,
    log_level: str,
    **flags: Any,  # they have the names of their settings
) -> None:
    """Register Docker and Podman containers by their labels.

    Containers are deregistered as soon as they exit. With --compose or --registrator, they need no labels.
    """
    urls = tuple(_parse("--engine", engine_url, url) for text in engines for url in inputs.comma_list(text))
    log_level = _parse("--log-level", inputs.log_level, log_level)
    flags["listen"] = flags["listen"] and _parse("--listen", inputs.listen_address, flags["listen"])
    try:
        host_address = own_address.resolve(host_address, host_names=False)
    except inputs.InvalidValue as error:  # after exit code 1, systemd tries again: the interface may be starting
        output.fail(
            f"--host-address {host_address!r} {error}", code=1 if isinstance(error, own_address.NoAddress) else 2
        )
    settings = TrackerSettings(urls, host or default_host(), host_address, **flags)
    if errors := list(_errors(settings)):
        raise click.UsageError("; ".join(errors))
    log.setup(log_format, log_level, process="agent")

    def ready() -> None:
        line = f"ready host={settings.host} engines={','.join(urls)}"
        sd_notify.Notifier().ready(line)
        click.echo(line)

    token = options.credentials(main.logger.warning)
    client = AsyncClient(to_list(servers or [DEFAULT_SERVER], learns=True), token, str(token_file or ""))
    main.run_until_signal(lambda stop: main.Tracker(settings, client, ready).run(stop))
