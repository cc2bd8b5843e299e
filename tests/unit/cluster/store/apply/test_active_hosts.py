"""Only the instances of a service's active host are served, whatever else happens."""

import random

import msgspec
import pytest

from discovery.base.command import Put, Revoke, SetHold, SetHostMaintenance, SetService, SetStatus, Stage, Switch
from discovery.base.model import REPLICATED, Service
from discovery.base.reserved_keys import project_keys
from discovery.base.traffic.roles import Project

HOSTS = ("n1", "n2", "n3")


def activate(log, host):
    log(SetService(Service("default", "web", active_host=host)))


def ready_hosts(log):
    return {each.spec.host for each in log.store.all_instances() if each.spec.status == "ready"}


def restore(log, snapshot):
    log(Stage(1, 0, b"".join(snapshot.content()), force=True))
    assert log(Switch(1, 1, f"after-{log.store.revision}", snapshot.head.revision, 10, force=True)).changed


def test_copy_is_not_served_even_if_it_is_the_last_one(log):
    activate(log, "n1")
    for host in HOSTS:
        log.register(host, host=host)
    assert ready_hosts(log) == {"n1"}

    log(Revoke(log.store.instance("default", "web", "n1").lease))
    assert ready_hosts(log) == set()

    activate(log, REPLICATED)
    assert ready_hosts(log) == {"n2", "n3"}


def test_write_that_omits_the_active_host_keeps_it(log):
    activate(log, "n1")
    log.register("n2", host="n2")

    log(SetService(Service("default", "web", publish_not_ready=True)))

    assert log.store.instance("default", "web", "n2").spec.status == "maintenance"


def test_restore_does_not_bring_back_the_former_primary_or_owner(log):
    activate(log, "n1")
    log(Put(project_keys.PREFIX + "shop", msgspec.json.encode(Project("n1"))))
    for host in HOSTS:
        log.register(host, host=host)
    backup = log.store.snapshot()
    activate(log, "n3")
    log(Put(project_keys.PREFIX + "shop", msgspec.json.encode(Project("n3"))))

    restore(log, backup)

    assert ready_hosts(log) == {"n3"}
    assert project_keys.find(log.store.key, "shop") == Project("n3")


def test_restore_keeps_the_step_that_ends_the_replicas(log):
    backup = log.store.snapshot()
    activate(log, "*>n2:n1,n3")

    restore(log, backup)

    assert log.store.service("default", "web").spec.active_host == "*>n2:n1,n3"


@pytest.mark.parametrize("seed", range(10))
def test_no_event_serves_another_host(log, seed):
    choose = random.Random(seed).choice
    active = "n1"
    activate(log, active)
    backup = log.store.snapshot()
    served = set()
    for _ in range(150):
        host = choose(HOSTS)
        name = ("default", "web", choose(("a", "b", "c")))
        lease = record.lease if (record := log.store.instance(*name)) else 0
        match choose(("register", "register", "status", "hold", "host", "revoke", "promote", "backup", "restore")):
            case "register":
                log.register(name[2], host=host, status="ready")
            case "status":
                log(SetStatus(*name, choose(("ready", "ready", "not_ready")), choose((0, lease))))
            case "hold":
                log(SetHold(*name, choose(("drain", "maintenance")), choose(("start", "end", "end"))))
            case "host":
                log(SetHostMaintenance(host, choose((True, False, False))))
            case "revoke":
                log(Revoke(lease))
            case "promote":
                activate(log, active := host)
            case "backup":
                backup = log.store.snapshot()
            case "restore":
                restore(log, backup)
        served |= ready_hosts(log)
        for spec in (each.spec for each in log.store.all_instances()):
            assert spec.is_inactive == (spec.host != active)
            assert spec.status == "maintenance" or not spec.is_inactive
    assert served
