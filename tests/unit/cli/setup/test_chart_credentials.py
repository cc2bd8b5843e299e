"""The chart's container ``setup`` prepares empty volumes, and publishes the credentials."""

from unittest.mock import Mock

import pytest

from discovery.cli.setup.chart import credentials
from discovery.cli.setup.configuration import HostIdentity
from discovery.cli.setup.layout import Layout
from discovery.daemon.node import bootstrap
from harness.api import cluster_views

SETTINGS = {"ca": "ca", "tokens": {"chart-operator": {"secret": "operator"}}}


@pytest.fixture
def secrets(monkeypatch):
    """Replace the API server with a dictionary of texts, by object and field."""
    texts = {}

    class Field:
        def __init__(self, *key):
            self._key = key
            self.text = texts.get(key, "")

        def write(self, text):
            self.text = texts[self._key] = text

    monkeypatch.setattr(credentials, "Field", Field)
    return texts


@pytest.fixture
def new_volume_waits(tmp_path_factory, monkeypatch, secrets):
    """Return a function that prepares a new volume, and returns whether its node may not start an empty cluster."""

    def prepare(**settings):
        volume = tmp_path_factory.mktemp("volume")
        monkeypatch.setattr(credentials, "LAYOUT", Layout(volume, volume))
        credentials.prepare_volume(SETTINGS | settings, HostIdentity("n1", "127.0.0.1", 0, 0, 0))
        return (volume / bootstrap.AWAITED_FILE).exists()

    return prepare


def test_volumes_wait_only_once_the_release_has_had_a_cluster(new_volume_waits):
    assert not new_volume_waits()
    assert not new_volume_waits(), "the CA alone does not show that a cluster has formed"
    credentials.record_bootstrap(SETTINGS)
    assert new_volume_waits()


def test_volume_waits_if_the_cluster_was_of_an_earlier_release(new_volume_waits, secrets):
    secrets["operator", "token"] = "chart-operator.secret"
    assert new_volume_waits()


def test_volume_waits_for_a_restore_although_the_ca_was_kept(new_volume_waits):
    assert not new_volume_waits()
    assert new_volume_waits(restore=True)


def test_rotation_is_no_error_and_leaves_the_saved_ca_alone(tmp_path, monkeypatch):
    layout = Layout(tmp_path, tmp_path)
    layout.tls_dir.mkdir(parents=True)
    (layout.tls_dir / "rotation-ca.json").touch()
    secret = Mock()
    monkeypatch.setattr(credentials, "LAYOUT", layout)
    monkeypatch.setattr(credentials, "load", Mock())
    monkeypatch.setattr(credentials, "Field", lambda *_: secret)
    monkeypatch.setattr(credentials, "registry", lambda *_: Mock(json=lambda: {"issuers": []}))
    monkeypatch.setattr(credentials, "read", lambda *_: cluster_views.tokens())
    settings = {"ca": "secret", "bundles": [], "login": {"enabled": False}, "tokens": {}, "revoked": []}

    errors = []
    credentials.publish(Mock(), settings, errors)

    assert errors == []
    secret.write.assert_not_called()
