"""The CA and the settings with which ``discovery init`` starts."""

import ssl
import stat
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from discovery.base.conditions import Condition
from discovery.cli.setup import saved_ca, steps
from discovery.cli.setup.configuration import Cluster
from discovery.cli.setup.errors import SetupError
from discovery.cli.setup.layout import Layout
from discovery.cluster.store import Store
from discovery.cluster.store.snapshot import backup
from discovery.security import ca

AUTHORITY, OTHER = (ca.new_authority(name, 1, time.time()) for name in ("ours", "other"))
BARE = Cluster(AUTHORITY.cert.decode(), "", "", ca_key=AUTHORITY.key.decode())
SAVED = replace(
    BARE, zone="corp.test", datacenter="eu", cert_lifetime=600, secret="random\udcff\nbytes", links=OTHER.cert.decode(),
    former=OTHER.cert.decode() * 2, dns_ttl=30, dns_service_ttl=0,
)  # fmt: skip
NO_FLAGS = Cluster("", "", "")


def header(zone="corp.test", datacenter=""):
    return backup.header(Store().snapshot(), version="1", node="n1", zone=zone, time_ms=1, datacenter=datacenter)


@pytest.fixture
def layout(tmp_path):
    layout = Layout(tmp_path / "config", tmp_path / "data")
    layout.tls_dir.mkdir(parents=True)
    return layout


def test_saved_file_is_private_valid_pem_and_holds_everything(tmp_path):
    for _ in range(2):
        saved_ca.save(SAVED, file := tmp_path / "saved")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert ssl.create_default_context(cafile=file).get_ca_certs()
    file.write_bytes(file.read_bytes().replace(b"\n", b"\r\n"))
    assert saved_ca.read([file]) == SAVED


def test_save_does_not_replace_another_file(tmp_path):
    (file := tmp_path / "ca-key.pem").write_bytes(OTHER.key)
    with pytest.raises(SetupError, match="was not written by discovery certs save"):
        saved_ca.save(SAVED, file)
    assert file.read_bytes() == OTHER.key


@pytest.mark.parametrize("names", [["ca.pem"], ["ca-key.pem"], ["."], ["ca-key.pem", "ca.pem"], ["both"]])
def test_files_that_were_copied_from_a_node_are_accepted(tmp_path, names):
    (tmp_path / "ca.pem").write_bytes(OTHER.cert + AUTHORITY.cert)
    (tmp_path / "ca-key.pem").write_bytes(AUTHORITY.key)
    (tmp_path / "both").write_bytes(AUTHORITY.key + AUTHORITY.cert)
    assert saved_ca.read([tmp_path / name for name in names]) == BARE


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"text", "no CA certificate"),
        (AUTHORITY.cert, "no private key"),
        (AUTHORITY.cert + OTHER.key, "does not match"),
        (AUTHORITY.cert + AUTHORITY.key + OTHER.key, "more than one"),
    ],
    ids=["text", "certificate", "mismatch", "keys"],
)
def test_unusable_ca_is_refused(tmp_path, content, message):
    (file := tmp_path / "file").write_bytes(content)
    with pytest.raises(SetupError, match=message):
        saved_ca.read([file])


def test_ca_in_the_data_directory_is_used_and_named(layout, capsys):
    layout.ca.write_bytes(AUTHORITY.cert)
    layout.ca_key.write_bytes(AUTHORITY.key)
    cluster = steps.choose_cluster(layout, "n1", NO_FLAGS, (), header())
    assert (cluster.ca, cluster.zone, cluster.datacenter) == (BARE.ca, "corp.test", "dc1")
    notes = capsys.readouterr().err
    assert f"using the CA in {layout.tls_dir}" in notes
    assert "neither file names the datacenter" in notes


def test_flags_precede_the_backup_which_precedes_the_saved_ca(layout, tmp_path):
    saved_ca.save(SAVED, file := tmp_path / "saved")

    def choose(given, head):
        cluster = steps.choose_cluster(layout, "n1", given, [file], head)
        return cluster.zone, cluster.datacenter, cluster.cert_lifetime

    assert choose(NO_FLAGS, header()) == ("corp.test", "eu", 600)
    assert choose(NO_FLAGS, header(datacenter="us")) == ("corp.test", "us", 600)
    assert choose(Cluster("", "a.test", "b", cert_lifetime=60), header("c.test", "us")) == ("a.test", "b", 60)
    with pytest.raises(SetupError, match="the backup is of the zone"):
        choose(NO_FLAGS, header("c.test"))


def test_restored_cluster_keeps_the_ttl_that_it_had_set(layout, tmp_path):
    saved_ca.save(SAVED, saved := tmp_path / "saved")
    saved_ca.save(BARE, older := tmp_path / "older")
    assert steps.choose_cluster(layout, "n1", NO_FLAGS, [saved], header()).dns_service_ttl == 0
    assert steps.choose_cluster(layout, "n1", NO_FLAGS, [older], header()).dns_service_ttl is None


def test_restore_needs_a_ca(layout):
    with pytest.raises(SetupError, match="--restore needs --ca"):
        steps.choose_cluster(layout, "n1", NO_FLAGS, (), header())


def test_setup_warns_only_of_conditions_that_outlast_it(layout, monkeypatch, capsys):
    no_block = Condition("overlay", "has no block of the overlay yet", "upgrade all nodes")
    raised = [no_block, Condition("container_labels", "has not registered a container", "correct it", "advice")]
    daemon = Mock(conditions=lambda: list(raised), wait=lambda condition, timeout_s=None: condition())

    def add_overlay(*_):
        raised.remove(no_block)
        return daemon

    monkeypatch.setattr(steps.overlay, "add", add_overlay)

    steps._finish(daemon, steps.Options(layout, systemd=False, timeout_s=1, engines=[Mock()]), Mock())

    warnings = capsys.readouterr().err
    assert "has no block" not in warnings
    assert "has not registered a container" in warnings
