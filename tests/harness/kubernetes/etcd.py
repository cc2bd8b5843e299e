"""A single etcd member on loopback, with backup and restore."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from harness.cluster.nodes import HOST, free_port, request
from harness.cluster.requirements import require_tool
from harness.waiting import eventually

_OPERATIONS_MAX: Final = 128  # in one transaction


def _as_bytes(value: object) -> bytes:
    return value if isinstance(value, bytes) else msgspec.json.encode(value)


class Etcd:
    """An etcd process that keeps its data and its log in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self._etcd = require_tool("etcd", "etcd-server")
        self._etcdctl = require_tool("etcdctl", "etcd-client")
        self._folder = folder
        self._data = folder / "etcd"
        self.url = f"http://{HOST}:{free_port()}"
        self._peer = f"http://{HOST}:{free_port()}"
        self._member = [f"--data-dir={self._data}", "--name=default", f"--initial-cluster=default={self._peer}"]
        self._member += [f"--initial-advertise-peer-urls={self._peer}"]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *options: str) -> None:
        """Start etcd and wait until it is healthy. ``options`` override the usual ones."""
        command = [self._etcd, *self._member, f"--listen-peer-urls={self._peer}"]
        command += [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}", *options]
        command += ["--heartbeat-interval=20", "--election-timeout=200"]  # a single member elects itself sooner
        with (self._folder / "etcd.log").open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={})  # noqa: S603
        eventually(lambda: request(self.url, "GET", "/health").status == 200, 60, "etcd")

    def stop(self) -> None:
        """Kill etcd if it is running."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def call(self, path: str, **fields: object) -> Any:
        """Send a request to the JSON gateway, and return the response. Bytes are encoded as it expects."""
        response = request(self.url, "POST", f"/v3/{path}", msgspec.json.encode(fields))
        assert response.status == 200, response.body
        return response.json()

    def write(self, values: Mapping[str, object]) -> int:
        """Write keys, and return the revision. ``None`` deletes a key, and anything but bytes is stored as JSON."""
        operations = [
            {"request_delete_range": {"key": key.encode()}}
            if value is None
            else {"request_put": {"key": key.encode(), "value": _as_bytes(value)}}
            for key, value in values.items()
        ]
        for start in range(0, len(operations), _OPERATIONS_MAX):
            response = self.call("kv/txn", success=operations[start : start + _OPERATIONS_MAX])
        return int(response["header"]["revision"])

    def backup(self, snapshot: Path) -> None:
        """Write a snapshot of the running member."""
        self._control(f"--endpoints={self.url}", "snapshot", "save", str(snapshot))

    def restore(self, snapshot: Path) -> None:
        """Replace all data with a snapshot and restart. The revision returns to that of the snapshot."""
        self.stop()
        shutil.rmtree(self._data)
        self._control("snapshot", "restore", str(snapshot), *self._member)
        self.start()

    def _control(self, *arguments: str) -> None:
        command = [self._etcdctl, "--dial-timeout=30s", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, env={}, check=False)  # noqa: S603
        assert result.returncode == 0, result.stderr
