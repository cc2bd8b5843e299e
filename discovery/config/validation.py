"""The rules of the configuration that need more than a type: addresses, ids, and what protects what.

Each rule is a function of the whole configuration that refuses through :class:`~discovery.config.schema.RawConfig`,
which knows where the value came from. Advertised addresses are filled in here (CONTRACT section 1).
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final
from urllib.parse import SplitResult, urlsplit

import msgspec

from discovery import limits, model
from discovery.config import config_edge, config_faults, config_networks, config_servers, upstreams
from discovery.config.schema import Config, RawConfig
from discovery.core.acl import INHERIT

SECRET_BYTES_MIN: Final = 16  # a shorter one could be guessed from one recorded handshake
HOST_NAME: Final = re.compile(
    r"(?=.{1,253}\Z)[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?(\.[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?)*\.?", re.I
)
WILDCARDS: Final = ("0.0.0.0", "::")  # noqa: S104 -- recognised, not bound
LEVELS: Final = ("debug", "info", "warning", "error")
ANONYMOUS: Final = ("none", "read", "register", "operate")
FORMATS: Final = ("text", "json")
LISTEN_RULE: Final = "must be an IP address and a port, such as 127.0.0.1:8500 or [::1]:8500"
PEER_RULE: Final = "must be HOST:PORT"


def split_address(text: str) -> tuple[str, int] | None:
    """Host and port of ``HOST:PORT`` or ``[IPv6]:PORT``; ``None`` when it is neither, or the port is no port."""
    host, colon, port = text.rpartition(":")
    if not colon or not port.isascii() or not port.isdecimal() or len(port) > 5 or int(port) > 65535:
        return None
    if host.startswith("[") and host.endswith("]"):
        return (host[1:-1], int(port)) if ":" in host else None
    return (host, int(port)) if host and ":" not in host else None


def join_address(host: str, port: int) -> str:
    """``HOST:PORT``, an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def listen_address(text: str) -> tuple[str, int] | None:
    """IP address (canonical text) and port of an address to listen on, or ``None``."""
    parts = split_address(text)
    ip = _parse_ip(parts[0]) if parts else None
    return (str(ip), parts[1]) if parts and ip else None


def is_loopback(text: str) -> bool:
    """Whether the listening address ``text`` is reachable from this host only."""
    parts = listen_address(text)
    return parts is not None and ipaddress.ip_address(parts[0]).is_loopback


def is_wildcard(text: str) -> bool:
    """Whether ``text`` means every address of the host."""
    parts = listen_address(text)
    return parts is not None and parts[0] in WILDCARDS


def _parse_ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def validate(config: Config, settings: RawConfig) -> Config:
    """The configuration with defaults filled in; what is refused is noted in ``settings``, and at its default."""
    sound = config
    for rule in _RULES:
        refused = config_faults.collect_errors(rule, config, settings)
        settings.errors += refused
        for fault in refused:
            sound = config_faults.without_invalid(sound, fault)
    return _normalize(sound, settings)


def _check_identity(config: Config, settings: RawConfig) -> None:
    if not model.is_label(config.id):
        settings.reject("id", "must be a DNS label: a-z, 0-9 and hyphens, at most 63", config.id)
    if config.peers and "id" not in settings.origins:
        settings.reject("id", "is required with peers")
    if not config.data_dir:
        settings.reject("data_dir", "must not be empty")


def _check_zones(config: Config, settings: RawConfig) -> None:
    _check_zone_name("zone", config.zone, settings)
    if not config.dns.consul_zone:
        return
    _check_zone_name("dns.consul_zone", config.dns.consul_zone, settings)
    zone, consul = _canonical(config.zone), _canonical(config.dns.consul_zone)
    if f".{zone}".endswith(f".{consul}") or f".{consul}".endswith(f".{zone}"):
        settings.reject("dns.consul_zone", "must stand beside the zone, not in or above it", config.dns.consul_zone)


def _canonical(zone: str) -> str:
    return zone.removesuffix(".").lower()


def _check_zone_name(key: str, given: str, settings: RawConfig) -> None:
    zone = _canonical(given)
    if not zone or len(zone) > limits.ZONE_CHARS_MAX:
        settings.reject(key, f"must have 1..{limits.ZONE_CHARS_MAX} characters", given)
    if not all(model.is_label(label) for label in zone.split(".")):
        settings.reject(key, "must be DNS labels joined by dots", given)


def _check_peers(config: Config, settings: RawConfig) -> None:
    for peer, address in config.peers.items():
        if not model.is_label(peer):
            settings.reject("peers", "must name each peer by its id, a DNS label", peer)
        _check_host_port("peers", f"{PEER_RULE} ({peer})", address, settings)
    if len(set(config.peers) | {config.id}) > limits.PEERS_MAX:
        settings.reject("peers", f"must make a cluster of at most {limits.PEERS_MAX} nodes")
    others = [address for peer, address in config.peers.items() if peer != config.id]
    if len(set(others)) != len(others):
        settings.reject("peers", "must give each peer its own address")


def _check_host_port(key: str, rule: str, text: str, settings: RawConfig) -> None:
    parts = split_address(text)
    if parts is None or parts[1] == 0 or not (_parse_ip(parts[0]) or HOST_NAME.fullmatch(parts[0])):
        settings.reject(key, rule, text)
    if parts[0] in WILDCARDS:
        settings.reject(key, "must be an address that others can dial", text)


def _check_listeners(config: Config, settings: RawConfig) -> None:
    for key, addresses in (
        ("http.listen", config.http.listen),
        ("dns.listen", config.dns.listen),
        ("raft.listen", (config.raft.listen,)),
        ("dns.tls_listen", config.dns.tls_listen),
        ("dns.https_listen", config.dns.https_listen),
        ("xds.listen", config.xds.listen),
    ):
        if not addresses and key in ("http.listen", "dns.listen"):
            settings.reject(key, "must name at least one address")
        for address in addresses:
            if listen_address(address) is None:
                settings.reject(key, LISTEN_RULE, address)
        if len(set(addresses)) != len(addresses):
            settings.reject(key, "names an address twice")


def _check_advertised(config: Config, settings: RawConfig) -> None:
    if config.http.advertise:
        url = _split_url(config.http.advertise)
        if (
            url.scheme not in (("https",) if config.http.cert else ("http", "https"))
            or not url.netloc
            or url.path.rstrip("/")
            or url.query
            or url.fragment
            or "@" in url.netloc
        ):
            example = "https://10.0.0.1:8500, as there is a certificate" if config.http.cert else "http://10.0.0.1:8500"
            settings.reject("http.advertise", f"must be a URL such as {example}", config.http.advertise)
        _check_host_port("http.advertise", "must be http://HOST:PORT", _with_port(url.netloc), settings)
    if config.dns.advertise and (_parse_ip(config.dns.advertise) is None or config.dns.advertise in WILDCARDS):
        settings.reject("dns.advertise", "must be an IP address that others can reach", config.dns.advertise)
    if config.raft.advertise:
        _check_host_port("raft.advertise", PEER_RULE, config.raft.advertise, settings)
    if set(config.peers) - {config.id}:
        _check_advertise_required(config, settings)


def _split_url(text: str) -> SplitResult:
    """The parts of ``text``, all of them empty when it is no URL at all, as with a bracket missing."""
    try:
        return urlsplit(text)
    except ValueError:
        return SplitResult("", "", "", "", "")


def _with_port(netloc: str) -> str:
    return netloc if split_address(netloc) else f"{netloc}:80"


def _check_advertise_required(config: Config, settings: RawConfig) -> None:
    raft = config.raft.advertise or config.peers.get(config.id, "")
    for key, given, addresses in (
        ("http.advertise", config.http.advertise, config.http.listen),
        ("dns.advertise", config.dns.advertise, config.dns.listen),
        ("raft.advertise", raft, (config.raft.listen,)),
    ):
        if not given and all(is_wildcard(address) for address in addresses):
            settings.reject(key, f"is required with peers when the listening address is a wildcard ({addresses[0]})")


def check_exposure(config: Config, settings: RawConfig) -> None:
    """Nothing listens beyond loopback unprotected by mistake (DESIGN section 8)."""
    if not is_loopback(config.raft.listen) and not config.raft.secret_file and not config.tls.cert:
        settings.reject(
            "raft.listen",
            "beyond loopback needs certificates (--tls-cert, --tls-key, --tls-ca) or a cluster secret "
            "(--raft-secret-file)",
            config.raft.listen,
        )
    known = config.http.insecure or config.http.anonymous in ("none", "read")
    for key, addresses in (("http.listen", config.http.listen), ("xds.listen", config.xds.listen)):
        for address in addresses:
            if not is_loopback(address) and not known:
                rule = (
                    "beyond loopback needs --http-anonymous none (or read), so that others need a token, or "
                    "--http-insecure"
                )
                settings.reject(key, rule, address)


def _check_secret(config: Config, settings: RawConfig) -> None:
    if not config.raft.secret_file:
        return
    try:
        read_secret(config)
    except OSError as problem:
        settings.reject("raft.secret_file", f"cannot be read: {problem.strerror}", config.raft.secret_file)
    except ValueError as problem:
        settings.reject("raft.secret_file", str(problem), config.raft.secret_file)


def read_secret(config: Config) -> bytes | None:
    """The cluster secret without the line end, or ``None`` when no file is configured.

    Raises:
        OSError: the file cannot be read.
        ValueError: it holds too little.
    """
    if not config.raft.secret_file:
        return None
    secret = Path(config.raft.secret_file).read_bytes().strip()
    if len(secret) < SECRET_BYTES_MIN:
        raise ValueError(f"must hold at least {SECRET_BYTES_MIN} bytes")
    return secret


def _check_peer_certificate(config: Config, settings: RawConfig) -> None:
    """Files that make no identity are refused; one that has expired is not: the node still serves what it knows."""
    paths = msgspec.structs.asdict(config.tls)
    if not any(paths.values()):
        return
    for part, path in paths.items():
        if not path:
            settings.reject(f"tls.{part}", "is required with the other two of --tls-cert, --tls-key and --tls-ca")
    from discovery.security import server_tls  # not at the head: only who has a certificate pays for OpenSSL

    try:
        server_tls.load(server_tls.TlsFiles(config.tls.cert, config.tls.key, config.tls.ca), config.id)
    except server_tls.InvalidCertificate as problem:
        settings.reject(f"tls.{problem.part}", str(problem))


def _check_https_certificate(config: Config, settings: RawConfig) -> None:
    """The same of the certificate for clients."""
    http = config.http
    if not (http.cert or http.key or http.client_ca):
        return
    for part, path in (("cert", http.cert), ("key", http.key)):
        if not path:
            settings.reject(f"http.{part}", "is required for HTTPS: --http-cert with --http-key")
    from discovery.security import server_tls

    try:
        server_tls.load_https(server_tls.TlsFiles(http.cert, http.key, http.client_ca), advertised_host(config))
    except server_tls.InvalidCertificate as problem:
        settings.reject("http.client_ca" if problem.part == "ca" else f"http.{problem.part}", str(problem))


def advertised_host(config: Config) -> str:
    """The host of the advertised URL, or an empty text: there is none, or it cannot be one."""
    host = _split_url(config.http.advertise).hostname or ""
    return host if _parse_ip(host) or HOST_NAME.fullmatch(host) else ""


def _check_ranges(config: Config, settings: RawConfig) -> None:
    for key, value, least, most in (
        ("http.rate_limit", config.http.rate_limit, 0, limits.HTTP_RATE_MAX),
        ("backup.interval", config.backup.interval, 1, limits.BACKUP_INTERVAL_S_MAX),
        ("backup.keep", config.backup.keep, 1, limits.BACKUP_KEEP_MAX),
        ("dns.workers", config.dns.workers, 1, limits.DNS_WORKERS_MAX),
        ("dns.ttl", config.dns.ttl, 0, limits.DNS_TTL_S_MAX),
        ("dns.udp_max", config.dns.udp_max, 512, limits.DNS_UDP_BYTES_MAX),
        ("dns.max_answers", config.dns.max_answers, 1, limits.DNS_ANSWERS_MAX),
        ("dns.rate_limit", config.dns.rate_limit, 0, limits.DNS_RATE_MAX),
        ("dns.rate_slip", config.dns.rate_slip, 0, limits.DNS_RATE_MAX),
    ):
        if not least <= value <= most:
            settings.reject(key, f"must be {least}..{most}", value)


def _check_backup(config: Config, settings: RawConfig) -> None:
    for key, path in (("restore", config.restore), ("backup.dir", config.backup.dir)):
        if path and config.edge.follow:
            settings.reject(key, "is not for an edge: set it on a node")
    for key in ("backup.interval", "backup.keep"):
        if key in settings.origins and not config.backup.dir:
            settings.reject(key, "has no effect without backup.dir: set --backup-dir to enable backups")


def _check_forward(config: Config, settings: RawConfig) -> None:
    """Servers that are there to be asked, none of them ourselves."""
    own = [address for text in config.dns.listen if (address := listen_address(text))]
    targets = []
    for entry in config.dns.forward:
        try:
            targets += upstreams.parse_excluding_self(entry, own)
        except upstreams.InvalidTarget as problem:
            settings.reject("dns.forward", str(problem), entry)
    zones = [f".{_canonical(zone)}" for zone in (config.zone, config.dns.consul_zone) if zone]
    for target in targets:
        if f".{target.zone}".endswith(tuple(zones)):
            settings.reject("dns.forward", "must not name our own zone, or one in it", target.zone)
        if target.zone and (len(target.zone) > 253 or not HOST_NAME.fullmatch(target.zone)):
            settings.reject("dns.forward", "must name a zone before =, such as corp.example=10.0.0.1", target.zone)
    if len({(target.host, target.port) for target in targets}) > limits.DNS_FORWARD_UPSTREAMS_MAX:
        settings.reject("dns.forward", f"must name at most {limits.DNS_FORWARD_UPSTREAMS_MAX} servers")


def _check_containers(config: Config, settings: RawConfig) -> None:
    given = config.containers
    for url in given.engines:
        if not url.startswith("unix:///") or not url.removeprefix("unix:///"):
            settings.reject("containers.engines", "must be unix:///PATH", url)
    if given.host_address and (_parse_ip(given.host_address) is None or given.host_address in WILDCARDS):
        settings.reject("containers.host_address", "must be an IP address that others can reach", given.host_address)
    if given.listen and listen_address(given.listen) is None:
        settings.reject("containers.listen", LISTEN_RULE, given.listen)


def _check_choices(config: Config, settings: RawConfig) -> None:
    for key, value, words in (
        ("log.format", config.log.format, FORMATS),
        ("log.level", config.log.level, LEVELS),
        ("http.anonymous", config.http.anonymous, (*ANONYMOUS, INHERIT) if config.edge.follow else ANONYMOUS),
    ):
        if value not in words:
            settings.reject(key, f"must be {' or '.join(words)}", value)


_RULES: Final[tuple[Callable[[Config, RawConfig], None], ...]] = (
    _check_identity, _check_zones, _check_peers, _check_listeners, _check_advertised, check_exposure, _check_secret, _check_peer_certificate, _check_https_certificate, _check_ranges, _check_backup,
    *config_networks.RULES, _check_forward, *config_servers.RULES, *config_edge.RULES, _check_containers, _check_choices,
)  # fmt: skip


def _normalize(config: Config, settings: RawConfig) -> Config:
    """Canonical zone and reverse zones, peers without ourselves, our own entry as the address we advertise."""
    others = {peer: address for peer, address in config.peers.items() if peer != config.id}
    own = config.peers.get(config.id, "") if is_wildcard(config.raft.listen) else ""
    return msgspec.structs.replace(
        config,
        id="edge" if config.edge.follow and "id" not in settings.origins else config.id,
        zone=_canonical(config.zone),
        dns=msgspec.structs.replace(config.dns, consul_zone=_canonical(config.dns.consul_zone)),
        peers=others,
        raft=msgspec.structs.replace(config.raft, advertise=config.raft.advertise or own),
        http=msgspec.structs.replace(config.http, advertise=config.http.advertise.rstrip("/")),
        data_dir=str(Path(config.data_dir).absolute()),
    )
