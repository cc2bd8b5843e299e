"""Convert a TOML service file, which has the field names of ``/api/v1``, to a Consul definition. No I/O."""

import difflib
from collections.abc import Callable, Mapping
from typing import Any, Final

from discovery.base.reserved_keys.agents import LOCALITY_RULE, is_locality
from discovery.base.reserved_keys.catalog_names import NAMESPACE
from discovery.base.syntax import inputs
from discovery.base.system import user_files
from discovery.base.traffic import placement
from discovery.base.traffic.default_port import PREFERRED_NAME
from discovery.host.agent.files.model import DEFINITIONS_MAX, InvalidFile

INTERVAL_DEFAULT: Final = "10s"
_SECTIONS: Final = ("services", "service", "checks", "check")
_SERVICE: Final = (
    "name", "id", "namespace", "address", "port", "ports", "tags", "meta", "weight", "token", "checks", "check",
    "locality",
)  # fmt: skip
_RENAMED: Final = {
    "id": "CheckID",
    "name": "Name",
    "notes": "Notes",
    "status": "Status",
    "token": "Token",
    "success_threshold": "SuccessBeforePassing",
    "failure_threshold": "FailuresBeforeCritical",
    "tls_server_name": "TLSServerName",
    "tls_skip_verify": "TLSSkipVerify",
    "method": "Method",
    "headers": "Header",
    "body": "Body",
    "args": "Args",
}
_DURATIONS: Final = {"interval": "Interval", "timeout": "Timeout", "ttl": "TTL"}
_COMMON: Final = ("type", "id", "name", "notes", "status", "token")
_RUN: Final = ("interval", "timeout", "success_threshold", "failure_threshold")
_TCP: Final = (*_RUN, "target", "port")
_TLS: Final = ("tls_server_name", "tls_skip_verify")
_HTTP: Final = (*_TCP, "path", "method", "headers", "body")
_CHECK_FIELDS: Final = {
    "http": _HTTP,
    "https": (*_HTTP, *_TLS),
    "tcp": _TCP,
    "grpc": (*_TCP, *_TLS, "service", "tls"),
    "script": (*_RUN, "args"),
    "ttl": ("ttl",),
}

Table = Mapping[str, Any]


def convert(text: str) -> dict[str, Any]:
    """Return the services and node checks of a file as a Consul document. Raises InvalidFile."""
    try:
        document = user_files.parse_toml(text, "")
        _require_known(document, _SECTIONS)
        return {
            "services": _each("service", document, _service),
            "checks": _each("check", document, lambda check: _check(check, "", {})),
        }
    except user_files.InvalidFile as error:
        raise InvalidFile(error.rule if error.line is None else f"line {error.line}: {error.rule}") from None
    except ValueError as error:
        raise InvalidFile(str(error)) from None


def _each(kind: str, parent: Table, parse: Callable[[Table], dict[str, Any]]) -> list[dict[str, Any]]:
    """Parse the tables under the singular and the plural key. An error names the table."""
    parsed = []
    tables = _listed(parent.get(kind)) + _listed(parent.get(f"{kind}s"))
    if len(tables) > DEFINITIONS_MAX:
        raise ValueError(f"has more than {DEFINITIONS_MAX} definitions")
    for number, table in enumerate(tables, 1):
        if not isinstance(table, dict):
            raise ValueError(f'"{kind}s" must be a list of tables, such as [[{kind}s]]')
        try:
            parsed.append(parse(table))
        except ValueError as error:
            label = table.get("id") or table.get("name")
            raise ValueError(f"{kind} {repr(label[:60]) if isinstance(label, str) else number}: {error}") from None
    return parsed


def _listed(value: object) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def _require_known(table: Table, known: tuple[str, ...]) -> None:
    for name in table:
        if name not in known:
            nearest = difflib.get_close_matches(name.lower(), known, 1)
            remedy = f'did you mean "{nearest[0]}"?' if nearest else f"use one of {', '.join(known)}"
            raise ValueError(f'unknown field "{name[:60]}": {remedy}')


def _text(table: Table, name: str) -> str:
    value = table.get(name, "")
    if not isinstance(value, str):
        raise ValueError(f'"{name}" must be a string')
    return value.strip()


def _service(table: Table) -> dict[str, Any]:
    _require_known(table, _SERVICE)
    if _text(table, "namespace").lower() not in ("", NAMESPACE):
        raise ValueError(f'"namespace" must be {NAMESPACE}: use `discovery register` for other namespaces')
    ports = _ports(table)
    address = _text(table, "address")
    service = {name: table[name] for name in ("name", "id", "address", "meta", "token") if name in table}
    service |= {
        "tags": _listed(table.get("tags")),
        "checks": _each("check", table, lambda c: _check(c, address, ports)),
    }
    if locality := _text(table, "locality").lower():
        if not is_locality(locality):
            raise ValueError(f'"locality" {LOCALITY_RULE}')
        service["locality"] = placement.to_consul(locality)
    if "weight" in table:
        service["weights"] = {"passing": table["weight"], "warning": table["weight"]}
    if "" in ports:
        service["port"] = ports[""]
    elif ports:
        main = PREFERRED_NAME if PREFERRED_NAME in ports else next(iter(ports))
        service["ports"] = [{"name": name, "port": port, "default": name == main} for name, port in ports.items()]
    return service


def _ports(table: Table) -> dict[str, int]:
    """Return the ports by name. The name of an unnamed port is empty."""
    if "port" in table and "ports" in table:
        raise ValueError('"port" and "ports" are both set: remove one')
    field = "port" if "port" in table else "ports"
    value = table.get(field, {})
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    ports = value if isinstance(value, dict) else {"": value}
    if not all(isinstance(port, int) and not isinstance(port, bool) for port in ports.values()):
        raise ValueError(f'"{field}" must be a number, or numbers by name such as {{ http = 8080 }}')
    return {name.lower(): port for name, port in ports.items()}


def _check_type(table: Table) -> str:
    """Return the stated type of a check, or else the one that its fields imply."""
    if stated := _text(table, "type"):
        return stated.lower()
    if "args" in table:
        return "script"
    return "ttl" if "ttl" in table else ""


def _check(table: Table, address: str, ports: Mapping[str, int]) -> dict[str, Any]:
    kind = _check_type(table)
    if kind not in _CHECK_FIELDS:
        raise ValueError(f'"type" must be one of {", ".join(_CHECK_FIELDS)}')
    _require_known(table, (*_COMMON, *_CHECK_FIELDS[kind]))
    check = {} if kind == "ttl" else {"Interval": INTERVAL_DEFAULT}
    check |= {field: table[name] for name, field in _RENAMED.items() if name in table}
    check |= {field: _duration(name, table[name]) for name, field in _DURATIONS.items() if name in table}
    if kind in ("script", "ttl"):
        required = "args" if kind == "script" else "ttl"
        if not table.get(required):
            raise ValueError(f'"{required}" is required')
        return check
    endpoint = _endpoint(table, address, ports)
    if kind == "tcp":
        return check | {"TCP": endpoint}
    if kind == "grpc":
        service = _text(table, "service")
        return check | {"GRPC": f"{endpoint}/{service}" if service else endpoint, "GRPCUseTLS": table.get("tls", False)}
    return check | {"HTTP": f"{kind}://{endpoint}/{_text(table, 'path').removeprefix('/')}"}


def _endpoint(table: Table, address: str, ports: Mapping[str, int]) -> str:
    """Return ``HOST:PORT`` of a check. It defaults to the service's address, or loopback, and its first port."""
    host = _text(table, "target") or address or "localhost"
    first_port = next(iter(ports.values()), None)
    port = table.get("port", first_port)
    number = ports.get(port.lower()) if isinstance(port, str) else port
    if not isinstance(number, int) or isinstance(number, bool):
        raise ValueError('"port" must be a number, or the name of a port of the service')
    return inputs.join_host_port(host, number)


def _duration(name: str, value: object) -> str:
    try:
        return f"{inputs.duration_ms(value)}ms"
    except ValueError as error:
        raise ValueError(f'"{name}" {error}') from None
