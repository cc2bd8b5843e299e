"""The token that ``discovery tokens kubernetes`` gives to the sync of one Kubernetes cluster. No I/O."""

import contextlib
import itertools
import re
from collections.abc import Iterable, Sequence
from typing import Final

from discovery.base.access import join_token
from discovery.base.errors import InvalidInput
from discovery.base.reserved_keys import sync_keys

NAME_PREFIX: Final = "sync-"
CHART_NAME: Final = "chart-sync"
"""The token of a sync that the Helm chart runs beside the nodes. Its rules name no cluster."""
EXPORT_RULE: Final = f"register:key:{sync_keys.ALL}{sync_keys.EXPORT}/*"
"""The rule of a token that may export under any cluster's name."""
_OWN_KEYS: Final = re.compile(rf"register:key:{sync_keys.ROOT}([a-z0-9-]+)/\*")
_LOGIN_TOKEN: Final = re.compile(r"discovery-login-[A-Za-z0-9_\s-]*")


def rules(cluster: str, imports: Sequence[str], exports: Sequence[str]) -> list[str]:
    """Return the rules for importing and exporting these namespaces. Without ``imports``, they cover all."""
    services = ["operate:*"]  # the import also writes the settings of services
    if imports:
        services = [f"operate:{namespace}" for namespace in imports]
        services += [f"read:{namespace}" for namespace in exports if namespace not in imports]
    return [
        *services,
        f"register:key:{sync_keys.prefix(cluster)}*",
        f"read:key:{sync_keys.ROOT}*",  # the claims of other clusters on a shared service
        f"register:key:{sync_keys.prefix(cluster, sync_keys.EXPORT)}*",
        f"register:key:{sync_keys.EXPORT_ID}",
    ]


def clusters(allow: Iterable[str]) -> list[str]:
    """Return the Kubernetes clusters that a token's rules name."""
    return [match[1] for match in map(_OWN_KEYS.fullmatch, allow) if match]


def find(text: str) -> join_token.JoinToken:
    """Return the login token in a text, which may be a whole command with wrapped lines. Raises InvalidInput."""
    match = _LOGIN_TOKEN.search(text)
    if match is None:
        raise InvalidInput(
            "this is not a login token, which starts with discovery-login-; "
            "`discovery tokens kubernetes` on a node prints one"
        )
    # Only the checksum tells the rest of a wrapped token from the words that follow it.
    *shorter, longest = itertools.accumulate(match[0][: join_token.CHARS_MAX].split())
    for candidate in shorter:
        with contextlib.suppress(InvalidInput):
            return join_token.decode(candidate)
    return join_token.decode(longest)
