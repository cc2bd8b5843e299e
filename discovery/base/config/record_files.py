"""Read the records of a hosts file as glibc does (hosts(5)), or of a zone file as BIND does (RFC 1035). No I/O.

This module splits a zone file into fields itself, because dnslib rejects or misreads common syntax
(``docs/decisions/035-dns-codec.md``). Splitting is much quicker than parsing, so :func:`host_lines` and
:func:`zone_entries` also serve to measure a file before it is parsed.
"""

import copy
import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from discovery.base import limits
from discovery.base.config import record_data
from discovery.base.config.record_data import InvalidRecord, quoted
from discovery.base.naming import name_text
from discovery.base.naming.static_records import AAAA, PTR, SOA, A
from discovery.base.system.user_files import InvalidFile

_HOST_LINE: Final = re.compile(r"^[^\S\n]*+([^\s#][^#\n]*+)", re.MULTILINE)
_HOST_NAME: Final = re.compile(r"((?:[a-z0-9_/-]{1,63}|\*)(?:\.(?:[a-z0-9_/-]{1,63}|\*)){0,126})\.?")
_IPV4_LIKE: Final = re.compile(r"[0-9]+(\.[0-9]+)+")
_ZONE_LINE: Final = re.compile(r"^([ \t]*+[^ \t;\n].*)", re.MULTILINE)
_PLAIN_LINE: Final = re.compile(r"[ \t!#-'*-:<-\[\]-~]*")  # ASCII without quotes, parentheses, comments and escapes
_QUOTED: Final = r'"(?:[^"\\]|\\.)*+"'
_TOKEN: Final = re.compile(rf'[ \t]+|;.*|([()]|{_QUOTED}|(?:[^ \t;()"\\]|\\.)++(?:(?<==){_QUOTED})?)|(.)')
_RANGE: Final = re.compile(r"([0-9]{1,10})-([0-9]{1,10})(?:/([0-9]{1,10}))?")
_PLACEHOLDER: Final = re.compile(r"\\.|\$\$|\$(\{[^}]*+\}?)?")
_MODIFIERS: Final = re.compile(r"\{([+-]?[0-9]{1,10})(?:,([0-9]{1,2})(?:,([doxXnN]))?)?\}")
_GENERATE_FORM: Final = "write it as $GENERATE START-STOP[/STEP] NAME [TTL] [IN] TYPE DATA"


class Record(NamedTuple):
    """One record and where it starts. The owner is a result of :func:`record_data.domain`."""

    path: str
    line: int
    owner: str
    rtype: int
    ttl: int
    data: bytes


def _lines(pattern: re.Pattern[str], text: str) -> Iterator[tuple[int, str]]:
    """Yield the number of each line that matches, and the first group. The others cost no Python code."""
    number, offset = 1, 0
    for match in pattern.finditer(text):
        number += text.count("\n", offset, match.start())
        offset = match.start()
        yield number, match[1]


# Hosts files


class HostsFileLine(NamedTuple):
    """The address on one line of a hosts file."""

    path: str
    line: int
    address: ipaddress.IPv4Address | ipaddress.IPv6Address

    def address_records(self, name: str, ttl: int) -> Iterator[Record]:
        """Yield the A or AAAA record of a name. An IPv4-mapped address has both."""
        yield Record(self.path, self.line, name, A if self.address.version == 4 else AAAA, ttl, self.address.packed)
        if mapped := getattr(self.address, "ipv4_mapped", None):
            yield Record(self.path, self.line, name, A, ttl, mapped.packed)

    def ptr_record(self, name: str, ttl: int) -> Record:
        """Return the PTR record from the address to a name."""
        address = getattr(self.address, "ipv4_mapped", None) or self.address
        return Record(self.path, self.line, address.reverse_pointer, PTR, ttl, record_data.name_data(name))


def host_lines(text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the fields of each line of a hosts file that has any. Fields past the limit stay joined."""
    for number, line in _lines(_HOST_LINE, text):
        yield number, line.split(maxsplit=limits.DNS_STATIC_RECORDS_MAX + 1)


def host_name(text: str) -> str | None:
    """Return a name of a hosts file in lower case and without the final dot, or ``None`` if it is not a DNS name."""
    name = _HOST_NAME.fullmatch(text.lower()) if text.isascii() else None
    is_valid = name and len(name[1]) <= record_data.NAME_CHARS_MAX and not _IPV4_LIKE.fullmatch(name[1])
    return name[1] if name and is_valid else None


# Zone files


class Text(NamedTuple):
    """The path and the content of a file."""

    path: str
    text: str


Include = Callable[[str, str], Text]
"""Takes the path of a file and the name in its ``$INCLUDE``, and returns the included file. Raises InvalidFile."""


class Entry(NamedTuple):
    """A record or directive. The first field is empty if it is indented. One without fields ends an included file."""

    path: str
    line: int
    fields: list[str]

    @property
    def directive(self) -> str:
        """The keyword in upper case, or an empty string if this is not a directive."""
        return self.fields[0].upper() if self.fields and self.fields[0].startswith("$") else ""

    def measure(self) -> tuple[int, int]:
        """Return how many records it stands for, and how much text it generates. Raises InvalidFile."""
        if self.directive != "$GENERATE":
            return int(bool(self.fields) and not self.directive), 0
        try:
            numbers, template = _parse_generate(self.fields)
            return len(numbers), len(numbers) * len(_fill(" ".join(template), numbers[-1]))
        except InvalidRecord as error:
            raise InvalidFile(self.path, str(error), self.line) from None


def zone_entries(file: Text, include: Include, parents: tuple[str, ...] = ()) -> Iterator[Entry]:
    """Yield the entries of a zone file. Those of an included file follow its directive. Raises InvalidFile."""
    chain = (*parents, file.path)
    for entry in _entries(file):
        yield entry
        if entry.directive == "$INCLUDE":
            yield from zone_entries(_included(entry, include, chain), include, chain)
            yield entry._replace(fields=[])


def _included(entry: Entry, include: Include, chain: tuple[str, ...]) -> Text:
    try:
        if len(entry.fields) not in (2, 3):
            raise InvalidRecord("write it as $INCLUDE FILE [ORIGIN], with quotes around a file name that has spaces")
        if len(chain) > limits.DNS_ZONE_INCLUDE_DEPTH_MAX:
            depth = limits.DNS_ZONE_INCLUDE_DEPTH_MAX
            raise InvalidRecord(f"$INCLUDE may be nested {depth} deep; include the file from the zone file itself")
        file = include(entry.path, record_data.unquoted(entry.fields[1]))
        if file.path in chain:
            raise InvalidRecord(f"{quoted(entry.fields[1])} includes itself; remove an $INCLUDE to end the loop")
    except InvalidFile as error:
        raise InvalidFile(entry.path, f"the included file {error.path!r} {error.reason}", entry.line) from None
    except InvalidRecord as error:
        raise InvalidFile(entry.path, str(error), entry.line) from None
    return file


def _entries(file: Text) -> Iterator[Entry]:
    """Yield the entries of one file. Parentheses continue an entry on the next line."""
    fields: list[str] = []
    start = depth = size = 0
    for number, line in _lines(_ZONE_LINE, file.text):
        if not depth:
            start, size, fields = number, 0, [""] if line[0] in " \t" else []
        size += len(line)
        try:
            if size > limits.DNS_ZONE_ENTRY_BYTES_MAX:
                rule = f"a record may have {limits.DNS_ZONE_ENTRY_BYTES_MAX} bytes of text; is a ) missing?"
                raise InvalidFile(file.path, rule, start)
            depth = _add_fields(fields, line, depth)
        except InvalidRecord as error:
            raise InvalidFile(file.path, str(error), number) from None
        if not depth and any(fields):
            yield Entry(file.path, start, fields)
    if depth:
        raise InvalidFile(file.path, "the ( of this record is never closed; add )", start)


def _add_fields(fields: list[str], line: str, depth: int) -> int:
    """Append the fields of a line, and return how many parentheses are open after it."""
    if _PLAIN_LINE.fullmatch(line):
        fields += line.split()
        return depth
    for field, stray in _TOKEN.findall(line):
        if stray:
            rule = "a quote is not closed on its line" if stray == '"' else "the line ends with a backslash"
            raise InvalidRecord(f"{rule}; continue a record on the next line with ( and )")
        if field in ("(", ")"):
            depth += 1 if field == "(" else -1
            if depth < 0:
                raise InvalidRecord("unexpected ); parentheses must be pairs")
        elif field:
            fields.append(field)
    return depth


def _parse_generate(fields: list[str]) -> tuple[range, list[str]]:
    """Return the numbers of a ``$GENERATE`` directive, and the fields of its records. Quoted data has several."""
    bounds = _RANGE.fullmatch(fields[1]) if len(fields) >= 5 else None
    if bounds is None or int(bounds[1]) > int(bounds[2]) or not int(bounds[3] or 1):
        raise InvalidRecord(f"invalid $GENERATE: {_GENERATE_FORM}")
    template = fields[2:-1]
    _add_fields(template, record_data.unquoted(fields[-1]).replace('\\"', '"'), 0)
    return range(int(bounds[1]), int(bounds[2]) + 1, int(bounds[3] or 1)), template


def _fill(template: str, number: int) -> str:
    """Replace ``$`` and ``${OFFSET,WIDTH,BASE}`` with a number. The bases n and N give reversed nibbles."""

    def replacement(match: re.Match[str]) -> str:
        if match[1] is None:
            return {"$": str(number), "$$": "\\$"}.get(match[0], match[0])
        parts = _MODIFIERS.fullmatch(match[1])
        if parts is None:
            raise InvalidRecord(f"invalid {quoted(match[0])}: use ${{OFFSET,WIDTH,BASE}}, such as ${{0,3,d}}")
        value, width, base = number + int(parts[1]), int(parts[2] or 0), parts[3] or "d"
        if base not in "nN":
            return format(value, f"0{width}{base}")
        nibbles = ".".join(reversed(format(value, "x" if base == "n" else "X")))
        return (nibbles + ".0" * width)[: max(width, len(nibbles))]

    return _PLACEHOLDER.sub(replacement, template)


class _Scope:
    """The origin and the last owner. An included file starts with a copy."""

    def __init__(self, origin: str | None) -> None:
        self.origin = origin
        self.owner: str | None = None


class _ZoneParser:
    """The values that an entry of a zone file takes from the entries before it."""

    def __init__(self, origin: str | None, ttl: int) -> None:
        self._scopes = [_Scope(origin)]
        self._ttl = ttl
        self._has_ttl = self._has_default_ttl = False

    def records(self, entry: Entry) -> Iterator[Record]:
        """Apply an entry, and yield its records."""
        scope, fields = self._scopes[-1], entry.fields
        match entry.directive:
            case "" if not fields:
                self._scopes.pop()
            case "":
                if fields[0].startswith(("#", "//")):
                    raise InvalidRecord("a comment in a zone file starts with ;")
                scope.owner = record_data.domain(fields[0], scope.origin) if fields[0] else scope.owner
                yield self._record(entry, scope.owner, fields[1:])
            case "$ORIGIN" | "$TTL" if len(fields) != 2:
                raise InvalidRecord(f"{entry.directive} takes exactly one value")
            case "$ORIGIN":
                scope.origin = record_data.domain(fields[1], scope.origin or "")
            case "$TTL":
                self._ttl, self._has_ttl, self._has_default_ttl = record_data.duration_s(fields[1]), True, True
            case "$INCLUDE":
                self._scopes.append(copy.copy(scope))
                if len(fields) == 3:
                    self._scopes[-1].origin = record_data.domain(fields[2], scope.origin or "")
            case "$GENERATE":
                numbers, template = _parse_generate(fields)
                for number in numbers:
                    owner, *rest = (_fill(field, number) for field in template)
                    yield self._record(entry, record_data.domain(owner, scope.origin), rest)
            case _:
                raise InvalidRecord(f"unknown directive {quoted(fields[0])}; use $ORIGIN, $TTL, $INCLUDE or $GENERATE")

    def _record(self, entry: Entry, owner: str | None, rest: list[str]) -> Record:
        """Parse ``[TTL] [CLASS] TYPE DATA``. The TTL and the class may come in either order."""
        if owner is None:
            raise InvalidRecord("the first record has no name; start it in the first column")
        ttl = None
        for text in rest[:2]:
            if text.upper() in ("CH", "HS"):
                raise InvalidRecord("only records of class IN are supported")
            if ttl is None and text[0].isdigit():
                ttl = record_data.duration_s(text)
            elif text.upper() not in ("IN", "CLASS1"):
                break
            del rest[0]
        if not rest:
            raise InvalidRecord("the record has no type: write it as NAME [TTL] [IN] TYPE DATA")
        rtype, data = record_data.parse(rest[0], rest[1:], self._scopes[-1].origin)
        if ttl is not None and not self._has_default_ttl:
            self._ttl, self._has_ttl = ttl, True  # RFC 1035 section 5.1; RFC 2308 section 4 lets $TTL replace this rule
        elif rtype == SOA and not self._has_ttl:
            self._ttl, self._has_ttl, self._has_default_ttl = int.from_bytes(data[-4:]), True, True  # its minimum
        return Record(entry.path, entry.line, owner, rtype, self._ttl if ttl is None else ttl, data)


def parse_zone(entries: Iterable[Entry], origin: str | None, ttl: int) -> Iterator[Record]:
    """Yield the records of a zone file. Raises InvalidFile.

    Args:
        origin, ttl: apply until the file sets its own.
    """
    parser = _ZoneParser(origin, ttl)
    for entry in entries:
        try:
            yield from parser.records(entry)
        except (InvalidRecord, name_text.InvalidEscape) as error:
            raise InvalidFile(entry.path, str(error), entry.line) from None
