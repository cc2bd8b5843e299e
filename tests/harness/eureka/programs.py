"""Run the Eureka server, and applications in Spring, Python and Node.js, on a machine.

The programs are in ``tests/drills/programs/eureka``. ``make test-long`` builds the two in Java.
"""

import contextlib
import json
import os
import re
import shlex
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Self

from harness.cluster.mesh import Reply, get
from harness.cluster.processes import children
from harness.cluster.requirements import require_client, require_npm, require_toolchain
from harness.cluster.setup_hosts import Machine
from harness.dev.tree import ROOT
from harness.waiting import eventually

SERVER_PORT: Final = 8761
START_S: Final = 300
_JVM_OPTIONS: Final = ("-Xmx160m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData")
_WARNING: Final = re.compile(r"\b(WARN|WARNING|ERROR|SEVERE)\b|Warning|Exception|Traceback")


class Program:
    """A process that serves HTTP on a port of a machine."""

    def __init__(self, host: Machine, name: str, port: int, command: Sequence[str]) -> None:
        self.host, self.name, self.port = host, name, port
        self._log_file = host.folder / f"{name}-{port}.log"
        self._log_file.write_text("")
        self._process = host.start(f"exec {shlex.join(command)}", self._log_file.name)

    @property
    def log(self) -> str:
        """All its output."""
        return self._log_file.read_text()

    def warnings(self) -> list[str]:
        """Return the lines of its output that report a warning, an error or an exception."""
        return [line for line in self.log.splitlines() if _WARNING.search(line)]

    def get(self, path: str) -> Reply:
        """Send it a request."""
        return get(self.host, self.port, path, self.host.address)

    def wait_ready(self) -> Self:
        """Wait until it serves requests."""

        def serves() -> bool:
            assert self._process.poll() is None, self.log
            return self.get("/").status == 200

        eventually(serves, START_S, f"the start of {self.name}", poll_s=0.3)
        return self

    def call(self, service: str) -> str:
        """Have an application call a service. Return the host that served the call, or else the error."""
        return self.get(f"/call/{service}").text.removeprefix("served by ")

    def count(self, service: str) -> int:
        """Return how many instances of a service an application knows to be up."""
        return len(json.loads(self.get(f"/instances/{service}").text))

    def send_signal(self, number: int) -> None:
        """Send it a signal if it is running."""
        for pid in children(self._process.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Send it a signal, and wait for its exit."""
        self.send_signal(number)
        self.wait_stopped()

    def wait_stopped(self) -> None:
        """Wait for its exit."""
        self._process.wait(START_S)


def _java(jar: str, options: Sequence[str] = ()) -> list[str]:
    return [require_toolchain("java"), *_JVM_OPTIONS, *options, "-jar", require_client(jar)]


def name_hosts(hosts: Sequence[Machine]) -> None:
    """Let the machines resolve each other's names, because Spring registers and calls host names."""
    for host in hosts:
        host.output("true")  # waits until the machine has its own /etc
        lines = ["127.0.0.1 localhost", *(f"{other.address} {other.name}" for other in hosts)]
        (host.folder / "etc/hosts").write_text("\n".join(lines) + "\n")


def eureka_server(host: Machine, *settings: str, port: int = SERVER_PORT) -> Program:
    """Start a standalone Eureka server, with the settings that Spring's manual gives for one."""
    standalone = (
        f"--server.port={port}",
        f"--eureka.instance.hostname={host.name}",
        "--eureka.client.register-with-eureka=false",
        "--eureka.client.fetch-registry=false",
        f"--eureka.client.service-url.defaultZone=http://{host.name}:{port}/eureka/",
    )
    return Program(host, "eureka", port, [*_java("eureka-server.jar"), *standalone, *settings])


def spring_app(host: Machine, name: str, port: int, urls: str, *settings: str, trust: Path | None = None) -> Program:
    """Start the Spring application with ``urls`` as its ``defaultZone``, and optionally with a trust store."""
    options = [f"-Djavax.net.ssl.trustStore={trust}", "-Djavax.net.ssl.trustStorePassword=changeit"] if trust else []
    identity = f"--spring.application.name={name}", f"--server.port={port}"
    zone = f"--eureka.client.service-url.defaultZone={urls}"
    return Program(host, name, port, [*_java("eureka-client.jar", options), *identity, zone, *settings])


def python_app(host: Machine, name: str, port: int, urls: str, *variables: str) -> Program:
    """Start the Python application. ``variables`` are added to its environment, as ``NAME=VALUE``."""
    script = require_client(), "-P", str(ROOT / "tests/drills/programs/eureka/python_app.py")
    return Program(host, name, port, ["env", *variables, *script, urls, name, host.address, str(port)])


def node_app(host: Machine, name: str, port: int, url: str, ip_addr: str, trust: Path) -> Program:
    """Start the Node.js application. Its virtual address is ``NAME.shop.example``."""
    script = require_toolchain("node"), str(ROOT / "tests/drills/programs/eureka/node_app.js")
    arguments = str(require_npm("eureka-js-client")), url, name, ip_addr, str(port)
    return Program(host, name, port, ["env", f"NODE_EXTRA_CA_CERTS={trust}", *script, *arguments])
