"""Processes that register one instance ID through each API, as the usual clients of that API do.

None names a lease. Each registers again after a heartbeat that gets 404, and otherwise carries on.
"""

import itertools
from collections.abc import Iterator
from typing import Any, ClassVar, Final

from discovery.base.command import Evict, Stage, Switch, Written
from discovery.base.model import Lease
from discovery.cluster.catalog import check_plan
from discovery.cluster.catalog.writer import CatalogWriter
from discovery.cluster.store import Store
from harness.api.mounted import if_mounted
from harness.api.registry import MemoryRegistry
from harness.api.server import Client, Response

ID: Final = "web-8080"
PATH: Final = f"/api/v1/namespaces/default/services/web/instances/{ID}"
TTL_S: Final = 3
_clock: Final[Iterator[int]] = itertools.count(2**42, 1000)


class NativeProcess:
    """A script that uses the native API. It takes calls at ``address``, and sends its requests with ``client``."""

    def __init__(self, client: Client, address: str, port: int = 8080) -> None:
        self.client, self.address, self.port = client, address, port

    async def start(self) -> None:
        assert (await self.register()).status < 300

    async def register(self) -> Response:
        body = {"address": self.address, "port": self.port, "ttl": TTL_S, "status": "ready"}
        return await self.client.request("PUT", PATH, body)

    async def renew(self) -> Response:
        return await self.client.request("PUT", f"{PATH}/heartbeat")

    async def withdraw(self) -> Response:
        """Take the instance out of service, as the first step of a shutdown."""
        return await self.client.request("PUT", f"{PATH}/status", {"status": "not_ready"})

    async def deregister(self) -> Response:
        return await self.client.request("DELETE", PATH)

    async def beat(self) -> int:
        """Send a heartbeat, act on its status, and return that."""
        status = (await self.renew()).status
        if status == 404:
            await self.start()
        return status


class ConsulProcess(NativeProcess):
    """A Consul client with a TTL check."""

    async def start(self) -> None:
        await super().start()
        assert (await self.renew()).status == 200

    async def register(self) -> Response:
        body = {"ID": ID, "Name": "web", "Address": self.address, "Port": self.port, "Check": {"TTL": f"{TTL_S}s"}}
        return await self.client.request("PUT", "/v1/agent/service/register", body)

    async def renew(self) -> Response:
        return await self.client.request("PUT", f"/v1/agent/check/pass/service:{ID}")

    async def withdraw(self) -> Response:
        return await self.client.request("PUT", f"/v1/agent/check/fail/service:{ID}")

    async def deregister(self) -> Response:
        return await self.client.request("PUT", f"/v1/agent/service/deregister/{ID}")


class EurekaProcess(NativeProcess):
    """A Eureka client. Each of its registrations has a new timestamp, from a clock that is off by ``skew_ms``."""

    skew_ms = 0
    stamp = 0
    status = "UP"
    metadata: ClassVar[dict[str, str]] = {}

    async def register(self) -> Response:
        self.stamp = next(_clock) + self.skew_ms
        fields: dict[str, Any] = {"app": "WEB", "instanceId": ID, "hostName": self.address, "ipAddr": self.address}
        fields |= {"port": self.port, "status": self.status, "lastDirtyTimestamp": self.stamp}
        fields |= {"dataCenterInfo": {"name": "MyOwn"}, "metadata": self.metadata}
        fields |= {"leaseInfo": {"durationInSecs": TTL_S, "renewalIntervalInSecs": 1}}
        return await self.client.request("POST", "/eureka/apps/WEB", {"instance": fields})

    async def renew(self) -> Response:
        return await self.client.request(
            "PUT", f"/eureka/apps/WEB/{ID}?status={self.status}&lastDirtyTimestamp={self.stamp}"
        )

    async def withdraw(self) -> Response:
        self.status = "DOWN"
        return await self.register()

    async def deregister(self) -> Response:
        return await self.client.request("DELETE", f"/eureka/apps/WEB/{ID}")


KINDS: Final = [NativeProcess, *if_mounted("consul", ConsulProcess), *if_mounted("eureka", EurekaProcess)]


class ExpiringRegistry(MemoryRegistry):
    """A registry whose leases expire as the test advances its clock."""

    def __init__(self, now_ms: int) -> None:
        super().__init__()
        self.now_ms = now_ms
        self._renewed: dict[tuple[int, int], int] = {}  # by lease and version
        self.enable_agents()

    def _renew(self, id: int) -> Lease | None:
        lease = self.store.lease(id)
        if lease is not None:
            self._renewed[id, lease.version] = self.now_ms
        return lease

    async def tick(self, duration_ms: int = 1000) -> None:
        """Let time pass, and expire the leases of ``web`` and its checks."""
        leases = [lease for lease in self.store.leases() if lease.ttl_ms == TTL_S * 1000]
        for lease in leases:
            self._renewed.setdefault((lease.id, lease.version), self.now_ms)
        self.now_ms += duration_ms
        for lease in leases:
            if self.now_ms - self._renewed[lease.id, lease.version] >= lease.ttl_ms:
                self.apply(Evict(1, ((lease.id, lease.version, None),)))
        for key, _ in self.store.keys("consul/check/web/"):
            await CatalogWriter(self, "").run(lambda catalog, key=key: check_plan.expire(catalog, key))  # type: ignore[arg-type, misc]

    def elect(self) -> None:
        """Continue as a new leader does: from a snapshot, and with the full TTLs."""
        self.store._tables = Store.load(self.store.snapshot().chunks())._tables
        self._renewed.clear()

    def lose_everything(self) -> None:
        """Continue as a new cluster, into which a backup can be restored."""
        switch = Switch(1, 1, f"empty-{self.index}", 0, 0, force=True, source=self.store.history)
        self.apply(Stage(1, 0, b"", force=True))
        assert isinstance(self.apply(switch), Written)
        self.store.rivals.by_instance.clear()

    def answers(self) -> list[str]:
        """Return the address and port of each instance of ``web`` that DNS would give."""
        specs = (record.spec for record in self.store.instances("default", "web").values())
        return [f"{spec.addresses[0]}:{spec.ports[0].port}" for spec in specs if spec.status == "ready"]
