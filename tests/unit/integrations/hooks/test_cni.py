"""The CNI plugin's protocol behavior: results, errors, and that only ``required`` lets it stop a container."""

import errno
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.system import atomic_file
from discovery.containers.model import services
from discovery.integrations.hooks import cni_commands, cni_config, cni_protocol, log, notify
from discovery.integrations.hooks.cni import dispatch
from discovery.integrations.hooks.records import Record, RecordDirectory
from harness.cluster.nodes import free_port
from harness.fakes.full_disk import open_full

VERSIONS = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"]
PREVIOUS = {
    "cniVersion": "1.1.0",
    "interfaces": [{"name": "eth0", "sandbox": "/run/netns/a"}],
    "ips": [{"interface": 0, "address": "10.0.0.7/24", "gateway": "10.0.0.1"}],
    "routes": [{"dst": "0.0.0.0/0"}],
    "dns": {},
}
ENVIRONMENT = {"CNI_CONTAINERID": "c1", "CNI_IFNAME": "eth0", "CNI_NETNS": "/proc/self/ns/net", "CNI_PATH": "/x"}


class Plugin:
    """A caller of the plugin, with its own record directory."""

    def __init__(self, records: RecordDirectory) -> None:
        self.records = records

    def input(self, **config: Any) -> bytes:
        defaults = {"cniVersion": "1.1.0", "name": "pods", "type": "discovery-cni", "service": "web", "wait": 0}
        return json.dumps(defaults | {"directory": self.records.path, "prevResult": PREVIOUS} | config).encode()

    def __call__(self, command: str, environment: dict[str, str] | None = None, **config: Any) -> tuple[int, Any]:
        return dispatch(command, ENVIRONMENT | (environment or {}), self.input(**config))

    def gone(self) -> set[str]:
        return set(filter(self.records.is_gone, self.records.keys()))


@pytest.fixture(autouse=True)
def syslog(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The socket that replaces the system log."""
    with tempfile.TemporaryDirectory() as path, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(f"{path}/log")
        sock.setblocking(False)
        monkeypatch.setattr(log, "SYSLOG_PATH", f"{path}/log")
        yield sock


@pytest.fixture
def plugin(monkeypatch: pytest.MonkeyPatch) -> Iterator[Plugin]:
    monkeypatch.setattr(cni_commands, "DEL_WAIT_S", 0)
    with tempfile.TemporaryDirectory() as path:
        records = RecordDirectory(path)
        with records.listen():
            yield Plugin(records)


@pytest.mark.parametrize(("data", "version"), [(b"", "1.1.0"), (b'{"cniVersion": "0.3.1"}', "0.3.1")])
def test_version_lists_all_versions_and_repeats_that_of_the_request(data: bytes, version: str) -> None:
    assert dispatch("VERSION", {}, data) == (0, {"cniVersion": version, "supportedVersions": VERSIONS})


def result_of(version: str) -> dict[str, Any]:
    """Return a dual-stack result in the format of a version."""
    ips = [{"address": "10.0.0.7/24", "interface": 0}, {"address": "fd00::7/64"}]
    if version.startswith("0."):
        ips = [ips[0] | {"version": "4"}, ips[1] | {"version": "6"}]
    return PREVIOUS | {"cniVersion": version, "ips": ips}


@pytest.mark.parametrize("previous", VERSIONS)
@pytest.mark.parametrize("version", VERSIONS)
def test_add_result_has_the_format_of_the_requested_version(plugin: Plugin, version: str, previous: str) -> None:
    assert plugin("ADD", cniVersion=version, prevResult=result_of(previous)) == (0, result_of(version))
    record = plugin.records.read("cni-c1-eth0")
    assert record is not None
    assert record.addresses == ("10.0.0.7", "fd00::7")


def test_result_without_version_gets_that_of_the_request(plugin: Plugin) -> None:
    previous = {key: value for key, value in result_of("1.0.0").items() if key != "cniVersion"}
    assert plugin("ADD", cniVersion="0.3.1", prevResult=previous) == (0, result_of("0.3.1"))


def test_add_writes_record_and_passes_result_through(plugin: Plugin) -> None:
    args = {"CNI_ARGS": "IgnoreUnknown=1;K8S_POD_NAME=web-0;K8S_POD_NAMESPACE=prod"}
    assert plugin("ADD", args, servers=["http://n1:8500"], ports={"http": 8080}) == (0, PREVIOUS)
    record = plugin.records.read("cni-c1-eth0")
    assert record is not None
    assert (record.id, record.addresses, record.servers) == ("web-0", ("10.0.0.7",), ["http://n1:8500"])
    assert services.parse_services(record.labels) == services.parse_services(
        {"discovery.service": "web", "discovery.namespace": "prod", "discovery.port.http": "8080"}
    )
    space = os.stat("/proc/self/ns/net")
    assert record.space == (space.st_dev, space.st_ino)


def test_record_has_only_the_fields_that_older_attendants_accept(plugin: Plugin) -> None:
    plugin("ADD")
    fields = json.loads(Path(plugin.records.file("cni-c1-eth0.json")).read_text())
    assert set(fields) == {"id", "labels", "servers", "token_file", "addresses", "pid", "began", "netns", "space"}


@pytest.mark.parametrize(
    ("pod", "container", "id"),
    [
        ("app-v1.2-abc", "c1", "app-v1.2-abc"),
        ("a" * 200, "c1", "c1"),
        ("", "c" * 200, "c" * 128),
        ("a/b", "c+1", "c-1"),
    ],
    ids=["dots", "long pod name", "long container id", "invalid characters"],
)
def test_derived_instance_id_is_always_valid(plugin: Plugin, pod: str, container: str, id: str) -> None:
    assert plugin("ADD", {"CNI_ARGS": f"K8S_POD_NAME={pod}", "CNI_CONTAINERID": container}) == (0, PREVIOUS)
    [record] = map(plugin.records.read, plugin.records.keys())
    assert record is not None
    assert record.id == id


@pytest.mark.parametrize("required", [False, True])
def test_container_without_service_name_is_skipped(
    plugin: Plugin, capfd: pytest.CaptureFixture[str], required: bool
) -> None:
    assert plugin("ADD", service=None, required=required) == (0, PREVIOUS)
    assert "c1: not registered: no service name is set" in capfd.readouterr().err
    assert plugin("CHECK", service=None, required=required) == (0, None)
    assert list(plugin.records.keys()) == []


class BadInput(NamedTuple):
    """Input that prevents a registration, the reason that is reported, and the error code with ``required``."""

    reason: str
    config: dict[str, Any]
    environment: dict[str, str] | None = None
    code: int = cni_protocol.ERR_INVALID_CONFIG


def bad_args(reason: str, args: str) -> BadInput:
    return BadInput(reason, {"service": None}, {"CNI_ARGS": args})


def bad_result(**fields: Any) -> BadInput:
    return BadInput("prevResult contains no valid address", {"prevResult": PREVIOUS | fields})


BAD_NETWORKS = {
    "old version": BadInput("'0.2.0' is not supported", {"cniVersion": "0.2.0"}, code=1),
    "later version": BadInput("'2.0.0' is not supported", {"cniVersion": "2.0.0"}, code=1),
    "no version": BadInput("None is not supported", {"cniVersion": None}, code=1),
    "version is a list": BadInput("[] is not supported", {"cniVersion": []}, code=1),
    "unknown key": BadInput("unknown key sevice", {"sevice": "web"}),
    "service": BadInput("discovery.service must be", {"service": "not a name"}),
    "ports": BadInput("discovery.port.http", {"ports": {"http": 0}}),
    "ttl": BadInput("discovery.ttl", {"ttl": "none"}),
    "servers": BadInput("servers must be", {"servers": ["ftp://n1"]}),
    "wait": BadInput("wait must be", {"wait": "1h"}),
    "token_file": BadInput("token_file must be", {"token_file": 1}),
    "args": BadInput("args.cni.labels must be", {"args": {"cni": ["x"]}}),
    "directory is a number": BadInput("directory must be", {"directory": 3}),
    "directory cannot be made": BadInput("/proc/1/nothere", {"directory": "/proc/1/nothere"}, code=100),
    "directory is a file": BadInput("File exists", {"directory": "/proc/self/stat"}, code=100),
    "directory is too long": BadInput("File name too long", {"directory": "/proc/" + "x" * 200}, code=100),
    "directory has a NUL": BadInput("null", {"directory": "/proc/\0"}, code=100),
}
BAD_CONTAINERS = {
    "pod name with dots": bad_args("K8S_POD_NAME 'app-v1.2-abc' cannot be used", "K8S_POD_NAME=app-v1.2-abc"),
    "long pod name": bad_args("DISCOVERY_SERVICE in CNI_ARGS", "K8S_POD_NAME=" + "a" * 64),
    "pod name with a comma": bad_args("K8S_POD_NAME 'a,b' cannot be used", "K8S_POD_NAME=a,b"),
    "pod name is not UTF-8": bad_args("K8S_POD_NAME", "K8S_POD_NAME=\udcff"),
    "pod namespace": bad_args("K8S_POD_NAMESPACE 'a.b' cannot be used", "K8S_POD_NAME=db;K8S_POD_NAMESPACE=a.b"),
    "service argument": bad_args("discovery.service must be", ";;=;x;DISCOVERY_SERVICE=a=b"),
    "id argument": bad_args("discovery.id must be", "DISCOVERY_SERVICE=a;DISCOVERY_ID=a/b"),
    "settings without service": BadInput("discovery.service is required", {"service": None, "port": 80}),
    "no container id": BadInput("CNI_CONTAINERID must be set", {}, {"CNI_CONTAINERID": ""}, 4),
    "no interface": BadInput("CNI_IFNAME must be set", {}, {"CNI_IFNAME": ""}, 4),
    "no ips": bad_result(ips=[]),
    "ips is null": bad_result(ips=None),
    "ips is an object": bad_result(ips={"address": "10.0.0.7/24"}),
    "odd ips": bad_result(ips=[None, 3, {"address": 4}, {"address": "x/24"}]),
    "result of 0.2.0": bad_result(cniVersion="0.2.0", ips=None, ip4={"ip": "10.0.0.7/24"}),
}


def error_text(error: dict[str, Any]) -> str:
    return f"{error['msg']}: {error.get('details')}"


@pytest.mark.parametrize("name", [*BAD_NETWORKS, *BAD_CONTAINERS])
def test_bad_input_fails_add_and_check_only_if_required(
    plugin: Plugin, capfd: pytest.CaptureFixture[str], syslog: socket.socket, name: str
) -> None:
    reason, config, environment, code = (BAD_NETWORKS | BAD_CONTAINERS)[name]
    assert plugin("ADD", environment, **config) == (0, config.get("prevResult", PREVIOUS))
    assert reason in capfd.readouterr().err
    assert reason in syslog.recv(4096).decode()
    assert plugin("CHECK", environment, **config) == (0, None)
    assert reason in capfd.readouterr().err
    for command in ("ADD", "CHECK"):
        exit_code, error = plugin(command, environment, required=True, **config)
        assert (exit_code, error["code"]) == (1, code)
        assert reason in error_text(error)
    assert plugin("DEL", environment, required=True, **config) == (0, None)
    assert list(plugin.records.keys()) == []


@pytest.mark.parametrize("name", BAD_NETWORKS)
def test_bad_network_fails_status_only_if_required(
    plugin: Plugin, capfd: pytest.CaptureFixture[str], name: str
) -> None:
    reason, config, _, code = BAD_NETWORKS[name]
    assert plugin("STATUS", **config) == (0, None)
    assert reason in capfd.readouterr().err
    exit_code, error = plugin("STATUS", required=True, **config)
    assert (exit_code, error["code"]) == (1, 1 if code == 1 else 50)
    assert reason in error_text(error)


@pytest.mark.parametrize("previous", [None, [], "x", 3])
def test_add_without_previous_result_returns_an_empty_one(
    plugin: Plugin, capfd: pytest.CaptureFixture[str], previous: object
) -> None:
    assert plugin("ADD", cniVersion="0.3.1", prevResult=previous) == (0, {"cniVersion": "0.3.1"})
    assert "must follow another plugin" in capfd.readouterr().err
    _, error = plugin("ADD", cniVersion="0.3.1", prevResult=previous, required=True)
    assert (error["cniVersion"], error["code"]) == ("0.3.1", cni_protocol.ERR_INVALID_CONFIG)


@pytest.mark.parametrize(("required", "exit_code"), [(None, 0), (False, 0), ("no", 0), ("yes", 1), ("ture", 1)])
def test_required_is_on_unless_absent_or_false(plugin: Plugin, required: object, exit_code: int) -> None:
    assert plugin("ADD", service="not a name", required=required)[0] == exit_code


def raising(error: Exception) -> Callable[..., None]:
    def fail(*_arguments: object, **_options: object) -> None:
        raise error

    return fail


@pytest.mark.parametrize("command", ["ADD", "CHECK", "STATUS", "DEL"])
@pytest.mark.parametrize(
    ("owner", "name", "error"),
    [
        (cni_config, "directory", ZeroDivisionError("internal error")),
        (cni_config, "directory", MemoryError("out of memory")),
        (os, "makedirs", OSError(errno.EROFS, "Read-only file system")),
        (os, "makedirs", OSError(errno.EMFILE, "Too many open files")),
        (threading.Thread, "start", RuntimeError("can't start new thread")),
    ],
    ids=["internal error", "memory", "read-only", "descriptors", "threads"],
)
def test_exception_fails_command_only_if_required(
    plugin: Plugin, capfd: pytest.CaptureFixture[str], command: str, owner: object, name: str, error: Exception
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, raising(error))
        optional, required = plugin(command), plugin(command, required=True)
    assert optional == (0, PREVIOUS if command == "ADD" else None)
    assert str(error) in capfd.readouterr().err
    assert required == (0, None) if command == "DEL" else str(error) in error_text(required[1])


@pytest.mark.parametrize("command", ["ADD", "CHECK", "STATUS", "DEL"])
def test_command_that_hangs_is_abandoned(
    plugin: Plugin, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], command: str
) -> None:
    release = threading.Event()

    def hang(_path: str) -> None:
        release.wait(60)
        raise OSError

    monkeypatch.setattr(cni_commands, "RecordDirectory", hang)
    monkeypatch.setattr(limits, "CNI_COMMAND_S_MAX", 0.05)
    try:
        assert plugin(command) == (0, PREVIOUS if command == "ADD" else None)
        assert "timed out" in capfd.readouterr().err
        assert plugin(command, required=True)[0] == (command != "DEL")
    finally:
        release.set()


def test_full_disk_leaves_no_file_and_keeps_a_deleted_container_gone(
    plugin: Plugin, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    plugin("ADD")
    plugin("DEL")
    files = set(os.listdir(plugin.records.path))
    monkeypatch.setattr(atomic_file, "open", open_full, raising=False)
    for command in ("ADD", "STATUS"):
        assert plugin(command) == (0, PREVIOUS if command == "ADD" else None)
        assert f"No space left on device: '{plugin.records.path}'" in capfd.readouterr().err
        assert set(os.listdir(plugin.records.path)) == files


@pytest.mark.parametrize(
    ("start_attendant", "reason"),
    [(lambda records: None, "run `discovery attend`"), (raising(OSError("cannot fork")), "cannot fork")],
    ids=["exits", "cannot be started"],
)
def test_missing_attendant_fails_commands_only_if_required(
    plugin: Plugin,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    start_attendant: object,
    reason: str,
) -> None:
    os.unlink(plugin.records.socket_path())
    monkeypatch.setattr(notify, "start_attendant", start_attendant)
    monkeypatch.setattr(cni_commands, "ATTENDANT_START_S", 0)
    for command, result in (("ADD", PREVIOUS), ("CHECK", None)):
        assert plugin(command, wait="1ms") == (0, result)
        assert reason in capfd.readouterr().err
    assert plugin("STATUS") == (0, None)
    assert plugin.gone() == set()  # the next attendant registers it
    for command in ("ADD", "STATUS"):
        assert reason in error_text(plugin(command, required=True)[1])
    assert plugin.gone() == {"cni-c1-eth0"}
    assert plugin("DEL") == (0, None)


def test_slow_registration_is_logged_with_the_attendants_message(plugin: Plugin, syslog: socket.socket) -> None:
    plugin.records.write_message("cni-c1-eth0", "no server answered\n\x1b[2J")
    assert plugin("ADD", wait="1ms") == (0, PREVIOUS)
    text = r"c1: not registered within 0.001 s: no server answered\n\x1b[2J"
    assert syslog.recv(4096).decode() == f"<28>discovery-cni[{os.getpid()}]: {text}"


def test_stuck_system_log_does_not_delay_add(plugin: Plugin) -> None:
    for _ in range(int(Path("/proc/sys/net/unix/max_dgram_qlen").read_text()) + 2):
        log.failure("test", "unread")
    assert plugin("ADD", service="not a name") == (0, PREVIOUS)


def run_plugin(data: bytes, setup: str = "", **options: Any) -> subprocess.CompletedProcess[bytes]:
    """Run ADD in a new process, after the Python statements in ``setup``."""
    code = f"import os, sys\n{setup}\nfrom discovery.integrations.hooks import cni\n"
    code += "cni.log.SYSLOG_PATH = ''\nsys.exit(cni.main())"
    environment = os.environ | ENVIRONMENT | {"CNI_COMMAND": "ADD"}
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options
    command = [sys.executable, "-P", "-c", code]
    return subprocess.run(command, input=data, env=environment, timeout=60, check=False, **options)


def test_broken_installation_does_not_fail_add(plugin: Plugin) -> None:
    process = run_plugin(plugin.input(), "sys.modules['msgspec'] = None")
    assert (process.returncode, json.loads(process.stdout)) == (0, PREVIOUS)
    assert b"c1: not registered: ModuleNotFoundError" in process.stderr


def test_unwritable_stderr_does_not_fail_add(plugin: Plugin) -> None:
    with open("/dev/full", "wb") as full:
        process = run_plugin(plugin.input(service="not a name"), stderr=full)
    assert (process.returncode, json.loads(process.stdout)) == (0, PREVIOUS)


def test_large_configuration_is_accepted(plugin: Plugin) -> None:
    assert plugin("ADD", runtimeConfig={"annotations": "x" * 2**21}) == (0, PREVIOUS)
    assert plugin.records.exists("cni-c1-eth0")


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8) | st.sampled_from([*VERSIONS, "10.0.0.7/24"]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["cni", "labels", "key", "value", "ips", "address", "cniVersion"]), inner)
    ),
    max_leaves=8,
)
varied_keys = st.sampled_from(sorted(cni_config.KEYS - {"required", "directory", "wait"}))


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], derandomize=True, deadline=None)
@given(config=st.dictionaries(varied_keys, json_values, max_size=3), args=st.text(alphabet="=;a.", max_size=8))
def test_arbitrary_input_never_fails_without_required(plugin: Plugin, config: dict[str, Any], args: str) -> None:
    environment = {"CNI_ARGS": f"K8S_POD_NAME={args}"}
    exit_code, result = plugin("ADD", environment, **config)
    assert exit_code == 0
    assert cni_config.result_addresses(result) == cni_config.result_addresses(config.get("prevResult", PREVIOUS))
    for command in ("CHECK", "STATUS", "DEL"):
        assert plugin(command, environment, **config) == (0, None)


@pytest.mark.parametrize("command", ["ADD", "CHECK", "STATUS", "GC"])
@pytest.mark.parametrize(
    "data", [b"", b"{", b"[]", b"[" * 10**5, b"{}" + b" " * 2**24], ids=["empty", "cut", "list", "deep", "large"]
)
def test_undecodable_input_is_an_error_because_it_has_no_result(command: str, data: bytes) -> None:
    exit_code, result = dispatch(command, ENVIRONMENT, data)
    assert (exit_code, result["code"]) == (1, cni_protocol.ERR_DECODING_FAILURE)


@pytest.mark.parametrize("command", ["", "UPDATE"])
def test_unknown_command_is_an_error(command: str) -> None:
    exit_code, result = dispatch(command, ENVIRONMENT, b"{}")
    assert (exit_code, result["code"]) == (1, cni_protocol.ERR_INVALID_ENVIRONMENT)


@pytest.mark.parametrize(("command", "version"), [("CHECK", "0.3.1"), ("STATUS", "1.0.0"), ("GC", "1.0.0")])
def test_command_needs_the_version_that_introduced_it(plugin: Plugin, command: str, version: str) -> None:
    _, error = plugin(command, cniVersion=version, required=True)
    assert (error["cniVersion"], error["code"]) == (version, cni_protocol.ERR_INCOMPATIBLE_VERSION)


@pytest.mark.parametrize("netns", ["", "/nonexistent"])
def test_missing_network_namespace_fails_add_only_if_required(
    plugin: Plugin, capfd: pytest.CaptureFixture[str], netns: str
) -> None:
    assert plugin("ADD", {"CNI_NETNS": netns}) == (0, PREVIOUS)
    assert "CNI_NETNS" in capfd.readouterr().err
    assert plugin("ADD", {"CNI_NETNS": netns}, required=True)[1]["code"] == cni_protocol.ERR_INVALID_ENVIRONMENT


def test_required_add_fails_when_not_registered_in_time(plugin: Plugin) -> None:
    exit_code, result = plugin("ADD", required=True, wait="10ms")
    assert (exit_code, result["code"]) == (1, cni_protocol.ERR_TRY_AGAIN_LATER)
    assert plugin.records.is_gone("cni-c1-eth0")


def test_add_returns_as_soon_as_registered(plugin: Plugin, monkeypatch: pytest.MonkeyPatch) -> None:
    def registered(records: RecordDirectory, key: str, record: Record) -> None:
        records.write_leases(key, {"/p": "00aa"}, record.began)

    monkeypatch.setattr(notify, "report_started", registered)
    assert plugin("ADD", required=True, wait="10s") == (0, PREVIOUS)


def test_repeated_add_keeps_record_and_add_after_del_replaces_it(plugin: Plugin) -> None:
    def add() -> Record:
        plugin("ADD")
        record = plugin.records.read("cni-c1-eth0")
        assert record is not None
        return record

    first = add()
    assert add() == first
    plugin.records.write_leases("cni-c1-eth0", {"/p": "00aa"}, first.began)
    plugin("DEL")
    assert add() != first
    _, result = plugin("ADD", required=True, wait="10ms")
    assert result["code"] == cni_protocol.ERR_TRY_AGAIN_LATER  # the stored lease belongs to the previous container


def test_del_marks_container_gone_and_succeeds_for_unknown_container(plugin: Plugin) -> None:
    plugin("ADD")
    plugin.records.remove("cni-c1-eth1")
    assert plugin("DEL", {"CNI_IFNAME": "eth1"}) == (0, None)
    assert not plugin.records.is_gone("cni-c1-eth0")
    assert plugin("DEL", {"CNI_NETNS": ""}, prevResult=None) == (0, None)
    assert plugin.records.is_gone("cni-c1-eth0")


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'{"directory": "/proc/1"}', b'{"directory": 3}', b"\xff" * 10])
def test_del_never_fails(data: bytes) -> None:
    assert dispatch("DEL", ENVIRONMENT, data) == (0, None)
    assert dispatch("DEL", {}, data) == (0, None)


def test_del_expands_the_directory_like_add(plugin: Plugin, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", plugin.records.path)
    monkeypatch.chdir(tmp_path)
    plugin("ADD", directory="~")
    plugin("DEL", directory="~")
    assert plugin.gone() == {"cni-c1-eth0"}


def test_check_verifies_record_and_addresses(plugin: Plugin, capfd: pytest.CaptureFixture[str]) -> None:
    def assert_check_fails(reason: str, **config: Any) -> None:
        exit_code, error = plugin("CHECK", required=True, **config)
        assert (exit_code, error["code"]) == (1, cni_protocol.ERR_PLUGIN)
        assert reason in error["msg"]
        assert plugin("CHECK", **config) == (0, None)
        assert reason in capfd.readouterr().err

    assert_check_fails("no ADD was recorded")
    plugin("ADD")
    assert plugin("CHECK", required=True) == (0, None)
    assert plugin("CHECK", required=True, prevResult=result_of("1.1.0")) == (0, None)  # a later plugin added one
    other = PREVIOUS | {"ips": [{"address": "10.0.0.8/24"}]}
    assert_check_fails("ADD recorded the addresses 10.0.0.7, but the container has 10.0.0.8", prevResult=other)
    plugin("DEL")
    assert_check_fails("no ADD was recorded")
    Path(plugin.records.file("cni-c1-eth0.json")).write_text("{")
    assert_check_fails("not a valid record")


def test_check_starts_missing_attendant(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[str] = []
    monkeypatch.setattr(notify, "start_attendant", lambda records: started.append(records.path))
    with tempfile.TemporaryDirectory() as path:
        plugin = Plugin(RecordDirectory(path))
        plugin("ADD")
        assert plugin("CHECK") == (0, None)
    assert started == [path, path]


def test_add_clears_gone_marker_and_rewrites_corrupt_record(plugin: Plugin) -> None:
    plugin("ADD")
    plugin("DEL")
    plugin("ADD")
    assert not plugin.records.is_gone("cni-c1-eth0")
    Path(plugin.records.file("cni-c1-eth0.json")).write_text("{")
    assert plugin("ADD") == (0, PREVIOUS)
    assert plugin.records.read("cni-c1-eth0") is not None


def test_status_needs_no_container_and_leaves_no_file(plugin: Plugin, capfd: pytest.CaptureFixture[str]) -> None:
    for required in (False, True):
        data = plugin.input(required=required, service=None, port=80, prevResult=None)
        assert dispatch("STATUS", {}, data) == (0, None)
    assert capfd.readouterr().err == ""
    assert os.listdir(plugin.records.path) == ["attend.sock"]


def test_required_status_needs_one_server_that_accepts_connections(plugin: Plugin) -> None:
    down = f"127.0.0.1:{free_port()}"
    assert plugin("STATUS", servers=[down]) == (0, None)
    _, error = plugin("STATUS", servers=[down], required=True)
    assert (error["code"], error["details"]) == (50, f"{down}: Connection refused")
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert plugin("STATUS", servers=[down, f"127.0.0.1:{server.getsockname()[1]}"], required=True) == (0, None)


def test_required_status_fails_at_the_container_limit(plugin: Plugin, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CONTAINERS_ATTENDED_MAX", 1)
    plugin("ADD")
    assert plugin("STATUS") == (0, None)
    _, error = plugin("STATUS", required=True)
    assert (error["code"], error["msg"]) == (50, "reached the limit of 1 containers per host")


VALID = "cni.dev/valid-attachments"


@pytest.mark.parametrize("key", [VALID, "cni.dev/attachments"])
def test_gc_removes_only_stale_attachments_of_its_network(plugin: Plugin, key: str) -> None:
    for network, container, interface in [
        ("pods", "c1", "eth0"), ("pods", "c1", "eth1"), ("pods", "c2", "eth0"), ("pods", "c" * 200, "eth0"),
        ("other", "c2", "eth1"), ("other", "c3", "eth0"),
    ]:  # fmt: skip
        plugin("ADD", {"CNI_CONTAINERID": container, "CNI_IFNAME": interface}, name=network)
    for without_network in ("oci-c4", "cni-c5-eth0"):
        plugin.records.write(without_network, Record("c", {"discovery.service": "web"}, []))
    Path(plugin.records.file("cni-c0-eth0.json")).write_text("{")
    valid = [{"containerID": container, "ifname": "eth0"} for container in ("c1", "c" * 200, "unknown")]
    assert dispatch("GC", {}, plugin.input(prevResult=None, **{key: valid})) == (0, None)
    assert plugin.gone() == {"cni-c1-eth1", "cni-c2-eth0"}


@pytest.mark.parametrize("valid", [[], None])
def test_gc_with_empty_list_removes_all_even_if_other_settings_are_invalid(plugin: Plugin, valid: object) -> None:
    plugin("ADD")
    assert plugin("GC", wait="soon", **{VALID: valid}) == (0, None)
    assert plugin.gone() == {"cni-c1-eth0"}


@pytest.mark.parametrize(
    "config",
    [{VALID: {}}, {VALID: ["c1"]}, {VALID: [{"containerID": "c1"}]}, {VALID: [], "name": ""}],
    ids=["object", "strings", "no ifname", "no name"],
)
def test_gc_with_malformed_input_removes_nothing(plugin: Plugin, config: dict[str, Any]) -> None:
    plugin("ADD")
    exit_code, error = plugin("GC", **config)
    assert (exit_code, error["code"]) == (1, cni_protocol.ERR_INVALID_CONFIG)
    assert plugin.gone() == set()


def test_gc_without_list_succeeds_and_removes_nothing(plugin: Plugin, capfd: pytest.CaptureFixture[str]) -> None:
    plugin("ADD")
    assert plugin("GC") == (0, None)
    assert "no list of valid attachments" in capfd.readouterr().err
    assert plugin.gone() == set()


def test_gc_continues_after_an_error_and_reports_it(plugin: Plugin) -> None:
    plugin("ADD")
    os.mkdir(plugin.records.file("cni-c0-eth0.json"))
    exit_code, error = plugin("GC", **{VALID: []})
    assert (exit_code, error["code"], error["details"]) == (1, 5, "cni-c0-eth0: Is a directory")
    assert plugin.gone() == {"cni-c1-eth0"}


def test_configuration_above_the_limit_is_refused_and_not_truncated(plugin: Plugin) -> None:
    data = plugin.input()
    process = run_plugin(data + b" ", f"from discovery.base import limits; limits.CNI_CONFIG_BYTES_MAX = {len(data)}")
    assert (process.returncode, b"is larger than" in process.stdout) == (1, True)
