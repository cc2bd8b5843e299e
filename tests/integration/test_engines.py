"""The engine harness itself: engines run containers, accept injected faults, and clean up completely."""

import contextlib
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster.processes import alive
from harness.containers import busybox
from harness.containers.engine_api import EngineError
from harness.containers.engine_base import Engine
from harness.containers.engines import Docker, Podman, docker, podman
from harness.containers.runtimes import runtime
from harness.containers.sandbox import Sandbox, cgroup_roots
from harness.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.long]

EngineFactory = Callable[[], contextlib.AbstractContextManager[Engine]]
WEB = busybox.httpd_command(8080)


@pytest.fixture(scope="module", params=[docker, podman])
def running(request: pytest.FixtureRequest) -> Iterator[Engine]:
    with request.param() as engine:
        yield engine


@pytest.fixture
def engine(running: Engine) -> Iterator[Engine]:
    yield running
    running.remove_all()


def assert_nothing_left(sandbox: Sandbox, processes: list[int]) -> None:
    assert processes
    assert not [pid for pid in processes if alive(pid)]
    assert not sandbox.folder.exists()
    assert not [root / sandbox.name for root in cgroup_roots() if (root / sandbox.name).exists()]
    assert str(sandbox.folder) not in Path("/proc/self/mounts").read_text()


def test_containers_can_reach_each_other(engine: Engine) -> None:
    web, client = engine.run("web", *WEB, labels={"discovery.service": "web"}), engine.run("client")
    assert web.inspect()["Config"]["Labels"]["discovery.service"] == "web"
    fetch = ("wget", "-qO-", f"http://{web.address()}:8080/passwd")
    assert eventually(lambda: client.execute(*fetch), 60, "a response").startswith("root:")


def test_killed_container_emits_die_event(engine: Engine) -> None:
    with engine.api.listening() as listener:
        web = engine.run("web")
        started = listener.wait("start", "web")
        web.kill()
        died = listener.wait("die", "web")
    assert 0 <= died.emitted_at - started.emitted_at <= died.received_at - started.emitted_at
    assert not web.running


def test_running_container_connects_to_and_disconnects_from_network(engine: Engine) -> None:
    network = engine.make_network("second", "10.99.3.0/24")
    web = engine.run("web")
    engine.connect(network, web)
    assert web.address(network).startswith("10.99.3.")
    engine.disconnect(network, web)
    assert network not in web.inspect()["NetworkSettings"]["Networks"]


def test_shim_pid_rename_and_remove(engine: Engine) -> None:
    web = engine.run("web")
    assert engine.shim_pid(web) in engine.pids_of({"docker": "containerd-shim", "podman": "conmon"}[engine.kind])
    web.rename("other")
    assert [container.name for container in engine.containers()] == ["other"]
    web.pause()
    web.remove()
    with pytest.raises(EngineError, match="404"):
        web.inspect()


def test_engine_can_be_paused_killed_and_restarted(engine: Engine) -> None:
    web = engine.run("web")
    with engine.paused(), pytest.raises(OSError, match="timed out"):
        engine.api.call("GET", "/_ping", timeout_s=0.2)
    engine.kill()
    assert not engine.api.ping()
    engine.start()
    eventually(lambda: engine.containers()[0].name == "web", 60, "the container to be listed again")
    web.remove()


@pytest.mark.parametrize("running", [docker], indirect=True)
def test_containerd_can_be_killed_and_restarted(engine: Docker) -> None:
    web = engine.create("web")
    engine.kill_containerd()
    assert engine.api.ping()
    engine.start_containerd()
    eventually(lambda: web.start().running, 60, "a container that starts")


@pytest.mark.parametrize("running", [podman], indirect=True)
def test_podman_health_check_runs_on_demand(engine: Podman) -> None:
    check = {"Test": ["CMD-SHELL", "test ! -e /tmp/unhealthy"], "Interval": 3_600_000_000_000, "Retries": 1}
    web = engine.run("web", Healthcheck=check)
    assert engine.check_health(web) == "healthy"
    web.execute("touch", "/tmp/unhealthy")
    assert engine.check_health(web) == "unhealthy"


@pytest.mark.parametrize("make", [docker, podman])
def test_engine_cleans_up_after_exception(make: EngineFactory) -> None:
    captured: list[tuple[Sandbox, list[int]]] = []

    def fail() -> None:
        with make() as engine:
            engine.run("shared", network="host")
            engine.run("again", host={"RestartPolicy": {"Name": "always"}}).kill()
            engine.run("frozen").pause()
            assert engine.service is not None
            engine.service.send_signal(signal.SIGSTOP)
            captured.append((engine.sandbox, engine.sandbox.processes()))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    assert_nothing_left(*captured[0])


@pytest.mark.parametrize("program", ["runc", "crun"])
def test_bare_runtime_runs_hooks_and_cleans_up(program: str) -> None:
    with runtime(program) as bare:
        sandbox = bare.sandbox
        sandbox.run("ip", "netns", "add", "c1")
        state_file = sandbox.folder / "hook-input"
        hook = {"path": "/bin/sh", "args": ["sh", "-c", f"cat >{state_file}"]}
        web = bare.run("web", *WEB, network="c1", hooks={"poststart": [hook]}, annotations={"a": "b"})
        assert web.state()["status"] == "running"
        assert '"id":"web"' in state_file.read_text()
        assert "lo" in bare.sandbox.run("nsenter", f"--target={web.pid}", "--net", "ip", "link")
        pid = web.kill()
        assert not alive(pid)
        web.delete()
        bare.run("other")
        processes = sandbox.processes()
    assert_nothing_left(sandbox, processes)
