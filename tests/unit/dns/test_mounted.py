"""The DNS server gets functions from the integrations that are listed."""

import importlib
from types import SimpleNamespace

from discovery import mounts
from discovery.dns import mounted


def test_function_comes_from_the_integration_that_defines_it(monkeypatch):
    monkeypatch.setattr(mounts, "load", {"names": [SimpleNamespace(), SimpleNamespace(zone_class=max)]}.get)
    assert mounted.function("zone_class", min) is max
    assert mounted.function("start_primary", min) is min


def test_modules_for_the_preflight_check_exist():
    for names in mounts.load("names"):
        for module in getattr(names, "MODULES", ()):
            assert importlib.import_module(module).__name__.startswith(names.__package__)
