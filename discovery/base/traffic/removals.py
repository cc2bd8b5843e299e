"""Whether the removal of an instance was planned. No I/O.

The field ``planned`` of a deregistration says so. Where it is missing, the phrases in ``detail`` decide. They are a
stored format: clients write them, and the store reads them when it replays a log.
"""

import re
from typing import Final

CLEAN_EXIT_CODES: Final = (0, 143)  # 143 is SIGTERM
COMMAND_FAILED: Final = "the command failed"
STOP_REQUESTED: Final = "; it was told to stop"
_CLEAN_EXIT: Final = re.compile(r"(?:exit|process exited with code) (?:0|143)\b")


def is_planned(reason: str, detail: str, planned: bool | None) -> bool:
    """Return whether somebody wanted a removal. A change needs a new feature level."""
    if planned is not None:
        return planned
    if reason == "container_died":
        return bool(_CLEAN_EXIT.match(detail)) or detail.endswith(STOP_REQUESTED)
    return reason not in ("expired", "check_failed") and not detail.startswith(COMMAND_FAILED)


def queries(reason: str, detail: str, planned: bool | None) -> list[dict[str, str]]:
    """Return the queries of a deregistration, to try in order for as long as the server responds with 400.

    An invalid detail must not keep the instance registered, so the last query says nothing.
    """
    query = {name: value for name, value in (("reason", reason), ("detail", detail)) if value}
    if planned is not None:
        query["planned"] = str(planned).lower()
    return [query, {}] if query else [{}]
