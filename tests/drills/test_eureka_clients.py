"""Spring Cloud Netflix and py_eureka_client use a secured cluster, with the settings of the guide.

The Spring service ``orders`` and the Python service ``stock`` each run on the machine ``app``, which reaches the nodes
over HTTPS, and on an edge. They keep their default intervals, and run from the first test to the last.
"""

import json
import re
import signal
import sys
import time
from collections.abc import Iterator

import pytest

from harness.cluster.requirements import require_toolchain
from harness.cluster.walkthrough import EDGE, Operator, operating
from harness.eureka.programs import Program, name_hosts, python_app, spring_app
from harness.guides import Page
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.system, pytest.mark.timeout(900)]

GUIDE = Page("integrations/eureka/guide.md")
HOSTS = ("app", EDGE)
SERVICES = ("orders", "stock")
HEARTBEAT_S, TTL_S, QUIET_S = 30, 90, 600
WAIT_S = 240


class Site:
    """The cluster, and the applications that run on it."""

    def __init__(self, operator: Operator) -> None:
        self.operator = operator
        name_hosts(list(operator.machines.values()))
        for step in GUIDE.blocks("Connect a Spring application", "sh")[0].steps():
            operator.step(step)
        self._tokens = {"orders": operator.path("orders.token").read_text().strip()}
        self.apps = [self.spring(host, "orders", 8080) for host in HOSTS]
        self.apps += [self.python(host, "stock", 8081) for host in HOSTS]
        for app in self.apps:
            app.wait_ready()
        self.started = time.monotonic()

    def token(self, service: str) -> str:
        if service not in self._tokens:
            rules = f"--allow register:default/{service} --allow read:default"
            self._tokens[service] = self.operator.run(f"discovery tokens create {service} {rules}")
        return self._tokens[service]

    def urls(self, host: str, service: str) -> str:
        title = "Connect through an edge" if host == EDGE else "Connect a Spring application"
        [block] = GUIDE.blocks(title, "properties")
        joined = re.sub(r"\\\n *", "", block.text)
        [urls] = re.findall(r"defaultZone=(.+)", joined)
        return self.operator.localize(urls).replace("${TOKEN}", self.token(service))

    def spring(self, host: str, service: str, port: int, *settings: str) -> Program:
        trust = None if host == EDGE else self.operator.path("trust.p12")
        return spring_app(self.operator.machines[host], service, port, self.urls(host, service), *settings, trust=trust)

    def python(self, host: str, service: str, port: int) -> Program:
        trust = [] if host == EDGE else [f"SSL_CERT_FILE={self.operator.path('/etc/discovery/ca.pem')}"]
        return python_app(self.operator.machines[host], service, port, self.urls(host, service), *trust)

    def in_dns(self, service: str) -> set[str]:
        """Return the hosts that the edge's DNS has for a service."""
        addresses = self.operator.run(f"dig @127.0.0.1 -p 8600 +short {service}.default.svc.cluster.local", EDGE)
        return {name for name, host in self.operator.machines.items() if host.address in addresses.split()}

    def wait_in_dns(self, app: Program) -> None:
        try:
            eventually(lambda: app.host.name in self.in_dns(app.name), WAIT_S, f"{app.name} on {app.host.name} in DNS")
        except TimeoutError as error:
            error.add_note(self.operator.run(f"discovery instances {app.name} --json"))
            error.add_note(app.log)
            raise

    def wait_known(self, service: str, count: int) -> None:
        """Wait until every application has fetched this number of instances that are up."""
        for app in self.apps:
            what = f"{count} of {service} at {app.name} on {app.host.name}"
            eventually(lambda: app.count(service) == count, WAIT_S, what, poll_s=0.3)  # noqa: B023

    def wait_served_by(self, service: str, *hosts: str) -> None:
        """Wait until the calls of every application reach exactly these hosts."""
        self.wait_known(service, len(hosts))
        for app in self.apps:
            what = f"calls from {app.name} on {app.host.name} to {service} on {hosts}"
            eventually(lambda: {app.call(service) for _ in range(12)} == set(hosts), WAIT_S, what, poll_s=0.3)  # noqa: B023


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Iterator[Site]:
    require_toolchain("keytool")
    with operating(tmp_path_factory.mktemp("eureka"), "n1", nodes=3, edge=True, others=["app"]) as operator:
        site = Site(operator)
        yield site
        for app in site.apps:
            print(f"--- warnings of {app.name} on {app.host.name}", *app.warnings(), sep="\n")


def test_applications_register_and_call_each_other(site):
    for service in SERVICES:
        site.wait_served_by(service, *HOSTS)
        assert site.in_dns(service) == set(HOSTS)


def test_applications_call_a_native_instance(site):
    host = site.operator.machines["n2"]
    (host.folder / "home/www").mkdir()
    (host.folder / "home/www/index.html").write_text("served by n2")
    server = f"{sys.executable} -m http.server --directory www 8080"
    host.start(f"exec discovery run native --port 8080 --check-tcp 8080 -- {server}", "native.log")

    site.wait_served_by("native", "n2")


@pytest.mark.parametrize(("drained", "other"), [HOSTS, HOSTS[::-1]])
def test_drain_outlasts_heartbeats(site, drained, other):
    address = site.operator.machines[drained].address
    override = f"http://eureka:{site.token('orders')}@localhost:8500/eureka/apps/ORDERS/{drained}:orders:8080/status"

    site.operator.run(f"curl -X PUT '{override}?value=OUT_OF_SERVICE'", EDGE)
    site.operator.run(f"discovery drain stock --address {address}")

    for service in SERVICES:
        eventually(lambda: site.in_dns(service) == {other})  # noqa: B023
    throughout(lambda: site.in_dns("orders") == site.in_dns("stock") == {other}, HEARTBEAT_S + 5, "the drain")
    for service in SERVICES:
        site.wait_served_by(service, other)

    site.operator.run(f"curl -X DELETE '{override}?value=UP'", EDGE)
    site.operator.run(f"discovery undrain stock --address {address}")

    for service in SERVICES:
        site.wait_known(service, 2)


def test_stopped_applications_deregister_and_killed_ones_expire(site):
    [block] = GUIDE.blocks("Shorten the caches")
    short = [f"--{line}" for line in block.text.splitlines()]
    python = [site.python(host, "mail", 8083) for host in HOSTS]
    spring = [site.spring(host, "billing", 8082, *short) for host in HOSTS]
    site.wait_served_by("billing", *HOSTS)
    site.wait_served_by("mail", *HOSTS)

    for app in python + spring:
        app.stop(signal.SIGKILL)

    # The edge sees its own port close. The machine "app" has no agent, so only the lease removes its instances.
    eventually(lambda: site.in_dns("mail") == {"app"}, 20, "the mark of the closed port")
    eventually(lambda: not site.in_dns("billing"), 20, "the expiry of the short leases")
    assert site.in_dns("mail") == {"app"}
    eventually(lambda: not site.in_dns("mail"), TTL_S, "the expiry of the default leases")
    site.wait_known("billing", 0)
    site.wait_known("mail", 0)

    again = [site.python(host, "mail", 8083) for host in HOSTS] + [site.spring(host, "billing", 8082) for host in HOSTS]
    for app in again:
        site.wait_in_dns(app.wait_ready())
    for app in again:
        app.stop()

    eventually(lambda: site.in_dns("billing") == site.in_dns("mail") == set(), 10, "the deregistration")
    assert [line for app in python + spring + again for line in app.warnings()] == []


def test_no_warning_in_ten_minutes(site):
    remaining_s = site.started + QUIET_S - time.monotonic()

    throughout(lambda: site.in_dns("orders") == site.in_dns("stock") == set(HOSTS), remaining_s, "the registrations")

    assert [line for app in site.apps for line in app.warnings()] == []


def test_applications_stay_registered_through_a_leader_kill(site):
    for service in SERVICES:
        site.wait_served_by(service, *HOSTS)
    credentials = '--cacert /etc/discovery/ca.pem -H "Authorization: Bearer $(cat /etc/discovery/operator.token)"'
    leader = json.loads(site.operator.run(f"curl {credentials} https://localhost:8500/api/v1/cluster"))["leader"]

    site.operator.machines[leader].power_off()

    def is_served() -> bool:
        assert site.in_dns("orders") == site.in_dns("stock") == set(HOSTS)
        assert {app.call(service) for app in site.apps for service in SERVICES} <= set(HOSTS)
        return True

    throughout(is_served, TTL_S + HEARTBEAT_S)
    assert [line for app in site.apps if app.host.name == EDGE for line in app.warnings()] == []
