"""Format counts and lists, and make text from a client, a server or a file safe to print or log.

This module imports nothing else of the project, because the client library and the OCI hook use it.
"""

from collections.abc import Iterable
lazy import json


def printable(text: str) -> str:
    """Escape control characters as Python does, so that the text cannot control a terminal or forge a log line."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def printable_json(document: str) -> str:
    """Escape the control and direction characters that JSON allows in a string. The document keeps its value."""
    if document.isprintable():
        return document
    # An encoder escapes those below the space, so any that are left are the document's own line breaks and tabs.
    return "".join(char if char.isprintable() or char < " " else json.dumps(char)[1:-1] for char in document)


def counted(number: int, noun: str) -> str:
    """Return a number with its noun, such as ``1 key`` or ``2 keys``."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def brief(items: Iterable[str], limit: int = 5) -> str:
    """Join the first few items, and count the rest."""
    everything = list(items)
    more = f" and {len(everything) - limit} more" if len(everything) > limit else ""
    return ", ".join(everything[:limit]) + more
