"""How the container process learns its roles, from its daemon and from the leader."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.base.traffic.roles import Project, Roles
from discovery.client.protocol import Unreachable
from discovery.containers.model.host_roles import HostRoles
from discovery.containers.network.process import project_roles
from harness.waiting import until

DB = {"com.docker.compose.project": "shop", "com.docker.compose.service": "db", "com.docker.compose.oneoff": "False"}


def active_on(host, revision, history="first"):
    return Roles(history, revision, True, {"shop": Project()}, {"shop/db": host}, ("shop/db",))


class Leader:
    def __init__(self):
        self.roles = None
        self.bodies = []
        self.knows_copy = True

    async def send(self, method, path, body, timeout_s):
        self.bodies.append(body)
        if self.roles is None:
            raise Unreachable("no leader")
        if body.get("taken") and not self.knows_copy:
            return SimpleNamespace(ok=False, status=409, error_text=lambda: "n1 reports no container of db.blog")
        return SimpleNamespace(ok=True, status=200, value=msgspec.to_builtins(self.roles))


@pytest.fixture
async def booted(tmp_path, monkeypatch):
    """A host that was the active one of two, and has just booted without a leader."""
    monkeypatch.setattr(project_roles, "RETRY_S", 0.001)
    before = HostRoles(active_on("n1", 10), "n1").in_boot("second")
    leader = Leader()
    roles = project_roles.ProjectRoles(leader, SavedCopy(StateFile(tmp_path / "roles", before), ""), lambda: None)
    task = asyncio.create_task(roles.run())
    await until(lambda: leader.bodies)
    yield roles, leader
    task.cancel()


@pytest.mark.parametrize(("host", "role"), [("n1", "active"), ("n2", "inactive")])
async def test_only_the_leader_ends_the_wait_after_a_boot(booted, host, role):
    roles, leader = booted
    roles.offer(active_on("n1", 11))  # the daemon's own copy is as old as the file
    assert roles.saved.value.of(DB) == "waiting"
    assert "no leader" in next(roles.conditions()).what

    leader.roles = active_on(host, 20)
    await until(lambda: roles.saved.value.of(DB) == role)
    roles.offer(active_on("n1", 12))

    assert roles.saved.value.of(DB) == role
    assert list(roles.conditions()) == []
    assert not any(body["saved"] for body in leader.bodies)


async def test_new_history_is_adopted_only_after_the_cluster_has_got_the_saved_roles(booted):
    roles, leader = booted

    leader.roles = active_on("n1", 5, history="second")
    await until(lambda: roles.saved.value.cluster.history == "second")

    assert leader.bodies[-1]["saved"]["revision"] == 10


async def test_refused_takeover_is_repeated_and_holds_up_no_other_service(booted):
    roles, leader = booted
    roles.saved.set(roles.saved.value.taking("blog/db"))
    leader.knows_copy = False
    leader.roles = active_on("n1", 20)

    await until(lambda: roles.saved.value.of(DB) == "active")
    assert roles.saved.value.taken == ("blog/db",)
    assert "no container of db.blog" in next(roles.conditions()).what

    leader.knows_copy = True
    await until(lambda: not roles.saved.value.taken)


async def test_standby_that_boots_alone_names_the_local_promotion_until_a_leader_responds(tmp_path, monkeypatch):
    monkeypatch.setattr(project_roles, "RETRY_S", 0.001)
    cluster = Roles("first", 10, True, {"shop": Project()}, {"shop/db": "n1"})
    saved = SavedCopy(StateFile(tmp_path / "roles", HostRoles(cluster, "n2").in_boot("second")), "")
    leader = Leader()
    roles = project_roles.ProjectRoles(leader, saved, lambda: None)
    roles.follow([DB])
    task = asyncio.create_task(roles.run())

    [condition] = await until(lambda: list(roles.conditions()))
    assert condition.name == "awaits_role"
    assert "promote db.shop --local" in condition.remedy

    leader.roles = cluster
    await until(lambda: not list(roles.conditions()))
    task.cancel()
