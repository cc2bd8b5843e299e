"""The words that users guess for a command, and the suggestions for a mistyped one. No I/O."""

from collections.abc import Collection, Sequence
from typing import Final
lazy import difflib

_VERBS: Final = {"list": 0, "ls": 0, "get": 1, "show": 1, "delete": 2, "del": 2, "rm": 2, "remove": 2}
_NOUNS: Final = {  # the commands that list, get and delete each kind of object
    "service": ("services", "service show", "service delete"),
    "instance": ("instances", "instances", "deregister"),
    "namespace": ("namespaces", "namespaces", ""),
    "event": ("events", "events", ""),
    "kv": ("kv list", "kv get", "kv delete"),
    "key": ("kv list", "kv get", "kv delete"),
    "token": ("tokens list", "tokens list", "tokens revoke"),
    "member": ("members list", "members list", "members remove"),
    "node": ("members list", "members list", ""),
    "host": ("members list", "members list", ""),
    "sync": ("sync status", "sync status", "sync remove"),
    "setting": ("settings", "settings", ""),
    "cert": ("certs show", "certs show", ""),
}
_TAKE_A_NAME: Final = ("instances", "events")
READS: Final = frozenset(
    """services instances namespaces resolve explain events watch status members leader settings audit whoami health
    check-config completion manual version help list get show export inspect verify xds service kv tokens certs snapshot
    sync issuers calls""".split()  # noqa: SIM905
)
"""The commands that change nothing by default, and the groups that have such a command."""


def command_for(noun: str, verb: str) -> str:
    """Return the command that applies a verb to a noun in the singular or the plural, or an empty string."""
    commands = _NOUNS.get(noun.removesuffix("s"))
    return commands[_VERBS[verb]] if commands and verb in _VERBS else ""


def is_reading_verb(word: str) -> bool:
    """Return whether a word asks to list or to get objects."""
    return word in _VERBS and _VERBS[word] != _VERBS["delete"]


def expand(words: Sequence[str], *, is_terminal: bool) -> list[str]:
    """Replace a leading noun and verb, in either order, with the command that they stand for.

    In a script, the last word of ``instances list`` may be the name of a service, so the command decides that.
    """
    first, second, third, *_ = *words, "", "", ""
    if first in _TAKE_A_NAME and not is_terminal and third[:1] in ("", "-"):
        return list(words)
    if (first, second) == ("get", "services") and third[:1] in ("", "-"):  # as in kubectl
        return list(words[1:])
    if command := command_for(first, second) or command_for(second, first):
        return [*command.split(), *words[2:]]
    return ["services", *words[1:]] if _VERBS.get(first) == 0 and second[:1] in ("", "-") else list(words)


def suggestion(group: str, word: str, commands: Collection[str]) -> str:
    """Return a sentence about the commands that an unknown word may mean. If it resembles a read, they are reads."""
    if not group and word in _VERBS:
        return f"Put one of these after it: {', '.join(noun for noun in _NOUNS if command_for(noun, word))}."
    if not group and word == "agent":
        return "Did you mean 'track'? It registers containers. To run a host's agent, use 'serve' or 'edge'."
    verbs = ("list", "get", "show")
    similar = difflib.get_close_matches(word, sorted({*READS.intersection(commands), *verbs, "ls"}))
    similar = similar or difflib.get_close_matches(word, commands, cutoff=0.7)
    names = [repr(name) for name in similar if name in commands or (name in verbs and command_for(group, name))]
    return f"Did you mean {' or '.join(names)}?" if names else ""
