"""The commands of the Eureka guide start an application, and move running ones from a real Eureka server."""

import contextlib
import threading
from collections import Counter
from collections.abc import Iterator, Sequence

import pytest

from harness.cluster.mesh import get
from harness.cluster.requirements import require_client, require_tool, require_toolchain
from harness.cluster.walkthrough import EDGE, Operator, operating
from harness.eureka.programs import SERVER_PORT, START_S, Program, eureka_server, name_hosts, python_app, spring_app
from harness.guides import Page
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.system, pytest.mark.timeout(900)]

GUIDE = Page("integrations/eureka/guide.md")
MIGRATION = Page("integrations/eureka/migration.md")
SERVICES = ("orders", "stock")
OLD_URL = f"http://{EDGE}:{SERVER_PORT}/eureka/"
FETCH_S = 30
OUTLAST_S = 90 + FETCH_S + 5  # longer than a lease and a fetch, so that a lost instance would show
WAIT_S = 240


def test_example(tmp_path):
    require_toolchain("keytool")
    with operating(tmp_path, "n1", nodes=3) as operator:
        name_hosts(list(operator.machines.values()))
        operator.path("orders.jar").symlink_to(require_client("eureka-client.jar"))
        operator.run("export SPRING_APPLICATION_NAME=orders")
        [properties] = GUIDE.blocks("Connect a Spring application", "properties")
        *steps, query = GUIDE.steps("Connect a Spring application")

        operator.write(properties.file, properties.text)
        for step in steps:
            operator.step(step)
        eventually(lambda: get(operator.host, 8080).status == 200, START_S, "the start of the JVM", poll_s=0.3)
        operator.step(query)
        operator.resolves("orders.default.svc.cluster.local", "10.0.0.1")

        drain, undrain = GUIDE.steps("Drain an instance")
        operator.step(drain)
        operator.resolves("orders.default.svc.cluster.local")
        operator.step(undrain)
        operator.resolves("orders.default.svc.cluster.local", "10.0.0.1")


@contextlib.contextmanager
def calling(apps: Sequence[Program]) -> Iterator[Counter[str]]:
    """Have each application call each service during the block. Count the hosts that served, and the errors."""
    results, done = Counter[str](), threading.Event()

    def call() -> None:
        while not done.wait(0.25):
            for app in apps:
                try:
                    results.update(app.call(service) for service in SERVICES)
                except OSError as error:
                    results[repr(error)] += 1

    thread = threading.Thread(target=call)
    thread.start()
    try:
        yield results
    finally:
        done.set()
        thread.join()
        print(f"calls: {dict(results)}")


@pytest.fixture
def operator(tmp_path) -> Iterator[Operator]:
    """An operator on the host of the Eureka server, which has joined as an edge."""
    require_tool("nginx", "nginx-light")
    require_tool("jq", "jq")
    with operating(tmp_path, EDGE, others=["a"]) as operator:
        name_hosts(list(operator.machines.values()))
        operator.run("mkdir /var/lib/nginx")  # part of the package, but the machine's /var/lib is empty
        yield operator


def start_on_eureka(operator: Operator) -> tuple[Program, list[Program]]:
    """Start Eureka, and a Spring and a Python application on ``a`` that know each other through it."""
    eureka, host = eureka_server(operator.host).wait_ready(), operator.machines["a"]
    apps = [python_app(host, "stock", 8081, OLD_URL), spring_app(host, "orders", 8080, OLD_URL)]
    eventually(lambda: all(app.count(service) for app in apps for service in SERVICES), WAIT_S, poll_s=0.3)
    return eureka, apps


def switch(operator: Operator, eureka: Program) -> None:
    operator.follow(MIGRATION, "Prepare")
    copy, stop, proxy = MIGRATION.steps("Switch")
    operator.step(copy)
    assert stop.command == "systemctl stop eureka"
    eureka.stop()
    operator.step(proxy)


def test_move_from_eureka_fails_no_call(operator):
    eureka, apps = start_on_eureka(operator)

    with calling(apps) as results:
        switch(operator, eureka)
        throughout(lambda: set(results) <= {"a"}, OUTLAST_S, "the calls through the cluster")
        for service in SERVICES:
            operator.resolves(f"{service}.default.svc.cluster.local", operator.machines["a"].address)
        assert "orders" not in operator.run(f"discovery instances --host {EDGE}")

        token = operator.run("discovery tokens create moved --allow register:default/orders --allow read:default")
        url = f"http://eureka:{token}@localhost:8500/eureka/"
        moved = spring_app(operator.host, "orders", 8080, url).wait_ready()
        for app in apps:
            eventually(lambda: app.call("orders") == EDGE, WAIT_S, "a call to the moved instance", poll_s=0.3)  # noqa: B023
        assert moved.call("stock") == "a"

    assert set(results) <= {"a", EDGE}
    assert results["a"] > OUTLAST_S

    for app in apps:
        app.stop()
    operator.follow(MIGRATION, "Finish")
    operator.resolves("orders.default.svc.cluster.local", operator.host.address)


def test_roll_back_fails_no_call(operator):
    eureka, apps = start_on_eureka(operator)

    with calling(apps) as results:
        switch(operator, eureka)
        eureka_server(operator.host, port=8762).wait_ready()
        throughout(lambda: set(results) == {"a"}, FETCH_S + 5, "the calls through the cluster")
        operator.follow(MIGRATION, "Roll back")
        throughout(lambda: set(results) == {"a"}, OUTLAST_S, "the calls through Eureka")

    assert set(results) == {"a"}
    for service in SERVICES:
        operator.resolves(f"{service}.default.svc.cluster.local")
