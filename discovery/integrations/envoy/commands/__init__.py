"""The command ``discovery xds``."""

from typing import Final

from discovery.cli.common.mounted import MountedCommand

COMMANDS: Final = (
    MountedCommand(
        "xds",
        "integrations.envoy.commands.xds:xds",
        "Connect Envoy and gRPC clients over xDS.",
        heading="Integrations",
    ),
)
