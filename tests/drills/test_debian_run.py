"""A graceful stop under the real systemd and Docker, on the edge of a cluster from `init` and `join`."""

import contextlib
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster.debian_hosts import ENGINES, Host, code_blocks, debian_hosts, set_up_cluster
from harness.cluster.dns_query import query_dns
from harness.cluster.nodes import request
from harness.cluster.requirements import require_client
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

NAME = "web.default.svc.cluster.local"
DRAIN_S = 5
[UNIT] = code_blocks("guides/run.md", "Under systemd", "ini")
GUNICORN = "/srv/web/bin/gunicorn --bind :8080 --chdir /srv/web app:app"
SERVER = '#!/bin/sh\nPYTHONPATH=/srv/web/lib exec /opt/discovery/bin/python -m {} "$@"\n'
APP = "def app(environ, start_response):\n    start_response('200 OK', [])\n    return [b'ok']\n"
WATCHED = """
import os, subprocess, time

assert os.environ["WATCHDOG_PID"] == str(os.getpid())
subprocess.run(["systemd-notify", "--ready", "--pid=parent"])
while True:
    subprocess.run(["systemd-notify", "WATCHDOG=1"])
    time.sleep(0.2)
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    [packages] = Path(require_client()).parents[1].glob("lib/*/site-packages")
    with debian_hosts(tmp_path_factory.mktemp("run"), ["n1", "worker"], boot=False) as (node, edge):
        edge.layers = [ENGINES]
        edge.mounts["/share/packages"] = packages
        for host in (node, edge):
            host.boot()
        node.install()
        edge.install()
        set_up_cluster([node], [edge])
        token = node.output("discovery tokens create web --allow register:default/web --allow read:default/db")
        edge.write("/etc/web.token", token, 0o600)
        edge.write("/srv/web/app.py", APP)
        edge.write("/srv/web/bin/gunicorn", SERVER.format("gunicorn"), 0o755)
        edge.output("useradd --system --create-home web")
        edge.output("mkdir /srv/web/lib; cp -r /share/packages/{gunicorn,packaging} /srv/web/lib")
        edge.output(f"cp {edge.checkout()}/docs/examples/python/wsgi_app.py /srv/web")
        node.output("discovery register db --address 10.9.0.7 --port 5432 --ttl none")
        yield [node, edge]


@pytest.fixture
def edge(hosts: list[Host]) -> Iterator[Host]:
    yield hosts[1]
    hosts[1].shell("systemctl stop web.service web.socket; true")
    hosts[1].shell("rm -f /etc/systemd/system/web.*; docker rm --force web")


def start(host: Host, unit: str) -> None:
    host.write("/etc/systemd/system/web.service", unit)
    host.output("systemctl daemon-reload; systemctl start web")


def log(host: Host) -> str:
    """Return the output of the unit's last run."""
    return host.output("journalctl --sync; journalctl --unit web --invocation 0 --output cat")


def answers(host: Host, kind: str = "A") -> list[str]:
    with host.inside():
        return query_dns(("127.0.0.1", 8600), NAME, kind).addresses


def is_serving(host: Host) -> bool:
    with host.inside(), contextlib.suppress(OSError):
        return request("http://127.0.0.1:8080", "GET", "/").status == 200
    return False


def assert_graceful(host: Host, stop: str) -> None:
    """Run a command that stops the service. Its port must serve throughout the drain, while DNS omits it."""
    eventually(lambda: is_serving(host) and answers(host), 60, "the service")
    throughout(lambda: is_serving(host), 1)  # the Python client needs a moment to wrap the handler of a new server
    with ThreadPoolExecutor(1) as pool:
        started, left = time.monotonic(), False
        stopped = pool.submit(host.output, stop)
        while time.monotonic() < started + DRAIN_S - 0.5:
            left = left or not answers(host)
            assert is_serving(host)
        assert left
        stopped.result()
    assert not is_serving(host)


def test_unit_of_the_guide_starts_and_drains(edge: Host) -> None:
    start(edge, UNIT)
    assert edge.show("StatusText", "web") == "Gunicorn arbiter booted"
    assert_graceful(edge, "systemctl stop web")
    assert edge.show("Result", "web") == "success"
    assert "warning" not in log(edge)


def test_defaults_that_defeat_the_drain_are_reported(edge: Host) -> None:
    start(edge, UNIT.replace("KillMode=mixed", "TimeoutStopSec=20"))
    assert "systemd will stop the command before the instance has drained; add KillMode=mixed" in log(edge)
    assert "take 25 s, but systemd waits only 20 s; raise TimeoutStopSec" in log(edge)
    edge.output("systemctl stop web")
    assert "the command exited before the instance had drained" in log(edge)


def test_command_inherits_the_socket(edge: Host) -> None:
    edge.write("/etc/systemd/system/web.socket", "[Socket]\nListenStream=8080\n")
    edge.write("/etc/systemd/system/web.service", UNIT.replace("--bind :8080", ""))
    edge.output("systemctl daemon-reload; systemctl start web.socket")
    assert_graceful(edge, "systemctl stop web.socket web.service")


def test_checks_make_a_command_without_notifications_active(edge: Host) -> None:
    unit = UNIT.replace(GUNICORN, "python3 -m http.server 8080 --bind ::1")
    start(edge, unit.replace("--drain 5", "--address ::1 --check-http http/"))
    with edge.inside():
        socket.create_connection(("::1", 8080)).close()
    eventually(lambda: answers(edge, "AAAA") == ["::1"], 60)
    edge.output("systemctl stop web")
    assert edge.show("Result", "web") == "success"  # although the command died of SIGTERM


def test_command_inherits_the_watchdog_and_cannot_become_the_main_process(edge: Host) -> None:
    edge.write("/srv/web/watched.py", WATCHED)
    start(edge, UNIT.replace(GUNICORN, "python3 /srv/web/watched.py\nWatchdogSec=60"))
    first = edge.show("WatchdogTimestampMonotonic", "web")
    eventually(lambda: edge.show("WatchdogTimestampMonotonic", "web") != first, 60)
    assert "discovery\0run" in edge.output(f"cat /proc/{edge.show('MainPID', 'web')}/cmdline")


@pytest.mark.parametrize("options", ["", "--workers 2", "--workers 2 --preload"])
def test_python_client_drains_under_a_default_unit(edge: Host, options: str) -> None:
    command = f"/srv/web/bin/gunicorn {options} --chdir /srv/web wsgi_app:app"
    start(edge, f"[Service]\nEnvironment=PORT=8080 DISCOVERY_TOKEN_FILE=/etc/web.token\nExecStart={command}\n")
    assert_graceful(edge, "systemctl stop web")


def test_unit_stops_without_a_cluster(hosts: list[Host], edge: Host) -> None:
    start(edge, UNIT.replace("KillMode=mixed", "KillMode=mixed\nTimeoutStopSec=30"))
    eventually(lambda: answers(edge), 60)
    hosts[0].output("systemctl kill --signal STOP discovery")
    try:
        edge.output("systemctl stop web")
    finally:
        hosts[0].output("systemctl kill --signal CONT discovery")
    assert edge.show("Result", "web") == "success"
    eventually(lambda: not answers(edge), 60)


def test_docker_stop_drains(edge: Host) -> None:
    edge.import_busybox()
    shared = "".join(
        f" --volume {path}:{path}:ro" for path in ("/usr", "/lib", "/lib64", "/opt", "/srv", "/etc/discovery")
    )
    docker = f"docker run --name web --network host {shared} --volume /etc/web.token:/token"
    run = "busybox:1.37 /opt/discovery/bin/discovery run web --token-file /token --port http=8080"
    edge.output(f"{docker} --detach {run} --drain {DRAIN_S} -- {GUNICORN}")
    assert_graceful(edge, "docker stop web")
    assert edge.output("docker inspect --format '{{.State.ExitCode}}' web") == "0\n"
    assert "warning" not in edge.output("docker logs web 2>&1; docker rm web")

    assert "--stop-timeout" in edge.output(f"{docker} {run} --drain 10 -- true 2>&1")
