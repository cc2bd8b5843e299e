"""Collect the facts about this host's resolver: its configuration, and what it answers."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from discovery import limits
from discovery.cli.explain.facts import Facts, Host, Lookup
from discovery.model import OWN_SERVICE
from discovery.system import user_files

RESOLV_CONF: Final = Path("/etc/resolv.conf")
TIMEOUT_S: Final = 3.0
_NDOTS_MAX: Final = 15

Resolver = Callable[[str], Iterable[str]]
"""Returns the addresses of a name. Raises OSError."""


def system_resolver(name: str) -> list[str]:
    """Resolve a name as other programs on this host do."""
    return [str(entry[4][0]) for entry in socket.getaddrinfo(name.encode(), None, type=socket.SOCK_STREAM)]


def parse_resolv_conf(text: str, environment: Mapping[str, str]) -> Host:
    """Parse ``resolv.conf`` and the variables that override it, as described in resolv.conf(5)."""
    nameservers: list[str] = []
    search: list[str] = []
    options: list[str] = []
    for line in text.splitlines():
        keyword, *values = line.partition("#")[0].partition(";")[0].split() or [""]
        if keyword == "nameserver":
            nameservers += values[:1]
        elif keyword in ("search", "domain"):
            search = values
        elif keyword == "options":
            options += values
    search = environment["LOCALDOMAIN"].split() if "LOCALDOMAIN" in environment else search
    ndots = 1
    for option in (*options, *environment.get("RES_OPTIONS", "").split()):
        name, _, value = option.partition(":")
        if name == "ndots" and value.isdecimal():
            ndots = min(int(value[:9]), _NDOTS_MAX)
    return Host(tuple(nameservers), tuple(domain.lower().removesuffix(".") for domain in search), ndots)


def inspect(facts: Facts, resolver: Resolver, timeout_s: float = TIMEOUT_S) -> Host:
    """Read the resolver's configuration, and look up the names that tell whether it reaches the cluster."""
    try:
        text = user_files.read_text(RESOLV_CONF, max_bytes=limits.RESOLV_CONF_BYTES_MAX, errors="replace")
    except user_files.InvalidFile:
        text = ""  # the C library then uses its defaults, too
    target = facts.target
    has_addresses = "A" in target.types and target.kind != "other"
    control = f"consul.service.{target.consul_zone}" if target.consul_zone else _nodes_name(facts.zone)
    names = {
        "name": target.name if has_addresses else "",
        "short": target.typed if has_addresses else "",
        "control": "" if target.kind == "outside" else f"{control}.",
    }
    lookups = _look_up([name for name in names.values() if name], resolver, timeout_s)
    return replace(
        parse_resolv_conf(text, os.environ),
        name=lookups.get(names["name"]),
        short=lookups.get(names["short"]),
        control=lookups.get(names["control"]),
    )


def _nodes_name(zone: str) -> str:
    namespace, service = OWN_SERVICE
    return f"{service}.{namespace}.svc.{zone}"


def _look_up(names: list[str], resolver: Resolver, timeout_s: float) -> dict[str, Lookup]:
    """Resolve names concurrently. A lookup cannot be canceled, so it runs in a thread that does not delay the exit."""
    results = {name: Lookup(name, error=f"no answer within {timeout_s:g} s", timed_out=True) for name in names}

    def run(name: str) -> None:
        try:
            results[name] = Lookup(name, tuple(sorted(set(resolver(name)))))
        except OSError as error:
            results[name] = Lookup(name, error=error.strerror or str(error))

    threads = [threading.Thread(target=run, args=(name,), daemon=True) for name in names]
    deadline = time.monotonic() + timeout_s
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    return dict(results)
