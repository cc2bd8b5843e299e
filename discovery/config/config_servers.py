"""Rules for what a node shares with other DNS servers and clients: keys, who may write, who is told, encryption."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from discovery import limits
from discovery.config import upstreams
from discovery.config.schema import Config, RawConfig
from discovery.security import tsig_keyfile


def _check_tsig_keys(config: Config, settings: RawConfig) -> None:
    """Keys that can be read: a secondary that is refused would only say so hours later."""
    if len(config.dns.tsig_keys) > limits.TSIG_KEYS_MAX:
        settings.reject("dns.tsig_keys", f"must name at most {limits.TSIG_KEYS_MAX} keys", len(config.dns.tsig_keys))
    for name, path in config.dns.tsig_keys.items():
        if not tsig_keyfile.NAME.fullmatch(name):
            settings.reject("dns.tsig_keys", "must name keys as domain names, such as transfer.example", name)
        try:
            tsig_keyfile.load(name, path)
        except tsig_keyfile.InvalidKeyFile as problem:
            settings.reject("dns.tsig_keys", f"file of the key {name}: {problem}", path)


def _check_update_keys(config: Config, settings: RawConfig) -> None:
    for name in config.dns.update_keys:
        if name not in config.dns.tsig_keys:
            settings.reject("dns.update_keys", "must name keys of dns.tsig_keys", name)


def _check_notify(config: Config, settings: RawConfig) -> None:
    if config.dns.notify and not config.dns.tsig_keys:
        settings.reject("dns.notify", "needs dns.tsig_keys: without a key no secondary could fetch what it is told of")
    if len(config.dns.notify) > limits.DNS_SECONDARIES_MAX:
        settings.reject("dns.notify", f"must name at most {limits.DNS_SECONDARIES_MAX} servers", len(config.dns.notify))
    for entry in config.dns.notify:
        try:
            target = None if entry.startswith("/") else upstreams.parse(entry)[0]
        except upstreams.InvalidTarget:
            target = None
        if target is None:
            settings.reject("dns.notify", "must be ADDRESS, ADDRESS:PORT or KEY=ADDRESS", entry)
        if target.zone and target.zone not in {name.removesuffix(".").lower() for name in config.dns.tsig_keys}:
            settings.reject("dns.notify", "must name a key of dns.tsig_keys before =", entry)


def _check_encrypted_dns(config: Config, settings: RawConfig) -> None:
    """Encrypted transports show the certificate that HTTPS does."""
    for key, addresses in (("dns.tls_listen", config.dns.tls_listen), ("dns.https_listen", config.dns.https_listen)):
        if addresses and not config.http.cert:
            settings.reject(key, "needs a certificate: --http-cert with --http-key", addresses[0])


RULES: Final[tuple[Callable[[Config, RawConfig], None], ...]] = (
    _check_tsig_keys,
    _check_notify,
    _check_update_keys,
    _check_encrypted_dns,
)
