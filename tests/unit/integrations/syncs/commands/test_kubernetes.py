"""The options and the listener of ``discovery sync kubernetes``. The integration tests cover the mirroring."""

import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from discovery.cli.root import group
from discovery.client.http import Client
from discovery.integrations.syncs.commands import common
from discovery.integrations.syncs.engine import runner, telemetry
from discovery.integrations.syncs.engine.model import Coverage
from discovery.integrations.syncs.engine.reconciler import Reconciler
from discovery.integrations.syncs.kubernetes.source import Cluster
from harness.cluster.nodes import free_port

Invoke = Callable[..., Result]


@pytest.fixture
def invoke(monkeypatch: pytest.MonkeyPatch) -> Invoke:
    """Return a function that runs the command without any connection, with ``run`` in place of the main loop."""
    monkeypatch.setattr(runner.signal, "signal", lambda *_: None)
    monkeypatch.setattr(common.log, "setup", lambda *_, process: None)
    monkeypatch.setattr(Cluster, "start", lambda self: None)

    def invoke(*options: str, run: Callable[[Reconciler], object] = lambda reconciler: None) -> Result:
        monkeypatch.setattr(Reconciler, "run", lambda self, stopped, reconnect: run(self))
        line = ["sync", "kubernetes", "--api", "http://127.0.0.1:1", *options]
        return CliRunner().invoke(group, line, catch_exceptions=False)

    return invoke


def test_token_file_is_passed_on_so_that_it_can_be_rotated(invoke: Invoke, tmp_path: Path) -> None:
    token, token_files = tmp_path / "token", list[Path | None]()
    token.write_text("web.secret")
    result = invoke("--token-file", str(token), run=lambda self: token_files.append(self._registry._client.token_file))
    assert (result.exit_code, token_files) == (0, [token]), result.output


@pytest.mark.parametrize(
    ("options", "coverage"),
    [
        ([], Coverage(None, ("kube-system",))),
        (["--exclude", ""], Coverage()),
        (["-n", "shop,Web", "-n", "kube-system"], Coverage(("kube-system", "shop", "web"))),
    ],
)
def test_namespace_options(invoke: Invoke, options: list[str], coverage: Coverage) -> None:
    found = list[Coverage]()
    invoke(*options, run=lambda self: found.append(self._source.coverage()))
    assert found == [coverage]


@pytest.mark.parametrize("option", ["--listen=nowhere", "--namespace=a/b", "--log-level=loud"])
def test_invalid_option_is_named(invoke: Invoke, option: str) -> None:
    result = invoke(option)
    assert (result.exit_code, option.partition("=")[0] in result.output) == (2, True), result.output


def test_address_in_use_is_reported(invoke: Invoke) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        result = invoke("--listen", address)
    assert (result.exit_code, f"cannot listen on {address}" in result.output) == (1, True), result.output


def test_listener_serves_liveness_readiness_and_metrics(invoke: Invoke, monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"127.0.0.1:{free_port()}"

    def probe(reconciler: Reconciler) -> None:
        with Client([f"http://{address}"]) as client:
            assert client.get("/healthz").status == 200
            readiness = client.get("/readyz")
            assert readiness.status == 503
            assert readiness.body.decode().splitlines() == [
                "services in namespace shop: not listed yet",
                "endpointslices in namespace shop: not listed yet",
                "registry: no response yet",
            ]
            metrics = client.get("/metrics").body.decode()
            assert 'discovery_sync_watch_up{namespace="shop",resource="services"} 0.0' in metrics
            assert "discovery_sync_registry_up 0.0" in metrics
            monkeypatch.setattr(telemetry, "STALL_S_MAX", -1.0)
            assert client.get("/healthz").status == 503
            assert client.send("OPTIONS", "/healthz", failover_on=frozenset()).status == 503

    assert invoke("--listen", address, "-n", "shop", run=probe).exit_code == 0


def test_interrupted_single_run_does_not_report_success(invoke: Invoke, monkeypatch: pytest.MonkeyPatch) -> None:
    handlers: list[Callable[[], None]] = []
    monkeypatch.setattr(runner.signal, "signal", lambda number, handler: handlers.append(handler))
    monkeypatch.setattr(Reconciler, "problems", lambda self: [])
    monkeypatch.setattr(Reconciler, "leave", lambda self: 60.0)
    result = invoke("--once", run=lambda reconciler: handlers[0]())
    assert (result.exit_code, "interrupted by a signal" in result.stderr) == (1, True)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--login-state=discovery/state"], "requires --login-file"),
        (["--login-file=absent", "--login-state=state"], "NAMESPACE/NAME"),
        (["--login-file=absent", "--server=127.0.0.1:1"], "remove --server"),
        (["--login-file=absent", "--token-file=absent"], "remove --token-file"),
    ],
)
def test_conflicting_login_options_are_refused(arguments, message):
    result = CliRunner().invoke(group, ["sync", "kubernetes", *arguments])
    assert result.exit_code == 2
    assert message in result.stderr
