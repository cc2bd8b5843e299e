"""Notice when a host loses an address that its agent has advertised.

An address that the host never had is not lost: it may be that of a NAT gateway, or of the host of a container. A file
in the data directory therefore lists those that it has had.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.reserved_keys.agents import AgentInfo, is_loopback
from discovery.base.system import atomic_file, host, resources
from discovery.base.system.tasks import wait_for_event
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

FILE: Final = "addresses"
ADDRESSES_MAX: Final = 8
INTERVAL_S: Final = 3.0


def read(data_dir: Path) -> list[str]:
    """Return the advertised addresses that a host has had, oldest first."""
    try:
        return (data_dir / FILE).read_text("ascii").split()
    except OSError, ValueError:
        return []


def diagnose(agent: AgentInfo, lost: Sequence[str], store: Store) -> Condition | None:
    """Return a condition if the agent, or an instance that cannot follow it, still has a lost address."""
    if agent.address in lost:
        remedy = "give it that address again, or run `discovery set-address IP` on it with the new one"
        return Condition("address", f"no longer has the address {agent.address}, which its services inherit", remedy)
    for record in store.all_instances() if lost else ():
        spec = record.spec
        if spec.agent != agent.name or spec.inherits_address or spec.follows_host or spec.is_mirrored:
            continue
        if address := next((address for address in spec.addresses if address in lost), ""):
            what = f"no longer has the address {address}, which {spec.namespace}/{spec.service}/{spec.id} still has"
            remedy = f"`discovery set-address {agent.address}` on it lists such instances; register them again"
            return Condition("address", what, remedy)
    return None


class AddressWatch:
    """The addresses of an agent's host. Run :meth:`run` as a task.

    Args:
        is_copy: returns whether the agent's name is another host's, whose addresses this one has then not lost.
    """

    def __init__(
        self, data_dir: Path, describe: Callable[[], AgentInfo], store: Callable[[], Store], is_copy: Callable[[], bool]
    ) -> None:
        self._path = data_dir / FILE
        self._describe = describe
        self._store = store
        self._is_copy = is_copy
        self._had = self._saved = read(data_dir)
        self._noted = asyncio.Event()
        self._condition: Condition | None = None

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if a lost address is still in use."""
        return filter(None, [] if self._is_copy() else [self._condition])

    def note(self, address: str) -> None:
        """Remember an advertised address if the host has it and can lose it."""
        if address not in self._had and not is_loopback(address) and host.has_address(address):
            self._had = [*self._had, address][-ADDRESSES_MAX:]
            self._noted.set()

    async def run(self) -> None:
        """Compare the addresses with the host's interfaces until canceled."""
        while True:
            agent = self._describe()
            self.note(agent.address)
            self._noted.clear()
            with contextlib.suppress(resources.Shortage):  # the last result stands
                self._compare(agent)
            if (had := self._had) != self._saved:
                with contextlib.suppress(OSError):
                    content, temporary = "\n".join(had).encode(), self._path.with_suffix(".new")
                    await asyncio.to_thread(atomic_file.write, self._path, content, temporary=temporary)
                    self._saved = had  # an address may have been noted during the write
            await wait_for_event(self._noted, INTERVAL_S)

    def _compare(self, agent: AgentInfo) -> None:
        lost = [each for each in self._had if not host.has_address(each)]
        if lost:
            resources.require_spare_file()  # without one, every address seems lost
        condition = diagnose(agent, lost, self._store())
        if condition is not None and condition != self._condition:
            logger.warning("a lost address is still in use: this host %s; %s", condition.what, condition.remedy)
        self._condition = condition
