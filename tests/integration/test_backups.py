"""Every cluster from ``init`` has backups, and the restore of a wrong file can be undone."""

import gzip
import json
import shlex
import shutil
from compression import zstd
from pathlib import Path

import pytest

from harness.cluster.cli import run_cli
from harness.cluster.secured import SecuredCluster, secured_cluster
from harness.waiting import eventually

pytestmark = pytest.mark.serve(size=3)


def fill(cluster: SecuredCluster, address: str, value: str) -> str:
    """Store a service, a native and a Consul key, and return the secret of a new token."""
    run_cli("register", "db", "--id", "0", "--address", address, "--ttl", "none")
    run_cli("kv", "put", "setting", value)
    assert cluster.node.request("PUT", "/v1/kv/terraform/state", value.encode()).status == 200
    return create_token("app", "read:key:setting")


def create_token(name: str, rule: str) -> str:
    return run_cli("tokens", "create", name, "--allow", rule).stdout.strip()


def history_of(file: Path) -> str:
    return json.loads(run_cli("snapshot", "inspect", str(file), "--json").stdout)["history"]


def token_names() -> set[str]:
    return {token["name"] for token in json.loads(run_cli("tokens", "list", "--json").stdout)["tokens"]}


@pytest.fixture(scope="module")
def staging(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[str]]:
    """The backup of another cluster, and the secrets of its tokens. It has an edge, and has removed one called e1."""
    folder = tmp_path_factory.mktemp("staging")
    with secured_cluster(folder) as cluster:
        secrets = [fill(cluster, "10.9.9.9", "staging"), create_token("staging-admin", "operate")]
        cluster.join()
        run_cli("members", "remove", "e1", "--yes")
        cluster.join(id="staging-edge")
        assert cluster.node.request("PUT", "/v1/agent/service/register", {"Name": "mock"}).status == 200
        run_cli("maintenance", "on", "db", "0")
        run_cli("snapshot", "save", str(folder / "staging.snapshot"))
        run_cli("certs", "save", str(folder / "ca.pem"), "--config-dir", str(cluster.node.home))
    return folder / "staging.snapshot", secrets


def test_every_node_has_a_private_backup_without_the_ca_key(secured: SecuredCluster) -> None:
    for node in secured.nodes:
        file = eventually(lambda node=node: max(node.data.glob("backups/*.snapshot"), default=None), what="a backup")
        assert file.stat().st_mode & 0o777 == 0o600
        assert file.parent.stat().st_mode & 0o777 == 0o700
        assert b"PRIVATE KEY" not in file.read_bytes()
        assert history_of(file)
    assert set(json.loads(run_cli("status", "--json").stdout)["backup_age_seconds"]) == {"n1", "n2", "n3"}


def test_force_alone_does_not_restore_another_clusters_backup(staging, secured: SecuredCluster) -> None:
    file, _ = staging
    run_cli("kv", "put", "precious", "1")
    for flags in ([], ["--force"], ["--force", "--from-cluster", "0123456789abcdef"]):
        refusal = run_cli("snapshot", "restore", str(file), *flags, code=1).stderr
        assert history_of(file) in refusal
    assert secured.edge.request("PUT", "snapshot?force=true", file.read_bytes()).status == 409
    assert run_cli("kv", "get", "precious").stdout.strip() == "1"


def test_printed_command_undoes_the_restore_of_a_wrong_file(staging, secured: SecuredCluster) -> None:
    file, staging_secrets = staging
    node, edge = secured.node, secured.edge
    secret = fill(secured, "10.0.0.5", "production")
    create_token("leaked", "read")
    names = token_names()

    # The operator is on another host, which has no profile and reaches only the edge.
    remote = dict.fromkeys(["DISCOVERY_SERVER", "DISCOVERY_TOKEN_FILE"]) | {"DISCOVERY_PROFILE": ""}
    flags = ["--server", edge.url, "--token-file", str(secured.token_file)]
    restore = ["snapshot", "restore", str(file), "--force", "--from-cluster", history_of(file), *flags]
    undo = shlex.split(run_cli(*restore, env=remote).stdout.splitlines()[-1])
    assert undo[:3] == ["discovery", "snapshot", "undo"]
    assert run_cli("kv", "get", "setting").stdout.strip() == "staging"
    assert node.request("GET", "kv/setting", token=secret).status == 401
    run_cli("tokens", "revoke", "leaked")
    create_token("later", "read")

    assert "revoked after the backup" not in run_cli(*undo[1:], env=remote).stderr
    assert "already returned" in run_cli(*undo[1:], env=remote, code=1).stderr
    for host in (*secured.nodes, edge):
        eventually(lambda host=host: host.query("db.default").addresses == ["10.0.0.5"], what="production's address")
    assert run_cli("kv", "get", "setting").stdout.strip() == "production"
    assert node.request("GET", "/v1/kv/terraform/state?raw").body == b"production"
    assert node.request("GET", "kv/setting", token=secret).status == 200
    assert [node.request("GET", "kv/setting", token=each).status for each in staging_secrets] == [401, 401]
    assert token_names() == names - {"leaked"} | {"later"}
    assert b"staging-edge" not in node.request("GET", "/v1/catalog/nodes").body
    eventually(lambda: not node.query("mock.default").addresses, what="n1 to drop the service of its namesake")
    eventually(lambda: run_cli("status", code=None).exit_code == 0, what="a healthy cluster")
    run_cli("snapshot", "restore", str(file), "--force", code=1)


def test_any_node_undoes_a_restore_through_the_consul_api(secured: SecuredCluster) -> None:
    archive = secured.node.request("GET", "/v1/snapshot").body
    run_cli("kv", "put", "recent", "1")
    history = secured.node.request("GET", "kv/recent").headers["x-registry-history"]
    assert secured.node.request("PUT", "/v1/snapshot", archive).status == 200
    assert f"discovery snapshot undo {history}" in secured.node.log()
    run_cli("kv", "get", "recent", code=1)
    run_cli("snapshot", "undo", history, "--server", secured.nodes[2].url)
    assert secured.nodes[2].request("GET", "kv/recent").body == b"1"


def test_restore_does_not_proceed_without_its_copy(secured: SecuredCluster, tmp_path: Path) -> None:
    node, file = secured.node, tmp_path / "own.snapshot"
    run_cli("snapshot", "save", str(file))
    run_cli("kv", "put", "unsaved", "1")
    directory = node.data / "backups"
    directory.mkdir(exist_ok=True)
    directory.rename(tmp_path / "backups")
    directory.touch()
    try:
        refusal = run_cli("snapshot", "restore", str(file), "--force", "--server", node.url, code=1).stderr
    finally:
        directory.unlink()
        (tmp_path / "backups").rename(directory)
    assert "nothing was restored" in refusal
    assert run_cli("kv", "get", "unsaved").stdout.strip() == "1"


def test_saving_keeps_the_files_of_another_cluster(staging, secured: SecuredCluster, tmp_path: Path) -> None:
    """A cron job goes on after a total loss, when these files are all that is left."""
    backup, ca = (Path(shutil.copy(staging[0].with_name(name), tmp_path)) for name in ("staging.snapshot", "ca.pem"))
    lost = [backup.read_bytes(), ca.read_bytes()]
    assert "is not a backup" in run_cli("snapshot", "save", str(ca), code=1).stderr
    for _ in range(2):
        run_cli("snapshot", "save", str(backup))
        run_cli("certs", "save", str(ca), "--config-dir", str(secured.node.home))
    assert [file.read_bytes() for file in sorted(tmp_path.glob("*.old.*"), reverse=True)] == lost


def test_archive_of_the_consul_api_and_compressed_files_are_backups(secured: SecuredCluster, tmp_path: Path) -> None:
    run_cli("kv", "put", "wrapped", "saved")
    plain = secured.node.request("GET", "snapshot").body
    files = {"archive": secured.edge.request("GET", "/v1/snapshot").body, "zstd": zstd.compress(plain)}
    for name, content in files.items():
        file = tmp_path / name
        file.write_bytes(content)
        assert history_of(file)
        run_cli("kv", "put", "wrapped", "later")
        run_cli("snapshot", "restore", str(file), "--force")
        assert run_cli("kv", "get", "wrapped").stdout.strip() == "saved"

    run_cli("kv", "put", "wrapped", "later")
    assert secured.node.request("PUT", "snapshot?force=true", gzip.compress(plain)).status == 200
    assert run_cli("kv", "get", "wrapped").stdout.strip() == "saved"


def test_cluster_is_rebuilt_from_the_archive_of_the_consul_api(secured: SecuredCluster, tmp_path: Path) -> None:
    archive, ca = tmp_path / "consul.snap", tmp_path / "ca.pem"
    run_cli("kv", "put", "archived", "1")
    archive.write_bytes(secured.node.request("GET", "/v1/snapshot").body)
    run_cli("certs", "save", str(ca), "--config-dir", str(secured.node.home))

    folder = tmp_path / "rebuilt"
    folder.mkdir()
    with secured_cluster(folder, init=["--restore", str(archive), "--ca", str(ca)]):
        assert run_cli("kv", "get", "archived").stdout.strip() == "1"


def test_save_at_a_node_that_is_behind_keeps_the_newer_file(secured: SecuredCluster, tmp_path: Path) -> None:
    file, behind, others = tmp_path / "last.snapshot", secured.nodes[2], secured.nodes[:2]
    behind.kill()
    eventually(lambda: secured.node.request("PUT", "kv/newest", b"1").status in (200, 201), what="a leader")
    run_cli("snapshot", "save", str(file))
    newer = file.read_bytes()

    for node in others:
        node.kill()
    behind.start()
    try:
        save = ["snapshot", "save", str(file), "--stale", "--server", behind.url]
        eventually(lambda: run_cli(*save, code=None).exit_code == 0, what="the copy of the node without a quorum")
    finally:
        for node in others:
            node.start()
        for node in secured.nodes:
            node.wait_ready()
    assert [kept.read_bytes() for kept in tmp_path.glob("*.old.*")] == [newer]
