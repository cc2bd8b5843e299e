"""Apply a plan with ``nft``, ``ip``, ``bridge`` and ``iptables``, and restore what another program has removed."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import shutil
import signal
import subprocess
import textwrap
import time
from collections.abc import Iterable
from typing import Final

from discovery.conditions import Condition
from discovery.overlay import conntrack, iptables, nftables, routing, rules, service_table
from discovery.overlay.host import INTERFACE, HostState
from discovery.overlay.plan import Balancing, KernelPlan, Tunnel

logger: Final = logging.getLogger(__name__)

PACKAGES: Final = {"ip": "iproute2", "bridge": "iproute2", "nft": "nftables"}
TIMEOUT_S: Final = 15.0
_FAILED_LINE: Final = re.compile(r"(?:/dev/stdin|-):(\d+)")
"""How ``nft`` and ``ip`` refer to a line of their input."""
_QUOTED_CHARS_MAX: Final = 120
_IPTABLES_FOR_NFTABLES: Final = "xtables-nft-multi"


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
        raise CommandFailed(_describe_failure(command, stdin, result))
    return result.stdout


def _describe_failure(command: str, stdin: str, result: subprocess.CompletedProcess[str]) -> str:
    """Say why a program failed, and at which line of its input. Later errors often only follow from the first."""
    if result.returncode < 0:
        return f"`{command}` was ended by a signal: {signal.strsignal(-result.returncode)}"
    lines = dict(enumerate(stdin.splitlines(), 1))
    reference = _FAILED_LINE.search(result.stderr)
    if reference and int(reference[1]) in lines:
        refused = textwrap.shorten(lines[int(reference[1])], _QUOTED_CHARS_MAX)
        reason = result.stderr.strip().splitlines()[0].rpartition("Error: ")[2]
        return f"{command.split()[0]} could not apply `{refused}`: {reason}"
    reason = " ".join(result.stderr.split()) or f"exit status {result.returncode}"
    return f"`{command}` failed: {reason}"


def _batch(program: str, commands: Iterable[str]) -> None:
    if text := "".join(f"{command}\n" for command in commands):
        _run(f"{program} -batch -", text)


def observe() -> HostState:
    """Return the host's links and routes. Raises OSError."""
    return routing.observe()


def remove() -> None:
    """Remove all that the overlay has added, even if ``ip`` and ``nft`` do not work. Raises OSError."""
    routing.delete_interface()  # first, because the rules guard it
    nftables.delete_tables()
    routing.delete_rules()
    routing.empty_group(rules.KNOWN_PORTS_GROUP)  # hairpin mode stays: engines set it too
    _set_accept_rule("")


def _accept_rule_commands(cidr: str) -> list[str]:
    try:
        return list(iptables.commands(_run("iptables -w 5 -S"), cidr))
    except CommandFailed:
        return []  # the host does not use iptables; if its firewall drops calls, the counters show it


def _set_accept_rule(cidr: str) -> bool:
    """Put the iptables rule for a range in effect, or remove it for an empty one. Return whether it has changed."""
    commands = _accept_rule_commands(cidr)
    for arguments in commands:
        _run(f"iptables -w 5 {arguments}")
    return bool(commands)


def _has_legacy_iptables() -> bool:
    program = _find("iptables")
    return program is not None and os.path.basename(os.path.realpath(program)) != _IPTABLES_FOR_NFTABLES


class Kernel:
    """The overlay's part of the kernel's configuration.

    Attributes:
        dropped_calls: how many allowed calls another firewall of this host has dropped.
        service_error: why the service addresses are not installed, or empty. Cluster addresses work without them.
    """

    def __init__(self) -> None:
        self.dropped_calls = 0
        self.service_error = ""
        self._balancing: Balancing | None = None  # what is installed, if that is known
        self._slot_counts: set[int] = set()  # those that have a chain
        self._dropped_in_table = 0  # the part of dropped_calls that the installed counters show
        self._range = ""
        self._tables = ""  # the installed input for nft
        self._listing = ""  # how nft listed it then
        self._link: object = None  # the result of _describe_link after the last change

    def apply(self, plan: KernelPlan, state: HostState) -> None:
        """Make the kernel agree with a plan. Raises OSError.

        Args:
            state: observed before the plan's containers were last known to run.
        """
        if plan.tunnel.range != self._range or not self._has_service_table():
            self._balancing = None
        self._range = plan.tunnel.range
        # A firewall reload removes the rule. New tables reset the counters, so that the drops since then do not count.
        was_reloaded = _set_accept_rule(self._range)
        tables = rules.tables(plan)
        if tables != self._tables or was_reloaded or not self._has_tables():
            self._tables = ""  # if a step fails, the next call repeats them all
            _run("nft -f -", tables)
            self._listing = _list_tables()
            self._balance(plan)  # before the flows go, so that their next packets find the new slots
            conntrack.forget_stale_flows(plan)
            self._tables = tables
            self._dropped_in_table = 0
        else:
            self.apply_balancing(plan)

        port_commands = list(rules.port_commands(plan, state))
        with contextlib.suppress(CommandFailed):  # a port goes away with its container
            _batch("ip -force", port_commands)
        if port_commands and plan.access is not None:  # the callers behind these ports are identified only now
            conntrack.forget_stale_flows(plan)

        if self._link != _describe_link(plan.tunnel, state):
            _batch("ip", rules.link_commands(plan.tunnel, state))
            entries = json.loads(_run(f"bridge -json fdb show dev {INTERFACE}"))
            installed = {each["mac"] for each in entries if "dst" in each}
            _batch("bridge", rules.forwarding_commands(plan.tunnel, installed))
            self._link = _describe_link(plan.tunnel, observe())
        _batch("ip", rules.rule_commands(plan.tunnel, state))

    def apply_balancing(self, plan: KernelPlan) -> None:
        """Like :meth:`apply`, for a plan that differs from the last one only in its slots. This is much faster."""
        tables, self._tables = self._tables, ""  # if a step fails, the next call of apply repeats them all
        if self._balance(plan):
            conntrack.forget_stale_flows(plan)
        self._tables = tables

    def _balance(self, plan: KernelPlan) -> bool:
        """Install the slots, and return whether flows may be out of date now."""
        installed, self._balancing = self._balancing, None
        if installed == plan.balancing:
            self._balancing = installed
            return False
        try:
            may_have_stale_flows = self._change_slots(installed, plan.balancing)
        except CommandFailed as error:
            if installed is not None:  # another program may have removed elements, so replace the table
                return self._balance(plan)
            self.service_error = str(error)
            nftables.delete_service_table()  # old slots could lead to other services
            return True
        self.service_error = ""
        self._balancing = plan.balancing
        return may_have_stale_flows

    def _change_slots(self, installed: Balancing | None, wanted: Balancing) -> bool:
        if not wanted.slots:
            nftables.delete_service_table()
            return True
        start = ""
        is_new = installed is None or not installed.slots
        if installed is None or is_new:
            start, installed, self._slot_counts = service_table.empty_table(self._range), Balancing(), set()
        difference = service_table.Difference(installed.slots, wanted.slots)
        remaining_s = None if wanted.valid_until_s is None else wanted.valid_until_s - time.time()
        _run("nft -f -", "".join([start, *difference.commands(self._slot_counts), service_table.validity(remaining_s)]))
        self._slot_counts |= difference.sizes
        return is_new or difference.removes_destination or wanted.dead_peers != installed.dead_peers

    def _has_service_table(self) -> bool:
        """Return whether the table of services has the rules that were installed, if any were."""
        if self._balancing is None or not self._balancing.slots:
            return True
        return nftables.count_service_rules() == service_table.rule_count(self._slot_counts)

    def poll(self) -> bool:
        """Read what the kernel sends no event for. Return whether the plan must be applied again. Raises OSError."""
        if self.service_error:  # its cause may have passed
            return True
        counters = nftables.counters()
        new_drops = counters.get("offered", 0) - counters.get("passed", 0) - self._dropped_in_table
        has_drops = new_drops > 1  # one packet may be between the counters
        # Legacy iptables sends no events. Drops that a repair of the rule will end are not the firewall's fault.
        must_check_rule = has_drops or _has_legacy_iptables()
        if must_check_rule and _accept_rule_commands(self._range):
            return True
        if has_drops:
            self.dropped_calls += new_drops
            self._dropped_in_table += new_drops
        return False

    def _has_tables(self) -> bool:
        """Return whether the tables are as they were installed."""
        with contextlib.suppress(CommandFailed):
            if _list_tables() == self._listing:
                return True
        logger.info("restoring the overlay's rules, which another program has changed")
        return False


def _list_tables() -> str:
    return "".join(_run(f"nft --stateless list table {table}") for table in rules.TABLES)


def _describe_link(tunnel: Tunnel, state: HostState) -> object:
    """Return a value that changes whenever the wanted or the actual interface does."""
    return tunnel, state.tunnel, [route for route in state.routes if route.link == INTERFACE]
