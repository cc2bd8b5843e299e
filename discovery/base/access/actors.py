"""The *actor* of a command: the text that says who submitted it. It is a stored format. No I/O.

====================  =====================================================================
``ADDRESS TOKEN``     an HTTP request with a token
``ADDRESS``           one without
``… via EDGE``        either of them if an edge forwarded the request
``dns:KEY``           a DNS update
any other word        a node, or one of its components
====================  =====================================================================
"""

from functools import lru_cache
from typing import Final, NamedTuple

from discovery.base.model import is_label

TSIG_PREFIX: Final = "dns:"
_VIA: Final = " via "


class Origin(NamedTuple):
    """The parts of an actor. Each may be empty.

    Args:
        name: that of the token, TSIG key, node or component.
        edge: the name of the edge, or its address if it is not an agent.
    """

    name: str
    address: str
    edge: str


@lru_cache(maxsize=1024)
def request_actor(address: str, token: str, edge: str = "") -> str:
    """Return the actor of an HTTP request. A host name that could be taken for a node's ID gets a final dot."""
    actor = f"{address} {token}" if token else address + "." * is_label(address)
    return f"{actor}{_VIA}{edge}" if edge else actor


def without_edge(actor: str) -> str:
    """Return an actor as events and quotas use it."""
    return actor.rpartition(_VIA)[0] if _VIA in actor else actor


@lru_cache(maxsize=1024)
def client_of(actor: str) -> str:
    """Return the token name of an actor, or else its address or name."""
    return without_edge(actor).rpartition(" ")[2]


def parse(actor: str) -> Origin:
    """Split an actor into its parts."""
    direct = without_edge(actor)
    edge = actor[len(direct) + len(_VIA) :]
    first, _, token = direct.partition(" ")
    is_address = token or edge or (not first.startswith(TSIG_PREFIX) and ("." in first or ":" in first))
    return Origin(token, first, edge) if is_address else Origin(first, "", "")
