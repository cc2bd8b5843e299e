"""Merge the defaults, the TOML file, environment variables and flags into a validated :class:`Config`.

Each source overrides the ones before it. An unknown key in the file is an error, but an unknown ``DISCOVERY_*``
variable is ignored, because Kubernetes injects some. msgspec checks the types, and :mod:`discovery.config.validation`
checks everything else.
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
from discovery.config import validation
from discovery.config.schema import BY_KEY, OPTIONS, SECTIONS, Config, Option, RawConfig, config_error
from discovery.errors import ConfigError

__all__ = ["BY_KEY", "OPTIONS", "Config", "Option", "load"]


def load(file: Path | None, env: Mapping[str, str], flags: Mapping[str, Any]) -> Config:
    """Combine the defaults, ``file``, ``env`` and ``flags``, and validate the result.

    Args:
        file: the TOML file given with ``--config``, or ``None``.
        env: the process environment.
        flags: values by :attr:`Option.name`, possibly as text. ``None`` and empty tuples mean "not given".

    Raises:
        ConfigError: names the file and key, variable or flag, and the rule that it violates.
    """
    config, raw = load_with_errors(file, env, flags)
    if not raw.errors:
        return config
    first, *others = raw.errors
    if others:
        raise ConfigError(f"{first.detail} (and {len(others)} more: see discovery check-config)", first.errors)
    raise first


def load_with_errors(file: Path | None, env: Mapping[str, str], flags: Mapping[str, Any]) -> tuple[Config, RawConfig]:
    """Like :func:`load`, but collect all errors and use the default for each invalid value.

    Returns:
        The effective configuration, and a :class:`RawConfig` with the source of each value and the errors.
    """
    raw = RawConfig()
    _put_defaults(raw, env)
    if file is not None:
        with raw.collecting_errors():
            _put_file(raw, file)
    _put_variables(raw, env)
    _put_flags(raw, flags)
    _drop_invalid_text(raw)
    validation.put_edge_defaults(raw, env)
    return validation.validate(_convert(raw), raw), raw


def _put_defaults(raw: RawConfig, env: Mapping[str, str]) -> None:
    """Set the defaults that depend on the host."""
    state = env.get("STATE_DIRECTORY", "").split(":")[0]  # systemd lists several with colons
    raw.values["data_dir"] = state or "discovery-data"
    raw.values["dns.workers"] = min(len(os.sched_getaffinity(0)), limits.DNS_WORKERS_MAX)


def _put_file(raw: RawConfig, file: Path) -> None:
    try:
        tree = tomllib.loads(file.read_text(encoding="utf-8"))
    except OSError as error:
        raise config_error(str(file), f"cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise config_error(str(file), "must be UTF-8") from error
    except (ValueError, RecursionError) as error:  # a huge integer, or lists that are nested too deeply
        raise config_error(str(file), f"is not valid TOML: {error}") from error
    for key, value in _flatten(tree):
        with raw.collecting_errors():
            if key in SECTIONS:
                raise config_error(f"{file}: {key}", "must be a table", key, value)
            if key not in BY_KEY:
                raise config_error(f"{file}: {key}", f"is not a known key{_suggestion(key)}", key)
            raw.put(key, value, f"{file}: {key}")


def _flatten(tree: Mapping[str, Any]) -> Iterable[tuple[str, Any]]:
    for key, value in tree.items():
        if key in SECTIONS and isinstance(value, dict):
            yield from ((f"{key}.{name}", inner) for name, inner in value.items())
        else:
            yield key, value


def _suggestion(key: str) -> str:
    close = difflib.get_close_matches(key, BY_KEY, n=1)
    return f" (did you mean {close[0]}?)" if close else ""


def _put_variables(raw: RawConfig, env: Mapping[str, str]) -> None:
    """Apply the environment variables. An empty one counts as unset, which is common in Compose files."""
    for option in OPTIONS:
        names = [name for name in option.variables if env.get(name)]
        with raw.collecting_errors():
            if len({env[name] for name in names}) > 1:
                raise config_error(" and ".join(names), "set the same option to different values", option.key)
            for name in names[:1]:
                raw.put(option.key, _parse(option, env[name], name), name)


def _put_flags(raw: RawConfig, flags: Mapping[str, Any]) -> None:
    for option in OPTIONS:
        value = flags.get(option.name)
        if value is None or value == ():
            continue
        with raw.collecting_errors():
            raw.put(option.key, _parse(option, value, option.flag), option.flag)


def _parse(option: Option, value: Any, origin: str) -> Any:
    """Parse a variable (text, with commas between list items) or a flag (text, or a tuple if it is repeatable)."""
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
            raise config_error(origin, f"must be {BY_KEY[key].metavar}", key, item)
        if table.setdefault(name.strip(), value.strip()) != value.strip():
            raise config_error(origin, f"lists {name.strip()} twice", key, item)
    return table


def _parse_lists(items: Iterable[str], origin: str, key: str) -> dict[str, list[str]]:
    """Parse ``NAME=CIDR`` items. A name may be repeated."""
    lists: dict[str, list[str]] = {}
    for item in items:
        name, equals, value = item.partition("=")
        if not equals:
            raise config_error(origin, "must be NAME=CIDR", key, item)
        lists.setdefault(name.strip(), []).append(value.strip())
    return lists


def _drop_invalid_text(raw: RawConfig) -> None:
    """Reject NUL characters and invalid UTF-8, so that the rules can safely pass any value to the operating system."""
    for key, value in list(raw.values.items()):
        if not _is_valid_text(value):
            with raw.collecting_errors():
                raw.reject(key, "must be UTF-8 without NUL", value)
            del raw.values[key]


def _is_valid_text(value: Any) -> bool:
    if isinstance(value, dict):
        return all(_is_valid_text(part) for pair in value.items() for part in pair)
    if isinstance(value, list | tuple):
        return all(map(_is_valid_text, value))
    # Python decodes invalid UTF-8 in a variable as lone surrogates.
    return not isinstance(value, str) or not any(letter == "\0" or "\ud800" <= letter <= "\udfff" for letter in value)


def _convert(raw: RawConfig) -> Config:
    while True:
        try:
            return msgspec.convert(raw.nested(), Config)
        except msgspec.ValidationError as error:
            text, _, path = str(error).partition(" - at `$.")
            key = path.rstrip("`").split("[")[0] or "configuration"
            key = key if key in BY_KEY else key.split(".")[0]
            with raw.collecting_errors():
                raw.reject(key, _describe_type_error(text))
            del raw.values[key]


def _describe_type_error(text: str) -> str:
    """Reword a msgspec type error: "Expected `int`, got `str`" becomes "must be an integer, not text"."""
    words = {"str": "text", "int": "an integer", "bool": "true or false", "array": "a list", "object": "a table"}
    expected, _, got = text.removeprefix("Expected ").partition(", got ")
    expected_type, actual_type = expected.strip("`"), got.strip("`")
    return f"must be {words.get(expected_type, expected_type)}, not {words.get(actual_type, actual_type)}"
