"""``attend`` and ``oci-hook``. Hooks start the attendant as ``python -m discovery.integrations.hooks.attend``."""

import sys
from typing import Any
lazy import syslog

import click

from discovery.base.system.journal import for_stderr
from discovery.base.system.log import priority_of
from discovery.base.text import printable
from discovery.cli.common.command import as_usage_error
from discovery.integrations.hooks import oci_hook
from discovery.integrations.hooks.attendant import run_attendant
from discovery.integrations.hooks.records import RecordDirectory


def _one_line(text: str) -> str:
    return printable(text.replace("\n", "; "))


@click.command(
    epilog="""\b
Examples:
  discovery attend                         run it as a service that restarts on failure
  cat /run/discovery-attend/oci-web.said   show the last message about container "web"

\b
`discovery oci-hook` and `discovery-cni` start the attendant if it is not running. You can
restart it at any time: it keeps the same leases. Leases expire while it is not running."""
)
@click.option(
    "--dir", "directory", default="", metavar="DIR", help="Directory of container records  [/run/discovery-attend]"
)
def attend(directory: str) -> None:
    """Run the attendant for OCI hooks and the CNI plugin.

    The attendant registers the containers that they report, renews their leases, and deregisters them when they exit.
    It takes the servers, the CA and the token from the environment or the profile, unless a hook names its own.
    """
    with as_usage_error(OSError):
        records = RecordDirectory(directory)
    sys.exit(run_attendant(records, _print))


def _print(text: str, level: int) -> None:
    line = f"discovery attend: {_one_line(text)}"
    click.echo(for_stderr(line, priority_of(level)), err=True)


@click.command("oci-hook", add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("words", nargs=-1, type=click.UNPROCESSED)
def hook(words: tuple[str, ...]) -> None:
    """Report a container from an OCI runtime hook."""
    sys.exit(oci_hook.main(list(words)))  # `discovery oci-hook` normally bypasses click and this function


def main(arguments: list[str]) -> Any:
    """Run the attendant when a hook started it. Its stderr is /dev/null, so it logs to syslog."""
    syslog.openlog("discovery-attend", syslog.LOG_PID, syslog.LOG_DAEMON)
    return run_attendant(RecordDirectory(*arguments[:1]), lambda text, _level: syslog.syslog(_one_line(text)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
