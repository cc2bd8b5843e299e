"""``discovery agent``: containers of engines on this host, registered while they live."""

from __future__ import annotations

import hashlib
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

import click

from discovery.cli.common import options
from discovery.client.http import DEFAULT_SERVER
from discovery.containers.model.settings import Settings, validate_settings
from discovery.system import log, sd_notify

MACHINE_ID = Path("/etc/machine-id")


def default_host() -> str:
    """A name for this host that no other has: its host name, and a digest of its machine id."""
    name = socket.gethostname().split(".")[0] or "host"
    try:
        machine = MACHINE_ID.read_bytes().strip()
    except OSError:
        return name
    return f"{name}-{hashlib.sha256(machine).hexdigest()[:8]}"


@click.command(
    epilog="""\b
Examples:
  discovery agent --engine unix:///var/run/docker.sock --server http://10.0.0.1:8500 \\
      --server http://10.0.0.2:8500 --host-address 10.0.0.9
  docker run -d --label discovery.service=web --label discovery.port.http=8080 my/web

\b
Needs no node on this host. Deaths are seen by the kernel when the agent runs in the
engine's PID namespace (in a container: --pid=host). SIGTERM ends it and leaves all
registered: the next one finds it again, else the leases run out."""
)
@click.option(
    "--engine", "engines", multiple=True, required=True, metavar="URL", envvar="DISCOVERY_ENGINE",
    help="Socket of an engine, unix:///PATH (repeat)  [DISCOVERY_ENGINE]",
)  # fmt: skip
@click.option("--host", metavar="NAME", help="Name of this host, of no other  [host name and a digest of machine-id]")
@click.option(
    "--host-address", default="", metavar="A", help="For containers on the host's network, and published ports"
)
@click.option("--network", default="", metavar="NAME", help="Of a container's networks prefer this one")
@options.namespace
@click.option("--ttl", "ttl_s", type=options.Duration(), metavar="S", help="Lease of containers that name none  [15]")
@click.option("--listen", default="", metavar="HOST:PORT", help="Serve /metrics, /healthz and /events there")
@click.option("--log-format", type=click.Choice(["text", "json"]), default="text", show_default=True, help="Of the log")
@click.option(
    "--log-level", type=click.Choice(["debug", "info", "warning", "error"]), default="info", show_default=True,
    help="Least level that is logged",
)  # fmt: skip
@options.servers_with_token_file
def agent(
    engines: Sequence[str], host: str | None, host_address: str, network: str, namespace: str, ttl_s: float | None,
    listen: str, log_format: str, log_level: str, servers: Sequence[str], token_file: Path | None,
) -> None:  # fmt: skip
    """Register the containers of Docker and Podman by their labels, and deregister them when they die."""
    from discovery.containers.agent import main as running  # not at the head: other commands start without aiohttp

    urls = tuple(url.strip() for text in engines for url in text.split(",") if url.strip())
    settings = Settings(
        engines=urls, servers=tuple(servers) or (DEFAULT_SERVER,), host=host or default_host(),
        host_address=host_address, network=network, namespace=namespace, ttl_s=ttl_s, listen=listen,
        token_file=str(token_file or ""), log_format=log_format, log_level=log_level,
    )  # fmt: skip
    if faults := validate_settings(settings):
        raise click.UsageError("; ".join(faults))
    log.setup(log_format, log_level, process="agent")

    def ready() -> None:
        line = f"ready host={settings.host} engines={','.join(urls)}"
        sd_notify.Notifier().ready(line)
        click.echo(line)

    sys.exit(running.run(settings, ready))
