"""Parse the network configuration of the CNI plugin. No I/O.

Instance settings are converted to labels, so that :mod:`discovery.containers.model.labels` validates them::

    {"type": "discovery-cni", "servers": ["http://127.0.0.1:8500"], "service": "web", "ports": {"http": 8080},
     "namespace": "default", "ttl": "10s", "tags": ["v2"], "meta": {"version": "2.1"}, "wait": "1s"}

The service name is the first of: ``DISCOVERY_SERVICE`` in ``CNI_ARGS``, ``discovery.service`` in ``args.cni.labels``
(CNI conventions: ``[{"key": "discovery.service", "value": "web"}]``), ``service``, and ``K8S_POD_NAME`` in
``CNI_ARGS``. The instance id is the first of: ``DISCOVERY_ID``, the label ``discovery.id``, ``K8S_POD_NAME``, and the
container id. The namespace is the first of: ``DISCOVERY_NAMESPACE``, the label ``discovery.namespace``, ``namespace``,
and ``K8S_POD_NAMESPACE``.
"""

import os
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from discovery.base import limits
from discovery.base.syntax import inputs
from discovery.base.validation import address_rules, name_rules
from discovery.containers.model import labels, services
from discovery.integrations.hooks.cni_protocol import ERR_INVALID_CONFIG, CniError

KEYS: Final = frozenset(
    {
        "cniVersion",
        "name",
        "type",
        "prevResult",
        "args",
        "runtimeConfig",
        "capabilities",
        "ipMasq",
        "ipam",
        "dns",
        "servers",
        "token_file",
        "directory",
        "wait",
        "required",
        "service",
        "namespace",
        "ports",
        "ttl",
        "tags",
        "meta",
        "weight",
        "priority",
        "dns_ttl",
        "port",
        "cniVersions",
        "disableCheck",
        "disableGC",
    }
)
DEFAULT_WAIT_S: Final = 1.0
_RESERVED_PREFIX: Final = "cni.dev/"  # of the keys that a runtime may add
_NAMESPACE: Final = f"{labels.PREFIX}namespace"
_SCALAR_KEYS: Final = ("namespace", "ttl", "weight", "priority", "dns_ttl", "service")
_ARG_LABELS: Final = {"DISCOVERY_SERVICE": "service", "DISCOVERY_NAMESPACE": "namespace", "DISCOVERY_ID": "id"}


class NetworkConfig(NamedTuple):
    """The plugin's settings that do not describe the instance."""

    servers: list[str]
    token_file: str
    directory: str
    wait_s: float
    required: bool
    name: str


def parse_network(config: Mapping[str, Any]) -> NetworkConfig:
    """Validate the configuration and return the plugin's settings. Raises :class:`CniError` naming the key."""
    unknown = sorted(key for key in set(config) - KEYS if not key.startswith(_RESERVED_PREFIX))
    if unknown:
        raise CniError(ERR_INVALID_CONFIG, f"unknown key {unknown[0]}", f"valid keys: {', '.join(sorted(KEYS))}")
    servers: list[str] = _parse(config, "servers", _servers, [])
    wait_s = _parse(config, "wait", inputs.duration_s, DEFAULT_WAIT_S)
    if not 0 <= wait_s <= limits.CNI_WAIT_S_MAX:
        raise CniError(ERR_INVALID_CONFIG, f"wait must be 0 to {limits.CNI_WAIT_S_MAX:g} s")
    return NetworkConfig(
        servers,
        os.path.expanduser(_value(config, "token_file", str, "")),
        directory(config),
        wait_s,
        _parse(config, "required", inputs.boolean, False),
        _value(config, "name", str, ""),
    )


def directory(config: Mapping[str, Any]) -> str:
    """Return the record directory, or an empty string for the default. Raises :class:`CniError`."""
    path: str = _value(config, "directory", str, "")
    return os.path.expanduser(path)


def _parse[Parsed](config: Mapping[str, Any], key: str, parser: Callable[[Any], Parsed], default: Parsed) -> Parsed:
    try:
        return default if config.get(key) is None else parser(config[key])
    except inputs.InvalidValue as error:
        raise CniError(ERR_INVALID_CONFIG, f"{key} {error}") from None


def _servers(value: object) -> list[str]:
    urls = inputs.comma_list(value) if isinstance(value, str) else inputs.one_or_many(value)
    if not all(isinstance(url, str) for url in urls):
        raise inputs.InvalidValue("must be URLs: http://HOST:PORT")
    for url in urls:
        inputs.server_url(url)
    return urls  # as written, because the scheme of a bare host depends on the token


def _value(config: Mapping[str, Any], key: str, kind: type, default: Any) -> Any:
    value = default if config.get(key) is None else config[key]
    if not isinstance(value, kind):
        raise CniError(ERR_INVALID_CONFIG, f"{key} must be of type {kind.__name__}")
    return value


def parse_args(text: str) -> dict[str, str]:
    """Parse ``CNI_ARGS`` (``KEY=VALUE;KEY=VALUE``). Parts without ``=`` are ignored."""
    pairs = (part.partition("=") for part in text.split(";"))
    return {key.strip(): value for key, equals, value in pairs if equals}


def instance_labels(config: Mapping[str, Any], args: Mapping[str, str]) -> dict[str, str]:
    """Return the labels of a container on this network. The result is empty if it has no service name.

    Raises:
        CniError: a label is invalid. The message names every invalid label.
    """
    config = {key: value for key, value in config.items() if value is not None}
    if "port" in config and "ports" in config:
        raise CniError(ERR_INVALID_CONFIG, "ports cannot be combined with port; use one of them")
    result = {labels.PREFIX + key: _text(key, config[key]) for key in _SCALAR_KEYS if key in config}
    result |= _port_labels(config.get("ports", config.get("port")))
    if "tags" in config:
        result[f"{labels.PREFIX}tags"] = ",".join(_text("tags", tag) for tag in inputs.one_or_many(config["tags"]))
    meta = _value(config, "meta", dict, {})
    result |= {f"{labels.PREFIX}meta.{key}": _text("meta", value) for key, value in meta.items() if value is not None}
    result |= _args_labels(config)
    result |= {labels.PREFIX + name: args[key] for key, name in _ARG_LABELS.items() if args.get(key)}
    pod = args.get("K8S_POD_NAME", "")
    if pod and labels.SERVICE not in result:
        result[labels.SERVICE] = _derived_name("K8S_POD_NAME", pod, "service")
    if result and _NAMESPACE not in result and (namespace := _pod_namespace(args)):
        result[_NAMESPACE] = _derived_name("K8S_POD_NAMESPACE", namespace, "namespace")
    try:
        services.parse_hook_services(result)
    except labels.InvalidLabels as error:
        raise CniError(ERR_INVALID_CONFIG, f"invalid instance settings: {error}") from error
    return result


def _pod_namespace(args: Mapping[str, str]) -> str:
    """Return the Kubernetes namespace, if any. Podman 3 and older send the container's name instead, and no pod UID."""
    namespace = args.get("K8S_POD_NAMESPACE", "")
    return "" if namespace == args.get("K8S_POD_NAME") and not args.get("K8S_POD_UID") else namespace


def _derived_name(variable: str, value: str, key: str) -> str:
    if errors := name_rules.name(value.lower(), key):
        raise CniError(
            ERR_INVALID_CONFIG,
            f"{variable} {value[:128]!r} cannot be used as a {key} name: it {errors[0].rule}",
            f'set "{key}" in the network configuration, or DISCOVERY_{key.upper()} in CNI_ARGS',
        )
    return value


def _port_labels(ports: Any) -> dict[str, str]:
    """Convert ``{"http": 8080, "dns": "53/udp"}``, or one or several ports, to labels."""
    if not isinstance(ports, dict):
        texts = [_text("ports", port) for port in inputs.one_or_many(ports)]
        return {f"{labels.PREFIX}port": ",".join(texts)} if texts else {}
    return {f"{labels.PREFIX}port.{name}": _text("ports", port) for name, port in ports.items()}


def _args_labels(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the ``discovery.`` labels in ``args.cni.labels`` (CNI conventions)."""
    args = config.get("args")
    conventional = args.get("cni") if isinstance(args, dict) else None
    entries = (conventional.get("labels") if isinstance(conventional, dict) else conventional) or []
    try:
        pairs = {pair["key"]: pair["value"] for pair in entries}
    except (TypeError, KeyError) as error:
        raise CniError(ERR_INVALID_CONFIG, 'args.cni.labels must be [{"key": KEY, "value": VALUE}]') from error
    return {key: _text(key, value) for key, value in pairs.items() if str(key).startswith(labels.PREFIX)}


def _text(key: str, value: Any) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise CniError(ERR_INVALID_CONFIG, f"{key} must be a string or a number")
    return f"{value:g}" if isinstance(value, float) else str(value)


def result_addresses(previous: Any) -> list[str]:
    """Return the distinct valid addresses in the previous plugins' result, without prefix lengths."""
    ips = previous.get("ips") if isinstance(previous, dict) else None
    cidrs = [ip.get("address") for ip in ips or () if isinstance(ip, dict)] if isinstance(ips, list) else []
    addresses = (address_rules.canonical_address(text.partition("/")[0]) for text in cidrs if isinstance(text, str))
    return [address for address in dict.fromkeys(addresses) if address_rules.address_rule(address) is None]
