"""The command ``discovery issuers``."""

from typing import Final

from discovery.cli.common.mounted import MountedCommand

COMMANDS: Final = (
    MountedCommand(
        "issuers",
        "integrations.login.commands.issuers:issuers",
        "Let workloads log in with their platform's JWT.",
        heading="Security",
        before="audit",
    ),
)
