"""The chart's container ``setup`` publishes the credentials."""

from __future__ import annotations

from unittest.mock import Mock

from discovery.cli.setup.chart import credentials
from discovery.cli.setup.layout import Layout


def test_rotation_is_no_error_and_leaves_the_saved_ca_alone(tmp_path, monkeypatch):
    layout = Layout(tmp_path, tmp_path)
    layout.tls_dir.mkdir(parents=True)
    (layout.tls_dir / "rotation-ca.json").touch()
    secret = Mock()
    monkeypatch.setattr(credentials, "LAYOUT", layout)
    monkeypatch.setattr(credentials, "load", Mock())
    monkeypatch.setattr(credentials, "Field", lambda *_: secret)
    monkeypatch.setattr(credentials, "registry", lambda *_: {"issuers": [], "tokens": []})
    settings = {"ca": "secret", "bundles": [], "login": {"enabled": False}, "tokens": {}, "revoked": []}

    errors = []
    credentials.publish(Mock(), settings, errors)

    assert errors == []
    secret.write.assert_not_called()
