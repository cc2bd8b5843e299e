"""Merge the defaults, the TOML file, environment variables and flags into a validated :class:`Config`.

Each source overrides the ones before it. An unknown key in the file is an error, but an unknown ``DISCOVERY_*``
variable is at most a warning, because Kubernetes injects some. :mod:`discovery.base.config.spelling` parses the values,
msgspec checks the types, and :mod:`discovery.base.config.validation` checks everything else.
"""

import difflib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base.config import default_files, spelling, validation
from discovery.base.config.schema import BY_KEY, OPTIONS, SECTIONS, Config, Option, RawConfig, config_error
from discovery.base.credentials import client_tls
from discovery.base.errors import ConfigError
from discovery.base.retry.server_list import check_tls_option, server_url
from discovery.base.syntax.inputs import InvalidValue
from discovery.base.system import cpus, own_address, user_files

__all__ = ["BY_KEY", "OPTIONS", "Config", "Option", "load"]

_OTHER_VARIABLES: Final = (
    "CONFIG", "TOKEN", "TOKEN_FILE", "PROFILE", "SERVER", "NAMESPACE", "CA_FILE", "CERT_FILE", "KEY_FILE", "ENGINE",
    "CONTAINERS_DIR", "SERVICE", "JWT_FILE",
)  # fmt: skip
_KNOWN_VARIABLES: Final = frozenset(
    {name for option in OPTIONS for name in option.variables} | {f"DISCOVERY_{name}" for name in _OTHER_VARIABLES}
)
_KUBERNETES_VARIABLE: Final = re.compile(r"_(SERVICE_(HOST|PORT(_\w+)?)|PORT(_[0-9]+_\w+)?)\Z")
_SIMILARITY_MIN: Final = 0.85
_DNS_WORKERS: Final = 2  # each one holds a copy of the zone
_OWN_ADDRESSES: Final[Mapping[str, Callable[..., str]]] = {
    "agent.address": own_address.resolve,
    "containers.host_address": partial(own_address.resolve, host_names=False),
    "dns.advertise": partial(own_address.resolve, host_names=False),
    "http.advertise": own_address.resolve_endpoint,
    "raft.advertise": own_address.resolve_endpoint,
}


def load(file: Path | None, env: Mapping[str, str], flags: Mapping[str, Any]) -> Config:
    """Combine the defaults, ``file``, ``env`` and ``flags``, and validate the result.

    Args:
        file: the TOML file given with ``--config``, or ``None`` for the one in ``DISCOVERY_CONFIG``, if any.
        env: the process environment.
        flags: values by :attr:`Option.name`, possibly as text. ``None`` and empty tuples mean "not given".

    Raises:
        ConfigError: names the file and key, variable or flag, and the rule that it violates.
    """
    return load_with_warnings(file, env, flags)[0]


def load_with_warnings(file: Path | None, env: Mapping[str, str], flags: Mapping[str, Any]) -> tuple[Config, list[str]]:
    """Like :func:`load`, but also return the warnings about input that is ignored or may be a mistake."""
    config, raw = load_with_errors(file, env, flags)
    raise_errors(raw)
    return config, raw.warnings


def raise_errors(raw: RawConfig) -> None:
    """Raise the first error that :func:`load_with_errors` has collected, if there is one."""
    if not raw.errors:
        return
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
    raw.values["data_dir"] = default_files.data_dir(env)
    file = default_files.named_config(file, env)
    if file is not None:
        with raw.collecting_errors():
            _put_file(raw, file)
    _put_variables(raw, env)
    _put_flags(raw, flags)
    _drop_invalid_text(raw)
    spelling.normalize(raw)
    with raw.collecting_errors():
        _complete_node_urls(raw, env)
    _resolve_own_addresses(raw)
    raw.warnings += _misspelled_variables(env)
    raw.values.setdefault("dns.workers", _default_workers(raw))
    validation.put_edge_defaults(raw, env)
    return validation.validate(_convert(raw), raw), raw


def load_for_daemon(file: Path | None, env: Mapping[str, str], flags: Mapping[str, Any]) -> tuple[Config, RawConfig]:
    """Like :func:`load_with_errors`, but a default data directory that is in doubt is an error too.

    Args:
        file: the result of :func:`default_files.config_file`.
    """
    config, raw = load_with_errors(file, env, flags)
    if "data_dir" not in raw.origins and not raw.errors:
        with raw.collecting_errors():
            default_files.check_data_dir(file, env)
    return config, raw


def _default_workers(raw: RawConfig) -> int:
    """Return the number of DNS workers. An edge serves one host, and runs on all of them."""
    return 1 if raw.values.get("edge.follow") else min(cpus.available(), _DNS_WORKERS)


def _put_file(raw: RawConfig, file: Path) -> None:
    try:
        tree = user_files.read_toml(file)
    except user_files.InvalidFile as error:
        raise config_error(str(file), error.reason) from error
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
        names = [name for name in option.variables if env.get(name, "").strip()]
        with raw.collecting_errors():
            if len({env[name].strip() for name in names}) > 1:
                raise config_error(" and ".join(names), "set the same option to different values", option.key)
            for name in names[:1]:
                raw.put(option.key, env[name], name)


def _misspelled_variables(env: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each unknown variable that resembles a known one."""
    for name in sorted(set(env) - _KNOWN_VARIABLES):
        if name.upper().startswith("DISCOVERY_") and not _KUBERNETES_VARIABLE.search(name):
            for known in difflib.get_close_matches(name.upper(), _KNOWN_VARIABLES, 1, _SIMILARITY_MIN):
                yield f"{name} is not a known variable and is ignored (did you mean {known}?)"


def _put_flags(raw: RawConfig, flags: Mapping[str, Any]) -> None:
    for option in OPTIONS:
        value = flags.get(option.name)
        if value is not None and value != ():
            raw.put(option.key, value, option.flag)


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


def _complete_node_urls(raw: RawConfig, env: Mapping[str, str]) -> None:
    """Give a scheme to each node that an edge follows, as for any other client."""
    entries = raw.values.get("edge.follow")
    if not isinstance(entries, list) or not all(isinstance(entry, str) for entry in entries):
        return  # a wrong type is reported later
    tls_option = client_tls.tls_option(env)
    complete = partial(server_url, has_credential=bool(raw.values.get("edge.token_file")), tls_option=tls_option)
    try:
        urls = [entry if "://" in entry else complete(entry) for entry in entries]
        raw.values["edge.follow"] = urls
        check_tls_option(urls, tls_option, may_have_edge=True)
    except ValueError as error:
        raw.reject("edge.follow", f"is invalid: {error}")


def _resolve_own_addresses(raw: RawConfig) -> None:
    """Replace each interface or network with the address that this host has there."""
    for key, resolve in _OWN_ADDRESSES.items():
        if isinstance(text := raw.values.get(key), str):
            del raw.values[key]
            with raw.collecting_errors():
                try:
                    raw.values[key] = resolve(
                        text, warn=lambda reason, key=key: raw.warnings.append(f"{key}: {reason}")
                    )
                except InvalidValue as error:
                    raw.reject(key, str(error), text)


def _convert(raw: RawConfig) -> Config:
    while True:
        try:
            return msgspec.convert(raw.nested(), Config)
        except msgspec.ValidationError as error:
            text, _, path = str(error).partition(" - at `$.")
            key = path.rstrip("`").split("[")[0] or "configuration"
            key = key if key in BY_KEY else key.split(".")[0]
            with raw.collecting_errors():
                rule = _describe_type_error(text)
                wants_list = rule.startswith("must be a list") and key in BY_KEY
                raw.reject(key, f'{rule}; write ["{BY_KEY[key].metavar}"]' if wants_list else rule)
            del raw.values[key]


def _describe_type_error(text: str) -> str:
    """Reword a msgspec type error: "Expected `int`, got `str`" becomes "must be an integer, not text"."""
    words = {"str": "text", "int": "an integer", "bool": "true or false", "array": "a list", "object": "a table"}
    expected, _, got = text.removeprefix("Expected ").partition(", got ")
    expected_type, actual_type = expected.strip("`"), got.strip("`")
    return f"must be {words.get(expected_type, expected_type)}, not {words.get(actual_type, actual_type)}"
