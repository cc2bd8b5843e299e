"""Environments, and the namespaces that hold their containers. No I/O.

A host can belong to an *environment*, such as ``staging``. Its containers of the namespace ``shop`` are registered in
``staging--shop``, and DNS gives its callers that namespace when they ask for ``shop``.
"""

import re
from collections.abc import Iterable
from typing import Final
lazy import hashlib  # it is slow to load, and only a long name needs it

SEPARATOR: Final = "--"
NAME: Final = re.compile(r"(?=.{1,20}$)[a-z0-9]+(?:-[a-z0-9]+)*")
NAME_RULE: Final = "must be at most 20 lower-case letters, digits and single hyphens, such as staging"
_NAME_CHARS_MAX: Final = 63
_DIGEST_CHARS: Final = 8


def namespace_in(environment: str, namespace: str) -> str:
    """Return the namespace in which an environment has the containers of ``namespace``. It may be empty, for none."""
    if not environment:
        return namespace
    name = f"{environment}{SEPARATOR}{namespace}"
    return name if len(name) <= _NAME_CHARS_MAX else shortened(name, name)


def variants(namespace: str, known: Iterable[str]) -> list[str]:
    """Return those of the known namespaces in which environments have the containers of ``namespace``."""
    return [name for name in known if name != namespace == name.partition(SEPARATOR)[2]]


def shortened(name: str, original: str) -> str:
    """Return the start of a name with a digest of the text that it stands for, so that it stays distinct."""
    digest = hashlib.sha256(original.encode(errors="replace")).hexdigest()[:_DIGEST_CHARS]
    return f"{name[: _NAME_CHARS_MAX - _DIGEST_CHARS - 1]}-{digest}".lstrip("-")
