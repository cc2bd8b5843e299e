"""The rules for TTLs, lease IDs and revisions, and the ranges of ports and weights."""

from typing import Final

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.feature_levels import AGENTS, LEVEL
from discovery.base.validation.field_errors import field_error

LEASE_ID_MAX: Final = 2**63 - 1
PORT_MAX: Final = 65_535
UINT16_MAX: Final = 65_535
TTL_RULE: Final = f"must be {limits.LEASE_TTL_MS_MIN // 1000} s to {limits.LEASE_TTL_MS_MAX // 3_600_000} h"


def ttl(ttl_ms: int, field: str = "ttl") -> list[FieldError]:
    """Validate a lease TTL in milliseconds. The error reports the value in seconds, the unit of the API."""
    if limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.LEASE_TTL_MS_MAX:
        return []
    return [field_error(field, TTL_RULE, ttl_ms / 1000)]


def stored_ttl(ttl_ms: int, level: int = LEVEL) -> list[FieldError]:
    """Validate a TTL like :func:`ttl`, but allow the lease of a Consul session (feature level 7) or check (level 8)."""
    maximum = limits.CONSUL_CHECK_TTL_MS_MAX if level >= AGENTS else limits.SESSION_LEASE_MS_MAX
    return [] if limits.LEASE_TTL_MS_MAX < ttl_ms <= maximum else ttl(ttl_ms)


def lease_id(number: int, field: str = "lease") -> list[FieldError]:
    """Validate a lease ID: a positive 63-bit number."""
    return (
        []
        if 0 < number <= LEASE_ID_MAX
        else [field_error(field, "must be a lease id: 16 hex digits, 1 to 7fffffffffffffff", number)]
    )


def revision(number: int | None, field: str = "if_revision") -> list[FieldError]:
    """Validate a revision precondition. ``None`` means no precondition."""
    return [] if number is None or number >= 0 else [field_error(field, "must be 0 or more", number)]
