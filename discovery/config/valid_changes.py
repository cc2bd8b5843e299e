"""Choose which changed files to use when not all of them are valid together. No I/O.

An error need not name the file that caused it. If one file gains a CNAME, the error may be in another, unchanged file
that has the same name. Some changes are valid only together, such as a zone that moves from one file to another.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol, TypeVar


class Error(Protocol):
    """A problem that was found in a file."""

    @property
    def path(self) -> str:
        """The path of that file."""


E = TypeVar("E", bound=Error)


def select(
    paths: Mapping[int, str], check: Callable[[frozenset[int]], Sequence[E]]
) -> tuple[frozenset[int], dict[int, E]]:
    """Return changes that are valid together, and for each of the others the error that adding it would cause.

    Args:
        paths: the path of each changed file, by a number that identifies the change.
        check: returns the errors that all files have with only the given changes. Without any, they must be valid.
    """
    used = frozenset(paths)
    while used and (errors := check(used)):
        named = {error.path for error in errors}
        used -= {change for change in used if paths[change] in named} or _causes(errors[0], used, check)
    while True:
        before, refused = used, {}
        for change in sorted(paths.keys() - used):
            if errors := check(used | {change}):
                refused[change] = errors[0]
            else:
                used |= {change}
        if used == before:
            return used, refused


def _causes(error: E, used: frozenset[int], check: Callable[[frozenset[int]], Sequence[E]]) -> frozenset[int]:
    """Return the one change without which an error in an unchanged file disappears, or else all."""
    return next((frozenset({change}) for change in sorted(used) if error not in check(used - {change})), used)
