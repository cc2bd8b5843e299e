"""The file in which the tracker passes the project names to its daemon. They thus outlast a restart of either."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from discovery.system import atomic_file

FILE: Final = "project-names.json"
NamesByEngine = dict[str, dict[str, list[str]]]
"""By the engine's URL and the name, the sources of the queries for it."""


def read(data_dir: str) -> NamesByEngine:
    """Return the saved names, or none if the file is missing or damaged."""
    try:
        return msgspec.json.decode(Path(data_dir, FILE).read_bytes(), type=NamesByEngine)
    except (OSError, ValueError, msgspec.MsgspecError):
        return {}


def update(data_dir: str, engine: str, names: dict[str, list[str]]) -> bool:
    """Save the names of one engine, and return whether they have changed. Raises OSError."""
    saved = read(data_dir)
    if saved.get(engine, {}) == names:
        return False
    path = Path(data_dir, FILE)
    content = msgspec.json.encode(saved | {engine: names})
    atomic_file.write(path, content, temporary=path.with_suffix(".new"), durable=False)
    return True
