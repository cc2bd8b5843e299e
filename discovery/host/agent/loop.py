"""Keep a node or an edge registered as an agent. A node uses its own registry for this, and an edge uses HTTP.

Unless it is ephemeral, an agent does not deregister when it stops, so that a restart leaves its services in DNS. Its
lease outlasts a quick restart, and registering the same description again writes nothing.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, Protocol

from discovery.base.conditions import Condition
from discovery.base.errors import (
    ClientError,
    Forbidden,
    HostRemoved,
    NotFound,
    Overloaded,
    RegistryError,
    Unauthorized,
)
from discovery.base.reserved_keys.agents import (
    COPIED_ID,
    DUPLICATE_REMEDY,
    HEARTBEAT_S,
    PERMISSION_TARGET,
    TAKEN_NAME,
    AgentInfo,
)
from discovery.base.retry.backoff import retry_delay_s
from discovery.base.system.tasks import wait_for_event
from discovery.host.agent.reconciler import Reconciler

logger: Final = logging.getLogger(__name__)

RETRY_S: Final = 0.25
RETRY_S_MAX: Final = 1.0
REFUSED_RETRY_S: Final = 10.0
"""The pause after a refusal that only an operator can resolve."""
LAST_RENEWAL_TIMEOUT_S: Final = 1.0
READY_WAIT_S: Final = 2.0


class Transport(Protocol):
    """The connection to the cluster. Both methods raise RegistryError, and must give up within a few seconds."""

    async def register(self, agent: AgentInfo) -> str:
        """Register the agent and renew its lease. Return ``Registration.registration``."""

    async def renew(self, name: str, registration: str) -> None:
        """Renew the lease. Raises NotFound if the agent must register again."""


class _Accepted(NamedTuple):
    """A description that the cluster has accepted, and the registration that its renewals must name."""

    agent: AgentInfo
    registration: str


class AgentLoop:
    """The registration of one agent. Run :meth:`run` as a task.

    Args:
        describe: returns the description, or ``None`` while it is too early to register. A change is registered.

    Attributes:
        reconciler: that of the host's services, which can hold back a registration or a renewal; ``None`` without one.
        refusal: why the cluster refuses this agent, with the remedy; empty if it does not.
        is_contested: this agent is not registered, and may be a clone of a running host. It must then run no checks.
        on_removal: called with true when the cluster reports the removal of this host, and with false when it accepts
            a registration.
    """

    def __init__(
        self, describe: Callable[[], AgentInfo | None], transport: Transport, reconciler: Reconciler | None = None
    ) -> None:
        self._describe = describe
        self._transport = transport
        self._accepted: _Accepted | None = None
        self._contested_fields: set[str] = set()  # those of the latest refusal
        self._decided = asyncio.Event()
        self._wake = asyncio.Event()
        self.reconciler = reconciler
        self.on_removal: Callable[[bool], None] = lambda is_removed: None
        self.refusal = ""
        self.is_contested = False

    @property
    def registered(self) -> bool:
        """Whether the cluster accepted this agent and has not reported its loss. An outage does not change this."""
        return self._accepted is not None

    @property
    def is_duplicate(self) -> bool:
        """Whether the cluster refuses this agent because another one has its name."""
        return TAKEN_NAME.field in self._contested_fields

    @property
    def _is_copy(self) -> bool:
        return COPIED_ID.field in self._contested_fields

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if this agent is a duplicate."""
        if self.is_duplicate:
            cause, _, _ = self.refusal.partition(": ")
            what = f"is refused on this host, because {cause}"
            yield Condition("duplicate_id", what, DUPLICATE_REMEDY)

    def wake(self) -> None:
        """Register or renew at once, for example after a restore."""
        self._wake.set()

    async def wait_decided(self) -> None:
        """Wait briefly until the first registration is accepted or refused. Call this before reporting readiness."""
        if not self._decided.is_set():
            self.wake()
            await wait_for_event(self._decided, READY_WAIT_S)

    async def run(self) -> None:
        """Register and renew until canceled."""
        failures = 0
        while True:
            self._wake.clear()
            try:
                pause_s = await self._step()
                failures = 0
            except ClientError as error:
                pause_s = self._on_refusal(error)
            except RegistryError as error:
                if isinstance(error, Overloaded) and error.errors:  # the error is for a quota, not for load
                    self._on_refusal(error)
                logger.debug("cannot renew this agent's lease, will retry: %s", error.detail)
                self.is_contested = self._is_copy  # a rebooted host needs its checks during a cut
                failures += 1
                pause_s = retry_delay_s(failures, RETRY_S_MAX, min_s=RETRY_S)
            await wait_for_event(self._wake, pause_s)

    async def renew_last(self) -> None:
        """Renew once more at shutdown, so that a restart has the whole TTL.

        Skip this if the host has a new address that the cluster has not accepted yet. A heartbeat for the old address
        would suggest that the original host still runs, and the cluster would refuse the new address as a clone's.
        """
        accepted = self._accepted
        if accepted is None:
            return
        agent = self._describe() or accepted.agent
        if agent.address == accepted.agent.address:
            with contextlib.suppress(RegistryError, TimeoutError):
                async with asyncio.timeout(LAST_RENEWAL_TIMEOUT_S):
                    await self._transport.renew(accepted.agent.name, accepted.registration)

    async def _step(self) -> float:
        """Renew or register, and return the seconds until the next step."""
        agent = self._describe()
        if agent is None:
            return RETRY_S
        if self._accepted is not None and agent == self._accepted.agent:
            if self.reconciler is not None and not self.reconciler.host.may_stay_alive():
                return RETRY_S
            try:
                await self._transport.renew(agent.name, self._accepted.registration)
                return HEARTBEAT_S
            except NotFound:
                logger.info("the registration of agent %s was lost; registering again", agent.name)
                self._accepted = None

        if self.reconciler is not None and not self.is_duplicate:
            await self.reconciler.corrector.send_removals()
        before = self._accepted
        self._accepted = _Accepted(agent, await self._transport.register(agent))
        self.refusal = ""
        self._contested_fields = set()
        self.is_contested = False
        self.on_removal(False)
        self._decided.set()
        if before is None or before.agent.address != agent.address:  # not for an update, such as a container network
            logger.info("registered as agent %s with the address %s", agent.name, agent.address)
        return HEARTBEAT_S

    def _on_refusal(self, error: RegistryError) -> float:
        """Log a refusal once, and return the seconds until the next attempt."""
        if error.status in (408, 429):  # the request was not refused, only not served
            if TAKEN_NAME.field in _contested_fields(error) and not self.registered:
                self.is_contested = True
            return RETRY_S_MAX

        refusal = error.detail
        pause_s = REFUSED_RETRY_S
        if isinstance(error, HostRemoved):
            self.on_removal(True)
        elif isinstance(error, Unauthorized) and any(each.field == TAKEN_NAME.field for each in error.errors):
            pass  # another host has joined with its name, and the error has the remedy
        elif isinstance(error, Unauthorized | Forbidden):
            rule = f"register:{PERMISSION_TARGET.namespace}/{PERMISSION_TARGET.service}"
            remedy = f"give it a token with the rule {rule} (--token-file)"
            refusal = f"{error.detail}; {remedy}"
        else:
            pause_s = HEARTBEAT_S

        if refusal != self.refusal:
            logger.warning("cannot register as an agent: %s", refusal)
        self._accepted = None
        self.refusal = refusal
        self._contested_fields = _contested_fields(error)
        self.is_contested = self._is_copy
        self._decided.set()
        return pause_s


def _contested_fields(refusal: RegistryError) -> set[str]:
    """Return the fields that a refused agent shares with another one."""
    return {error.field for error in refusal.errors} if refusal.status in (409, 429) else set()
