"""Staging and production share a cluster and all names, but no call.

The only node is in staging. Its daemon thus answers production's containers while their own is stopped.
"""

import contextlib
from dataclasses import dataclass

import pytest

from harness.cluster.container_site import LEASE_TTL_S, TIMEOUT_S
from harness.cluster.debian_hosts import DOCKER_28, ENGINES, Host
from harness.containers.platform import packaged_hosts, run_setup, set_up_container_network
from harness.containers.projects import PORT, REFUSED, Container, Project, answers, cluster_addresses, stand_in
from harness.containers.workloads import APP, POSTGRES, import_images, start
from harness.waiting import eventually, throughout

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LAYERS = {"s1": [DOCKER_28], "p1": [DOCKER_28], "p2": [ENGINES]}
CALLS = 1000
POSTGRES_PORT = 5432
ALWAYS = {"restart": "always"}
# The database also answers HTTP, which makes a thousand calls cheap.
DB = {"image": POSTGRES, "command": ["sh", "-c", f"identity serve $$IDENTITY {PORT} & exec start"], **ALWAYS}
SHOP = Project("shop", {"db": DB, "web": stand_in(image=APP, **ALWAYS)})
BLOG = Project("blog", {"web": stand_in(image=APP, **ALWAYS)})


@dataclass
class Environment:
    """The hosts of an environment. Each has `web` of both projects, and `plain`, which is outside all projects.

    The last one also has `db` of `shop`, and a container with the label of the service `api`.
    """

    name: str
    hosts: list[Host]

    @property
    def db(self) -> str:
        return f"db.shop@{self.hosts[-1].name}"

    @property
    def api(self) -> str:
        return f"api-of-{self.name}"

    def deploy(self) -> None:
        SHOP.up(self.hosts[-1], "db")
        labeled = f"--restart always --env PORTS={PORT} --label discovery.port={PORT}"
        start(self.hosts[-1], self.api, labeled, service="api")
        for host in self.hosts:
            SHOP.up(host, "web")
            BLOG.up(host)
            start(host, "plain", "--restart always")

    def members(self) -> list[Container]:
        return [SHOP.container(host, "web") for host in self.hosts]

    def outsiders(self) -> list[Container]:
        return [each for host in self.hosts for each in (BLOG.container(host, "web"), Container(host, "plain"))]

    def wait_until_serving(self) -> None:
        for member in self.members():
            member.wait_for("db", self.db)
            member.wait_for("db.shop", self.db)
            name = eventually(lambda: member.output("psql -h db -U postgres -Atc 'show cluster_name'"), TIMEOUT_S)  # noqa: B023
            assert name == self.db
        for caller in (*self.members(), *self.outsiders()):
            caller.wait_for("api.default", self.api)

    def addresses(self, service: str, namespace: str) -> list[str]:
        """Return the service address and the cluster address, which a careless configuration could hold."""
        [service_address] = self.members()[0].call(f"{service}.{namespace}", protocol="lookup")
        return [service_address, *cluster_addresses(self.hosts[0], service, f"{self.name}--{namespace}")]


class Watch:
    """Calls to both environments from every container, by each name and address that they have at the start."""

    def __init__(self, environments: list[Environment]) -> None:
        self.environments = environments
        self.targets = ["db", "db.shop", "api", "api.default"]
        for each in environments:
            each.wait_until_serving()
            self.targets += [f"db.{each.name}--shop", f"api.{each.name}--default"]
            self.targets += each.addresses("db", "shop") + each.addresses("api", "default")

    def script(self, count: int) -> str:
        """Return a script that calls all targets side by side, so that timeouts do not add up."""
        return f"for target in {' '.join(self.targets)}; do identity http $target {PORT} {count} 0 & done; wait"

    def assert_apart(self, count: int = 1) -> None:
        for environment in self.environments:
            for member in environment.members():
                assert answers(member.output(self.script(count)).splitlines()) <= {environment.db, environment.api}
            for outsider in environment.outsiders():
                assert answers(outsider.output(self.script(count)).splitlines()) <= {environment.api}

    def assert_serving_apart(self) -> None:
        """Check that a thousand calls on each host reach its own environment, and that no outsider opens a database."""
        for environment in self.environments:
            environment.wait_until_serving()
            for member in environment.members():
                results = member.call("db", count=CALLS // 2) + member.call("db.shop", count=CALLS // 2)
                assert results == {environment.db: CALLS}
            for host in environment.hosts:
                assert Container(host, "plain").call("api.default", count=CALLS) == {environment.api: CALLS}
            for outsider in environment.outsiders():
                assert outsider.call("db.shop", POSTGRES_PORT) == {REFUSED: 1}
        self.assert_apart()

    @contextlib.contextmanager
    def steadily(self):
        """Call from further containers of both projects during the block. They call first thing after each start."""
        loop = f"while :; do {self.script(1)}; sleep 1; done".replace("$", "$$")
        service = {"watcher": stand_in(command=["sh", "-c", loop], init=True, **ALWAYS)}
        shop, blog = (Project(name, service, directory=f"{name}-watcher") for name in ("shop", "blog"))
        places = [(environment, host) for environment in self.environments for host in environment.hosts]

        def results(project, host):
            return host.output(f"docker logs {project.container(host, 'watcher').id}").splitlines()

        for _, host in places:
            shop.up(host)
            blog.up(host)
        try:
            yield
            for environment, host in places:
                assert answers(results(shop, host)) == {environment.db, environment.api}
                assert answers(results(blog, host)) == {environment.api}
        finally:
            for _, host in places:
                shop.compose(host, "rm --stop --force watcher")
                blog.compose(host, "rm --stop --force watcher")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with packaged_hosts(tmp_path_factory.mktemp("environments"), LAYERS) as (s1, p1, p2):
        for host in (s1, p1, p2):
            import_images(host, [POSTGRES, APP])
        _, join_edge = set_up_container_network(s1, "--environment staging")
        for host in (p1, p2):
            run_setup(host, f"{join_edge} --environment production")
        yield {host.name: host for host in (s1, p1, p2)}


@pytest.fixture(scope="module")
def environments(hosts):
    both = [Environment("staging", [hosts["s1"]]), Environment("production", [hosts["p1"], hosts["p2"]])]
    for environment in both:
        environment.deploy()
    return both


@pytest.fixture
def watch(environments):
    return Watch(environments)


def test_no_call_crosses(hosts, watch):
    watch.assert_serving_apart()

    assert "db.shop" not in hosts["s1"].output("discovery status")


def test_no_call_crosses_while_containers_restart(environments, watch):
    with watch.steadily():
        for environment in environments:
            for host in environment.hosts:
                host.output("docker restart --time 1 $(docker ps --quiet)")
                watch.assert_apart()
        watch.assert_serving_apart()


def test_calls_fail_while_only_the_other_environment_has_the_services(environments, watch):
    for environment in environments:
        provider = environment.hosts[-1]
        SHOP.compose(provider, "stop db")
        provider.output(f"docker stop {environment.api}")

        for caller in (*environment.members(), *environment.outsiders()):
            assert answers(caller.output(watch.script(1)).splitlines()) == set()

        SHOP.compose(provider, "start db")
        provider.output(f"docker start {environment.api}")
        environment.wait_until_serving()


@pytest.mark.parametrize("name", ["p2", "s1"])
def test_no_call_crosses_during_and_after_a_reboot(hosts, watch, name):
    with watch.steadily():
        hosts[name].reboot()

        watch.assert_serving_apart()


@pytest.mark.parametrize("name", LAYERS)
def test_no_call_crosses_while_a_daemon_is_stopped(hosts, environments, watch, name):
    host = hosts[name]
    addresses = {environment.name: environment.addresses("db", "shop")[0] for environment in environments}
    with watch.steadily():
        host.output("systemctl stop discovery")
        try:
            throughout(lambda: host.running, 2 * LEASE_TTL_S, "the failure of the agent")
            watch.assert_apart()
            for environment in environments:
                for member in environment.members():
                    assert member.call(addresses[environment.name], count=CALLS) == {environment.db: CALLS}

            # New containers may get the bridge addresses of others.
            host.output("docker restart --time 1 $(docker ps --quiet)")
            watch.assert_apart()
            assert host.shell("systemctl is-active discovery").stdout == "inactive\n"
        finally:
            host.output("systemctl start discovery")

        watch.assert_serving_apart()
