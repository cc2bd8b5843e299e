"""The command ``discovery traefik``."""

from typing import Final

from discovery.cli.common.mounted import MountedCommand

COMMANDS: Final = (
    MountedCommand(
        "traefik",
        "integrations.traefik.commands.traefik:traefik",
        "List the host names of Traefik's routes, or move one.",
        heading="Containers",
    ),
)
