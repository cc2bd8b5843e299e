"""Register many instances with few requests. Free of I/O.

Each item gets the response that its single request would have had. If a server refuses a bulk request as a whole,
its items are sent one by one.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from discovery.base import limits
from discovery.client import errors
from discovery.client.protocol import API, Operation, Response, instance_path, with_query

PATH: Final = f"{API}registrations"
ITEMS_MAX: Final = 500  # per request; a busy node responds well before the client tries the next one
_BYTES_MAX: Final = limits.HTTP_BODY_BYTES_MAX
_COMMAS_MAX: Final = limits.JSON_VALUES_MAX - ITEMS_MAX  # leaves room for the commas between the items


@dataclass(frozen=True)
class Item:
    """One registration: the namespace, service and id, the body, and the query parameters of its single request."""

    key: tuple[str, str, str]
    body: Mapping[str, object]
    lease: str | None = None
    if_revision: int | None = None

    @property
    def query(self) -> dict[str, object]:
        """The query parameters that are set."""
        parameters: dict[str, object] = {"lease": self.lease, "if_revision": self.if_revision}
        return {name: value for name, value in parameters.items() if value is not None}

    @property
    def target(self) -> str:
        """The path and query of the single request."""
        return with_query(instance_path(self.key), self.query)

    def to_json(self) -> dict[str, object]:
        """Return the item as part of a bulk request."""
        namespace, service, id = self.key
        return {"namespace": namespace, "service": service, "id": id, **self.query, "body": self.body}

    def encode(self) -> bytes:
        """Return the result of :meth:`to_json` as JSON."""
        return json.dumps(self.to_json()).encode()


def batches(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Split distinct items into the contents of requests, in order. Send a batch of one as a single request."""
    return (batch for batch, _ in _encoded_batches(items))


def _encoded_batches(items: Iterable[Item]) -> Iterator[tuple[list[Item], list[bytes]]]:
    batch: list[Item] = []
    texts: list[bytes] = []
    size = commas = 0
    for item in items:
        text = item.encode()
        item_size = len(text)
        item_commas = text.count(b",")
        fits = len(batch) < ITEMS_MAX and size + item_size <= _BYTES_MAX and commas + item_commas <= _COMMAS_MAX
        if batch and not fits:
            yield batch, texts
            batch = []
            texts = []
            size = commas = 0
        size += item_size
        commas += item_commas
        batch.append(item)
        texts.append(text)
    if batch:
        yield batch, texts


def request_body(batch: Sequence[Item]) -> dict[str, object]:
    """Return the JSON body of the bulk request."""
    return {"instances": [item.to_json() for item in batch]}


def is_refusal(status: int) -> bool:
    """Return whether the items of a bulk request with this status must be sent one by one. None was applied."""
    return 400 <= status < 500 and status not in (401, 429)


def results(document: Any, count: int) -> list[tuple[int, Any]]:
    """Return the status and the JSON body of each item. Raises KeyError or TypeError for a malformed response."""
    _require_count(document["results"], count)
    return [(item["status"], item["instance" if item["status"] < 300 else "problem"]) for item in document["results"]]


def _split(body: bytes) -> list[tuple[int, bytes]]:
    document = json.loads(body)
    return [(status, json.dumps(part).encode()) for status, part in results(document, len(document["results"]))]


def register(
    items: Iterable[Item],
    send: Callable[[str, str, bytes], Operation[Response]],
    split: Callable[[bytes], list[tuple[int, bytes]]] = _split,
) -> Operation[list[Response]]:
    """Return the response of each item. Raises UnexpectedResponse, and the errors of ``send``.

    Args:
        send: takes a method, a target and a body. It must return the responses for which :func:`is_refusal` holds.
        split: returns the status and the body of each result in a response. The default needs no other library.
    """
    responses: list[Response] = []
    for batch, texts in _encoded_batches(items):
        response = None
        if len(batch) > 1:
            response = yield from send("POST", PATH, b'{"instances":[%b]}' % b",".join(texts))
        if response is None or is_refusal(response.status):
            for item in batch:
                single = yield from send("PUT", item.target, json.dumps(item.body).encode())
                responses.append(single)
        elif response.ok:
            with errors.parsing(response):
                parts = split(response.body)
                _require_count(parts, len(batch))
            responses += [Response(status, response.headers, part, response.server) for status, part in parts]
        else:
            responses += [response] * len(batch)
    return responses


def _require_count(parts: Sequence[object], count: int) -> None:
    if len(parts) != count:
        raise TypeError(f"expected {count} results, got {len(parts)}")
