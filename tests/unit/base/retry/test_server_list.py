"""The server list: order, spares, the return to a front, and what a client may learn."""

import random

import pytest

from discovery.base import limits
from discovery.base.retry import server_list
from discovery.base.retry.server_list import FORMER_AFTER_S, RETURN_S, SPARE_AFTER_S, InvalidServer, ServerList, usable
from discovery.cluster.store.apply import restore
from harness.scale import scaled

FRONT = "https://lb:443"
N1, N2, N3, N4 = (f"https://10.0.0.{number}:8500" for number in range(1, 5))


class World:
    """A cluster, the servers that are up, and one client that learns."""

    def __init__(self, configured, members=(N1, N2, N3)):
        self.now, self.history, self.revision = 0.0, "h1", 5
        self.members = list(members)
        self.up = {*members, *configured}
        self.servers = ServerList(configured, lambda: self.now, learns=True)
        self.tried = []

    def headers(self):
        headers = {"x-registry-history": self.history, "x-registry-revision": str(self.revision)}
        if self.servers.request_headers()[server_list.HEADER] != server_list.digest(self.history, self.members):
            headers["x-registry-members"] = " ".join(self.members)
        return headers

    def request(self, after_s=0.0):
        """Make one round of attempts, and return the server that responded."""
        self.now += after_s
        self.tried = []
        for url in self.servers.attempts():
            self.tried.append(url)
            if url in self.up:
                self.servers.admit(url, 200, self.headers())
                return url
            self.servers.failed(url)
        return None

    def replace(self, old, new):
        self.members.append(new)
        self.up.add(new)
        assert self.request()
        self.members.remove(old)
        self.up.remove(old)


@pytest.mark.parametrize("seed", range(scaled(30, 2000)))
def test_client_follows_any_sequence_of_replacements_and_failures(seed):
    chance = random.Random(seed)
    configured = chance.choice([[N1], [N1, N2, N3], [FRONT, N2], [N3, FRONT]])
    world, gone = World(configured), set()
    assert world.request() == configured[0]
    for number in range(10, 40):
        if chance.random() < 0.4:
            gone.add(old := chance.choice(world.members))
            world.replace(old, f"https://10.0.0.{number}:8500")
            assert world.request()
        down = set(chance.sample(sorted(world.up), chance.randrange(3)))
        world.up -= down
        answered = world.request(chance.choice([0, 1, 60]))
        assert answered, "a member is up"
        assert len(world.tried) == len(set(world.tried))
        assert gone.isdisjoint(world.tried)
        if world.tried[0] == configured[0] != answered and FRONT in configured[1:]:
            answered = world.request()  # the front is now the first choice, so a return to it may be due
        assert (world.request(), world.tried) == (answered, [answered]), "it stays with a server that works"
        world.up |= down
        assert set(world.servers.known.members) == set(world.members)


@pytest.mark.parametrize("seed", range(scaled(30, 2000)))
def test_unreachable_members_cost_the_client_of_a_front_at_most_one_attempt_per_round(seed):
    chance, world = random.Random(seed), World([FRONT])
    world.up = {FRONT}
    down_since = None
    for _ in range(60):
        world.now += chance.choice([0.1, 0.5, 5, 100])
        is_up = chance.random() < 0.4 or not world.servers.known.members
        world.up = {FRONT} if is_up else set()
        down_since = None if is_up else down_since or world.now
        assert world.request() == (FRONT if is_up else None)
        assert world.tried[0] == FRONT
        assert len(world.tried) == (1 if is_up or world.now - down_since < SPARE_AFTER_S else 2)


@pytest.mark.parametrize("seed", range(scaled(20, 2000)))
def test_order_is_the_configured_one_with_failures_last(seed):
    chance, urls = random.Random(seed), [N1, N2, N3, N4]
    servers, failed = ServerList(urls, float), []
    for _ in range(50):
        url = chance.choice(urls)
        failed = [other for other in failed if other != url]
        if chance.random() < 0.6:
            failed.append(url)
            servers.failed(url)
        else:
            servers.served(url)
        assert servers.attempts() == [url for url in urls if url not in failed] + failed


def test_client_returns_to_its_front_with_one_request_per_interval():
    world = World([FRONT])
    world.request()
    world.up.remove(FRONT)
    assert (world.request(), world.request(SPARE_AFTER_S)) == (None, N1)
    opened_at = world.now
    assert not world.servers.should_reconnect(opened_at)
    world.now += RETURN_S
    assert world.servers.should_reconnect(opened_at)
    assert [world.servers.attempts()[0] for _ in range(2)] == [FRONT, N1]
    world.up.add(FRONT)
    assert [world.request(1), world.request(RETURN_S), world.request()] == [N1, FRONT, FRONT]
    assert world.servers.should_reconnect(opened_at)
    assert not world.servers.should_reconnect(world.now)


def test_client_does_not_leave_its_first_server_for_a_front_that_comes_after_it():
    world = World([N1, FRONT])
    world.request()
    world.up.remove(N1)
    assert world.request() == FRONT
    world.up = {N1}
    assert world.request() == N1
    world.up.add(FRONT)
    assert world.request(2 * RETURN_S) == N1


def test_front_that_stays_away_is_tried_less_and_less():
    world = World([FRONT, N1])
    world.request()
    world.up.remove(FRONT)
    attempts = sum(world.request(10) == N1 and FRONT in world.tried for _ in range(8640))
    assert 86_400 / server_list.RETURN_S_MAX <= attempts < 200


def test_front_without_a_leader_does_not_get_the_client_back():
    world = World([FRONT, N1])
    world.request()
    world.servers.failed(FRONT)
    with pytest.raises(InvalidServer, match="no contact with a leader"):
        world.servers.admit(FRONT, 200, {"x-registry-staleness-ms": "9000"})
    assert world.servers.order()[0] == N1


def test_former_server_is_tried_only_in_an_outage_and_can_lead_to_a_rebuilt_cluster():
    world = World([N1])
    world.request()
    world.replace(N1, N4)
    world.request()
    world.up = set()
    assert (world.request(RETURN_S), sorted(world.tried)) == (None, [N2, N3, N4])
    assert (world.request(FORMER_AFTER_S), world.tried[-1]) == (None, N1)
    assert (world.request(1), N1 in world.tried) == (None, False)
    world.up, world.members, world.history = {N1}, [N1], "h2"
    assert (world.request(RETURN_S), world.servers.urls) == (N1, [N1])


def test_one_surviving_address_leads_to_a_restored_cluster():
    world = World([N1])
    world.request()
    world.up, world.members, world.history, world.revision = {N3}, [N3, N4], "h2", restore.STEP + 5
    assert (world.request(), world.servers.urls) == (N3, [N3, N4])
    assert restore.STEP == server_list.RESTORED_REVISION


def test_configured_address_that_is_no_longer_advertised_stays_if_only_it_works():
    world = World([N1], [N1])
    world.request()
    world.members = [N2]
    assert [world.request(), world.request(), world.request(FORMER_AFTER_S), world.request()] == [N1, None, N1, N1]


@pytest.mark.parametrize(
    ("status", "headers", "reason"),
    [
        (200, {}, "not a discovery server"),
        (200, {"x-registry-history": "other", "x-registry-members": N4}, "another cluster"),
        (401, {"x-registry-history": "other", "x-registry-revision": "9" * 5000}, "another cluster"),
        (403, {"x-registry-history": "h1"}, "status 403"),
    ],
    ids=["stranger", "other cluster", "huge revision", "other policy"],
)
def test_response_from_a_learned_address_is_checked(status, headers, reason):
    world = World([FRONT])
    world.request()
    with pytest.raises(InvalidServer, match=reason):
        world.servers.admit(N2, status, headers)
    assert world.servers.known.members == (N1, N2, N3)


def test_other_cluster_at_a_configured_server_replaces_the_members_only_once_they_are_gone():
    world = World([N1])
    world.request()
    world.history, world.members = "other", [N1, N4]
    world.request()
    assert world.servers.urls == [N1, N2, N3]
    world.servers.failed(N2)
    world.servers.failed(N3)
    world.request()
    assert world.servers.urls == [N1, N4]


@pytest.mark.parametrize(
    ("configured", "advertised", "expected"),
    [
        ("https://a:1", "http://b:1 https://C HTTPS://c:443", "https://c:443"),
        ("http://127.0.0.1:1 https://a:1", "http://b:1", ""),
        ("http://lb:1", "http://b:1 https://c:1 http://127.0.0.1:2 https://[::1]:2", "http://b:1 https://c:1"),
        ("http://127.0.0.1:1", "http://b:1 http://127.0.0.1:2 https://c:1", "https://c:1"),
        ("http://localhost:1", "http://127.0.0.1:1 http://127.0.0.1:2", "http://localhost:1 http://127.0.0.1:2"),
        ("http://a", "http://a:80 http://0.0.0.0:1 http://[::]:1 ftp://b http://[ http://ü:1 http://b:0", "http://a"),
    ],
    ids=["no downgrade", "mixed", "load balancer", "tunnel", "loopback cluster", "invalid"],
)
def test_usable_members(configured, advertised, expected):
    assert usable(configured.split(), advertised.split()) == expected.split()


def test_number_of_members_is_limited():
    assert len(usable([N1], [f"https://n{number}" for number in range(500)])) == limits.PEERS_MAX


def test_stored_members_are_checked_against_the_new_configuration():
    plain = ServerList(["http://a:1"], float)
    plain.learn("h1", ["http://a:1", "http://b:1"])
    plain.learn("h1", ["http://b:1", "https://c:1"])
    for configured, expected in (
        (["http://a:1"], ["http://b:1", "https://c:1"]),
        (["https://d:1"], ["https://d:1", "https://c:1"]),
    ):
        servers = ServerList(configured, float)
        servers.resume(plain.known)
        assert servers.order() == expected


def behind_balancer(configured):
    world = World(configured, members=(N1, N2, N3, server_list.EXTERNAL + FRONT))
    world.up = set(configured)
    assert world.request() == configured[0]
    return world


@pytest.mark.parametrize("seed", range(scaled(10, 500)))
def test_client_of_the_external_url_rarely_tries_members_and_returns_at_once(seed):
    chance, world = random.Random(seed), behind_balancer([FRONT])
    world.up.clear()
    attempts_at_members = 0
    for _ in range(chance.randrange(200)):
        world.request(chance.random())
        attempts_at_members += len(world.tried) - 1
        assert attempts_at_members <= world.now / RETURN_S
    world.up.add(FRONT)
    world.request()
    assert world.tried == [FRONT]


@pytest.mark.parametrize(("configured", "other_way"), [(FRONT, N1), (N1, FRONT)])
def test_client_takes_the_other_way_in_a_long_outage(configured, other_way):
    world = behind_balancer([configured])
    world.up = {other_way}
    assert world.request() is None
    assert world.request(RETURN_S) == other_way
    world.request()
    assert world.tried == [other_way]


def test_new_external_url_is_used_at_once_after_a_restart():
    world, new = behind_balancer([FRONT]), "https://new.example.com:443"
    world.members[-1] = server_list.EXTERNAL + new
    world.request()
    restarted = World([FRONT], world.members)
    restarted.servers.resume(world.servers.known)
    restarted.up = {new}
    assert restarted.request() == new


def test_members_are_ordinary_spares_once_the_external_url_is_removed():
    world = behind_balancer([FRONT])
    world.members.pop()
    assert world.request() == FRONT
    world.up = {N1}
    world.request()
    assert world.request(SPARE_AFTER_S) == N1
