"""Unmodified PySyncObj nodes on an in-memory transport, which the hazard tests use to reproduce each failure."""

from collections.abc import Callable, Iterator
from typing import Any

import pysyncobj.pickle
import pysyncobj.syncobj as base
import pytest
from pysyncobj import SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from discovery.cluster.raft.core.syncobj_patch import frozen


class RecordingTransport(Transport):
    """A transport that records sent messages."""

    def __init__(self) -> None:
        super().__init__(None, None, [])
        self.sent: list[tuple[str, dict[str, Any]]] = []

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self.sent.append((node.id, message))
        return True


class StockNode(SyncObj):
    """An unmodified SyncObj with an in-memory transport and no tick thread."""

    def __init__(self, name: str, others: str, **options: Any) -> None:
        options = {"appendEntriesUseBatch": True, "commandsWaitLeader": False, **options}
        self.recorder = RecordingTransport()
        super().__init__(
            Node(name), [Node(o) for o in others], SyncObjConf(autoTick=False, **options), transport=self.recorder
        )
        self.values: list[Any] = []
        for other in others:
            self.recorder._onNodeConnected(Node(other))

    @replicated
    def put(self, value: Any) -> int:
        self.values.append(value)
        if value == "boom":
            raise ValueError(value)
        return len(self.values)

    def tick(self) -> None:
        self._onTick(0)

    def receive(self, source: str, **message: Any) -> list[dict[str, Any]]:
        """Deliver a message and return the responses."""
        self.recorder.sent.clear()
        self.recorder._onMessageReceived(Node(source), message)
        return [response for _, response in self.recorder.sent]

    def campaign(self) -> None:
        self._SyncObj__raftElectionDeadline = frozen.now - 1
        self.tick()

    def log(self) -> list[tuple[bytes, int, int]]:
        return [self._SyncObj__raftLog[i] for i in range(len(self._SyncObj__raftLog))]

    def append(self, value: Any, index: int, term: int) -> None:
        """Append an entry as a leader would."""
        command = b"\x00" + pysyncobj.pickle.dumps((self._methodToID["put_v0"], (value,)))
        self._SyncObj__raftLog.add(command, index, term)


class StockCluster:
    """A factory for stock nodes that also delivers their messages."""

    def __init__(self) -> None:
        frozen.now = 5000.0
        self.nodes: list[StockNode] = []

    def node(self, name: str, others: str, **options: Any) -> StockNode:
        self.nodes.append(StockNode(name, others, **options))
        return self.nodes[-1]

    def close(self) -> None:
        """Close the journals' files and memory maps, as process exit would."""
        for node in self.nodes:
            file = getattr(node._SyncObj__raftLog, "_FileJournal__journalFile", None)
            if file is not None:
                file._ResizableFile__mm.close()
                file._ResizableFile__f.close()

    def exchange(self, nodes: dict[str, StockNode], rounds: int = 5) -> None:
        """Advance the time, tick, and deliver messages, ``rounds`` times."""
        for _ in range(rounds):
            frozen.now += 0.11
            for node in nodes.values():
                node.tick()
            for name, node in nodes.items():
                sent, node.recorder.sent = node.recorder.sent, []
                for target, message in sent:
                    if target in nodes:
                        nodes[target].recorder._onMessageReceived(Node(name), message)


@pytest.fixture
def stock(monkeypatch: pytest.MonkeyPatch) -> Iterator[StockCluster]:
    """Provide stock nodes, and restore the pickle module that the product disables."""
    monkeypatch.setattr(base, "pickle", pysyncobj.pickle)
    stock = StockCluster()
    yield stock
    stock.close()


@pytest.fixture
def count_calls(monkeypatch: pytest.MonkeyPatch) -> Callable[[Any, str], list[int]]:
    """Return a function that counts the calls to an attribute of a module or object."""

    def count(module: Any, name: str) -> list[int]:
        calls: list[int] = []
        original = getattr(module, name)

        def counted(*arguments: Any) -> Any:
            calls.append(1)
            return original(*arguments)

        monkeypatch.setattr(module, name, counted)
        return calls

    return count
