"""Why an edge has failed, and whether a removal would cut it off. No I/O.

The cluster does not know an edge's ``edge.follow``. It knows which members the edge has contacted, and which had joined
when the edge last learned the members. Nodes of release 0.7.0 report neither.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from discovery.keys.agents import learns_members

_REPAIR: Final = (
    "run `discovery tokens join --edge`, and the printed command on the edge's host; "
    "or add a current node to its edge.follow and restart it"
)
_UPGRADE: Final = f"upgrade the edge. Then {_REPAIR}"


def failure(edge: Mapping[str, Any]) -> tuple[str, str]:
    """Return the cause of an edge's failure, and its remedy."""
    if edge.get("contacted_nodes") != [] or edge["earlier_nodes"]:
        return (
            "has stopped contacting the cluster",
            "start the edge. If it is running, its log names the cause, such as a blocked port or a revoked token",
        )
    if learns_members(edge["version"]):
        return "follows only nodes that are gone (all were replaced while it was away)", _REPAIR
    return f"follows only nodes that are gone (release {edge['version']} does not learn new ones)", _UPGRADE


def stranding(id: str, edge: Mapping[str, Any]) -> str:
    """Return a warning if an edge may depend on the member ``id``, otherwise an empty string."""
    contacted, earlier = set(edge["contacted_nodes"]), set(edge["earlier_nodes"])
    if learns_members(edge["version"]) or contacted - {id} or id not in contacted | earlier:
        return ""
    if not earlier - {id}:
        what = f"will probably be cut off, because all other nodes are newer than {edge['name']}"
        return warning(edge["name"], edge["version"], what)
    return warning(edge["name"], edge["version"], f"has used only {id}") if contacted else ""


def warning(name: str, version: str, what: str) -> str:
    """Return a warning about an edge that does not learn the members."""
    return (
        f"the edge {name} {what}. Release {version} follows only the nodes in its edge.follow. "
        f"Unless that lists a remaining node, {_UPGRADE}"
    )
