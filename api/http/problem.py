"""Format errors as RFC 9457 ``application/problem+json``, or as plain text for the Consul API. No I/O."""

from typing import Final

from discovery.api.schema.codec import encode, excerpt
from discovery.api.schema.responses.problems import Fault, ProblemView
from discovery.base.errors import ClientError, Overloaded, RegistryError, TooLarge, Unauthorized

CONTENT_TYPE: Final = "application/problem+json"
TEXT: Final = "text/plain; charset=utf-8"


class BadRequest(ClientError):
    """A malformed HTTP request (RFC 9112)."""

    code, title = "bad_request", "Bad request"


class HeadersTooLarge(ClientError):
    """A request line or header that exceeds its limit (RFC 6585 section 5)."""

    code, title, status = "headers_too_large", "Request header fields too large", 431


class RequestTimeout(ClientError):
    """Headers or body did not arrive in time (RFC 9110 section 15.5.9)."""

    code, title, status = "request_timeout", "Request timeout", 408


class ExpectationFailed(ClientError):
    """An ``Expect`` header other than ``100-continue`` (RFC 9110 section 10.1.1)."""

    code, title, status = "expectation_failed", "Expectation failed", 417


class ReadRejected(Overloaded):
    """A read that was shed under load. Every API responds with 503 and ``Retry-After``."""


def document(error: RegistryError) -> ProblemView:
    """Return the problem document: type, title, status, detail and, for invalid input, the invalid fields."""
    view = ProblemView(
        type=error.type,
        title=error.title,
        status=error.status,
        detail=error.detail.encode("utf-8", "replace").decode(),  # it may quote a lone surrogate
    )
    if error.errors:
        view.errors = [Fault(fault.field, fault.rule, excerpt(fault.value)) for fault in error.errors]
    return view


def body(error: RegistryError) -> bytes:
    """Return the encoded problem document."""
    return encode(document(error))


def plain_text(error: RegistryError) -> bytes:
    """Format an error for a Consul client. Terraform and Vault recognize a 413 only by the words ``is too large``."""
    fields = "; ".join(f"{item.field} {item.rule}" for item in error.errors)
    text = error.detail if not fields or fields in error.detail else f"{error.detail}: {fields}"
    if isinstance(error, TooLarge) and "is too large" not in text:
        text = f"Request is too large: {text}"
    return text.encode("utf-8", "replace")


def headers(error: RegistryError) -> dict[str, str]:
    """Return the headers of an error: ``WWW-Authenticate``, or ``Retry-After`` in seconds if a retry may help."""
    if isinstance(error, Unauthorized):
        return {"WWW-Authenticate": 'Bearer realm="discovery"'}  # RFC 6750 section 3
    return {} if error.retry_after_s is None else {"Retry-After": str(error.retry_after_s)}


def internal_error(error: Exception) -> RegistryError:
    """Return the error that a client sees for an unexpected exception. The details stay in the log."""
    return RegistryError(f"internal error ({type(error).__name__}); see the node's log")
