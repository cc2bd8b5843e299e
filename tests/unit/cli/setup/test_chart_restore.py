"""The upload of a backup and its CA to a new release of the Helm chart."""

import bz2
import gzip
import io
import time
from pathlib import Path

import pytest

from discovery.base.access import trust
from discovery.base.command import Meta, Register, encode
from discovery.base.config.schema import Backup, Config
from discovery.base.model import Instance
from discovery.cli.setup import saved_ca
from discovery.cli.setup.chart import restore
from discovery.cli.setup.configuration import Cluster
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from discovery.daemon.node import bootstrap
from discovery.daemon.node.backup_files import File
from discovery.security import ca
from harness.api import cluster_views

ZONE = "discovery.internal"
OLD, NEW = (ca.new_authority(name, ca.CA_DAYS, time.time()) for name in ("old", "new"))


def ca_file(authority: ca.Pair, former: bytes = b"") -> bytes:
    cluster = Cluster(authority.cert.decode(), ZONE, "dc1", ca_key=authority.key.decode(), former=former.decode())
    return saved_ca.encode(cluster).encode()


def snapshot(trusted: bytes, zone: str = ZONE) -> bytes:
    meta = (("ca", trust.digest(trusted.decode())),)
    setup = Instance(namespace="system", service="chart-setup", id="setup", addresses=("127.0.0.1",), meta=meta)
    store = Store()
    store.apply(
        encode(Register(setup, status_given=True, ttl_ms=None, ttl_given=True, join=0, holder=0, new_lease=1)),
        Meta(1, 1, 1),
    )
    state = store.snapshot()
    return b"".join(backup.write(state, backup.header(state, version="0", node="n1", zone=zone, time_ms=0)))


@pytest.fixture
def layout(tmp_path: Path) -> Layout:
    return Layout(Path(), tmp_path)


def upload(layout: Layout, data: bytes, force: bool = False) -> bytes:
    """Return the CA certificate that the release then gets."""
    restore.stage(layout, io.BytesIO(data), ZONE, force)
    return saved_ca.decode(restore.first_ca(layout, "n1", is_restore=True)).ca.encode()


def test_release_creates_a_ca_unless_it_waits_for_a_backup(layout):
    assert saved_ca.decode(restore.first_ca(layout, "n1", is_restore=False)).ca_key
    with pytest.raises(SetupError, match="waiting for a backup"):
        restore.first_ca(layout, "n1", is_restore=True)


@pytest.mark.parametrize("trusted", [OLD.cert, OLD.cert + NEW.cert, NEW.cert], ids=["before", "during", "after"])
def test_latest_ca_restores_a_backup_from_any_phase_of_a_rotation(layout, trusted):
    assert upload(layout, ca_file(NEW, former=OLD.cert) + snapshot(trusted)) == NEW.cert
    pending = Path((layout.data_dir / bootstrap.PENDING_FILE).read_text())
    assert pending.read_bytes() == snapshot(trusted)


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress])
def test_compressed_backup_can_follow_the_ca(layout, compress):
    assert upload(layout, ca_file(NEW) + compress(snapshot(NEW.cert))) == NEW.cert
    assert bootstrap.verify(layout.backup).zone == ZONE


BAD_INPUTS = {
    "wrapped in zip": ca_file(NEW) + b"PK\x03\x04",
    "holds no backup": ca_file(NEW),
    "no CA certificate": snapshot(NEW.cert) + ca_file(NEW),
    "no private key": ca_file(NEW)[:-60] + snapshot(NEW.cert),
    "key does not match": NEW.cert + OLD.key + snapshot(NEW.cert),
    "cannot use the backup": ca_file(NEW) + snapshot(NEW.cert)[:-1],
    "another cluster, or from before a rotation": ca_file(OLD) + snapshot(NEW.cert),
    "is of the zone": ca_file(NEW) + snapshot(NEW.cert, "corp.test"),
    "expired": ca_file(ca.new_authority("past", 1, time.time() - 2 * ca.DAY_S)) + snapshot(b""),
}


@pytest.mark.parametrize("message", BAD_INPUTS)
def test_bad_input_is_refused_and_leaves_the_volume_empty(layout, message):
    with pytest.raises(SetupError, match=message):
        upload(layout, BAD_INPUTS[message])
    assert not list(layout.data_dir.iterdir())


def test_force_accepts_another_ca_and_zone(layout):
    assert upload(layout, ca_file(OLD) + snapshot(NEW.cert, "corp.test"), force=True) == OLD.cert


@pytest.mark.parametrize("given", [b"", ca_file(NEW), ca_file(OLD)], ids=["none", "same", "earlier"])
def test_release_that_has_kept_its_ca_needs_only_the_backup(layout, given):
    kept = ca_file(NEW, former=OLD.cert).decode()
    restore.stage(layout, io.BytesIO(given + snapshot(NEW.cert)), ZONE, False, kept)
    assert layout.backup.read_bytes() == snapshot(NEW.cert)
    assert not (layout.data_dir / restore.CA_FILE).exists()


@pytest.mark.parametrize(("given", "message"), [(b"", "does not match"), (ca_file(OLD), "already has another CA")])
def test_release_that_has_kept_its_ca_refuses_the_files_of_another_cluster(layout, given, message):
    with pytest.raises(SetupError, match=message):
        restore.stage(layout, io.BytesIO(given + snapshot(OLD.cert)), ZONE, False, ca_file(NEW).decode())
    assert not list(layout.data_dir.iterdir())


@pytest.mark.parametrize("has_kept_ca", [False, True])
def test_backup_in_the_pod_needs_only_a_lost_ca_on_stdin(layout, tmp_path_factory, has_kept_ca):
    file = tmp_path_factory.mktemp("backups") / "scheduled.snapshot"
    file.write_bytes(snapshot(NEW.cert))
    stdin = io.BytesIO(ca_file(NEW))
    restore.stage(layout, stdin, ZONE, False, ca_file(NEW).decode() if has_kept_ca else "", file)
    assert layout.backup.read_bytes() == file.read_bytes()
    assert (stdin.tell() == 0) == has_kept_ca, "a terminal would block"


def test_empty_start_is_refused_beside_a_backup_of_any_member_and_names_the_newest(tmp_path):
    config = Config(id="blue-0", peers={"blue-1": "127.0.0.1:1"}, backup=Backup(dir=str(tmp_path / "backups")))
    restore.refuse_empty_start(config)
    (tmp_path / "backups").mkdir()
    (tmp_path / "backups" / File(4, "h").name("green-0")).touch()
    restore.refuse_empty_start(config)

    newest = File(2, "h").name("blue-1")
    for name in (File(1, "h").name("blue-0"), newest, File(3, "g", is_replaced=True).name("blue-0")):
        (tmp_path / "backups" / name).touch()
    with pytest.raises(SetupError, match="has 3 scheduled backups") as refusal:
        restore.refuse_empty_start(config)
    assert newest in refusal.value.hint


def test_order_to_start_empty_ends_the_wait_for_a_ca(layout):
    (layout.data_dir / bootstrap.START_EMPTY_FILE).touch()
    assert saved_ca.decode(restore.first_ca(layout, "n1", is_restore=True)).ca_key


@pytest.mark.parametrize(
    ("cluster", "message"),
    [({"history": "h1"}, "its cluster has data"), ({"history": "", "conditions": []}, "still has its data")],
)
def test_pod_refuses_a_backup_unless_all_members_wait(cluster, message):
    with pytest.raises(SetupError, match=message):
        restore.confirm_wait(lambda: cluster_views.cluster(**cluster), timeout_s=0)
