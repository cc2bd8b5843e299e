"""Read the records of a hosts file (hosts(5)) or a zone file (RFC 1035 section 5). No I/O.

This module splits a zone file into fields itself, because dnslib rejects or misreads common syntax
(``docs/decisions/040-zone-files.md``).
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from discovery.config import record_data
from discovery.config.record_data import InvalidRecord, quoted
from discovery.core.static_records import AAAA, PTR, A
from discovery.system.user_files import InvalidFile

_QUOTED: Final = r'"(?:[^"\\]|\\.)*+"'
_TOKEN: Final = re.compile(rf'[ \t]+|;.*|([()]|{_QUOTED}|(?:[^ \t;()"\\]|\\.)++(?:(?<==){_QUOTED})?)|(.)')
_IPV4_LIKE: Final = re.compile(r"[0-9]+(\.[0-9]+)+")
_UNSUPPORTED_DIRECTIVES: Final = {
    "$INCLUDE": "list that file in --dns-zone-file too",
    "$GENERATE": "write the records out, for example with named-compilezone",
}


class Record(NamedTuple):
    """One record and the line on which it starts. The owner is in lower case and has no final dot."""

    line: int
    owner: str
    rtype: int
    ttl: int
    data: bytes


class Host(NamedTuple):
    """One line of a hosts file. The names are as written."""

    line: int
    address: ipaddress.IPv4Address | ipaddress.IPv6Address
    names: list[str]

    def address_record(self, name: str, ttl: int) -> Record:
        """Return the A or AAAA record of one of the names."""
        return Record(self.line, name, A if self.address.version == 4 else AAAA, ttl, self.address.packed)

    def ptr_record(self, name: str, ttl: int) -> Record:
        """Return the PTR record from the address to one of the names."""
        return Record(self.line, self.address.reverse_pointer, PTR, ttl, record_data.name_data(name))


def parse_hosts(text: str, path: str) -> Iterator[Host]:
    """Yield the entries of a hosts file. Raises InvalidFile."""
    for number, line in enumerate(text.split("\n"), 1):
        if fields := line.partition("#")[0].split():
            try:
                address = ipaddress.ip_address(fields[0])
            except ValueError:
                rule = f"invalid address {quoted(fields[0])}: write each line as ADDRESS NAME..."
                raise InvalidFile(path, rule, number) from None
            yield Host(number, address, fields[1:])


def host_name(text: str) -> str | None:
    """Return a name of a hosts file in lower case and without the final dot, or ``None`` if it is not a DNS name."""
    try:
        name = record_data.domain(text, "")
    except InvalidRecord:
        return None
    return name if name and not _IPV4_LIKE.fullmatch(name) else None


def _entries(text: str, path: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the first line and the fields of each entry. The first field is empty if the entry is indented."""
    fields: list[str] = []
    start, is_open = 0, False
    for number, line in enumerate(text.split("\n"), 1):
        if not is_open:
            start, fields = number, [""] if line.startswith((" ", "\t")) else []
        for field, stray in _TOKEN.findall(line):
            if stray:
                rule = "a quote is not closed on its line" if stray == '"' else "the line ends with a backslash"
                raise InvalidFile(path, f"{rule}; continue a record on the next line with ( and )", number)
            if field in ("(", ")"):
                if is_open == (field == "("):
                    raise InvalidFile(path, f"unexpected {field}; parentheses must be pairs, and not nested", number)
                is_open = not is_open
            elif field:
                fields.append(field)
        if not is_open and any(fields):
            yield start, fields
    if is_open:
        raise InvalidFile(path, "the ( of this record is never closed; add )", start)


class _ZoneState:
    """The values that an entry of a zone file takes from the entries before it."""

    def __init__(self, origin: str | None, ttl: int) -> None:
        self._origin = origin
        self._ttl = ttl
        self._has_ttl_directive = False
        self._owner: str | None = None

    def directive(self, fields: list[str]) -> None:
        """Apply an entry that starts with ``$``."""
        keyword = fields[0].upper()
        if keyword not in ("$ORIGIN", "$TTL"):
            remedy = _UNSUPPORTED_DIRECTIVES.get(keyword, "use only $ORIGIN and $TTL")
            raise InvalidRecord(f"the directive {quoted(fields[0])} is not supported; {remedy}")
        if len(fields) != 2:
            raise InvalidRecord(f"{keyword} takes exactly one value")
        if keyword == "$ORIGIN":
            self._origin = record_data.domain(fields[1], self._origin or "")
        else:
            self._ttl, self._has_ttl_directive = record_data.duration_s(fields[1]), True

    def record(self, line: int, fields: list[str]) -> Record:
        """Parse ``[OWNER] [TTL] [CLASS] TYPE DATA``. The TTL and the class may come in either order."""
        owner, *rest = fields
        if owner.startswith(("#", "//")):
            raise InvalidRecord("a comment in a zone file starts with ;")
        if owner:
            self._owner = record_data.domain(owner, self._origin)
        if self._owner is None:
            raise InvalidRecord("the first record has no name; start it in the first column")
        ttl = None
        for text in rest[:2]:
            if text.upper() in ("CH", "HS"):
                raise InvalidRecord("only records of class IN are supported")
            if ttl is None and text[0].isdigit():
                ttl = record_data.duration_s(text)
            elif text.upper() != "IN":
                break
            del rest[0]
        if not rest:
            raise InvalidRecord("the record has no type: write it as NAME [TTL] [IN] TYPE DATA")
        if ttl is not None and not self._has_ttl_directive:
            self._ttl = ttl  # RFC 1035 section 5.1; RFC 2308 section 4 lets $TTL replace this rule
        rtype, data = record_data.parse(rest[0], rest[1:], self._origin)
        return Record(line, self._owner, rtype, self._ttl if ttl is None else ttl, data)


def parse_zone(text: str, path: str, origin: str | None, ttl: int) -> Iterator[Record]:
    """Yield the records of a zone file. Raises InvalidFile.

    Args:
        origin, ttl: apply until the file sets its own.
    """
    state = _ZoneState(origin, ttl)
    for line, fields in _entries(text, path):
        try:
            if fields[0].startswith("$"):
                state.directive(fields)
            else:
                yield state.record(line, fields)
        except InvalidRecord as error:
            raise InvalidFile(path, str(error), line) from None
