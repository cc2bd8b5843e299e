"""Run ``discovery sync cluster`` between test clusters, and read what it has mirrored."""

import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from discovery.base.reserved_keys import sync_keys
from harness.cluster.nodes import Node
from harness.cluster.requirements import PROGRAM
from harness.waiting import eventually

WAIT_S = 90.0


def site_node(folder: Path, site: str, *options: str, prefix: Sequence[str] = ()) -> Node:
    """Return an unstarted node that is a site on its own."""
    return Node(site, folder, options=("--datacenter", site, *options), prefix=prefix)


@contextmanager
def running_sync(log: Path, *options: str, prefix: Sequence[str] = ()) -> Iterator[subprocess.Popen[bytes]]:
    """Run a sync, and kill it with SIGKILL at the end of the block. Its stderr is appended to ``log``."""
    command = [*prefix, str(PROGRAM), "sync", "cluster", *options]
    with log.open("ab") as file:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=file)  # noqa: S603
    try:
        yield process
    except Exception as error:
        error.add_note(log.read_text()[-4000:])
        raise
    finally:
        process.kill()
        process.wait()


def instances(node: Node, namespace: str, service: str = "web") -> dict[str, Any]:
    """Return all instances of a service by ID."""
    found: dict[str, Any] = {}
    after = ""
    while True:
        page = node.request("GET", f"namespaces/{namespace}/services/{service}/instances?limit=1000{after}").json()
        found |= {instance["id"]: instance for instance in page["instances"]}
        if "next" not in page:
            return found
        after = f"&after={page['next']}"


def wait_for_mirror(node: Node, namespace: str, expected: Mapping[str, str]) -> None:
    """Wait until the service ``web`` has exactly these IDs and addresses."""

    def matches() -> bool:
        return {id: view["addresses"][0] for id, view in instances(node, namespace).items()} == expected

    eventually(matches, WAIT_S, f"{len(expected)} instances of web in {namespace}")


def is_stale(node: Node, site: str) -> bool:
    """Return whether a site is marked stale."""
    return node.request("GET", f"kv/{sync_keys.stale_key(sync_keys.site_sync(site))}").status == 200
