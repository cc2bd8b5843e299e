"""Agent liveness on five hosts: a dead host loses its local services and locks, and a restart loses nothing.

``AGENT_RESTARTS`` sets the number of restarts in the long tests.
"""

import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from harness.cluster.processes import ahead_of_other_tests
from harness.consul.deployment import NAMES, Deployment, deployment
from harness.consul.host import Host
from harness.waiting import eventually

RESTARTS = int(os.environ.get("AGENT_RESTARTS", "50"))
DETECTION_S_MAX = 15
TTL_S = 12
OUTAGE_S = 2 * TTL_S


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Deployment]:
    """Run five hosts. Each has a local service ``web`` and holds the lock ``local/NAME`` with a default session."""
    with deployment(tmp_path, "discovery") as site:
        for host in site:
            host.call("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})
            lock(host, f"local/{host.name}")
        yield site


def lock(client: Host, key: str, to: Host | None = None, **fields: Any) -> None:
    session = client.call("PUT", "/v1/session/create", {"LockDelay": "0s", **fields}, to=to)["ID"]
    assert client.call("PUT", f"/v1/kv/{key}?acquire={session}", b"", to=to) is True


def add_survivors(victim: Host, remote: Host) -> set[str]:
    """Register through the victim's agent what must outlive it, and return the locked keys."""
    remote.call("PUT", "/v1/agent/service/register", {"Name": "far", "ID": f"far-{victim.name}"}, to=victim)
    lock(remote, f"remote/{victim.name}", to=victim)
    lock(victim, f"unchecked/{victim.name}", Checks=[])
    return {f"remote/{victim.name}", f"unchecked/{victim.name}"}


def passing(observer: Host, service: str) -> set[str]:
    return {entry["Node"]["Node"] for entry in observer.call("GET", f"/v1/health/service/{service}?passing")}


def locked(observer: Host) -> set[str]:
    return {entry["Key"] for entry in observer.call("GET", "/v1/kv/?recurse&stale") if entry.get("Session")}


def in_dns(observer: Host, service: str) -> set[str]:
    return set(observer.query(f"{service}.service.consul", tcp=True).addresses)


def liveness_revisions(observer: Host) -> dict[str, int]:
    """Return the revision of each agent's check. Even a brief failure changes it for good."""
    checks = observer.call("GET", "/v1/health/state/any")
    return {check["Node"]: check["ModifyIndex"] for check in checks if check["CheckID"] == "serfHealth"}


def wait_gone(site: Deployment, victims: Sequence[Host], observer: Host, surviving_locks: set[str]) -> None:
    """Wait until exactly the victims' local services and locks are gone."""
    alive = [host for host in site if host not in victims]
    expected = (
        {host.name for host in alive},
        {host.address for host in alive},
        {f"local/{host.name}" for host in alive} | surviving_locks,
    )
    eventually(lambda: (passing(observer, "web"), in_dns(observer, "web"), locked(observer)) == expected, 90)


def test_dead_hosts_lose_only_their_local_services_and_locks(site: Deployment) -> None:
    """The leader's host and an edge's host die together, while the other edge restarts."""
    victims, observer = [site.leader(), site["n4"]], site["n5"]
    surviving_locks = {key for victim in victims for key in add_survivors(victim, observer)}
    before = liveness_revisions(observer)
    with ahead_of_other_tests():
        observer.restart_agent(graceful=True)
    for victim in victims:
        victim.kill()
    wait_gone(site, victims, observer, surviving_locks)
    dead = {victim.name for victim in victims}
    assert (passing(observer, "far"), in_dns(observer, "far")) == (dead, {observer.address})
    assert {name for name, revision in liveness_revisions(observer).items() if revision != before[name]} == dead
    agents = observer.call("GET", "/api/v1/agents")["agents"]
    assert {agent["name"] for agent in agents if agent["status"] == "failed"} == dead
    site["n4"].boot()
    eventually(lambda: site["n4"].address in in_dns(observer, "web"), what="the service to return with its host")


@pytest.mark.long
@pytest.mark.parametrize("role", ["edge", "follower", "leader"])
def test_dead_host_is_gone_within_15_seconds(site: Deployment, role: str) -> None:
    leader, observer = site.leader(), site["n5"]
    follower = next(host for host in site.servers if host is not leader)
    victim = {"edge": site["n4"], "follower": follower, "leader": leader}[role]
    surviving_locks = add_survivors(victim, observer)
    killed = time.monotonic()
    victim.kill()
    wait_gone(site, [victim], observer, surviving_locks)
    elapsed_s = time.monotonic() - killed
    print(f"{role}: gone after {elapsed_s:.1f} s")
    assert elapsed_s < DETECTION_S_MAX
    assert passing(observer, "far") == {victim.name}


def assert_nothing_failed(site: Deployment, before: dict[str, int]) -> None:
    time.sleep(TTL_S + 3)  # a lease that was not renewed needs this long to show
    assert liveness_revisions(site.leader()) == before
    assert (passing(site["n5"], "web"), locked(site["n5"])) == (set(NAMES), {f"local/{name}" for name in NAMES})


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("role", ["leader", "edge"])
def test_restarts_remove_nothing(site: Deployment, role: str) -> None:
    before = liveness_revisions(site.leader())
    for number in range(RESTARTS):
        host = site.leader() if role == "leader" else site["n4"]
        host.restart_agent(graceful=role == "edge" and number % 2 == 1)
        assert eventually(lambda: liveness_revisions(site.leader())) == before, f"after restart {number + 1}"
    assert_nothing_failed(site, before)


@pytest.mark.long
def test_quorum_outage_removes_nothing(site: Deployment) -> None:
    leader = site.leader()
    before = liveness_revisions(leader)
    followers = [host for host in site.servers if host is not leader]
    for host in followers:
        host.kill()
    time.sleep(OUTAGE_S)
    for host in followers:
        site.network.plug(host.number)
        host.agent.start()
    for host in followers:
        host.agent.wait_ready()
    assert_nothing_failed(site, before)
