"""Validated definitions, independent of the format of their files. No I/O."""

from __future__ import annotations

from typing import Any

import msgspec

from discovery.api.agents.entries import Name
from discovery.checks.results import Script


class Definition(msgspec.Struct, frozen=True):
    """A service with its checks, or a separate check.

    Args:
        body: the folded body of its registration in the Consul API. It contains no token and no command.
        service_id: the service that it defines or belongs to; empty for a node check.
        check_ids: the checks that it defines.
        scripts: the commands of those checks that have one, by check ID.
        token: the token to register it with; empty for the agent's own permission.
        label: the registry's name for the service that it defines; empty for a check.
    """

    name: Name
    file: str
    body: dict[str, Any]
    service_id: str = ""
    check_ids: tuple[str, ...] = ()
    scripts: dict[str, Script] = {}
    token: str = ""
    label: str = ""

    @property
    def names(self) -> set[Name]:
        """Everything that it defines."""
        return {self.name, *(Name("check", id) for id in self.check_ids)}


class Directory(msgspec.Struct, frozen=True):
    """The content of a directory.

    Args:
        definitions: those of the valid files, services first.
        errors: one for each invalid file, starting with its path.
        ignored: the top-level keys that define no service or check.
    """

    definitions: tuple[Definition, ...] = ()
    errors: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()

    @property
    def scripts(self) -> dict[str, Script]:
        """The commands of all script checks, by check ID."""
        return {id: script for definition in self.definitions for id, script in definition.scripts.items()}


class InvalidFile(Exception):
    """A file cannot be used. The text names the line or the field, but not the file."""
