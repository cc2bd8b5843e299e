"""What an integration tells the command line about a command that it adds."""

from typing import NamedTuple


class MountedCommand(NamedTuple):
    """A top-level command, as an integration lists it in ``commands.COMMANDS``. That module imports no command.

    Attributes:
        place: ``MODULE:NAME``, relative to the package ``discovery``.
        summary: the first line of the command's docstring.
        heading: the heading of ``discovery --help`` that lists the command.
        before: the command that it precedes there. If there is no such command, it comes last.
    """

    name: str
    place: str
    summary: str
    heading: str
    before: str = ""
    needs_linux: bool = False
