"""Carry out a rollout (:mod:`.rollout_plan`) on a fleet, and check what the callers on each host get."""

import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from harness.fleet import callers, views
from harness.fleet.freshness import query_beacon
from harness.fleet.plan import NODES, Fault, FaultKind
from harness.fleet.providers import Process
from harness.fleet.rollout_plan import WAVES, Rollout
from harness.fleet.runner import Fleet
from harness.fleet.site import Host


def roll_out(fleet: Fleet, rollout: Rollout) -> None:
    """Play a rollout, and remove its services. Raises :class:`AssertionError` if the hosts break a guarantee."""
    if restarts := [Fault(FaultKind.KILL, name) for name in rollout.hosts if not fleet.site[name].serves_xds]:
        began = time.monotonic()
        fleet.inject(restarts)
        fleet.heal(restarts, began)
        fleet.converge()
    with contextlib.closing(_Player(fleet, rollout)) as player:
        player.play()


class _Player:
    """The providers and subscribers of one rollout."""

    def __init__(self, fleet: Fleet, rollout: Rollout) -> None:
        self._fleet = fleet
        self._rollout = rollout
        self._homes = {service: fleet.site[name] for name in rollout.hosts for service in rollout.services(name)}
        self._observer = fleet.healthy(rollout.faults)[0]
        self._processes = [Process(each, fleet.site[each.host], fleet.log) for each in rollout.providers]
        self._subscribers = {service: callers.Subscriber(host, service) for service, host in self._homes.items()}

    def close(self) -> None:
        self._in_all_processes(Process.close)
        for subscriber in self._subscribers.values():
            subscriber.close()

    def play(self) -> None:
        fleet, faults = self._fleet, self._rollout.faults
        first, last = WAVES
        self._change(0)
        fleet.wait("all hosts to offer the first providers", partial(self._differences_anywhere, 0))
        # An instance that registered after the last heartbeat of another would count as its replacement, not a loss.
        self._in_all_processes(Process.await_heartbeat)

        began = time.monotonic()
        fleet.inject(faults)
        fleet.wait("these hosts to notice the outage", self._hosts_in_contact)
        self._change(first)
        self._check_outage(first)
        if self._rollout.has_quorum:
            fleet.await_failure(faults, began)
            stopped = {each.service for each in self._rollout.providers if not each.addresses[last]}
            fleet.wait("a lease of these services to expire", lambda: stopped - self._with_losses())
        self._change(last)
        self._check_outage(last)
        fleet.await_own_views(self._rollout.hosts)

        fleet.heal(faults, began)
        self._in_all_processes(Process.repeat)
        fleet.wait("the rollout to reach all hosts", partial(self._differences_anywhere, last))
        fleet.wait("the stopped instances to be removed", self._leftovers)
        fleet.wait("the clean stops of these services not to count as losses", self._with_losses)
        fleet.log("the rollout has reached all hosts")
        self._in_all_processes(Process.leave)
        fleet.converge()

    def _in_all_processes(self, act: Callable[[Process], None]) -> None:
        with ThreadPoolExecutor(len(self._processes)) as pool:
            list(pool.map(act, self._processes))

    def _change(self, wave: int) -> None:
        self._fleet.log(f"WAVE {wave} on {', '.join(self._rollout.hosts)}")
        self._in_all_processes(lambda process: process.change(wave))

    def _hosts_in_contact(self) -> Iterator[str]:
        for name in self._rollout.hosts:
            _, is_stale = query_beacon(self._fleet.site[name])
            if not is_stale:
                yield name

    def _check_outage(self, wave: int) -> None:
        fleet = self._fleet
        fleet.wait(f"the hosts to show their own wave {wave}", partial(self._differences_at_home, wave))
        fleet.log(f"the hosts show their own wave {wave}")
        fleet.wait(f"`discovery explain` to show wave {wave}", partial(self._differences_in_explain, wave))
        fleet.wait("the other hosts to answer", self._check_other_callers)

    def _differences_at_home(self, wave: int) -> Iterator[str]:
        for service, host in self._homes.items():
            yield from self._compare(host, self._offers(host, service), self._rollout.in_view(service, wave))

    def _differences_in_explain(self, wave: int) -> Iterator[str]:
        with ThreadPoolExecutor() as pool:
            results = {service: pool.submit(callers.explain, host, service) for service, host in self._homes.items()}
        for service, host in self._homes.items():
            yield from self._compare(host, results[service].result(), self._rollout.in_view(service, wave))

    def _differences_anywhere(self, wave: int) -> list[str]:
        """Describe the first service that some host has wrong. Reading them all would slow the fleet down."""
        for host in self._fleet.site:
            for service in self._homes:
                expected = self._rollout.running(service, wave)
                if found := list(self._compare(host, self._offers(host, service), expected)):
                    return found
        return []

    def _check_other_callers(self) -> list[str]:
        """Fail at once if a caller on another host gets an undelivered address. Raises :class:`OSError`."""
        for service, home in self._homes.items():
            by_caller = {f"on {host}": callers.ask(host, service) for host in self._fleet.site if host is not home}
            if home.name in NODES:  # an edge serves only its own host
                by_caller[f"that asks {home} from outside"] = callers.ask_from_outside(home, service)
            committed = self._rollout.running(service, 0)
            for caller, offers in by_caller.items():
                for interface, addresses in offers.items():
                    leaked = [self._rollout.describe(address) for address in addresses - committed]
                    assert not leaked, f"a caller {caller} gets the undelivered {leaked} from {interface}"
        return []

    def _offers(self, host: Host, service: str) -> callers.Offers:
        offers = callers.ask(host, service)
        if host is self._homes[service]:
            offers |= self._subscribers[service].offers
        return offers

    def _compare(self, host: Host, offers: callers.Offers, expected: set[str]) -> Iterator[str]:
        for address in sorted(expected.union(*offers.values())):
            wrong = [name for name, addresses in offers.items() if address in addresses ^ expected]
            if wrong:
                verb = "lacks" if address in expected else "offers"
                yield f"{host} {verb} {self._rollout.describe(address)} in {', '.join(wrong)}"

    def _leftovers(self) -> list[str]:
        """Return the stopped providers that are still registered, with any status."""
        stopped = {each.id for each in self._rollout.providers if not each.addresses[-1]}
        body, _ = views.read(self._observer, "/api/v1/instances?consistency=strong")
        return [each["id"] for each in body["instances"] if each["id"] in stopped]

    def _with_losses(self) -> set[str]:
        body, _ = views.read(self._observer, "/api/v1/outages")
        return {each["service"] for each in body["services"] if each["lost"] and each["service"] in self._homes}
