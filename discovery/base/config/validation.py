"""Validate the configuration beyond its types: addresses, ids, limits, files and security.

Each rule is a function of the entire configuration. It reports an error through
:class:`~discovery.base.config.schema.RawConfig`, which knows the source of each value. This module also fills in the
advertised addresses.
"""

import ipaddress
import json
import os
import re
import socket
from collections.abc import Callable, Mapping, Sized
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from discovery.base import feature_levels, limits, model
from discovery.base.access.acl import ANONYMOUS, INHERIT, READ_SERVICES
from discovery.base.config import cluster_secret, copy_command, static_names, upstreams
from discovery.base.config.addresses import (
    HOST_NAME,
    PEER_RULE,
    WILDCARDS,
    advertised_host,
    is_engine_url,
    is_loopback,
    is_wildcard,
    listen_address,
    parse_ip,
    split_address,
    split_url,
)
from discovery.base.config.schema import AUTO, OPTIONS, Config, RawConfig, value_of, with_value
from discovery.base.credentials import client_tls, server_tls, tsig_keyfile
from discovery.base.errors import ConfigError
from discovery.base.naming import environments
from discovery.base.naming.zones import is_reverse, is_within
from discovery.base.reserved_keys import overlay_blocks
from discovery.base.reserved_keys.agents import LOCALITY_RULE, is_locality
from discovery.base.syntax import inputs
from discovery.base.system import user_files
from discovery.base.system.host import label as host_label
from discovery.base.validation.address_rules import canonical_host, host_rule

CERT_LIFETIME_S_MIN: Final = 5
CERT_LIFETIME_S_MAX: Final = 3650 * 86400
DATACENTER: Final = re.compile(r"[a-z0-9_-]{1,63}")
RESERVED_DATACENTERS: Final = ("service", "node", "query", "addr")  # they would be ambiguous in DNS names
META_KEY: Final = re.compile(rf"[A-Za-z0-9_-]{{1,{limits.META_KEY_CHARS_MAX}}}")
_WITHOUT_DATA: Final = (
    "; if the data directory is lost or was moved aside, move this configuration file aside too. Then run "
    "`discovery join` again or, if no other node is left, `discovery init --restore BACKUP --ca CA` (docs/recovery.md)"
)


def validate(config: Config, raw: RawConfig) -> Config:
    """Return the normalized configuration. Record errors in ``raw``, and reset invalid options to their defaults."""
    valid = config
    for rule in _RULES:
        errors = collect_errors(rule, config, raw)
        raw.errors += errors
        for error in errors:
            valid = without_invalid(valid, error)
    raw.warnings = list(dict.fromkeys(raw.warnings))  # a rule runs again after each error
    return _normalize(valid, raw)


def collect_errors(rule: Callable[[Config, RawConfig], None], config: Config, raw: RawConfig) -> list[ConfigError]:
    """Return all errors of one rule. Rerun it without each invalid value until it passes or repeats itself."""
    errors: list[ConfigError] = []
    while True:
        try:
            rule(config, raw)
            return errors
        except ConfigError as error:
            before, config = config, without_invalid(config, error)
            if config == before and error.errors[0].field in {earlier.errors[0].field for earlier in errors}:
                return errors  # this error is only a consequence of removing the invalid value
            errors.append(error)
            if config == before:
                return errors


def without_invalid(config: Config, error: ConfigError) -> Config:
    """Return ``config`` without the invalid entry, or with the invalid option reset to its default."""
    [field_error] = error.errors
    key = field_error.field
    remaining = _remaining_entries(value_of(config, key), field_error.value)
    return with_value(config, key, remaining or value_of(Config(), key))


def _remaining_entries(entries: object, value: object) -> object:
    """Return a list or table without the entry that contains ``value``, or ``None`` if there is no such entry."""
    if isinstance(entries, tuple) and value in entries:
        return tuple(entry for entry in entries if entry != value)
    if isinstance(entries, dict):
        remaining = {key: item for key, item in entries.items() if value not in (key, item, *_tuple_items(item))}
        return remaining if len(remaining) < len(entries) else None
    return None


def _check_count(key: str, items: Sized, count_max: int, noun: str, raw: RawConfig) -> None:
    if len(items) > count_max:
        raw.reject(key, f"must list at most {count_max} {noun}", len(items))


def _tuple_items(item: object) -> tuple[object, ...]:
    return item if isinstance(item, tuple) else ()


# Identity, addresses and security


def _check_identity(config: Config, raw: RawConfig) -> None:
    if not model.is_label(config.id):
        raw.reject("id", "must be a DNS label: a-z, 0-9 and hyphens, at most 63", config.id)
    if config.peers and "id" not in raw.origins:
        raw.reject("id", "is required with peers")
    if not config.data_dir:
        raw.reject("data_dir", "must not be empty")
    if raw.origins.get("restore") == "--restore" and not config.restore:
        raw.reject("restore", "must not be empty, or the cluster would start without its data; is a variable unset?")


def _check_zones(config: Config, raw: RawConfig) -> None:
    _check_zone_name("zone", config.zone, raw)
    names = _named_consul_zones(config)
    _check_count("dns.consul_zone", names, limits.DNS_EXTRA_ZONES_MAX, "zones", raw)
    zone = inputs.name(config.zone)
    for text in names:
        _check_zone_name("dns.consul_zone", text, raw)
        consul = inputs.name(text)
        if text.lower() in (AUTO, "off"):
            raw.reject("dns.consul_zone", "must not list auto or off with other names; name the zone consul", text)
        if is_within(zone, consul) or is_within(consul, zone):
            raw.reject("dns.consul_zone", "must not contain the main zone or be part of it", text)
        if any(consul != other and is_within(consul, other) for other in map(inputs.name, names)):
            raw.reject("dns.consul_zone", "must not list a zone below another", text)


def _named_consul_zones(config: Config) -> list[str]:
    """Return the names that the configuration gives the Consul zone. There are none for ``auto`` and ``off``."""
    names = inputs.comma_list(config.dns.consul_zone)
    return [] if set(map(str.lower, names)) in ({AUTO}, {"off"}) else names


def _check_agent(config: Config, raw: RawConfig) -> None:
    if not DATACENTER.fullmatch(config.datacenter.lower()):
        raw.reject("datacenter", "must have 1..63 letters, digits, hyphens or underscores", config.datacenter)
    if config.datacenter.lower() in RESERVED_DATACENTERS:
        raw.reject("datacenter", f"must not be one of {', '.join(RESERVED_DATACENTERS)}", config.datacenter)
    address = canonical_host(config.agent.address)
    if config.agent.address and (address in WILDCARDS or host_rule(address) is not None):
        rule = "must be an IP address or a host name that other hosts can reach, without a port"
        raw.reject("agent.address", rule, config.agent.address)
    if config.agent.locality and not is_locality(config.agent.locality.lower()):
        raw.reject("agent.locality", LOCALITY_RULE, config.agent.locality)
    if len(config.agent.meta) > limits.META_PAIRS_MAX:
        raw.reject("agent.meta", f"must have at most {limits.META_PAIRS_MAX} entries", len(config.agent.meta))
    for key, value in config.agent.meta.items():
        if not META_KEY.fullmatch(key):
            rule = f"must have keys of 1..{limits.META_KEY_CHARS_MAX} letters, digits, hyphens or underscores"
            raw.reject("agent.meta", rule, key)
        if len(value) > limits.META_VALUE_CHARS_MAX:
            raw.reject("agent.meta", f"must have values of at most {limits.META_VALUE_CHARS_MAX} characters", key)


def _check_http_hosts(config: Config, raw: RawConfig) -> None:
    for name in config.http.hosts:
        if not HOST_NAME.fullmatch(name.removeprefix("*.")):
            rule = "must be host names without a port, such as consul.example.com or *.example.com"
            raw.reject("http.hosts", rule, name)


def _check_zone_name(key: str, text: str, raw: RawConfig) -> None:
    zone = inputs.name(text)
    if not zone or len(zone) > limits.ZONE_CHARS_MAX:
        raw.reject(key, f"must have 1..{limits.ZONE_CHARS_MAX} characters", text)
    if not all(model.is_label(label) for label in zone.split(".")):
        raw.reject(key, "must be DNS labels joined by dots", text)


def _check_peers(config: Config, raw: RawConfig) -> None:
    for peer, address in config.peers.items():
        if not model.is_label(peer):
            raw.reject("peers", "must have peer ids that are DNS labels", peer)
        _check_host_port("peers", f"{PEER_RULE} ({peer})", address, raw)
    if len(set(config.peers) | {config.id}) > limits.PEERS_MAX:
        raw.reject("peers", f"must describe a cluster of at most {limits.PEERS_MAX} nodes")
    others = [address for peer, address in config.peers.items() if peer != config.id]
    if len(set(others)) != len(others):
        raw.reject("peers", "must give each peer its own address")


def _check_host_port(key: str, rule: str, text: str, raw: RawConfig) -> None:
    parts = split_address(text)
    if parts is None or parts[1] == 0 or not (parse_ip(parts[0]) or HOST_NAME.fullmatch(parts[0])):
        raw.reject(key, rule, text)
    if parts[0] in WILDCARDS:
        raw.reject(key, "must be an address that other hosts can connect to", text)


def _check_listeners(config: Config, raw: RawConfig) -> None:
    for key in ("http.listen", "dns.listen", "dns.tls_listen", "dns.https_listen", "xds.listen"):  # Raft has only one
        addresses = value_of(config, key)
        if not addresses and key in ("http.listen", "dns.listen"):
            raw.reject(key, "must list at least one address")
        if len(set(addresses)) != len(addresses):
            raw.reject(key, "lists an address twice")


def _check_advertised(config: Config, raw: RawConfig) -> None:
    if config.http.advertise:
        url = split_url(config.http.advertise)
        if (
            url.scheme not in (("https",) if config.http.cert else ("http", "https"))
            or not url.netloc
            or url.path.rstrip("/")
            or url.query
            or url.fragment
            or "@" in url.netloc
        ):
            example = "https://10.0.0.1:8500, as --http-cert is set" if config.http.cert else "http://10.0.0.1:8500"
            raw.reject("http.advertise", f"must be a URL such as {example}", config.http.advertise)
        with_port = url.netloc if split_address(url.netloc) else f"{url.netloc}:80"
        _check_host_port("http.advertise", "must be http://HOST:PORT", with_port, raw)
    _check_own_ip("dns.advertise", config.dns.advertise, raw)
    if config.raft.advertise:
        _check_host_port("raft.advertise", PEER_RULE, config.raft.advertise, raw)
    if set(config.peers) - {config.id}:
        _check_advertise_required(config, raw)


def _check_external_url(config: Config, raw: RawConfig) -> None:
    if config.http.cert and config.http.external_url.startswith("http://"):
        raw.reject("http.external_url", "must start with https://, as --http-cert is set", config.http.external_url)


def _check_own_ip(key: str, text: str, raw: RawConfig) -> None:
    if text and (parse_ip(text) is None or text in WILDCARDS):
        raw.reject(key, "must be an IP address that other hosts can reach", text)


def _check_advertise_required(config: Config, raw: RawConfig) -> None:
    raft = config.raft.advertise or config.peers.get(config.id, "")
    for key, advertised, addresses in (
        ("http.advertise", config.http.advertise, config.http.listen),
        ("dns.advertise", config.dns.advertise, config.dns.listen),
        ("raft.advertise", raft, (config.raft.listen,)),
    ):
        if not advertised and all(is_wildcard(address) for address in addresses):
            raw.reject(key, f"is required with peers when the listen address is a wildcard ({addresses[0]})")


def check_exposure(config: Config, raw: RawConfig) -> None:
    """Reject listeners on non-loopback addresses that have no authentication, unless it was waived explicitly."""
    if not is_loopback(config.raft.listen) and not config.raft.secret_file and not config.tls.cert:
        raw.reject(
            "raft.listen",
            "a non-loopback address needs certificates (--tls-cert, --tls-key, --tls-ca) or a cluster secret "
            "(--raft-secret-file)",
            config.raft.listen,
        )
    permitted = config.http.insecure or config.http.anonymous in ("none", READ_SERVICES, "read")
    for key, addresses in (("http.listen", config.http.listen), ("xds.listen", config.xds.listen)):
        for address in addresses:
            if not is_loopback(address) and not permitted:
                rule = (
                    "a non-loopback address needs --http-anonymous none (or read-services), so that clients must use a "
                    "token, or --http-insecure"
                )
                raw.reject(key, rule, address)


def _check_secret(config: Config, raw: RawConfig) -> None:
    if not config.raft.secret_file:
        return
    try:
        cluster_secret.read(config.raft.secret_file)
    except user_files.InvalidFile as error:
        raw.reject("raft.secret_file", error.reason, config.raft.secret_file)


def read_secret(config: Config) -> bytes | None:
    """Return the cluster secret, or ``None`` if the node has none. Raises InvalidFile, which is a ValueError."""
    return cluster_secret.in_use(config.raft.secret_file, config.data_dir)


def _check_peer_certificate(config: Config, raw: RawConfig) -> None:
    """Reject unusable peer certificate files.

    Accept an expired certificate, so that the node can still serve its data.
    """
    paths = {"cert": config.tls.cert, "key": config.tls.key, "ca": config.tls.ca}
    if not any(paths.values()) and not config.tls.ca_key:
        return
    for part, path in paths.items():
        if not path:
            raw.reject(f"tls.{part}", "is required: --tls-cert, --tls-key and --tls-ca must be set together")

    try:
        server_tls.load(server_tls.TlsFiles(config.tls.cert, config.tls.key, config.tls.ca), config.id)
    except server_tls.InvalidCertificate as error:
        file = Path(paths[error.part]).absolute()
        was_moved = file.is_relative_to(Path(config.data_dir).absolute()) and not os.path.lexists(file)
        remedy = _WITHOUT_DATA if was_moved else ""
        raw.reject(f"tls.{error.part}", f"{error}{remedy}")


def _check_https_certificate(config: Config, raw: RawConfig) -> None:
    """Reject unusable HTTPS certificate files. Accept an expired certificate."""
    http = config.http
    if not (http.cert or http.key or http.client_ca):
        return
    for part, path in (("cert", http.cert), ("key", http.key)):
        if not path:
            raw.reject(f"http.{part}", "is required for HTTPS: set both --http-cert and --http-key")

    try:
        server_tls.load_https(server_tls.TlsFiles(http.cert, http.key, http.client_ca), advertised_host(config))
    except server_tls.InvalidCertificate as error:
        raw.reject("http.client_ca" if error.part == "ca" else f"http.{error.part}", str(error))


# Numbers and backups


def _check_ranges(config: Config, raw: RawConfig) -> None:
    for key, value, minimum, maximum in (
        ("http.rate_limit", config.http.rate_limit, 0, limits.HTTP_RATE_MAX),
        ("backup.interval", config.backup.interval, 1, limits.BACKUP_INTERVAL_S_MAX),
        ("backup.keep", config.backup.keep, 1, limits.BACKUP_KEEP_MAX),
        ("backup.max_mib", config.backup.max_mib, 1, limits.BACKUP_MIB_MAX),
        ("backup.copy_timeout", config.backup.copy_timeout, 1, limits.BACKUP_INTERVAL_S_MAX),
        ("tls.cert_lifetime", config.tls.cert_lifetime, CERT_LIFETIME_S_MIN, CERT_LIFETIME_S_MAX),
        ("dns.workers", config.dns.workers, 1, limits.DNS_WORKERS_MAX),
        ("dns.linger", config.dns.linger, 0, limits.DNS_LINGER_S_MAX),
        ("dns.ttl", config.dns.ttl, 0, limits.DNS_TTL_S_MAX),
        ("dns.service_ttl", config.dns.service_ttl, 0, limits.DNS_TTL_S_MAX),
        ("dns.udp_max", config.dns.udp_max or limits.DNS_UDP_BYTES_DEFAULT, 512, limits.DNS_UDP_BYTES_MAX),
        ("dns.max_answers", config.dns.max_answers, 1, limits.DNS_ANSWERS_MAX),
        ("dns.rate_limit", config.dns.rate_limit, 0, limits.DNS_RATE_MAX),
        ("dns.rate_slip", config.dns.rate_slip, 0, limits.DNS_RATE_MAX),
        ("dns.query_log", config.dns.query_log, 0, limits.DNS_RATE_MAX),
    ):
        if not minimum <= value <= maximum:
            raw.reject(key, f"must be {minimum}..{maximum}", value)


def _check_max_stale(config: Config, raw: RawConfig) -> None:
    """Reject an age that the copy of a healthy host can have."""
    max_stale = config.dns.max_stale
    if max_stale and not limits.STALE_AFTER_S <= max_stale <= limits.DNS_STALE_S_MAX:
        rule = f"must be {limits.STALE_AFTER_S:g}..{limits.DNS_STALE_S_MAX} seconds, or 0 for no limit"
        raw.reject("dns.max_stale", rule, max_stale)


def _check_service_ttl(config: Config, raw: RawConfig) -> None:
    """Only warn, because an error would stop the upgrade of a host that runs with these values."""
    ttl, service_ttl = config.dns.ttl, config.dns.service_ttl
    if "dns.service_ttl" in raw.origins and service_ttl > ttl:
        raw.warnings.append(f"dns.service_ttl is {service_ttl} s, but dns.ttl limits it to {ttl} s; raise dns.ttl too")


def _check_services_dir(config: Config, raw: RawConfig) -> None:
    if config.services_dir and not os.path.isdir(config.services_dir):
        raw.reject("services_dir", "must be an existing directory", config.services_dir)


def _check_backup(config: Config, raw: RawConfig) -> None:
    for key in ("restore", "backup.dir", "backup.copy_command"):
        if value_of(config, key) and config.edge.follow:
            raw.reject(key, "is not supported on an edge; set it on a node")
    for key in ("backup.interval", "backup.keep", "backup.max_mib", "backup.copy_timeout"):
        if key in raw.origins and config.edge.follow:
            raw.reject(key, "is not supported on an edge; set it on a node")


def _check_copy_command(config: Config, raw: RawConfig) -> None:
    if config.backup.copy_command:
        try:
            copy_command.parse(config.backup.copy_command)
        except inputs.InvalidValue as error:
            raw.reject("backup.copy_command", str(error))


# Networks


def _check_cidrs(config: Config, raw: RawConfig) -> None:
    with_default = ("dns.clients", "dns.forward_clients", "dns.rate_exempt")
    for key in ("dns.reverse_zones", *with_default, "checks.allow", "http.trusted_proxies"):
        for text in value_of(config, key):
            if text == "default" and key in with_default:
                continue
            try:
                ipaddress.ip_network(text)
            except ValueError as error:
                raw.reject(key, f"must be networks such as 10.0.0.0/8 ({error})", text)
    _check_count("checks.allow", config.checks.allow, limits.CHECK_NETWORKS_MAX, "networks", raw)


def _check_client_networks(config: Config, raw: RawConfig) -> None:
    """Check the client networks. A range may belong to only one of them."""
    if len(config.networks) > limits.NETWORKS_MAX:
        raw.reject("networks", f"must define at most {limits.NETWORKS_MAX} networks", len(config.networks))
    owners: dict[object, str] = {}
    for name, texts in config.networks.items():
        if not model.is_label(name):
            raw.reject("networks", "must have names that are DNS labels: a-z, 0-9 and hyphens, at most 63", name)
        if not 1 <= len(texts) <= limits.NETWORK_RANGES_MAX:
            raw.reject("networks", f"must have 1..{limits.NETWORK_RANGES_MAX} ranges each ({name})", len(texts))
        for text in texts:
            try:
                network = ipaddress.ip_network(text)
            except ValueError as error:
                raw.reject("networks", f"must be ranges such as 10.1.0.0/16 ({error})", text)
            if owners.setdefault(network, name) != name:
                raw.reject("networks", f"must not have a range twice, in {owners[network]} and {name}", text)


def _check_total_size(config: Config, raw: RawConfig) -> None:
    """Check that the options fit in the one command-line argument that passes them to the node process.

    Linux allows 128 KiB per argument, and the DNS options appear in it twice.
    """
    if _json_size(config) <= limits.OPTIONS_BYTES_MAX:
        return
    longest = max(OPTIONS, key=lambda option: _json_size(value_of(config, option.key))).key
    rule = f"is too long: all options together must not exceed {limits.OPTIONS_BYTES_MAX} bytes as JSON"
    raw.reject(longest, rule, _json_size(config))


def _json_size(value: object) -> int:
    return len(json.dumps(msgspec.to_builtins(value)))


# Other DNS servers and encrypted DNS


def _check_forward(config: Config, raw: RawConfig) -> None:
    """Check the DNS upstreams. None may be this server itself."""
    own = [address for text in config.dns.listen if (address := listen_address(text))]
    served = [inputs.name(zone) for zone in (config.zone, *_named_consul_zones(config))]
    is_cname_only = upstreams.is_cname_only(config.dns.forward)
    targets = []
    for entry in config.dns.forward:
        try:
            zone = upstreams.split(entry)[0]
            if not zone and is_cname_only and not entry.startswith(upstreams.CNAME_ONLY):
                raw.reject("dns.forward", f"must not be a default upstream beside {upstreams.CNAME_ONLY}", entry)
            if any(is_within(zone, own_zone) for own_zone in served):
                raw.reject("dns.forward", "must not forward a zone that this server serves, or part of one", zone)
            host_name = zone.replace("/", "-") if is_reverse(zone) else zone  # RFC 2317
            if zone and (len(zone) > 253 or not HOST_NAME.fullmatch(host_name)):
                raw.reject("dns.forward", "must name a zone before =, such as corp.example=10.0.0.1", zone)
            if path := upstreams.resolv_conf(entry):
                raw.warnings += upstreams.read_resolv_conf(path)[1]
            targets += upstreams.parse_excluding_self(entry, own)
        except upstreams.NoNameServers as error:
            raw.warnings.append(f"{entry} {error}; forwarding starts when it has one")
        except upstreams.InvalidTarget as error:
            raw.reject("dns.forward", str(error), entry)
    if len({(target.host, target.port) for target in targets}) > limits.DNS_FORWARD_UPSTREAMS_MAX:
        raw.reject("dns.forward", f"must list at most {limits.DNS_FORWARD_UPSTREAMS_MAX} servers")


def _check_extra_zones(config: Config, raw: RawConfig) -> None:
    _check_count("dns.extra_zones", config.dns.extra_zones, limits.DNS_EXTRA_ZONES_MAX, "zones", raw)
    zones = static_names.configured_zones(config)
    for text in config.dns.extra_zones:
        _check_zone_name("dns.extra_zones", text, raw)
        if is_reverse(inputs.name(text)):
            raw.reject("dns.extra_zones", "must not be a reverse zone; list its network in --dns-reverse-zones", text)
        if (problem := zones.extra_zone_rule(inputs.name(text))) is not None:
            raw.reject("dns.extra_zones", problem, text)


def _check_static_files(config: Config, raw: RawConfig) -> None:
    count = len(config.dns.hosts_files) + len(config.dns.zone_files)
    if count > limits.DNS_STATIC_FILES_MAX:
        rule = f"must list at most {limits.DNS_STATIC_FILES_MAX} hosts files and zone files together"
        raw.reject("dns.zone_files" if config.dns.zone_files else "dns.hosts_files", rule, count)
    loaded = static_names.load_with_errors(config)
    raw.warnings += loaded.warnings
    entries = {static_names.split_entry(entry)[1]: entry for entry in config.dns.zone_files}
    for error in loaded.errors:
        with raw.collecting_errors():  # a raised error would rerun this rule, which parses all files again
            key = "dns.zone_files" if error.path in entries else "dns.hosts_files"
            raw.reject(key, user_files.InvalidFile(*error).reason, entries.get(error.path, error.path))


def _check_tsig_keys(config: Config, raw: RawConfig) -> None:
    """Check that the keys can be loaded. Otherwise the error would surface hours later, on a secondary."""
    _check_count("dns.tsig_keys", config.dns.tsig_keys, limits.TSIG_KEYS_MAX, "keys", raw)
    for name, path in config.dns.tsig_keys.items():
        if not tsig_keyfile.NAME.fullmatch(name):
            raw.reject("dns.tsig_keys", "must have key names that are domain names, such as transfer.example", name)
        try:
            tsig_keyfile.load(name, path)
        except tsig_keyfile.InvalidKeyFile as error:
            raw.reject("dns.tsig_keys", f"the file of key {name} {error}", path)


def _check_update_keys(config: Config, raw: RawConfig) -> None:
    for name in config.dns.update_keys:
        if name not in config.dns.tsig_keys:
            raw.reject("dns.update_keys", "must name keys from dns.tsig_keys", name)


def _check_notify(config: Config, raw: RawConfig) -> None:
    if config.dns.notify and not config.dns.tsig_keys:
        raw.reject("dns.notify", "needs dns.tsig_keys, because a secondary cannot transfer the zone without a key")
    _check_count("dns.notify", config.dns.notify, limits.DNS_SECONDARIES_MAX, "servers", raw)
    for entry in config.dns.notify:
        try:
            target = None if entry.startswith("/") else upstreams.parse(entry)[0]
        except upstreams.InvalidTarget:
            target = None
        if target is None:
            raw.reject("dns.notify", "must be ADDRESS, ADDRESS:PORT or KEY=ADDRESS", entry)
        if target.zone and target.zone not in {name.removesuffix(".").lower() for name in config.dns.tsig_keys}:
            raw.reject("dns.notify", "must name a key from dns.tsig_keys before =", entry)


def _check_encrypted_dns(config: Config, raw: RawConfig) -> None:
    """Check that DNS over TLS and HTTPS have a certificate. They use the one of the HTTP API."""
    for key, addresses in (("dns.tls_listen", config.dns.tls_listen), ("dns.https_listen", config.dns.https_listen)):
        if addresses and not config.http.cert:
            raw.reject(key, "needs a certificate: --http-cert with --http-key", addresses[0])


# Edges


def put_edge_defaults(raw: RawConfig, env: Mapping[str, str]) -> None:
    """Set an edge's default for ``http.anonymous``: require a token if the cluster that it follows does.

    If the edge authenticates to the cluster with a client certificate but does not require one from its own clients,
    always require a token. Otherwise clients with no credentials at all could read the data.
    """
    if raw.values.get("edge.follow"):
        if env.get("DISCOVERY_TOKEN") and not raw.values.get("edge.token_file"):
            raw.warnings.append("DISCOVERY_TOKEN is for clients and is ignored; give an edge its token in --token-file")
        bypasses_mtls = env.get(client_tls.CERT_VARIABLE) and not raw.values.get("http.client_ca")
        raw.values.setdefault("http.anonymous", "none" if bypasses_mtls else INHERIT)


def _check_edge_follow(config: Config, raw: RawConfig) -> None:
    follow = config.edge.follow
    _check_count("edge.follow", follow, limits.EDGE_NODES_MAX, "nodes", raw)
    for url in follow:
        if not _is_node_url(url):
            raw.reject("edge.follow", "must be URLs such as http://10.0.0.1:8500", url)
    if len(set(follow)) != len(follow):
        raw.reject("edge.follow", "lists a node twice")


def _is_node_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0 and not url.endswith("/")
    except ValueError:
        return False


def _check_edge_token(config: Config, raw: RawConfig) -> None:
    if not config.edge.follow or not config.edge.token_file:
        return
    try:
        user_files.read_token(config.edge.token_file)
    except user_files.InvalidFile as error:
        raw.reject("edge.token_file", error.reason, config.edge.token_file)


def _check_node_only_options(config: Config, raw: RawConfig) -> None:
    """Reject options that need a cluster member."""
    for key, value, remedy in (
        ("peers", config.peers, "an edge is not a cluster member"),
        ("http.external_url", config.http.external_url, "set it on the nodes"),
        ("dns.update_keys", config.dns.update_keys, "send dynamic updates to a node"),
    ):
        if config.edge.follow and value:
            raw.reject(key, f"is not supported on an edge: {remedy}")


# Containers and enumerated values

OVERLAY_ALONE: Final = (
    "is no longer supported without the container network. "
    f"With version {feature_levels.OVERLAY_ALONE_RELEASE} installed, run "
    "`discovery overlay add --container-network`, which lists the ports that close and asks. "
    "To close them without that list, set containers.private_projects = true"
)


def _check_containers(config: Config, raw: RawConfig) -> None:
    containers = config.containers
    for url in containers.engines:
        if not is_engine_url(url):
            raw.reject("containers.engines", "must be unix:///PATH or tcp://HOST:PORT", url)
    if containers.overlay and not overlay_blocks.is_range(containers.overlay):
        raw.reject("containers.overlay", overlay_blocks.RANGE_RULE, containers.overlay)
    if containers.overlay and not containers.private_projects:
        raw.reject("containers.overlay", OVERLAY_ALONE)
    if containers.environment and not environments.NAME.fullmatch(containers.environment):
        raw.reject("containers.environment", environments.NAME_RULE, containers.environment)
    elif containers.environment and not containers.private_projects:
        raw.reject("containers.environment", "requires containers.private_projects", containers.environment)
    _check_own_ip("containers.host_address", containers.host_address, raw)


def _check_anonymous(config: Config, raw: RawConfig) -> None:
    choices = (*ANONYMOUS, INHERIT) if config.edge.follow else tuple(ANONYMOUS)
    if config.http.anonymous not in choices:
        raw.reject("http.anonymous", f"must be {', '.join(choices[:-1])} or {choices[-1]}", config.http.anonymous)


_RULES: Final[tuple[Callable[[Config, RawConfig], None], ...]] = (
    _check_identity,
    _check_zones,
    _check_agent,
    _check_http_hosts,
    _check_peers,
    _check_listeners,
    _check_advertised,
    _check_external_url,
    check_exposure,
    _check_secret,
    _check_peer_certificate,
    _check_https_certificate,
    _check_ranges,
    _check_max_stale,
    _check_service_ttl,
    _check_backup,
    _check_copy_command,
    _check_services_dir,
    _check_cidrs,
    _check_client_networks,
    _check_total_size,
    _check_forward,
    _check_extra_zones,
    _check_static_files,
    _check_tsig_keys,
    _check_notify,
    _check_update_keys,
    _check_encrypted_dns,
    _check_edge_follow,
    _check_edge_token,
    _check_node_only_options,
    _check_containers,
    _check_anonymous,
)


class _HostRecord(msgspec.Struct):
    agent: str


def _default_edge_id(config: Config) -> str:
    """Return the name under which an edge has run before, which its services are registered on, or the host name."""
    try:
        name = msgspec.json.decode((Path(config.data_dir) / "host.json").read_bytes(), type=_HostRecord).agent
    except OSError, ValueError, msgspec.MsgspecError:
        name = ""
    return name if model.is_label(name) else host_label(socket.gethostname()) or "edge"


def _normalize(config: Config, raw: RawConfig) -> Config:
    """Canonicalize zones, URLs and paths, and remove this node from ``peers``.

    If Raft listens on a wildcard address, the node's own entry in ``peers`` is the default for ``raft.advertise``.
    """
    others = {peer: address for peer, address in config.peers.items() if peer != config.id}
    own = config.peers.get(config.id, "") if is_wildcard(config.raft.listen) else ""
    named = ",".join(dict.fromkeys(map(inputs.name, _named_consul_zones(config))))
    consul_zone = named or (AUTO if config.dns.consul_zones else "")
    hosts = tuple(map(inputs.name, config.http.hosts))
    extra_zones = tuple(dict.fromkeys(map(inputs.name, config.dns.extra_zones)))
    return msgspec.structs.replace(
        config,
        datacenter=config.datacenter.lower(),
        agent=msgspec.structs.replace(
            config.agent, address=canonical_host(config.agent.address), locality=config.agent.locality.lower()
        ),
        id=_default_edge_id(config) if config.edge.follow and "id" not in raw.origins else config.id,
        zone=inputs.name(config.zone),
        dns=msgspec.structs.replace(config.dns, consul_zone=consul_zone, extra_zones=extra_zones),
        peers=others,
        raft=msgspec.structs.replace(config.raft, advertise=config.raft.advertise or own),
        http=msgspec.structs.replace(config.http, advertise=config.http.advertise.rstrip("/"), hosts=hosts),
        data_dir=str(Path(config.data_dir).absolute()),
        services_dir=config.services_dir and str(Path(config.services_dir).absolute()),
    )
