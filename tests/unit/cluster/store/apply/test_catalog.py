"""Catalog commands: register, deregister, set status, and service settings."""

import pytest

from discovery.base import limits
from discovery.base.command import (
    DeleteService,
    Deregister,
    Guarded,
    Put,
    Register,
    Relocate,
    Relocation,
    SetService,
    SetStatus,
    Written,
)
from discovery.base.model import Port, Service


def test_register_creates_instance_and_lease_in_one_revision(log):
    outcome = log.outcome(log.registration("web-0", new_lease=7, ttl_ms=10_000))
    written = outcome.result
    assert (written.revision, written.changed, written.created, written.dns) == (1, True, True, 1)
    assert written.instance == log.store.instance("default", "web", "web-0")
    assert (written.instance.lease, written.lease.id, written.lease.ttl_ms) == (7, 7, 10_000)
    assert [(effect.kind, effect.id, effect.ttl_ms) for effect in outcome.leases] == [("started", 7, 10_000)]
    assert [change.record for change in outcome.group.changes] == [written.instance]
    assert log.store.lease(7).instances == (("default", "web", "web-0"),)
    assert log.store.counts("default", "web") == (1, 1)


def test_identical_registration_renews_without_new_revision(log):
    first = log.register("web-0")
    log(Put("elsewhere", b""))
    outcome = log.outcome(log.registration("web-0", holder=first.lease.id))
    assert (outcome.result.changed, outcome.result.revision, outcome.group) == (False, 2, None)
    assert outcome.result.dns == first.revision, "a retry must wait for DNS like the first request"
    assert outcome.result.instance == first.instance
    assert outcome.result.lease.version == first.lease.version + 1
    assert [(effect.kind, effect.id, effect.version) for effect in outcome.leases] == [("started", first.lease.id, 2)]


def test_changed_registration_from_same_holder_keeps_lease(log):
    first = log.register("web-0")
    second = log.register("web-0", holder=first.lease.id, weight=10)
    assert (second.created, second.changed, second.lease.id) == (False, True, first.lease.id)
    assert (second.instance.create_revision, second.instance.mod_revision, second.instance.version) == (1, 2, 2)


def test_ttl_change_advances_revision_and_lease_version(log):
    first = log.register("web-0", ttl_ms=10_000)
    second = log.register("web-0", holder=first.lease.id, ttl_ms=20_000)
    assert (second.changed, second.lease.ttl_ms, second.lease.version) == (True, 20_000, 2)


@pytest.mark.parametrize("holder", [0, 4711])
def test_other_holder_replaces_instance_and_gets_new_lease(log, holder):
    first = log.register("web-0")
    outcome = log.outcome(log.registration("web-0", holder=holder, new_lease=99))
    assert (outcome.result.changed, outcome.result.lease.id) == (True, 99)
    assert [(effect.kind, effect.id) for effect in outcome.leases] == [("started", 99), ("gone", first.lease.id)]
    assert log.store.lease(first.lease.id) is None
    assert log.store.events()[-1].detail == "replaced by another holder"


def test_permanent_instance_has_no_lease_and_repeats_are_no_ops(log):
    first = log.register("web-0", ttl_ms=None)
    assert (first.lease, first.instance.lease, list(log.store.leases())) == (None, 0, [])
    again = log.register("web-0", ttl_ms=None)
    assert (again.changed, again.instance) == (False, first.instance)


def test_becoming_permanent_drops_implicit_lease(log):
    first = log.register("web-0")
    outcome = log.outcome(log.registration("web-0", holder=first.lease.id, ttl_ms=None))
    assert [(effect.kind, effect.id) for effect in outcome.leases] == [("gone", first.lease.id)]
    assert outcome.result.instance.lease == 0


def test_missing_ttl_uses_service_default_then_global_default(log):
    assert log.register("a", ttl_ms=None, ttl_given=False).lease.ttl_ms == limits.LEASE_TTL_MS_DEFAULT
    log(SetService(Service("default", "web", default_ttl_ms=30_000)))
    assert log.register("b", ttl_ms=None, ttl_given=False).lease.ttl_ms == 30_000
    assert log.register("c", ttl_ms=5_000).lease.ttl_ms == 5_000


def test_omitted_status_is_preserved_on_replace(log):
    log.register("web-0")
    log(SetStatus("default", "web", "web-0", "draining"))
    assert log.register("web-0", weight=3).instance.spec.status == "draining"
    assert log.register("web-0", status="ready").instance.spec.status == "ready"


def test_register_checks_if_revision(log, refused):
    refused(log.registration("web-0", if_revision=3), "precondition_failed", "does not exist")
    log.register("web-0", if_revision=0)
    refused(log.registration("web-0", if_revision=0), "precondition_failed", "stands at 1")
    assert log.register("web-0", if_revision=1, weight=2).revision == 2


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"namespace": "No"}, "namespace"),
        ({"service": "-web"}, "service"),
        ({"instance_id": "a b"}, "id"),
        ({"addresses": ()}, "addresses"),
        ({"addresses": ("0.0.0.0",)}, "addresses[0]"),
        ({"addresses": ("10.0.0.1",) * 2}, "addresses"),
        ({"ports": (Port("http", 0),)}, "ports[0].port"),
        ({"ports": (Port("http", 80), Port("http", 81))}, "ports[1].name"),
        ({"hostname": "a.b"}, "hostname"),
        ({"weight": 65_536}, "weight"),
        ({"dns_ttl": -1}, "dns_ttl"),
        ({"tags": ("x" * (limits.CONSUL_TAG_CHARS_MAX + 1),)}, "tags[0]"),
        ({"meta": (("b", ""), ("a", ""))}, "meta"),
        ({"ttl_ms": 999}, "ttl"),
        ({"ttl_ms": 86_400_001}, "ttl"),
        ({"new_lease": 0}, "new_lease"),
        ({"new_lease": 2**63}, "new_lease"),
        ({"if_revision": -1}, "if_revision"),
    ],
)
def test_invalid_registration_reports_field(log, refused, fields, field):
    assert refused(log.registration(**fields), "invalid_input").field == field


def test_invalid_lists_are_not_cached_as_valid(log, refused):
    for _ in range(3):
        refused(log.registration(tags=("x" * (limits.CONSUL_TAG_CHARS_MAX + 1),)), "invalid_input", "tags[0]")


def test_ttl_and_lease_are_mutually_exclusive(log, refused):
    command = log.registration()
    refused(Register(command.instance, False, 10_000, True, 5, 0, 6), "invalid_input", "together with ttl")


def test_duplicate_lease_id_is_rejected(log, refused):
    log.register("a", new_lease=50)
    refused(log.registration("b", new_lease=50), "conflict", "exists already")


def test_instance_joins_existing_lease(log, refused):
    refused(log.registration("b", join=4), "not_found", "does not exist")
    lease = log.register("a").lease.id
    joined = log.register("b", join=lease)
    assert joined.lease.id == lease
    assert log.store.lease(lease).instances == (("default", "web", "a"), ("default", "web", "b"))
    again = log.register("b", join=lease)
    assert (again.changed, again.lease.version) == (False, joined.lease.version + 1)


def test_implicit_lease_ends_with_last_attachment(log):
    lease = log.register("a").lease.id
    log.register("b", join=lease)
    log.deregister("a")
    assert log.store.lease(lease).instances == (("default", "web", "b"),)
    outcome = log.outcome(Deregister("default", "web", "b"))
    assert [(effect.kind, effect.id) for effect in outcome.leases] == [("gone", lease)]
    assert log.store.lease(lease) is None


def test_lease_attachments_are_limited(log, refused, monkeypatch):
    monkeypatch.setattr(limits, "LEASE_ATTACHMENTS_MAX", 2)
    lease = log.register("a").lease.id
    log.register("b", join=lease)
    refused(log.registration("c", join=lease), "conflict", "more than 2")
    assert log.register("b", join=lease, weight=2).changed, "existing attachments can still be updated"


def test_deregistration_removes_instance_and_lease(log):
    lease = log.register("web-0").lease.id
    outcome = log.outcome(Deregister("default", "web", "web-0", reason="drained", detail="SIGTERM"))
    assert (outcome.result.deleted, outcome.result.dns, outcome.group.changes[0].reason) == (1, 2, "drained")
    assert [(effect.kind, effect.id) for effect in outcome.leases] == [("gone", lease)]
    event = log.store.events()[-1]
    assert (event.kind, event.detail, event.actor, event.revision) == ("drained", "SIGTERM", "tester", 2)
    assert (log.store.namespaces(), log.store.services("default")) == ([], [])


def test_repeated_deregistration_succeeds_with_dns_revision(log):
    log.register("web-0")
    log.deregister("web-0")
    log(Put("elsewhere", b""))
    again = log.deregister("web-0")
    assert (again.changed, again.deleted, again.dns, again.revision) == (False, 0, 2, 3)


def test_old_holder_cannot_modify_successor(log, refused):
    old = log.register("web-0").lease.id
    log.register("web-0")
    refused(Deregister("default", "web", "web-0", holder=old), "holder_conflict", "another lease")
    refused(SetStatus("default", "web", "web-0", "draining", holder=old), "holder_conflict")
    new = log.store.instance("default", "web", "web-0").lease
    assert log(Deregister("default", "web", "web-0", holder=new)).deleted == 1


def test_deregister_checks_if_revision(log, refused):
    log.register("web-0")
    refused(Deregister("default", "web", "web-0", if_revision=9), "precondition_failed")
    assert log(Deregister("default", "web", "web-0", if_revision=1)).deleted == 1


@pytest.mark.parametrize(
    ("location", "fails"),
    [
        (("default", "web", "web-1"), True),
        (("default", "web", "web-2"), False),
        (("default", "web", ""), True),
        (("default", "api", ""), False),
        (("default", "", ""), True),
        (("other", "", ""), False),
        (("", "", ""), True),
    ],
)
@pytest.mark.parametrize("added", [True, False], ids=["added", "removed"])
def test_guarded_command_fails_if_location_changed(log, refused, location, fails, added):
    log(log.registration("web-2"))
    if not added:
        log(log.registration("web-1"))
    command = Guarded(log.registration("web-0"), log.store.revision, (("default", "none", ""), location))
    log(log.registration("web-1") if added else Deregister("default", "web", "web-1"))
    if fails:
        refused(command, "precondition_failed")
    else:
        assert log(command).created
    removal = Guarded(Deregister("default", "web", "web-2"), log.store.revision, (location,))
    assert log(removal).deleted == 1


def test_instance_guard_covers_service_settings(log, refused):
    log(log.registration("web-1"))
    revision, location = log.store.revision, ("default", "web", "web-1")
    log(log.registration("web-2"))
    assert log(Guarded(log.registration("web-3"), revision, (location,))).created
    log(SetService(Service("default", "web", publish_not_ready=True)))
    refused(Guarded(log.registration("web-4"), revision, (location,)), "precondition_failed")


def test_guard_on_compacted_revision_fails(log, refused, monkeypatch):
    monkeypatch.setattr(limits, "CHANGE_LOG_CHANGES_MAX", 2)
    revision = log.store.revision
    for number in range(4):
        log(log.registration(f"web-{number}"))
    assert log.store.floor > revision
    command = Guarded(log.registration("a"), revision, (("default", "none", ""),))
    refused(command, "precondition_failed")


def test_set_status_leaves_lease_unchanged(log, refused):
    refused(SetStatus("default", "web", "web-0", "draining"), "not_found", "register it first")
    before = log.register("web-0")
    outcome = log.outcome(SetStatus("default", "web", "web-0", "draining"))
    assert (outcome.result.instance.spec.status, outcome.result.revision, outcome.leases) == ("draining", 2, ())
    assert outcome.result.lease == before.lease
    assert log.store.counts("default", "web") == (1, 0)
    assert log(SetStatus("default", "web", "web-0", "draining")).changed is False
    assert log.store.events()[-1].detail == "status ready -> draining"


def test_every_command_validates_names(refused):
    assert refused(Deregister("No", "web", "a"), "invalid_input").field == "namespace"
    assert refused(SetStatus("default", "web", "", "ready"), "invalid_input").field == "id"
    assert refused(SetService(Service("default", "No")), "invalid_input").field == "service"
    assert refused(DeleteService("default", "No"), "invalid_input").field == "service"


def test_service_settings_lifecycle(log, refused):
    spec = Service("default", "web", dns_ttl=2)
    written = log(SetService(spec))
    assert (written.created, written.service.spec, written.dns) == (True, spec, 1)
    assert log(SetService(spec)).changed is False
    refused(SetService(spec, if_revision=0), "precondition_failed")
    assert log(SetService(Service("default", "web", dns_ttl=3), if_revision=1)).service.version == 2
    assert log.store.services("default") == ["web"]
    assert log(DeleteService("default", "web")).deleted == 1
    assert log.store.services("default") == []
    assert log(DeleteService("default", "web")).changed is False


def test_service_with_instances_cannot_be_deleted_or_made_external(log, refused):
    log(SetService(Service("default", "web")))
    log.register("web-0")
    refused(DeleteService("default", "web"), "conflict", "deregister them first")
    refused(SetService(Service("default", "web", "external", external_name="example.org")), "conflict")


def test_external_service_rejects_instances(log, refused):
    log(SetService(Service("default", "web", "external", external_name="example.org")))
    refused(log.registration("web-0"), "conflict", "is external")


def test_service_exists_while_it_has_settings_or_instances(log):
    log.register("web-0")
    log(SetService(Service("default", "web")))
    log.deregister("web-0")
    assert log.store.services("default") == ["web"]
    assert log.store.service("default", "web") is not None


def test_instance_service_and_lease_counts_are_limited(log, refused, monkeypatch):
    monkeypatch.setattr(limits, "INSTANCES_MAX", 1)
    monkeypatch.setattr(limits, "SERVICES_MAX", 1)
    log.register("a")
    refused(log.registration("b"), "overloaded", "holds 1 instances")
    refused(SetService(Service("default", "other")), "overloaded", "holds 1 services")
    monkeypatch.setattr(limits, "INSTANCES_MAX", 9)
    refused(log.registration("b", service="other"), "overloaded", "holds 1 services")
    monkeypatch.setattr(limits, "LEASES_MAX", 1)
    refused(log.registration("b"), "overloaded", "holds 1 leases")
    assert isinstance(log(log.registration("a", weight=4, holder=1)), Written), "existing records can still be updated"


def test_listings_are_sorted(log):
    for name in ("b", "c", "a"):
        log.register(name, service=name, namespace=name)
        log.register(name)
    assert log.store.namespaces() == ["a", "b", "c", "default"]
    assert log.store.instance_ids("default", "web") == ["a", "b", "c"]
    log.deregister("b")
    assert log.store.instance_ids("default", "web") == ["a", "c"]
    assert set(log.store.instances("default", "web")) == {"a", "c"}
    assert len(list(log.store.all_instances())) == 5
    assert log.store.instance_ids("default", "none") == []
    assert dict(log.store.instances("default", "none")) == {}


def test_only_catalog_changes_advance_serial(log):
    log.register("a")
    log(Put("k", b""))
    assert (log.store.revision, log.store.serial) == (2, 1)
    log(SetService(Service("default", "web")))
    assert (log.store.revision, log.store.serial, log.change_sets[-1].serial) == (3, 2, 2)


def move(id, revision, locality="eu/a", host="h1"):
    return Relocation("default", "web", id, revision, host, locality)


@pytest.fixture
def log(new_log):
    return new_log()


def test_relocation_is_one_revision_and_renews_no_lease(log):
    revisions = {id: log.register(id).revision for id in "ab"}
    outcome = log.outcome(Relocate(tuple(move(id, revision) for id, revision in revisions.items())))
    specs = [change.record.spec for change in outcome.group.changes]
    assert [(spec.host, spec.locality, spec.inherits_host, spec.inherits_locality) for spec in specs] == [
        ("h1", "eu/a", True, True)
    ] * 2
    assert outcome.leases == ()
    assert [event.detail for event in log.store.events(since=2)] == ["host h1, locality eu/a"] * 2


def test_outdated_missing_invalid_and_idle_moves_are_skipped(log):
    revision = log.register("a").revision
    moves = (move("a", revision - 1), move("b", revision), move("a", revision, "a/b/c"), move("a", revision, "", ""))
    assert not log(Relocate(moves)).changed
    assert log(Relocate((move("a", revision),) * (limits.RELOCATIONS_PER_COMMAND_MAX + 1))).code == "invalid_input"
