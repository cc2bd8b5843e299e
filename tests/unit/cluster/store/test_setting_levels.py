"""The service settings ``max_addresses`` and ``service_address``, each of which needs a feature level."""

import pytest

from discovery.base import command as c
from discovery.base.feature_levels import MAX_ADDRESSES, SERVICE_ADDRESSES
from discovery.base.model import Service
from discovery.base.service_settings import changed

WEB = Service("default", "web")
pytestmark = pytest.mark.parametrize(
    ("settings", "needed"),
    [
        (changed(WEB, max_addresses=2), MAX_ADDRESSES),
        (Service("default", "web", service_address=True), SERVICE_ADDRESSES),
        (Service("default", "web", service_address=False), SERVICE_ADDRESSES),
    ],
)


def test_setting_is_refused_below_its_level_but_its_removal_is_not(new_log, settings, needed):
    log = new_log(level=needed - 1)
    assert log(c.SetService(settings)).code == "invalid_input"
    assert isinstance(log(c.SetService(WEB, clears_max_addresses=True, clears_service_address=True)), c.Written)


def test_backup_restores_only_at_its_level(log, new_log, settings, needed):
    log(c.SetService(settings))
    snapshot = log.store.snapshot()
    stage = c.Stage(1, 0, b"".join(snapshot.content()))
    assert f"needs feature level {needed}" in new_log(level=needed - 1)(stage).detail

    target = new_log()
    target(stage)
    target(c.Switch(1, 1, "h2", log.store.revision, 0))
    assert target.store.service("default", "web").spec == settings
