"""Applications that start, move and stop while their host cannot write, and what every interface must then show."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from harness.api.interfaces import offered
from harness.api.mounted import if_mounted
from harness.sim.agent_clients import Sender
from harness.sim.hosts import Machine
from harness.sim.invariants import Violation

SERVICE: Final = "changing"
APIS: Final = ("native", "consul", *if_mounted("eureka", "eureka"))
_SUBNET: Final = "127.1.0."  # every host may declare a loopback address
_TTL_S: Final = 600  # so that the applications need no heartbeats
_TIMEOUT_S: Final = 30.0


async def interfaces(sender: Sender, host: str, service: str) -> dict[str, set[str]]:
    """Return the addresses that each HTTP interface of a host offers to a caller on that host."""

    async def send(method: str, path: str, body: Any) -> bytes:
        return (await sender.insist(host, method, path, body)).body

    return await offered(send, service)


class Applications:
    """One application for each API on a host. None repeats a request, so the agent must deliver them all."""

    def __init__(self, machine: Machine, sender: Sender, apis: Sequence[str]) -> None:
        self._apis = apis
        self._machine = machine
        self._sender = sender
        self._addresses: dict[str, str] = {}
        self._starts = 0

    @property
    def running(self) -> dict[str, str]:
        """The address of each running application, by its API."""
        return dict(self._addresses)

    def change(self) -> asyncio.Task[None]:
        """Start, move or stop a random application, and return its request."""
        machine = self._machine
        api = machine.world.random.choice(self._apis)
        if api in self._addresses and machine.world.random.random() < 0.6:
            del self._addresses[api]
            return asyncio.create_task(self._send(api, *_stop(api), None))
        self._starts += 1
        self._addresses[api] = f"{_SUBNET}{self._starts}"
        return asyncio.create_task(self._send(api, *_start(api, self._addresses[api])))

    async def _send(self, api: str, method: str, path: str, body: object) -> None:
        answer = await self._sender.attempt(self._machine.name, method, path, body, _TIMEOUT_S)
        if api == "consul" and (answer is None or answer.status != 200):
            raise Violation(f"{path} must get 200 even during an outage, but got {answer or 'an error'}")

    async def differences(self, machine: Machine) -> list[str]:
        """Describe the interfaces of a host that do not offer exactly the running applications."""
        stated = set(self._addresses.values())
        # The Eureka API takes a loopback address for a placeholder, which only its own clients see.
        host = self._machine.sockets.addresses[self._machine.name]
        usable = {host if api == "eureka" else address for api, address in self._addresses.items()}
        shown = await interfaces(self._sender, machine.name, SERVICE)
        shown["DNS"] = machine.published(SERVICE)
        expected = dict.fromkeys(shown, usable) | {"Eureka": stated}
        wrong = {interface: addresses for interface, addresses in shown.items() if addresses != expected[interface]}
        return [f"{machine.name} must offer {self._addresses}, but has {wrong}"] if wrong else []


def _start(api: str, address: str) -> tuple[str, str, object]:
    if api == "native":
        return "PUT", _stop(api)[1], {"address": address, "port": 80, "ttl": _TTL_S}
    if api == "consul":
        return "PUT", "/v1/agent/service/register", {"ID": api, "Name": SERVICE, "Address": address, "Port": 80}
    instance = {
        "instanceId": api,
        "app": SERVICE,
        "hostName": address,
        "ipAddr": address,
        "status": "UP",
        "dataCenterInfo": {"name": "MyOwn"},
        "port": {"$": 80, "@enabled": "true"},
        "leaseInfo": {"durationInSecs": _TTL_S},
    }
    return "POST", f"/eureka/apps/{SERVICE}", {"instance": instance}


def _stop(api: str) -> tuple[str, str]:
    if api == "native":
        return "DELETE", f"/api/v1/namespaces/default/services/{SERVICE}/instances/{api}"
    if api == "consul":
        return "PUT", f"/v1/agent/service/deregister/{api}"
    return "DELETE", f"/eureka/apps/{SERVICE}/{api}"
