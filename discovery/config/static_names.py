"""Load ``dns.hosts_files`` and ``dns.zone_files``, and check their records against the zones of this server.

A zone file is written for DNS, so a record that BIND would serve and this server cannot is an error. A hosts file
usually has other readers too, so an entry that this server cannot use is skipped with a warning.

Loading has two passes. :class:`_Reader` reads the files and enforces the limits, which is quick. :class:`_Table` then
parses the records.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import os
import re
from collections.abc import Iterator, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from discovery import limits
from discovery.config import record_files
from discovery.config.record_data import KEY_TYPES, quoted
from discovery.config.record_files import Host, Record, Text
from discovery.config.schema import Config
from discovery.core import inputs, static_records
from discovery.core.static_records import AAAA, CNAME, NS, PTR, SOA, A, RecordSet
from discovery.core.zones import Zones, ancestors, forward_zones, is_reverse, is_within
from discovery.system import file_changes, user_files
from discovery.system.file_changes import Version, Versions
from discovery.system.user_files import InvalidFile

_WITH_ORIGIN: Final = re.compile(r"([A-Za-z0-9_-][A-Za-z0-9_.-]*|[0-9][0-9/.-]*(?i:in-addr\.arpa)\.?) *= *(.+)")
_WARNINGS_MAX: Final = 10
_HOST_NAME_RULE: Final = "must be a DNS name of ASCII letters, digits, hyphens or underscores, and not an address"


class FileError(NamedTuple):
    """The problem with a file that the options name. An exception would keep all parsed records in memory."""

    path: str
    rule: str
    line: int | None


class Loaded(NamedTuple):
    """The snapshot of all records (:mod:`discovery.core.static_records`), and the problems with the files.

    Attributes:
        unusable: the hosts files that have text, but not one valid address.
        versions: of every path that was tried, from just before it was read.
    """

    snapshot: bytes
    warnings: tuple[str, ...]
    errors: tuple[FileError, ...]
    unusable: tuple[str, ...] = ()
    versions: Versions = MappingProxyType({})


class _ZoneFile(NamedTuple):
    """A zone file, and the files that it includes by the path of the including file and the name in the directive."""

    file: Text
    origin: str | None
    includes: tuple[tuple[tuple[str, str], Text], ...]


def configured_zones(config: Config) -> Zones:
    """Return the zones that the options name. The automatic Consul zone counts, because it can be enabled later."""
    main = inputs.name(config.zone)
    consul = tuple(zone for zone in config.dns.consul_zones if not is_within(main, zone))
    extra = tuple(map(inputs.name, config.dns.extra_zones))
    return Zones(main, consul, extra, forward_zones(config.dns.forward))


def split_entry(entry: str) -> tuple[str | None, str]:
    """Return the origin, if any, and the path of an entry of ``dns.zone_files``, which is ``[ZONE=]FILE``."""
    parts = None if os.path.lexists(entry) else _WITH_ORIGIN.fullmatch(entry)
    return (inputs.name(parts[1]), parts[2]) if parts else (None, entry)


def load(config: Config) -> Loaded:
    """Read all files. Raises InvalidFile for the first invalid one."""
    loaded = load_with_errors(config)
    if loaded.errors:
        raise InvalidFile(*loaded.errors[0])
    return loaded


def load_with_errors(config: Config) -> Loaded:
    """Read all files, and collect the first error of each."""
    errors: list[FileError] = []
    reader, hosts, zones = _Reader(), [], []
    for path in config.dns.hosts_files:
        with _collecting(errors, path):
            hosts.append(reader.hosts_file(path))
        if reader.is_full:
            return Loaded(b"", (), tuple(errors), versions=reader.versions)
    for origin, path in map(split_entry, config.dns.zone_files):
        with _collecting(errors, path):
            zones.append(reader.zone_file(path, origin))
        if reader.is_full:
            return Loaded(b"", (), tuple(errors), versions=reader.versions)
    loaded = _compile(tuple(hosts), tuple(zones), configured_zones(config), config.dns.ttl)
    return loaded._replace(errors=(*errors, *loaded.errors), versions=reader.versions)


@contextlib.contextmanager
def _collecting(errors: list[FileError], path: str) -> Iterator[None]:
    """Record an error in the file ``path``, or in a file that it includes."""
    try:
        yield
    except InvalidFile as error:
        is_own = error.path == path
        errors.append(FileError(path, error.rule, error.line) if is_own else FileError(path, f"in {error}", None))


class _Reader:
    """The first pass: it reads the files, and measures them without parsing a record. Its methods raise InvalidFile."""

    def __init__(self) -> None:
        self.versions: dict[bytes, Version | None] = {}
        self._addresses = {"0.0.0.0", "::"}  # noqa: S104 -- those that need no further PTR record
        self._records = self._includes = self._zone_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the files together have exceeded a limit."""
        return self._records > limits.DNS_STATIC_RECORDS_MAX or self._includes > limits.DNS_ZONE_INCLUDES_MAX

    def hosts_file(self, path: str) -> Text:
        """Read a hosts file. Each name counts as a record, and so does the first use of an address."""
        file = self._read(path)
        for line, (address, *names) in record_files.host_lines(file.text):
            self._count_records(max(1, len(names) + (address not in self._addresses)), path, line)
            self._addresses.add(address)
        return file

    def zone_file(self, path: str, origin: str | None) -> _ZoneFile:
        """Read a zone file and the files that it includes."""
        file = self._read(path)
        includes: dict[tuple[str, str], Text] = {}
        self._zone_bytes = len(file.text)

        def include(parent: str, name: str) -> Text:
            if (parent, name) not in includes:
                includes[parent, name] = self._read(self._find(name, path, parent))
            self._count_include(includes[parent, name])
            return includes[parent, name]

        for entry in record_files.zone_entries(file, include):
            records, generated = entry.measure()
            self._count_records(records, entry.path, entry.line)
            self._count_text(generated, entry.path, entry.line)
        return _ZoneFile(file, origin, tuple(includes.items()))

    def _exists(self, path: str) -> bool:
        file = os.fsencode(user_files.expand(path))
        return self.versions.setdefault(file, file_changes.version(file)) is not None

    def _read(self, path: str) -> Text:
        if self._exists(path) and not os.path.isfile(user_files.expand(path)):  # a pipe would block the reader
            raise InvalidFile(path, "must be a regular file")
        text = user_files.read_text(path, max_bytes=limits.DNS_STATIC_FILE_BYTES_MAX, errors="surrogateescape")
        return Text(path, text)

    def _find(self, name: str, zone_file: str, parent: str) -> str:
        """Return the path of an included file.

        BIND starts at its working directory, which is usually that of the zone file. In ``zones/db.example``, the name
        ``zones/part`` shows that it is one level up. Other servers start at the including file.
        """
        if not name.isprintable():
            raise InvalidFile(name, "must have a name of printable characters")
        folder = user_files.expand(zone_file).parent
        folders = [folder, user_files.expand(parent).parent]
        folders += [folder.parent] if name.startswith(f"{folder.name}/") else []
        paths = [str(start / name) for start in folders]
        return next(filter(self._exists, paths), paths[0])

    def _count_records(self, count: int, path: str, line: int) -> None:
        self._records += count
        if self.is_full:
            rule = f"all files together may have {limits.DNS_STATIC_RECORDS_MAX} records"
            raise InvalidFile(path, f"{rule}; serve the rest from another server, with --dns-forward", line)

    def _count_include(self, file: Text) -> None:
        self._includes += 1
        if self.is_full:
            rule = f"is one too many: all zone files together may use $INCLUDE {limits.DNS_ZONE_INCLUDES_MAX} times"
            raise InvalidFile(file.path, rule)
        self._zone_bytes += len(file.text)

    def _count_text(self, size: int, path: str, line: int) -> None:
        self._zone_bytes += size
        if self._zone_bytes > limits.DNS_STATIC_FILE_BYTES_MAX:
            limit = limits.DNS_STATIC_FILE_BYTES_MAX
            raise InvalidFile(path, f"a zone file may have {limit} bytes with all that it includes and generates", line)


@functools.lru_cache(1)  # the supervisor validates the configuration, and then needs the same result
def _compile(hosts_files: Sequence[Text], zone_files: Sequence[_ZoneFile], zones: Zones, ttl: int) -> Loaded:
    table, parsed = _Table(zones), []
    errors: list[FileError] = []
    for zone_file in zone_files:
        with _collecting(errors, zone_file.file.path):
            parsed.append((zone_file.file.path, table.parse_zone_file(zone_file, ttl)))
    for path, records in parsed:
        with _collecting(errors, path):
            table.add_zone_file(records)
    for file in hosts_files:
        with _collecting(errors, file.path):
            table.add_hosts_file(file, ttl)
    warnings = table.warnings[:_WARNINGS_MAX]
    if len(table.warnings) > _WARNINGS_MAX:
        warnings.append(f"skipping {len(table.warnings) - _WARNINGS_MAX} more entries of the hosts and zone files")
    return Loaded(static_records.encode(table.names), tuple(warnings), tuple(errors), tuple(table.unusable))


class _Table:
    """The second pass: the records of all files. Every zone file must be parsed before the first record is added."""

    def __init__(self, zones: Zones) -> None:
        self.names: dict[str, dict[int, RecordSet]] = {}
        self.warnings: list[str] = []
        self.unusable: list[str] = []
        self._zones = zones
        self._soa_files: dict[str, str] = {}
        self._seen: set[tuple[str, int, bytes]] = set()

    def _skip(self, place: Record | Host, what: str) -> None:
        self.warnings.append(f"{place.path}:{place.line}: skipping {what}")

    def parse_zone_file(self, zone_file: _ZoneFile, ttl: int) -> list[Record]:
        """Return the records of a zone file, and add the zone that its SOA record defines."""
        includes = dict(zone_file.includes)
        entries = record_files.zone_entries(zone_file.file, lambda parent, name: includes[parent, name])
        records, soa = [], None
        for record in record_files.parse_zone(entries, zone_file.origin, ttl):
            if record.rtype == SOA:
                if soa is None:
                    soa = record
                    self._add_zone(record)
                elif (record.owner, record.data) != (soa.owner, soa.data):  # the output of an AXFR repeats it
                    raise InvalidFile(record.path, "a second SOA record; put each zone in its own file", record.line)
            records.append(record)
        if not records:
            self.warnings.append(f"{zone_file.file.path} has no records")
        return records

    def _add_zone(self, soa: Record) -> None:
        zone, path = soa.owner, soa.path
        if (rule := self._zones.extra_zone_rule(zone)) is not None:
            raise InvalidFile(path, f"the zone {zone or '.'} of this SOA record {rule}", soa.line)
        if zone in self._soa_files:
            raise InvalidFile(path, f"{self._soa_files[zone]} also has an SOA record for {zone}; remove one", soa.line)
        self._soa_files[zone] = path
        self._zones = self._zones._replace(extra=(*self._zones.extra, zone))

    def add_zone_file(self, records: Sequence[Record]) -> None:
        """Add the records of a zone file, except for those that BIND would not serve from it either."""
        apex = next((record.owner for record in records if record.rtype == SOA), "")
        delegated = {record.owner for record in records if record.rtype == NS and record.owner != apex}
        cuts = {name for name in delegated if self._is_served_elsewhere(name, apex)}
        for record in records:
            owner = record.owner
            if apex and not is_within(owner, apex):
                self._skip(record, f"{owner or '.'}: it is outside the zone {apex} of this file")
            elif record.rtype in KEY_TYPES:
                self._skip(record, f"the {KEY_TYPES[record.rtype]} record of {owner}: this server does not sign zones")
            elif cuts and not cuts.isdisjoint((owner, *ancestors(owner))):
                if record.rtype not in (NS, A, AAAA):  # the delegation itself, and its glue
                    self._skip(record, f"{owner}: an NS record delegates it to another zone")
            elif (rule := self._zone_record_rule(record)) is not None:
                raise InvalidFile(record.path, f"{owner or '.'} {rule}", record.line)
            else:
                self._add(record)

    def _is_served_elsewhere(self, name: str, apex: str) -> bool:
        """Return whether another zone of this server, or a forward zone, answers for a name that is delegated."""
        zones = self._zones
        inner = (zone for zone in (zones.main, *zones.consul, *zones.forwarded) if len(zone) > len(apex))
        if not apex:  # the file adds to these zones
            return any(is_within(name, zone) for zone in zones.forwarded) and name not in zones.extra
        return name in self._soa_files or any(is_within(name, zone) for zone in inner)

    def _zone_record_rule(self, record: Record) -> str | None:
        owner = record.owner
        if not is_reverse(owner) and (rule := self._zones.alias_rule(owner)) is not None:
            return rule
        if record.rtype == NS and owner not in self._zones.extra:
            return f"is delegated, but this server sends no referrals; add --dns-forward {owner}=ADDRESS"
        return None

    def add_hosts_file(self, file: Text, ttl: int) -> None:
        """Add the records of a hosts file."""
        lines = invalid = 0
        for line, (address, *names) in record_files.host_lines(file.text):
            lines += 1
            try:
                host = Host(file.path, line, ipaddress.ip_address(address))
            except ValueError:
                invalid += 1
                self.warnings.append(f"{file.path}:{line}: skipping the line: {quoted(address)} is not an IP address")
            else:
                self._add_host(host, names, ttl)
        if lines and invalid == lines:
            self.unusable.append(file.path)

    def _add_host(self, host: Host, names: Sequence[str], ttl: int) -> None:
        """Add the records of one line. The first name of an address becomes its PTR record."""
        if not names:
            self._skip(host, "an address without a name")
        for text in names:
            name = record_files.host_name(text)
            rule = self._host_rule(host, name) if name else _HOST_NAME_RULE
            if name is None or rule is not None:
                self._skip(host, f"{quoted(text)}: it {rule}")
                continue
            for record in host.address_records(name, ttl):
                self._add(record)
            if "*" not in name and not host.address.is_unspecified:
                pointer = host.ptr_record(name, ttl)
                if {PTR, CNAME}.isdisjoint(self.names.get(pointer.owner, ())):
                    self._add(pointer)

    def _host_rule(self, host: Host, name: str) -> str | None:
        if getattr(host.address, "scope_id", None):
            return "has an address that is limited to one interface, which DNS cannot express"
        if is_reverse(name):
            return "must not be a reverse name"
        return self._zones.alias_rule(name) if "*" in name else self._zones.reserved_rule(name)

    def _add(self, record: Record) -> None:
        """Add a record unless it is a duplicate. The records of a set get its lowest TTL (RFC 2181 section 5.2)."""
        path, line, owner, rtype, ttl, data = record
        sets = self.names.setdefault(owner, {})
        is_duplicate = (owner, rtype, data) in self._seen
        if not is_duplicate and (CNAME in sets or (rtype == CNAME and (sets or owner in self._zones.extra))):
            raise InvalidFile(path, f"{owner} cannot have both a CNAME and another record; remove one", line)
        records = sets.setdefault(rtype, RecordSet(ttl, []))
        records.ttl = min(records.ttl, ttl)
        if not is_duplicate:
            self._seen.add((owner, rtype, data))
            records.data.append(len(data).to_bytes(2, "big") + data)
