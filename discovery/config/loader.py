"""How defaults, the TOML file, the variables and the flags become one checked :class:`Config`.

Defaults < file < environment < flag; a key of the file that is not in the table of options is refused, a
``DISCOVERY_*`` variable that is not in it is ignored (Kubernetes injects some). Types are checked by msgspec,
rules that need more than a type stand in :mod:`discovery.config.validation`.
"""

from __future__ import annotations

import difflib
import os
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from discovery import limits
from discovery.config import config_edge, validation
from discovery.config.schema import BY_KEY, OPTIONS, SECTIONS, Config, Option, RawConfig, config_error
from discovery.errors import ConfigError

_TABLE_FORMS = {"dns.tsig_keys": "NAME=FILE"}
__all__ = ["BY_KEY", "OPTIONS", "Config", "Option", "load"]


def load(file: Path | None, env: Mapping[str, str], flags: Mapping[str, Any]) -> Config:
    """Combine defaults, ``file``, ``env`` and ``flags`` and check the result.

    Args:
        file: the TOML file of ``--config``, or ``None``.
        env: the process environment.
        flags: by :attr:`Option.name`; ``None`` and empty tuples count as not given. Values may be text.

    Raises:
        ConfigError: naming the file and key, the variable or the flag, and the rule it breaks.
    """
    config, settings = load_with_errors(file, env, flags)
    if not settings.errors:
        return config
    first, *others = settings.errors
    if others:
        raise ConfigError(f"{first.detail} (and {len(others)} more: see discovery check-config)", first.errors)
    raise first


def load_with_errors(file: Path | None, env: Mapping[str, str], flags: Mapping[str, Any]) -> tuple[Config, RawConfig]:
    """As :func:`load`, but what is at fault is noted, all of it, and left at its default.

    Returns:
        What would hold, and :class:`RawConfig` with where each value came from and the faults.
    """
    settings = RawConfig()
    _put_defaults(settings, env)
    if file is not None:
        with settings.collecting_errors():
            _put_file(settings, file)
    _put_variables(settings, env)
    _put_flags(settings, flags)
    _drop_invalid_text(settings)
    config_edge.put_edge_defaults(settings, env)
    return validation.validate(_convert(settings), settings), settings


def _put_defaults(settings: RawConfig, env: Mapping[str, str]) -> None:
    """The defaults that depend on where we run."""
    state = env.get("STATE_DIRECTORY", "").split(":")[0]  # systemd lists several with colons
    settings.values["data_dir"] = state or "discovery-data"
    settings.values["dns.workers"] = min(len(os.sched_getaffinity(0)), limits.DNS_WORKERS_MAX)


def _put_file(settings: RawConfig, file: Path) -> None:
    try:
        tree = tomllib.loads(file.read_text(encoding="utf-8"))
    except OSError as problem:
        raise config_error(str(file), f"cannot be read: {problem.strerror}") from problem
    except UnicodeDecodeError as problem:
        raise config_error(str(file), "must be UTF-8") from problem
    except (ValueError, RecursionError) as problem:  # a number of thousands of digits, lists in lists without end
        raise config_error(str(file), f"is no TOML: {problem}") from problem
    for key, value in _flatten(tree):
        with settings.collecting_errors():
            if key in SECTIONS:
                raise config_error(f"{file}: {key}", "must be a table", key, value)
            if key not in BY_KEY:
                raise config_error(f"{file}: {key}", f"is no known key{_suggestion(key)}", key)
            settings.put(key, value, f"{file}: {key}")


def _flatten(tree: Mapping[str, Any]) -> Iterable[tuple[str, Any]]:
    for key, value in tree.items():
        if key in SECTIONS and isinstance(value, dict):
            yield from ((f"{key}.{name}", inner) for name, inner in value.items())
        else:
            yield key, value


def _suggestion(key: str) -> str:
    close = difflib.get_close_matches(key, BY_KEY, n=1)
    return f" (did you mean {close[0]}?)" if close else ""


def _put_variables(settings: RawConfig, env: Mapping[str, str]) -> None:
    """Variables; one that is set but empty counts as not set, as container files write it."""
    for option in OPTIONS:
        given = [name for name in option.variables if env.get(name)]
        with settings.collecting_errors():
            if len({env[name] for name in given}) > 1:
                raise config_error(" and ".join(given), "mean the same option and differ", option.key)
            for name in given[:1]:
                settings.put(option.key, _parse(option, env[name], name), name)


def _put_flags(settings: RawConfig, flags: Mapping[str, Any]) -> None:
    for option in OPTIONS:
        value = flags.get(option.name)
        if value is None or value == ():
            continue
        with settings.collecting_errors():
            settings.put(option.key, _parse(option, value, option.flag), option.flag)


def _parse(option: Option, value: Any, origin: str) -> Any:
    """The value of a variable (text; lists by comma) or a flag (text, or a tuple when it was repeated)."""
    if option.kind in ("list", "table", "lists"):
        items = [item.strip() for item in value.split(",")] if isinstance(value, str) else list(value)
        if option.kind == "lists":
            return _parse_lists(items, origin, option.key)
        return items if option.kind == "list" else _parse_table(items, origin, option.key)
    if not isinstance(value, str):
        return value
    if option.kind == "integer":
        return _parse_integer(value, origin, option.key)
    return _parse_boolean(value, origin, option.key) if option.kind == "boolean" else value


def _parse_integer(text: str, origin: str, key: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise config_error(origin, "must be an integer", key, text) from None


def _parse_boolean(text: str, origin: str, key: str) -> bool:
    words = {"true": True, "1": True, "yes": True, "on": True, "false": False, "0": False, "no": False, "off": False}
    if text.lower() not in words:
        raise config_error(origin, "must be true or false", key, text)
    return words[text.lower()]


def _parse_table(items: Iterable[str], origin: str, key: str) -> dict[str, str]:
    table: dict[str, str] = {}
    for item in items:
        name, equals, value = item.partition("=")
        if not equals:
            raise config_error(origin, f"must be {_TABLE_FORMS.get(key, 'ID=HOST:PORT')}", key, item)
        if table.setdefault(name.strip(), value.strip()) != value.strip():
            raise config_error(origin, f"names {name.strip()} twice", key, item)
    return table


def _parse_lists(items: Iterable[str], origin: str, key: str) -> dict[str, list[str]]:
    """``NAME=CIDR`` each; a name may come again."""
    lists: dict[str, list[str]] = {}
    for item in items:
        name, equals, value = item.partition("=")
        if not equals:
            raise config_error(origin, "must be NAME=CIDR", key, item)
        lists.setdefault(name.strip(), []).append(value.strip())
    return lists


def _drop_invalid_text(settings: RawConfig) -> None:
    """Refuse text that no path, name or address can have, so that every rule may hand it to the system."""
    for key, value in list(settings.values.items()):
        if not _is_valid_text(value):
            with settings.collecting_errors():
                settings.reject(key, "must be UTF-8 without NUL", value)
            del settings.values[key]


def _is_valid_text(value: Any) -> bool:
    if isinstance(value, dict):
        return all(_is_valid_text(part) for pair in value.items() for part in pair)
    if isinstance(value, list | tuple):
        return all(map(_is_valid_text, value))
    # Bytes of a variable that are no UTF-8 come as lone surrogates.
    return not isinstance(value, str) or not any(letter == "\0" or "\ud800" <= letter <= "\udfff" for letter in value)


def _convert(settings: RawConfig) -> Config:
    while True:
        try:
            return msgspec.convert(settings.nested(), Config)
        except msgspec.ValidationError as problem:
            text, _, path = str(problem).partition(" - at `$.")
            key = path.rstrip("`").split("[")[0] or "configuration"
            key = key if key in BY_KEY else key.split(".")[0]
            with settings.collecting_errors():
                settings.reject(key, _describe_type_error(text))
            del settings.values[key]


def _describe_type_error(text: str) -> str:
    """A type error of msgspec in words: "Expected `int`, got `str`" is "must be an integer, not text"."""
    words = {"str": "text", "int": "an integer", "bool": "true or false", "array": "a list", "object": "a table"}
    expected, _, got = text.removeprefix("Expected ").partition(", got ")
    wanted, found = expected.strip("`"), got.strip("`")
    return f"must be {words.get(wanted, wanted)}, not {words.get(found, found)}"
