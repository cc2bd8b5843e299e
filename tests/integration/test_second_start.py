"""A second process with the ID of a live one: it leaves that in DNS if it fails, and takes over if it starts.

Two loopback addresses stand for two hosts. The first process uses the node, and the second one an edge.
"""

import os
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.nodes import Node, free_port
from harness.cluster.secured import SecuredCluster
from harness.waiting import eventually

HERE, THERE = "127.0.0.1", "127.0.0.2"
FAILS_LATER = "sleep 1; exit 1"
APPLICATION = """
import socket, subprocess, sys
from discovery.client import Client
service, address, port = sys.argv[1:]
with Client() as client, client.register(service, id="a", address=address, port=int(port), wait=False):
    subprocess.run(["sleep", "1"])  # a slow start
    with socket.create_server((address, int(port))) as listener:
        while True:
            listener.accept()
"""


def server(port: int, address: str = HERE) -> str:
    return f"exec {shlex.quote(sys.executable)} -m http.server --bind {address} {port}"


class Service:
    """The processes of one service."""

    def __init__(self, name: str, secured: SecuredCluster, log: Path) -> None:
        self.name = name
        self.processes: list[subprocess.Popen[bytes]] = []
        self._secured = secured
        self.log = log

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        host: Node = self._secured.edge if self.processes else self._secured.node
        environment = os.environ | self._secured.environment(host)
        with self.log.open("ab") as log:
            line = [sys.executable, "-P", *arguments]
            process = subprocess.Popen(line, env=environment, stdout=log, stderr=log, start_new_session=True)
        self.processes.append(process)
        if len(self.processes) == 1:
            eventually(self.addresses, 60, "the first process in DNS")
        return process

    def run(self, options: str, script: str) -> subprocess.Popen[bytes]:
        return self.start("-m", "discovery", "run", self.name, "--ttl=120", *options.split(), "--", "sh", "-c", script)

    def addresses(self) -> frozenset[str]:
        return frozenset(self._secured.node.query(f"{self.name}.default").addresses)

    def instances(self) -> list[dict[str, Any]]:
        path = f"namespaces/default/services/{self.name}/instances?consistency=strong"
        return list(self._secured.node.request("GET", path).json()["instances"])

    def entries(self) -> dict[str, tuple[str, int]]:
        """Return the lease and the revision of each instance. Any write to an instance changes them."""
        return {each["id"]: (each["lease"]["id"], each["revision"]) for each in self.instances()}

    @contextmanager
    def lookups(self) -> Iterator[set[frozenset[str]]]:
        """Collect the distinct answers of DNS during the block."""
        answers = {self.addresses()}
        done = threading.Event()

        def look_up() -> None:
            while not done.wait(0.005):
                answers.add(self.addresses())

        thread = threading.Thread(target=look_up)
        thread.start()
        try:
            yield answers
        finally:
            done.set()
            thread.join()


@pytest.fixture
def service(secured: SecuredCluster, tmp_path: Path) -> Iterator[Service]:
    service = Service(f"web-{os.urandom(4).hex()}", secured, tmp_path / "log")
    yield service
    for process in service.processes:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    print((tmp_path / "log").read_text())


def wait_for_port(port: int) -> None:
    def is_open() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HERE, port)) == 0

    eventually(is_open, 60, "the server")


def test_second_run_that_fails_leaves_the_first_untouched(service: Service) -> None:
    port = free_port()
    service.run(f"--port {port}", server(port))
    wait_for_port(port)
    before = service.entries()
    [id] = before
    with service.lookups() as answers:
        for options, script in [
            (f"--port {port}", server(port)),
            (f"--port {port} --check-http /", f"sleep 1; {server(port)}"),  # the first one passes its check
            (f"--port {free_port()} --id {id} --address {THERE} --check-tcp {port}", FAILS_LATER),
        ]:
            assert service.run(options, script).wait(60) == 1
            assert service.entries() == before
    assert answers == {frozenset({HERE})}


def test_second_run_without_a_port_that_fails_leaves_the_first_untouched(service: Service) -> None:
    service.run("", "exec sleep 600")
    before = service.entries()
    with service.lookups() as answers:
        assert service.run(f"--address {THERE}", FAILS_LATER).wait(60) == 1
    assert service.entries() == before
    assert all(HERE in answer for answer in answers)


@pytest.mark.parametrize("check", ["", "--check-http /"])
def test_second_run_takes_over_once_it_listens(service: Service, check: str) -> None:
    old_port, new_port = free_port(), free_port()
    first = service.run(f"--id a --port {old_port} --address {THERE}", server(old_port, THERE))
    with service.lookups() as answers:
        service.run(f"--id a --port {new_port} {check}", f"sleep 0.5; ({server(new_port)}); true")  # a grandchild
        eventually(lambda: service.addresses() == {HERE}, 20, "the takeover")
        first.terminate()
        first.wait(60)
    assert all(answers)
    assert list(service.entries()) == ["a"]


def test_overlapping_restart_without_a_port_leaves_no_gap(service: Service) -> None:
    first = service.run(f"--id a --address {THERE}", "exec sleep 600")
    with service.lookups() as answers:
        service.run(f"--id a --address {HERE}", "exec sleep 600")
        eventually(lambda: HERE in service.addresses(), 20, "the second process in DNS")
        first.terminate()
        first.wait(60)
        eventually(lambda: list(service.entries()) == ["a"], 20, "the takeover")
    assert all(answers)
    assert service.addresses() == {HERE}


def test_restart_after_sigkill_does_not_wait_for_the_old_lease(service: Service) -> None:
    first = service.run(f"--id a --address {THERE}", "exec sleep 600")
    eventually(lambda: "registered as a" in service.log.read_text(), 60, "the response to the first process")
    os.killpg(first.pid, signal.SIGKILL)
    first.wait()
    service.run(f"--id a --address {HERE}", "exec sleep 600")
    eventually(lambda: service.addresses() == {HERE}, 20, "the takeover")


def test_application_that_registers_before_it_binds_takes_over_only_if_it_can(service: Service) -> None:
    port = free_port()
    service.start("-c", APPLICATION, service.name, HERE, str(port))
    wait_for_port(port)
    before = service.entries()
    with service.lookups() as answers, socket.create_server((THERE, 0)) as taken:
        assert service.start("-c", APPLICATION, service.name, THERE, str(taken.getsockname()[1])).wait(60) == 1
    assert service.entries() == before
    assert answers == {frozenset({HERE})}

    service.start("-c", APPLICATION, service.name, THERE, str(free_port()))
    eventually(lambda: service.addresses() == {THERE}, 20, "the takeover")
