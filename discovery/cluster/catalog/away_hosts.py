"""Find the edges that have left or were reaped, and may return. No I/O."""

from collections.abc import Iterator

from discovery.base.access import host_tokens
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.agents import Away
from discovery.cluster.store import Store


def find(store: Store, name: str) -> Away | None:
    """Return the record of a host, or ``None`` if it is not away."""
    record = store.key(core_keys.AWAY + name)
    return None if record is None else core_keys.decode(record.value, Away)


def all_hosts(store: Store) -> Iterator[tuple[str, Away]]:
    """Yield the names and the records of the hosts that are away."""
    for key, _ in store.keys(core_keys.AWAY):
        name = key.removeprefix(core_keys.AWAY)
        if (away := find(store, name)) is not None:
            yield name, away


def token_deadlines_ms(store: Store) -> dict[str, int]:
    """Return when the cluster will revoke the tokens from these hosts' joins, by the names of the tokens."""
    return {host_tokens.of_edge(name): away.until_ms for name, away in all_hosts(store)}


def longest_with_token(store: Store) -> str:
    """Return the host that has been away the longest and has a token from its join, or an empty string."""
    joined = ((away.since_ms, name) for name, away in all_hosts(store) if store.token(host_tokens.of_edge(name)))
    _, name = min(joined, default=(0, ""))
    return name
