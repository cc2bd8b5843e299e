"""Sort results for ``?near=``. Without network coordinates, the order is the same host, zone, region, and the rest."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from discovery.api.consul_wire.request import ConsulRequest
from discovery.base.reserved_keys.catalog_records import NodeRecord
from discovery.base.traffic import placement
from discovery.base.traffic.selection import TIERS, Position, distance
from discovery.integrations.consul.api.catalog_access import nodes_for

_CLIENT: Final = ("_agent", "_ip")


async def origin(request: ConsulRequest, default: str = "") -> Position | None:
    """Return the position that ``?near=`` or else ``default`` names, or ``None`` if there is no such node."""
    name = request.param("near") or default
    if name in _CLIENT:
        return request.call.app.agent.position
    node = (await nodes_for(request)).node(name) if name else None
    return None if node is None else node_position(node)


def node_position(node: NodeRecord) -> Position:
    """Return the position of a node."""
    return Position(node.name, placement.from_consul(node.locality))


def nearest_first[T](
    items: Iterable[T | None], start: Position | None, position: Callable[[T], Position]
) -> Iterator[T | None]:
    """Sort stably by distance from ``start``. The result has ``None`` wherever a long scan may pause."""
    if start is None:
        yield from items
        return
    tiers: list[list[T]] = [[] for _ in range(len(TIERS) + 1)]
    for item in items:
        if item is not None:
            tiers[distance(position(item), TIERS, start)].append(item)
        yield None
    for tier in tiers:
        yield from tier
