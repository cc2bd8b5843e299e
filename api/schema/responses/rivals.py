"""The processes that compete for an instance ID."""

import msgspec


class RivalView(msgspec.Struct):
    """A live process that claims an instance ID which another process holds.

    Args:
        source: where its requests come from, or empty if a load balancer hides that.
        address: the address and port that it has registered, or empty if only its heartbeats are known.
        holder: the address and port of the instance.
        duration: for how many seconds it has claimed the ID.
    """

    namespace: str
    service: str
    id: str
    source: str
    address: str
    holder: str
    duration: float
