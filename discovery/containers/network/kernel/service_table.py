"""Write the table that balances service addresses, and its changes, as input for ``nft``. No I/O.

It is apart from the overlay's table, which is compared with the kernel's as a whole. All services share its maps and
chains, so a change costs the same however many there are. What stays untranslated reaches the chain ``refuse``.

The map ``sizes`` leads from a port with three slots to the chain ``pick_3``. That goes to one of ``slot_0`` to
``slot_2`` at random, which each have a map. nftables 0.9.8 would refuse one map with the slot in its key.
The maps whose names begin with ``any_`` do the same for the other ports of private containers.
This host answers a ping to the addresses in ``served``, which have slots.
The set ``called`` has the service addresses that may have flows. The others change without a search for those.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from string import Template
from typing import Final

from discovery.containers.network.model.plan import ANY_PORT, Slots, Tunnel, destinations, gateway

TABLE: Final = "discovery_services"
_IN: Final = f"ip {TABLE}"
_KEY: Final = "ip daddr . meta l4proto . th dport"
_KEY_TYPE: Final = "ipv4_addr . inet_proto . inet_service"
_FIXED_RULES: Final = 6
_RULES_PER_SIZE: Final = 2
_RULES_PER_SLOT: Final = 2

_EMPTY_TABLE: Final = Template("""\
add table ip $table
delete table ip $table
table ip $table {
    set valid { type inet_proto; flags timeout; }
    set called { type ipv4_addr; flags dynamic; }
    set served { type ipv4_addr; }
    map sizes { type $key_type : verdict; }
    map any_sizes { type ipv4_addr : verdict; }

    # What arrives from the tunnel or the LAN is never translated.
    chain translate_forwarded {
        type nat hook prerouting priority -120
        ip daddr $range meta iifkind "bridge" goto balance
    }
    chain translate_own {
        type nat hook output priority -120
        ip daddr $range goto balance
    }
    chain balance {
        icmp type echo-request ip daddr @served dnat to $gateway
        # Another instance would not know the connection that such a packet continues.
        tcp flags & (syn | ack) != syn return
        meta l4proto @valid $key vmap @sizes
        meta l4proto @valid ip daddr vmap @any_sizes
    }
}
""")


def empty_table(tunnel: Tunnel) -> str:
    """Return the commands that replace the table with one without services."""
    values = {"range": tunnel.range, "gateway": gateway(tunnel.own)}
    return _EMPTY_TABLE.substitute(values, table=TABLE, key=_KEY, key_type=_KEY_TYPE)


def rule_count(sizes: set[int]) -> int:
    """Return the number of rules in a table that has the chains for some numbers of slots."""
    return _FIXED_RULES + _RULES_PER_SIZE * len(sizes) + _RULES_PER_SLOT * max(sizes, default=0)


def validity(remaining_s: float | None) -> str:
    """Return the commands that keep the table in force for a time, or with ``None`` without a limit.

    If the container process stops, the kernel thus ends the balancing before a cluster address can have a new owner.
    """
    timeout = "" if remaining_s is None else f" timeout {max(1, math.floor(remaining_s))}s"
    elements = ", ".join(protocol + timeout for protocol in ("tcp", "udp", "sctp"))
    return f"flush set {_IN} valid\nadd element {_IN} valid {{ {elements} }}\n"


class Difference:
    """The change from some slots to others.

    Attributes:
        sizes: the numbers of slots that it needs a chain for.
        removed_destinations: for a service address, those that no longer get the calls to some port.
    """

    def __init__(self, before: Mapping[str, Slots], after: Mapping[str, Slots]) -> None:
        self.sizes: set[int] = set()
        self.removed_destinations: dict[str, set[str]] = defaultdict(set)
        self._deleted: dict[str, list[str]] = defaultdict(list)  # by the name of the map
        self._added: dict[str, list[str]] = defaultdict(list)
        changed = [address for address, slots in after.items() if before.get(address) is not slots]
        for address in sorted([*changed, *(before.keys() - after.keys())]):
            old, new = before.get(address, {}), after.get(address, {})
            if bool(old) != bool(new):
                (self._added if new else self._deleted)["served"].append(address)
            for port in sorted(old.keys() | new.keys()):
                number, protocol = port
                maps, key = ("any_", address) if port == ANY_PORT else ("", f"{address} . {protocol} . {number}")
                self._compare(maps, key, old.get(port, ()), new.get(port, ()))
                if removed := set(destinations(old, port)).difference(destinations(new, port)):
                    self.removed_destinations[address] |= removed

    def _compare(self, maps: str, key: str, old: tuple[str, ...], new: tuple[str, ...]) -> None:
        """Note the changes of one key, in the maps whose names begin with ``maps``."""
        if len(old) != len(new):
            if old:
                self._deleted[f"{maps}sizes"].append(key)
            if new:
                self.sizes.add(len(new))
                self._added[f"{maps}sizes"].append(f"{key} : goto pick_{len(new)}")
        for slot in range(max(len(old), len(new))):
            if old[slot : slot + 1] == new[slot : slot + 1]:
                continue
            if slot < len(old):
                self._deleted[f"{maps}slot_{slot}"].append(key)
            if slot < len(new):
                self._added[f"{maps}slot_{slot}"].append(f"{key} : {new[slot]}")

    def commands(self, installed_sizes: set[int]) -> Iterator[str]:
        """Yield the commands, given the numbers of slots that already have a chain."""
        for slot in range(max(installed_sizes, default=0), max(self.sizes, default=0)):
            yield f"add map {_IN} slot_{slot} {{ type {_KEY_TYPE} : ipv4_addr; }}\n"
            yield f"add map {_IN} any_slot_{slot} {{ type ipv4_addr : ipv4_addr; }}\n"
            yield f"add chain {_IN} slot_{slot}\n"
            yield f"add rule {_IN} slot_{slot} dnat to {_KEY} map @slot_{slot}\n"
            yield f"add rule {_IN} slot_{slot} dnat to ip daddr map @any_slot_{slot}\n"
        for size in sorted(self.sizes - installed_sizes):
            choices = ", ".join(f"{slot} : goto slot_{slot}" for slot in range(size))
            yield f"add chain {_IN} pick_{size}\n"
            yield f"add rule {_IN} pick_{size} add @called {{ ip daddr }}\n"
            yield f"add rule {_IN} pick_{size} numgen random mod {size} vmap {{ {choices} }}\n"
        for verb, elements_by_map in (("delete", self._deleted), ("add", self._added)):
            for name, elements in elements_by_map.items():
                yield f"{verb} element {_IN} {name} {{\n" + ",\n".join(elements) + "\n}\n"
