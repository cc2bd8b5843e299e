"""Rotate the CA or the cluster secret: the leader takes the steps of :mod:`discovery.base.credentials.rotation_plan`.

A node obeys only the leader of its current term, one request at a time. Once it has reported to a new leader, no order
of an earlier leader can change its files.

A removed node can connect in any member's name until the old credential is dropped. So a new credential is sealed
between two keys that each side obtains by connecting to the other's address.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.base.access import join_token, trust
from discovery.base.command import DropToken
from discovery.base.credentials import client_tls, rotation_plan
from discovery.base.credentials.cert_reloader import CertReloader
from discovery.base.credentials.rotation_plan import (
    ACTIONS,
    NAMES,
    Credential,
    CredentialState,
    Progress,
    Step,
    StepRequest,
    Waiting,
)
from discovery.base.errors import (
    Conflict,
    InvalidInput,
    NotApplied,
    NotFound,
    OutcomeUnknown,
    RegistryError,
    Unavailable,
)
from discovery.cluster.catalog import agent_membership
from discovery.cluster.feed.frames import Sample
from discovery.cluster.raft.node import Raft
from discovery.cluster.registry import audit
from discovery.cluster.registry.clocks import cluster_time
from discovery.cluster.registry.service import Registry
from discovery.daemon.node.certificates import Certificates
from discovery.daemon.node.keyrings import LINKS_MAX, CaKeyring, Keyring, Material, compute

logger: Final = logging.getLogger(__name__)

# The RPC kinds are sent between nodes of different versions and must not change.
_REPORT_RPC: Final = "rotation.report"
_ORDER_RPC: Final = "rotation.order"
_FETCH_RPC: Final = "rotation.fetch"
RESPONSE_TIMEOUT_S: Final = 3.0
"""How long a step waits for reports, and then for orders. An order that takes longer goes on."""
FETCH_TIMEOUT_S: Final = 60.0
_AUDITED: Final = {"begin": "rotation started", "finish": "rotated"}
_REVOKED: Final = "revoked the join tokens, which pin the old CA; `discovery tokens join` prints new ones"


class _Order(msgspec.Struct, frozen=True):
    """A leader's request for a report or, with ``step``, for an action."""

    term: int
    credential: Credential
    step: Step | None = None


class _Fetch(msgspec.Struct, frozen=True):
    """A member's request for the new credential."""

    credential: Credential
    new: str
    incarnation: str


class Rotator:
    """One node's part in rotations. ``reloaders`` hold its certificates. Create it before Raft starts."""

    def __init__(
        self, raft: Raft, registry: Registry, certificates: Certificates, reloaders: Sequence[CertReloader]
    ) -> None:
        self._raft, self._registry, self._certificates, self._reloaders = raft, registry, certificates, reloaders
        self._keyrings = certificates.keyrings
        certificates.use_clock(lambda: cluster_time(registry))
        raft.transport.set_secrets(*certificates.secrets)
        registry.samples.append(self.samples)
        self._private_key = os.urandom(32)
        self._inactive: set[Credential] = set()  # whose files changed since the last activation
        self._files = asyncio.Lock()
        self._stepping = asyncio.Lock()
        self._serve(rotation_plan.STEP_RPC, StepRequest, self._step)
        self._serve(_REPORT_RPC, _Order, self._report)
        self._serve(_ORDER_RPC, _Order, self._obey)
        self._serve(_FETCH_RPC, _Fetch, self._hand_over)

    def samples(self) -> Iterator[Sample]:
        """Yield the phase of each credential."""
        for credential, keyring in self._keyrings.items():
            phase = 0 if keyring.journal is None else ACTIONS.index(keyring.journal.rotation.phase) + 1
            yield Sample("rotation_phase", (("credential", credential),), phase)

    async def reload_secret(self) -> None:
        """Use the secret in the file for new connections, as on SIGHUP."""
        try:
            async with self._files:
                await self._activate("secret")
        except Unavailable as error:
            logger.error("cannot reload the cluster secret, keeping the previous one: %s", error.detail)

    async def _activate(self, credential: Credential) -> None:
        await self._certificates.activate(credential, self._raft.transport, self._reloaders)

    def _serve[T](self, kind: str, type: type[T], handler: Callable[[str, T], Awaitable[object]]) -> None:
        async def handle(peer: str, payload: bytes) -> bytes:
            return msgspec.msgpack.encode(await handler(peer, _decode(payload, type)))

        self._raft.on_request(kind, handle)

    async def _ask[T](self, node: str, kind: str, request: object, type: type[T], timeout_s: float) -> T:
        # a request to this node has no timeout of its own, and must not be canceled halfway
        response = self._raft.request(node, kind, msgspec.msgpack.encode(request), timeout_s)
        response.add_done_callback(lambda done: done.cancelled() or done.exception())
        if not (await asyncio.wait([response], timeout=timeout_s))[0]:
            raise OutcomeUnknown(f"{node} did not respond within {timeout_s:g} s")
        return _decode(response.result(), type)

    # At the leader

    async def _step(self, peer: str, request: StepRequest) -> Progress:
        if self._stepping.locked():
            raise NotApplied("the previous step of a rotation is still running")
        async with self._stepping:
            term, credential = await self._raft.confirm(), request.credential
            members = [member.id for member in self._raft.status().members]
            results = await self._ask_all(members, _REPORT_RPC, _Order(term, credential), CredentialState)
            reports = {node: result for node, result in results.items() if isinstance(result, CredentialState)}
            if waiting := self._blockers(results):
                return Progress(request.replace, "begin", waiting)
            if request.distrust:
                return await self._distrust(request, term, reports)
            if not request.replace:
                return Progress(rotation_plan.being_replaced(self._raft.node, reports), "begin")
            agents = self._agents() if credential == "ca" else {}
            following = {name: ca for name, ca in agents.items() if ca not in (None, "", trust.UNWRITABLE)}
            step = rotation_plan.decide(request.replace, self._raft.node, reports, following)
            if (credential, step.action) == ("ca", "begin") and not request.force:
                self._refuse_to_strand(agents)
            if (credential, step.action) == ("ca", "drop") and await self._revoke_join_tokens(request.actor):
                return Progress(request.replace, "drop", notes=(_REVOKED,))  # dropping may cut off the response
            if step.action == "begin" or (step.action == "finish" and len(step.nodes) == len(members)):
                await audit.note(self._registry, request.actor, "cluster", _AUDITED[step.action], credential)
            results = await self._ask_all(list(step.nodes), _ORDER_RPC, _Order(term, credential, step), str)
        failed = {node: error for node, error in results.items() if isinstance(error, RegistryError)}
        notes = [result for result in results.values() if isinstance(result, str) and result]
        assert step.action != "distrust"
        if step.action == "done" and any(report.bundle for report in reports.values()):
            # A pod of the Helm chart has no separate CA file for clients.
            pods = {member.id for member in self._raft.status().members if join_token.is_pod_address(member.http)}
            notes += _left_behind({name: ca for name, ca in agents.items() if name not in pods})
        return Progress(request.replace, step.action, step.waiting or self._blockers(failed), tuple(notes))

    async def _distrust(self, request: StepRequest, term: int, reports: Mapping[str, CredentialState]) -> Progress:
        step = rotation_plan.decide_distrust(reports, force=request.force)
        results = await self._ask_all(list(step.nodes), _ORDER_RPC, _Order(term, "ca", step), str)
        if waiting := step.waiting or self._blockers(results):
            return Progress("", "drop", waiting)
        await audit.note(self._registry, request.actor, "cluster", "distrusted", "ca", "the former CAs, for services")
        return Progress("", "done")

    async def _ask_all(self, nodes: list[str], kind: str, order: _Order, type: type[Any]) -> dict[str, object]:
        """Return each node's response or error."""

        async def ask(node: str) -> object:
            try:
                return await self._ask(node, kind, order, type, RESPONSE_TIMEOUT_S)
            except RegistryError as error:
                return error

        return dict(zip(nodes, await asyncio.gather(*map(ask, nodes)), strict=True))

    def _blockers(self, results: Mapping[str, object]) -> tuple[Waiting, ...]:
        """Return the nodes that hold up the step. Raises Conflict if one cannot take part at all."""
        alive = {member.id for member in self._raft.status().members if member.alive}
        waiting = []
        for node, result in results.items():
            if isinstance(result, CredentialState) and result.obstacle:
                raise Conflict(f"{node} {result.obstacle}")
            if isinstance(result, RegistryError) and node not in alive:
                remedy = f"start it or, if it is lost, run `discovery members remove {node}`"
                waiting.append(Waiting(node, "is not connected to the leader", remedy))
            elif isinstance(result, OutcomeUnknown):
                waiting.append(Waiting(node, "is busy", "if this does not end, see its log"))
            elif isinstance(result, RegistryError):
                waiting.append(Waiting(node, f"reports: {result.detail}", "correct that; the step is repeated"))
        return tuple(waiting)

    def _agents(self) -> dict[str, Any]:
        """Return what each agent reports about its host's CA file; ``None`` for one that has failed."""
        store = self._registry.store
        agents = [
            agent
            for agent in agent_membership.all_agents(store)
            if agent.role == "edge" or self._raft.is_member(agent.name)
        ]
        return {agent.name: agent.ca if agent_membership.is_alive(store, agent.name) else None for agent in agents}

    def _refuse_to_strand(self, agents: Mapping[str, str | None]) -> None:
        """Raise Conflict if a new CA would push out the oldest link, which a running edge may depend on."""
        stuck = (name for name, ca in agents.items() if ca in ("", trust.UNWRITABLE))
        edges = sorted(name for name in stuck if not self._raft.is_member(name))
        if edges and self._certificates.links() >= LINKS_MAX:
            raise Conflict(
                f"another rotation may lock out these edges, which cannot store a new CA: {', '.join(edges)}. "
                f"A CA file lasts for {LINKS_MAX} rotations. Install the current release there and run "
                "`discovery upgrade` as root. If you replace their CA files yourself, or accept their loss, "
                "run `discovery certs rotate --force`"
            )

    async def _revoke_join_tokens(self, actor: str) -> bool:
        """Revoke any join tokens, because a copy on a removed host would obtain the new key."""
        names = [token.name for token in self._registry.store.tokens() if join_token.is_join_token(token.rules)]
        for name in names:
            with contextlib.suppress(NotFound):
                await self._registry.write(DropToken(name), actor=actor)
        return bool(names)

    # At every node

    @contextlib.asynccontextmanager
    async def _led_by(self, peer: str, order: _Order) -> AsyncIterator[Keyring]:
        """Yield a keyring whose files are complete and in use, if the order is from the current leader."""
        async with self._files:
            status, keyring = self._raft.status(), self._keyrings[order.credential]
            if (status.leader, status.term) != (peer, order.term):
                raise NotApplied("the leader has changed")
            if keyring.journal is not None and keyring.journal.pending:
                self._inactive.add(order.credential)
                await asyncio.to_thread(keyring.write_pending)
            await self._catch_up(order.credential)
            yield keyring

    async def _catch_up(self, credential: Credential) -> None:
        if credential in self._inactive:
            await self._activate(credential)
            journal = self._keyrings[credential].journal
            if journal is not None and journal.rotation.phase == "drop":
                await self._raft.reauthenticate()
            self._inactive.remove(credential)

    async def _report(self, peer: str, order: _Order) -> CredentialState:
        async with self._led_by(peer, order) as keyring:
            if obstacle := await asyncio.to_thread(keyring.obstacle):
                return CredentialState(self._raft.incarnation, "", obstacle=obstacle)
            if not self._raft.transport.public_key:
                (self._raft.transport.public_key,) = await self._call("public_key")
            state = None if keyring.journal is None else keyring.journal.rotation
            bundle = self._certificates.bundle_digest() if order.credential == "ca" else ""
            current, is_renewing = await asyncio.to_thread(keyring.current), self._certificates.are_services_renewing()
            return CredentialState(self._raft.incarnation, current, state, bundle, is_renewing=is_renewing)

    async def _obey(self, peer: str, order: _Order) -> str:
        """Carry out a step, and return a note for the operator or an empty string."""
        async with self._led_by(peer, order) as keyring:
            assert order.step is not None
            try:
                return await self._carry_out(keyring, order.step)
            except Unavailable as error:
                logger.warning("cannot continue the rotation of the %s: %s", NAMES[order.credential], error.detail)
                raise

    async def _carry_out(self, keyring: Keyring, step: Step) -> str:
        if step.action == "distrust":
            assert isinstance(keyring, CaKeyring)
            await asyncio.to_thread(keyring.distrust)
            return ""
        state, own = step.rotation, None if keyring.journal is None else keyring.journal.rotation
        assert state is not None
        assert step.action != "done"
        material: Material = ()
        if step.action == "begin":
            material = await asyncio.to_thread(keyring.create)
            state = replace(state, new=rotation_plan.identify(material[0]))
        elif step.action == "accept":
            material = await self._fetch(keyring.credential, state.new, step.source)
        elif own is None or own.new != state.new or ACTIONS.index(own.phase) + 1 != ACTIONS.index(step.action):
            raise NotApplied("the order does not follow this node's phase")
        else:
            state = replace(state, holders=state.holders | own.holders)
        if step.action == "finish":
            logger.info("finished the rotation of the %s", NAMES[keyring.credential])
            return await asyncio.to_thread(keyring.finish)
        phase = "accept" if step.action == "begin" else step.action
        self._inactive.add(keyring.credential)
        await asyncio.to_thread(keyring.enter, state, phase, material)
        await self._catch_up(keyring.credential)
        logger.info("completed the phase %s in the rotation of the %s", phase, NAMES[keyring.credential])
        return ""

    async def _fetch(self, credential: Credential, new: str, source: str) -> Material:
        sender, request = await self._public_key(source), _Fetch(credential, new, self._raft.incarnation)
        sealed = await self._ask(source, _FETCH_RPC, request, bytes, FETCH_TIMEOUT_S)
        (content,) = await self._call("unseal", sender, f"{source} {self._raft.node} {credential}".encode(), sealed)
        material = _decode(content, tuple[bytes, ...])
        if not material or rotation_plan.identify(material[0]) != new:
            raise Unavailable(f"{source} sent another {NAMES[credential]} than the leader named")
        return material

    async def _hand_over(self, peer: str, request: _Fetch) -> bytes:
        recipient, keyring = await self._public_key(peer), self._keyrings[request.credential]
        async with self._files:
            journal = keyring.journal
            if journal is None or journal.rotation.new != request.new:
                raise Unavailable(f"{self._raft.node} does not have the new {NAMES[request.credential]}")
            await asyncio.to_thread(keyring.add_holder, request.incarnation)
        context = f"{self._raft.node} {peer} {request.credential}".encode()
        return (await self._call("seal", recipient, context, msgspec.msgpack.encode(journal.material)))[0]

    async def _public_key(self, node: str) -> bytes:
        """Return the key of whoever listens at a member's stored address. A peer's own word counts for nothing."""
        address = next((member.raft for member in self._raft.status().members if member.id == node), "")
        if not address:
            raise Unavailable(f"{node} is not a member")
        try:
            return await self._raft.transport.fetch_public_key(node, address)
        except (OSError, EOFError) as error:
            raise Unavailable(
                f"{self._raft.node} cannot reach {node} at {address} ({client_tls.describe_error(error)}); open that "
                "port, or store the right address with `discovery members update`"
            ) from error

    async def _call(self, function: str, *arguments: bytes) -> list[bytes]:
        return await asyncio.to_thread(compute, function, self._private_key, *arguments)


def _decode[T](payload: bytes, type: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(payload, type=type)
    except msgspec.MsgspecError as error:
        raise InvalidInput(f"cannot decode a peer's message about a rotation: {error}") from error


def _left_behind(agents: Mapping[str, str | None]) -> Iterator[str]:
    """Name the hosts that go on trusting the old CA. The link certificate keeps them working."""
    for state, remedy in (
        (None, "start them, and they follow"),
        ("", "replace their own CA file with a node's tls.ca"),
        (trust.UNWRITABLE, "run `discovery upgrade` as root there, so that the daemon can write the CA file"),
    ):
        if names := [name for name, ca in agents.items() if ca == state]:
            yield f"these hosts may still trust the old CA: {', '.join(names)}; {remedy}"
