"""``discovery health``: a liveness check of the node on this host, for container health checks."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import click

from discovery.cli.common.command import Command
from discovery.client.http import Client, Unreachable
from discovery.config.loader import load
from discovery.errors import ConfigError, RegistryError
from discovery.security import client_tls
from discovery.supervisor import upgrade_status

EPILOG: Final = """\b
In a Dockerfile, without curl:
  HEALTHCHECK CMD ["discovery", "health"]

The check does not require a quorum: a node that is waiting for its peers is alive and should not be restarted. Use
/readyz or `discovery status` to find out whether it can serve requests.

Exit codes: 0 alive, 1 not alive, 2 usage or configuration error."""
TIMEOUT_S: Final = 4.0


@click.command(cls=Command, epilog=EPILOG)
@click.option("--config", type=click.Path(path_type=Path), metavar="FILE", help="TOML configuration file of the node")
@click.option(
    "--data-dir", metavar="DIR", help="Data directory of the node  [default: $STATE_DIRECTORY or ./discovery-data]"
)
def health(config: Path | None, data_dir: str | None) -> None:
    """Check that the node on this host is alive.

    Finds the node through its data directory and requests /healthz. Run it as the same user as the node, and in the
    same container.
    """
    try:
        directory = Path(os.path.expanduser(data_dir or load(config, os.environ, {}).data_dir))
        daemon = upgrade_status.find(directory)
        if daemon.requires_client_cert:
            _tls_handshake(daemon.http)
            click.echo(f"{daemon.http}: alive (TLS handshake only, because a client certificate is required)")
            return
        with Client([daemon.http], timeout_s=TIMEOUT_S, tls_context=client_tls.unverified_context) as client:
            response = client.get("/healthz")
    except ConfigError as error:
        click.echo(f"discovery health: {error.detail}", err=True)
        sys.exit(2)
    except (RegistryError, Unreachable, OSError) as error:
        click.echo(f"discovery health: {getattr(error, 'detail', error)}", err=True)
        sys.exit(1)
    click.echo(f"{daemon.http}: {response.status} {response.body.decode(errors='replace').strip()}")
    sys.exit(0 if response.ok else 1)


def _tls_handshake(url: str) -> None:
    """Start a TLS handshake with a node that requires client certificates.

    A reply shows that its event loop is running.

    Raises:
        OSError: the node does not respond.
    """
    parts = urlsplit(url)
    with (
        socket.create_connection((parts.hostname, parts.port), TIMEOUT_S) as plain,
        client_tls.unverified_context().wrap_socket(plain),
    ):
        pass
