"""Ask before a harmful step. Every command that has ``--yes`` asks here."""

import contextlib
import sys
from collections.abc import Sequence

import click

from discovery.base.text import printable
from discovery.cli.common import output, progress


def has_terminal() -> bool:
    """Return whether a person can see a question and answer it. A ``y`` in a pipe may be meant for another program."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def ask(effects: Sequence[str], action: str, is_confirmed: bool = False, *, refusal_code: int = 1) -> None:
    """List what an action will do, and return only if the user agrees. Call this before you change anything.

    Args:
        effects: lines that name the victims.
        action: an imperative without a capital, such as ``delete 3 keys``.
        is_confirmed: the user has passed ``--yes``.
        refusal_code: the exit code without a terminal, for a command whose 1 has another meaning.
    """
    if not (is_confirmed or has_terminal()):
        # The effects are part of the error, so that --json has them too.
        lines = [f"refusing to {action} without confirmation, because there is no terminal", *effects]
        hint = "nothing has changed. To go ahead, add --yes"
        output.fail("\n".join(map(printable, lines)), code=refusal_code, hint=hint)

    for line in effects:
        output.note(line)
    if is_confirmed:
        return
    if not answer(f"{action[0].upper()}{action[1:]}?", default=False):
        output.fail("not confirmed, so nothing has changed")


def answer(question: str, default: bool | None = None) -> bool | None:
    """Ask at the terminal. Return ``None`` after Ctrl-C or Ctrl-D."""
    progress.stop()  # its line would overwrite the question
    with contextlib.suppress(click.Abort):
        return click.confirm(printable(question), default=default, err=True)
    return None
