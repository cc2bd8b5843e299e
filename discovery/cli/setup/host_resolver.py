"""The commands that make a host's own programs resolve the cluster's names through systemd-resolved."""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.naming.private_names import SHORT_NAMES_DOMAIN

DROP_IN: Final = Path("/etc/systemd/resolved.conf.d/discovery.conf")
TIMEOUT_S: Final = 10.0
_NETWORK_MANAGER: Final = "org.freedesktop.NetworkManager"
_REAPPLY: Final = ("Reapply", "a{sa{sv}}tu", "0", "0", "1")  # 1 is the flag preserve-external-ip, which nmcli lacks
_PURPOSE: Final = "To resolve the same names on the host itself"
_SEE_MANUAL: Final = f"{_PURPOSE}, see docs/deploy/hosts.md#hosts."


def instructions(servers: Sequence[str], zone: str) -> str:
    """Return the commands for this host, or a pointer to the manual if no commands are known to be safe.

    The result is empty if the user has already run them. The usual links must claim all other names. Otherwise
    systemd-resolved would also send those to the daemon, which forwards them back.
    """
    current = _output("resolvectl", "dns")
    has_foreign_global_servers = re.search(r"(?m)^Global: +\S", current) and not DROP_IN.exists()
    with_servers = re.findall(r"(?m)^Link \d+ \((\S+)\): +\S", current)
    with_default_route = re.findall(r"(?m)^Link \d+ \((\S+)\): yes", _output("resolvectl", "default-route"))
    claims = [_claim_other_names(link) for link in with_servers if link in with_default_route]
    can_configure_links = bool(claims) and all(claims)
    if has_foreign_global_servers or not can_configure_links:
        return _SEE_MANUAL

    # After `podman network connect`, the queries of a container can go to the host's resolver.
    domains = f"default.svc.{zone} svc.{zone} ~{zone} ~{SHORT_NAMES_DOMAIN}"
    lines = ["[Resolve]", f"DNS={' '.join(servers)}", f"Domains={domains}"]
    with contextlib.suppress(OSError, ValueError):
        if DROP_IN.read_text("utf-8").splitlines() == lines:
            return ""
    commands = [command for claim in claims for command in claim]
    commands += _write(DROP_IN, *lines)
    commands.append("systemctl restart systemd-resolved")
    return "\n  ".join([f"{_PURPOSE}, run:", *commands])


def _claim_other_names(link: str) -> list[str]:
    """Return the commands that give a link the routing domain ``~.``, or none if its manager is unknown.

    ``networkctl reload`` and ``nmcli device reapply`` would remove the addresses and routes of other programs.
    """
    networkd_status = _output("networkctl", "--json=short", "status", link)
    if found := re.search(r'"NetworkFile":"([^"]+)"', networkd_status):
        drop_in = Path("/etc/systemd/network", f"{Path(found[1]).name}.d", DROP_IN.name)
        domains = _output("resolvectl", "domain", link).partition("):")[2].split()
        apply_now = shlex.join(["resolvectl", "domain", link, *domains, "~."])
        return [*_write(drop_in, "[Network]", "Domains=~."), apply_now]
    if connection := _output("nmcli", "--escape", "no", "--get-values", "GENERAL.CONNECTION", "device", "show", link):
        device = _output("nmcli", "--get-values", "GENERAL.DBUS-PATH", "device", "show", link)
        return [
            shlex.join(["nmcli", "connection", "modify", connection, "+ipv4.dns-search", "~."]),
            shlex.join(["busctl", "call", _NETWORK_MANAGER, device, f"{_NETWORK_MANAGER}.Device", *_REAPPLY]),
        ]
    return []


def _write(file: Path, *lines: str) -> list[str]:
    return [
        shlex.join(["mkdir", "-p", str(file.parent)]),
        f"printf '%s\\n' {shlex.join(lines)} >{shlex.quote(str(file))}",
    ]


def _output(*command: str) -> str:
    """Return what a command prints, or an empty string if it is missing or fails."""
    try:
        result = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=True)  # noqa: S603
    except (OSError, subprocess.SubprocessError):
        return ""
    return result.stdout.decode(errors="replace").strip()
