"""Assign endpoints to EndpointSlices, so that none moves from one slice to another. No I/O.

Linkerd drops an endpoint that leaves a slice, even if another slice has it, until that other slice is updated. A slice
therefore has one port, and keeps its endpoints. Only an obsolete slice, such as a stored one with several ports, must
pass them on.
"""

import hashlib
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from discovery.base import limits
from discovery.integrations.syncs.engine.model import Body
from discovery.integrations.syncs.kubernetes.export.convert import Wanted
from discovery.integrations.syncs.kubernetes.objects import SERVICE_NAME_LABEL

MIGRATING_ANNOTATION: Final = "discovery/migrating"
"""The annotation of a slice that shares endpoints with an obsolete one.

Its value follows the versions of the obsolete slices, so each change or deletion there causes the update for Linkerd.
"""


class Migration(NamedTuple):
    """The names of the slices between which endpoints are moving.

    Args:
        successors: the wanted slices that share an endpoint with an obsolete one, each with its annotation.
        needed: the obsolete slices that must stay until their successors have the endpoints and the annotation.
    """

    successors: dict[str, str]
    needed: set[str]


def divide(wanted: Sequence[Wanted], stored: Mapping[str, Body]) -> Iterator[Wanted]:
    """Yield the objects, with each slice divided into parts that Kubernetes accepts: NAME, NAME-1, NAME-2 and so on."""
    parts: dict[str, dict[str, Body]] = {item.name: {} for item in wanted if item.resource == "endpointslices"}
    for name, body in stored.items():
        whole = name if name in parts else name.rpartition("-")[0]
        if whole in parts:
            parts[whole][name] = body
    for item in wanted:
        if item.resource == "endpointslices":
            yield from _fill(item, parts[item.name])
        else:
            yield item


def _fill(whole: Wanted, stored: Mapping[str, Body]) -> Iterator[Wanted]:
    """Leave each endpoint where it is, and put new ones into the first parts that have room.

    If racing replicas have put an endpoint into two parts, it stays in both, which Kubernetes allows.
    """
    endpoints = {endpoint["addresses"][0]: endpoint for endpoint in whole.content["endpoints"]}
    parts = {name: _addresses(body) & endpoints.keys() for name, body in stored.items()}
    unplaced = sorted(set(endpoints).difference(*parts.values()))

    numbered = (f"{whole.name}-{number}" for number in itertools.count(1))
    names = itertools.chain(sorted(parts), [whole.name], numbered)
    while unplaced:
        addresses = parts.setdefault(next(names), set())
        room = limits.KUBERNETES_SLICE_ENDPOINTS_MAX - len(addresses)
        addresses.update(unplaced[:room])
        del unplaced[:room]

    for name, addresses in sorted(parts.items()):
        if addresses:
            content = {**whole.content, "endpoints": [endpoints[address] for address in sorted(addresses)]}
            yield whole._replace(name=name, content=content)


def migration(wanted: Sequence[Wanted], stored: Mapping[str, Body]) -> Migration:
    """Find the wanted endpoints that obsolete slices have.

    The stored slices hold all progress, so it survives a restart.
    """
    result = Migration({}, set())
    current = {item.name: item for item in wanted if item.resource == "endpointslices"}
    obsolete: dict[tuple[object, ...], list[str]] = {}
    for name in stored.keys() - current.keys():
        for endpoint in _endpoints(service_of(stored[name]), stored[name]):
            obsolete.setdefault(endpoint, []).append(name)
    if not obsolete:
        return result

    for name, item in current.items():
        service = item.services[0]
        moving = _endpoints(service, item.content) & obsolete.keys()
        if moving:
            versions = {stored[old]["metadata"]["resourceVersion"] for endpoint in moving for old in obsolete[endpoint]}
            result.successors[name] = hashlib.sha256(" ".join(sorted(versions)).encode()).hexdigest()[:16]
        is_annotated = name in stored and MIGRATING_ANNOTATION in stored[name]["metadata"]["annotations"]
        if is_annotated:
            moving -= _endpoints(service, stored[name])
        for endpoint in moving:
            result.needed.update(obsolete[endpoint])
    return result


def refresh(obsolete: Iterable[Body], wanted: Sequence[Wanted]) -> Iterator[Wanted]:
    """Yield the present content of obsolete slices that must stay for now. Omit those that have become empty."""
    for body in obsolete:
        if endpoints := _survivors(body, wanted):
            yield Wanted("endpointslices", body["metadata"]["name"], {"endpoints": endpoints}, (service_of(body),))


def _survivors(body: Body, wanted: Sequence[Wanted]) -> list[Body]:
    """Return the endpoints of a slice that the main Service has on all its ports, each in its worst condition."""
    ports = {(port.get("name"), port.get("port")) for port in body.get("ports") or ()}
    found: dict[str, dict[tuple[str, int], Body]] = {}
    for item in wanted:
        if item.resource == "endpointslices" and item.services[0] == wanted[0].name:
            for endpoint, port in itertools.product(item.content["endpoints"], item.content["ports"]):
                key = (port["name"], port["port"])
                if key in ports:
                    found.setdefault(endpoint["addresses"][0], {})[key] = endpoint

    survivors = []
    for address in sorted(_addresses(body) & found.keys()):
        by_port = found[address]
        if by_port.keys() == ports:
            survivors.append(min(by_port.values(), key=lambda endpoint: endpoint["conditions"]["ready"]))
    return survivors


def service_of(body: Body) -> str:
    """Return the Service of a stored slice, or an empty string if somebody has removed its label."""
    return str(body["metadata"]["labels"].get(SERVICE_NAME_LABEL, ""))


def _addresses(body: Body) -> set[str]:
    return {endpoint["addresses"][0] for endpoint in body.get("endpoints") or ()}


def _endpoints(service: str, body: Body) -> set[tuple[object, ...]]:
    """Return what identifies each endpoint of a slice to a consumer. An edited slice may lack fields."""
    ports = body.get("ports") or ()
    return {(service, address, port.get("name"), port.get("port")) for address in _addresses(body) for port in ports}
