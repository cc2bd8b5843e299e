"""The header with which an edge fences a TTL check update; see :mod:`discovery.api.edge.fences`."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from multidict import istr

from discovery.api.http.problem import BadRequest

HEADER: Final = istr("X-Registry-Fence")
OUTDATED_STATUS: Final = 412
_FORMAT: Final = re.compile(r"([0-9]{1,19}) ([0-9]{1,19})")


class Fence(NamedTuple):
    """Two bounds on the revision of a check's record.

    Args:
        known: the update must not change a check whose record is newer than this.
        unsettled: the update must rewrite a record that is not newer than this, as earlier attempts could change it.
    """

    known: int
    unsettled: int

    @classmethod
    def of(cls, headers: Mapping[str, str]) -> Fence | None:
        """Return the fence of a request, if it has one. Raises BadRequest."""
        if HEADER not in headers:
            return None
        if (match := _FORMAT.fullmatch(headers[HEADER])) is None:
            raise BadRequest(f"{HEADER} must be two revisions, separated by a space")
        return cls(int(match[1]), int(match[2]))

    @property
    def headers(self) -> dict[str, str]:
        """The header that carries this fence."""
        return {HEADER: f"{self.known} {self.unsettled}"}
