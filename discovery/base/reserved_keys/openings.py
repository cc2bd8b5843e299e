"""The keys of the openings that ``discovery overlay open`` makes. Each opening is one key without a value. No I/O."""

from typing import Final

from discovery.base.model import is_name
from discovery.base.traffic.projects import EVERY, Opening

PREFIX: Final = "consul/opening/"  # TARGET/CALLER
TARGET_RULE: Final = "must be PROJECT, SERVICE.PROJECT or *"
CALLER_RULE: Final = "must be a project or *"
EVERYTHING: Final = Opening(EVERY, EVERY)
"""It is refused, because no project would stay private."""


def key(opening: Opening) -> str:
    """Return the key of an opening."""
    return f"{PREFIX}{opening.target}/{opening.caller}"


def of_key(key: str) -> Opening | None:
    """Return the opening that a key below :data:`PREFIX` stands for, or ``None`` if it is invalid."""
    target, _, caller = key.removeprefix(PREFIX).partition("/")
    opening = Opening(target, caller)
    return opening if is_target(target) and is_caller(caller) and opening != EVERYTHING else None


def is_target(text: str) -> bool:
    """Return whether a text obeys :data:`TARGET_RULE`."""
    return text == EVERY or all(map(is_name, text.split(".", 1)))


def is_caller(text: str) -> bool:
    """Return whether a text obeys :data:`CALLER_RULE`."""
    return text == EVERY or is_name(text)
