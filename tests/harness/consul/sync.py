"""Run ``discovery sync consul`` as a process."""

import contextlib
import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from harness.cluster.requirements import PROGRAM
from harness.consul.server import Consul


def environment(home: Path) -> dict[str, str]:
    """Return an environment with the test's client profile, but without the machine's Consul settings and proxies."""
    profile = os.environ.get("DISCOVERY_PROFILE", "")
    own_files = {"HOME": str(home), "DISCOVERY_PROFILE": profile, "STATE_DIRECTORY": "discovery-data"}
    return {"PATH": f"{PROGRAM.parent}:{os.environ['PATH']}", **own_files}


def run_sync(home: Path, *arguments: str, env: Mapping[str, str] = {}) -> subprocess.CompletedProcess[str]:
    """Run ``discovery sync`` until it exits."""
    command = [str(PROGRAM), "sync", *arguments]
    variables = {**environment(home), **env}
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120, check=False)  # noqa: S603


@contextlib.contextmanager
def running_sync(log: Path, options: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run the sync during the block, and end it with SIGKILL. If the block fails, the exception shows its log."""
    with log.open("ab") as file:
        command = [str(PROGRAM), "sync", "consul", *options]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=file, env=environment(log.parent))  # noqa: S603
    try:
        yield process
    except Exception as error:
        error.add_note(f"log of the sync:\n{log.read_text()[-4000:]}")
        raise
    finally:
        process.kill()
        process.wait()


def fill_catalog(consul: Consul, instances: int, services: int) -> None:
    """Register instances with a check each, 20 per node, in the services ``svc0``, ``svc1`` and so on."""
    for start in range(0, instances, 20):
        node = f"host{start // 20}"
        operations: list[Any] = [{"Node": {"Verb": "set", "Node": {"Node": node, "Address": "10.1.0.1"}}}]
        for number in range(start, min(instances, start + 20)):
            id = f"svc{number % services}-{number}"
            service = {"Service": f"svc{number % services}", "ID": id, "Port": 80}
            check = {"Node": node, "CheckID": id, "Name": "http", "ServiceID": id, "Status": "passing"}
            operations.append({"Service": {"Verb": "set", "Node": node, "Service": service}})
            operations.append({"Check": {"Verb": "set", "Check": check}})
        consul.call("PUT", "/v1/txn", operations)
