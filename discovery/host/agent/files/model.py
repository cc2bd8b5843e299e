"""Validated definitions, independent of the format of their files. No I/O."""

from typing import Any, Final

import msgspec

from discovery.base import limits
from discovery.cluster.catalog.checks.results import Script
from discovery.host.agent.entries import Name

DEFINITIONS_MAX: Final = 1_000
ANY_SERVICE: Final = ""
"""Stands for the ``service_id`` of a check that could belong to any service."""
TOO_DEEP: Final = f"must not nest deeper than {limits.FILE_DEPTH_MAX} levels"


class Definition(msgspec.Struct, frozen=True):
    """A service with its checks, or a separate check.

    Args:
        body: the body of its registration in the Consul API, with the field names that
            :func:`discovery.cluster.catalog.fields.fold` returns. It contains no token and no command.
        service_id: the service that it defines or belongs to; empty for a node check.
        check_ids: the checks that it defines.
        scripts: the commands of those checks that have one, by check ID.
        token: the token to register it with; empty for the agent's own permission.
        label: the registry's name for the service that it defines; empty for a check.
        lacks_token: it needs a token, but was read from the copy in the data directory, which omits tokens.
        address, ports: where its service listens. The address is empty if it is the agent's.
    """

    name: Name
    file: str
    body: dict[str, Any]
    service_id: str = ""
    check_ids: tuple[str, ...] = ()
    scripts: dict[str, Script] = {}
    token: str = ""
    label: str = ""
    lacks_token: bool = False
    address: str = ""
    ports: tuple[int, ...] = ()

    @property
    def names(self) -> set[Name]:
        """Everything that it defines."""
        return {self.name, *(Name("check", id) for id in self.check_ids)}


class File(msgspec.Struct, frozen=True):
    """The content of one file.

    Args:
        settings: the top-level keys that define no service or check, with their values.
        size: the number of its characters.
        warnings, error: they do not name the file.
        is_usable: false if it is invalid, empty or still being written. Its last good definitions then apply.
        is_empty: it has nothing but white space, as after a failed write.
        is_directory: it stands for a directory that cannot be listed.
        mentions: the IDs and names in the text of an invalid file.
        checked: the ``service_id`` of each separate check that the text of an invalid file seems to have.
        has_service: that text seems to define a service.
    """

    definitions: tuple[Definition, ...] = ()
    settings: dict[str, Any] = {}
    warnings: tuple[str, ...] = ()
    size: int = 0
    error: str = ""
    is_usable: bool = True
    is_empty: bool = False
    is_directory: bool = False
    mentions: frozenset[str] = frozenset()
    checked: frozenset[str] = frozenset()
    has_service: bool = False


class Directory(msgspec.Struct, frozen=True):
    """The definitions in force, and what is wrong with their files.

    Args:
        definitions: what to register, services first. A service includes the separate checks that name it.
        written: the same definitions, but with separate checks still apart from their services, as in the files.
        errors, warnings: each starts with the path of its file.
        ignored: the top-level keys that define no service or check.
        incomplete: by service ID, why a service may lack a check, and therefore must not be added or lose one.
        strays: by ``service_id``, why a check belongs to no service in the files. It may be meant for any of them.
        deferred: the IDs of the services that are new or have lost a check, and may be missing one (:mod:`.assembly`).
        awaited: by path, the values of ``service_id`` in the checks that cannot be used.
        former: what the previous reading defined.
        has_unread_files: a file has never been valid, so it may define any stored entry, and those must stay.
        is_settling: a file keeps its definitions for a moment, because it may still be being written.
    """

    definitions: tuple[Definition, ...] = ()
    written: tuple[Definition, ...] = ()
    errors: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    incomplete: dict[str, str] = {}
    strays: dict[str, str] = {}
    deferred: frozenset[str] = frozenset()
    awaited: dict[str, list[str]] = {}
    former: frozenset[Name] = frozenset()
    has_unread_files: bool = False
    is_settling: bool = False

    @property
    def scripts(self) -> dict[str, Script]:
        """The commands of all script checks, by check ID."""
        return {id: script for definition in self.definitions for id, script in definition.scripts.items()}


class InvalidFile(Exception):
    """A file cannot be used. The text names the line or the field, but not the file."""
