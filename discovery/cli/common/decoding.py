"""Send requests, and decode the responses into the types of :mod:`discovery.api.schema.responses`."""

from collections.abc import Callable, Iterator
from typing import NamedTuple, Protocol

import msgspec

import discovery
from discovery.base.text import printable
from discovery.cli.common import output
from discovery.client import http
from discovery.client.protocol import Response

type Document = dict[str, object]
"""A JSON object as the server has sent it. It is only for ``--json``, which passes on fields that no type knows."""


class Page(Protocol):
    """A page of a list."""

    @property
    def next(self) -> str | msgspec.UnsetType:
        """The parameter ``after`` for the next page, if there is one."""


class Decoded[Body](NamedTuple):
    """An object of a response twice: ``view`` for the command to read, and ``document`` for it to pass on."""

    view: Body
    document: Document


def decode[Body](response: Response, type: type[Body]) -> Body:
    """Return the body of a response as ``type``, or end the command if it does not fit.

    Unknown fields are ignored, because a newer server may add some. For ``--json``, print the body itself.
    """
    try:
        return msgspec.json.decode(response.body, type=type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        output.fail(
            f"cannot read the response of {response.server}: {printable(str(error))}",
            hint=f"the server may run another version than this command ({discovery.__version__}): "
            "use the command of the server's version, or check that --server names a node or an edge",
        )


def decode_optional[Body](response: Response | None, type: type[Body]) -> Body | None:
    """Like :func:`decode`, for data that the command can do without. Return ``None`` unless it is there and fits."""
    if response is None or not response.ok:
        return None
    try:
        return msgspec.json.decode(response.body, type=type)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


def document(response: Response) -> Document:
    """Return the body of a response with all its fields."""
    return decode(response, dict[str, object])


def documents(response: Response, field: str) -> list[Document]:
    """Return the entries of a list in the body, each with all its fields."""
    return entries(document(response), field)


def entries(document: Document, field: str) -> list[Document]:
    """Like :func:`documents`, for a body that is already parsed."""
    return msgspec.convert(document[field], list[dict[str, object]])


def decode_both[Body](response: Response, type: type[Body]) -> Decoded[Body]:
    """Like :func:`decode`, and keep the :func:`document`."""
    return Decoded(decode(response, type), document(response))


def get(client: http.Client, path: str, **query: object) -> Response:
    """Send a GET request, and return the response. If that is an error, print it and exit with 1."""
    return output.require_success(client.get(http.with_query(path, query)))


def get_optional(client: http.Client, path: str, **query: object) -> Response | None:
    """Like :func:`get`, for data that the command can do without. Return ``None`` if the request fails."""
    try:
        response = client.get(http.with_query(path, query))
    except http.Unreachable:
        return None
    return response if response.ok else None


def write(client: http.Client, method: str, path: str, body: object = None) -> Response:
    """Like :func:`get`, for a write."""
    return output.require_success(client.write(method, path, body))


def read[Body](client: http.Client, path: str, type: type[Body], /, **query: object) -> Body:
    """Like :func:`get`, but return the body as ``type``."""
    return decode(get(client, path, **query), type)


def read_optional[Body](client: http.Client, path: str, type: type[Body], /, **query: object) -> Body | None:
    """Like :func:`get_optional`, but return the body as ``type``."""
    return decode_optional(get_optional(client, path, **query), type)


def pages[Body: Page](read_page: Callable[[str | None], Body | None]) -> Iterator[Body]:
    """Yield the pages of a list, until one is the last or ``None``. ``read_page`` takes the parameter ``after``."""
    after = None
    while (page := read_page(after)) is not None:
        yield page
        if not page.next:
            return
        after = page.next
