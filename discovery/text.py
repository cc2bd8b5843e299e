"""Format counts, and make text from a client, a server or a file safe to print or log.

This module imports nothing, because the client library and the OCI hook use it.
"""

from __future__ import annotations


def printable(text: str) -> str:
    """Escape control characters as Python does, so that the text cannot control a terminal or forge a log line."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def counted(number: int, noun: str) -> str:
    """Return a number with its noun, such as ``1 key`` or ``2 keys``."""
    return f"{number} {noun}{'' if number == 1 else 's'}"
