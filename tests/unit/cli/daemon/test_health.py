"""``discovery health``: it finds the node, or the command of its container, and reports liveness in its exit code."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from discovery.base.errors import NotFound, Unavailable
from discovery.cli.daemon import health, health_target
from discovery.cli.root import group
from discovery.client.http import Response, Unreachable
from discovery.supervisor import upgrade_status

DAEMON = upgrade_status.Daemon(1, Path("/tmp/feed"), 2, "http://127.0.0.1:8500")


def check(
    monkeypatch: pytest.MonkeyPatch, response: Response | Exception, daemon: upgrade_status.Daemon | Exception = DAEMON
) -> Result:
    def return_or_raise(outcome: object) -> object:
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(upgrade_status, "find", lambda directory: return_or_raise(daemon))
    monkeypatch.setattr(health.Client, "get", lambda client, path: return_or_raise(response))
    return CliRunner().invoke(group, ["health", "--data-dir", "/data"])


def test_responding_node_exits_0(monkeypatch: pytest.MonkeyPatch) -> None:
    result = check(monkeypatch, Response(200, {}, b'{"status": "ok"}', DAEMON.http))
    assert (result.exit_code, result.output) == (0, 'http://127.0.0.1:8500: 200 {"status": "ok"}\n')


@pytest.mark.parametrize(
    ("response", "daemon"),
    [
        (Response(500, {}, b"", DAEMON.http), DAEMON),
        (Unreachable("http://127.0.0.1:8500: timed out"), DAEMON),
        (Unreachable("never requested"), NotFound("no node is running on the data directory /data")),
    ],
)
def test_failing_unreachable_or_missing_node_exits_1(
    monkeypatch: pytest.MonkeyPatch, response: Response | Exception, daemon: upgrade_status.Daemon | Exception
) -> None:
    assert check(monkeypatch, response, daemon).exit_code == 1


def test_invalid_configuration_exits_2(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "discovery.toml"
    file.write_text("colour = 1\n")
    result = CliRunner().invoke(group, ["health", "--config", str(file)])
    assert result.exit_code == 2
    assert "colour" in result.output


@pytest.mark.parametrize(
    ("listen", "url"),
    [
        ("0.0.0.0:8500", "http://127.0.0.1:8500"),
        ("[::]:8500", "http://[::1]:8500"),
        ("10.0.0.1:80", "http://10.0.0.1:80"),
        ("127.0.0.1:0", "http://127.0.0.1:4711"),
    ],
)
def test_local_url_replaces_wildcards_with_loopback(listen: str, url: str) -> None:
    settings = {"config": {"http": {"listen": [listen]}}, "http_url": "http://127.0.0.1:4711"}
    assert upgrade_status._local_http_url(settings) == url


class FakeProc:
    """A ``/proc`` in which this process has the mount namespace ``container``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.add("self", "discovery health --container")

    def add(self, pid: int | str, command: str, started: int = 0, namespace: str = "container") -> None:
        process = self.folder / str(pid)
        (process / "ns").mkdir(parents=True)
        (process / "ns/mnt").symlink_to(namespace)
        (process / "cmdline").write_text("".join(f"{word}\0" for word in command.split()))
        (process / "stat").write_text(f"{pid} (a) b) S{' 0' * 18} {started} 0")


@pytest.fixture
def proc(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> FakeProc:
    monkeypatch.setattr(health_target, "PROC", tmp_path / "proc")
    monkeypatch.setattr(health.Client, "get", lambda client, path: Response(200, {}, path.encode(), ""))
    return FakeProc(tmp_path / "proc")


def check_container() -> tuple[int, str]:
    result = CliRunner().invoke(group, ["health", "--container"])
    return result.exit_code, result.output.strip()


@pytest.mark.parametrize(
    ("command", "output"),
    [
        ("python3 /opt/discovery/bin/discovery track --listen 10.0.0.1:81", "http://10.0.0.1:81: 200 /healthz"),
        ("python3 -m discovery track --listen=:80 --listen=:81", "http://127.0.0.1:81: 200 /healthz"),
        ("docker-init -- discovery sync kubernetes --listen [::]:81", "http://[::1]:81: 200 /healthz"),
        ("discovery --server serve --timeout=5 track --listen localhost:81", "http://127.0.0.1:81: 200 /healthz"),
        ("discovery track --listen :81", "http://127.0.0.1:81: 200 /healthz"),
        ("discovery track --engine unix:///run/docker.sock", "discovery track: running"),
        ("discovery sync kubernetes --listen 127.0.0.1:0", "discovery sync: running"),
        ("discovery run agent -- server --listen :81", "discovery run: running"),
    ],
)
def test_container_check_follows_the_command_line(proc: FakeProc, command: str, output: str) -> None:
    proc.add(1, command)
    assert check_container() == (0, output)


@pytest.mark.parametrize("command", ["serve --data-dir /data", "edge --data-dir=/data", "serve --config {config}"])
def test_container_check_uses_the_daemons_data_directory(
    proc: FakeProc, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, command: str
) -> None:
    (tmp_path / "discovery.toml").write_text('data_dir = "/data"\n')
    monkeypatch.setattr(upgrade_status, "find", {Path("/data"): DAEMON}.__getitem__)
    proc.add(1, f"discovery {command.format(config=tmp_path / 'discovery.toml')}")
    assert check_container() == (0, "http://127.0.0.1:8500: 200 /healthz")


def test_container_check_fails_when_the_listener_does_not_respond(
    proc: FakeProc, monkeypatch: pytest.MonkeyPatch
) -> None:
    def time_out(client: object, path: str) -> None:
        raise Unreachable("timed out")

    monkeypatch.setattr(health.Client, "get", time_out)
    proc.add(1, "discovery track --listen :81")
    assert check_container() == (1, "discovery health: timed out")


def test_container_check_ignores_other_containers_and_later_commands(proc: FakeProc) -> None:
    proc.add(1, "discovery serve", started=1, namespace="host")
    proc.add(2, "discovery health --container", started=2)
    proc.add(3, "")
    assert check_container() == (1, "discovery health: no discovery command is running in this container")
    proc.add(4, "discovery watch web", started=10)
    proc.add(5, "discovery track", started=9)
    assert check_container() == (0, "discovery track: running")


@pytest.mark.parametrize("command", ["health", "upgrade"])
def test_finds_the_daemon_of_init_or_join_without_options(command, tmp_path, monkeypatch) -> None:
    def find(directory):
        raise Unavailable(f"looked in {directory}.")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(upgrade_status, "find", find)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", f"{tmp_path}/state")
    monkeypatch.delenv("STATE_DIRECTORY")
    assert f"looked in {tmp_path}/state/discovery." in CliRunner().invoke(group, [command]).output
    (tmp_path / "discovery").mkdir()
    (tmp_path / "discovery/discovery.toml").write_text('data_dir = "/srv/registry"')
    assert "looked in /srv/registry." in CliRunner().invoke(group, [command]).output
    assert "looked in /other." in CliRunner().invoke(group, [command], env={"DISCOVERY_DATA_DIR": "/other"}).output
    (tmp_path / "discovery-data").mkdir()
    assert f"looked in {tmp_path}/discovery-data." in CliRunner().invoke(group, [command]).output
