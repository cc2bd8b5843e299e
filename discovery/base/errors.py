"""The error hierarchy. Each class has a problem type (RFC 9457), an HTTP status and a DNS RCODE (RFC 1035 4.1.1).

The state machine's ``apply`` never raises. It returns a :class:`discovery.base.command.Failure`, which
:func:`from_code` converts to one of these classes. After a :class:`ClientError` the client must change its request;
after a :class:`ServerError` it may retry.
"""

from typing import Any, ClassVar, Final

import msgspec

EXTERNAL_ADDRESS_RULE: Final = "is required at the external URL, because a load balancer may hide the client's address"
"""The rule of a :class:`FieldError` that commands recognize. They then state their address."""


class FieldError(msgspec.Struct, frozen=True):
    """A validation error in one field: ``{"field": "ports[0].port", "rule": "must be 1..65535", "value": 70000}``."""

    field: str
    rule: str
    value: Any = None


class RegistryError(Exception):
    """Base class of all registry errors.

    Args:
        detail: human-readable cause and remedy.
        errors: the invalid fields, if any.
        retry_after_s: seconds to wait before retrying (503 only).
    """

    code: ClassVar[str] = "error"
    title: ClassVar[str] = "Error"
    status: ClassVar[int] = 500
    rcode: ClassVar[int] = 2  # SERVFAIL

    def __init__(self, detail: str, errors: tuple[FieldError, ...] = (), retry_after_s: int | None = None) -> None:
        super().__init__(detail)
        self.detail = detail
        self.errors = errors
        self.retry_after_s = retry_after_s

    @property
    def type(self) -> str:
        """The RFC 9457 problem type, a relative URI reference."""
        return f"/problems/{self.code.replace('_', '-')}"


class ClientError(RegistryError):
    """Base class of errors that require a different request."""

    status = 400


class InvalidInput(ClientError):
    """A field failed validation."""

    code, title = "invalid_input", "Invalid input"


class Unauthorized(ClientError):
    """The request requires a token, and the token is missing or unknown (RFC 9110 section 15.5.2)."""

    code, title, status = "unauthorized", "Unauthorized", 401
    rcode = 5


class HostRemoved(Unauthorized):
    """The token was revoked because its host was removed from the cluster."""

    code, title = "host_removed", "Host removed"


class Forbidden(ClientError):
    """The origin or host is not allowed, or the token lacks a permission."""

    code, title, status = "forbidden", "Forbidden", 403
    rcode = 5


class NotFound(ClientError):
    """The resource does not exist."""

    code, title, status = "not_found", "Not found", 404
    rcode = 3


class MethodNotAllowed(ClientError):
    """The path exists but does not support the method."""

    code, title, status = "method_not_allowed", "Method not allowed", 405


class Conflict(ClientError):
    """The request conflicts with the current state, for example by adding an instance to an external service."""

    code, title, status = "conflict", "Conflict", 409


class HolderConflict(ClientError):
    """The instance ID is now held by another lease."""

    code, title, status = "holder_conflict", "Held by another lease", 409


class Compacted(ClientError):
    """The requested revision was compacted or belongs to another history."""

    code, title, status = "compacted", "Revision compacted", 410


class PreconditionFailed(ClientError):
    """``if_revision`` does not match."""

    code, title, status = "precondition_failed", "Precondition failed", 412


class TooLarge(ClientError):
    """A body, command or transaction exceeds its size limit."""

    code, title, status = "too_large", "Too large", 413


class UnsupportedMedia(ClientError):
    """The request uses Content-Encoding or a multipart body."""

    code, title, status = "unsupported_media", "Unsupported media type", 415


class IdempotencyMismatch(ClientError):
    """An Idempotency-Key was reused for a different request."""

    code, title, status = "idempotency_mismatch", "Idempotency key reused", 422


class TooManyRequests(ClientError):
    """The client exceeded its rate limit (RFC 6585 section 4). The request was not applied."""

    code, title, status = "too_many_requests", "Too many requests", 429


class ServerError(RegistryError):
    """Base class of server-side failures. The client may retry the request."""

    status = 503


class NotApplied(ServerError):
    """The write was definitely not applied: there is no leader, or leadership changed before it entered the log."""

    code, title = "not_applied", "Not applied"

    def __init__(self, detail: str, errors: tuple[FieldError, ...] = (), retry_after_s: int | None = 1) -> None:
        super().__init__(detail, errors, retry_after_s)


class Overloaded(NotApplied):
    """The write was definitely not applied, because a queue or table is full."""

    code, title = "overloaded", "Overloaded"


class DiskFull(NotApplied):
    """The write was definitely not applied, because this node's disk is full or hit a quota or file size limit."""

    code, title = "disk_full", "Disk full"


class Unavailable(NotApplied):
    """A read cannot be served: a strong read has no leader, or this node has not reached the requested revision."""

    code, title = "unavailable", "Unavailable"


class OutcomeUnknown(ServerError):
    """The write may or may not have been applied. Retry it with the same Idempotency-Key."""

    code, title, status = "outcome_unknown", "Outcome unknown", 504


class Queued(OutcomeUnknown):
    """The cluster is out of reach. The agent shows the write on its own host, and will try to deliver it."""

    code, title = "queued", "Queued"


class CorruptData(RegistryError):
    """A data file is corrupt before its tail, so the node stops. The message gives the file and the offset."""

    code, title = "corrupt_data", "Corrupt data"


class ConfigError(RegistryError):
    """An invalid configuration (exit code 2). The message names the file or option, the key and the rule."""

    code, title = "config_error", "Configuration error"


def _classes_by_code(root: type[RegistryError]) -> dict[str, type[RegistryError]]:
    classes = {root.code: root}
    for child in root.__subclasses__():
        classes.update(_classes_by_code(child))
    return classes


BY_CODE = _classes_by_code(RegistryError)


def from_code(code: str, detail: str, errors: tuple[FieldError, ...] = ()) -> RegistryError:
    """Return the exception for a failure code. An unknown code yields :class:`InvalidInput`."""
    return BY_CODE.get(code, InvalidInput)(detail, errors)
