"""The index of PTR records, as sorted lines of text. No I/O.

A line starts with an address in a form whose prefixes are the reverse names above it: ``10.0.0.7`` for IPv4, and a
colon and 32 hexadecimal digits for IPv6. Every reverse lookup is therefore a search for a prefix.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Final

from discovery.base import limits
from discovery.base.model import Instance, Service, is_host_name
from discovery.base.syntax.inputs import IPV4
from discovery.base.traffic.reach import CLUSTER_ADDRESS
from discovery.dns.protocol import name
from discovery.dns.zone.instance import ipv6_digits
from discovery.dns.zone.reverse import Prefix, PtrNames

_BUCKET_CHARS_MAX: Final = 1024
_TTL_DIGITS: Final = 10
# The line of an instance with one IPv4 address, whose ID is a valid hostname.
_is_plain_line: Final = re.compile(r"[0-9.]+ (?!-)[a-z0-9-]{1,63}(?<!-)\.[^. ]+\.[^. ]+").fullmatch


class SortedLines:
    """A sorted multiset of short lines, which needs no object per line.

    The lines are divided by range into buckets. A bucket is one string, with its lines in any order and a newline
    before and after each. Equal lines stay in one bucket, so they should be rare.
    """

    __slots__ = ("_buckets", "_limits")

    def __init__(self) -> None:
        self._buckets = ["\n"]
        self._limits: list[str] = []  # the lowest line that belongs in each bucket after the first

    def add(self, line: str) -> None:
        """Add one occurrence of a line."""
        index = bisect_right(self._limits, line)
        bucket = self._buckets[index] = f"{self._buckets[index]}{line}\n"
        if len(bucket) > _BUCKET_CHARS_MAX:
            lines = sorted(bucket[1:-1].split("\n"))
            if middle := bisect_left(lines, lines[len(lines) // 2]):
                self._buckets[index : index + 1] = [
                    "\n".join(["", *half, ""]) for half in (lines[:middle], lines[middle:])
                ]
                self._limits.insert(index, lines[middle])

    def remove(self, line: str) -> None:
        """Remove one occurrence of a line that was added before."""
        index = bisect_right(self._limits, line)
        bucket = self._buckets[index] = self._buckets[index].replace(f"\n{line}\n", "\n", 1)
        if bucket == "\n" and self._limits:
            del self._buckets[index], self._limits[max(0, index - 1)]

    def first(self, prefix: str, start: str = "") -> str | None:
        """Return the rest of the first line that has ``prefix`` and whose rest is at least ``start``, or ``None``."""
        low, marker = prefix + start, "\n" + prefix
        index = bisect_right(self._limits, low)
        for bucket in self._buckets[index : index + 2]:
            rests = [rest for part in bucket[:-1].split(marker)[1:] if (rest := part.partition("\n")[0]) >= start]
            if rests:
                return min(rests)
        return None


_Change = Callable[[SortedLines, str], None]


class PtrIndex:
    """The PTR targets of all addresses.

    A line has an address, a target and, if the target does not contain it, the instance's ID, which keeps lines
    distinct. A record with its own TTL has a second line in which the TTL follows the address.
    """

    def __init__(self) -> None:
        self._targets = SortedLines()
        self._ttls = SortedLines()

    def names(self, address: bytes, without: Container[str] = ()) -> PtrNames | None:
        """Return the first ``DNS_PTR_NAMES_MAX`` targets of an address, with the lowest TTL of all its targets."""
        prefix = ".".join(map(str, address)) + " " if len(address) == 4 else f":{address.hex()} "
        lowest = self._ttls.first(prefix)
        names, start = PtrNames(), ""
        while len(names) < limits.DNS_PTR_NAMES_MAX and (rest := self._targets.first(prefix, start)) is not None:
            target = rest.partition(" ")[0]
            if target not in without:
                names.add(target.encode(), None if lowest is None else int(lowest[:_TTL_DIGITS]))
            start = target + "!"  # follows all lines of this target
        return names or None

    def has_address_below(self, prefix: Prefix) -> bool:
        """Return whether any address within ``prefix`` has a PTR record."""
        return next(self.addresses_below(prefix), None) is not None

    def addresses_below(self, prefix: Prefix) -> Iterator[bytes]:
        """Iterate over the addresses within ``prefix`` that have a PTR record."""
        for head in _line_prefixes(prefix):
            start = ""
            while (rest := self._targets.first(head, start)) is not None:
                key = (head + rest).partition(" ")[0]
                yield bytes.fromhex(key[1:]) if key.startswith(":") else bytes(map(int, key.split(".")))
                if prefix.bits == prefix.address_bits:
                    return
                start = key.removeprefix(head) + "!"  # follows all lines of this address

    def replace_instance(self, old: Instance | None, new: Instance | None) -> None:
        """Replace the records of a published instance. ``None`` stands for one that is absent or not published."""
        if old is not None:
            has_same_name = new is not None and old.hostname == new.hostname and old.dns_ttl == new.dns_ttl
            if new is not None and has_same_name and old.addresses == new.addresses and old.meta == new.meta:
                return
            self._change_instance(SortedLines.remove, old)
        if new is not None:
            self._change_instance(SortedLines.add, new)

    def add_instances(self, specs: Iterable[Instance]) -> None:
        """Add the records of instances that were published."""
        self._change_instances(SortedLines.add, specs)

    def remove_instances(self, specs: Iterable[Instance]) -> None:
        """Remove the records of instances that are no longer published."""
        self._change_instances(SortedLines.remove, specs)

    def _change_instances(self, change: _Change, specs: Iterable[Instance]) -> None:
        """Take a shortcut for the most common form of an instance. A full sync spends a third of its time here."""
        for spec in specs:
            line = f"{' '.join(spec.addresses)} {spec.id}.{spec.service}.{spec.namespace}"
            has_further_address = spec.meta and CLUSTER_ADDRESS in dict(spec.meta)
            if spec.hostname is None and spec.dns_ttl is None and not has_further_address and _is_plain_line(line):
                change(self._targets, line)
            else:
                self._change_instance(change, spec)

    def replace_service(self, old: Service | None, new: Service | None) -> None:
        """Replace the records of a service's virtual IPs."""
        for change, spec in ((SortedLines.remove, old), (SortedLines.add, new)):
            if spec is not None and spec.type == "virtual":
                self._change(change, spec.virtual_ips, f"{spec.name}.{spec.namespace}", spec.dns_ttl)

    def _change_instance(self, change: _Change, spec: Instance) -> None:
        if spec.namespace:  # nodes from Consul's catalog API get no PTR records
            host = name.hostname(spec)
            text = f"{host}.{spec.service}.{spec.namespace}"
            addresses = reverse_addresses(spec) if spec.meta else spec.addresses
            self._change(change, addresses, text if host == spec.id else f"{text} {spec.id}", spec.dns_ttl)

    def _change(self, change: _Change, addresses: Iterable[str], text: str, ttl: int | None) -> None:
        for address in addresses:
            if is_host_name(address):
                continue
            key = f":{ipv6_digits(address)}" if ":" in address else address
            change(self._targets, f"{key} {text}")
            if ttl is not None:
                change(self._ttls, f"{key} {ttl:0{_TTL_DIGITS}} {text}")


def _line_prefixes(prefix: Prefix) -> list[str]:
    """Return the texts with which the lines of the addresses within ``prefix`` start."""
    if prefix.address_bits == 128:
        address = prefix.value << (128 - prefix.bits)
        digits = f"{address:032x}"[: prefix.bits // 4]
        return [f":{digits}"]
    if not prefix.bits:
        return list("0123456789")
    octets = ".".join(map(str, prefix.value.to_bytes(prefix.bits // 8, "big")))
    return [octets + (" " if prefix.bits == prefix.address_bits else ".")]


def reverse_addresses(spec: Instance) -> tuple[str, ...]:
    """Return the addresses that have an instance as their PTR target. A replica calls from its cluster address."""
    address = dict(spec.meta).get(CLUSTER_ADDRESS, "")
    is_further = IPV4.fullmatch(address) and address not in spec.addresses and not spec.is_mirrored
    return (*spec.addresses, address) if is_further else spec.addresses


def relative_name(spec: Instance) -> str:
    """Return an instance's name without ``svc`` and the zone, such as ``web-0.web.default``."""
    return f"{name.hostname(spec)}.{spec.service}.{spec.namespace}"
