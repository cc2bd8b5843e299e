"""An edge's preflight check asks the running edge for the level of its cluster."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from discovery.base.config.loader import load
from discovery.base.credentials import LOCAL_TOKEN_FILE
from discovery.base.feature_levels import FLOOR, LEVEL
from discovery.base.system import log
from discovery.supervisor import upgrade, upgrade_status
from discovery.supervisor.start import serve

TOKEN = "local.secret"


@pytest.fixture
def edge(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """A running edge that responds with ``status`` and ``level``, and the environment of its preflight check."""
    state = SimpleNamespace(status=200, level=FLOOR, requests=[])

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            state.requests.append((self.path, self.headers["Authorization"]))
            self.send_response(state.status)
            self.send_header("X-Registry-Node", "e1")
            self.end_headers()
            self.wfile.write(json.dumps({"level": state.level}).encode())

    (tmp_path / LOCAL_TOKEN_FILE).write_text(TOKEN)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        address = f"127.0.0.1:{server.server_port}"
        daemon = SimpleNamespace(http=f"http://{address}", directory=tmp_path)
        monkeypatch.setattr(upgrade_status, "find", lambda _: daemon)
        monkeypatch.setattr(upgrade, "inherited_addresses", lambda: {"http": [address]})
        monkeypatch.setattr(log, "setup", lambda *_, **__: None)
        monkeypatch.setenv(upgrade.PREFLIGHT_VARIABLE, "1")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield state
        server.shutdown()


def preflight(data_dir: Path) -> int:
    return serve(load(None, {"DISCOVERY_EDGE_FOLLOW": "http://127.0.0.1:1"}, {"data_dir": str(data_dir)}))


def test_edge_of_a_cluster_below_the_floor_is_not_upgraded(
    edge: SimpleNamespace, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    edge.level = FLOOR - 1
    assert preflight(tmp_path) == 2
    assert "the cluster that this edge follows is older than" in caplog.text
    assert edge.requests == [("/api/v1/cluster", f"Bearer {TOKEN}")]


@pytest.mark.parametrize("level", [0, FLOOR, LEVEL], ids=["no node reached", "floor", "current"])
def test_other_edges_are_upgraded(
    edge: SimpleNamespace, tmp_path: Path, caplog: pytest.LogCaptureFixture, level: int
) -> None:
    edge.level = level
    assert preflight(tmp_path) == 0
    assert "cannot check" not in caplog.text


@pytest.mark.parametrize("status", [401, 503])
def test_edge_that_does_not_tell_is_upgraded_with_a_warning(
    edge: SimpleNamespace, tmp_path: Path, caplog: pytest.LogCaptureFixture, status: int
) -> None:
    edge.status = status
    assert preflight(tmp_path) == 0
    assert "cannot check the cluster's version before the upgrade" in caplog.text
