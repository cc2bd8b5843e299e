"""Change values in a TOML text, and keep its comments and layout. No I/O."""

from collections.abc import Callable, MutableMapping, MutableSequence, Sequence
from typing import Any

import tomlkit

Key = tuple[str, ...]
Change = Callable[[Key, str], Sequence[str]]


def map_strings(text: str, change: Change) -> str:
    """Replace the string values. Raises ValueError.

    Args:
        change: takes the key and the value, and returns the new value. In an array it may return none or several.
    """
    document = tomlkit.parse(text)
    _map_table(document, (), change)
    return document.as_string()


def _map_table(table: MutableMapping[str, Any], path: Key, change: Change) -> None:
    for name, value in list(table.items()):
        key = (*path, name)
        if isinstance(value, MutableMapping):
            _map_table(value, key, change)
        elif isinstance(value, list):
            _map_array(value, key, change)
        elif isinstance(value, str) and (new := list(change(key, value))) != [value]:
            table[name] = new[0] if len(new) == 1 else new


def _map_array(array: MutableSequence[Any], key: Key, change: Change) -> None:
    for index, value in reversed(list(enumerate(array))):  # backwards, so that the indexes stay valid
        new = change(key, value) if isinstance(value, str) else [value]
        if not new:
            del array[index]
        elif new[0] != value:
            array[index] = new[0]  # which keeps its comment
        for added in reversed(new[1:]):
            array.insert(index + 1, added)


def put(text: str, table: str, key: str, value: str | bool | list[str]) -> str:
    """Set a value in a top-level table, or outside the tables if ``table`` is empty. Raises ValueError."""
    document = tomlkit.parse(text)
    values = document.setdefault(table, tomlkit.table()) if table else document
    if not isinstance(values, MutableMapping):
        raise ValueError(f"cannot set {key}, because {table} is not a table")
    if values.get(key) != value:
        values[key] = value
    return document.as_string()
