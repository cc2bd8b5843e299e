"""What every request of Consul's API has in common: Go's query and JSON manners, blocking, headers, plain-text errors.

Source: Consul's API documentation ("Blocking queries", "Consistency modes"), and what its clients send and read. JSON
comes under any Content-Type, its keys in any case and with underscores, unknown ones are passed over; flags of the
query come with and without a value; booleans and durations are Go's. Who may ask is judged before.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NoReturn, TypeVar
from urllib.parse import unquote_plus

import msgspec
from aiohttp import web

from discovery import limits
from discovery.api.consul.protocol.blocking import catch_up, wait_for_change
from discovery.api.http import read_budget
from discovery.api.http.body import read_body
from discovery.api.http.problem import ReadRejected
from discovery.api.http.raw_response import is_shareable
from discovery.api.http.server import Connection
from discovery.api.request.coalescing import Flight, Key, ResponseReady
from discovery.api.request.context import JSON, Call
from discovery.api.request.pagination import in_slices
from discovery.api.schema.codec import has_too_many_values
from discovery.command import Command, Written
from discovery.core import consul_names
from discovery.errors import RegistryError
from discovery.registry.topics import Topic, index_of

DATACENTER: Final = consul_names.DATACENTER
TEXT: Final = "text/plain; charset=utf-8"
WAIT_MS_DEFAULT: Final = 300_000
WAIT_MS_MAX: Final = 600_000

INDEX_HEADER: Final = "X-Consul-Index"
_BLOCKING_PARAMETERS: Final = frozenset({"index", "wait"})
_TRUE: Final = frozenset({"", "1", "t", "T", "TRUE", "true", "True"})
_FALSE: Final = frozenset({"0", "f", "F", "FALSE", "false", "False"})
_DURATION: Final = re.compile(r"(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:ns|us|µs|ms|s|m|h)")
_DURATION_PART: Final = re.compile(r"([0-9.]+)(ns|us|µs|ms|s|m|h)")
_UNIT_MS: Final = {"ns": 1e-6, "us": 1e-3, "µs": 1e-3, "ms": 1.0, "s": 1e3, "m": 6e4, "h": 3.6e6}
_encode: Final = msgspec.json.Encoder().encode


Envelope = tuple[Mapping[str, object], str] | None
Version = TypeVar("Version")
Result = TypeVar("Result")


class ConsulError(Exception):
    """A request that is not done: the status and the plain text that Consul's clients branch on."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


def reject(text: str, status: int = 400) -> NoReturn:
    """Raise :class:`ConsulError`."""
    raise ConsulError(status, text)


class ConsulRequest:
    """One request: its query as Go reads it, its body, and the ways to answer.

    Attributes:
        call: the request below it; ``call.parameters`` are the decoded parts of the path.
        made: the answer, when others wait for it too.
    """

    __slots__ = ("_values", "call", "shared")

    def __init__(self, call: Call) -> None:
        self.call = call
        self.shared: Flight | None = None
        self._values = _parse_query(call.raw_query)

    # Query

    def param(self, name: str, default: str = "") -> str:
        """The first value of a parameter."""
        return self._values.get(name, [default])[0]

    def params(self, name: str) -> list[str]:
        """All values of a parameter."""
        return self._values.get(name, [])

    def has(self, name: str) -> bool:
        """Whether a parameter stands in the query."""
        return name in self._values

    def flag(self, name: str) -> bool:
        """A flag, with or without a value (``?stale``, ``passing=1``)."""
        value = self._values.get(name, ["false"])[0]
        if value not in _TRUE | _FALSE:
            reject(f"Invalid {name}: must be true or false")
        return value in _TRUE

    def present(self, name: str) -> bool:
        """A flag that Consul takes from its being there, whatever its value (``recurse=None``); false stays false."""
        return name in self._values and self.param(name) not in _FALSE

    def number(self, name: str) -> int | None:
        """A whole number from 0 to 2^64 - 1, ``None`` when it is not given."""
        if name not in self._values:
            return None
        value = self.param(name)
        if not re.fullmatch(r"[0-9]{1,20}", value) or int(value) >= 2**64:
            reject(f"Invalid {name}: must be a whole number")
        return int(value)

    def check_datacenter(self) -> None:
        """There is one datacenter, ours."""
        if self.param("dc", DATACENTER) not in ("", DATACENTER):
            reject("No path to datacenter", 500)

    # Body

    async def raw_body(self, most: int = limits.HTTP_BODY_BYTES_MAX) -> bytes:
        """The body as it is."""
        return await read_body(self.call.app.bodies, self.call.request, most)

    async def body(self, most: int = limits.HTTP_BODY_BYTES_MAX) -> dict[str, Any]:
        """The body's JSON object with its keys in lower case and without underscores; empty for an empty body."""
        data = await self.raw_body(most)
        return decode_object(data) if data.strip() else {}

    # Reading

    async def wait(self, *about: Topic, consistent: bool = False) -> None:
        """Block until one of ``about`` exceeds ``?index=``, if that is given, and then :meth:`admit` the read."""
        self.check_datacenter()
        index, wait_s = self.number("index"), self._wait_s()
        consistent = self.flag("consistent") or consistent
        woken = False
        if index:
            key = self._coalescing_key() if is_shareable(self.call.request) and not consistent else None
            woken = await catch_up(self.call, index, wait_s) and await wait_for_change(
                self.call, about, index, wait_s, key
            )
            self.call.app.recheck_token(self.call)
        await self.admit(consistent=consistent, woken=woken)

    async def admit(self, *, consistent: bool = False, woken: bool = False) -> None:
        """Wait for the read budget, after a read barrier if ``consistent``. Raises as ``Sharing.admit``.

        Every read whose cost grows with the state calls this or :meth:`wait`, once, before it looks at the state.
        """
        call = self.call
        if consistent:
            await call.registry.barrier()
        self.shared = await call.app.coalescer.admit(call.request, self._coalescing_key, woken and not consistent)
        call.app.recheck_token(call)

    async def wait_until_differs(
        self, known: object, look: Callable[[], tuple[Version, Result]], *about: Topic
    ) -> tuple[Version, Result]:
        """What ``look`` finds once its mark is not ``known``, or after the wait: of what clients know by no index."""
        clock = asyncio.get_running_loop().time
        end = clock() + self._wait_s()
        self.call.app.coalescer.release(self.shared)  # other requests must not inherit this wait
        self.shared = None
        while True:
            await read_budget.wait_in_lane(self.call.request.path)
            self.call.app.recheck_token(self.call)
            revision, found = self.call.store.revision, look()
            left_s = end - clock()
            if found[0] != known or left_s <= 0 or self.call.registry.waiting.closed:
                return found
            await wait_for_change(self.call, about, revision, left_s)

    def _wait_s(self) -> float:
        wait_ms = duration_ms("wait", self.param("wait")) if self.param("wait") else WAIT_MS_DEFAULT
        return min(wait_ms, WAIT_MS_MAX) / 1000

    def _coalescing_key(self) -> Key | None:
        """What makes the answer: the path, the query, and the address of ours that was asked, which some show."""
        request = self.call.request
        if request.method != "GET" or request.transport is None:
            return None
        query = ((name, *values) for name, values in self._values.items() if name not in _BLOCKING_PARAMETERS)
        address = request.transport.get_extra_info("sockname")
        return ("consul", request.raw_path.partition("?")[0], *sorted(query), str(address), self.call.access)

    def index(self, *about: Topic) -> int:
        """The index of what was read: never 0, and within a history never falling."""
        return max(1, *(index_of(self.call.store, topic) for topic in about))

    def respond(self, value: object, *about: Topic, status: int = 200, index: int = 0) -> web.Response:
        """``value`` as JSON with the headers of a reading of ``about``, or with an ``index`` of its own."""
        return self._read_response(_encode(value), index or self.index(*about), JSON, status)

    async def respond_list(
        self, items: Iterable[object], *about: Topic, index: int = 0, envelope: Envelope = None
    ) -> web.Response:
        """A list as JSON that may be long: made in slices, others have their turn in between.

        The index is that of now, so that what changes while the list is made wakes who asks with it. What is passed
        over comes as ``None``: to look at it takes its time too. A caller that has paused since it read the state
        passes the ``index`` of that time.
        """
        index = index or self.index(*about)
        parts = [_encode(one) async for one in in_slices(items) if one is not None]
        return self._read_response(_wrap(b"[%b]" % b",".join(parts), envelope), index)

    async def respond_map(
        self, items: Iterable[tuple[str, object] | None], *about: Topic, index: int = 0, envelope: Envelope = None
    ) -> web.Response:
        """As :meth:`respond_list`, an object by names; of a name that stands twice the last counts.

        Args:
            index: that of the reading when it began, instead of ``about``.
            within: an object that it is a further field of, and the name of the field.
        """
        index = index or self.index(*about)
        found = {one[0]: _encode(one[1]) async for one in in_slices(items) if one is not None}
        parts = [b"%b:%b" % (_encode(name), one) async for name, one in in_slices(found.items())]
        return self._read_response(_wrap(b"{%b}" % b",".join(parts), envelope), index)

    def respond_bytes(
        self, body: bytes, content_type: str, *about: Topic, status: int = 200, index: int = 0
    ) -> web.Response:
        """A body as it is, with the headers of a reading of ``about``, or with an ``index`` of its own."""
        return self._read_response(body, index or self.index(*about), content_type, status)

    def _read_response(self, body: bytes, index: int, content_type: str = JSON, status: int = 200) -> web.Response:
        registry = self.call.registry
        headers = {
            INDEX_HEADER: str(index),
            "X-Consul-Knownleader": "false" if registry.status().leader is None else "true",
            "X-Consul-Lastcontact": str(registry.staleness_ms()),
        }
        return self.call.app.respond(status, body, content_type, headers)

    # Writing

    async def write(self, command: Command) -> Written:
        """Apply a command, and return when this node shows it by HTTP and DNS."""
        result = await self.call.write(command)
        await self.call.registry.visible(result)
        return result

    def respond_empty(self) -> web.Response:
        """200 without a body."""
        return self.call.app.respond(200, b"", TEXT)

    def respond_json(self, value: object) -> web.Response:
        """A value as JSON that is no reading: without an index."""
        return self.call.app.respond(200, _encode(value), JSON)


def _wrap(body: bytes, within: Envelope) -> bytes:
    """``body``, or the object that it is a field of."""
    return body if within is None else b"%b,%b:%b}" % (_encode(within[0])[:-1], _encode(within[1]), body)


Item = TypeVar("Item", bound=Mapping[str, Any])


def filter_items(wanted: Callable[[Item], bool], items: Iterable[Item | None]) -> Iterator[Item | None]:
    """The items, with ``None`` for each that is not wanted."""
    return (one if one is not None and wanted(one) else None for one in items)


Handler = Callable[[ConsulRequest], Awaitable[web.Response]]


def with_plain_errors(handler: Handler) -> Callable[[Call], Awaitable[web.StreamResponse]]:
    """A handler for the route table: every error becomes plain text with Consul's status."""

    async def answer(call: Call) -> web.StreamResponse:
        ask = None
        try:
            ask = ConsulRequest(call)
            response = await handler(ask)
            await call.app.coalescer.publish(
                ask.shared, response, int(response.headers.get(INDEX_HEADER, 0)), call.request
            )
            return response
        except ResponseReady as told:
            return told.response
        except ReadRejected:
            raise  # keeps its 503 and Retry-After
        except ConsulError as refusal:
            return call.app.respond(refusal.status, refusal.text.encode(), TEXT)
        except RegistryError as error:
            return call.app.respond(_STATUS.get(error.status, error.status), problem_text(error), TEXT)
        finally:
            if ask is not None:
                call.app.coalescer.release(ask.shared)

    answer.__doc__ = handler.__doc__
    return answer


_STATUS: Final[Mapping[int, int]] = {401: 403, 503: 500, 504: 500}
"""Consul says 500 for what it could not do; clients try again at that. Its 401 is that there are no tokens at all."""


def problem_text(error: RegistryError) -> bytes:
    """An error of ours as one line."""
    faults = "; ".join(f"{one.field} {one.rule}" for one in error.errors)
    text = error.detail if not faults or faults in error.detail else f"{error.detail}: {faults}"
    return text.encode("utf-8", "replace")


# Go's manners. Pure.


def _parse_query(raw: str) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    parts = [part for part in raw.split("&", limits.QUERY_PARAMETERS_MAX + 1) if part]
    if len(parts) > limits.QUERY_PARAMETERS_MAX:
        reject(f"Too many query parameters: at most {limits.QUERY_PARAMETERS_MAX}")
    for part in parts:
        name, _, value = part.partition("=")
        found.setdefault(unquote_plus(name), []).append(unquote_plus(value))
    return found


def decode_json(data: bytes) -> Any:
    """JSON. Raises :class:`ConsulError`."""
    if has_too_many_values(data):
        reject(f"Request decode failed: more than {limits.JSON_VALUES_MAX} values")
    try:
        return msgspec.json.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        reject(f"Request decode failed: {error}")


def decode_object(data: bytes) -> dict[str, Any]:
    """A JSON object with its names folded. Raises :class:`ConsulError`."""
    try:
        found = fold_keys(decode_json(data))
    except RecursionError:
        reject("Request decode failed: nested too deep")
    if not isinstance(found, dict):
        reject("Request decode failed: must be a JSON object")
    return found


def fold_keys(value: Any) -> Any:
    """JSON with the names of all objects folded: lower case, no underscores (Go's decoder is as tolerant).

    What is data, and no name of a field, must be taken before: see :data:`DATA_FIELDS`.
    """
    if isinstance(value, dict):
        return {
            key: item if key in DATA_FIELDS else fold_keys(item)
            for key, item in ((fold(k), v) for k, v in value.items())
        }
    if isinstance(value, list):
        return [fold_keys(item) for item in value]
    return value


DATA_FIELDS: Final = frozenset(
    {"meta", "servicemeta", "nodemeta", "taggedaddresses", "servicetaggedaddresses", "header"}
)
"""Fields whose objects hold names that clients chose."""


def fold(name: str) -> str:
    """The name of a field as it is compared."""
    return name.replace("_", "").lower()


def duration_ms(name: str, value: object) -> int:
    """A duration as Go writes it (``10s``, ``1m30s``, ``1.5h``), or nanoseconds as a number; milliseconds, at least 1.

    Raises:
        Refusal: it is none, or is negative.
    """
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        reject(f"Invalid {name}: must be a duration such as 10s")
    if not isinstance(value, str):
        return _round_ms(name, value / 1e6 if abs(value) < 2**80 else -1)
    if value == "0":
        return 0
    if not re.fullmatch(rf"(?:{_DURATION.pattern})+", value):
        reject(f"Invalid {name}: {value[:40]!r} is no duration such as 10s, 1m30s or 500ms")
    try:
        return _round_ms(name, sum(float(number) * _UNIT_MS[unit] for number, unit in _DURATION_PART.findall(value)))
    except ValueError:
        reject(f"Invalid {name}: {value[:40]!r} is no duration")


def _round_ms(name: str, milliseconds: float) -> int:
    if not 0 <= milliseconds < 2**63 / 1e6:  # Go's are nanoseconds
        reject(f"Invalid {name}: must be a duration from 0")
    return max(1, round(milliseconds)) if milliseconds else 0


def string_field(fields: Mapping[str, Any], name: str, default: str = "") -> str:
    """A text of a folded body; null counts as absent. Raises :class:`ConsulError`."""
    value = fields.get(fold(name))
    if value is None:
        return default
    if not isinstance(value, str):
        reject(f"Request decode failed: {name} must be a string")
    return value


def local_address(ask: ConsulRequest) -> str:
    """The address of our node that was asked, as the client reached it."""
    connection = ask.call.request.protocol
    assert isinstance(connection, Connection)
    return connection.local or "127.0.0.1"
