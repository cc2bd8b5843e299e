"""Warn about Consul's agent settings in service files, which this agent ignores. No I/O.

Users point ``services_dir`` at Consul's configuration directory, which also has settings such as ``datacenter``. They
get a warning only if this agent is configured to behave differently.
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from discovery.base.config.schema import Config
from discovery.base.syntax import inputs
from discovery.host.agent.files.model import File

_WILDCARDS: Final = ("0.0.0.0", "::", "[::]")  # noqa: S104


class _Setting(NamedTuple):
    """A setting of Consul.

    Args:
        keys: its names, separated by spaces. A dot leads into an object.
        is_met: returns whether this agent behaves as a value asks. The value may have any type.
    """

    keys: str
    remedy: str
    is_met: Callable[[Any, Config], object] = lambda value, config: False


def _serves_zone(name: str, config: Config) -> bool:
    return name.lower().rstrip(".") in config.dns.consul_zones


def _has_address(address: str, config: Config) -> bool:
    return address in (*_WILDCARDS, config.agent.address) or ("{{" in address and bool(config.agent.address))


def _has_node_ttl(ttl: str, config: Config) -> bool:
    return inputs.duration_ms(ttl) == config.dns.ttl * 1000


def _has_service_ttl(ttls: dict[str, str], config: Config) -> bool:
    own = min(config.dns.ttl, config.dns.service_ttl)
    return all(inputs.duration_ms(ttl) == own * 1000 for ttl in ttls.values())


def _has_port(port: int, listeners: tuple[str, ...]) -> bool:
    return port < 0 or any(listener.endswith(f":{port}") for listener in listeners)


def _has_hosts(hosts: str, listeners: tuple[str, ...]) -> bool:
    own = {listener.rpartition(":")[0].strip("[]") for listener in listeners}
    return not own.isdisjoint(_WILDCARDS) or own.issuperset(host.strip("[]") for host in hosts.split())


_SETTINGS: Final = (
    _Setting("datacenter", "set --datacenter", lambda value, config: value.lower() == config.datacenter),
    _Setting("domain alt_domain", "add it with --dns-consul-zone", _serves_zone),
    _Setting("node_name", "set --id", lambda value, config: value.lower() == config.id),
    _Setting("node_meta", "set --agent-meta", lambda value, config: value.items() <= config.agent.meta.items()),
    _Setting("advertise_addr advertise_addr_ipv4 advertise_addr_ipv6 bind_addr", "set --agent-address", _has_address),
    _Setting("locality", "set --locality", lambda value, config: config.agent.locality),
    _Setting("recursors recursor", "set --dns-forward", lambda value, config: config.dns.forward),
    _Setting("dns_config.only_passing", "set --dns-only-passing", lambda value, config: config.dns.only_passing),
    _Setting("dns_config.node_ttl", "set --dns-ttl", _has_node_ttl),
    _Setting("dns_config.service_ttl", "set --dns-ttl and --dns-service-ttl", _has_service_ttl),
    _Setting(
        "dns_config.a_record_limit dns_config.udp_answer_limit",
        "set --dns-max-answers",
        lambda value, config: value == config.dns.max_answers,
    ),
    _Setting("ports.dns", "set --dns-listen", lambda value, config: _has_port(value, config.dns.listen)),
    _Setting("ports.http", "set --http-listen", lambda value, config: _has_port(value, config.http.listen)),
    _Setting("ports.https", "set --http-listen and --http-cert", lambda value, config: value < 0 or config.http.cert),
    _Setting("addresses.dns", "set --dns-listen", lambda value, config: _has_hosts(value, config.dns.listen)),
    _Setting(
        "addresses.http addresses.https",
        "set --http-listen",
        lambda value, config: _has_hosts(value, config.http.listen),
    ),
    _Setting(
        "client_addr",
        "set --dns-listen and --http-listen",
        lambda value, config: _has_hosts(value, config.dns.listen) and _has_hosts(value, config.http.listen),
    ),
    _Setting(
        "enable_script_checks enable_local_script_checks",
        "set --checks-scripts",
        lambda value, config: config.checks.scripts,
    ),
    _Setting(
        "acl.default_policy acl_default_policy",
        "set --http-anonymous",
        lambda value, config: value != "deny" or config.http.anonymous != "operate",
    ),
    _Setting(
        "acl.tokens.default acl.tokens.config_file_service_registration acl_token",
        "give each definition a token, and set --http-anonymous for clients without one",
    ),
    _Setting("translate_wan_addrs", "use --network to give each network its own addresses"),
    _Setting("watches", "no handler runs; run `consul watch` against this agent for each"),
    _Setting("enable_agent_tls_for_checks", "checks send no client certificate; use a script check for that"),
    _Setting("config_entries", "configuration entries are not supported; use a service's policy for its failover"),
)


def warnings(files: Mapping[str, File], config: Config) -> list[str]:
    """Return a warning for each setting that this agent's configuration does not match. It shows no value."""
    found = []
    for setting in _SETTINGS:
        for key in setting.keys.split():
            paths = [path for path, file in files.items() if _get(file.settings, key) is not None]
            if not paths:
                continue
            path = paths[-1]  # as in Consul, the last file wins
            value = _get(files[path].settings, key)
            if value and not _is_met(setting, value, config):
                found.append(f"{path}: {key} is ignored: {setting.remedy}")
    return found


def _get(value: Any, key: str) -> Any:
    for name in key.split("."):
        value = value.get(name) if isinstance(value, dict) else None
    return value


def _is_met(setting: _Setting, value: object, config: Config) -> bool:
    with contextlib.suppress(AttributeError, TypeError, ValueError):  # Consul would refuse the value
        return bool(setting.is_met(value, config))
    return False
