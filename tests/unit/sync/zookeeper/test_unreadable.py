"""The instances that an unreadable znode protects, and for how long."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from discovery.sync.engine.model import Owner
from discovery.sync.engine.records import AdapterSource
from discovery.sync.engine.work_queue import WorkQueue
from discovery.sync.zookeeper.convert import convert
from discovery.sync.zookeeper.unreadable import UnreadableZnodes

KEY = ("default", "web")


@pytest.mark.parametrize("data", [b'{"address": "10.0.0.1"}', b'{"serviceEndpoint": {"host": "10.0.0.1"}}'])
@pytest.mark.parametrize("path", ["a", "web/a", "www/Prod/web/a", "com.example/Web_1/a b", "é/ü/a", f"{'x' * 70}/y/a"])
def test_instance_is_found_in_its_znode_and_each_ancestor(path, data):
    record, names = convert("default", "/s", f"/s/{path}", data), path.split("/")
    for depth in range(1, len(names) + 1):
        znode = "/".join(["/s", *names[:depth]])
        assert UnreadableZnodes(["/s"], [znode], {})(record.key, record.id) == znode


def test_instances_of_other_znodes_are_not_found():
    find = UnreadableZnodes(["/s"], ["/s/db", "/s/web/a"], {"db-2": "/s/db-2"})
    assert [find(("default", service), "b") for service in ("web", "db-2", "dbx")] == ["", "", ""]


def test_protection_is_an_outage_until_keep_stale_ends_it():
    source = AdapterSource(SimpleNamespace(scopes=lambda: ["s"]), Owner("z", kind="zookeeper"), WorkQueue())
    source.scopes[0].replace([])
    source.scopes[0].protect(UnreadableZnodes(["/s"], ["/s/web"], {}))
    assert source.health().connected
    assert source.protects(KEY, "a")
    assert "cannot read /s/web" in source.health().outage
    source.withdraw(source.health().failing)
    assert list(source.take_changes(KEY)) == ["a"]
    assert (source.protects(KEY, "a"), source.health().connected) == (False, True)
