"""Kubeconfig forms and the Kubernetes client against a real API server. kubectl is the reference."""

import contextlib
import json
import os
import select
import shutil
import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from discovery.base.kubernetes import credentials, kubeconfig
from discovery.base.kubernetes.transport import ApiConfig, ApiServerError
from discovery.integrations.syncs.kubernetes import reflector
from discovery.integrations.syncs.kubernetes.client import ResourceClient
from harness.cluster.nodes import HOST, free_port
from harness.cluster.requirements import PROGRAM, require_client
from harness.fakes.kubernetes_mirror import WAIT_S, running_mirror
from harness.kubernetes.apiserver import (
    LEGACY_SERVER_NAME,
    SERVER_NAME,
    ApiServer,
    account_user,
    file_data,
    pod,
    running_api_server,
)
from harness.kubernetes.sync import isolated_environment
from harness.waiting import eventually

pytestmark = pytest.mark.system

NAMESPACE = "shop"
V1, V1BETA1 = credentials.PLUGIN_VERSIONS


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with running_api_server(tmp_path_factory.mktemp("kubeconfig")) as server:
        server.service("web", server.namespace(NAMESPACE), clusterIP="None")
        server.grant("bob")
        yield server


def write(path: Path, document: dict[str, Any]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(yaml.safe_dump(document))
    return path


def load(path: Path) -> ApiConfig:
    return kubeconfig.find(None, path, None, None, {})


def kubectl(env: dict[str, str], *options: str) -> subprocess.CompletedProcess[str]:
    command = [require_client("kubectl"), *options, "get", "--raw", f"/api/v1/namespaces/{NAMESPACE}/services"]
    return subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)


def check(home: Path, *files: Path, context: str | None = None, error: str = "") -> None:
    """Check that both kubectl and our client can list the Services, or that both fail."""
    env = {"HOME": str(home), "PATH": os.defpath, "KUBECONFIG": os.pathsep.join(map(str, files))}
    reference = kubectl(env, *([f"--context={context}"] if context else []))
    assert bool(reference.returncode) == bool(error), reference.stderr
    config = kubeconfig.find(None, None, None, None, env, context=context)
    with pytest.raises(ApiServerError, match=error) if error else contextlib.nullcontext():
        assert reflector.read_service(config, NAMESPACE, "web")[0] is not None


@pytest.fixture(autouse=True)
def patient_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reflector, "READ_S_MAX", WAIT_S)


@pytest.mark.parametrize("form", ["yaml", "json"])
def test_default_file_as_written_by_kubectl_and_saved_on_windows(api: ApiServer, tmp_path: Path, form: str) -> None:
    (tmp_path / ".kube").mkdir()
    text = api.kubectl("config", "view", "--raw", "-o", form).stdout
    (tmp_path / ".kube/config").write_text(text, "utf-8-sig", newline="\r\n")
    check(tmp_path)


def test_inline_client_certificate(api: ApiServer, tmp_path: Path) -> None:
    cert, key = api.ca.client("bob")
    check(tmp_path, api.kubeconfig({"client-certificate-data": file_data(cert), "client-key-data": file_data(key)}))


def test_merged_files_with_contexts_and_relative_paths(api: ApiServer, tmp_path: Path) -> None:
    cluster = {"server": api.url, "certificate-authority": "ca.crt"}
    users = {"cert": {"client-certificate": "bob.crt", "client-key": "bob.key"}, "file": {"tokenFile": "token"}}
    users["wrong"] = {"token": "wrong"}
    contexts = [{"name": name, "context": {"cluster": "test", "user": name}} for name in users]
    first = write(tmp_path / "a/config", {"clusters": [{"name": "test", "cluster": cluster}], "contexts": contexts})
    second = write(
        tmp_path / "b/config",
        {"current-context": "cert", "users": [{"name": name, "user": user} for name, user in users.items()]},
    )
    shadowed = {"name": "test", "cluster": {"server": f"https://{HOST}:{free_port()}"}}
    third = write(tmp_path / "c/config", {"current-context": "wrong", "clusters": [shadowed]})
    shutil.copy(api.ca.cert, first.parent)
    for file in api.ca.client("bob"):
        shutil.copy(file, second.parent)
    (second.parent / "token").write_text(api.token + "\n")
    files = (tmp_path / "missing", first, second, third)
    check(tmp_path, *files)
    check(tmp_path, *files, context="file")
    check(tmp_path, *files, context="wrong", error="401: Unauthorized")


def test_certificate_chain_and_name_are_verified(api: ApiServer, tmp_path: Path) -> None:
    by_name = {"server": f"https://{LEGACY_SERVER_NAME}:{api.port}"}
    check(tmp_path, api.kubeconfig(cluster=by_name), error="CERTIFICATE_VERIFY_FAILED")
    check(tmp_path, api.kubeconfig(cluster=by_name | {"tls-server-name": SERVER_NAME}))
    check(tmp_path, api.kubeconfig(cluster={"tls-server-name": "other.invalid"}), error="Hostname mismatch")


def test_ca_without_key_identifiers_works(api: ApiServer, tmp_path: Path) -> None:
    """Python verifies strictly by default. The chain must still be checked."""
    by_name = {"tls-server-name": LEGACY_SERVER_NAME}
    legacy = by_name | {"certificate-authority-data": file_data(api.legacy_ca.cert)}
    check(tmp_path, api.kubeconfig(cluster=legacy))
    check(tmp_path, api.kubeconfig(cluster=by_name), error="CERTIFICATE_VERIFY_FAILED")


def test_impersonation(api: ApiServer, tmp_path: Path) -> None:
    admin = {"token": api.token}
    check(tmp_path, api.kubeconfig(admin | {"as": "bob", "as-uid": "7", "as-user-extra": {"example.com/a b": ["c"]}}))
    check(tmp_path, api.kubeconfig(admin | {"as": "zoë"}), error='403: .*User "zoë" cannot list')
    check(tmp_path, api.kubeconfig(admin | {"as": "zoë", "as-groups": ["a", "system:masters"]}))


@contextlib.contextmanager
def tunnel(port: int) -> Iterator[tuple[int, list[bytes]]]:
    """Run an HTTP proxy that connects every client to one local port. Yield its port and the request heads."""
    heads: list[bytes] = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            heads.append(b"".join(iter(self.rfile.readline, b"\r\n")))
            with socket.create_connection((HOST, port)) as upstream, contextlib.suppress(OSError):
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                peers = {upstream: self.connection, self.connection: upstream}
                while data := (source := select.select(list(peers), [], [])[0][0]).recv(65536):
                    peers[source].sendall(data)

    with socketserver.ThreadingTCPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_address[1], heads
        finally:
            server.shutdown()


def test_proxy_url_with_password_and_server_name(api: ApiServer, tmp_path: Path) -> None:
    with tunnel(api.port) as (port, heads):
        cluster = {"server": f"https://127.0.0.2:{api.port}", "tls-server-name": SERVER_NAME}  # nothing listens there
        check(tmp_path, api.kubeconfig(cluster=cluster | {"proxy-url": f"http://me:pw@{HOST}:{port}"}))
    assert heads
    assert all(b"Basic bWU6cHc=" in head and api.token.encode() not in head for head in heads)


def test_options_work_and_proxy_variables_are_ignored(
    api: ApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", f"http://{HOST}:{free_port()}")
    monkeypatch.setenv("NO_PROXY", "")
    (tmp_path / "token").write_text(api.token)
    config = kubeconfig.find(api.url + "/", None, tmp_path / "token", api.ca.cert, {})
    assert reflector.read_service(config, NAMESPACE, "web")[0] is not None


def write_plugin(api: ApiServer, folder: Path, version: str, **status: str) -> Path:
    """Write a plugin that logs its input to ``calls`` and prints ``output``. Return a kubeconfig that uses it."""
    (folder / "output").write_text(json.dumps({"kind": "ExecCredential", "apiVersion": version, "status": status}))
    (folder / "plugin").write_text('#!/bin/sh\necho $KUBERNETES_EXEC_INFO >>"$CALLS"\ncat "$1"\n')
    (folder / "plugin").chmod(0o755)
    plugin = {
        "apiVersion": version,
        "command": "./plugin",
        "args": [str(folder / "output")],
        "env": [{"name": "CALLS", "value": str(folder / "calls")}],
        "interactiveMode": "IfAvailable",
        "provideClusterInfo": True,
    }
    extensions = [{"name": kubeconfig.EXEC_EXTENSION, "extension": {"audience": "a"}}]
    return write(folder / "config", api.config({"exec": plugin}, {"extensions": extensions}))


@pytest.mark.parametrize("version", [V1, V1BETA1])
def test_plugin_gets_the_same_input_as_from_kubectl(api: ApiServer, tmp_path: Path, version: str) -> None:
    check(tmp_path, write_plugin(api, tmp_path, version, token=api.token))
    reference, ours = map(json.loads, (tmp_path / "calls").read_text().splitlines())
    assert ours == reference


def test_plugin_may_return_a_client_certificate(api: ApiServer, tmp_path: Path) -> None:
    cert, key = (file.read_text() for file in api.ca.client("bob"))
    check(tmp_path, write_plugin(api, tmp_path, V1, clientCertificateData=cert, clientKeyData=key))


def test_rejected_plugin_token_is_renewed_within_the_request(
    api: ApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "PLUGIN_INTERVAL_S_MIN", 0)
    config = load(write_plugin(api, tmp_path, V1, token="revoked"))
    assert config.credentials.get().token == "revoked"
    api.grant(account_user("sync"))
    write_plugin(api, tmp_path, V1, token=api.account_token("sync"))
    assert reflector.read_service(config, NAMESPACE, "web")[0] is not None
    assert len((tmp_path / "calls").read_text().splitlines()) == 2


def test_rotated_client_certificate_is_used(api: ApiServer, tmp_path: Path) -> None:
    cert, key = api.ca.client("nobody")
    config = load(api.kubeconfig({"client-certificate": str(cert), "client-key": str(key)}))
    with running_mirror(config, NAMESPACE) as mirror:
        mirror.wait_for_log("services in namespace shop: the API server returned 403")
        for source, target in zip(api.ca.client("bob"), (cert, key), strict=True):
            shutil.copy(source, target)
        mirror.wait_for("web")


def test_command_rejects_invalid_yaml_without_quoting_it(tmp_path: Path) -> None:
    (tmp_path / "config").write_text("users:\n- token: s3cr3t: x\n")
    command = [str(PROGRAM), "sync", "kubernetes", "--kubeconfig", str(tmp_path / "config")]
    result = subprocess.run(command, env=isolated_environment(tmp_path), capture_output=True, text=True, timeout=120)
    assert result.returncode == 2
    assert "is not valid YAML or JSON (line 2, column 16)" in " ".join(result.stderr.split())
    assert "s3cr3t" not in result.stderr


def test_selector_and_unusual_line_breaks_in_a_watch(api: ApiServer) -> None:
    namespace = api.namespace()
    with running_mirror(load(api.kubeconfig()), namespace, "tier in (a,b),!skip") as mirror:
        mirror.wait_for()
        for name, labels in (("other", {"tier": "c"}), ("skipped", {"tier": "a", "skip": ""}), ("web", {"tier": "a"})):
            metadata = {"name": name, "namespace": namespace, "labels": labels, "annotations": {"a": "1\x852\u20283"}}
            api.put("services", {"metadata": metadata, "spec": {"clusterIP": "None"}})
        mirror.wait_for("web")
        api.delete("services", "web", namespace)
        mirror.wait_for()
        assert mirror.messages == []


def test_read_service_returns_only_that_service_and_its_slices(api: ApiServer) -> None:
    namespace, config = api.namespace(), load(api.kubeconfig())
    for name in ("a", "b"):
        api.service(name, namespace, clusterIP="None")
        api.slice(name, pod(name, "10.1.0.1"), namespace=namespace)
    service, slices = reflector.read_service(config, namespace, "b")
    assert service is not None
    assert [obj.metadata.name for obj in (service, *slices)] == ["b", "b-abc12"]
    assert reflector.read_service(config, namespace, "b", "tier=a") == (None, slices)


def test_watch_resumes_from_bookmark_and_list_is_repeated_periodically(
    api: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server sends a bookmark two seconds before a watch times out, but only if the version has advanced."""
    monkeypatch.setattr(reflector, "WATCH_S", 4)
    versions: list[int] = []
    watch = ResourceClient.watch

    def record(client: ResourceClient, version: str, timeout_s: int) -> Any:
        versions.append(int(version))
        return watch(client, version, timeout_s)

    monkeypatch.setattr(ResourceClient, "watch", record)
    with running_mirror(load(api.kubeconfig()), NAMESPACE) as mirror:
        mirror.wait_for("web")
        elsewhere = api.service("elsewhere", api.namespace(), clusterIP="None")["metadata"]["resourceVersion"]
        eventually(lambda: versions[-1] >= int(elsewhere), WAIT_S, "a watch from the bookmark")
        assert (mirror.status.lists, mirror.messages) == (1, [])
        monkeypatch.setattr(reflector, "RELIST_S", 0)
        eventually(lambda: mirror.status.lists > 1, WAIT_S, "the periodic list")


@pytest.mark.long
def test_reflector_follows_an_etcd_restore(api: ApiServer) -> None:
    namespace = api.namespace()
    api.service("restored", namespace, clusterIP="None")
    snapshot = api.backup()
    with running_mirror(load(api.kubeconfig()), namespace) as mirror:
        api.delete("services", "restored", namespace)
        for number in range(100):
            api.service("lost", namespace, clusterIP="None", ports=[{"port": number + 1}])
        mirror.wait_for("lost")
        api.restore(snapshot)
        api.service("later", namespace, clusterIP="None")
        mirror.wait_for("restored", "later")
