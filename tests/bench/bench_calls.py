"""Count the calls that fail when a provider is killed, frozen, lost or deployed, beside Consul and Eureka.

``make bench`` runs it. docs/internals/benchmarks.md describes the method.

    bench_calls.py                              run everything (about 25 minutes) and print the tables
    bench_calls.py Frozen Lost                  run only the events with these prefixes
    bench_calls.py Eureka                       run only the Spring applications, which have their own table
    bench_calls.py --page docs/performance.md   also put the headline rows on that page
"""

import contextlib
import itertools
import json
import math
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from discovery.base.config.schema import Dns
from harness.bench import eureka_calls, steady_calls
from harness.bench.consul_agents import CONSUL_DNS_PORT, consul_agents
from harness.bench.consul_run import DRAIN_S, TTL_S
from harness.bench.report import Range, Report
from harness.bench.runner import Options, parse_options, program_version, progress, publishing, reporting
from harness.bench.steady_calls import CONSUL_URL, WAYS, Outcome
from harness.cluster.mesh import TIMEOUT_S, Mesh, descendants, mesh_cluster
from harness.cluster.processes import children
from harness.cluster.requirements import require_client, require_tool
from harness.cluster.setup_hosts import Machine

ROUNDS = 3  # each provider is the victim once
DNS_GOALS = {"Frozen": 1 / 3, "Lost host": 1 / 2}  # the failed calls of our DNS caller, as a share of Consul's
GOAL_ROUNDS = 5  # for those events
HEADLINES = [way for way in WAYS if not way.startswith(("httpx", "aiohttp"))]  # the adapters share their logic
DNS_TTL_S = Dns().service_ttl  # which Consul gets too
FAULT_MAX_S = TTL_S + 10
SETTLE_S = 2 * steady_calls.TIMEOUT_S  # for the calls that hang at the end of an event
LATE_MAX_S = 1.0
POLL_S = 1.0  # reading the log more often would compete with the callers
APPLICATION = """
import socket

async def app(scope, receive, send):
    if scope["type"] == "http":
        body = f"served by {socket.gethostname()}".encode()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
        await send({"type": "http.response.body", "body": body})
"""


class Provider:
    """Four uvicorn servers on one host, one for each way of registering. Every event hits all four at once."""

    def __init__(self, host: Machine, folder: Path, token_file: Path) -> None:
        self.host, self._processes = host, []
        ours = f"discovery run --token-file {token_file} --ttl {TTL_S} --drain {DRAIN_S}"
        theirs = f"{sys.executable} -m harness.bench.consul_run {CONSUL_URL}"
        uvicorn = f"{require_client('uvicorn')} --app-dir {folder} --log-level error application:app"
        wrappers = {
            steady_calls.PLAIN_PORT: f"{ours} orders --port http={{port}} --check-tcp http --",
            steady_calls.MESH_PORT: f"{ours} meshed --port http={{port}} --mesh --",
            steady_calls.CONSUL_PLAIN_PORT: f"{theirs} orders {{port}} plain",
            steady_calls.CONSUL_MESH_PORT: f"{theirs} meshed {{port}} mesh",
        }
        self._commands = [
            f"exec {wrapper.format(port=port)} {uvicorn} --host 0.0.0.0 --port {port}"
            for port, wrapper in wrappers.items()
        ]

    def start(self) -> None:
        """Start the servers. Does not wait."""
        self._processes = [self.host.start(command, "providers.log") for command in self._commands]

    def signal_all(self, number: int) -> None:
        """Signal every process, including the sidecars and whatever sends the heartbeats."""
        for pid in [pid for process in self._processes for pid in descendants(process.pid)]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill(self) -> None:
        """Kill every process."""
        self.signal_all(signal.SIGKILL)
        for process in self._processes:
            process.kill()
            process.wait()

    def stop(self) -> None:
        """Stop the servers gracefully."""
        for process in self._processes:
            os.kill(children(process.pid)[0], signal.SIGTERM)
        for process in self._processes:
            process.wait(TIMEOUT_S)


class Traffic:
    """The providers, and the log of the calls to them."""

    def __init__(self, providers: list[Provider], log: Path) -> None:
        self.providers, self._log = providers, log

    def since(self, started: float) -> list[Outcome]:
        """Return the calls that started after this time and have ended."""
        outcomes = (Outcome(*json.loads(line)) for line in self._log.read_text().split("\n")[:-1])
        return [outcome for outcome in outcomes if outcome.started >= started]

    def forget(self) -> None:
        """Empty the log, so that reading it stays cheap."""
        self._log.write_text("")

    def wait_out_fault(self) -> None:
        """Wait until the victim's TTL has passed and calls no longer fail, but at most :data:`FAULT_MAX_S`."""
        deadline = time.monotonic() + FAULT_MAX_S
        time.sleep(TTL_S + SETTLE_S)  # until then, a balancer that avoids the victim may try it again
        while time.monotonic() < deadline:
            if all(call.provider for call in self.since(time.monotonic() - SETTLE_S)):
                return
            time.sleep(POLL_S)

    def start(self, *providers: Provider) -> None:
        """Start providers, and wait until each is called in every way."""
        started = time.monotonic()
        missing = {(way, provider.host.name) for way in WAYS for provider in providers}
        for provider in providers:
            provider.start()
        while missing and time.monotonic() < started + TIMEOUT_S:
            time.sleep(POLL_S)
            missing -= {(outcome.way, outcome.provider) for outcome in self.since(started)}
        if missing:
            raise RuntimeError(f"these providers were never called: {sorted(missing)}")


def kill(traffic: Traffic, victim: Provider) -> float:
    victim.kill()
    traffic.wait_out_fault()
    traffic.start(victim)
    return math.inf


def freeze(traffic: Traffic, victim: Provider) -> float:
    victim.signal_all(signal.SIGSTOP)
    traffic.wait_out_fault()
    victim.kill()
    traffic.start(victim)
    return math.inf


def lose_host(traffic: Traffic, victim: Provider) -> float:
    network = victim.host.network
    network.isolate(victim.host.number)  # first, because a host without power does not close its connections
    victim.kill()
    traffic.wait_out_fault()
    returned = time.monotonic()
    network.heal()
    traffic.start(victim)
    return returned  # its agents return with their old state, unlike those of a host that boots


def deploy(traffic: Traffic, _victim: Provider) -> float:
    for provider in traffic.providers:
        provider.stop()
        traffic.start(provider)
    return math.inf


EVENTS: dict[str, Callable[[Traffic, Provider], float]] = {
    "Killed": kill,
    "Frozen": freeze,
    "Lost host": lose_host,
    "Deployed": deploy,
}
"""Each function causes its event, restores the providers, and returns the time until which calls count."""


class Damage(NamedTuple):
    """What one event did to one way of calling. ``last_s`` is the time until the last failed call started."""

    calls: int
    failed: int
    last_s: float


def damage_to(calls: list[Outcome], started: float) -> Damage:
    """Return the damage to the calls that followed an event. Exits if the caller could not keep its rate."""
    if (late_s := max(call.late_s for call in calls)) > LATE_MAX_S:
        raise SystemExit(f"cannot keep the rate: a call started {late_s:.1f} s late; use a machine that is idle")
    failed = [call.started - started for call in calls if not call.provider]
    return Damage(len(calls), len(failed), max(failed, default=0.0))


def measure(traffic: Traffic, event: str, victim: Provider) -> dict[str, Damage]:
    """Cause an event, and return its damage to each way of calling."""
    time.sleep(random.uniform(0, TTL_S / 3))  # rounds of equal length would meet heartbeats and caches at one age
    traffic.forget()
    started = time.monotonic()
    ended = EVENTS[event](traffic, victim)
    time.sleep(SETTLE_S)
    outcomes = [outcome for outcome in traffic.since(started) if outcome.started < ended]
    damages = {}
    for way in WAYS:
        damages[way] = damage_to([outcome for outcome in outcomes if outcome.way == way], started)
        progress(f"{event} {victim.host.name}", f"{way}: {damages[way]}")
    return damages


def summary(rounds: list[Damage]) -> str:
    """Return the mean number of failed calls, and the longest time until the last one."""
    failed = statistics.mean(damage.failed for damage in rounds)
    if not failed:
        return "0"
    return f"{failed:.{0 if failed >= 10 else 1}f} ({max(damage.last_s for damage in rounds):.1f} s)"


def check_dns_goal(report: Report, event: str, rounds: list[dict[str, Damage]]) -> None:
    """Compare the mean number of failed calls of the two DNS callers."""
    ours, theirs = (statistics.mean(damages[way].failed for damages in rounds) for way in ("DNS", "Consul: DNS"))
    share = ours / theirs if theirs else math.inf
    report.check_goal(f"{event}: failed DNS calls, as a share of Consul's", Range.of([share]), DNS_GOALS[event])


def start_callers(mesh: Mesh) -> Path:
    """Start the callers with their caching resolver and their sidecars, and return the log of their calls."""
    host = mesh.nodes[0]
    zones = f"--server=/cluster.local/{host.address}#8600 --server=/consul/{host.address}#{CONSUL_DNS_PORT}"
    dnsmasq = f"{require_tool('dnsmasq', 'dnsmasq-base')} --no-daemon --conf-file=/dev/null --no-resolv"
    host.start(f"exec {dnsmasq} --listen-address=127.0.0.1 --bind-interfaces {zones}", "dnsmasq.log")
    host.output("echo nameserver 127.0.0.1 > /etc/resolv.conf")
    mesh.allow("meshed", "web")
    mesh.run(host, "web", f"--upstream meshed={steady_calls.UPSTREAM_PORT}", reads=["meshed"]).wait_ready()
    proxy = f"{require_client('consul')} connect proxy -http-addr={CONSUL_URL} -service web"
    host.start(f"exec {proxy} -upstream meshed:{steady_calls.CONSUL_UPSTREAM_PORT}", "connect.log")
    (log := mesh.folder / "calls").touch()
    for way in WAYS:
        host.start(f"exec {sys.executable} -m harness.bench.steady_calls '{way}' >> {log}", "callers.log")
    return log


def compare_with_consul(options: Options) -> None:
    versions = (("consul", "version"), ("envoy", "--version"))
    report = Report(program_version(require_client(name), flag) for name, flag in versions)
    with (
        publishing("calls", report, options.page),
        tempfile.TemporaryDirectory() as folder,
        mesh_cluster(Path(folder), nodes=3, edges=3) as mesh,
        consul_agents(mesh, connect={"enabled": True}, dns_config={"service_ttl": {"*": f"{DNS_TTL_S}s"}}),
    ):
        (mesh.folder / "application.py").write_text(APPLICATION)
        token_file = mesh.token("register:default/orders", "register:default/meshed")
        traffic = Traffic([Provider(host, mesh.folder, token_file) for host in mesh.edges], start_callers(mesh))
        traffic.start(*traffic.providers)
        cells: dict[str, dict[str, str]] = {way: {"Caller": way} for way in WAYS}
        for event in filter(options.selects, EVENTS):
            victims = itertools.islice(
                itertools.cycle(traffic.providers), GOAL_ROUNDS if event in DNS_GOALS else ROUNDS
            )
            rounds = [measure(traffic, event, victim) for victim in victims]
            if event in DNS_GOALS:
                check_dns_goal(report, event, rounds)
            report.table(event, "caller", "calls", "failed in each round", "seconds until the last one")
            for way in WAYS:
                calls, failed, last_s = zip(*(damages[way] for damages in rounds), strict=True)
                each = ", ".join(map(str, failed)), ", ".join(f"{seconds:.1f}" for seconds in last_s)
                report.row(event, way, f"{sum(calls):,}", *each)
                cells[way][event] = summary([damages[way] for damages in rounds])
        for way in HEADLINES:
            report.headline(cells[way])


def compare_with_eureka() -> None:
    report = Report([eureka_calls.server_version()])
    with reporting(report), tempfile.TemporaryDirectory() as folder:
        outcomes = eureka_calls.measure(Path(folder))
        report.table("Spring", "registry", "event", "calls", "failed", "seconds until the last one")
        for registry in (eureka_calls.OURS, eureka_calls.THEIRS):
            for event in eureka_calls.EVENTS:
                damage = damage_to(outcomes[registry, event], 0.0)
                report.row("Spring", registry, event, f"{damage.calls:,}", str(damage.failed), f"{damage.last_s:.1f}")


def main() -> None:
    options = parse_options("The benchmark of failed calls.", [*EVENTS, "Eureka"], publishes=True)
    if any(map(options.selects, EVENTS)):
        compare_with_consul(options)
    if options.selects("Eureka"):
        compare_with_eureka()


if __name__ == "__main__":
    main()
