"""Values that a loaded snapshot shares between its records."""

import msgspec

from discovery.base import feature_levels
from discovery.base.command import Failure, Meta, encode
from discovery.base.model import Check, Checks, Declared, Instance, Mirror, MirroredCheck, Port
from discovery.cluster.store import Store
from discovery.cluster.store.tables.interning import LoadInterner
from harness.commands import registration

SPEC = Instance("default", "web", "a", ("10.0.0.1",), (Port("http", 80),), tags=("blue",), meta=(("zone", "a"),))


def apply_registration(store, **changes):
    command = registration(SPEC, status_given=False, **changes)
    return store.apply(encode(command), Meta(store.revision + 1, 1, 0, feature_levels.LEVEL)).result


def test_loaded_instances_and_changes_share_equal_values():
    store = Store()
    for changes in ({"id": "a"}, {"id": "b"}, {"id": "b", "weight": 2}):
        apply_registration(store, **changes)
    loaded = Store.load(store.snapshot().chunks())
    first, replaced, current = (change_set.changes[0].record for change_set in loaded._tables.log.change_sets)
    assert first is loaded.instance("default", "web", "a")
    assert current is loaded.instance("default", "web", "b")
    for field in ("namespace", "service", "addresses", "ports", "tags", "meta"):
        assert getattr(first.spec, field) is getattr(replaced.spec, field) is getattr(current.spec, field), field


def test_sharing_keeps_every_field_of_an_instance():
    checks = Checks("n1", (Check("tcp", 80),))
    values = ("host", 2, 3, 4, ("blue",), (("zone", "a"),), "draining", ("lan",), checks, "n1", True, True, True)
    origin = Mirror("consul/old", "n", "10.0.0.1", (("k", "v"),), "id", "Web", (MirroredCheck("c", "C", "passing"),))
    values += ("h1", "eu/a", True, True, origin, True, Declared("ready", 1, ("drain",)), True, ("port",), "queue")
    spec = Instance("default", "web", "a", ("10.0.0.1",), (Port("http", 80),), *values)
    assert all(getattr(spec, field.name) != field.default for field in msgspec.structs.fields(Instance))
    assert LoadInterner().instance(spec, "default", "web") == spec


def test_value_from_a_snapshot_is_still_validated_in_a_command():
    """Otherwise a node that loaded a snapshot could accept a command that the others reject."""
    store = Store()
    apply_registration(store, addresses=("110.0.0.1",))
    loaded = Store.load([b"".join(store.snapshot().chunks()).replace(b"110.0.0.1", b"224.0.0.1")])
    assert loaded.instance("default", "web", "a").spec.addresses == ("224.0.0.1",)
    assert isinstance(apply_registration(loaded, id="b", addresses=("224.0.0.1",)), Failure)
