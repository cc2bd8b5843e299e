"""Read, follow and delete the overlay's nftables tables through netlink, without running ``nft``."""

import contextlib
import errno
import socket
import struct
from collections.abc import Iterator
from typing import Final

from discovery.base.system import netlink
from discovery.containers.network.kernel import fence_table, service_table
from discovery.containers.network.kernel.rules import CALLS_TABLE, COUNTING_SETS, GUARD_CHAINS, TABLE

NETLINK_NETFILTER: Final = 12
_NFNLGRP_NFTABLES: Final = 1 << 6  # linux/netfilter/nfnetlink.h
_BATCH_BEGIN, _BATCH_END = 0x10, 0x11
_GETTABLE, _DELTABLE, _GETCHAIN, _GETRULE, _DELRULE = 0xA01, 0xA02, 0xA04, 0xA07, 0xA08  # linux/netfilter/nf_tables.h
_GETSET, _GETSETELEM, _NEWGEN, _GETOBJ = 0xA0A, 0xA0D, 0xA0F, 0xA13
_RULE_CHAIN, _SET_NAME, _SET_ELEMENTS = 2, 2, 3
_LIST_ELEMENT, _ELEMENT_KEY, _DATA_VALUE = 1, 1, 1
_ELEMENT_EXPRESSION, _EXPRESSION_DATA = 7, 2
_TABLE: Final = 1  # every object has the name of its table in this attribute
_OBJ_NAME, _OBJ_DATA, _COUNTER_PACKETS = 2, 4, 2
_INET, _IP, _BRIDGE, _IP6 = 1, 2, 7, 10
_NLM_F_REQUEST: Final = 1
_HEADER: Final = struct.Struct("!BxH")  # struct nfgenmsg: family, and subsystem or generation
_FLOW_KEY: Final = struct.Struct("!4s4sB3xH2xH2x")  # each part of a key takes four bytes
_BATCH: Final = _HEADER.pack(socket.AF_UNSPEC, _DELTABLE >> 8)
_OWN_TABLE: Final = netlink.attribute(_TABLE, TABLE.encode() + b"\0")
_CALLS_TABLE: Final = netlink.attribute(_TABLE, CALLS_TABLE.encode() + b"\0")
_SERVICE_TABLE: Final = netlink.attribute(_TABLE, service_table.TABLE.encode() + b"\0")
_FENCE_TABLE: Final = netlink.attribute(_TABLE, fence_table.TABLE.encode() + b"\0")
_COUNTING_SETS: Final = {
    TABLE: (_IP, _OWN_TABLE, COUNTING_SETS[TABLE]),
    CALLS_TABLE: (_IP, _CALLS_TABLE, COUNTING_SETS[CALLS_TABLE]),
    fence_table.TABLE: (_INET, _FENCE_TABLE, "refusals"),
}
_IPTABLES_TABLE: Final = "filter"
_ABSENT: Final = (errno.ENOENT, errno.EOPNOTSUPP, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT)
"""The errors for a missing table, also in a kernel that cannot have it."""


def subscribe() -> socket.socket:
    """Return a socket that gets a message for each change of the ruleset. Raises OSError."""
    return netlink.subscribe(NETLINK_NETFILTER, _NFNLGRP_NFTABLES)


def concerns(kind: int, payload: bytes) -> bool:
    """Return whether a notification is about a table with rules of the overlay."""
    if kind == _NEWGEN:  # it ends every transaction
        return False
    table = netlink.text(_attributes(payload).get(_TABLE, b""))
    if table in (service_table.TABLE, fence_table.TABLE):  # their elements change all the time
        return kind in (_DELTABLE, _DELRULE)
    return table in (TABLE, _IPTABLES_TABLE)


def count_service_rules() -> int:
    """Return the number of rules in the table of services. Listing it with ``nft`` can take seconds. Raises OSError."""
    return sum(1 for _ in _dump(_GETRULE, _IP, _SERVICE_TABLE))


def was_called(service_address: str) -> bool:
    """Return whether the table of services has translated a call to an address. Raises OSError."""
    nested = netlink.attribute(_DATA_VALUE, socket.inet_aton(service_address))
    for kind in (_ELEMENT_KEY, _LIST_ELEMENT, _SET_ELEMENTS):
        nested = netlink.attribute(kind, nested)
    body = _HEADER.pack(_IP, 0) + _SERVICE_TABLE + netlink.attribute(_SET_NAME, b"called\0") + nested
    try:
        netlink.change(NETLINK_NETFILTER, netlink.message(_GETSETELEM, body))
    except FileNotFoundError:
        return False
    return True


def has_guard() -> bool:
    """Return whether the rules exist that keep strangers out of the tunnel. Raises OSError."""
    chains = {netlink.text(_attributes(rule)[_RULE_CHAIN]) for rule in _dump(_GETRULE, _IP, _OWN_TABLE)}
    return chains >= GUARD_CHAINS and any(_dump(_GETRULE, _IP6, _OWN_TABLE))


def has_fence() -> bool:
    """Return whether both tables of the fence have rules. Raises OSError."""
    return all(any(_dump(_GETRULE, family, _FENCE_TABLE)) for family in (_BRIDGE, _INET))


def can_forward() -> bool:
    """Return whether the fence has all its rules. Raises OSError."""
    chains = {netlink.text(_attributes(rule)[_RULE_CHAIN]) for rule in _dump(_GETRULE, _BRIDGE, _FENCE_TABLE)}
    return fence_table.FORWARDING_CHAIN in chains and has_fence()


def end_forwarding() -> None:
    """Make the fence refuse the calls to inactive copies, if it exists. Raises OSError."""
    chain = netlink.attribute(_RULE_CHAIN, fence_table.FORWARDING_CHAIN.encode() + b"\0")
    _delete(_DELRULE, _BRIDGE, _FENCE_TABLE + chain)


def forwarded_flows() -> set[fence_table.Flow]:
    """Return the open connections that the fence has forwarded. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        return _flows(_BRIDGE, b"open\0")
    return set()


def waiting_flows() -> set[fence_table.Flow]:
    """Return the connections to vacant addresses that the fence has not let pass yet. Raises OSError."""
    return _flows(_INET, b"waiting\0") - _flows(_INET, b"approved\0")


def _flows(family: int, name: bytes) -> set[fence_table.Flow]:
    keys = (_nested(element, _ELEMENT_KEY, _DATA_VALUE) for element in _elements(family, _FENCE_TABLE, name))
    return {
        fence_table.Flow(socket.inet_ntoa(source), socket.inet_ntoa(called), *numbers)
        for source, called, *numbers in map(_FLOW_KEY.unpack, keys)
    }


def delete_fence() -> None:
    """Delete the tables of the fence if they exist. Raises OSError."""
    for family in (_BRIDGE, _INET):
        _delete_table(family, _FENCE_TABLE)


def generation() -> int | None:
    """Return the number of the last transaction on any table, or ``None`` without the overlay's. Raises OSError."""
    for payload in _dump(_GETTABLE, _IP, _OWN_TABLE):
        _, number = _HEADER.unpack_from(payload)
        return int(number)
    return None


def contents() -> set[object]:
    """Return a value that changes with every part of the overlay's tables, except their counters. Raises OSError."""
    found: set[object] = set()
    for family in (_IP, _IP6, _BRIDGE):
        if not any(_dump(_GETTABLE, family, _OWN_TABLE)):
            continue
        for kind in (_GETTABLE, _GETCHAIN, _GETRULE):
            # The header has the generation of the whole ruleset.
            found.update((family, payload[_HEADER.size :]) for payload in _dump(kind, family, _OWN_TABLE))
        for payload in _dump(_GETSET, family, _OWN_TABLE):
            name = _attributes(payload)[_SET_NAME]
            if netlink.text(name) != COUNTING_SETS[TABLE]:
                found.update((family, name, element) for element in _elements(family, _OWN_TABLE, name))
    return found


def _elements(family: int, table: bytes, name: bytes) -> Iterator[bytes]:
    for part in _dump(_GETSETELEM, family, table, netlink.attribute(_SET_NAME, name)):
        for _, element in netlink.attributes_of(_attributes(part)[_SET_ELEMENTS]):
            yield element


def element_counts(table: str) -> dict[str, int]:
    """Return the packets of each element of a table's counting set, by its key in hexadecimal. Raises OSError."""
    family, selector, name = _COUNTING_SETS[table]
    counts = {}
    with contextlib.suppress(FileNotFoundError):  # the table is gone, or has no such set yet
        for element in _elements(family, selector, name.encode() + b"\0"):
            key = _nested(element, _ELEMENT_KEY, _DATA_VALUE)
            packets = _nested(element, _ELEMENT_EXPRESSION, _EXPRESSION_DATA, _COUNTER_PACKETS)
            counts[key.hex()] = int.from_bytes(packets, "big")
    return counts


def _nested(data: bytes, *kinds: int) -> bytes:
    for kind in kinds:
        data = dict(netlink.attributes_of(data))[kind]
    return data


def _dump(kind: int, family: int, table: bytes, selection: bytes = b"") -> Iterator[bytes]:
    """Yield the objects of a table. For some kinds, the kernel sends those of all tables."""
    [(_, name)] = netlink.attributes_of(table)
    for data in netlink.request(NETLINK_NETFILTER, kind, _HEADER.pack(family, 0) + table + selection):
        for _, payload in netlink.messages(data):
            if table in payload and _attributes(payload)[_TABLE] == name:
                yield payload


def counters() -> dict[str, int]:
    """Return the packets of each named counter in the tables that count calls. Raises OSError."""
    packets = {}
    for family, table, _ in _COUNTING_SETS.values():
        for counter in map(_attributes, _dump(_GETOBJ, family, table)):
            values = dict(netlink.attributes_of(counter[_OBJ_DATA]))
            packets[netlink.text(counter[_OBJ_NAME])] = int.from_bytes(values.get(_COUNTER_PACKETS, b""), "big")
    return packets


def delete_tables() -> None:
    """Delete those of the overlay's tables that exist. Raises OSError."""
    delete_service_table()
    _delete_table(_IP, _CALLS_TABLE)
    for family in (_IP, _IP6, _BRIDGE):
        _delete_table(family, _OWN_TABLE)


def delete_service_table() -> None:
    """Delete the table of services if it exists. Raises OSError."""
    _delete_table(_IP, _SERVICE_TABLE)


def _delete_table(family: int, name: bytes) -> None:
    _delete(_DELTABLE, family, name)


def _delete(kind: int, family: int, selection: bytes) -> None:
    transaction = (
        netlink.message(_BATCH_BEGIN, _BATCH, _NLM_F_REQUEST)
        + netlink.message(kind, _HEADER.pack(family, 0) + selection)
        + netlink.message(_BATCH_END, _BATCH, _NLM_F_REQUEST)
    )
    try:
        netlink.change(NETLINK_NETFILTER, transaction)
    except OSError as error:
        if error.errno not in _ABSENT:
            raise


def _attributes(payload: bytes) -> dict[int, bytes]:
    return dict(netlink.attributes_of(payload[_HEADER.size :]))
