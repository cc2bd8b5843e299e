"""``certs rotate``, ``certs distrust`` and ``secret rotate``: ask the leader for each step, and print the progress."""

import json
import time
from http import HTTPStatus
from typing import Any, Final

import click

from discovery.base.credentials.rotation_plan import COMMANDS, NAMES, Credential, Progress, Waiting
from discovery.base.text import printable
from discovery.cli.common import decoding, options, output
from discovery.cli.common.command import Command, Group
from discovery.client.http import API, Client, Unreachable
from discovery.client.problem import format_problem

PATH: Final = f"{API}cluster/rotation"
RETRY_INTERVAL_S: Final = 0.5
PATIENCE_S: Final = 4.0
"""Shorter waits are normal, and are not reported."""
WAITING_SHOWN_MAX: Final = 5
_PHASES: Final = (
    "1/3 all hosts accept the old and the new {}",
    "2/3 all nodes use the new {}",
    "3/3 all hosts drop the old {}",
)
_PHASES_STARTED: Final = {"begin": 0, "accept": 1, "use": 2, "drop": 3, "finish": 3, "done": 3}
_SAVE_AGAIN: Final = "note: a file from `discovery certs save` is now outdated; save it again"
_EPILOG: Final = """\
All nodes must be running; the command names any that it waits for. The cluster keeps serving throughout. If the command
is interrupted, repeat it on any host to finish the rotation."""


_wait_option = options.duration("--wait", "wait_s", default=120.0, help="Time to wait for each phase")


@click.command("rotate", cls=Command, epilog=_EPILOG)
@click.option("--force", is_flag=True, help="Rotate even if that may lock out running edges that cannot store a new CA")
@_wait_option
@options.client
def rotate_ca(**arguments: Any) -> None:
    """Replace the CA and every node's key and certificate.

    This shuts out removed nodes, and revokes the join tokens. It needs nodes that have the CA key, as those of
    `discovery init` and `discovery join` do.
    """
    _rotate("ca", **arguments)


@click.command(
    cls=Command, epilog="All nodes must be running. Sidecars follow within 10 s, and close their connections."
)
@click.option("--force", is_flag=True, help="Do not give running services 30 s after a rotation to renew")
@_wait_option
@options.client
def distrust(wait_s: float, as_json: bool, force: bool, client: Client) -> None:
    """Make services stop trusting the CAs that were rotated out.

    After `discovery certs rotate`, services trust the old CA for another 72 hours, so that those which are cut off keep
    working. Run this if the old key may have leaked.
    """
    display = _Display("ca", phases=())
    request = {"credential": "ca", "replace": "", "force": force, "distrust": True}
    deadline = time.monotonic() + wait_s
    progress = _step(client, request, is_first=True)
    while progress.phase != "done":
        display.show(progress)
        if time.monotonic() > deadline:
            lines = ["timed out ending the trust in the former CAs", *_describe(progress)]
            output.fail("\n  ".join(lines), hint="run `discovery certs distrust` again to finish")
        time.sleep(RETRY_INTERVAL_S)
        progress = _step(client, request)
    output.note(_SAVE_AGAIN)
    output.show({"distrusted": "ca"}, "services now trust only the current CA", as_json)


@click.group(cls=Group)
def secret() -> None:
    """Manage the secret that authenticates the nodes."""


@secret.command("rotate", epilog=_EPILOG)
@_wait_option
@options.client
def rotate_secret(**arguments: Any) -> None:
    """Replace the cluster secret on all nodes, or introduce one."""
    _rotate("secret", **arguments)


class _Display:
    """The progress on stderr. Each line is printed once. ``since`` is when the last phase started."""

    def __init__(self, credential: Credential, phases: tuple[str, ...] = _PHASES) -> None:
        self._name = NAMES[credential]
        self._phases = phases
        self._printed: set[str] = set()
        self._started = 0
        self.since = self._unblocked_at = time.monotonic()

    def show(self, progress: Progress) -> None:
        """Print what is new, including any phase whose response was lost."""
        now = time.monotonic()
        started = _PHASES_STARTED[progress.phase]
        if started and started != self._started:  # it goes back if a node was removed during the rotation
            for line in self._phases[self._started if started > self._started else 0 : started]:
                output.note(line.format(self._name))
            self._started = started
            self.since = now
        if not progress.waiting:
            self._unblocked_at = now
        lines = [f"note: {note}" for note in progress.notes]
        lines += [f"waiting: {line}" for line in _describe(progress) if now - self._unblocked_at >= PATIENCE_S]
        for line in lines:
            if line not in self._printed:
                self._printed.add(line)
                output.note(line)


def _describe(progress: Progress) -> list[str]:
    return [printable(f"{item.host} {item.reason}; {item.remedy}") for item in progress.waiting[:WAITING_SHOWN_MAX]]


def _rotate(credential: Credential, wait_s: float, as_json: bool, client: Client, force: bool = False) -> None:
    name = NAMES[credential]
    display = _Display(credential)
    request = {"credential": credential, "replace": "", "force": force}
    progress = _step(client, request, is_first=True)
    while progress.phase != "done":
        if time.monotonic() - display.since > wait_s and progress.waiting:
            hint = f"run `{COMMANDS[credential]}` again to finish; nodes keep working in every phase"
            output.fail("\n  ".join([f"timed out rotating the {name}", *_describe(progress)]), hint=hint)
        time.sleep(RETRY_INTERVAL_S if progress.waiting else 0)
        progress = _step(client, request | {"replace": progress.replace})
        display.show(progress)
    if credential == "ca":
        output.note(
            "note: unused login tokens outlive three rotations; `discovery tokens rotate NAME --login` prints a new one"
        )
        output.note(
            "note: services trust the old CA for 72 hours; if its key may have leaked, run `discovery certs distrust`"
        )
    output.note(_SAVE_AGAIN)
    output.show({"rotated": credential}, f"rotated the {name}; no node accepts the old one", as_json)


def _step(client: Client, request: dict[str, Any], *, is_first: bool = False) -> Progress:
    """Request a step. A cluster that is unavailable counts as something to wait for."""
    try:
        response = client.send("POST", PATH, json.dumps(request).encode())
    except Unreachable as error:
        if is_first:
            raise
        reason = str(error).rpartition("\n")[2].strip()
    else:
        if response.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            return decoding.decode(output.require_success(response), Progress)
        reason = format_problem(response)
    waiting = Waiting("the cluster", f"is unavailable ({reason})", "see `discovery status`")
    return Progress(request["replace"], "begin", (waiting,))
