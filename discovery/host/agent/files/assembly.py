"""Decide which definitions apply, given the files of a directory and what applied before. No I/O.

A mistake in a file must not take a running service out of DNS. So a file that is invalid, empty or half written keeps
its last good definitions, and does not affect the other files.

There is one exception, because a service without its check would always count as healthy. Suppose that ``web.hcl`` is
valid, but its check is in ``check.hcl``, which is not. ``web`` is then deferred: it is not added, and if it is already
registered, it loses no check. A check whose ``service_id`` names no service in the files is a *stray*. It could be
meant for any service, so it defers all that are new or have lost a check.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import PurePath

from msgspec.structs import replace

from discovery.base import limits
from discovery.host.agent.entries import Name
from discovery.host.agent.files.model import Definition, Directory, File

Files = Mapping[str, File]
Awaited = Mapping[str, Sequence[str]]


def assemble(
    files: Files, previous: Sequence[Definition], awaited: Awaited, deferred: Collection[str] = ()
) -> Directory:
    """Return the definitions in force.

    Args:
        files: by path, as :func:`discovery.host.agent.files.loader.read` returns them.
        previous: :attr:`Directory.written` of the previous reading.
        awaited, deferred: those fields of the previous reading's :class:`Directory`.
    """
    fresh = [item for file in files.values() for item in file.definitions]
    defined = {item.name for item in fresh}
    kept = [item for item in _last_good(files, previous) if item.name not in defined]
    written, duplicates = _without_duplicates(kept, fresh, previous)
    errors = [f"{path}: {file.error}" for path, file in files.items() if file.error]
    errors += [f"{item.file}: {reason}" for item, reason in duplicates]

    definitions = _with_checks_in_services(written)
    services = {item.name for item in definitions if item.name.kind == "service"}
    missing = dict(_missing_checks(files, kept, duplicates, awaited))
    unattached = {
        (item.file, item.service_id): f"{item.file}: {item.name} is for the service ID {item.service_id!r}, which no "
        "file defines: correct its service_id, or remove it"
        for item in definitions
        if item.name.kind == "check" and item.service_id and Name("service", item.service_id) not in services
    }
    reasons = {id: reason for (_, id), reason in (unattached | missing).items()}
    known = {name.id for name in services | defined if name.kind == "service"}
    known |= {id for file in files.values() if file.has_service for id in file.mentions}
    incomplete = {id: reason for id, reason in reasons.items() if Name("service", id) in services}
    strays = {id: reason for id, reason in reasons.items() if id not in known}

    warnings = [f"{path}: {warning}" for path, file in files.items() for warning in file.warnings]
    warnings += unattached.values()
    warnings += dict.fromkeys(filter(None, (_why_kept(item, files) for item in kept)))
    still_awaited: dict[str, list[str]] = {}
    for path, text in sorted(missing):
        still_awaited.setdefault(path, []).append(text)
    return Directory(
        definitions=definitions,
        written=tuple(written),
        errors=tuple(sorted(errors)),
        warnings=tuple(warnings),
        ignored=tuple(sorted({key for file in files.values() for key in file.settings})),
        incomplete=incomplete,
        strays=strays,
        deferred=frozenset(id for id in _unproven(definitions, previous, deferred) if strays or id in incomplete),
        awaited=still_awaited,
        former=frozenset(name for item in previous for name in item.names),
    )


def _unproven(definitions: Sequence[Definition], previous: Sequence[Definition], deferred: Collection[str]) -> set[str]:
    """Return the IDs of the services that are new, have fewer checks than before, or were already deferred."""
    before = {item.name: len(item.check_ids) for item in _with_checks_in_services(previous)}
    return {
        item.name.id
        for item in definitions
        if item.name.kind == "service"
        and (item.name not in before or len(item.check_ids) < before[item.name] or item.name.id in deferred)
    }


def shrunken(files: Files, previous: Sequence[Definition], awaited: Awaited, sizes: Mapping[str, int]) -> set[str]:
    """Return the files that may be half written: missing, shorter than before, or without a definition or a field."""
    lost = _contents(previous) - _contents(item for file in files.values() for item in file.definitions)
    paths = {path for path, _, _ in lost} | {path for path, file in files.items() if file.size < sizes.get(path, 0)}
    paths |= {path for path in awaited if not files.get(path, File()).definitions}
    return {path for path in paths if files.get(path, File()).is_usable}


def _contents(definitions: Iterable[Definition]) -> set[tuple[str, Name, str]]:
    """Return the file, the name and the field of all that is set. An empty field stands for the name itself."""
    contents: set[tuple[str, Name, str]] = set()
    for item in definitions:
        contents.update((item.file, name, "") for name in item.names)
        contents.update((item.file, item.name, field) for field, value in item.body.items() if value)
    return contents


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
    """Return the accepted definitions, and the duplicates with their errors. The file that had an ID first keeps it."""
    before = {(item.file, item.name): item for item in previous}

    def rank(item: Definition) -> int:
        """Put known definitions first, then those that claim a further ID, and then new ones."""
        old = before.get((item.file, item.name))
        if old is None:
            return 2
        return 0 if item.names <= old.names else 1

    owners: dict[Name, str] = {}
    accepted = []
    duplicates = []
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


def _missing_checks(
    files: Files, kept: Sequence[Definition], duplicates: Sequence[tuple[Definition, str]], awaited: Awaited
) -> Iterator[tuple[tuple[str, str], str]]:
    """Yield the file and the ``service_id`` of each check that cannot be used, with the reason.

    A file may lose its text while it is being repaired, so its checks stay missing until it is usable or removed.
    """
    has_no_listing = any(file.is_directory for file in files.values())
    for path, texts in awaited.items():
        if has_no_listing or not files.get(path, File()).is_usable:
            yield from (((path, text), f"{path} had a check for it, and cannot be used yet") for text in texts)
    checks = [item for item in kept if item.name.kind == "check"]
    for path, file in files.items():
        if file.checked:
            has_last_good = {item.service_id for item in checks if item.file == path or item.name.id in file.mentions}
            if not file.size and any(item.file == path for item in kept):
                continue  # it has become unreadable, and nothing shows that it has changed
            reason = f"{path} may have a check for it, but is invalid"
            yield from (((path, text), reason) for text in file.checked - has_last_good)
    for item, reason in duplicates:
        if item.name.kind == "check" and item.service_id:
            yield (item.file, item.service_id), f"{item.file}: {reason}"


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
