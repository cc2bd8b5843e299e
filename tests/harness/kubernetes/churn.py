"""Make seeded random changes to Services and EndpointSlices, and compare DNS with what the API server holds."""

import itertools
import random
import time
from typing import Final

from harness.cluster.nodes import Node
from harness.kubernetes.apiserver import ApiServer, Json, pod
from harness.waiting import eventually

SERVICES: Final = tuple(f"svc-{number}" for number in range(6))
_LABEL: Final = "kubernetes.io/service-name"
_PORTS: Final = [{"name": "http", "port": 80, "protocol": "TCP"}]
_SPECS: Final[tuple[Json, ...]] = (
    {"ports": _PORTS},
    {"clusterIP": "None"},
    {"clusterIP": "None", "publishNotReadyAddresses": True},
)


class Churn:
    """A source of changes in one namespace. It keeps no model, so it stays correct after an etcd restore."""

    def __init__(self, api: ApiServer, namespace: str, seed: int) -> None:
        self._api = api
        self._namespace = namespace
        self._random = random.Random(seed)  # noqa: S311 -- no secret
        self._numbers = itertools.count(1)

    def expected(self) -> dict[str, set[str]]:
        """Return the addresses that each name must resolve to, according to the API server."""
        services = self._objects("services")
        addresses: dict[str, set[str]] = {name: set() for name in SERVICES}
        for item in self._objects("endpointslices").values():
            if (name := item["metadata"]["labels"][_LABEL]) in services:
                publish_all = services[name]["spec"].get("publishNotReadyAddresses")
                endpoints = [e for e in item["endpoints"] or () if publish_all or e["conditions"]["ready"]]
                addresses[name].update(endpoint["addresses"][0] for endpoint in endpoints)
        return addresses

    def change(self) -> float:
        """Make random writes until one changes what DNS must return. Return the monotonic time before that write."""
        before = self.expected()
        while True:
            started = time.monotonic()
            self._write()
            if self.expected() != before:
                return started

    def wait_for_match(self, node: Node, timeout_s: float) -> None:
        """Wait until every name resolves as expected. Raises TimeoutError with the differences."""
        expected = self.expected()

        def differences() -> dict[str, tuple[set[str], set[str]]]:
            actual = {name: set(node.query(f"{name}.{self._namespace}").addresses) for name in SERVICES}
            return {name: (actual[name], expected[name]) for name in SERVICES if actual[name] != expected[name]}

        try:
            eventually(lambda: not differences(), timeout_s, "DNS to match the EndpointSlices")
        except TimeoutError as error:
            raise TimeoutError(f"{error}; (actual, expected): {differences()}") from None

    def _objects(self, resource: str) -> dict[str, Json]:
        return {item["metadata"]["name"]: item for item in self._api.items(resource, self._namespace)}

    def _write(self) -> None:
        """Create or delete a Service, or change one of its two slices. Slices may exist without their Service."""
        service, draw = self._random.choice(SERVICES), self._random.random()
        name = f"{service}-{self._random.choice('ab')}"
        spec = self._objects("services").get(service, {}).get("spec")
        current = self._objects("endpointslices").get(name)
        if spec is None and draw < 0.6:
            self._api.service(service, self._namespace, **self._random.choice(_SPECS))
        elif spec is not None and draw < 0.08:
            self._api.delete("services", service, self._namespace)
        elif spec is not None and draw < 0.16:
            toggled = {**spec, "publishNotReadyAddresses": not spec.get("publishNotReadyAddresses")}
            self._api.service(service, self._namespace, **toggled)
        elif current is not None and draw > 0.94:
            self._api.delete("endpointslices", name, self._namespace)
        else:
            endpoints = self._edit((current or {}).get("endpoints") or [])
            self._api.slice(service, *endpoints, name=name, namespace=self._namespace)

    def _edit(self, endpoints: list[Json]) -> list[Json]:
        """Return the endpoints with a pod added, removed, replaced, moved to a new address or changed in readiness."""
        number = next(self._numbers)
        address = f"10.2.{number // 250}.{number % 250 + 1}"
        new = pod(f"pod-{number}", address, ready=self._random.random() < 0.8)
        if not endpoints:
            return [new]
        old = endpoints.pop(self._random.randrange(len(endpoints)))
        moved = {**old, "addresses": [address]}
        flipped = {**old, "conditions": {"ready": not old["conditions"]["ready"]}}
        return [*endpoints, *self._random.choice(([old, new], [old, new], [], [new], [moved], [flipped]))]
