"""Ordinary callers go through an event twice at the same time: with a service address, and without one.

Two replicas run on a host with Docker and on one with Podman. Each is registered as ``WITH_ADDRESS``, and as
``WITHOUT_ADDRESS``, which has opted out. The third host has one container of callers for each of these services.

A caller starts a call every 0.2 s, even if earlier ones hang. It prints a line with its name, the Unix time in
milliseconds at which the call was due, and the replica's identity or an error. It exits if its first answer is not
from ``$FIRST``, and is then started again.
"""

import contextlib
import itertools
import json
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from discovery.base.traffic.reach import CLUSTER_ADDRESS
from harness.cluster.container_site import TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, NETWORK_TOOLS, PODMAN, Host
from harness.containers import workloads
from harness.containers.platform import packaged_hosts, set_up
from harness.containers.workloads import ERROR
from harness.waiting import eventually, throughout

WITH_ADDRESS, WITHOUT_ADDRESS = SERVICES = "web", "web-opted-out"
CALLERS: Final = ("nginx", "HAProxy", "Java", "gRPC", "UDP")
PROBE: Final = "probe"
"""A container on each host, from which the harness makes its own calls."""
CALLS_PER_S: Final = 5
EVENT_S: Final = 40
LAST_CALLS: Final = 10  # a caller that fails one of these has not recovered
SCALED_S: Final = 10
LAYERS: Final = {"n1": [DOCKER_28, NETWORK_TOOLS], "n2": [PODMAN, NETWORK_TOOLS], "n3": [DOCKER_28, NETWORK_TOOLS]}

# HAProxy has no timeouts of its own. These are from Debian's configuration file.
_RUN_CALLERS: Final = """
echo "server { location / { proxy_pass http://$SERVICE; } }" >/etc/nginx/conf.d/default.conf
cat >/etc/haproxy.cfg <<END
defaults
    mode http
    timeout connect 5000
    timeout client 50000
    timeout server 50000
listen front
    bind :81
    server web $SERVICE:80 check
END
through_haproxy() {
    haproxy -f /etc/haproxy.cfg -D -p /run/haproxy.pid && steady http HAProxy 127.0.0.1:81
    kill -9 $(cat /run/haproxy.pid)
    return 1
}
again() { until "$@"; do sleep 0.1; done; }
exec >>/calls
nginx
again steady http nginx 127.0.0.1:80 &
again through_haproxy &
again /java/bin/java -cp /java Steady Java http://$SERVICE/ &
again steady grpc gRPC $SERVICE:9000 &
again steady udp UDP $SERVICE:80 &
wait
"""


class Calls(NamedTuple):
    """The results of one caller, in the order in which it began the calls."""

    results: Sequence[str]

    @property
    def errors(self) -> list[str]:
        return [result for result in self.results if result.startswith(ERROR)]

    @property
    def identities(self) -> set[str]:
        return set(self.results).difference(self.errors)

    @property
    def has_recovered(self) -> bool:
        return not Calls(self.results[-LAST_CALLS:]).errors

    def __str__(self) -> str:
        return f"{len(self.errors)}{'' if self.has_recovered else '+'}"


Side = dict[str, Calls]
"""The calls to one service, by caller."""


def failed_calls(side: Side) -> int:
    """Count the failed calls of all callers."""
    return sum(len(calls.errors) for calls in side.values())


def now_ms() -> int:
    """Read the callers' clock."""
    return int(time.time() * 1000)


class Callers:
    """A container with all ``CALLERS`` of a service, whose first answers come from the replica ``first``."""

    def __init__(self, host: Host, service: str, first: str) -> None:
        name = f"callers-of-{service}"
        self._file = host.mounts["/share"] / name
        self._file.write_text("")
        options = f"--name {name} --volume /share/{name}:/calls --env SERVICE={service} --env FIRST={first}"
        host.output(f"{host.engine} run --detach {options} {workloads.CALLERS} sh -c {shlex.quote(_RUN_CALLERS)}")

    def _read(self, start_ms: int, end_ms: int) -> Side:
        whole_lines = self._file.read_text().split("\n")[:-1]
        results: dict[str, list[str]] = {caller: [] for caller in CALLERS}
        for caller, due_ms, result in sorted(line.split(" ", 2) for line in whole_lines):
            if start_ms <= int(due_ms) < end_ms:
                results[caller].append(result)
        return {caller: Calls(results[caller]) for caller in CALLERS}

    def wait_until_calling(self) -> None:
        """Wait until the latest calls of every caller have succeeded."""

        def is_calling() -> bool:
            side = self._read(0, now_ms())
            for caller, calls in side.items():
                if len(calls.results) < LAST_CALLS or not calls.has_recovered:
                    raise OSError(f"{caller}: {calls.results[-LAST_CALLS:]}")
            return True

        eventually(is_calling, TIMEOUT_S, self._file.name, poll_s=0.3)

    def calls(self, start_ms: int, duration_s: int) -> Side:
        """Wait for the results of all calls that are due in a period."""
        end_ms = start_ms + 1000 * duration_s

        def is_complete() -> bool:
            if now_ms() < end_ms:
                return False
            return all(
                len(calls.results) == CALLS_PER_S * duration_s for calls in self._read(start_ms, end_ms).values()
            )

        eventually(is_complete, duration_s + TIMEOUT_S, f"the results of {self._file.name}", poll_s=0.3)
        return self._read(start_ms, end_ms)


class Replica(NamedTuple):
    """A container, whose name is also its identity."""

    host: Host
    name: str

    def remove(self) -> None:
        """Stop the container gracefully, and remove it."""
        self.host.output(f"{self.host.engine} stop {self.name}; {self.host.engine} rm {self.name}")

    def kill(self) -> None:
        self.host.output(f"{self.host.engine} kill {self.name}")


class Stage:
    """A cluster with service addresses. Use :func:`stage` to create it."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self.hosts = hosts
        self.docker_host, self.podman_host, self.caller_host = hosts
        self._numbers = itertools.count(1)

    def reset(self) -> None:
        """Repair the hosts, and remove all containers but ``PROBE``."""
        for host in self.hosts:
            if not host.running:
                host.boot()
            eventually(lambda: host.output(f"{host.engine} info"), TIMEOUT_S, host.engine)  # noqa: B023
            host.output("systemctl start discovery")
            names = set(host.output(f"{host.engine} ps --all --format '{{{{.Names}}}}'").split()) - {PROBE}
            if names:
                host.shell(f"{host.engine} kill {shlex.join(names)}")
                host.output(f"{host.engine} rm --force {shlex.join(names)}")
            host.output(f"{host.engine} start {PROBE}")
        eventually(lambda: self.caller_host.output("discovery status"), TIMEOUT_S, "a healthy cluster")

    def start_replica(self, host: Host, services: Sequence[str] = SERVICES, options: str = "") -> Replica:
        """Start a replica of some services. Its name begins with that of the first one."""
        name = f"{services[0]}-{next(self._numbers)}"
        options += " --label discovery.port=80,9000,80/udp"
        workloads.start(host, name, options, service=",".join(services), image=workloads.REPLICA)
        return Replica(host, name)

    def wait_for_answers(self, name: str, replicas: Sequence[Replica], host: Host | None = None) -> None:
        """Wait until exactly these replicas answer the calls from a host, by default from that of the callers."""
        expected = {replica.name for replica in replicas}

        def has_answers() -> bool:
            results = workloads.call(host or self.caller_host, PROBE, name, count=10 * len(replicas))
            if set(results) != expected:
                raise OSError(results)
            return True

        eventually(has_answers, TIMEOUT_S, f"answers of {name} from {expected}")

    def cluster_addresses(self, service: str) -> list[str]:
        """Return the cluster addresses of a service's containers."""
        instances = json.loads(self.caller_host.output(f"discovery instances {service} --json"))["instances"]
        return [instance["meta"].get(CLUSTER_ADDRESS, "") for instance in instances]

    def wait_for_address(self, service: str, host: Host | None = None) -> str:
        """Return a service's address, as soon as a host gets it from DNS."""

        def address() -> str:
            [answer] = workloads.call(host or self.caller_host, PROBE, service, protocol="lookup")
            is_service_address = answer.startswith("10.210.") and answer not in self.cluster_addresses(service)
            return answer if is_service_address else ""

        return eventually(address, TIMEOUT_S, f"the address of {service}")

    def run(self, title: str) -> dict[str, Side]:
        """Start two replicas and new callers, cause one of ``EVENTS``, and return the calls by service.

        Raises:
            AssertionError: another service has answered, or the event has outlasted the calls.
        """
        event = EVENTS[title]
        self.reset()
        providers = sorted((self.docker_host, self.podman_host), key=lambda host: host.engine != event.first_engine)
        first, second = (self.start_replica(host) for host in providers)
        for service in SERVICES:
            self.wait_for_answers(service, [first, second])
        containers = {service: Callers(self.caller_host, service, first.name) for service in SERVICES}
        for container in containers.values():
            container.wait_until_calling()

        start_ms = now_ms()
        event.cause(self, first, second)
        assert now_ms() - start_ms < 1000 * EVENT_S, f"the machine is too slow: {title} took over {EVENT_S} s"

        sides = {service: container.calls(start_ms, EVENT_S) for service, container in containers.items()}
        for caller, calls in sides[WITH_ADDRESS].items():
            strangers = {identity for identity in calls.identities if not identity.startswith(f"{WITH_ADDRESS}-")}
            assert not strangers, f"{strangers} answered {caller}"
        return sides


def _recreate(stage: Stage, first: Replica, second: Replica) -> None:
    """Replace each replica in turn. A container of another service starts in between, and may take its address."""
    replicas = [first, second]
    for number, old in enumerate((first, second)):
        old.remove()
        stage.start_replica(old.host, ["billing"])
        replicas[number] = stage.start_replica(old.host)
        stage.wait_for_answers(WITHOUT_ADDRESS, replicas)


def _move(stage: Stage, first: Replica, second: Replica) -> None:
    """Start each replica on the host of the other one, and then remove it from its own."""
    replicas = [first, second]
    for old, host in ((first, second.host), (second, first.host)):
        replicas.append(stage.start_replica(host))
        stage.wait_for_answers(WITHOUT_ADDRESS, replicas)
        old.remove()
        replicas.remove(old)


def _scale(stage: Stage, first: Replica, second: Replica) -> None:
    """Add a replica on each host, and remove these two again."""
    added = [stage.start_replica(replica.host) for replica in (first, second)]
    stage.wait_for_answers(WITHOUT_ADDRESS, [first, second, *added])
    throughout(lambda: stage.caller_host.running, SCALED_S, "the calls to four replicas")
    for replica in added:
        replica.remove()


def _kill(stage: Stage, first: Replica, second: Replica) -> None:
    first.kill()


def _cut_power(stage: Stage, first: Replica, second: Replica) -> None:
    first.host.network.unplug(first.host.number)  # otherwise the kernel would close the host's connections
    first.host.crash()


class Event(NamedTuple):
    """Something that happens to two replicas. The callers begin on the one that runs with ``first_engine``."""

    cause: Callable[[Stage, Replica, Replica], None]
    first_engine: str


EVENTS: Final = {
    "Recreation": Event(_recreate, "docker"),
    "Move": Event(_move, "podman"),
    "Scaling": Event(_scale, "docker"),
    "Kill": Event(_kill, "podman"),
    "Power loss": Event(_cut_power, "docker"),
}


@contextlib.contextmanager
def stage(folder: Path) -> Iterator[Stage]:
    """Boot three hosts, and set them up as nodes with the manual's commands."""
    with packaged_hosts(folder, LAYERS) as hosts:
        created = Stage(hosts)
        set_up("discovery init --systemd --container-network", hosts)
        hosts[0].output(f"discovery service set {WITHOUT_ADDRESS} --no-service-address")
        for host in hosts:
            workloads.import_images(host, [workloads.REPLICA])
            workloads.start(host, PROBE)
        workloads.import_images(created.caller_host, [workloads.CALLERS, workloads.NGINX])
        yield created
