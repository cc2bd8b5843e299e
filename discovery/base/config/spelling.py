"""Convert the spellings of an option's value, from any source, to the one form that :class:`Config` holds."""

import os
import shlex
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from discovery.base.config import upstreams
from discovery.base.config.addresses import external_url
from discovery.base.config.schema import BY_KEY, Option, RawConfig
from discovery.base.syntax import inputs
from discovery.base.system import user_files

_DEFAULT_PORTS: Final = {
    "http.listen": 8500, "dns.listen": 8600, "raft.listen": 8300, "dns.tls_listen": 853, "dns.https_listen": 443,
}  # fmt: skip


def normalize(raw: RawConfig) -> None:
    """Replace each value in ``raw`` with its canonical form. Record an error for each invalid one, and drop it."""
    for key, value in list(raw.values.items()):
        del raw.values[key]
        with raw.collecting_errors():
            raw.values[key] = _value(BY_KEY[key], value, raw)
            if value and raw.values[key] == []:  # every item was invalid
                del raw.values[key]


def _value(option: Option, value: Any, raw: RawConfig) -> Any:
    if option.kind == "list":
        return list(_items(option, value, raw)) if isinstance(value, str | list | tuple) else value
    if option.kind in ("table", "lists"):
        table = _pairs(option, value, raw) if isinstance(value, str | list | tuple) else value
        if not isinstance(table, dict):
            return table
        if option.kind == "lists":
            return {name: list(_items(option, item, raw)) for name, item in table.items()}
        return {name: _scalar(option, item, raw) for name, item in table.items()}
    are_texts = isinstance(value, list | tuple) and all(isinstance(item, str) for item in value)
    if are_texts and option.takes_several:
        value = ",".join(value)
    elif are_texts and option.metavar == "COMMAND":
        value = shlex.join(value)
    if isinstance(value, list):
        if len(value) != 1:
            raw.reject(option.key, f"takes one value, not a list of {len(value)}")
        [value] = value
    return _scalar(option, value, raw)


def _split(value: Any) -> list[Any]:
    return inputs.comma_list(value) if isinstance(value, str) else inputs.one_or_many(value)


def _items(option: Option, value: Any, raw: RawConfig) -> Iterator[Any]:
    for item in _split(value):
        with raw.collecting_errors():
            yield _scalar(option, item, raw)


def _pairs(option: Option, value: Any, raw: RawConfig) -> dict[str, Any]:
    """Parse ``NAME=VALUE`` items. Only an option with a list for each name may repeat a name."""
    table: dict[str, Any] = {}
    for item in _split(value):
        if not isinstance(item, str) or "=" not in item:
            raw.reject(option.key, f"must be {option.metavar}", item)
        name, text = map(str.strip, item.split("=", 1))
        if option.kind == "lists":
            table.setdefault(name, []).append(text)
        elif table.setdefault(name, text) != text:
            raw.reject(option.key, f"lists {name} twice", item)
    return table


def _scalar(option: Option, value: Any, raw: RawConfig) -> Any:
    try:
        if option.kind == "boolean":
            return inputs.boolean(value)
        if option.kind == "integer":
            return inputs.whole_seconds(value) if option.metavar == "TIME" else inputs.integer(value)
        if not isinstance(value, str):
            return value  # reported when the types are checked
        if option.metavar in ("FILE", "DIR", "NAME=FILE"):
            return _path(value, option.key, raw)
        if option.metavar == "IP:PORT" and (value.strip() or option.default_values):
            return inputs.listen_address(value, _DEFAULT_PORTS.get(option.key))
        return _TEXT_PARSERS.get(option.key, str.strip)(value)
    except inputs.InvalidValue as error:
        raw.reject(option.key, str(error), value)
    except user_files.InvalidFile as error:
        raw.reject(option.key, error.rule, value)


def _path(text: str, key: str, raw: RawConfig) -> str:
    """Expand ``~`` and drop surrounding whitespace, unless a file has exactly that name: it may hold a node's data."""
    path = text.strip()
    if path == text and not path.startswith("~"):
        return path
    if os.path.lexists(text):
        raw.warnings.append(f"{key}: {text!r} exists with exactly that name and is used; give its absolute path")
        return text
    return str(user_files.expand(path)) if path.startswith("~") else path


def _upstream(text: str) -> str:
    """Make the path of a resolv.conf absolute, which is how the DNS workers tell it from an address."""
    entry = text.strip()
    zone, equals, source = entry.partition("=")
    if not equals or entry.startswith(("/", "./", "../", "~")) or os.path.isfile(entry):
        return _upstream_source(entry)
    return f"{zone}={_upstream_source(source.strip())}"


def _upstream_source(source: str) -> str:
    try:
        if source.startswith(("./", "../", "~")):
            return str(user_files.expand(source))
        if not source.startswith("/"):
            upstreams.parse(source)
    except upstreams.InvalidTarget:
        return os.path.abspath(source) if os.path.isfile(source) else source
    return source


def _txt_meta(text: str) -> str:
    """Return ``all``, ``none``, or metadata keys joined by commas."""
    keys = inputs.comma_list(text) or ["none"]
    words = {key.lower() for key in keys} & {"all", "none", "filtered"}
    if not words:
        return ",".join(keys)
    if len(keys) > 1:
        raise inputs.InvalidValue(f"must be metadata keys or {min(words)}, not both")
    return "all" if "all" in words else "none"


def _node_url(text: str) -> str:
    """Check ``HOST`` and ``HOST:PORT``, whose scheme is chosen later. A URL is checked with the other rules."""
    if "://" not in text:
        inputs.server_url(text)
    return text.strip().rstrip("/")


def engine_url(text: str) -> str:
    """Return the URL of a container engine, given as a URL or as the path of its socket. Raises InvalidFile."""
    path = text.strip().removeprefix("unix://")
    if path.startswith(("/", "./", "../", "~")):
        return f"unix://{user_files.expand(path)}"
    return text.strip().removesuffix("/")


_TEXT_PARSERS: Final[Mapping[str, Callable[[str], str]]] = {
    "dns.forward": _upstream,
    "edge.follow": _node_url,
    "containers.engines": engine_url,
    "http.anonymous": inputs.name,
    "http.external_url": lambda text: external_url(text) if text.strip() else "",
    "dns.txt_meta": _txt_meta,
    "log.format": partial(inputs.choice, choices=("text", "json")),
    "log.level": inputs.log_level,
}
