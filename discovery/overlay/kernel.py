"""Apply a plan with ``nft``, ``ip``, ``bridge`` and ``iptables``, and restore what another program has removed."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import shutil
import subprocess
from collections.abc import Iterable
from typing import Final

from discovery.conditions import Condition
from discovery.overlay import conntrack, host, rules
from discovery.overlay.host import INTERFACE, HostState
from discovery.overlay.plan import Plan, Tunnel

logger: Final = logging.getLogger(__name__)

PACKAGES: Final = {"ip": "iproute2", "bridge": "iproute2", "nft": "nftables"}
TIMEOUT_S: Final = 15.0
_COUNTER: Final = re.compile(r"packets (\d+) bytes \d+")
_OWN_RULE: Final = re.compile(r"(?m)^-A (\S+ {})$".format(rules.accept_rule(r"\S+")))


class CommandFailed(OSError):
    """A program is missing, or has failed."""


def _find(program: str) -> str | None:
    return shutil.which(program) or shutil.which(program, path=os.pathsep.join(("/usr/sbin", "/sbin")))


def missing_program() -> Condition | None:
    """Return the condition of a host that lacks a program."""
    for program, package in PACKAGES.items():
        if _find(program) is None:
            what = f"lacks the program {program}, which the overlay needs"
            return Condition("overlay_program", what, f"install the package {package}")
    return None


def _run(command: str, stdin: str = "") -> str:
    program, *arguments = command.split()
    try:
        result = subprocess.run(  # noqa: S603
            [_find(program) or program, *arguments],
            input=stdin,
            capture_output=True,
            errors="surrogateescape",
            timeout=TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CommandFailed(f"cannot run {program}: {error}") from error
    if result.returncode:
        raise CommandFailed(f"`{command}` failed: {' '.join(result.stderr.split())}")
    return result.stdout


def _batch(program: str, commands: Iterable[str]) -> None:
    if text := "".join(f"{command}\n" for command in commands):
        _run(f"{program} -batch -", text)


def observe() -> HostState:
    """Return the host's links and routes. Raises OSError."""
    links = json.loads(_run("ip -json -details address show"))
    routes = json.loads(_run("ip -json -4 route show table all"))
    return host.parse(links, routes)


def remove() -> None:
    """Remove the interface, then the rules that guard it, and the device group. Raises OSError."""
    state = observe()
    if state.tunnel is not None:
        _run(f"ip link delete {INTERFACE}")
    _set_accept_rule("")
    if _find("nft"):
        _run("nft -f -", rules.DELETE_TABLES)
    with contextlib.suppress(CommandFailed):  # a port goes away with its container
        _batch("ip -force", rules.port_reset_commands(state))


def _set_accept_rule(cidr: str) -> bool:
    """Keep one rule for a range in iptables, or none for an empty one. Return whether the rule was missing."""
    try:
        listed = _run("iptables -w 5 -S")
    except CommandFailed:
        return False  # the host does not use iptables; if its firewall drops calls, the counters show it
    # Docker puts its own rules first at each start, and reserves this chain for those of others.
    chain = "DOCKER-USER" if "-A FORWARD -j DOCKER-USER\n" in listed else "FORWARD"
    wanted = f"{chain} {rules.accept_rule(cidr)}"
    installed = _OWN_RULE.findall(listed)
    is_missing = bool(cidr) and wanted not in installed
    if is_missing:
        _run(f"iptables -w 5 -I {wanted}")
    for rule in installed:
        if rule != wanted:
            _run(f"iptables -w 5 -D {rule}")
    return is_missing


class Kernel:
    """The overlay's part of the kernel's configuration.

    Attributes:
        dropped_calls: how many allowed calls another firewall of this host has dropped.
    """

    def __init__(self) -> None:
        self.dropped_calls = 0
        self._dropped_in_table = 0  # the part of dropped_calls that the installed counters show
        self._tables = ""  # the installed input for nft
        self._listing = ""  # how nft listed it then, without the counters
        self._link: object = None  # the result of _describe_link after the last change

    def apply(self, plan: Plan, state: HostState) -> None:
        """Make the kernel agree with a plan. Raises OSError.

        Args:
            state: observed before the plan's containers were last known to run.
        """
        # A firewall reload removes the rule. New tables reset the counters, so that the drops since then do not count.
        was_reloaded = _set_accept_rule(plan.tunnel.range)
        tables = rules.tables(plan)
        if tables != self._tables or was_reloaded or not self._check_tables():
            self._tables = ""  # if a step fails, the next call repeats them all
            _run("nft -f -", tables)
            self._listing = _COUNTER.sub("", _list_tables())
            conntrack.forget_stale_flows(plan)
            self._tables = tables
            self._dropped_in_table = 0

        with contextlib.suppress(CommandFailed):  # a port goes away with its container
            _batch("ip -force", rules.port_commands(plan, state))

        if self._link != _describe_link(plan.tunnel, state):
            _batch("ip", rules.link_commands(plan.tunnel, state))
            entries = json.loads(_run(f"bridge -json fdb show dev {INTERFACE}"))
            installed = {each["mac"] for each in entries if "dst" in each}
            _batch("bridge", rules.forwarding_commands(plan.tunnel, installed))
            self._link = _describe_link(plan.tunnel, observe())

    def _check_tables(self) -> bool:
        """Return whether the tables are as they were installed, and read their counters."""
        listing = ""
        with contextlib.suppress(CommandFailed):
            listing = _list_tables()
        if _COUNTER.sub("", listing) != self._listing:
            logger.info("restoring the overlay's rules, which another program has changed")
            return False

        offered, passed = map(int, _COUNTER.findall(listing))
        new_drops = offered - passed - self._dropped_in_table
        if new_drops > 1:  # one packet may be between the counters
            self.dropped_calls += new_drops
            self._dropped_in_table += new_drops
        return True


def _list_tables() -> str:
    return "".join(_run(f"nft list table {table}") for table in rules.TABLES)


def _describe_link(tunnel: Tunnel, state: HostState) -> object:
    """Return a value that changes whenever the wanted or the actual interface does."""
    return tunnel, state.tunnel, [route for route in state.routes if route.link == INTERFACE]
