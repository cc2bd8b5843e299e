"""Decide which definitions apply, given the files of a directory and what applied before. No I/O.

A file that cannot be used keeps its last good definitions, and affects no other file, with one exception: a service is
not added while a check that is meant for it is missing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import PurePath

from msgspec.structs import replace

from discovery import limits
from discovery.api.agents.entries import Name
from discovery.definitions.model import Definition, Directory, File

Files = Mapping[str, File]


def assemble(files: Files, previous: Sequence[Definition]) -> Directory:
    """Return the definitions in force.

    Args:
        files: by path, as :func:`discovery.definitions.loader.read` returns them.
        previous: :attr:`Directory.written` of the previous reading.
    """
    fresh = [item for file in files.values() for item in file.definitions]
    defined = {item.name for item in fresh}
    kept = [item for item in _last_good(files, previous) if item.name not in defined]
    written, duplicates = _without_duplicates(kept, fresh, previous)
    errors = [f"{path}: {file.error}" for path, file in files.items() if file.error]
    errors += [f"{item.file}: {reason}" for item, reason in duplicates]
    incomplete = {
        id: f"{path} has a check for it, but is invalid" for path, file in files.items() for id in file.checked
    }
    incomplete |= {item.service_id: f"{item.file}: {why}" for item, why in duplicates if item.name.kind == "check"}
    warnings = [f"{path}: {warning}" for path, file in files.items() for warning in file.warnings]
    for check, meant in _stray_checks(written):
        reason = f"{check.name} is for the service ID {check.service_id!r}, which no file defines"
        incomplete |= dict.fromkeys(meant, f"{check.file}: {reason}")
        remedy = f", so service {meant[0]!r} is not added" if meant else ""
        warnings.append(f"{check.file}: {reason}{remedy}: correct its service_id")
    warnings += dict.fromkeys(filter(None, (_why_kept(item, files) for item in kept)))
    for item in kept:
        if item.name.kind == "check":
            incomplete.pop(item.service_id, None)  # it has the last good version of that check
    return Directory(
        definitions=_with_checks_in_services(written),
        written=tuple(written),
        errors=tuple(sorted(errors)),
        warnings=tuple(warnings),
        ignored=tuple(sorted({key for file in files.values() for key in file.settings})),
        incomplete=incomplete,
        former=frozenset(name for item in previous for name in item.names),
    )


def shrunken(files: Files, previous: Sequence[Definition], sizes: Mapping[str, int]) -> set[str]:
    """Return the files that may be half written: missing, shorter than before, or without a definition or a field."""
    lost = _contents(previous) - _contents(item for file in files.values() for item in file.definitions)
    paths = {path for path, _, _ in lost} | {path for path, file in files.items() if file.size < sizes.get(path, 0)}
    return {path for path in paths if files.get(path, File()).is_usable}


def _contents(definitions: Iterable[Definition]) -> set[tuple[str, Name, str]]:
    return {
        (item.file, name, field)
        for item in definitions
        for name, field in [*((name, "") for name in item.names), *((item.name, k) for k, v in item.body.items() if v)]
    }


def _last_good(files: Files, previous: Sequence[Definition]) -> Iterator[Definition]:
    """Yield the definitions of files that cannot be used, and those that seem to have moved into such a file."""
    unusable = {path: file for path, file in files.items() if not file.is_usable}
    stems = {PurePath(path).stem for path in unusable}
    mentions = {text for file in unusable.values() for text in file.mentions}
    has_no_listing = any(file.is_directory for file in unusable.values())
    for item in previous:
        is_renamed = item.file not in files and PurePath(item.file).stem in stems
        if has_no_listing or item.file in unusable or is_renamed or item.name.id in mentions:
            yield item


def _why_kept(item: Definition, files: Files) -> str:
    """Return a warning about a last good definition, unless the error of its file or directory explains it."""
    file = files.get(item.file, File())
    if file.is_empty:
        return f"{item.file}: is empty, so its last definitions stay: remove the file to remove them"
    if not file.is_usable or any(other.is_directory for other in files.values()):
        return ""
    return f"{item.file}: {item.name} stays, because it may have moved to an invalid or empty file: fix that file"


def _without_duplicates(
    kept: list[Definition], fresh: list[Definition], previous: Sequence[Definition]
) -> tuple[list[Definition], list[tuple[Definition, str]]]:
    """Return the accepted definitions, and the others with their errors. Whoever had an ID before keeps it."""
    before = {(item.file, item.name): item for item in previous}

    def rank(item: Definition) -> int:
        old = before.get((item.file, item.name))
        return 2 if old is None else int(not item.names <= old.names)

    owners: dict[Name, str] = {}
    accepted, duplicates = [], []
    for item in [*kept, *sorted(fresh, key=rank)]:
        usable: Definition | None = item
        if taken := max(item.names & owners.keys(), default=None):
            subject = "" if taken == item.name else f"{item.name}: "
            duplicates.append((item, f"{subject}{taken} is already defined in {owners[taken]}: give each its own id"))
            usable = before.get((item.file, item.name))
        if usable is not None and owners.keys().isdisjoint(usable.names):
            owners |= dict.fromkeys(usable.names, usable.file)
            accepted.append(usable)
    order = {id(item): number for number, item in enumerate(fresh)}
    return sorted(accepted, key=lambda item: (item.file, order.get(id(item), -1))), duplicates


def _stray_checks(definitions: Sequence[Definition]) -> Iterator[tuple[Definition, list[str]]]:
    """Yield the checks of services that no file defines, with the IDs of the services that they seem to be meant for.

    Those are the services of that *name*, or else the services of the same file that have no check.
    """
    services = {item.name.id: item for item in definitions if item.name.kind == "service"}
    checked = {item.service_id for item in definitions if item.check_ids}
    for check in definitions:
        if check.service_id and check.service_id not in services:
            named = [id for id, item in services.items() if item.body["name"] == check.service_id]
            yield check, named or [id for id, item in services.items() if item.file == check.file and id not in checked]


def _with_checks_in_services(definitions: Sequence[Definition]) -> tuple[Definition, ...]:
    """Move each separate check into its service, so that one write registers both."""
    services = {item.name.id: item for item in definitions if item.name.kind == "service"}
    separate = []
    for check in (item for item in definitions if item.name.kind == "check"):
        service = services.get(check.service_id)
        if service is None or len(service.check_ids) >= limits.CONSUL_LIST_MAX:
            separate.append(check)
        else:
            services[check.service_id] = _with_check(service, check)
    return (*services.values(), *separate)


def _with_check(service: Definition, check: Definition) -> Definition:
    """Add a check. Each gets an explicit ID, because the default ones depend on the number of checks."""
    own = service.body.get("checks", ())
    ids = (*service.check_ids, check.name.id)
    bodies = [{**body, "checkid": id} for body, id in zip([*own, check.body], ids, strict=True)]
    token = service.token or check.token
    return replace(
        service,
        body={**service.body, "checks": bodies},
        check_ids=ids,
        scripts=service.scripts | check.scripts,
        token=token,
        lacks_token=not token and (service.lacks_token or check.lacks_token),
    )
