"""The examples in docs/examples/python, run against a real node."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.client import Client
from harness.cluster.nodes import Node, free_port, request
from harness.cluster.requirements import require_client
from harness.waiting import eventually

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "docs/examples/python"


@pytest.fixture(autouse=True)
def db(node: Node) -> None:
    node.register("db", "a", "10.0.0.7", ports=[{"port": 5432}], ttl=None)


@contextlib.contextmanager
def registered(node: Node, argv: list[str], **environ: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run an example and yield it with its URL. Then check that SIGTERM deregisters it."""
    environment = {**os.environ, "DISCOVERY_SERVER": node.url, **environ}
    with (
        Client(node.url) as client,
        subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as child,
    ):
        try:
            [instance] = eventually(lambda: client.instances("web"), 60)
            yield child, f"http://{instance.endpoint()}"
            child.terminate()
            child.wait(60)
        finally:
            child.kill()
        assert client.instances("web", status=None) == []


def test_script_example(node: Node) -> None:
    with registered(node, [sys.executable, str(EXAMPLES / "script.py"), str(free_port())]) as (child, url):
        assert request(url, "GET", "/").body == b"hello\n"
        assert child.stdout.readline() == "10.0.0.7 5432\n"


@pytest.mark.system
def test_fastapi_example(node: Node) -> None:
    python = require_client()
    argv = [python, "-B", "-m", "uvicorn", "--app-dir", str(EXAMPLES), "fastapi_app:app"]
    [applications] = Path(python).parents[1].glob("lib/*/site-packages")  # first: both have a package `opentelemetry`
    path = f"{ROOT}:{applications}:{Path(pytest.__file__).parents[1]}"
    with registered(node, argv, UVICORN_PORT=str(free_port()), PYTHONPATH=path) as (_, url):
        assert request(url, "GET", "/").json() == {"db": "10.0.0.7:5432"}
        node.request("DELETE", "namespaces/default/services/db/instances/a")
        eventually(lambda: request(url, "GET", "/").status == 503)
