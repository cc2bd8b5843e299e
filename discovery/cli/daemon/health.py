"""``discovery health``: whether the node on this host lives, for the health checks of containers."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import click

from discovery.client.http import Client, Unreachable
from discovery.config.loader import load
from discovery.errors import ConfigError, RegistryError
from discovery.security import client_tls
from discovery.supervisor import upgrade_status

EPILOG: Final = """\b
In a Dockerfile, without curl:
  HEALTHCHECK CMD ["discovery", "health"]

\b
It says nothing about a quorum: a node that waits for the others lives, and must not be
restarted for it. Whether it can be used is told by /readyz and `discovery status`.
Exit codes: 0 it lives, 1 it does not, 2 usage or configuration."""
TIMEOUT_S: Final = 4.0


@click.command(epilog=EPILOG)
@click.option("--config", type=click.Path(path_type=Path), metavar="FILE", help="The daemon's TOML file of options")
@click.option("--data-dir", metavar="DIR", help="Its data directory  [$STATE_DIRECTORY or ./discovery-data]")
def health(config: Path | None, data_dir: str | None) -> None:
    """Ask the node on this host whether it lives (/healthz).

    It is found by its data directory, wherever it listens; run this as the same user, in the same container.
    """
    try:
        place = Path(data_dir or load(config, os.environ, {}).data_dir)
        found = upgrade_status.find(place)
        if found.requires_client_cert:
            _tls_handshake(found.http)
            click.echo(f"{found.http}: it wants a certificate")
            return
        with Client([found.http], timeout_s=TIMEOUT_S, tls_context=client_tls.unverified_context) as client:
            answer = client.get("/healthz")
    except ConfigError as problem:
        click.echo(f"discovery health: {problem.detail}", err=True)
        sys.exit(2)
    except (RegistryError, Unreachable, OSError) as problem:
        click.echo(f"discovery health: {getattr(problem, 'detail', problem)}", err=True)
        sys.exit(1)
    click.echo(f"{found.http}: {answer.status} {answer.body.decode(errors='replace').strip()}")
    sys.exit(0 if answer.ok else 1)


def _tls_handshake(url: str) -> None:
    """Begin to speak TLS with a node that answers only who shows a certificate: that its loop turns is seen by then.

    Raises:
        OSError: it does not speak.
    """
    parts = urlsplit(url)
    with (
        socket.create_connection((parts.hostname, parts.port), TIMEOUT_S) as plain,
        client_tls.unverified_context().wrap_socket(plain),
    ):
        pass
