"""Load ``dns.hosts_files`` and ``dns.zone_files``, and check their records against the zones of this server.

A zone file is written for DNS, so a record that cannot be served is an error. A hosts file usually has other readers
too, so an entry that only this server cannot use is skipped with a warning.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from discovery import limits
from discovery.config import record_files
from discovery.config.record_data import quoted
from discovery.config.record_files import Host, Record
from discovery.config.schema import AUTO, Config
from discovery.core import consul_names, inputs, static_records
from discovery.core.static_records import CNAME, NS, PTR, SOA, TXT, RecordSet
from discovery.core.zones import Zones, forward_zones, is_reverse, is_within
from discovery.system import user_files
from discovery.system.user_files import InvalidFile

_WITH_ORIGIN: Final = re.compile(r"([A-Za-z0-9_-][A-Za-z0-9_.-]*) *= *(.+)")
_REVERSE_TYPES: Final = frozenset({SOA, NS, PTR, TXT})
_WARNINGS_MAX: Final = 10
_HOST_NAME_RULE: Final = "must be a DNS name of ASCII letters, digits, hyphens or underscores, and not an address"


class FileError(NamedTuple):
    """The arguments of an :class:`InvalidFile`. The exception itself would keep all parsed records in memory."""

    path: str
    rule: str
    line: int | None


class Loaded(NamedTuple):
    """The snapshot of all records (:mod:`discovery.core.static_records`), and the problems with the files."""

    snapshot: bytes
    warnings: tuple[str, ...]
    errors: tuple[FileError, ...]


class _File(NamedTuple):
    path: str
    text: str
    origin: str | None = None


def configured_zones(config: Config) -> Zones:
    """Return the zones that the options name. The automatic Consul zone counts, because it can be enabled later."""
    main, consul = inputs.name(config.zone), inputs.name(config.dns.consul_zone)
    consul = {AUTO: consul_names.ZONE, "off": ""}.get(consul, consul)
    extra = tuple(map(inputs.name, config.dns.extra_zones))
    return Zones(main, "" if is_within(main, consul) else consul, extra, forward_zones(config.dns.forward))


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
    hosts, zones = [], []
    for path in config.dns.hosts_files:
        with _collecting(errors):
            hosts.append(_File(path, _read(path)))
    for origin, path in map(split_entry, config.dns.zone_files):
        with _collecting(errors):
            zones.append(_File(path, _read(path), origin))
    loaded = _compile(tuple(hosts), tuple(zones), configured_zones(config), config.dns.ttl)
    return loaded._replace(errors=(*errors, *loaded.errors))


@contextlib.contextmanager
def _collecting(errors: list[FileError]) -> Iterator[None]:
    try:
        yield
    except InvalidFile as error:
        errors.append(FileError(error.path, error.rule, error.line))


def _read(path: str) -> str:
    file = user_files.expand(path)
    if os.path.exists(file) and not os.path.isfile(file):  # a pipe would block the reader
        raise InvalidFile(path, "must be a regular file")
    return user_files.read_text(path, max_bytes=limits.DNS_STATIC_FILE_BYTES_MAX, errors="surrogateescape")


@functools.lru_cache(1)  # the supervisor validates the configuration, and then needs the same result
def _compile(hosts_files: Sequence[_File], zone_files: Sequence[_File], zones: Zones, ttl: int) -> Loaded:
    table, parsed = _Table(zones), []
    errors: list[FileError] = []
    for file in zone_files:
        with _collecting(errors):
            parsed.append((file.path, table.read_zone_file(file, ttl)))
    for path, records in parsed:
        with _collecting(errors):
            table.add_zone_file(path, records)
    for file in hosts_files:
        with _collecting(errors):
            for host in record_files.parse_hosts(file.text, file.path):
                table.add_host(file.path, host, ttl)
    warnings = table.warnings[:_WARNINGS_MAX]
    if len(table.warnings) > _WARNINGS_MAX:
        warnings.append(f"skipping {len(table.warnings) - _WARNINGS_MAX} more entries of the hosts files")
    return Loaded(static_records.encode(table.names), tuple(warnings), tuple(errors))


class _Table:
    """Collects the records of all files. Every zone file must be read before the first record is added."""

    def __init__(self, zones: Zones) -> None:
        self.names: dict[str, dict[int, RecordSet]] = {}
        self.warnings: list[str] = []
        self._zones = zones
        self._soa_files: dict[str, str] = {}
        self._seen: set[tuple[str, int, bytes]] = set()
        self._count = 0

    def _count_record(self, path: str, line: int) -> None:
        self._count += 1
        if self._count > limits.DNS_STATIC_RECORDS_MAX:
            rule = f"all files together may have {limits.DNS_STATIC_RECORDS_MAX} records"
            raise InvalidFile(path, f"{rule}; serve the rest from another server, with --dns-forward", line)

    def read_zone_file(self, file: _File, ttl: int) -> list[Record]:
        """Return the records of a zone file, and add the zone that its SOA record defines."""
        records, soa = [], None
        for record in record_files.parse_zone(file.text, file.path, file.origin, ttl):
            self._count_record(file.path, record.line)
            if record.rtype == SOA:
                if soa is None:
                    soa = record
                    self._add_zone(file.path, record)
                elif (record.owner, record.data) != (soa.owner, soa.data):  # the output of an AXFR repeats it
                    raise InvalidFile(file.path, "a second SOA record; put each zone in its own file", record.line)
            records.append(record)
        if not records:
            self.warnings.append(f"{file.path} has no records")
        return records

    def _add_zone(self, path: str, soa: Record) -> None:
        zone = soa.owner
        if (rule := self._zones.extra_zone_rule(zone)) is not None:
            raise InvalidFile(path, f"the zone {zone or '.'} of this SOA record {rule}", soa.line)
        if zone in self._soa_files:
            raise InvalidFile(path, f"{self._soa_files[zone]} also has an SOA record for {zone}; remove one", soa.line)
        self._soa_files[zone] = path
        self._zones = self._zones._replace(extra=(*self._zones.extra, zone))

    def add_zone_file(self, path: str, records: Sequence[Record]) -> None:
        """Add the records of a zone file."""
        apex = next((record.owner for record in records if record.rtype == SOA), "")
        for record in records:
            if (rule := self._zone_record_rule(record, apex)) is not None:
                raise InvalidFile(path, f"{record.owner or '.'} {rule}", record.line)
            self._add(path, record)

    def _zone_record_rule(self, record: Record, apex: str) -> str | None:
        owner = record.owner
        if apex and not is_within(owner, apex):
            return f"is outside the zone {apex} of this file; move the record to another file"
        if is_reverse(owner):
            if record.rtype not in _REVERSE_TYPES or "*" in owner:
                return "is a reverse name, which can have only PTR and TXT records and cannot be a wildcard"
        elif (rule := self._zones.alias_rule(owner)) is not None:
            return rule
        if record.rtype == NS and owner not in self._zones.extra:
            return f"has an NS record, but delegations are not supported; use --dns-forward {owner}=ADDRESS"
        return None

    def add_host(self, path: str, host: Host, ttl: int) -> None:
        """Add the records of one line of a hosts file. The first name of an address becomes its PTR record."""
        if not host.names:
            self.warnings.append(f"{path}:{host.line}: skipping an address without a name")
        for text in host.names:
            self._count_record(path, host.line)
            name = record_files.host_name(text)
            rule = self._host_rule(host, name) if name else _HOST_NAME_RULE
            if name is None or rule is not None:
                self.warnings.append(f"{path}:{host.line}: skipping {quoted(text)}: it {rule}")
                continue
            self._add(path, host.address_record(name, ttl))
            is_new = PTR not in self.names.get(host.address.reverse_pointer, ())
            if is_new and "*" not in name and not host.address.is_unspecified:
                self._count_record(path, host.line)
                self._add(path, host.ptr_record(name, ttl))

    def _host_rule(self, host: Host, name: str) -> str | None:
        if getattr(host.address, "scope_id", None):
            return "has an address that is limited to one interface, which DNS cannot express"
        if is_reverse(name):
            return "must not be a reverse name"
        return self._zones.alias_rule(name) if "*" in name else self._zones.reserved_rule(name)

    def _add(self, path: str, record: Record) -> None:
        """Add a record unless it is a duplicate. The records of a set get its lowest TTL (RFC 2181 section 5.2)."""
        line, owner, rtype, ttl, data = record
        sets = self.names.setdefault(owner, {})
        is_duplicate = (owner, rtype, data) in self._seen
        if not is_duplicate and (CNAME in sets or (rtype == CNAME and (sets or owner in self._zones.extra))):
            raise InvalidFile(path, f"{owner} cannot have both a CNAME and another record; remove one", line)
        records = sets.setdefault(rtype, RecordSet(ttl, []))
        records.ttl = min(records.ttl, ttl)
        if not is_duplicate:
            self._seen.add((owner, rtype, data))
            records.data.append(len(data).to_bytes(2, "big") + data)
