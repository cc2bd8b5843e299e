"""What ``discovery run --mesh`` decides before it starts: options, ports, the folder and Envoy's files."""

import contextlib
import json
import os
import socket
import tempfile

import pytest

from discovery.cli.common.targets import Service
from discovery.integrations.envoy.mesh import SidecarError, envoy_config, folder, plan, ports, proxy
from harness.cluster.cli import run_cli

WEB = Service("default", "web")


def plan_of(*upstreams, **numbers):
    given = [{"name": name.replace("_", "-"), "port": port, "protocol": "tcp"} for name, port in numbers.items()]
    return plan.parse(WEB, given, upstreams)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--upstream api=9191", "--upstream works only in the mesh: add --mesh"),
        ("--mesh-dir x", "--mesh-dir works only in the mesh"),
        ("--mesh-signal hup", "--mesh-signal works only in the mesh"),
        ("--mesh --port dns=53/udp", "cannot protect 53/udp: remove that --port"),
        ("--mesh --port 80 --port 81", "use --port NAME=81"),
        (f"--mesh --port {'p' * 58}=80", "use at most 57 characters"),
        ("--mesh --status ready", "--status cannot be combined with --mesh"),
        ("--mesh --port 80 --upstream api=80", "port 80 is given twice"),
        ("--mesh --upstream a=1 --upstream b=1", "port 1 is given twice"),
        ("--mesh --upstream api", "must be [NAMESPACE/]SERVICE[:PORT]=LOCAL"),
        ("--mesh --upstream api=65536", "must be [NAMESPACE/]SERVICE[:PORT]=LOCAL"),
        ("--mesh --upstream api:8080=1", "PORT must be the name of a --port of default/api"),
        ("--mesh --upstream a*=1", "must be a lower-case DNS label"),
        ("--mesh --upstream default@east/api=1", "does not reach other sites"),
    ],
)
def test_invalid_options_say_what_to_do(server, options, message):
    result = run_cli("run", "web", "--server", server.url, *options.split(), "--", "true", code=2)
    assert message in result.output


def test_only_mesh_ports_are_registered():
    parsed = plan_of(http=8080, mesh_http=9443, pg=5432, mesh_grpc=9000, envoy_metrics=9102)
    registered = {port["name"]: port["port"] for port in parsed.registered({"http": 9443, "pg": 21000})}
    assert registered == {"mesh-http": 9443, "mesh-pg": 21000, "mesh-grpc": 9000, "envoy-metrics": 9102}
    assert not plan_of(mesh_grpc=9000).needs_envoy


def test_upstreams_select_the_mesh_ports_of_instances():
    parsed = plan_of("API=1", "ops/db:pg=2", "db.ops:mesh-pg=3")
    assert [upstream.resource for upstream in parsed.upstreams.values()] == [
        "_instances._mesh-http._tcp.api.default",
        *["_instances._mesh-pg._tcp.db.ops"] * 2,
    ]
    clusters = envoy_config.clusters(parsed, "")["resources"]
    assert [peers(cluster) for cluster in clusters] == [
        [{"exact": "spiffe://discovery/ns/default/sa/api"}],
        [{"exact": "spiffe://discovery/ns/ops/sa/db"}],
    ]


def peers(holder):
    context = holder["transport_socket"]["typed_config"]["common_tls_context"]["combined_validation_context"]
    return [name["matcher"] for name in context["default_validation_context"]["match_typed_subject_alt_names"]]


def test_no_filter_chain_has_an_empty_list_of_names():
    (listener,) = envoy_config.listeners(plan_of(http=80), {"http": 1}, [], "::", "")["resources"]
    assert (listener["filter_chains"], peers(listener["default_filter_chain"])) == ([], [{"exact": "nobody:"}])


def test_chain_of_a_caller_does_not_depend_on_the_others():
    def chains(*allowed):
        (listener,) = envoy_config.listeners(plan_of(http=80), {"http": 1}, allowed, "::", "")["resources"]
        return listener["filter_chains"]

    wildcard, own = chains("ops/web", "default/*")
    assert [own] == chains("ops/web")
    assert peers(wildcard) == [{"prefix": "spiffe://discovery/ns/default/sa/"}]


def test_mesh_port_is_stable_and_never_shared():
    parsed = plan_of(http=8080)
    with contextlib.closing(ports.Ports(parsed, {})) as first, contextlib.closing(ports.Ports(parsed, {})) as second:
        assert first.inbound != second.inbound
    with contextlib.closing(ports.Ports(parsed, second.inbound)) as restarted:
        assert restarted.inbound == second.inbound


def test_taken_port_is_an_error():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        number = taken.getsockname()[1]
        for parsed, option in (plan_of(f"api={number}"), "--upstream"), (plan_of(a=1, mesh_a=number), "--port mesh-a"):
            with pytest.raises(SidecarError, match=f"port {number}: address already in use; .* {option}"):
                ports.Ports(parsed, {})


@pytest.mark.parametrize(("host", "is_exposed"), [("127.0.0.1", False), ("0.0.0.0", True)])
def test_only_a_listener_beyond_loopback_is_exposed(host, is_exposed):
    with socket.create_server((host, 0)) as listener:
        port = listener.getsockname()[1]
        assert ports.exposed(port) == [f"{host}:{port}"] * is_exposed


def test_folder_belongs_to_one_sidecar_of_one_service(tmp_path):
    with contextlib.closing(folder.Folder(tmp_path, WEB)) as first:
        first.save(allowed=("default/a",))
        with pytest.raises(SidecarError, match="another sidecar uses"):
            folder.Folder(tmp_path, WEB)
    with pytest.raises(SidecarError, match="has the identity of default/web"):
        folder.Folder(tmp_path, Service("default", "api"))
    with contextlib.closing(folder.Folder(tmp_path, WEB)) as again:
        assert again.saved.allowed == ("default/a",)


def test_damaged_state_denies_everyone(tmp_path):
    (tmp_path / "sidecar.json").write_text(json.dumps({"service": "default/web", "allowed": "*"}))
    with contextlib.closing(folder.Folder(tmp_path, WEB)) as damaged:
        assert damaged.saved.allowed is None


def test_folder_that_others_can_change_is_refused(tmp_path):
    tmp_path.chmod(0o777)
    with pytest.raises(SidecarError, match="another user can change"):
        folder.Folder(tmp_path, WEB)


def test_default_folder_is_in_the_state_directory_or_else_temporary(tmp_path, monkeypatch):
    user = os.geteuid() or 1000
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for name in ("XDG_STATE_HOME", "STATE_DIRECTORY"):
        path = folder.default_path(WEB, "a", {"XDG_STATE_HOME": "/dev/null", name: str(tmp_path)})
        assert path == tmp_path / "discovery-mesh/default/web/a"
    path = folder.default_path(WEB, "a", {"XDG_STATE_HOME": "/dev/null"})
    assert path == tmp_path / f"discovery-mesh-{os.geteuid()}/default/web/a"


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (None, "there is no `envoy` on the PATH"),
        ("echo envoy version: 0a/1.28.7/Clean/RELEASE", "is 1.28"),
        ("echo other", "reports no version"),
        ("exit 1", "does not run"),
        ("echo libc is too old >&2; exit 1", "libc is too old"),
    ],
)
def test_unsuitable_envoy_is_an_error(tmp_path, monkeypatch, script, message):
    monkeypatch.setenv("PATH", str(tmp_path))
    if script:
        (tmp_path / "envoy").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "envoy").chmod(0o700)
    with pytest.raises(SidecarError, match=f"needs Envoy 1.32 or newer, but .*{message}.*install it"):
        proxy.find()
