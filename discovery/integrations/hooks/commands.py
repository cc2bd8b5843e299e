"""The commands ``discovery oci-hook`` and ``discovery attend``."""

from typing import Final

from discovery.cli.common.mounted import MountedCommand

COMMANDS: Final = (
    MountedCommand(
        "oci-hook",
        "integrations.hooks.attend:hook",
        "Report a container from an OCI runtime hook.",
        heading="Containers",
        needs_linux=True,
    ),
    MountedCommand(
        "attend",
        "integrations.hooks.attend:attend",
        "Run the attendant for OCI hooks and the CNI plugin.",
        heading="Containers",
        needs_linux=True,
    ),
)
