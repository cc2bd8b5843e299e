"""The callers of a service in the mesh (``allow_from``), which need feature level 12."""

import pytest

from discovery.base import command as c
from discovery.base import limits
from discovery.base.feature_levels import MESH, SITES
from discovery.base.model import Policy, Service
from discovery.cluster.store import Store


def allow(*callers, **fields):
    return c.SetService(Service("default", "web", allow_from=callers, **fields), clears_callers=not callers)


def stored(log):
    return log.store.service("default", "web").spec


def test_list_is_refused_below_its_level_but_an_empty_one_is_not(new_log):
    log = new_log(level=SITES)
    assert c.format_level(allow("shop/*")) == MESH
    assert log(allow("shop/*")).code == "invalid_input"
    assert log.store.digest() == Store().digest()
    assert c.format_level(allow()) < SITES
    assert isinstance(log(allow()), c.Written)


def test_settings_without_a_list_keep_the_stored_one(log):
    log(allow("default/a", dns_ttl=3))
    assert not log(c.SetService(Service("default", "web", dns_ttl=3))).changed
    log(c.SetService(Service("default", "web", "external", external_name="example.org")))
    assert (stored(log).dns_ttl, stored(log).allow_from) == (None, ("default/a",))
    log(allow("default/b"))
    assert stored(log).allow_from == ("default/b",)
    log(allow())
    assert stored(log).allow_from == ()


def test_list_outlasts_the_instances_and_a_deletion_of_the_settings(log, refused):
    log.register()
    log(allow("default/a"))
    log.deregister()
    refused(c.DeleteService("default", "web"), "conflict", "--unset allow-from")
    assert stored(log).allow_from == ("default/a",)
    log(allow())
    assert log(c.DeleteService("default", "web")).deleted == 1


@pytest.mark.parametrize(
    ("command", "field"),
    [
        *[(allow(text), "allow_from[0]") for text in ("a", "*", "*/*", "*/a", "A/b", "a/b*", "a@east/b", "system/*")],
        (allow("a/b", "a/b"), "allow_from[1]"),
        (allow(*(f"a/s{number}" for number in range(limits.CALLERS_MAX + 1))), "allow_from"),
        (c.SetService(Service("system", "defaults", allow_from=("a/b",))), "allow_from"),
    ],
)
def test_invalid_list_names_its_field(refused, command, field):
    assert refused(command, "invalid_input").field == field


@pytest.mark.parametrize("policy", [None, Policy(failover=("east",))])
def test_list_is_in_snapshots_digests_and_repeated_results(new_log, policy):
    logs = [new_log(), new_log()]
    for log, caller in zip(logs, ("a/b", "a/c"), strict=True):
        for _ in range(2):
            assert log(allow(caller, policy=policy), "key").service.spec.allow_from == (caller,)
        assert Store.load(log.store.snapshot().chunks()).service("default", "web").spec.allow_from == (caller,)
    assert logs[0].store.digest() != logs[1].store.digest()


def test_backup_restores_only_at_its_level(log, new_log):
    log(allow("a/b"))
    snapshot = log.store.snapshot()
    snapshot._audit = []  # the audit trail needs the level too
    stage = c.Stage(1, 0, b"".join(snapshot.content()))
    assert "needs feature level 12" in new_log(level=SITES)(stage).detail
    target = new_log()
    target(stage)
    target(c.Switch(1, 1, "h2", log.store.revision, 0))
    assert stored(target).allow_from == ("a/b",)


def test_list_counts_in_the_quota(log):
    sizes = []
    for caller in ("a/b", "a/bcd"):
        log(allow(caller))
        sizes += [usage.used for usage in log.store.usage(0, MESH) if usage.resource == "catalog_bytes"]
    assert sizes[1] == sizes[0] + 2
