"""The options of ``discovery run`` for the mesh, and the start of its sidecar. Only ``--mesh`` loads the sidecar."""

import functools
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import click

from discovery.cli.common import options
from discovery.cli.common.command import as_usage_error
from discovery.cli.services.run_sidecar import StartSidecar
from discovery.client.http import Client
from discovery.client.service_names import Service
lazy from discovery.integrations.envoy.mesh import SidecarError, plan
lazy from discovery.integrations.envoy.mesh.sidecar import Sidecar

EXAMPLES: Final = "  discovery run web --port http=8080 --mesh --upstream api=9191 -- /usr/bin/web-server\n"
PARAGRAPHS: Final = """\
With --mesh, CMD must listen only on loopback. Each port NAME is registered as mesh-NAME, on which Envoy admits the
services in `discovery service set --allow-from`. --port mesh-NAME=N fixes its number, and --port envoy-metrics=N serves
/metrics. CMD finds tls/identity.pem and tls/ca.pem in $DISCOVERY_MESH_DIR.

"""
SECTIONS: Final = {"Service mesh": ("--mesh", "--upstream", "--mesh-dir", "--mesh-signal")}
OPTIONS: Final = (
    click.option(
        "--mesh",
        is_flag=True,
        help="Give CMD a certificate, and put its ports behind an Envoy that requires mutual TLS",
    ),
    click.option(
        "--upstream",
        "upstreams",
        multiple=True,
        metavar="[NS/]SERVICE[:PORT]=LOCAL",
        help="Let CMD call a service of the mesh at 127.0.0.1:LOCAL (repeatable). PORT is a port name; "
        "without it, the port that is unnamed or named http",
    ),
    options.directory(
        "--mesh-dir",
        help="Folder for the certificate and Envoy's files  [default: discovery-mesh/NS/SERVICE/ID in /var/lib "
        "for root, else in ~/.local/state]",
    ),
    click.option(
        "--mesh-signal",
        type=options.Choice(("HUP", "USR1", "USR2")),
        help="Signal that makes CMD read the certificate again; it is sent after each renewal",
    ),
)


def take_options(values: dict[str, Any]) -> StartSidecar | None:
    """Remove the values of :data:`OPTIONS`. If they ask for a sidecar, return the function that starts it."""
    upstreams = values.pop("upstreams")
    folder = values.pop("mesh_dir")
    signal_name = values.pop("mesh_signal")
    if values.pop("mesh"):
        reload_signal = signal.Signals[f"SIG{signal_name.upper()}"] if signal_name else None
        return functools.partial(_start, upstreams, folder, reload_signal)
    for option, value in (("--upstream", upstreams), ("--mesh-dir", folder), ("--mesh-signal", signal_name)):
        if value:
            raise click.UsageError(f"{option} works only in the mesh: add --mesh")
    return None


def _start(
    upstreams: Sequence[str],
    folder: Path | None,
    reload_signal: int | None,
    service: Service,
    name: str,
    fields: dict[str, Any],
    validate: Callable[[], None],
    client: Client,
    log: Callable[[str], None],
) -> Sidecar:
    def connect() -> Client:
        return Client(client.server_list, client.token, token_file=client.token_file)

    if fields["status"] is not None:
        raise click.UsageError("--status cannot be combined with --mesh, because the sidecar sets the status")
    with as_usage_error(ValueError):
        ports = plan.parse(service, fields["ports"], upstreams)
    try:
        sidecar = Sidecar(ports, name, folder, connect, log, reload_signal)
        fields["ports"] = sidecar.registered_ports
        fields["meta"] = [*fields["meta"], *sidecar.registered_meta]
        validate()
        click.get_current_context().call_on_close(sidecar.stop)
        sidecar.start()
    except SidecarError as error:
        raise click.ClickException(str(error)) from error
    return sidecar
