"""``discovery health``: a liveness check of a node, an edge, an agent or a sync, for container health checks."""

import socket
import sys
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import click

from discovery.base.credentials import client_tls
from discovery.base.errors import ConfigError, RegistryError
from discovery.base.syntax import inputs
from discovery.cli.common.command import Command
from discovery.cli.daemon import health_target
from discovery.client.http import Client, Unreachable
from discovery.supervisor import upgrade_status

EPILOG: Final = """\b
In a Dockerfile, without curl:
  HEALTHCHECK CMD ["discovery", "health", "--container"]

With --container, a node or an edge is found through the --config and --data-dir of its own command line. An agent or a
sync is checked at its --listen address. Without that option, and for other commands, the process only has to run.

The check does not require a quorum: a node that is waiting for its peers is alive and should not be restarted. Use
/readyz or `discovery status` to find out whether it can serve requests.

Exit codes: 0 alive, 1 not alive, 2 usage or configuration error."""
TIMEOUT_S: Final = 4.0
_LOOPBACK_FOR_WILDCARD: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 -- compared against, not bound


@click.command(cls=Command, epilog=EPILOG)
@click.option("--config", type=click.Path(path_type=Path), metavar="FILE", help="TOML configuration file of the node")
@click.option("--data-dir", metavar="DIR", help=health_target.DATA_DIR_HELP)
@click.option("--container", is_flag=True, help="Check the command that this container runs, whichever it is")
def health(config: Path | None, data_dir: str | None, container: bool) -> None:
    """Check that the node on this host is alive.

    Finds the node or edge through its data directory and requests /healthz. Run it as the same user as the node, and in
    the same container.
    """
    try:
        alive = _check_container(config, data_dir) if container else _check_node(config, data_dir)
    except ConfigError as error:
        click.echo(f"discovery health: {error.detail}", err=True)
        sys.exit(2)
    except (RegistryError, Unreachable, OSError, inputs.InvalidValue) as error:
        click.echo(f"discovery health: {getattr(error, 'detail', error)}", err=True)
        sys.exit(1)
    sys.exit(0 if alive else 1)


def _check_container(config: Path | None, data_dir: str | None) -> bool:
    main = health_target.find_main_command()
    if main.command in ("serve", "edge"):
        main_config = main.option("--config")
        return _check_node(
            config or (Path(main_config) if main_config else None), data_dir or main.option("--data-dir")
        )
    if main.command in ("track", "sync") and (listen := main.option("--listen")):
        host, port = inputs.host_port(inputs.listen_address(listen))
        if port:  # with port 0, only the process knows its address
            return _check_url(f"http://{inputs.join_host_port(_LOOPBACK_FOR_WILDCARD.get(host, host), port)}")
    click.echo(f"discovery {main.command}: running")
    return True


def _check_node(config: Path | None, data_dir: str | None) -> bool:
    daemon = upgrade_status.find(health_target.data_directory(config, data_dir))
    if not daemon.requires_client_cert:
        return _check_url(daemon.http)
    _tls_handshake(daemon.http)
    click.echo(f"{daemon.http}: alive (TLS handshake only, because a client certificate is required)")
    return True


def _check_url(url: str) -> bool:
    with Client([url], timeout_s=TIMEOUT_S, tls_context=client_tls.unverified_context) as client:
        response = client.get("/healthz")
    click.echo(f"{url}: {response.status} {response.body.decode(errors='replace').strip()}")
    return response.ok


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
