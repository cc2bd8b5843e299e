"""What ``discovery run`` needs from a sidecar: a process that an integration runs beside the command.

The integration's module ``run`` has the sidecar's ``OPTIONS``, their help (``SECTIONS``, ``EXAMPLES`` and
``PARAGRAPHS``), and ``take_options``, which turns their values into a :data:`StartSidecar`.
"""

from collections.abc import Callable
from typing import Any, Protocol

from discovery.cli.services.run_check import Check
from discovery.client.http import Client
from discovery.client.service_names import Service


class Sidecar(Check, Protocol):
    """A running sidecar, which is also the first readiness check. The command behind it listens only on loopback."""

    @property
    def drain_s_max(self) -> float:
        """The longest time until :meth:`drain` returns true."""

    @property
    def reload_signal(self) -> int | None:
        """The signal that the command gets after each renewal of its certificate."""

    def command_host(self, port: int) -> str:
        """Return the loopback address at which the command listens on ``port``."""

    def tend(self) -> float:
        """Start or stop the sidecar's process if that is due. Return the seconds after which to call this again."""

    def take_renewal(self) -> bool:
        """Return whether the certificate has been renewed since the last call."""

    def on_reaped(self, pid: int, code: int) -> None:
        """Note the exit of a child other than the command."""

    def drain(self) -> bool:
        """Refuse new callers. Return whether the others have disconnected, or the wait is over."""


type StartSidecar = Callable[[Service, str, dict[str, Any], Callable[[], None], Client, Callable[[str], None]], Sidecar]
"""Starts a sidecar, which runs until ``discovery run`` exits. Raises :class:`click.ClickException`.

It gets the service, the instance's ID, the fields of the registration, a function that validates them, a client and a
log. It puts its own ports and metadata in the fields, and validates them before it starts anything.
"""
