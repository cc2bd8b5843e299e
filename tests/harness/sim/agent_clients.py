"""The application of one entry and its operators in virtual time. They behave as in :mod:`harness.fleet.clients`."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from harness.fleet.clients import BEAT_S, BEAT_TIMEOUT_S, REQUEST_TIMEOUT_S, RETRY_S, _consul_service, _native_instance
from harness.fleet.model import BEATING, CONSUL, LISTENING, OPERATOR, REPORTING, TTL_S, Action, Entry, Kind
from harness.fleet.plan import Operation
from harness.sim import sockets
from harness.sim.hosts import Machine
from harness.sim.invariants import Violation

OUTSIDE: Final = "outside"
"""The machine of the remote clients. It has no agent."""
TOKENS: Final = "/api/v1/tokens"
_STATUSES: Final = {Action.DRAIN: "draining", Action.MAINTAIN: "maintenance", Action.RELEASE: "ready"}


class Answer(NamedTuple):
    """A response that is no server error, and the number of attempts that it took."""

    status: int = 200
    body: bytes = b""
    attempts: int = 1


class Sender(NamedTuple):
    """The origin of requests.

    Attributes:
        token: the token that they carry, if any.
        source: the machine that sends them. By default, that is the host of the agent that gets them.
    """

    network: sockets.Sockets
    token: str = ""
    source: str = ""

    async def attempt(self, host: str, method: str, path: str, body: object, timeout_s: float) -> Answer | None:
        """Send a request to the host's agent. Return ``None`` after a server error or without a response."""
        data = body if isinstance(body, bytes) else b"" if body is None else msgspec.json.encode(body)
        head = f"{method} {path} HTTP/1.0\r\n"
        if self.token:
            head += f"Authorization: Bearer {self.token}\r\n"
        try:
            async with asyncio.timeout(timeout_s):
                answer = Answer(*await sockets.request(self.network, self.source or host, host, head, data))
        except OSError:
            return None
        return answer if answer.status < 500 else None

    async def insist(self, host: str, method: str, path: str, body: object = None) -> Answer:
        """Repeat a request until it gets an answer."""
        attempts = 1
        while (answer := await self.attempt(host, method, path, body, REQUEST_TIMEOUT_S)) is None:
            await asyncio.sleep(RETRY_S)
            attempts += 1
        return answer._replace(attempts=attempts)

    async def create_token(self, host: str, name: str, rules: Sequence[str]) -> str:
        """Create a token and return it. If the response with its secret is lost, revoke it and try again."""
        request = {"name": name, "allow": rules}
        while (answer := await self.insist(host, "POST", TOKENS, request)).status == 409:
            await self.insist(host, "DELETE", f"{TOKENS}/{name}")
        if answer.status != 201:
            raise Violation(f"the token {name} was refused: {answer}")
        return str(msgspec.json.decode(answer.body)["token"])


class Client:
    """The application of an entry. It performs operations in order, and records them in the entry.

    Args:
        operator: sends the requests of operators, and creates the client's tokens.

    Attributes:
        token_name: the name of the token that only this client uses; empty until it has one.
        unfinished: the number of operations that have no answer yet.
    """

    def __init__(self, entry: Entry, machine: Machine, operator: Sender, log: Callable[[str], None]) -> None:
        self.entry, self._machine, self._log = entry, machine, log
        self._operator = operator
        self._sender = Sender(machine.sockets, source=OUTSIDE if entry.remote else "")
        self.token_name = ""
        self.lease = ""
        self.healing = False
        self.unfinished = 0
        self._path = f"/api/v1/namespaces/default/services/{entry.service}/instances/{entry.id}"
        self._turn = asyncio.Lock()
        self._beats: asyncio.Task[None] | None = None

    async def perform(self, operation: Operation) -> None:
        """Perform an operation after the earlier ones."""
        self.unfinished += 1
        async with self._turn:
            await self._perform(operation)
        self.unfinished -= 1

    async def obtain_token(self) -> None:
        """Get a token for the entry's service, unless the client has a valid one or needs none."""
        entry = self.entry
        if not entry.secured or self.token_name:
            return
        name = f"{entry.id}-{entry.registrations}"
        token = await self._operator.create_token(entry.host, name, [f"register:default/{entry.service}"])
        self._sender = self._sender._replace(token=token)
        self.token_name = name

    async def register_once(self) -> Answer | None:
        """Start the application, and send its registration without repeating it. It needs no heartbeats."""
        entry = self.entry
        entry.begin(Action.REGISTER)
        self._machine.ports.add(entry.port)
        answer = await self._sender.attempt(entry.host, "PUT", *self._registration(), REQUEST_TIMEOUT_S)
        entry.complete(Action.REGISTER, self._machine.world.now)
        entry.unknown = answer is None
        return answer

    def stop_application(self) -> None:
        """Close the port and stop the heartbeats."""
        self._machine.ports.discard(self.entry.port)
        if self._beats is not None:
            self._beats.cancel()
        self._beats = None

    async def _perform(self, operation: Operation) -> None:
        action, entry = operation.action, self.entry
        is_start = action in (Action.REGISTER, Action.START)
        if action is Action.REGISTER:
            await self.obtain_token()
        entry.begin(action)
        if action in (Action.REGISTER, Action.STOP, Action.FAIL):
            self.stop_application()
        if is_start and entry.kind in LISTENING:
            self._machine.ports.add(entry.port)
        status, body, attempts = await self._request(operation)
        self._log(f"{operation}: {status}" + f" at attempt {attempts}" * (attempts > 1))
        if status >= 300 and (status != 404 or action is Action.REGISTER):
            raise Violation(f"a request was refused: {operation}: {status} {body!r}")
        if action is Action.DEREGISTER:
            self.stop_application()
        if is_start and entry.kind in BEATING and self._beats is None:
            self._beats = asyncio.create_task(self._beat())
        if self.healing:  # other hosts may still be applying the return of the entry
            entry.may_reappear()
        if status == 404 and action in OPERATOR - {Action.REVOKE}:  # it has expired or is gone, and nothing changed
            entry.pending = None
            entry.unknown |= attempts > 1
        else:
            entry.complete(action, self._machine.world.now)

    async def _request(self, operation: Operation) -> Answer:
        entry, action, host = self.entry, operation.action, operation.via
        match action:
            case Action.REGISTER:
                return await self._register()
            case Action.DEREGISTER if entry.kind in CONSUL:
                return await self._put(f"/v1/agent/service/deregister/{entry.id}")
            case Action.REMOVE if operation.consul:
                body = {"Node": entry.host, "ServiceID": entry.id}
                return await self._operator.insist(host, "PUT", "/v1/catalog/deregister", body)
            case Action.DEREGISTER:
                return await self._sender.insist(entry.host, "DELETE", self._path)
            case Action.REMOVE:
                return await self._operator.insist(host, "DELETE", self._path)
            case Action.REVOKE:
                name, self.token_name = self.token_name, ""
                return await self._operator.insist(host, "DELETE", f"{TOKENS}/{name}")
            case Action.START | Action.FAIL if entry.kind in REPORTING:
                verb = "pass" if action is Action.START else "fail"
                return await self._put(f"/v1/agent/check/{verb}/service:{entry.id}")
            case Action.PAUSE | Action.UNPAUSE:
                enable = str(action is Action.PAUSE).lower()
                return await self._put(f"/v1/agent/service/maintenance/{entry.id}?enable={enable}")
            case Action.DRAIN | Action.MAINTAIN | Action.RELEASE:
                return await self._operator.insist(host, "PUT", f"{self._path}/status", {"status": _STATUSES[action]})
        return Answer()

    async def _put(self, path: str, body: object = None) -> Answer:
        return await self._sender.insist(self.entry.host, "PUT", path, body)

    def _registration(self) -> tuple[str, dict[str, Any]]:
        """Return the path and the body that register the entry."""
        entry = self.entry
        if entry.kind in CONSUL:
            return "/v1/agent/service/register", _consul_service(entry)
        body = _native_instance(entry)
        if entry.remote:
            body["host"] = entry.host
            body["checks"][0]["target"] = self._machine.sockets.addresses[entry.host]
        return self._path, body

    async def _register(self) -> Answer:
        entry = self.entry
        path, body = self._registration()
        if entry.kind is Kind.SHARED:
            granted = await self._sender.insist(entry.host, "POST", "/api/v1/leases", {"ttl": TTL_S})
            body["lease"] = msgspec.json.decode(granted.body)["id"]
        answer = await self._put(path, body)
        if entry.kind not in CONSUL:
            self.lease = (msgspec.json.decode(answer.body).get("lease") or {}).get("id", "")
        return answer

    async def _beat(self) -> None:
        entry, world, last = self.entry, self._machine.world, 200
        paths = {Kind.HEARTBEAT: f"{self._path}/heartbeat", Kind.SHARED: f"/api/v1/leases/{self.lease}"}
        path = paths.get(entry.kind, f"/v1/agent/check/pass/service:{entry.id}")
        sent = world.now
        while last != 404 or entry.kind is not Kind.SHARED:
            await asyncio.sleep(sent + BEAT_S - world.now)
            sent = world.now
            answer = await self._sender.attempt(entry.host, "PUT", path, None, BEAT_TIMEOUT_S)
            if answer is not None and answer.status != last:
                last = answer.status
                self._log(f"heartbeats of {entry.id} get {last}")
        entry.lose(world.now)  # a brief fault may or may not outlast a shared lease
