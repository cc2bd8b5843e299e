"""Send the definitions, corrections and check results of an edge's host to a node."""

import secrets
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import quote

import msgspec
from aiohttp import hdrs

from discovery.api.agents import check_results
from discovery.api.agents.corrections import Receipt
from discovery.api.agents.vouchers import Issued
from discovery.api.caller import AGENT, AGENT_TOKEN, HOPS
from discovery.api.edge.upstream import HISTORY, Reply, Request, Upstream
from discovery.api.request.context import AGENT_LOCK, CLIENT, REVISION
from discovery.base.config.schema import Config
from discovery.base.errors import NotApplied
from discovery.base.reserved_keys.agents import FILE_CLIENT, AgentInfo
from discovery.base.system import shared_range
from discovery.cluster.catalog.active_checks import StoredChecks
from discovery.cluster.catalog.checks.allowlist import Allowlist
from discovery.cluster.catalog.fields import ConsulError
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.store import Store
from discovery.daemon.edge.replica import Replica
from discovery.host.agent.entries import Correction, Name, Outcome
from discovery.host.agent.files.model import Definition
from discovery.host.agent.loop import AgentLoop
from discovery.host.checks.runner import Backend, Runner

_REASON_BYTES_MAX: Final = 500


class EdgeTransport:
    """The :class:`discovery.host.agent.transport.Transport` of an edge.

    Args:
        registration: returns the edge's agent loop, which is created later, from the reconciler of this transport.
        describe: returns the edge as an agent.
        token: returns the edge's own token, which registers the definitions that have none.
        is_following: returns whether the edge receives changes from a node.
    """

    def __init__(
        self,
        replica: Replica,
        upstream: Upstream,
        registration: Callable[[], AgentLoop],
        describe: Callable[[], AgentInfo],
        token: Callable[[], str],
        is_following: Callable[[], bool],
    ) -> None:
        self._replica = replica
        self._upstream = upstream
        self._registration = registration
        self._describe = describe
        self._token = token
        self._is_following = is_following
        self._hop = secrets.token_hex(4)

    @property
    def store(self) -> Store:
        """The edge's copy of the state."""
        return self._replica.store

    def describe(self) -> AgentInfo:
        """Return this agent, also during an outage."""
        return self._describe()

    def agent(self) -> AgentInfo:
        """Return this agent. Raises NotApplied unless it is registered."""
        registration = self._registration()
        if not registration.registered:
            raise NotApplied(f"this edge is not an agent: {registration.refusal or 'it has not registered yet'}")
        return self._describe()

    async def catch_up(self) -> None:
        """Wait until the copy is current. Raises NotApplied or Unavailable."""
        if not self._is_following() or self._replica.stale:
            raise NotApplied("this edge is not in sync with a node")
        await self._replica.barrier()

    async def register(self, definition: Definition) -> None:
        """Register a service or a check."""
        path = f"/v1/agent/{definition.name.kind}/register"
        await self._confirm(await self._send("PUT", path, msgspec.json.encode(definition.body), definition.token))

    async def deregister(self, name: Name, token: str) -> None:
        """Remove an entry if it exists and is still from this edge's files."""
        reply = await self._send("PUT", f"/v1/agent/{name.kind}/deregister/{quote(name.id, safe='')}", b"", token)
        if reply.status != 404:
            await self._confirm(reply)

    async def correct(self, correction: Correction, token: str) -> Outcome:
        """Apply a correction."""
        return (await self._post("corrections", msgspec.json.encode(correction), token, Receipt)).outcome

    async def voucher(self, token: str) -> str:
        """Return a voucher for the token of a client."""
        return (await self._post("vouchers", b"", token, Issued)).voucher

    async def _post[T](self, route: str, body: bytes, token: str, result: type[T]) -> T:
        reply = await self._send("POST", f"/api/v1/agents/{self._describe().name}/{route}", body, token)
        if reply.status >= 300:
            error = reply.error()
            raise NotApplied(error.detail) if reply.status in (408, 429) else error
        await self._confirm(reply)
        try:
            return msgspec.json.decode(reply.body, type=result)
        except msgspec.MsgspecError as error:
            raise NotApplied(f"cannot decode the node's response: {error}") from None

    async def _send(self, method: str, target: str, body: bytes, token: str) -> Reply:
        own = self._token()
        headers: dict[str, str] = {CLIENT: f"{FILE_CLIENT} host", AGENT: self._describe().name, HOPS: self._hop}
        headers[AGENT_LOCK] = self._describe().lock
        if own:
            headers[AGENT_TOKEN] = own
        if token or own:
            headers[hdrs.AUTHORIZATION] = f"Bearer {token or own}"
        return await self._upstream.send(
            Request(method, target, headers, body, repeatable=True, history=lambda: self.store.history)
        )

    async def _confirm(self, reply: Reply) -> None:
        """Raise the error in a response, or wait until the copy shows its result."""
        reason = reply.body[:_REASON_BYTES_MAX].decode(errors="replace").strip()
        if reply.status >= 500:
            raise NotApplied(reason)
        if reply.status >= 300:
            raise ConsulError(reply.status, reason)
        if (revision := reply.headers.get(REVISION, "")).isdecimal():
            await self._replica.caught_up(reply.headers[HISTORY], int(revision))


def check_runner(
    replica: ServedRegistry,
    config: Config,
    address: Callable[[], str],
    post: Callable[[str, bytes], Awaitable[object]],
    fatal: Callable[[str, BaseException], object],
    is_suspended: Callable[[], bool] = lambda: False,
) -> Runner:
    """Return a runner that sends its results to a node.

    Args:
        address: returns the agent's advertised address.
        post: sends a JSON body to a path of a node, with the edge's own token. Raises RegistryError.
        is_suspended: returns whether the checks under this edge's name may be those of another host.
    """
    path = f"/api/v1/agents/{replica.node_id}/checks"
    backend = Backend(
        address,
        StoredChecks(),
        lambda report: post(path, msgspec.json.encode(report)),
        results_max=check_results.RESULTS_MAX,
        renewals_max=check_results.RENEWALS_MAX,
        runs_scripts=config.checks.scripts,
        is_suspended=is_suspended,
    )
    return Runner(replica, backend, Allowlist(config.checks.allow, is_in_shared_range=shared_range.has_host), fatal)
