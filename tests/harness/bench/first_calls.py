"""Time a new container's first answered call by name across two hosts, from the start of ``docker run``."""

import datetime
import itertools
import shlex
import time
from typing import Final

from harness.cluster.debian_hosts import TIMEOUT_S, Host
from harness.containers.workloads import MUSL
from harness.waiting import eventually

PAUSE_US: Final = 10_000
REST_S: Final = 2
"""Each start meets idle hosts, and the look for its result does not disturb it."""
_numbers = itertools.count()


class Pair:
    """A host for servers and one for clients, whose containers find each other by name on a network."""

    def __init__(self, servers: Host, clients: Host, network: str) -> None:
        self._servers = servers
        self._clients = clients
        self._run = f"docker run --detach --network {network}"

    def new_server_s(self) -> float:
        """Start the first container of a service, while a client on the other host already tries to call it."""
        name = f"new-{next(_numbers)}"
        self._start_client(name)
        time.sleep(REST_S)
        return self._first_answer(name, self._start_server(name))

    def new_client_s(self) -> float:
        """Start a container whose first action is to call a service on the other host."""
        name = f"new-{next(_numbers)}"
        self._start_server(name)
        time.sleep(REST_S)
        return self._first_answer(name, self._start_client(name))

    def _start_server(self, name: str) -> float:
        options = f"--name {name} --env IDENTITY={name} --label discovery.service={name}"
        return _started(self._servers, f"{self._run} {options} {MUSL}")

    def _start_client(self, name: str) -> float:
        # A call starts when it is due, so that one that hangs does not delay the next.
        calls = f"while :; do identity http {name} 80 1 0 & usleep {PAUSE_US}; done"
        return _started(self._clients, f"{self._run} --name {name}-client {MUSL} sh -c {shlex.quote(calls)}")

    def _first_answer(self, name: str, started: float) -> float:
        """Return the seconds until the client's log has the server's identity, and remove both containers."""
        time.sleep(REST_S)
        search = f"docker logs --timestamps {name}-client | grep 'Z {name}$'"
        lines = eventually(lambda: self._clients.output(search), TIMEOUT_S, f"an answer of {name}")
        answered = datetime.datetime.fromisoformat(lines.split()[0]).timestamp()
        self._clients.output(f"docker rm --force {name}-client")
        self._servers.output(f"docker rm --force {name}")
        return answered - started


def _started(host: Host, command: str) -> float:
    """Run a command, and return the time at which it started. All hosts share the machine's clock."""
    return float(host.output(f"date +%s.%N; {command}").split()[0])
