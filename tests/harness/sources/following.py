"""Run an adapter in this process, or a sync as a program."""

import contextlib
import subprocess
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from discovery.base.reserved_keys import sync_keys
from discovery.integrations.syncs.engine.adapter import Adapter, Entry, Record, Unreadable
from discovery.integrations.syncs.engine.model import Key, SourceUnavailable
from harness.cluster.mirrors import instances
from harness.cluster.nodes import Node
from harness.cluster.requirements import PROGRAM
from harness.kubernetes.sync import WAIT_S, SyncProcess, isolated_environment
from harness.waiting import eventually


class RecordingSink:
    """A sink that also keeps the number of listings and the failures."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self.unreadable: Unreadable = lambda key, id: ""
        self.listings = 0
        self.failures: list[str] = []

    def replace(self, entries: Iterable[Entry]) -> None:
        """Replace all entries."""
        self.entries = {entry.path: entry for entry in entries}
        self.listings += 1

    def update(self, entries: Iterable[Entry] = (), deleted: Iterable[str] = ()) -> None:
        """Store entries and delete paths."""
        gone = set(deleted)
        kept = {path: entry for path, entry in self.entries.items() if path not in gone}
        self.entries = kept | {entry.path: entry for entry in entries}

    def protect(self, unreadable: Unreadable) -> None:
        """Store the function."""
        self.unreadable = unreadable

    def records(self, key: Key) -> Sequence[Record]:
        """Return the records of a service."""
        return [entry for entry in self.entries.values() if isinstance(entry, Record) and entry.key == key]

    def addresses(self) -> list[str]:
        """Return the addresses of all records, sorted."""
        return sorted(entry.body["addresses"][0] for entry in self.entries.values() if isinstance(entry, Record))

    def wait_for(self, *addresses: str) -> None:
        """Wait until a listing has arrived, and the records have exactly these addresses."""
        try:
            eventually(lambda: self.listings and self.addresses() == sorted(addresses), WAIT_S, "the addresses")
        except TimeoutError as error:
            error.add_note(f"addresses: {self.addresses()[:10]}; failures: {self.failures[-3:]}")
            raise

    def wait_for_failure(self, text: str) -> None:
        """Wait until the adapter has failed with a reason that contains ``text``."""
        try:
            eventually(lambda: any(text in failure for failure in self.failures), WAIT_S, repr(text))
        except TimeoutError as error:
            error.add_note(f"failures: {self.failures[-3:]}")
            raise


@contextlib.contextmanager
def following(adapter: Adapter) -> Iterator[RecordingSink]:
    """Follow the adapter's only scope in a thread, and again after each failure."""
    sink, stopped = RecordingSink(), threading.Event()
    [scope] = adapter.scopes()

    def follow() -> None:
        while not stopped.is_set():
            try:
                adapter.follow(scope, sink, stopped)
            except SourceUnavailable as error:
                sink.failures.append(str(error))
                stopped.wait(0.1)

    thread = threading.Thread(target=follow, daemon=True)
    thread.start()
    try:
        yield sink
    finally:
        stopped.set()
        thread.join(WAIT_S)
    assert not thread.is_alive(), "the adapter did not stop"


@contextlib.contextmanager
def running_sync(log: Path, kind: str, *options: str) -> Iterator[SyncProcess]:
    """Run ``discovery sync KIND`` for the duration of the block."""
    sync = SyncProcess(log, *options, kind=kind)
    try:
        yield sync
    except Exception as error:
        error.add_note(log.read_text()[-4000:])
        raise
    finally:
        sync.kill()


def run_sync(
    home: Path, kind: str, *options: str, env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run ``discovery sync KIND`` until it exits."""
    command, env = [str(PROGRAM), "sync", kind, *options], {**isolated_environment(home), **(env or {})}
    return subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_S, env=env, check=False)  # noqa: S603


def take_over_and_hand_back(node: Node, namespace: str, id: str) -> None:
    """Check that a mirrored instance of ``web`` is left out while an own one has its address and port."""
    mirrored = instances(node, namespace)[id]
    assert (
        node.register("web", "moved", mirrored["addresses"][0], namespace, ports=mirrored["ports"], ttl=None).status
        == 201
    )
    eventually(lambda: id not in instances(node, namespace), WAIT_S, "the takeover")
    assert node.request("DELETE", f"namespaces/{namespace}/services/web/instances/moved").status in (200, 204)
    returned = eventually(lambda: instances(node, namespace).get(id), WAIT_S, "the hand-back")
    assert returned is not None
    assert (returned["addresses"], returned["mirror"]) == (mirrored["addresses"], mirrored["mirror"])


def wait_for_stale(node: Node, sync: str, stale: bool = True) -> None:
    """Wait until the sync ``KIND/NAME`` is marked stale, or no longer is."""
    path = f"kv/{sync_keys.stale_key(sync)}"
    eventually(lambda: node.request("GET", path).status == (200 if stale else 404), WAIT_S, f"stale to be {stale}")
