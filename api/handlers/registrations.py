"""``POST /api/v1/registrations``: register many instances in one request.

Each item becomes the command that its own ``PUT`` would, so it has its own revision and succeeds or fails alone. The
items share a request, Raft entries and the wait for DNS.
"""

import asyncio
import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
from aiohttp import hdrs, web

from discovery.api.handlers import instances
from discovery.api.http import problem
from discovery.api.request import containers
from discovery.api.request.context import Call
from discovery.api.schema import codec, requests
from discovery.api.schema.responses.registrations import RegistrationResult, Registrations
from discovery.api.schema.types import ANYTHING, LEASE_ID, TEXT, Body, Field, Kind, integer_range, list_of
from discovery.base import limits
from discovery.base.access.acl import AccessTarget
from discovery.base.command import Idempotency, Txn, Written
from discovery.base.errors import (
    Forbidden,
    OutcomeUnknown,
    Overloaded,
    RegistryError,
    ServerError,
    TooLarge,
    Unauthorized,
)

CHUNK_ITEMS: Final = 200
"""Items that are proposed together. This bounds a request's share of the event loop and of the proposal queue."""

_ITEM: Final = Body(
    {
        "namespace": Field(TEXT, required=True),
        "service": Field(TEXT, required=True),
        "id": Field(TEXT, required=True),
        "lease": Field(LEASE_ID, "The lease that the instance is attached to, as in ?lease="),
        "if_revision": Field(integer_range(0, codec.INTEGER_MAX), "As in ?if_revision="),
        "body": Field(
            Kind(ANYTHING.read, requests.INSTANCE.schema), "The body of a single registration", required=True
        ),
    }
)
BODY: Final = Body({"instances": Field(list_of(_ITEM.kind, limits.REGISTRATIONS_PER_REQUEST_MAX), required=True)})

_Item = dict[str, Any]
_Outcome = Written | RegistryError
# Not msgspec, which would turn an overflowing number such as 1e999 into null.
_to_json: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


class _Registered(msgspec.Struct, gc=False):
    namespace: str
    service: str
    id: str
    mirror: object = None


class _Result(msgspec.Struct, gc=False):
    instance: _Registered | None = None


class _Results(msgspec.Struct):
    results: list[_Result]


_decode_results: Final = msgspec.json.Decoder(_Results).decode


def registered_locations(response_body: bytes) -> list[tuple[str, str, str]]:
    """Return the namespace, service and ID of each instance that a response shows as registered, except mirrors."""
    registered = (result.instance for result in _decode_results(response_body).results)
    return [(each.namespace, each.service, each.id) for each in registered if each and each.mirror is None]


async def register(call: Call) -> web.StreamResponse:
    """Register, replace or renew many instances. Each has its own result."""
    items = _parse(call)
    if call.has_idempotency_key:
        await call.transact(Txn((), (), ()))  # reserves the key, so that reusing it fails before any item is applied
    writer = _Writer(call)
    outcomes = await writer.write_all(items)
    remaining = await call.registry.remaining(tuple(writer.not_renewed)) if writer.not_renewed else {}
    written = [outcome for outcome in outcomes if isinstance(outcome, Written)]
    results = [_result(call, outcome, remaining) for outcome in outcomes]
    body = Registrations(failed=len(items) - len(written), results=results)
    revision = max((result.revision for result in written), default=0)
    dns = max((result.dns for result in written), default=0)
    return await call.write_response(Written(revision, changed=True, dns=dns), 200, body)


def _parse(call: Call) -> Sequence[_Item]:
    """Return the items, whose bodies are not validated yet. Raises InvalidInput."""
    for header in (hdrs.IF_MATCH, hdrs.IF_NONE_MATCH):
        if header in call.request.headers:
            codec.reject(str(header), "is not supported here; set if_revision in each item")
    items: Sequence[_Item] = BODY.read(call.body)["instances"]
    positions: dict[tuple[str, str, str], int] = {}
    for position, item in enumerate(items):
        item["namespace"], item["service"] = codec.ascii_lower(item["namespace"]), codec.ascii_lower(item["service"])
        first = positions.setdefault((item["namespace"], item["service"], item["id"]), position)
        if first != position:
            codec.reject(f"instances[{position}]", f"must not name the same instance as instances[{first}]", item["id"])
    return items


def _is_quota(error: ServerError) -> bool:
    return isinstance(error, Overloaded) and bool(error.errors)  # a full queue names no field


def _raise_outage(outcomes: Sequence[_Outcome]) -> None:
    """Fail the request if this node cannot write, so that the client repeats it. A full quota is no outage."""
    errors = [error for error in outcomes if isinstance(error, ServerError) and not _is_quota(error)]
    if not errors:
        return
    if any(isinstance(outcome, Written | OutcomeUnknown) for outcome in outcomes):
        raise OutcomeUnknown(f"some items may have been applied; repeat the request. One failed: {errors[0].detail}")
    raise errors[0]


class _Writer:
    """The writes of one request.

    Attributes:
        not_renewed: the leases of written items that may not have their full TTL.
    """

    def __init__(self, call: Call) -> None:
        self.not_renewed: Final[set[int]] = set()
        self._call: Final = call
        self._actor: Final = call.actor
        self._idempotency: Final = call.idempotency()
        self._lease_checks: Final[dict[int, asyncio.Task[None]]] = {}

    async def write_all(self, items: Sequence[_Item]) -> list[_Outcome]:
        """Return the outcome of each item. Raises ServerError after an outage, without attempting further chunks."""
        outcomes: list[_Outcome] = []
        for start in range(0, len(items), CHUNK_ITEMS):
            self._lease_checks.clear()
            chunk = enumerate(items[start : start + CHUNK_ITEMS], start)
            outcomes += await asyncio.gather(*[self._outcome(position, item) for position, item in chunk])
            _raise_outage(outcomes)
        return outcomes

    async def _outcome(self, position: int, item: _Item) -> _Outcome:
        try:
            return await self._write(position, item)
        except RegistryError as error:
            if isinstance(error, Unauthorized | Forbidden) and self._call.log_denial is not None:
                self._call.log_denial(self._call, error)
            return error

    async def _write(self, position: int, item: _Item) -> Written:
        call, namespace, service = self._call, item["namespace"], item["service"]
        containers.authorize_service(call, AccessTarget(namespace, service))
        body, size_max = item["body"], limits.HTTP_BODY_BYTES_MAX
        if len(call.body) > size_max and len(_to_json(body).encode()) > size_max:
            raise TooLarge(f"the body of an item must be at most {size_max} bytes")
        registration = requests.decoded_registration(namespace, service, item["id"], body, lambda: call.caller, True)
        if registration.join:
            await self._require_lease(registration.join)
        command = await instances.register_command(call, registration, item.get("lease", 0), item.get("if_revision"))
        result = await call.registry.write(command, idempotency=self._item_key(position), actor=self._actor)
        assert isinstance(result, Written)
        if result.lease is not None and (command.join or self._idempotency is not None):
            self.not_renewed.add(result.lease.id)
        return result

    def _require_lease(self, lease: int) -> asyncio.Task[None]:
        """Check the permission to join a lease once per chunk, because that visits everything attached to it."""
        if lease not in self._lease_checks:
            self._lease_checks[lease] = asyncio.create_task(self._call.require_lease(lease))
        return self._lease_checks[lease]

    def _item_key(self, position: int) -> Idempotency | None:
        """Derive the idempotency key of an item. It has a space, so no client can send it as its own key."""
        if self._idempotency is None:
            return None
        key = hashlib.blake2b(self._idempotency.key.encode(), digest_size=16).hexdigest()
        return Idempotency(f"{key} {position}", self._idempotency.digest)


def _result(call: Call, outcome: _Outcome, remaining_ms: Mapping[int, int | None]) -> RegistrationResult:
    """Format an outcome. A lease that is not in ``remaining_ms`` has its full TTL."""
    if isinstance(outcome, RegistryError):
        return RegistrationResult(status=outcome.status, problem=problem.document(outcome))
    lease = outcome.lease
    view = instances.registered_view(call, outcome, None if lease is None else remaining_ms.get(lease.id, lease.ttl_ms))
    return RegistrationResult(status=201 if outcome.created else 200, instance=view)
