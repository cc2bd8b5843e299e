"""``discovery xds bootstrap``: the documents that it prints, and the options that it rejects."""

import contextlib
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from envoy.config.bootstrap.v3.bootstrap_pb2 import Bootstrap
from envoy.extensions.filters.http.router.v3 import router_pb2
from envoy.extensions.filters.network.http_connection_manager.v3 import http_connection_manager_pb2
from envoy.extensions.http.header_formatters.preserve_case.v3 import preserve_case_pb2
from envoy.extensions.transport_sockets.tls.v3.tls_pb2 import UpstreamTlsContext
from envoy.extensions.upstreams.http.v3 import http_protocol_options_pb2
from google.protobuf import json_format

from discovery.cli.root import group
from discovery.integrations.envoy.xds import messages

# The parser needs their types.
EXTENSIONS = router_pb2, http_connection_manager_pb2, http_protocol_options_pb2, preserve_case_pb2
TOKEN = "proxy.secret"


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, text in {"ca.pem": "", "client.pem": "", "token": f"{TOKEN}\n", "empty": ""}.items():
        (tmp_path / name).write_text(text)


def run(arguments: str, **environment: str) -> Result:
    return CliRunner().invoke(group, ["xds", "bootstrap", *arguments.split()], env=environment)


def envoy(arguments: str, **environment: str) -> Any:
    return json_format.Parse(run(arguments, **environment).stdout, Bootstrap())


def host_port(address: Any) -> tuple[str, int]:
    return address.socket_address.address, address.socket_address.port_value


def test_envoy_defaults_to_loopback_without_an_admin_interface() -> None:
    bootstrap = envoy("")
    [listener], [cluster] = bootstrap.static_resources.listeners, bootstrap.static_resources.clusters
    [server] = cluster.load_assignment.endpoints[0].lb_endpoints
    assert host_port(listener.address) == ("127.0.0.1", 10000)
    assert host_port(server.endpoint.address) == ("127.0.0.1", 8502)
    assert not bootstrap.HasField("admin")
    assert bootstrap.node.metadata[messages.ROUTES_KEY] is True
    assert run("").stderr == ""


@pytest.mark.parametrize(("version", "has_field"), [("", False), ("1.33", False), ("1.34", True)])
def test_output_suits_the_envoy_on_the_path(tmp_path: Path, version: str, has_field: bool) -> None:
    if version:
        (tmp_path / "envoy").write_text(f"#!/bin/sh\necho envoy version: 0a/{version}.0/Clean/RELEASE\n")
        (tmp_path / "envoy").chmod(0o700)
    assert ("ignore_http_11_upgrade" in run("", PATH=str(tmp_path)).stdout) == has_field


@pytest.mark.parametrize("arguments", ["", "--grpc"])
def test_token_of_the_environment_is_not_printed(arguments: str) -> None:
    assert run(arguments, DISCOVERY_TOKEN=TOKEN, DISCOVERY_TOKEN_FILE="token").stdout == run(arguments).stdout


def test_envoy_sends_the_token_as_a_header() -> None:
    [header] = envoy("--token-file token").dynamic_resources.ads_config.grpc_services[0].initial_metadata
    assert (header.key, header.value) == ("authorization", f"Bearer {TOKEN}")


def test_envoy_verifies_the_name_of_each_server(tmp_path: Path) -> None:
    bootstrap = envoy("--xds N1.example --xds [fd00:0::1]:9 --tls", DISCOVERY_CA_FILE="ca.pem")
    [cluster] = bootstrap.static_resources.clusters
    context = UpstreamTlsContext.FromString(cluster.transport_socket.typed_config.value)
    validation = context.common_tls_context.validation_context
    assert [name.matcher.exact for name in validation.match_typed_subject_alt_names] == ["n1.example", "fd00::1"]
    assert validation.trusted_ca.filename == str(tmp_path / "ca.pem")
    assert cluster.type == cluster.STRICT_DNS


def test_grpc_gets_servers_certificates_and_token(tmp_path: Path) -> None:
    result = run("--grpc --id app --xds n1 --xds [::1]:9 --ca-file ca.pem --cert-file client.pem --token-file token")
    document, client = json.loads(result.stdout), str(tmp_path / "client.pem")
    files = {"ca_certificate_file": str(tmp_path / "ca.pem"), "certificate_file": client, "private_key_file": client}
    assert [server["server_uri"] for server in document["xds_servers"]] == ["n1:8502", "[::1]:9"]
    assert document["xds_servers"][1]["channel_creds"] == [{"type": "tls", "config": files}]
    assert document["node"] == {"id": "app", "locality": {}, "metadata": {messages.TOKEN_KEY: TOKEN}}
    assert "JVM's trust store" in result.stderr


@pytest.mark.parametrize(("arguments", "environment"), [("--mesh-dir web", {}), ("", {"DISCOVERY_MESH_DIR": "web"})])
def test_grpc_gets_the_identity_files(tmp_path: Path, arguments: str, environment: dict[str, str]) -> None:
    document = json.loads(run(f"--grpc {arguments}", **environment).stdout)
    [provider] = document["certificate_providers"].values()
    files = [provider["config"][f"{name}_file"] for name in ("certificate", "private_key", "ca_certificate")]
    assert files == [str(tmp_path / "web/tls" / name) for name in ("cert.pem", "identity.pem", "ca.pem")]
    assert document["node"]["metadata"] == {messages.IDENTITY_KEY: True}


@pytest.mark.parametrize(
    ("servers", "arguments", "credentials"),
    [
        ("https://127.0.0.1:8500", "", "tls"),
        ("https://127.0.0.1:8500", "--xds localhost", "tls"),
        ("https://127.0.0.1:8500", "--no-tls", "insecure"),
        ("http://127.0.0.1:8500,https://n1:8500", "", "insecure"),
        ("http://127.0.0.1:8500,https://n1:8500", "--xds n1", "tls"),
        ("https://n1:8500", "", "insecure"),
    ],
)
def test_tls_follows_the_agents_api(servers: str, arguments: str, credentials: str) -> None:
    document = json.loads(run(f"--grpc {arguments}", DISCOVERY_SERVER=servers).stdout)
    assert document["xds_servers"][0]["channel_creds"][0]["type"] == credentials


def test_no_tls_excludes_a_ca_file() -> None:
    assert "--no-tls excludes" in run("--no-tls --ca-file ca.pem").stderr


@pytest.mark.parametrize(("arguments", "warns"), [("", True), ("--token-file token", False), ("--xds far", False)])
def test_missing_token_gets_a_warning_on_a_host_with_tokens(tmp_path: Path, arguments: str, warns: bool) -> None:
    (tmp_path / "operator.token").write_text("operator.secret")
    (tmp_path / "client.toml").write_text('servers = ["http://127.0.0.1:8500"]\ntoken_file = "operator.token"')
    result = run(arguments, DISCOVERY_PROFILE="client.toml")
    assert ("the output has no token" in result.stderr) == warns
    assert "operator.secret" not in result.stdout


@pytest.mark.parametrize(("mode", "after"), [(0o644, 0o640), (0o600, 0o600)])
def test_file_with_a_token_is_hidden_from_other_users(tmp_path: Path, mode: int, after: int) -> None:
    with (tmp_path / "xds.json").open("w") as file, contextlib.redirect_stdout(file):
        (tmp_path / "xds.json").chmod(mode)
        group.main(["xds", "bootstrap", "--grpc", "--token-file", "token"], standalone_mode=False)
    assert (tmp_path / "xds.json").stat().st_mode & 0o777 == after


@pytest.mark.parametrize(("server", "has_tls"), [("n1.example", True), ("localhost", False)])
def test_token_leaves_the_host_with_tls(server: str, has_tls: bool) -> None:
    assert ('"tls"' in run(f"--grpc --xds {server} --token-file token").stdout) == has_tls


def test_envoy_ignores_the_identity_of_the_environment() -> None:
    assert envoy("", DISCOVERY_MESH_DIR="web") == envoy("")


@pytest.mark.parametrize(
    ("arguments", "warning"),
    [
        ("--listen :80", "can call every service"),
        ("--admin 0.0.0.0:9901", "can stop Envoy"),
        ("--xds n1.example --token-file token --no-tls", "unencrypted"),
    ],
)
def test_exposure_is_printed_with_a_warning(arguments: str, warning: str) -> None:
    result = run(arguments)
    assert (result.exit_code, warning in result.stderr, "node" in json.loads(result.stdout)) == (0, True, True)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--xds http://n1:8500", "not a URL"),
        ("--xds 0.0.0.0:8502", "clients can connect to"),
        ("--xds n1:0", "clients can connect to"),
        ("--xds 300.0.0.1", "300.0.0.1"),
        ("--listen proxy.example:80", "--listen"),
        ("--admin 127.0.0.1:10000", "must be different"),
        ("--grpc --listen 127.0.0.1:80", "--listen applies only to Envoy"),
        ("--grpc --server-name n1", "--server-name applies only to Envoy"),
        ("--mesh-dir web", "--mesh-dir applies only to gRPC"),
        ("--token-file empty", "is empty"),
        ("--token-file missing", "missing"),
        ("--key-file client.pem", "needs --cert-file"),
    ],
)
def test_invalid_option_prints_no_document(arguments: str, error: str) -> None:
    result = run(arguments)
    assert (result.exit_code, result.stdout) == (2, "")
    assert error in result.stderr


@pytest.mark.parametrize("option", ["--ca-file", "--cert-file"])
@pytest.mark.parametrize(
    ("encoding", "newline", "warns"),
    [("utf-8", "\r\n", False), ("utf-8", "\r", True), ("utf-8-sig", "\n", True), ("utf-16", "\n", True)],
)
def test_unusual_pem_file_gets_a_warning(tmp_path, option, encoding, newline, warns):
    pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    (tmp_path / "saved.pem").write_text(pem, encoding, newline=newline)
    result = run(f"--grpc {option} saved.pem")
    assert ("saved.pem is not plain PEM" in result.stderr) == warns
