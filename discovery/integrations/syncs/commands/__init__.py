"""The `discovery sync` commands, one for each kind of source."""

from typing import Final

from discovery.cli.common.mounted import MountedCommand

COMMANDS: Final = (
    MountedCommand(
        "sync",
        "integrations.syncs.commands.group:sync",
        "Mirror services from another cluster or registry.",
        heading="Integrations",
        before="xds",
    ),
)
