"""When a sidecar renews its certificate, and which callers it admits."""

import contextlib
import json

import pytest

from discovery.base.access import mesh
from discovery.cli.common.targets import Service
from discovery.client import errors
from discovery.client.instance import Instance
from discovery.client.protocol import Response, Unreachable
from discovery.client.runner import drive
from discovery.integrations.envoy.mesh import envoy_config, updates
from discovery.integrations.envoy.mesh.folder import Folder
from discovery.integrations.envoy.mesh.plan import Upstream
from discovery.security import ca, identity

WEB = Service("default", "web")
HOUR_S = 3600


class Host:
    """A sidecar's certificate, its clock, and a server that signs."""

    def __init__(self, folder):
        self.folder, self.now, self.version, self.lifetime_s, self.changes = folder, 1_800_000_000, "a", 72 * HOUR_S, 0
        self.is_down, self.server_ahead_s, self.avoided = False, 0, []
        self._authority = ca.new_authority("test", 365, self.now)
        self.restart()

    def restart(self):
        self.certificate = updates.Certificate(WEB, self.folder, lambda: self.now, self._count, self.avoided.append)

    def _count(self):
        self.changes += 1

    def step(self):
        return drive(self.certificate.step(), self._respond)

    def _respond(self, request):
        if self.is_down:
            raise Unreachable("down")
        body = {"version": self.version, "check_after": 10}
        if request.method == "POST":
            pem, key = self._authority.cert.decode(), self._authority.key.decode()
            names = mesh.identity(*WEB), "web.default.svc.test"
            csr = json.loads(request.body)["csr"]
            now = self.now + self.server_ahead_s
            chain, _ = identity.sign(identity.Issuer(pem, "", pem), key, csr, *names, self.lifetime_s, now)
            body |= {"certificate": chain, "ca": pem, "renew_after": self.lifetime_s / 3}
        return Response(200, {}, json.dumps(body).encode(), "server")


@pytest.fixture
def host(tmp_path):
    with contextlib.closing(Folder(tmp_path, WEB)) as folder:
        host = Host(folder)
        assert host.step() == updates.CHECK_S
        yield host


@pytest.mark.parametrize(("hours", "changes"), [(23, 1), (24, 2), (500, 2)])
def test_renewal_follows_the_wall_clock_of_a_suspended_host(host, hours, changes):
    host.now += hours * HOUR_S
    assert host.step() <= updates.CHECK_S
    assert host.changes == changes


def test_certificate_from_the_future_is_replaced(host):
    host.now -= 2 * HOUR_S
    host.step()
    assert host.changes == 2


def test_expired_certificate_is_rejected_and_its_server_avoided(host):
    before = host.folder.read(mesh.IDENTITY_FILE)
    host.version, host.server_ahead_s = "b", -100 * HOUR_S
    with pytest.raises(errors.Unavailable, match="is not valid now"):
        host.step()
    assert host.folder.read(mesh.IDENTITY_FILE) == before
    assert host.avoided == ["server"]


def test_certificate_of_a_server_whose_clock_is_behind_is_renewed_before_it_expires(host):
    host.version, host.server_ahead_s = "b", -70 * HOUR_S
    host.step()
    host.now, host.server_ahead_s = host.now + 1.5 * HOUR_S, 0
    host.step()
    assert host.certificate.expires == host.now + 72 * HOUR_S


def test_certificate_of_a_server_whose_clock_was_ahead_is_replaced_at_the_next_renewal(host):
    host.version, host.server_ahead_s = "b", 2400 * HOUR_S
    host.step()
    host.now, host.server_ahead_s = host.now + 24 * HOUR_S, 0
    host.step()
    assert host.certificate.expires == host.now + 72 * HOUR_S


def test_change_of_the_cas_causes_a_renewal(host):
    host.version, host.lifetime_s = "b", HOUR_S
    host.step(), host.step()
    assert (host.changes, host.certificate.expires) == (2, host.now + HOUR_S)


def test_short_certificate_of_a_node_without_a_leader_does_not_replace_a_longer_one(host):
    before, host.lifetime_s = host.folder.read(mesh.IDENTITY_FILE), HOUR_S
    host.restart()
    host.step()
    assert host.folder.read(mesh.IDENTITY_FILE) == before
    host.now += 71.5 * HOUR_S
    host.step()
    assert host.certificate.expires == host.now + HOUR_S


def test_saved_certificate_survives_a_restart_during_an_outage(host):
    host.is_down = True
    host.step()
    host.restart()
    with pytest.raises(Unreachable):
        host.step()
    assert host.certificate.expires == host.now + 72 * HOUR_S


@pytest.mark.parametrize("name", [mesh.IDENTITY_FILE, mesh.CA_FILE])
def test_damaged_file_is_replaced_at_a_restart(host, name):
    host.folder.write(name, b"damaged")
    host.restart()
    assert host.certificate.expires is None
    host.step()
    assert ca.describe(host.folder.read(name))


def test_server_without_a_leader_does_not_replace_a_known_list():
    admission = updates.Admission(None)
    for allowed, is_current, expected in (("a", False, "a"), ("b", False, "a"), ("c", True, "c")):
        admission.report((allowed,), 0, is_current=is_current)
        assert admission.allowed == (expected,)


def test_list_from_before_the_expiry_admits_nobody_until_it_is_confirmed():
    admission = updates.Admission(("a",))
    admission.report(("a",), 50, is_current=True)
    assert admission.decide(100, 99).is_open
    assert not admission.decide(100, 100).is_open
    admission.report(("a",), 110, is_current=False)
    assert not admission.decide(200, 120).is_open  # renewed
    admission.report(("a",), 130, is_current=True)
    assert admission.decide(200, 130).is_open


def test_entry_keeps_its_chain_only_while_the_list_admits_it():
    admission = updates.Admission(("a/web", "b/db"))
    for allowed, chains in (("a/*", "a/* a/web"), ("a/* c/x", "a/* a/web c/x"), ("c/y", "c/y"), ("a/*", "a/*")):
        admission.report(tuple(allowed.split()), 0, is_current=True)
        assert sorted(admission.decide(100, 0).entries) == chains.split()


def test_only_a_lasting_refusal_of_the_token_denies_everyone_until_a_leader_confirms_the_list():
    admission = updates.Admission(("a/web",))
    assert not admission.refuse(0)
    admission.report(("a/*",), 1, is_current=True)
    assert [admission.refuse(at) for at in (10, 11, 12, 13)] == [False, False, True, False]
    admission.report(("a/*",), 14, is_current=False)
    assert admission.decide(100, 14).entries == ()
    assert admission.decide(100, 14).is_refused
    admission.report(("a/*",), 15, is_current=True)
    assert admission.decide(100, 15).entries == ("a/*",)
    assert not admission.decide(100, 15).is_refused


def endpoint(address, health="HEALTHY"):
    return {"endpoint": {"address": address}, "health_status": health}


def test_last_endpoints_stay_beside_those_of_a_backup_until_one_returns_or_the_time_is_over(host):
    upstream, last = Upstream(WEB, "http"), []

    def stored(addresses, since_outage_s):
        body = {"resources": [{"endpoints": [{"lb_endpoints": [*map(endpoint, addresses)]}]}]}
        response = Response(200, {}, json.dumps(body).encode(), "server")
        drive(updates.fetch_endpoints(upstream, host.folder, lambda: since_outage_s, last), lambda _: response)
        [resource] = json.loads(host.folder.read(envoy_config.endpoints_file(upstream)))["resources"]
        return "".join(each["endpoint"]["address"] for each in resource["endpoints"][0]["lb_endpoints"])

    assert stored("ab", 100) == "ab"
    assert stored("x", 0) == "xab"
    assert stored("x", 1) == "xab"
    assert stored("a", 2) == "a"
    assert stored("x", 3) == "xa"
    assert stored("x", updates.RETURN_S) == "x"


@pytest.mark.parametrize(
    ("health", "since_outage_s", "stored"), [("HEALTHY", 0, 1), ("DRAINING", 0, None), ("DRAINING", 10, 0)]
)
def test_only_ready_endpoints_are_stored_and_the_last_outlast_an_outage(host, health, since_outage_s, stored):
    upstream = Upstream(WEB, "http")
    body = {"resources": [{"endpoints": [{"lb_endpoints": [{**endpoint("a", health), "metadata": {}}]}]}]}
    response = Response(200, {}, json.dumps(body).encode(), "server")
    drive(updates.fetch_endpoints(upstream, host.folder, lambda: since_outage_s, []), lambda _: response)
    text = host.folder.read(envoy_config.endpoints_file(upstream))
    assert (text.count(b"health_status") if text else None, b"metadata" in text) == (stored, False)


def test_wildcard_is_no_denial_of_the_entries_that_it_covers():
    wide, narrow = updates.Decision(("a/*",), True), updates.Decision(("a/web",), True)
    assert (wide.includes(narrow), narrow.includes(wide)) == (True, False)


def test_missing_mesh_port_is_logged_at_each_change():
    lines = []
    presence = updates.Presence(Upstream(Service("default", "api"), "http"), lines.append)
    for names in ("mesh-http", "", "", "http", "mesh-pg envoy-metrics", "mesh-http", "mesh-http"):
        ports = dict.fromkeys(names.split(), 1)
        presence.report([Instance("default", "api", "a", ("10.0.0.1",), ports=ports)] if ports else [])
    reasons = ["check its name", "only plain ports", "its mesh ports are pg;", "has an instance now"]
    assert [reason in line for reason, line in zip(reasons, lines, strict=True)] == [True] * 4
    assert lines[0].endswith("see `discovery explain default/api`")


def test_task_backs_off_and_logs_each_kind_of_failure_once():
    outcomes, lines = [Unreachable("down"), errors.Unavailable("busy"), errors.Forbidden("no"), None], []

    def step():
        yield from ()
        if error := outcomes.pop(0):
            raise error
        return 7

    pauses = updates.Task("work", step, lines.append).repeat()
    assert [next(pauses).seconds for _ in range(4)] == [0.1, 0.2, 0.4, 7]
    assert lines == ["cannot work, retrying: down", "cannot work, retrying: no", "can work again"]
