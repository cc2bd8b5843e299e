"""A command has no effect below its feature level, on every node and version alike."""

import msgspec
import pytest

from discovery.base import command as commands
from discovery.base import feature_levels, limits
from discovery.base.command import (
    Batch,
    Delete,
    Failure,
    Get,
    Grant,
    Guarded,
    Guards,
    Idempotency,
    Meta,
    Put,
    ReportChecks,
    Stage,
    Switch,
    Txn,
    Written,
    encode,
)
from discovery.base.model import Check, Checks, Instance, Port, Verdict
from discovery.cluster.store import Store
from harness.commands import registration

NEW = 3
PUT = encode(Put("k", b"v"), Idempotency("once", b"d"))


@pytest.fixture
def _put_is_new(monkeypatch):
    monkeypatch.setitem(commands.SINCE, Put, NEW)


@pytest.mark.usefixtures("_put_is_new")
def test_command_below_its_level_is_a_no_op_like_an_unknown_one():
    newer, older = Store(), Store()
    unknown = msgspec.msgpack.encode([commands.COMMAND_VERSION, ["from the future", "k"], ["once", b"d"], ""])
    assert isinstance(newer.apply(PUT, Meta(2, 1, 5_000, NEW - 1)).result, Failure)
    assert isinstance(older.apply(unknown, Meta(2, 1, 5_000, NEW - 1)).result, Failure)
    assert newer.digest() == older.digest() == Store().digest()


@pytest.mark.usefixtures("_put_is_new")
def test_level_failure_is_not_stored_for_idempotency_key():
    store = Store()
    store.apply(PUT, Meta(2, 1, 5_000, NEW - 1))
    assert isinstance(store.apply(PUT, Meta(3, 1, 5_000, NEW)).result, Written)


def test_every_command_level_is_supported():
    assert all(level <= feature_levels.LEVEL for level in commands.SINCE.values())


def apply_at(store, command, index, level, *, time_ms=5_000, key=None):
    request = None if key is None else Idempotency(key, b"d")
    return store.apply(encode(command, request), Meta(index, 1, time_ms, level)).result


def test_delete_is_unbounded_below_bounded_level(monkeypatch):
    monkeypatch.setattr(limits, "DELETIONS_PER_COMMAND_MAX", 1)
    store = Store()
    for index, key in enumerate(("p/1", "p/2"), 2):
        apply_at(store, Put(key, b""), index, feature_levels.BOUNDED)
    assert apply_at(store, Delete("p/", prefix=True), 4, feature_levels.BOUNDED).code == "too_large"
    assert apply_at(store, Delete("p/", prefix=True), 5, feature_levels.BASE).deleted == 2


def test_delete_limit_requires_bounded_level():
    assert isinstance(apply_at(Store(), Delete("p/", prefix=True, limit=1), 2, feature_levels.BASE), Failure)
    assert commands.format_level(Delete("p/", prefix=True, limit=1)) == feature_levels.BOUNDED
    assert commands.format_level(Delete("p/", prefix=True)) == feature_levels.BASE


ON_BLUE = Instance("default", "web", "a", ("10.0.0.1", "10.1.0.1"), networks=(None, "blue"))


def test_address_network_requires_networks_level():
    plain = msgspec.structs.replace(ON_BLUE, networks=())
    assert commands.format_level(registration(ON_BLUE)) == feature_levels.NETWORKS
    assert commands.format_level(registration(plain)) == feature_levels.BASE
    store = Store()
    assert "feature level 3" in apply_at(store, registration(ON_BLUE), 2, feature_levels.NETWORKS - 1).detail
    assert isinstance(apply_at(store, registration(plain), 3, feature_levels.NETWORKS - 1), Written)
    assert isinstance(apply_at(store, registration(ON_BLUE), 4, feature_levels.NETWORKS), Written)
    assert store.instance("default", "web", "a").spec == ON_BLUE


def test_checks_require_checks_level():
    checked = msgspec.structs.replace(ON_BLUE, checks=Checks("n1", (Check("tcp", 80),)))
    assert (
        commands.format_level(registration(checked)) == commands.format_level(ReportChecks(())) == feature_levels.CHECKS
    )
    store = Store()
    assert isinstance(apply_at(store, registration(checked), 2, feature_levels.CHECKS - 1), Failure)
    assert isinstance(apply_at(store, registration(checked), 3, feature_levels.CHECKS), Written)


class InstanceBefore(msgspec.Struct, array_like=True):
    """An instance as versions without networks decode it."""

    namespace: str
    service: str
    id: str
    addresses: tuple[str, ...]
    ports: tuple[Port, ...] = ()
    hostname: str | None = None
    weight: int = 1
    priority: int = 0
    dns_ttl: int | None = None
    tags: tuple[str, ...] = ()
    meta: tuple[tuple[str, str], ...] = ()
    status: str = "ready"


def test_instance_without_networks_is_wire_compatible_with_older_versions():
    plain = msgspec.structs.replace(ON_BLUE, networks=())
    before = msgspec.msgpack.decode(msgspec.msgpack.encode(plain), type=InstanceBefore)
    assert (before.addresses, before.status) == (plain.addresses, "ready")
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(before), type=Instance) == plain


def test_stage_requires_level_of_backup():
    assert commands.format_level(Stage(1, 0, b"")) == feature_levels.BASE
    assert commands.format_level(Stage(1, 0, b"", feature_levels.NETWORKS)) == feature_levels.NETWORKS


@pytest.mark.parametrize(
    ("level", "kept_ms"), [(feature_levels.BASE, 600_000), (feature_levels.BOUNDED, limits.IDEMPOTENCY_AGE_MS)]
)
def test_idempotency_key_expiry_depends_on_level(level, kept_ms):
    store = Store()
    first = apply_at(store, Put("k", b"1"), 2, level, key="once")
    retry = apply_at(store, Put("k", b"1"), 3, level, key="once", time_ms=5_000 + kept_ms - 1)
    assert retry.revision == first.revision
    late = apply_at(store, Put("k", b"1"), 4, level, key="once", time_ms=5_000 + kept_ms)
    assert late.revision == first.revision + 1


def test_read_only_results_are_stored_only_below_exact_level():
    for level, revision in ((feature_levels.EXACT - 1, 1), (feature_levels.EXACT, 2)):
        store, read = Store(), Txn((), (Get("k"),), ())
        apply_at(store, Put("k", b"1"), 2, level)
        apply_at(store, read, 3, level, key="once")
        apply_at(store, Put("k", b"2"), 4, level)
        assert apply_at(store, read, 5, level, key="once").revision == revision


def instance(**fields):
    return msgspec.structs.replace(Instance("default", "web", "a", ("10.0.0.1",)), **fields)


def with_check(check, **fields):
    return instance(checks=Checks("n1", (check,), **fields))


def wrapped(spec):
    """Return every command that can register an instance."""
    return [registration(spec), Guarded(registration(spec), 9, ()), Batch(Guards(), instances=(registration(spec),))]


NEW_FIELDS = [
    instance(node="e1"),
    instance(inherits_address=True),
    instance(warning=True),
    with_check(Check("https", 443, path="/")),
    with_check(Check("alias", 0, alias=("default", "db", ""))),
    with_check(Check("http", 80, path="/", method="POST")),
    with_check(Check("http", 80, path="/", warning_statuses=(429,))),
    with_check(Check("tcp", 80), loopback=True),
    with_check(Check("tcp", 80), local=True),
]
LONG_KEY = "consul/kv/" + "k" * 4_096
NEW_VALUES = [
    *wrapped(instance(addresses=("db.example",))),
    *wrapped(instance(tags=("", "t" * 300))),
    Put(LONG_KEY, b""),
    Put("consul/kv/a", bytes(limits.VALUE_BYTES_MAX + 512)),
    Txn((), (Put(LONG_KEY, b""),), ()),
    Batch(Guards(), puts=(Put(LONG_KEY, b""),)),
    Batch(Guards(), (Grant(1, limits.CONSUL_CHECK_TTL_MS_MAX),), (Put("k", b"", 1),)),
]


@pytest.mark.parametrize("command", [command for spec in NEW_FIELDS for command in wrapped(spec)])
def test_new_field_is_a_no_op_below_agents_level(command):
    store = Store()
    assert commands.format_level(command) == feature_levels.AGENTS
    assert "needs feature level 8" in apply_at(store, command, 2, feature_levels.AGENTS - 1, key="once").detail
    assert store.digest() == Store().digest()


def test_warning_result_requires_agents_level():
    assert commands.format_level(ReportChecks((Verdict("default", "web", "a", 1, "warning"),))) == feature_levels.AGENTS


@pytest.mark.parametrize("command", NEW_VALUES)
def test_new_value_is_a_stored_validation_failure_below_agents_level(command):
    """Older versions decode such a command, so they store its failure under the idempotency key."""
    store = Store()
    failure = apply_at(store, command, 2, feature_levels.AGENTS - 1, key="once")
    assert (failure.code, bool(failure.field)) == ("invalid_input", True)
    assert apply_at(store, command, 3, feature_levels.AGENTS, key="once") == failure


@pytest.mark.parametrize("command", [*NEW_VALUES, *map(registration, NEW_FIELDS)])
def test_new_data_survives_snapshots_and_restores_only_at_agents_level(command):
    store, target = Store(), Store()
    assert apply_at(store, command, 2, feature_levels.AGENTS).changed
    snapshot = store.snapshot()
    assert Store.load(snapshot.chunks()).digest() == store.digest()
    stage = Stage(1, 0, b"".join(snapshot.content()))  # the header does not admit the level
    assert apply_at(target, stage, 2, feature_levels.AGENTS - 1).code == "invalid_input"
    apply_at(target, stage, 3, feature_levels.AGENTS)
    assert apply_at(target, Switch(1, 1, "h2", store.revision, 0), 4, feature_levels.AGENTS).changed
    assert (list(target.all_instances()), target.keys("")) == (list(store.all_instances()), store.keys(""))


def test_dry_run_below_the_floor_uses_the_rules_of_the_floor():
    """Such a write waits until the level has risen, so it must not be refused for good."""
    batch = wrapped(instance(addresses=("db.example",)))[2]
    assert Store().refusal(batch, "", feature_levels.BASE) is None


@pytest.mark.parametrize("level", [feature_levels.SAME_PROCESS, feature_levels.FLOOR, feature_levels.LEVEL])
def test_backup_without_data_of_a_later_level_needs_the_floor(new_log, level):
    log = new_log(level=level)
    spec = log.register().instance.spec
    log(commands.SetStatus(spec.namespace, spec.service, spec.id, "maintenance"))
    assert log.store.snapshot().level() == feature_levels.FLOOR


def test_larger_limits_apply_only_under_the_consul_prefix():
    too_long = "consul/" + "k" * limits.CONSUL_STORED_KEY_BYTES_MAX
    for command in (
        Put("k" * 513, b""),
        Put("k", bytes(limits.VALUE_BYTES_MAX + 1)),
        Put(too_long, b""),
        Put("consul/k", bytes(limits.CONSUL_STORED_VALUE_BYTES_MAX + 1)),
    ):
        assert apply_at(Store(), command, 2, feature_levels.AGENTS).code == "invalid_input"


def test_delete_of_long_keys_is_bounded_in_size(log, refused):
    for number in range(1_300):
        log(Put(f"{LONG_KEY}{number}", b""))
    refused(Delete("consul/kv/", prefix=True), "too_large", "a smaller limit")
    assert log(Delete("consul/kv/", prefix=True, limit=1_000)).deleted == 1_000


@pytest.mark.parametrize(
    ("first", "second", "owner"),
    [({}, {}, "n1"), ({"loopback": True}, {}, "n2"), ({}, {"loopback": True}, "n2"), ({"local": True}, {}, "n2")],
)
def test_equal_checks_keep_their_warning_and_move_only_if_they_probe_the_agent(log, first, second, owner):
    items = (Check("tcp", 80),)
    record = log.register(checks=Checks("n1", items, **first)).instance
    log(commands.ReportChecks((Verdict("default", "web", record.spec.id, record.mod_revision, "warning"),)))
    spec = log.register(checks=Checks("n2", items, **second)).instance.spec
    assert (spec.checks, spec.warning) == (Checks(owner, items, **second), True)
