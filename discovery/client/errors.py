"""The exceptions of the client library."""

import contextlib
from collections.abc import Iterator
from typing import Final

from discovery.client.problem import format_problem
from discovery.client.protocol import Response


class DiscoveryError(Exception):
    """The base class of all errors of the client library."""


class InvalidArgument(DiscoveryError, ValueError):
    """An argument, an environment variable or the profile is invalid. Nothing was sent."""


class ClientClosed(DiscoveryError):
    """The client is closed, or was closed during the call."""


class Unavailable(DiscoveryError):
    """No server could serve the request within the client's timeout."""


class OutcomeUnknown(Unavailable):
    """A write was sent, but no server confirmed it within the client's timeout. It may have been applied."""


class UnexpectedResponse(DiscoveryError):
    """A response is not in the format of the API."""


class NoInstances(DiscoveryError, LookupError):
    """There is no instance to pick."""


class LockTimeout(DiscoveryError, TimeoutError):
    """The lock was not acquired in time."""


class LockLost(DiscoveryError):
    """The lock is not held, and another client may hold it."""


class RequestRejected(DiscoveryError):
    """The server rejected the request, which changed nothing. ``status`` is the HTTP status."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class InvalidRequest(RequestRejected):
    """The request is invalid or too large."""


class Unauthorized(RequestRejected):
    """The token is missing, wrong, expired or revoked."""


class Forbidden(RequestRejected):
    """The token lacks a permission."""


class NotFound(RequestRejected):
    """The resource does not exist."""


class Conflict(RequestRejected):
    """The current state does not allow the request."""


class RevisionMismatch(Conflict):
    """A compare-and-swap failed, because the key has another revision."""


_BY_STATUS: Final[dict[int, type[RequestRejected]]] = {
    **dict.fromkeys((400, 413, 415, 422), InvalidRequest),
    401: Unauthorized,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    412: RevisionMismatch,
}


def is_temporary(response: Response) -> bool:
    """Return whether the same request may succeed after a pause."""
    return response.status >= 500 or response.status == 429


def rejection(response: Response, token_note: str = "") -> RequestRejected:
    """Return the exception for an error response. ``token_note`` is added if the token may be the cause."""
    note = f"\n{token_note}" if token_note and response.status in (401, 403) else ""
    return _BY_STATUS.get(response.status, RequestRejected)(format_problem(response) + note, response.status)


@contextlib.contextmanager
def parsing(response: Response) -> Iterator[None]:
    """Turn the errors of parsing ``response`` into :class:`UnexpectedResponse`."""
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise UnexpectedResponse(
            f"cannot parse the response from {response.server} ({type(error).__name__}); is it a discovery server?"
        ) from error
