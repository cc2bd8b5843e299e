"""Validate a ClusterLoadAssignment as Envoy and gRPC do, and compute where each of them sends its traffic."""

from collections import Counter
from typing import Any

from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryResponse
from google.protobuf import json_format

HEALTHY = 1
UINT32_MAX = 2**32 - 1
PRIORITIES_MAX = 128

Shares = dict[str, float]
"""The fraction of the traffic that each first address of an endpoint gets."""


def from_protobuf(data: bytes) -> Any:
    """Decode the only resource of a DiscoveryResponse."""
    [packed] = DiscoveryResponse.FromString(data).resources
    return ClusterLoadAssignment.FromString(packed.value)


def from_json(resource: dict[str, Any]) -> Any:
    """Decode a resource of a REST response."""
    return json_format.ParseDict({key: resource[key] for key in resource.keys() - {"@type"}}, ClusterLoadAssignment())


def address(endpoint: Any) -> str:
    """Return the first address of an LbEndpoint."""
    return str(endpoint.endpoint.address.socket_address.address)


def envoy_shares(assignment: Any, has_policy: bool = True) -> list[Shares]:
    """Return the traffic at each priority that has healthy endpoints. Envoy applies the weights of the endpoints.

    Under a policy, only the last priority may have unhealthy endpoints, because they move traffic to the next one.
    """
    levels = []
    for groups in _priorities(assignment):
        endpoints = [endpoint for group in groups for endpoint in group.lb_endpoints]
        assert not any(group.HasField("load_balancing_weight") for group in groups)
        healthy = [endpoint for endpoint in endpoints if endpoint.health_status == HEALTHY]
        assert len(healthy) in (0, len(endpoints)) or not has_policy
        levels.append(_normalize([(address(item), item.load_balancing_weight.value) for item in healthy]))
    assert all(levels[:-1]) or not has_policy
    return list(filter(None, levels))


def grpc_shares(assignment: Any) -> list[Shares]:
    """Return the traffic at each priority. gRPC picks a locality by its weight, and then rotates over its endpoints."""
    levels = []
    for groups in _priorities(assignment):
        assert all(group.HasField("locality") and group.load_balancing_weight.value for group in groups)
        assert sum(group.load_balancing_weight.value for group in groups) <= UINT32_MAX
        assert {endpoint.health_status for group in groups for endpoint in group.lb_endpoints} == {HEALTHY}
        weights = [
            (address(endpoint), group.load_balancing_weight.value / len(group.lb_endpoints))
            for group in groups
            for endpoint in group.lb_endpoints
        ]
        levels.append(_normalize(weights))
    return levels


def _priorities(assignment: Any) -> list[list[Any]]:
    """Return the groups of each priority, after the checks that both clients make."""
    levels: dict[int, list[Any]] = {}
    sockets: Counter[tuple[str, int]] = Counter()
    for group in assignment.endpoints:
        assert group.lb_endpoints
        levels.setdefault(group.priority, []).append(group)
        for item in group.lb_endpoints:
            for holder in (item.endpoint, *item.endpoint.additional_addresses):
                sockets[holder.address.socket_address.address, holder.address.socket_address.port_value] += 1
    assert set(sockets.values()) <= {1}, "an address occurs twice"
    assert sorted(levels) == list(range(min(len(levels), PRIORITIES_MAX)))
    for groups in levels.values():
        assert len({group.locality.sub_zone for group in groups}) == len(groups), "a locality occurs twice"
        weights = [item.load_balancing_weight.value for group in groups for item in group.lb_endpoints]
        assert min(weights) >= 1
        assert sum(weights) <= UINT32_MAX
    return [levels[priority] for priority in sorted(levels)]


def _normalize(weights: list[tuple[str, float]]) -> Shares:
    total = sum(weight for _, weight in weights)
    shares: Shares = {}
    for host, weight in weights:
        shares[host] = shares.get(host, 0.0) + weight / total
    return shares
