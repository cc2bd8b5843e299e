"""Compose projects on the machines of :mod:`harness.cluster.engine_hosts`, which cost far less than hosts that boot.

Each container answers on port 80 with its host's name, and has the labels and the network that Compose would give it.
"""

import contextlib
import os
import re
import secrets
import signal
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from discovery.containers import lock
from harness.cluster.engine_hosts import TIMEOUT_S, Host
from harness.cluster.processes import alive, children, descendants
from harness.cluster.setup_hosts import join_commands
from harness.containers.engine_api import EngineError
from harness.containers.engine_base import Container
from harness.waiting import eventually

FAILED: Final = "failed"
_WGET: Final = f"busybox timeout 2 wget -qO- http://$name/ 2>/dev/null || echo {FAILED}"


class Call(NamedTuple):
    """A call to a name, with the name of the host that has answered, or :data:`FAILED`."""

    name: str
    started_s: float
    answer: str
    ended_s: float


def set_up(first: Host, *, nodes: Sequence[Host] = (), edges: Sequence[Host] = ()) -> None:
    """Make a cluster with the container network, and share the project ``shop``."""
    for host in (first, *nodes, *edges):
        host.run("echo nameserver 127.0.0.53 >/etc/resolv.conf")  # project names need an upstream; nothing listens
    join_node, join_edge = join_commands(first.set_up("discovery init --containers"))
    for host in (*nodes, *edges):
        host.set_up(join_node if host in nodes else join_edge)
    eventually(lambda: first.run("discovery project share shop"), TIMEOUT_S, "the project")


def up(host: Host, name: str, script: str = "", **labels: str) -> Container:
    """Start ``SERVICE.PROJECT``, with a script in the background. The labels get the prefix ``discovery.``."""
    service, project = name.split(".")
    network = f"{project}_default"
    with contextlib.suppress(EngineError):  # the project has it already
        host.engine.make_network(network, CheckDuplicate=True)
    compose = {"project": project, "service": service, "container-number": "1"}
    all_labels = {f"com.docker.compose.{key}": value for key, value in compose.items()}
    all_labels |= {f"discovery.{key}": value for key, value in labels.items()}
    server = f"echo {host.machine.name} >/www/index.html; trap exit TERM; httpd -f -p 80 -h /www &"
    return host.engine.run(
        f"{project}-{service}-1",
        *("sh", "-c", f"{server} ({script or 'true'}) & wait"),
        labels=all_labels,
        network=network,
        host={"Dns": [host.machine.address]},
        NetworkingConfig={"EndpointsConfig": {network: {"Aliases": [service]}}},
        ExposedPorts={"80/tcp": {}},
    )


def call(container: Container, name: str) -> str:
    """Return the name of the host that answers a call, or :data:`FAILED`."""
    return container.execute("sh", "-c", f"name={name}; {_WGET}").strip()


def wait_for(container: Container, name: str, host: Host) -> None:
    """Wait until a call is answered on a host."""
    eventually(lambda: call(container, name) == host.machine.name, TIMEOUT_S, f"{name} on {host.machine.name}")


def steady_calls(*names: str, pause_s: float = 0.05) -> str:
    """Return a script for :func:`up` that keeps calling some names. One that hangs does not delay the others."""
    timed = f"read start _ </proc/uptime; answer=$({_WGET}); read end _ </proc/uptime"  # one clock for all machines
    record = f'echo "$name $start ${{answer:-{FAILED}}} $end" >>/tmp/calls'
    return f"for name in {' '.join(names)}; do while sleep {pause_s}; do {timed}; {record}; done & done; wait"


def calls_of(container: Container) -> list[Call]:
    """Return the calls of :func:`steady_calls` since the last time."""
    lines = container.execute("sh", "-c", "touch /tmp/calls; busybox mv /tmp/calls /tmp/read; cat /tmp/read")
    records = map(str.split, lines.splitlines())
    return [Call(name, float(start), answer, float(end)) for name, start, answer, end in records]


def container_process(host: Host) -> int:
    """Return the ID that a host's container process has outside the machine."""
    pid = eventually(lambda: lock.holder(Path(host.machine.folder, "lib/discovery/overlay")), TIMEOUT_S)
    assert pid is not None
    return pid


@contextlib.contextmanager
def stopped(pids: Sequence[int]) -> Iterator[None]:
    """Keep some processes stopped during the block."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):  # a daemon kills a child that hangs
                os.kill(pid, signal.SIGCONT)


def _start_command(host: Host) -> str:
    return str(re.findall(r"(?m)^start +(.+)$", host.output)[0])


def shut_down(host: Host, *, is_orderly: bool) -> None:
    """Stop a host's containers, its container process and its daemon: in that order, or as a power loss does."""
    process, supervisor = container_process(host), _supervisor(host)
    if not is_orderly:
        for pid in (process, supervisor, *descendants(supervisor)):
            with contextlib.suppress(ProcessLookupError):  # a child may end with its parent
                os.kill(pid, signal.SIGKILL)
    for container in host.engine.containers():
        container.stop(timeout_s=0)
    if is_orderly:
        time.sleep(1)  # as long as the engine takes to stop; with a quorum, the containers are deregistered meanwhile
        for pid in (process, supervisor):
            os.kill(pid, signal.SIGTERM)
            eventually(partial(_has_exited, pid), TIMEOUT_S, "the exit")
    host.run("ip link delete discovery0")
    host.run("nft list tables | grep ' discovery' | while read -r table; do nft delete $table; done")


def _has_exited(pid: int) -> bool:
    return not alive(pid)


def _supervisor(host: Host) -> int:
    for pid in children(host.machine.first_process()):
        if {b"serve", b"edge"} & set(Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")):
            return pid
    raise ProcessLookupError(f"{host.machine.name} has no daemon")


def boot(host: Host) -> None:
    """Start a host after :func:`shut_down`, in the order of its units."""
    host.machine.environment["DISCOVERY_TESTING_BOOT_ID"] = secrets.token_hex()
    log = host.machine.folder / "overlay.log"
    log.unlink(missing_ok=True)
    host.run("setsid --fork discovery overlay run --config /etc/discovery/discovery.toml >../overlay.log 2>&1")
    host.run(_start_command(host))
    eventually(lambda: "started" in log.read_text(), TIMEOUT_S, "the container process")
    for container in host.engine.containers():
        container.start()
