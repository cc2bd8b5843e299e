"""The children's command lines and inherited descriptors, and the ready line."""

import contextlib
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.base.config import loader
from discovery.base.config.schema import Config, with_value
from discovery.base.errors import ConfigError
from discovery.daemon.frontend.container_settings import tracker_settings
from discovery.daemon.frontend.own_host import describe_agent
from discovery.dns.zone.settings import DnsSettings
from discovery.supervisor import launch
from discovery.supervisor import sockets as listeners
from discovery.supervisor.launch import NodeSettings
from harness.fakes.dns_case import Case, Registry, check, instance, responder


@pytest.fixture
def make_launcher(tmp_path: Path) -> Iterator[Any]:
    opened: list[listeners.Sockets] = []

    def make(**flags: Any) -> launch.Launcher:
        free = {"http": ("127.0.0.1:0",), "dns": ("127.0.0.1:0",), "raft": "127.0.0.1:0", "dns_workers": 2}
        configured = loader.load(None, {}, free | flags)
        opened.append(listeners.open_sockets(configured))
        return launch.Launcher(configured, opened[-1], tmp_path, bytes(32))

    yield make
    for sockets in opened:
        sockets.close()


def test_node_gets_its_configuration_and_the_listeners(make_launcher: Any, tmp_path: Path) -> None:
    launcher = make_launcher()
    arguments, fds = launcher.node(99)
    assert arguments[:2] == ("discovery.node", "--settings")
    settings = msgspec.json.decode(arguments[2], type=launch.NodeSettings)
    assert settings.config == launcher.config
    assert set(fds) == {sock.fileno() for sock in (*launcher.sockets.http, *launcher.sockets.raft)} | {
        99,
        int(settings.liveness_stamp.split(":")[0]),
    }
    assert settings.feed == str(tmp_path / "feed")


def test_largest_valid_configuration_fits_on_the_command_line(make_launcher: Any) -> None:
    """Linux rejects an argument of 128 KiB or more (MAX_ARG_STRLEN)."""

    def networks(count: int) -> tuple[str, ...]:
        return tuple(f"2001:db8:{number:x}::/48" for number in range(count))

    with pytest.raises(ConfigError, match="--dns-rate-exempt: is too long: all options together must"):
        make_launcher(dns_rate_exempt=networks(9000))
    fits = next(count for count in range(3000, 0, -50) if _is_accepted(dns_rate_exempt=networks(count)))
    launcher = make_launcher(dns_rate_exempt=networks(fits))
    assert 90 * 1024 < max(map(len, launcher.node(99)[0])) < 128 * 1024
    assert max(map(len, launcher.worker(0, "first")[0])) < 128 * 1024


def _is_accepted(**flags: Any) -> bool:
    return not loader.load_with_errors(None, {}, flags)[1].errors


def test_edge_has_its_own_module_and_no_raft_socket(make_launcher: Any) -> None:
    launcher = make_launcher(follow=("http://10.0.0.1:8500",), id="edge")
    arguments, fds = launcher.node(99)
    assert arguments[0] == "discovery.edge"
    assert launcher.sockets.raft == []
    assert min(fds) >= 0
    assert launcher.ready_line() == f"ready id=edge http={launcher.http_url} dns={launcher.dns_address}"


def test_worker_gets_every_dns_address_with_its_tcp_listener(make_launcher: Any) -> None:
    launcher = make_launcher(dns=("127.0.0.1:0", "127.0.0.2:0"))
    arguments, fds = launcher.worker(1, "synced")
    pairs = list(zip(arguments[1::2], arguments[2::2], strict=True))
    addresses = [value for name, value in pairs if name == "--listen"]
    settings = json.loads(dict(pairs)["--settings"])
    assert [
        *(int(value) for name, value in pairs if name == "--tcp-fd"),
        settings["cookie_fd"],
        int(dict(pairs)["--pulse"].split(":")[0]),
    ] == list(fds)
    assert addresses == [listeners.bound_address(sock) for sock in launcher.sockets.dns]
    assert dict(pairs)["--join"] == "synced"
    assert settings["ns_addresses"] == ["127.0.0.1", "127.0.0.2"]


def test_new_options_reach_the_node_process_only_if_they_are_set(make_launcher: Any) -> None:
    """A node process of release 0.1.0 rejects keys that it does not know, and would serve a zone named auto."""
    launcher = make_launcher()
    text = launcher.node(99)[0][2]
    config = json.loads(text)["config"]
    assert {"datacenter", "agent", "hosts", "consul_zone", "linger"}.isdisjoint(
        {*config, *config["http"], *config["dns"]}
    )
    assert msgspec.json.decode(text, type=NodeSettings).config == launcher.config
    assert (launcher.settings()["consul_zone"], launcher.settings()["consul_auto"]) == ("", True)
    launcher = make_launcher(datacenter="eu", agent_meta=("rack=1",), http_host=("a.example",), dns_consul_zone="off")
    assert msgspec.json.decode(launcher.node(99)[0][2], type=NodeSettings).config == launcher.config
    assert (launcher.settings()["datacenter"], launcher.settings()["consul_auto"]) == ("eu", False)


@pytest.mark.parametrize(
    ("flags", "address"),
    [
        ({}, "127.0.0.1"),
        ({"http_advertise": "http://10.0.0.7:8500", "raft_advertise": "10.0.0.8:8300"}, "10.0.0.7"),
        ({"http_advertise": "http://localhost:8500", "raft_advertise": "[FD00::8]:8300"}, "fd00::8"),
        ({"http_advertise": "http://balancer.example:8500", "dns_advertise": "10.0.0.9"}, "10.0.0.9"),
        ({"raft_advertise": "N1.example:8300"}, "n1.example"),
        ({"http_advertise": "http://10.0.0.7:8500", "agent_address": "H1.example."}, "h1.example"),
    ],
)
def test_address_of_a_node_as_an_agent(make_launcher: Any, flags: dict[str, str], address: str) -> None:
    settings = msgspec.json.decode(make_launcher(**flags).node(99)[0][2], type=NodeSettings)
    assert describe_agent(settings).address == address


def test_name_server_gets_the_advertised_address(make_launcher: Any) -> None:
    arguments, _ = make_launcher(dns_advertise="10.0.0.9").worker(0, "first")
    assert json.loads(arguments[arguments.index("--settings") + 1])["ns_addresses"] == ["10.0.0.9"]


def test_cluster_secret_is_not_on_a_command_line(make_launcher: Any, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("a very secret secret\n")
    launcher = make_launcher(raft_secret_file=str(secret))
    lines = [*launcher.node(99)[0], *launcher.worker(0, "first")[0]]
    assert not any("very secret" in argument for argument in lines)


def test_ready_line_shows_the_advertised_addresses(make_launcher: Any) -> None:
    launcher = make_launcher(
        http=("0.0.0.0:0",),
        http_insecure=True,
        http_advertise="http://n1.example:8500",
        raft_advertise="n1.example:8300",
    )
    dns = listeners.bound_address(launcher.sockets.dns[0])
    assert launcher.ready_line() == f"ready id=n1 http=http://n1.example:8500 dns={dns} raft=n1.example:8300"


def test_no_agent_runs_without_engines(make_launcher: Any) -> None:
    assert make_launcher().helpers() == {}


def settings_of_tracker(launcher: launch.Launcher) -> Any:
    return tracker_settings(msgspec.json.decode(launcher.node(99)[0][2], type=NodeSettings))


def test_agent_uses_the_local_node_and_its_id(make_launcher: Any) -> None:
    launcher = make_launcher(containers_engine=("unix:///run/d.sock",), id="n7", http_advertise="http://10.0.0.7:8500")
    (arguments, fds) = launcher.helpers()["agent"]
    assert (arguments[0], fds) == ("discovery.containers", ())
    assert json.loads(arguments[2])["report_socket"] == json.loads(launcher.node(99)[0][2])["tracker_socket"]
    settings = settings_of_tracker(launcher)
    assert settings.engines == ("unix:///run/d.sock",)
    assert (settings.host, settings.host_address) == ("n7", "10.0.0.7")


def test_no_agent_runs_beside_the_overlay_process(make_launcher: Any) -> None:
    launcher = make_launcher(containers_engine=("unix:///run/d.sock",))
    launcher.config = with_value(launcher.config, "containers.overlay", "10.210.0.0/16")

    assert launcher.helpers() == {}


def test_agent_gets_a_host_address_only_if_one_is_configured(make_launcher: Any) -> None:
    engine = {"containers_engine": ("unix:///run/d.sock",)}
    assert settings_of_tracker(make_launcher(**engine)).host_address == ""
    assert settings_of_tracker(make_launcher(**engine, dns_advertise="10.0.0.9")).host_address == "10.0.0.9"
    assert settings_of_tracker(make_launcher(**engine, containers_host_address="10.0.0.8")).host_address == "10.0.0.8"


def test_command_lines_leave_out_defaults_and_lose_no_setting(make_launcher: Any) -> None:
    launcher = make_launcher(dns_rate_exempt=(), dns_ttl=7)
    node, worker = launcher.node(99)[0], launcher.worker(0, "first")[0]

    of_node = msgspec.json.decode(node[2], type=launch.NodeSettings)
    of_worker = msgspec.json.decode(worker[worker.index("--settings") + 1], type=DnsSettings)

    complete = msgspec.convert(launcher.settings(), DnsSettings)
    assert of_node.config == launcher.config
    assert msgspec.convert(of_node.dns, DnsSettings) == complete
    assert msgspec.structs.replace(of_worker, cookie_fd=None) == complete
    assert "192.168.0.0/16" not in " ".join((*node, *worker))


@pytest.mark.parametrize(
    ("flags", "ttl"), [({}, 1), ({"dns_ttl": 30}, 1), ({"dns_ttl": 0}, 0), ({"dns_service_ttl": 3}, 3)]
)
def test_worker_answers_with_a_service_ttl_of_one_second_by_default(make_launcher: Any, flags: Any, ttl: int) -> None:
    worker = make_launcher(**flags).worker(0, "first")[0]
    settings = msgspec.json.decode(worker[worker.index("--settings") + 1], type=DnsSettings)
    server = responder(Registry().put(instance("web", "a", "10.0.0.1")), settings)
    name = "web.default.svc.cluster.local."
    check(server, Case(f"{name} A", f"{name} {ttl} IN A 10.0.0.1"))


def test_command_line_names_the_data_directory_and_the_api_even_if_they_are_the_defaults(make_launcher: Any) -> None:
    launcher = make_launcher()
    launcher.config = Config()

    config = json.loads(launcher.node(99)[0][2])["config"]

    assert config == {"data_dir": Config().data_dir, "http": {"listen": ["127.0.0.1:8500"]}}


@contextlib.contextmanager
def hanging_disk(launcher: launch.Launcher) -> Iterator[None]:
    """Expect a save to time out in the block, and let it land afterwards."""
    thaw, write = threading.Event(), launch.atomic_file.write
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(launch, "SAVE_WAIT_S", 0.02)
        patch.setattr(launch.atomic_file, "write", lambda *args, **options: (thaw.wait(), write(*args, **options)))
        with pytest.raises(ConfigError, match="does not respond"):
            yield
    thaw.set()
    assert launcher._disk._last.done.wait(10)


def test_records_whose_save_timed_out_do_not_stay_in_the_file(make_launcher: Any, tmp_path: Path) -> None:
    launcher = make_launcher()
    launcher.save_static_records(b"old")
    with hanging_disk(launcher):
        launcher.save_static_records(b"rejected")
    assert launcher.settings()["static_file"]
    assert (tmp_path / launch.STATIC_FILE).read_bytes() == b"old"


def test_save_after_a_timeout_writes_again(make_launcher: Any, tmp_path: Path) -> None:
    launcher = make_launcher()
    launcher.save_static_records(b"old")
    with hanging_disk(launcher):
        launcher.save_static_records(b"rejected")
    (tmp_path / launch.STATIC_FILE).write_bytes(b"rejected")  # as if the disk had failed to take the old ones back
    assert launcher.save_static_records(b"old")
    assert (tmp_path / launch.STATIC_FILE).read_bytes() == b"old"
    assert not launcher.save_static_records(b"old")


@pytest.mark.parametrize("versions", [{}, {b"hosts": None}])
def test_versions_whose_save_timed_out_do_not_stay_in_the_file(make_launcher: Any, tmp_path: Path, versions) -> None:
    launcher = make_launcher()
    launcher.save_versions(versions)
    with hanging_disk(launcher):
        launcher.save_versions({b"rejected": None})
    assert msgspec.msgpack.decode((tmp_path / launch.VERSIONS_FILE).read_bytes()) == versions
