"""The conditions about stored rules that protect nothing."""

import shlex

from discovery.base import conditions
from discovery.base.command import SetService
from discovery.base.model import Service
from discovery.base.reserved_keys.issuer_record import Issuer
from discovery.cluster.store import Store
from discovery.integrations.login.empty_rules import login_condition
from harness.api.registry import MemoryRegistry


def test_remedy_quotes_the_settings_and_keeps_the_other_rules():
    issuer = Issuer("ci", "$(id)", "a b", ("read if aud=x", "read:{team}"), 1500, keys_url="https://ci.example/?a&b")
    command = login_condition([issuer]).remedy.split("`")[1]
    assert shlex.split(command) == [
        *("discovery", "issuers", "add", "ci", "--issuer", "$(id)", "--audience", "a b", "--ttl", "1.5s"),
        *("--keys-url", issuer.keys_url, "--allow", "read if aud=x and CLAIM=VALUE", "--allow", "read:{team}"),
        *("--allow", "read:key:* if aud=x and CLAIM=VALUE"),
    ]


def test_remedy_is_never_a_command_that_was_cut_off():
    issuer = Issuer("ci", "i", "a", tuple(f"read:team-{number}" for number in range(32)), 1000)
    condition = login_condition([issuer])
    assert conditions.bounded([condition]) == (condition,)
    assert "discovery issuers add ci" in condition.remedy


def test_services_with_callers_are_known_after_a_restart():
    registry = MemoryRegistry()
    for name in ("api", "db"):
        registry.apply(SetService(Service("shop", name, allow_from=("shop/web",))))
    registry.apply(SetService(Service("shop", "db"), clears_callers=True))
    loaded = Store.load(registry.store.snapshot().chunks())
    assert set(loaded.services_with_callers) == set(registry.store.services_with_callers) == {("shop", "api")}
