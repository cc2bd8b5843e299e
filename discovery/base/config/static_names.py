"""Load ``dns.hosts_files`` and ``dns.zone_files``, and check their records against the zones of this server.

A zone file is written for DNS, so a record that BIND would serve and this server cannot is an error. A hosts file
usually has other readers too, so an entry that this server cannot use is skipped with a warning.

Loading has two passes. :class:`_Reader` reads the files and enforces the limits, which is quick. :class:`_Table` then
parses the records. :func:`reread` replaces a file that has become invalid with its last valid content.
"""

import contextlib
import functools
import ipaddress
import json
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec

from discovery.base import limits
from discovery.base.config import record_files
from discovery.base.config.record_data import KEY_TYPES, quoted
from discovery.base.config.record_files import HostsFileLine, Record, Text
from discovery.base.config.schema import Config
from discovery.base.naming import static_records
from discovery.base.naming.static_records import AAAA, CNAME, NS, PTR, SOA, A, RecordSet
from discovery.base.naming.zones import Zones, ancestors, forward_zones, is_reverse, is_within
from discovery.base.syntax import inputs
from discovery.base.system import file_changes, user_files
from discovery.base.system.file_changes import Version, Versions
from discovery.base.system.user_files import InvalidFile

_WITH_ORIGIN: Final = re.compile(r"([A-Za-z0-9_-][A-Za-z0-9_.-]*|[0-9][0-9/.-]*(?i:in-addr\.arpa)\.?) *= *(.+)")
_WARNINGS_MAX: Final = 10
_RECORDS_RULE: Final = "all files together may have {} records; serve the rest from another server, with --dns-forward"
_INCLUDES_RULE: Final = "all zone files together may use $INCLUDE {} times"
_HOST_NAME_RULE: Final = "must be a DNS name of ASCII letters, digits, hyphens or underscores, and not an address"


class FileError(NamedTuple):
    """The problem with a file that the options name. An exception would keep all parsed records in memory."""

    path: str
    rule: str
    line: int | None


class Loaded(NamedTuple):
    """The snapshot of all records (:mod:`discovery.base.naming.static_records`), and the problems with the files.

    Attributes:
        versions: of every path that was tried, from just before it was read.
        contents: the text that the snapshot was made from, encoded for :func:`reread`.
    """

    snapshot: bytes
    warnings: tuple[str, ...]
    errors: tuple[FileError, ...]
    versions: Versions = MappingProxyType({})
    contents: bytes = b""


class _File(NamedTuple):
    """The content of a hosts file or zone file.

    Attributes:
        includes: the files that it includes, by the path of the including file and the name in the directive.
        record_count, include_count: its share of the limits on all files together.
    """

    path: str
    text: str
    is_zone: bool
    origin: str | None = None
    includes: tuple[tuple[tuple[str, str], Text], ...] = ()
    record_count: int = 0
    include_count: int = 0


class _Parsed(NamedTuple):
    """The records of a zone file up to its first error, and the arguments of that InvalidFile."""

    records: list[Record]
    error: FileError | None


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
    reader, files = _Reader(), []
    for entry in _configured_files(config):
        with _collecting(errors, entry.path):
            files.append(reader.read(entry))
        if reader.is_full:
            return Loaded(b"", (), tuple(errors), reader.versions)
    loaded = _compile_once(tuple(files), configured_zones(config), config.dns.ttl)
    return loaded._replace(errors=(*errors, *loaded.errors), versions=reader.versions, contents=_encode(files))


def reread(config: Config, contents: bytes) -> Loaded:
    """Read all files again. One that is invalid, or that conflicts with the others, keeps its previous content.

    Args:
        contents: those of the last valid result for the same configuration.

    Returns:
        A valid snapshot, and an error for each file that has kept its previous content.
    """
    old, zones, ttl = _decode(contents), configured_zones(config), config.dns.ttl
    new, errors, versions = _read_changes(old)
    parse = functools.cache(functools.partial(_parse, ttl=ttl))

    def files_with(changed: Collection[int]) -> list[_File]:
        return [new[index] if index in changed else file for index, file in enumerate(old)]

    @functools.lru_cache(1)
    def attempt(changed: frozenset[int]) -> Loaded:
        files = files_with(changed)
        early = _limit_errors(old, files) or _syntax_errors([new[index] for index in sorted(changed)], parse)
        return Loaded(b"", (), tuple(early)) if early else _compile(files, zones, ttl, parse)

    paths = {index: file.path for index, file in new.items()}
    used, refused = _valid_changes(paths, lambda changed: attempt(changed).errors)
    for index, error in refused.items():
        is_own = error.path == paths[index]
        errors.append(error if is_own else FileError(paths[index], f"conflicts with {InvalidFile(*error)}", None))
    return attempt(used)._replace(errors=tuple(errors), versions=versions, contents=_encode(files_with(used)))


def _valid_changes(
    paths: Mapping[int, str], check: Callable[[frozenset[int]], Sequence[FileError]]
) -> tuple[frozenset[int], dict[int, FileError]]:
    """Return changes that are valid together, and for each of the others the error that adding it would cause.

    An error need not name the file that caused it. If one file gains a CNAME, the error may be in another, unchanged
    file that has the same name. Some changes are valid only together, such as a zone that moves between files.

    Args:
        paths: the path of each changed file, by a number that identifies the change.
        check: returns the errors that all files have with only the given changes. Without any, they must be valid.
    """
    used = frozenset(paths)
    while used and (errors := check(used)):
        named = {error.path for error in errors}
        used -= {change for change in used if paths[change] in named} or _causes(errors[0], used, check)
    while True:
        before, refused = used, {}
        for change in sorted(paths.keys() - used):
            if errors := check(used | {change}):
                refused[change] = errors[0]
            else:
                used |= {change}
        if used == before:
            return used, refused


def _causes(
    error: FileError, used: frozenset[int], check: Callable[[frozenset[int]], Sequence[FileError]]
) -> frozenset[int]:
    """Return the one change without which an error in an unchanged file disappears, or else all."""
    return next((frozenset({change}) for change in sorted(used) if error not in check(used - {change})), used)


def _configured_files(config: Config) -> list[_File]:
    """Return the files that the options name, without their content."""
    hosts = [_File(path, "", is_zone=False) for path in config.dns.hosts_files]
    zones = map(split_entry, config.dns.zone_files)
    return hosts + [_File(path, "", is_zone=True, origin=origin) for origin, path in zones]


def _read_changes(old: Sequence[_File]) -> tuple[dict[int, _File], list[FileError], Versions]:
    """Read each file on its own. Return the changed ones by index, the errors of the others, and all versions."""
    new: dict[int, _File] = {}
    errors: list[FileError] = []
    versions: dict[bytes, Version | None] = {}
    for index, previous in enumerate(old):
        reader = _Reader()
        with _collecting(errors, previous.path):
            if (file := reader.read(previous)) != previous:
                if not file.is_zone and _lacks_addresses(file.text):
                    raise InvalidFile(file.path, "no line starts with an IP address")
                new[index] = file
        versions = reader.versions | versions
    return new, errors, versions


def _lacks_addresses(text: str) -> bool:
    """Return whether a hosts file has entries but not one valid address, as an error page has."""
    has_entries = False
    for _, fields in record_files.host_lines(text):
        has_entries = True
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(fields[0])
            return False
    return has_entries


def _limit_errors(old: Sequence[_File], new: Sequence[_File]) -> list[FileError]:
    """Check the limits on all files together. An error names the file that has grown most."""

    def most_grown(size: Callable[[_File], int]) -> str:
        return max(zip(old, new, strict=True), key=lambda pair: size(pair[1]) - size(pair[0]))[1].path

    if sum(file.include_count for file in new) > (limit := limits.DNS_ZONE_INCLUDES_MAX):
        return [FileError(most_grown(lambda file: file.include_count), _INCLUDES_RULE.format(limit), None)]
    limit = limits.DNS_STATIC_RECORDS_MAX
    if sum(file.record_count for file in new) > limit:  # too high if hosts files share addresses
        reader = _Reader()
        try:
            for file in new:
                reader.count(file)
        except InvalidFile:
            return [FileError(most_grown(lambda file: file.record_count), _RECORDS_RULE.format(limit), None)]
    return []


def _syntax_errors(files: Sequence[_File], parse: Callable[[_File], _Parsed]) -> list[FileError]:
    errors: list[FileError] = []
    for file in files:
        with _collecting(errors, file.path):
            if file.is_zone and (error := parse(file).error) is not None:
                raise InvalidFile(*error)
    return errors


def _encode(files: Sequence[_File]) -> bytes:
    """Encode the files. Unlike msgspec, :mod:`json` accepts the surrogates that stand for bytes other than UTF-8."""
    return json.dumps(files, ensure_ascii=False).encode(errors="surrogatepass")


def _decode(contents: bytes) -> list[_File]:
    return msgspec.convert(json.loads(contents), list[_File])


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

    def read(self, entry: _File) -> _File:
        """Return a file with its current content."""
        records, includes = self._records, self._includes
        file = self._zone_file(entry.path, entry.origin) if entry.is_zone else self._hosts_file(entry.path)
        return file._replace(record_count=self._records - records, include_count=self._includes - includes)

    def count(self, file: _File) -> None:
        """Count the records of a file. In a hosts file, each name is one, and so is the first use of an address."""
        if file.is_zone:
            self._count_records(file.record_count, file.path, 1)
            return
        for line, (address, *names) in record_files.host_lines(file.text):
            self._count_records(max(1, len(names) + (address not in self._addresses)), file.path, line)
            self._addresses.add(address)

    def _hosts_file(self, path: str) -> _File:
        file = _File(*self._read(path), is_zone=False)
        self.count(file)
        return file

    def _zone_file(self, path: str, origin: str | None) -> _File:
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
        return _File(*file, is_zone=True, origin=origin, includes=tuple(includes.items()))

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
            raise InvalidFile(path, _RECORDS_RULE.format(limits.DNS_STATIC_RECORDS_MAX), line)

    def _count_include(self, file: Text) -> None:
        self._includes += 1
        if self.is_full:
            raise InvalidFile(file.path, f"is one too many: {_INCLUDES_RULE.format(limits.DNS_ZONE_INCLUDES_MAX)}")
        self._zone_bytes += len(file.text)

    def _count_text(self, size: int, path: str, line: int) -> None:
        self._zone_bytes += size
        if self._zone_bytes > limits.DNS_STATIC_FILE_BYTES_MAX:
            limit = limits.DNS_STATIC_FILE_BYTES_MAX
            raise InvalidFile(path, f"a zone file may have {limit} bytes with all that it includes and generates", line)


def _parse(file: _File, ttl: int) -> _Parsed:
    includes = dict(file.includes)
    entries = record_files.zone_entries(Text(file.path, file.text), lambda parent, name: includes[parent, name])
    records: list[Record] = []
    try:
        for record in record_files.parse_zone(entries, file.origin, ttl):
            records.append(record)
    except InvalidFile as error:
        return _Parsed(records, FileError(error.path, error.rule, error.line))
    return _Parsed(records, None)


@functools.lru_cache(1)  # the supervisor validates the configuration, and then needs the same result
def _compile_once(files: Sequence[_File], zones: Zones, ttl: int) -> Loaded:
    return _compile(files, zones, ttl, functools.partial(_parse, ttl=ttl))


def _compile(files: Sequence[_File], zones: Zones, ttl: int, parse: Callable[[_File], _Parsed]) -> Loaded:
    table, parsed = _Table(zones), []
    errors: list[FileError] = []
    for file in files:
        if file.is_zone:
            with _collecting(errors, file.path):
                parsed.append((file.path, table.define_zone(file.path, parse(file))))
    for path, records in parsed:
        with _collecting(errors, path):
            table.add_zone_file(records)
    for file in files:
        if not file.is_zone:
            with _collecting(errors, file.path):
                table.add_hosts_file(file, ttl)
    warnings = table.warnings[:_WARNINGS_MAX]
    if len(table.warnings) > _WARNINGS_MAX:
        warnings.append(f"skipping {len(table.warnings) - _WARNINGS_MAX} more entries of the hosts and zone files")
    return Loaded(static_records.encode(table.names), tuple(warnings), tuple(errors))


class _Table:
    """The second pass: the records of all files. Every zone must be defined before the first record is added."""

    def __init__(self, zones: Zones) -> None:
        self.names: dict[str, dict[int, RecordSet]] = {}
        self.warnings: list[str] = []
        self._zones = zones
        self._soa_files: dict[str, str] = {}
        self._seen: set[tuple[str, int, bytes]] = set()

    def _skip(self, place: Record | HostsFileLine, what: str) -> None:
        self.warnings.append(f"{place.path}:{place.line}: skipping {what}")

    def define_zone(self, path: str, parsed: _Parsed) -> list[Record]:
        """Add the zone that the SOA record of a zone file defines, and return the file's records."""
        soa = None
        for record in parsed.records:
            if record.rtype == SOA:
                if soa is None:
                    soa = record
                    self._add_zone(record)
                elif (record.owner, record.data) != (soa.owner, soa.data):  # the output of an AXFR repeats it
                    raise InvalidFile(record.path, "a second SOA record; put each zone in its own file", record.line)
        if parsed.error is not None:
            raise InvalidFile(*parsed.error)
        if not parsed.records:
            self.warnings.append(f"{path} has no records")
        return parsed.records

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

    def add_hosts_file(self, file: _File, ttl: int) -> None:
        """Add the records of a hosts file."""
        for line, (address, *names) in record_files.host_lines(file.text):
            try:
                host = HostsFileLine(file.path, line, ipaddress.ip_address(address))
            except ValueError:
                self.warnings.append(f"{file.path}:{line}: skipping the line: {quoted(address)} is not an IP address")
            else:
                self._add_host(host, names, ttl)

    def _add_host(self, host: HostsFileLine, names: Sequence[str], ttl: int) -> None:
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

    def _host_rule(self, host: HostsFileLine, name: str) -> str | None:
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
