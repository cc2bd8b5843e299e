"""Apply a plan with ``nft``, ``ip``, ``bridge`` and ``iptables``, and restore what another program has removed."""

import contextlib
import json
import logging
import math
import os
import re
import shutil
import signal
import subprocess
import textwrap
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.mappings import changed_keys
from discovery.containers.network.kernel import (
    call_counts,
    conntrack,
    fence_table,
    iptables,
    links,
    nftables,
    routing,
    rules,
    service_table,
)
from discovery.containers.network.model.calls import Call
from discovery.containers.network.model.fence import Fence
from discovery.containers.network.model.host import INTERFACE, HostState
from discovery.containers.network.model.plan import Balancing, KernelPlan, Tunnel

logger: Final = logging.getLogger(__name__)

PACKAGES: Final = {"ip": "iproute2", "bridge": "iproute2", "nft": "nftables"}
TIMEOUT_S: Final = 15.0
LINK_REFRESH_S: Final = 60.0
TABLE_SHARE_MAX: Final = 0.9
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


def table_conditions() -> Iterator[Condition]:
    """Yield the condition of a host whose connection table is nearly full."""
    with contextlib.suppress(OSError):  # a container may hide the numbers
        count, limit = conntrack.table_use()
        if 0 < limit * TABLE_SHARE_MAX <= count:
            what = f"tracks nearly its limit of {limit:,} connections, at which the kernel drops new ones"
            remedy = f"run `sysctl -w net.netfilter.nf_conntrack_max={2 * limit}`, and put that into /etc/sysctl.d"
            yield Condition("connection_table", what, remedy)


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
    """Remove the tunnel and its rules, even if ``ip`` and ``nft`` do not work. Raises OSError."""
    routing.delete_interface()  # first, because the rules guard it
    nftables.delete_tables()
    routing.delete_rules()
    nftables.end_forwarding()
    routing.delete_witnesses()
    routing.empty_group(links.KNOWN_PORTS_GROUP)  # hairpin mode stays: engines set it too
    _set_accept_rule("")


def set_fence(fence: Fence, moved: Mapping[str, str] = {}) -> None:
    """Replace the fence. It does not depend on the tunnel, so :func:`remove` leaves its refusals. Raises OSError.

    Args:
        moved: the bridge addresses whose open connections must keep a former service address.
    """
    if not fence:
        nftables.delete_fence()
        routing.delete_witnesses()
        return
    with contextlib.suppress(CommandFailed):  # a port goes away with its container
        _batch("ip -force", fence_table.witness_commands(fence))
    flows = nftables.forwarded_flows() if moved else ()
    pinned = [flow._replace(called=moved[flow.called]) for flow in flows if flow.called in moved]
    _run("nft -f -", fence_table.transaction(fence, pinned))


def attend_fence() -> None:
    """Keep the fence's rules for active containers in force. Raises OSError."""
    _run("nft -f -", fence_table.attendance())


def approve_waiting_flows(fence: Fence) -> None:
    """Let the calls to vacant addresses pass that cannot have meant a new container. Raises OSError."""
    if waiting := nftables.waiting_flows():
        vacant = fence.still_vacant(observe())  # afterwards, so it has every container whose name they had resolved
        if flows := [flow for flow in waiting if flow.called in vacant]:
            _run("nft -f -", fence_table.approval(flows))


def close_unguarded_tunnel() -> bool:
    """Remove the overlay if its tunnel is known to lack its guard. Return whether it is gone."""
    with contextlib.suppress(OSError):  # in doubt, the last rules stay in force
        if observe().tunnel is None or not nftables.has_guard():
            remove()
            return True
    return False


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
        readings: the counts of calls that :meth:`read_calls` has returned.
        has_new_calls: whether :meth:`poll` has seen further ones.
    """

    def __init__(self) -> None:
        self.dropped_calls = 0
        self.service_error = ""
        self.readings = call_counts.Readings()
        self.has_new_calls = False
        self._counted: object = None
        # What is installed, or None if that is unknown, as after a step that has failed.
        self._plan: KernelPlan | None = None
        self._ruleset: rules.Ruleset | None = None
        self._balancing: Balancing | None = None
        self._slot_counts: set[int] = set()  # those that have a chain
        self._called_earlier: set[str] = set()  # the addresses of flows that may be older than the table of services
        self._active_hosts: Mapping[str, str] = {}  # for which the flows were last searched
        self._dropped_in_table = 0  # the part of dropped_calls that the installed counters show
        self._range = ""
        self._empty_service_table = ""
        self._contents: object = None  # of the tables after the last change
        self._generation: int | None = None  # that of nftables, unless another program has changed it since the check
        self._link: object = None  # the result of _describe_link after the last change
        self._link_set_s = math.inf

    def apply(self, plan: KernelPlan, state: HostState) -> None:
        """Make the kernel agree with a plan. If that raises OSError, the previous rules or the new ones are in force.

        Args:
            state: observed before the plan's containers were last known to run.
        """
        before, self._plan = self._plan, None
        empty_service_table = service_table.empty_table(plan.tunnel)
        if empty_service_table != self._empty_service_table:  # the host has another range or block
            before = self._balancing = None
        self._range, self._empty_service_table = plan.tunnel.range, empty_service_table
        generation = nftables.generation()
        if before is None or generation is None or generation != self._generation:
            self._generation = generation
            if not self._has_service_table():
                self._balancing = None
            # A firewall reload removes the rule. New tables reset the counters, so the drops since then do not count.
            was_reloaded = _set_accept_rule(self._range)
            if before is None or was_reloaded:
                before = self._ruleset = None
            elif nftables.contents() != self._contents:
                logger.info("restoring the overlay's rules, which another program has changed")
                before = self._ruleset = None
        self._set_rules(rules.ruleset(plan))
        self._balance(before, plan)
        conntrack.forget_former_sources(before, plan)

        port_commands = list(links.port_commands(plan, state))
        with contextlib.suppress(CommandFailed):  # a port goes away with its container
            _batch("ip -force", port_commands)
        has_new_callers = before is None or not plan.access.sources.items() <= before.access.sources.items()
        if port_commands or has_new_callers:
            conntrack.forget_unidentified_flows(plan)
        if before is None or before.stand_in != plan.stand_in:
            conntrack.forget_queries(plan)

        if self._link != _describe_link(plan.tunnel, state):
            _batch("ip", links.link_commands(plan.tunnel, state))
            entries = json.loads(_run(f"bridge -json fdb show dev {INTERFACE}"))
            installed = {each["mac"] for each in entries if "dst" in each}
            _batch("bridge", links.forwarding_commands(plan.tunnel, installed))
            self._link = _describe_link(plan.tunnel, observe())
            self._link_set_s = time.monotonic()
        _batch("ip", links.rule_commands(plan.tunnel, state))
        self._plan = plan

    def apply_balancing(self, plan: KernelPlan) -> None:
        """Like :meth:`apply`, for a plan that differs from the last one only in its slots. This is much faster."""
        before, self._plan = self._plan, None
        self._balance(before, plan)
        self._plan = plan

    def _commit(self, transaction: str) -> None:
        _run("nft -f -", transaction)
        if self._generation is not None:
            self._generation += 1

    def _set_rules(self, wanted: rules.Ruleset) -> None:
        installed = self._ruleset
        if installed == wanted:
            return
        self._commit(rules.transaction(installed, wanted))
        self._contents = nftables.contents()
        if not nftables.has_guard():  # otherwise the damage would count as what was installed
            raise OSError("another program has removed the new rules at once")
        self._ruleset = wanted
        if installed is None or installed.frame != wanted.frame:
            self._dropped_in_table = 0
            self._counted = None
            self.readings = call_counts.Readings(self.readings.calls, fenced=self.readings.fenced)

    def read_calls(self) -> tuple[dict[Call, int], dict[Call, int]]:
        """Return the new connections and the refusals since the last time. Raises OSError."""
        self.has_new_calls = False
        before = self.readings
        after = call_counts.read(before)
        if after.is_crowded:
            self._commit("".join(f"flush set ip {table} {name}\n" for table, name in rules.COUNTING_SETS.items()))
            self.readings = call_counts.Readings(was_full=after.was_full, fenced=after.fenced)
        else:
            self.readings = after
        fenced = call_counts.increases(before.fenced, after.fenced)
        connections = call_counts.increases(before.calls, after.calls)
        refusals = call_counts.increases(before.refusals, after.refusals)
        return connections | fenced, refusals | fenced

    def _balance(self, before: KernelPlan | None, plan: KernelPlan) -> None:
        """Install the slots. Then delete the stale flows, so that their next packets find the new slots."""
        from_slots = self._set_slots(plan.balancing)
        from_rules = None if before is None else conntrack.removed_destinations(before, plan)
        active_hosts = plan.balancing.active_hosts
        moved = [] if active_hosts is self._active_hosts else list(changed_keys(self._active_hosts, active_hosts))
        moved = [address for address in moved if address in active_hosts]
        if from_slots is None or from_rules is None or any(map(self._may_have_flows, moved)):
            self._called_earlier = conntrack.forget_stale_flows(plan, None, moved)
        elif from_slots or from_rules:
            conntrack.forget_stale_flows(plan, from_slots | from_rules)
        self._active_hosts = active_hosts

    def _may_have_flows(self, address: str) -> bool:
        """Return whether to search for a service's flows. Even for a filtered dump, the kernel visits every one."""
        return address in self._called_earlier or nftables.was_called(address)

    def _set_slots(self, wanted: Balancing) -> set[str] | None:
        """Return the destinations that have lost slots and may have flows. ``None`` stands for any."""
        installed = self._balancing
        if installed == wanted:
            return set()
        self._balancing = None
        try:
            removed = self._change_slots(installed, wanted)
        except CommandFailed as error:
            if installed is not None:  # another program may have removed elements, so replace the table
                return self._set_slots(wanted)
            # The old slots stay. The kernel stops using them before their addresses can have new owners.
            self.service_error = str(error)
            return set()
        self.service_error = ""
        self._balancing = wanted
        if installed is None or (installed.slots and not wanted.slots):  # the table is new, or gone
            return None
        return {destination for address in filter(self._may_have_flows, removed) for destination in removed[address]}

    def _change_slots(self, installed: Balancing | None, wanted: Balancing) -> dict[str, set[str]]:
        before = {} if installed is None else installed.slots
        difference = service_table.Difference(before, wanted.slots)
        if not wanted.slots:
            nftables.delete_service_table()
            return difference.removed_destinations
        start = ""
        if not before:
            start, self._slot_counts = self._empty_service_table, set()
        remaining_s = None if wanted.valid_until_s is None else wanted.valid_until_s - time.time()
        self._commit("".join([start, *difference.commands(self._slot_counts), service_table.validity(remaining_s)]))
        self._slot_counts |= difference.sizes
        return difference.removed_destinations

    def _has_service_table(self) -> bool:
        """Return whether the table of services has the rules that were installed, if any were."""
        if self._balancing is None or not self._balancing.slots:
            return True
        return nftables.count_service_rules() == service_table.rule_count(self._slot_counts)

    def poll(self) -> bool:
        """Read what the kernel sends no event for. Return whether the plan must be applied again. Raises OSError."""
        counters = nftables.counters()
        counted = counters.get("called"), counters.get("refused"), counters.get("fenced")
        self.has_new_calls |= counted != self._counted
        self._counted = counted
        if "called" not in counters:  # another program has removed that table
            self._plan = None
            return True
        if self.service_error:  # its cause may have passed
            return True
        new_drops = counters.get("offered", 0) - counters.get("passed", 0) - self._dropped_in_table
        has_drops = new_drops > 1  # one packet may be between the counters
        # Legacy iptables sends no events. Drops that a repair of the rule will end are not the firewall's fault.
        must_check_rule = has_drops or _has_legacy_iptables()
        if must_check_rule and _accept_rule_commands(self._range):
            self._generation = None
            return True
        if has_drops:
            self.dropped_calls += new_drops
            self._dropped_in_table += new_drops
        if time.monotonic() - self._link_set_s >= LINK_REFRESH_S:
            self._link = None  # neither events nor the routes show that a peer's neighbor or forwarding entry is gone
            return True
        return False


def _describe_link(tunnel: Tunnel, state: HostState) -> object:
    """Return a value that changes whenever the wanted or the actual interface does."""
    return tunnel, state.tunnel, [route for route in state.routes if route.link == INTERFACE]
