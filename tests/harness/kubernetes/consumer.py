"""A model of the programs that read EndpointSlices."""

from typing import Any

Json = dict[str, Any]
Endpoint = tuple[str, str, str, int]
"""A Service, an address, and the name and number of a port."""


def readiness(body: Json) -> dict[Endpoint, bool]:
    """Return whether each endpoint of a slice is ready."""
    service = body["metadata"]["labels"]["kubernetes.io/service-name"]
    return {
        (service, endpoint["addresses"][0], port["name"], port["port"]): endpoint["conditions"]["ready"]
        for endpoint in body["endpoints"]
        for port in body["ports"]
    }


class Consumer:
    """Two views of the same events.

    Attributes:
        merged: the ready endpoints as Linkerd keeps them. What leaves a slice is dropped, even if another has it.
    """

    def __init__(self) -> None:
        self.slices: dict[str, dict[Endpoint, bool]] = {}
        self.merged: set[Endpoint] = set()

    def observe(self, name: str, body: Json | None) -> None:
        """Take in a new version of a slice, or its deletion."""
        self.merged.difference_update(self.slices.pop(name, ()))
        if body is not None:
            self.slices[name] = readiness(body)
            self.merged.update(endpoint for endpoint, is_ready in self.slices[name].items() if is_ready)

    @property
    def union(self) -> set[Endpoint]:
        """The endpoints that are ready in any slice, which kube-proxy uses."""
        return {endpoint for found in self.slices.values() for endpoint, is_ready in found.items() if is_ready}
