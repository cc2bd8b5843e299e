"""Fixtures that apply commands to a store as a log would."""

import importlib.util
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from discovery.base import feature_levels
from discovery.base.command import Command, Deregister, Failure, Idempotency, Meta, Register, Result, Written, encode
from discovery.base.model import ChangeSet
from discovery.cluster.store import Outcome, Store
from harness.commands import leased

START_MS = 1_700_000_000_000


class Log:
    """A store with a fake log that applies commands in order."""

    def __init__(self, store: Store | None = None, level: int = feature_levels.LEVEL) -> None:
        self.level = level
        self.store = Store() if store is None else store
        self.term = 1
        self.time_ms = START_MS
        self.change_sets: list[ChangeSet] = []
        self._index = 0
        self._leases = 0

    def outcome(self, command: Command | bytes, key: str | None = None, digest: bytes = b"body") -> Outcome:
        request = None if key is None else Idempotency(key, digest)
        data = command if isinstance(command, bytes) else encode(command, request, "tester")
        self._index += 1
        outcome = self.store.apply(data, Meta(self._index, self.term, self.time_ms, self.level))
        if outcome.group is not None:
            self.change_sets.append(outcome.group)
        return outcome

    def __call__(self, command: Command | bytes, key: str | None = None, digest: bytes = b"body") -> Result:
        return self.outcome(command, key, digest).result

    def new_lease(self) -> int:
        self._leases += 1
        return self._leases

    def registration(self, instance_id: str = "web-0", **fields: Any) -> Register:
        """Return a registration of ``default/web``. ``fields`` override fields of the instance or the command."""
        return leased(instance_id, **{"status_given": "status" in fields, "new_lease": self.new_lease(), **fields})

    def register(self, instance_id: str = "web-0", **fields: Any) -> Written:
        result = self(self.registration(instance_id, **fields))
        assert isinstance(result, Written), result
        return result

    def deregister(self, instance_id: str = "web-0", **fields: Any) -> Result:
        return self(Deregister("default", "web", instance_id, **fields))


@pytest.fixture(scope="session")
def new_log() -> type[Log]:
    return Log


@pytest.fixture(scope="session")
def naive() -> ModuleType:
    """Load ``naive.py`` by path, so that it works however the tests are started."""
    spec = importlib.util.spec_from_file_location("naive_store", Path(__file__).with_name("naive.py"))
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture(name="refused")
def _refused(log: Log) -> Callable[..., Failure]:
    """Return a function that asserts that a command fails with the given code and text, and changes nothing."""

    def refused(command: Command | bytes, code: str, text: str = "") -> Failure:
        before = log.store.digest()
        outcome = log.outcome(command)
        failure = outcome.result
        assert isinstance(failure, Failure), failure
        assert (failure.code, outcome.group, outcome.leases) == (code, None, ())
        assert text in failure.detail
        assert log.store.digest() == before
        return failure

    return refused
